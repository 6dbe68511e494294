//! Marker files and renaming for a member whose data has become unusable.
//!
//! | file | meaning |
//! |---|---|
//! | `data/outdated-<id>` | the data of this member is an old copy |
//! | `data/diverged-<id>` | the state of this member differs from the state of a majority |
//! | `data/forked-<id>` | the committed entries of this member differ from those of its cluster |
//! | `data/copy` | the data is a copy of a member that has run elsewhere |
//! | `data/healed` | the member has replaced corrupt or old data recently |
//! | `<file>.aside-<cluster>` | a file of the log, the state or the identity that was set aside |
//! | `data/unmerged.aside-<cluster>` | those files may have writes that the cluster lacks |
//! | `data/setting-aside-<cluster>` | the renaming is incomplete, and the next open finishes it |
//!
//! A node with the marker `copy` waits longer for its place in the cluster. With `diverged-<id>` it
//! does not serve its state, and with `forked-<id>` it does not open.
//!
//! Each file is renamed within its own directory, because the log may be on another disk. Only one
//! set of set-aside files is kept for each cluster. A newer set may replace an older set, because a
//! quorum of that cluster has all committed entries of both sets. An *unmerged* set is the
//! exception: it is from a member with another history, so only an operator removes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::identity::{self, IDENTITY_FILE};
use super::{LockedDirs, io_context, is_data_file, list};
use crate::base::ids::{ClusterId, NodeId};
use crate::base::vfs::OpenMode;
use crate::error::Result;

const OUTDATED_PREFIX: &str = "outdated-";
const DIVERGED_PREFIX: &str = "diverged-";
const FORKED_PREFIX: &str = "forked-";
const SETTING_ASIDE_PREFIX: &str = "setting-aside-";
const UNMERGED_PREFIX: &str = "unmerged.aside-";
const COPY_FILE: &str = "copy";
const HEALED_FILE: &str = "healed";

impl LockedDirs {
    /// Records durably that the data of the member `id` is an old copy.
    pub fn mark_outdated(&self, id: NodeId) -> Result<()> {
        self.create_mark(&format!("{OUTDATED_PREFIX}{id}"))
    }

    pub fn is_outdated(&self, id: NodeId) -> Result<bool> {
        self.has_mark(&format!("{OUTDATED_PREFIX}{id}"))
    }

    /// Records durably that the state of the member `id` differs from the state of a majority.
    pub fn mark_diverged(&self, id: NodeId) -> Result<()> {
        self.create_mark(&format!("{DIVERGED_PREFIX}{id}"))
    }

    pub fn is_diverged(&self, id: NodeId) -> Result<bool> {
        self.has_mark(&format!("{DIVERGED_PREFIX}{id}"))
    }

    /// Records durably that the committed entries of the member `id` differ from its cluster's.
    pub fn mark_forked(&self, id: NodeId) -> Result<()> {
        self.create_mark(&forked_name(id))
    }

    /// Returns the path of the mark that [`mark_forked`](Self::mark_forked) has created, if any.
    pub fn forked_mark(&self, id: NodeId) -> Result<Option<PathBuf>> {
        let name = forked_name(id);
        Ok(self.has_mark(&name)?.then(|| self.options.data_dir.join(name)))
    }

    /// Clears [`unmerged`](Self::unmerged) if an operator has removed the files.
    pub fn check_unmerged(&self) {
        if self.unmerged.is_set()
            && let Ok(names) = self.vfs.list(&self.options.data_dir)
        {
            self.unmerged.update(&names);
        }
    }

    /// Returns whether [`set_aside`](Self::set_aside) would replace unmerged files.
    pub fn would_replace_unmerged(&self, cluster: ClusterId) -> Result<bool> {
        let names = list(&*self.vfs, &self.options.data_dir)?;
        // If the last attempt was interrupted or has left no identity, the mark comes from that
        // attempt, and repeating it replaces nothing.
        Ok(names.contains(&format!("{UNMERGED_PREFIX}{cluster}"))
            && HealingMarks::among(&names).setting_aside.is_none()
            && !matches!(self.identity(), Ok(None)))
    }

