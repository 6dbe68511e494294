//! Reads a stopped member's files with the same code that recovery uses, but changes none of them.
//!
//! All access goes through a [`ReadOnlyVfs`]. Recovery rejects a corrupt log, whereas this module
//! divides it into *runs*, which are stretches without corruption. A run ends at a corrupt place.
//! The next run begins after the last corruption in the same segment, or else at the next segment.
//! An intact log has one run.
//!
//! Because inspection and a node share their parsers, they agree on what is corrupt. The
//! alternative is to open a node on a copy of the files. But that would need disk space for the
//! copy, would repair the corruption that the operator wants to see, and would stop at the first
//! corruption.

mod corruption;
mod view;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) use self::corruption::CorruptBytes;
pub use self::corruption::{Corruption, CorruptionSink, is_corruption};
pub use self::view::ReadOnlyVfs;
use super::healing::{self, HealingMarks};
use super::history::{self, ListedFiles};
use super::identity::{self, IDENTITY_FILE};
use super::sector::{self, SECTOR_BYTES};
use super::wal::{self, RecoveredLog, UnreadLog};
use super::{
    Identity, SNAPSHOT_DIR, SnapshotHeader, SnapshotMatch, SnapshotReader, SnapshotStore,
    corrupt_error, io_context, io_error, is_data_file, list, lock, match_snapshot, snapshot,
};
use crate::base::entry::{Entry, HardState, LogPosition, SnapshotMetadata};
use crate::base::ids::{ClusterId, Index};
use crate::base::vec_map::VecSet;
use crate::base::vfs::{OpenMode, Vfs, VfsLock};
use crate::error::{Error, ErrorKind, Result};

/// The directories of a stopped member. No node can open them while this value exists.
pub struct StoppedDirs {
    pub vfs: Arc<ReadOnlyVfs>,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    /// The member that owns the directories. It comes from the identity file, or else from the
    /// first intact segment header.
    pub owner: Option<Identity>,
    pub name: Option<String>,
    pub cluster: ClusterId,
    pub marks: HealingMarks,
    /// The ids of the clusters whose files were set aside in these directories.
    pub aside_clusters: Vec<ClusterId>,
    pub snapshots: SnapshotStore,
    identity_error: Option<Error>,
    _locks: [Option<VfsLock>; 2],
}

/// A part of the log without corruption.
pub struct LogRun {
    /// Where this run begins, so that it can be read again.
    start: UnreadLog,
    /// The terms and the hard state of the run. It contains no entries.
    log: RecoveredLog,
    pub is_cut_by_corruption: bool,
}

/// The sizes of the files of a member, in bytes.
pub struct StoredFileSizes {
    pub log: u64,
    pub snapshots: u64,
    pub history: u64,
}

