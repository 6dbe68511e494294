//! The directories of a member, which have the names that they have in etcd.
//!
//! ```text
//!   DATA/member/           the data directory of the node; other files in DATA do not count
//!   DATA/member/snap/      its snapshots
//!   DATA/member/wal/       its log, unless `wal-dir` is set
//!   DATA/member/.token     the value of `initial-cluster-token` at the first start
//!   DATA/member/.restore/  exists while a restore is incomplete
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::restore::MARK_FILE;
use crate::settings::MemberSettings;

/// The paths of a member.
pub(crate) struct MemberPaths {
    data: PathBuf,
    pub(crate) member: PathBuf,
    pub(crate) snap: PathBuf,
    pub(crate) wal: PathBuf,
    /// The directory for a restore's temporary files. Its name starts with a dot, because a node
    /// refuses a new data directory that contains visible foreign files.
    pub(crate) staging: PathBuf,
}

impl MemberPaths {
    pub(crate) fn new(settings: &MemberSettings) -> Self {
        let member = settings.member_dir();
        Self {
            data: settings.data_dir.clone(),
            snap: member.join("snap"),
            wal: settings.wal_dir.clone().unwrap_or_else(|| member.join("wal")),
            staging: member.join(".restore"),
            member,
        }
    }

    /// Returns whether the directory contains a member of this program.
    pub(crate) fn has_member(&self) -> bool {
        self.member.join("identity").exists()
    }

    /// Creates the directory of the member, unless it exists. Only its owner can read it.
    pub(crate) fn create(&self) -> Result<()> {
        if !self.has_member() {
            self.check_no_misplaced_member()?;
        }
        let path = std::path::absolute(&self.member)?;
        let missing = path.ancestors().take_while(|dir| !dir.exists()).count();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.with_context(|| format!("cannot create {}", self.member.display()))?;
        // Sync the parent of each new directory here. The node does that only for directories that
        // it creates itself.
        path.ancestors().skip(1).take(missing).try_for_each(sync_dir)
    }

    /// Fails if a node's files are directly in the data directory, instead of its `member`
    /// subdirectory. The member would otherwise start without that data.
    fn check_no_misplaced_member(&self) -> Result<()> {
        // A directory named `snapshots` often just holds an operator's backups. So also check the
        // file names: a node names its snapshots INDEX-TERM, with leading zeros.
        let is_of_node = |name: &str| name.starts_with("0000") && name.contains(".snap");
        for dir in ["snap", "snapshots"].map(|name| self.data.join(name)) {
            ensure!(
                !dir.is_dir() || find_files(&dir, is_of_node)?.is_empty(),
                "{} contains the snapshots of a member, but its place is {}: correct data-dir, or \
                 move the files of the member",
                dir.display(),
                self.snap.display()
            );
        }
        Ok(())
    }

    /// Marks a restore as incomplete, by creating `staging`. Fails if that exists already.
    pub(crate) fn begin_restore(&self) -> Result<()> {
        let created = DirBuilder::new().mode(0o700).create(&self.staging);
        created.with_context(|| format!("cannot create {}", self.staging.display()))?;
        sync_dir(&self.member)?;
        sync_dir(&self.data)
    }

    /// Removes `staging` and its files, if it exists. The restore then no longer counts as
    /// incomplete.
    pub(crate) fn end_restore(&self) -> Result<()> {
        let removed = unless_missing(fs::remove_dir_all(&self.staging));
        removed.with_context(|| format!("cannot remove {}", self.staging.display()))?;
        sync_dir(&self.member)
    }

    /// Removes a node's files. Call this only to clean up after an incomplete restore.
    pub(crate) fn remove_node(&self) -> Result<()> {
        let is_own = |name: &str| {
            ["identity", "lock", MARK_FILE].contains(&name)
                || [".snap", ".snapshot", ".history", ".wal", ".spare", ".tmp"]
                    .iter()
                    .any(|end| name.ends_with(end))
        };
        for dir in [&self.wal, &self.snap, &self.member] {
            for file in find_files(dir, is_own)? {
                remove_file(&file)?;
            }
        }
        Ok(())
    }
}

/// Returns the entries of `dir` whose names pass `is_selected`. A missing directory has none.
pub(crate) fn find_files(dir: &Path, is_selected: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = unless_missing(entries).with_context(|| format!("cannot list {}", dir.display()));
    let selected =
        entries?.into_iter().filter(|entry| is_selected(&entry.file_name().to_string_lossy()));
    Ok(selected.map(|entry| entry.path()).collect())
}

/// Renames a file durably within its directory.
pub(crate) fn rename_file(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).with_context(|| format!("cannot rename {}", from.display()))?;
    sync_dir(&to.with_file_name(""))
}

/// Removes a file durably.
pub(crate) fn remove_file(file: &Path) -> Result<()> {
    fs::remove_file(file).with_context(|| format!("cannot remove {}", file.display()))?;
    sync_dir(&file.with_file_name(""))
}

fn sync_dir(dir: &Path) -> Result<()> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("cannot sync {}", dir.display()))
}

fn unless_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}