    /// Records durably that the data is a copy of a member that has run elsewhere.
    pub fn mark_copy(&self) -> Result<()> {
        self.create_mark(COPY_FILE)
    }

    pub fn is_copy(&self) -> Result<bool> {
        self.has_mark(COPY_FILE)
    }

    /// Records durably whether the member has healed recently.
    pub fn set_healed(&self, has_healed: bool) -> Result<()> {
        if has_healed {
            return self.create_mark(HEALED_FILE);
        }
        self.remove_where(&self.options.data_dir, |name| name == HEALED_FILE)
    }

    pub fn has_healed(&self) -> Result<bool> {
        self.has_mark(HEALED_FILE)
    }

    /// Renames all data files to `*.aside-<cluster>`. The directories then count as empty.
    pub fn set_aside(&self, cluster: ClusterId) -> Result<()> {
        self.snapshots.history().close_files();
        // Finish an interrupted attempt first. Otherwise the removal below would delete the files
        // that the attempt has already set aside.
        self.finish_setting_aside()?;
        match self.identity() {
            Ok(None) => return Ok(()),
            Err(error) if !error.is_corrupt() => return Err(error),
            _ => {}
        }
        let suffix = aside_suffix(&cluster.to_string());
        for dir in self.directories() {
            self.remove_where(dir, |name| name.ends_with(&suffix))?;
        }
        self.create_mark(&format!("{SETTING_ASIDE_PREFIX}{cluster}"))?;
        self.finish_setting_aside()
    }

    /// Returns a glob pattern for each directory that has set-aside files, and the total size of
    /// those files.
    pub fn set_aside_files(&self) -> (Vec<String>, u64) {
        let mut patterns = Vec::new();
        let mut bytes = 0;
        for dir in self.directories() {
            let mut names = list(&*self.vfs, dir).unwrap_or_default();
            names.retain(|name| aside_cluster(name).is_some());
            let size = |name| self.vfs.open(&dir.join(name), OpenMode::Read).ok()?.size().ok();
            bytes += names.iter().filter_map(size).sum::<u64>();
            let pattern = dir.join(format!("*{}", aside_suffix("*"))).display().to_string();
            if !names.is_empty() {
                patterns.push(pattern);
            }
        }
        (patterns, bytes)
    }

    /// Makes the directories count as empty. Use this only if the member has never had a state.
    pub fn discard(&self) -> Result<()> {
        let Some(mut found) = self.identity()? else { return Ok(()) };
        // Remove the spare segments first, because the new log must not reuse them. If the boot
        // count were reset first and the process then crashed, nothing would remove them.
        self.remove_where(&self.options.wal_dir, is_spare)?;
        found.owner.boot = 0;
        identity::write(&*self.vfs, &self.options.data_dir, &found)
    }

    /// Completes [`set_aside`](Self::set_aside), if it has begun.
    pub(super) fn finish_setting_aside(&self) -> Result<()> {
        let vfs = &*self.vfs;
        let data_dir = &self.options.data_dir;
        let names = list(vfs, data_dir)?;
        let cluster = names.iter().find_map(|name| name.strip_prefix(SETTING_ASIDE_PREFIX));
        self.unmerged.update(&names);
        let Some(cluster) = cluster else { return Ok(()) };
        let suffix = aside_suffix(cluster);
        // Make the `setting-aside` marker durable before renaming anything. It may be only in the
        // page cache if the process was killed right after creating it.
        vfs.sync_dir(data_dir).map_err(io_context("sync", data_dir))?;
        if names.iter().any(|name| marks_other_history(name)) {
            let mark = format!("{UNMERGED_PREFIX}{cluster}");
            self.create_mark(&mark)?;
            self.unmerged.update(&[mark]);
        }
        for dir in self.directories() {
            for name in list(vfs, dir)? {
                if name == IDENTITY_FILE || is_data_file(&name) {
                    let from = dir.join(&name);
                    let to = dir.join(format!("{name}{suffix}"));
                    vfs.rename(&from, &to).map_err(io_context("rename", &from))?;
                }
            }
            // Remove the old member's markers, and the spare segments: the new log must not reuse a
            // file that has sectors of the old log.
            self.remove_where(dir, |name| is_spare(name) || is_member_mark(name))?;
        }
        self.remove_where(data_dir, |name| name.starts_with(SETTING_ASIDE_PREFIX))
    }