impl StoppedDirs {
    /// Locks the directories, and finds their owner. If `aside` names a cluster, this reads that
    /// cluster's set-aside files instead of the current files.
    pub fn open(
        mut vfs: ReadOnlyVfs,
        data_dir: PathBuf,
        wal_dir: PathBuf,
        aside: Option<ClusterId>,
    ) -> Result<Self> {
        let locks = [lock_shared(&*vfs.inner, &data_dir)?, lock_shared(&*vfs.inner, &wal_dir)?];
        let snapshot_dir = data_dir.join(SNAPSHOT_DIR);
        let mut names = list(&vfs, &data_dir)?;
        let marks = HealingMarks::among(&names);
        names.extend(list(&vfs, &snapshot_dir)?.into_iter().chain(list(&vfs, &wal_dir)?));
        let clusters: VecSet<_> =
            names.iter().filter_map(|name| healing::aside_cluster(name)).collect();
        let aside = aside.or(marks.setting_aside);
        vfs.aside_suffix = aside.map(|cluster| healing::aside_suffix(&cluster.to_string()));
        vfs.is_partly_renamed = aside.is_some() && aside == marks.setting_aside;

        let no_data = || no_data_error(&*vfs.inner, &data_dir, aside, &clusters);
        let (found, identity_error) = match identity::read(&vfs, &data_dir) {
            Ok(Some(found)) if found.owner.boot == 0 => return Err(no_data()),
            Ok(Some(found)) => {
                let path = data_dir.join(IDENTITY_FILE);
                let offset = SECTOR_BYTES as u64;
                let error = || corrupt_error(&path, offset, "checksum mismatch in the name");
                let error = found.name.is_none().then(error);
                let error = found.owner.next_boot(&path).err().or(error);
                (Some(found), error)
            }
            Ok(None) => {
                let files = list(&vfs, &snapshot_dir)?.into_iter().chain(list(&vfs, &wal_dir)?);
                if !files.into_iter().any(|name| is_data_file(&name)) {
                    return Err(no_data());
                }
                (None, Some(Error::corrupt("the file is missing")))
            }
            Err(error) if is_corruption(&error) => (None, Some(error)),
            Err(error) => return Err(error),
        };

        let segments = wal::list(&vfs, &wal_dir)?;
        let in_log =
            || segments.iter().find_map(|sequence| wal::find_owner(&vfs, &wal_dir, *sequence));
        let owner = found.as_ref().map(|found| found.owner).or_else(in_log);
        let vfs = Arc::new(vfs);
        let snapshots = SnapshotStore::new(vfs.clone(), snapshot_dir, usize::MAX);
        let keys = snapshots.file_keys()?;
        let header =
            || keys.iter().find_map(|key| snapshot::read(&*vfs, &snapshots.path(*key)).ok());
        let cluster = owner.map(|owner| owner.cluster).or_else(|| Some(header()?.0.cluster));
        let cluster = cluster.unwrap_or_default();
        snapshots.reset(cluster);
        Ok(Self {
            vfs,
            data_dir,
            wal_dir,
            owner,
            name: found.and_then(|found| found.name),
            cluster,
            marks,
            aside_clusters: clusters.iter().copied().collect(),
            snapshots,
            identity_error,
            _locks: locks,
        })
    }

    pub fn check_identity(&self, sink: &mut CorruptionSink<'_>) -> Result<()> {
        let Some(error) = &self.identity_error else { return Ok(()) };
        sink.report(&self.data_dir.join(IDENTITY_FILE), error.clone())
    }

    /// Reads the whole log without keeping entries, and reports the corruption between its runs.
    pub fn log_runs(&self, sink: &mut CorruptionSink<'_>) -> Result<Vec<LogRun>> {
        let vfs = &*self.vfs;
        let dir = &self.wal_dir;
        let mut unread = UnreadLog::whole(vfs, dir)?;
        let mut runs = Vec::new();
        let Some(owner) = self.owner.filter(|_| !unread.segments.is_empty()) else {
            let text =
                "it has no readable log segment: if the log is elsewhere, name its directory";
            sink.report(dir, Error::corrupt(text))?;
            return Ok(runs);
        };
        while !unread.segments.is_empty() {
            let start = unread.clone();
            // Treat all entries as covered by a snapshot, so that none are kept.
            let all = Index::new(u64::MAX);
            let (log, error) = wal::recover_prefix(vfs, dir, &owner, &mut unread, all, &mut drop);
            let opened = start.segments.len() - unread.segments.len();
            // After corruption, look for intact records at the end of the corrupt segment (its
            // tail). Skip the search if this run began at the tail of the same segment, because a
            // segment has only one tail.
            let may_have_tail = error.is_some() && (opened > 1 || start.tail.is_none());
            let last = start.segments[opened - 1];
            if let Some(log) = log {
                runs.push(LogRun { start, log, is_cut_by_corruption: error.is_some() });
            }
            if let Some(error) = error {
                sink.report(dir, error)?;
            }
            if may_have_tail && let Some(tail) = wal::find_intact_tail(vfs, dir, last)? {
                unread.segments.push_front(last);
                unread.tail = Some(tail);
            }
        }
        Ok(runs)
    }