    fn directories(&self) -> [&Path; 3] {
        [&self.options.wal_dir, &self.snapshot_dir, &self.options.data_dir]
    }

    /// Removes the selected files, and makes all names in the directory durable.
    fn remove_where(&self, dir: &Path, is_selected: impl Fn(&str) -> bool) -> Result<()> {
        let names = list(&*self.vfs, dir)?;
        for path in names.iter().filter(|name| is_selected(name)).map(|name| dir.join(name)) {
            self.vfs.remove(&path).map_err(io_context("remove", &path))?;
        }
        // Skip the sync for an empty listing. The directory may not exist, for example if the
        // snapshots are lost, and syncing it would then fail.
        if names.is_empty() {
            return Ok(());
        }
        self.vfs.sync_dir(dir).map_err(io_context("sync", dir))
    }

    fn create_mark(&self, name: &str) -> Result<()> {
        let dir = &self.options.data_dir;
        let path = self.options.data_dir.join(name);
        let mode = if self.has_mark(name)? { OpenMode::Write } else { OpenMode::Create };
        let file = self.vfs.open(&path, mode).map_err(io_context("create", &path))?;
        file.sync().map_err(io_context("sync", &path))?;
        self.vfs.sync_dir(dir).map_err(io_context("sync", dir))
    }

    fn has_mark(&self, name: &str) -> Result<bool> {
        Ok(list(&*self.vfs, &self.options.data_dir)?.iter().any(|found| found == name))
    }
}

/// Whether the data directory has unmerged files. Clones share the flag, which needs no disk.
#[derive(Clone, Debug, Default)]
pub struct UnmergedFlag(Arc<Mutex<bool>>);

impl UnmergedFlag {
    pub fn is_set(&self) -> bool {
        *self.0.lock()
    }

    fn update(&self, names: &[String]) {
        *self.0.lock() = names.iter().any(|name| name.starts_with(UNMERGED_PREFIX));
    }
}

/// The marker files that a data directory contains.
#[derive(Debug)]
pub struct HealingMarks {
    pub is_outdated: bool,
    pub is_diverged: bool,
    pub has_healed: bool,
    /// The cluster whose files were being set aside, if that renaming was interrupted.
    pub setting_aside: Option<ClusterId>,
}

impl HealingMarks {
    pub(super) fn among(names: &[String]) -> Self {
        let find = |prefix| names.iter().find_map(|name| name.strip_prefix(prefix));
        Self {
            is_outdated: find(OUTDATED_PREFIX).is_some(),
            is_diverged: names.iter().any(|name| marks_other_history(name)),
            has_healed: names.iter().any(|name| name == HEALED_FILE),
            setting_aside: find(SETTING_ASIDE_PREFIX).and_then(|cluster| cluster.parse().ok()),
        }
    }
}

/// Returns the cluster of a file that was set aside, or `None` for any other name.
pub(super) fn aside_cluster(name: &str) -> Option<ClusterId> {
    name.rsplit_once(&aside_suffix(""))?.1.parse().ok()
}

pub(super) fn aside_suffix(cluster: &str) -> String {
    format!(".aside-{cluster}")
}

pub(super) fn forked_name(id: NodeId) -> String {
    format!("{FORKED_PREFIX}{id}")
}

fn is_member_mark(name: &str) -> bool {
    name.starts_with(OUTDATED_PREFIX) || marks_other_history(name) || name == COPY_FILE
}

fn marks_other_history(name: &str) -> bool {
    name.starts_with(DIVERGED_PREFIX) || name.starts_with(FORKED_PREFIX)
}

pub(super) fn is_spare(name: &str) -> bool {
    name.ends_with(".spare")
}

#[cfg(test)]
mod tests;