    /// Calls `pass_on` with the run's committed entries after `covered`. Returns the remaining
    /// entries, which are not known to be committed.
    pub fn read_run(
        &self,
        run: &LogRun,
        covered: Index,
        pass_on: &mut dyn FnMut(Vec<Entry>),
    ) -> Result<Vec<Entry>> {
        let owner = self.owner.expect("a run has an owner");
        let unread = &mut run.start.clone();
        match wal::recover_prefix(&*self.vfs, &self.wal_dir, &owner, unread, covered, pass_on) {
            (_, Some(error)) if !run.is_cut_by_corruption || !is_corruption(&error) => Err(error),
            (log, _) => Ok(log.map_or_default(|log| log.entries)),
        }
    }

    /// Returns the position and the path of each snapshot file, the newest first.
    pub fn snapshot_files(&self) -> Result<Vec<(LogPosition, PathBuf)>> {
        let keys = self.snapshots.file_keys()?.into_iter().rev();
        Ok(keys.map(|key| (key, self.snapshots.path(key))).collect())
    }

    pub fn open_snapshot(&self, key: LogPosition) -> Result<(SnapshotHeader, SnapshotReader)> {
        self.snapshots.open_file(key)
    }

    pub fn sizes(&self) -> Result<StoredFileSizes> {
        let total = |dir: &Path, is_selected: fn(&str) -> bool| -> Result<u64> {
            let names = list(&*self.vfs, dir)?.into_iter().filter(|name| is_selected(name));
            let sizes = names.map(|name| file_bytes(&*self.vfs, &dir.join(name)));
            // Skip a corrupt file here. The call that reads it reports the corruption.
            sizes.filter(|size| !size.as_ref().is_err_and(corruption::is_corruption)).sum()
        };
        let dir = self.data_dir.join(SNAPSHOT_DIR);
        Ok(StoredFileSizes {
            log: total(&self.wal_dir, |name| wal::parse_name(name).is_some())?,
            snapshots: total(&dir, |name| snapshot::parse_name(name).is_some())?,
            history: total(&dir, |name| history::parse_name(name).is_some())?,
        })
    }

    /// Checks all files. Returns the history files that no readable snapshot lists.
    pub fn verify(&self, sink: &mut CorruptionSink<'_>) -> Result<Vec<PathBuf>> {
        self.check_identity(sink)?;
        self.check_not_forked(sink)?;
        let mut listed = ListedFiles::default();
        let files = self.snapshot_files()?;
        if let Some(run) = self.verify_log(sink)? {
            self.check_log_end(&run, sink)?;
            if run.genesis().is_none() && !files.iter().any(|(key, _)| run.continues(*key)) {
                sink.report(&self.data_dir, missing_snapshot_error())?;
            }
        }

        for (key, path) in files {
            let mut is_intact = true;
            let checked = self.open_snapshot(key).and_then(|(_, sections)| {
                sections.find_corruption(&mut |error| {
                    is_intact = false;
                    sink.report(&path, error)
                })
            });
            let checked = checked.and_then(|()| {
                let (_, mut sections) = self.open_snapshot(key)?;
                let added = listed.add(&mut sections);
                // If the snapshot is corrupt, ignore an error from reading its list of history
                // files: the corruption was already reported above.
                if is_intact { added } else { Ok(()) }
            });
            if let Err(error) = checked {
                sink.report(&path, error)?;
            }
        }

        listed.verify(self.snapshots.history(), sink)?;
        let dir = self.data_dir.join(SNAPSHOT_DIR);
        let is_unlisted =
            |name: &String| history::parse_name(name).is_some_and(|id| !listed.contains(id));
        let unlisted = list(&*self.vfs, &dir)?.into_iter().filter(is_unlisted);
        Ok(unlisted.map(|name| self.vfs.real_path(&dir.join(name))).collect())
    }

    /// Reports corruption if the log looks intact, but lacks the entry at which the newest snapshot
    /// was taken.
    pub fn check_log_end(&self, run: &LogRun, sink: &mut CorruptionSink<'_>) -> Result<()> {
        let is_lacking = |key: &_| match_snapshot(&run.log, *key) == SnapshotMatch::NotInLog;
        let Some(key) = self.snapshots.file_keys()?.pop().filter(is_lacking) else { return Ok(()) };
        let text = format!(
            "the log lacks entry {} of the newest snapshot, so a node would remove that snapshot: \
             the end of the log is lost, or the member stopped while it received the snapshot",
            key.index
        );
        sink.report(&self.wal_dir, Error::corrupt(text))
    }

    fn check_not_forked(&self, sink: &mut CorruptionSink<'_>) -> Result<()> {
        let Some(owner) = self.owner else { return Ok(()) };
        let mark = healing::forked_name(owner.node);
        if !list(&*self.vfs, &self.data_dir)?.contains(&mark) {
            return Ok(());
        }
        let text = format!(
            "the mark {mark} says that its log has diverged: keep this directory, and follow \
             \"Two histories\" in the guide to recovery"
        );
        sink.report(&self.data_dir, Error::corrupt(text))
    }

    /// Checks the sectors, and then the records. Returns the log if it is intact.
    fn verify_log(&self, sink: &mut CorruptionSink<'_>) -> Result<Option<LogRun>> {
        // Both checks can find the same corrupt sector. Report it only once.
        let mut sectors = BTreeSet::new();
        let mut found = |corruption: Corruption| {
            let is_new = match corruption.offset {
                Some(at) => sectors.insert((corruption.path.clone(), sector::start_of(at))),
                None => true,
            };
            if is_new {
                (sink.found)(corruption);
            }
        };
        let once = &mut CorruptionSink { vfs: &self.vfs, found: &mut found };
        for sequence in wal::list(&*self.vfs, &self.wal_dir)? {
            wal::verify_sectors(&*self.vfs, &self.wal_dir, sequence, once)?;
        }
        let mut runs = self.log_runs(once)?;
        let is_intact = matches!(&runs[..], [run] if !run.is_cut_by_corruption);
        Ok(if is_intact { runs.pop() } else { None })
    }
}

impl LogRun {
    /// Returns whether the run has all entries after this position.
    pub fn continues(&self, position: LogPosition) -> bool {
        match_snapshot(&self.log, position) == SnapshotMatch::Usable
    }

    pub fn genesis(&self) -> Option<&SnapshotMetadata> {
        self.log.genesis()
    }

    /// Returns the index before the first entry.
    pub fn floor(&self) -> Index {
        self.log.terms.floor().index
    }

    pub fn last(&self) -> Index {
        self.log.terms.last().index
    }

    pub fn last_position(&self) -> LogPosition {
        self.log.terms.last()
    }

    pub fn hard_state(&self) -> HardState {
        self.log.hard_state
    }
}

pub fn missing_snapshot_error() -> Error {
    Error::corrupt("it has no intact snapshot that the log continues")
}

pub fn file_bytes(vfs: &dyn Vfs, path: &Path) -> Result<u64> {
    vfs.open(path, OpenMode::Read).and_then(|file| file.size()).map_err(io_context("open", path))
}

/// Takes a shared lock on `dir`. Returns `None` if the lock file is missing, as it may be in a
/// copied directory. No node can have such a directory open.
fn lock_shared(vfs: &dyn Vfs, dir: &Path) -> Result<Option<VfsLock>> {
    let path = dir.join(lock::LOCK_FILE);
    match vfs.lock_shared(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let text = format!("a node has {} open: stop it, or inspect a backup", dir.display());
            Err(Error::new(ErrorKind::Locked, text))
        }
        Err(error) => Err(io_error("lock", &path, error)),
    }
}

/// Returns the error for a directory without a member. The error suggests other places to look.
fn no_data_error(
    vfs: &dyn Vfs,
    dir: &Path,
    wanted: Option<ClusterId>,
    aside: &VecSet<ClusterId>,
) -> Error {
    let mut text = match wanted {
        Some(cluster) => format!("{} has no files `*.aside-{cluster}`", dir.display()),
        None => format!("{} contains no data of a member", dir.display()),
    };
    for cluster in aside.iter() {
        text += &format!("; it has files that were set aside for cluster {cluster}");
    }
    let children = list(vfs, dir).unwrap_or_default().into_iter().map(|name| dir.join(name));
    let mut near = children.chain(dir.parent().map(Path::to_owned));
    if let Some(other) = near.find(|dir| file_bytes(vfs, &dir.join(IDENTITY_FILE)).is_ok()) {
        text += &format!("; try {}", other.display());
    }
    Error::invalid(text)
}
