//! History files: the records of the store on disk, which all snapshots share.
//!
//! Each snapshot writes the records added since the previous snapshot to a new history file, which
//! never changes. The snapshot file itself only lists the history files and the positions of the
//! existing records (`list.rs`).
//!
//! ```text
//!   snapshot 40   files 1 2        ┌────────┐ ┌────────┐ ┌────────┐ ┌────────┐
//!   snapshot 57   files 2 3 4      │ 1      │ │ 2      │ │ 3      │ │ 4      │
//!                                  │ 2..19  │ │ 20..38 │ │ 2..19  │ │ 39..55 │  revisions
//!                                  └────────┘ └────────┘ └────────┘ └────────┘
//!                                   half freed            rewritten   appended
//! ```
//!
//! Records are addressed only by their position, never by file and offset. Rewriting a file
//! therefore does not change the key index, and two members can have different files.
//!
//! # Invariants
//!
//! - The content and the name of a file are durable before a snapshot that lists it gets its name.
//! - A file is removed only if no snapshot file lists it and nothing in this process claims it
//!   (`directory.rs`). It is never truncated, because it may be mapped.
//! - Every value that is read from a file is checked, against the CRC in its block or in its stub.

mod catch_up;
mod directory;
mod file;
mod files;
mod format;
mod list;
mod load;
mod save;
#[cfg(test)]
mod tests;
mod verify;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;

pub use self::catch_up::CatchUp;
use self::directory::HistoryDir;
pub(super) use self::directory::parse_name;
pub use self::files::{HistoryFiles, encode_records};
pub(super) use self::format::MAGIC;
pub(super) use self::list::FILES_KIND;
pub use self::list::{HistoryLists, ListedHistory, RecordList};
pub use self::load::LoadError;
pub use self::save::Pause;
pub(super) use self::verify::ListedFiles;
use super::{DirFormat, SnapshotHeader, SnapshotStore, corrupt_error, io_context};
use crate::base::escaped::Escaped;
use crate::base::ids::Revision;
use crate::base::vec_map::VecMap;
use crate::base::vfs::Vfs;
use crate::error::{Error, Result};
use crate::mvcc::{Mvcc, PinnedHistory, Record, ValueFiles};

/// The history files of one node. Clones share the same state.
#[derive(Clone)]
pub struct HistoryStore {
    dir: Arc<HistoryDir>,
}

impl HistoryStore {
    pub(crate) fn new(vfs: Arc<dyn Vfs>, dir: PathBuf) -> Self {
        Self { dir: Arc::new(HistoryDir::new(vfs, dir)) }
    }

    /// Returns the format in which new files are written.
    pub fn format(&self) -> &DirFormat {
        &self.dir.format
    }

    /// Makes all records of `history` durable, and returns the files for its snapshot.
    pub fn save(&self, history: PinnedHistory, pause: Pause<'_>) -> Result<HistoryFiles> {
        let files = save::save(&self.dir, history, pause)?;
        self.dir.sync()?;
        Ok(files)
    }

    /// Makes the records of a backup durable, and returns the files for a snapshot at `revision`.
    pub fn import(
        &self,
        records: impl Iterator<Item = Result<Record>>,
        revision: Revision,
    ) -> Result<HistoryFiles> {
        let files = save::write_records(&self.dir, records, &|| Ok(()))?;
        self.dir.sync()?;
        Ok(HistoryFiles::new(&self.dir, files, revision))
    }

    /// Restores the store from one of this member's snapshots and its history files.
    ///
    /// Loads the newest values into memory, up to `budget` bytes.
    pub fn load(
        &self,
        header: &SnapshotHeader,
        listed: &ListedHistory,
        budget: u64,
    ) -> Result<Mvcc> {
        self.format().raise(header.format);
        let mvcc = load::load(&self.dir, listed, &mut |_| true, budget)?;
        let found = mvcc.stats().versions as u64;
        let listed = listed.records.positions.len();
        if found != listed {
            let dir = self.dir.dir.display();
            let text = format!("the history files in {dir} have {found} of {listed} records");
            return Err(Error::corrupt(text));
        }
        Ok(mvcc)
    }

    /// Starts to collect the records of another member's snapshot.
    ///
    /// `earlier` is an interrupted catch-up that may be continued. `base` is this member's current
    /// history, whose records need not be fetched.
    pub fn catch_up(
        &self,
        header: SnapshotHeader,
        listed: ListedHistory,
        earlier: Option<CatchUp>,
        base: Option<&PinnedHistory>,
    ) -> Result<CatchUp> {
        self.format().raise(header.format);
        CatchUp::start(&self.dir, header, listed, earlier, base)
    }

    /// Returns the free space of the disk, or `u64::MAX` if it is unknown.
    pub fn free_bytes(&self) -> u64 {
        self.dir.free_bytes()
    }

    /// Closes the files that are open for random reads.
    pub fn close_files(&self) {
        self.dir.close_files();
    }
}

/// The methods of the snapshot store that concern history files.
impl SnapshotStore {
    /// Removes the history files that are no longer needed. A failure only wastes disk space.
    ///
    /// This also removes all snapshots except the newest, if they keep too much data alive. That
    /// data consists of the records in the history files that only these older snapshots use. It is
    /// too much if its size exceeds both `max_old_bytes` and the size of the newest snapshot's
    /// records. Snapshots that are being sent or installed stay.
    pub fn remove_unused(&self, max_old_bytes: u64) {
        if let Err(error) = self.try_remove_unused(max_old_bytes) {
            tracing::debug!(error = %Escaped(&error), "unused history files are removed later");
        }
    }

    fn try_remove_unused(&self, max_old_bytes: u64) -> Result<()> {
        let dir = &self.history().dir;
        // Look for unclaimed files first, and read the snapshots' file lists second. A snapshot
        // that is being received claims its history files until the snapshot file has its final
        // name. In this order, at least one of the two steps sees that those files are in use.
        let mut unused = dir.unclaimed()?;
        let mut listed = self.listed_files()?;
        if let Some((newest, older)) = listed.split_last() {
            let old: VecMap<_, _> = older
                .iter()
                .flat_map(VecMap::iter)
                .filter(|(id, _)| !newest.contains_key(id))
                .collect();
            if old.values().copied().sum::<u64>() > max_old_bytes.max(newest.values().sum()) {
                self.prune_to(1);
                listed = self.listed_files()?;
            }
        }
        unused.retain(|id| !listed.iter().any(|files| files.contains_key(id)));
        dir.remove(&unused)
    }

    /// Returns the history files of each snapshot, oldest snapshot first. Each map leads from a
    /// file's id to the size of its records.
    pub(crate) fn listed_files(&self) -> Result<Vec<VecMap<u64, u64>>> {
        let mut listed = Vec::new();
        for key in self.file_keys()? {
            match self
                .open_file(key)
                .and_then(|(_, mut sections)| list::read_entries(&mut sections))
            {
                Ok(files) => {
                    listed.push(files.iter().map(|entry| (entry.id, entry.record_bytes)).collect());
                }
                // Skip a corrupt snapshot. Recovery cannot use it, so it needs no history files.
                Err(error) if error.is_corrupt() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(listed)
    }

    /// Fails unless the newest snapshot is intact, and its history files have their full length.
    pub(super) fn check_newest_files(&self) -> Result<()> {
        let Some(key) = self.newest_key() else { return Ok(()) };
        let (_, mut sections) = self.open_file(key)?;
        for entry in list::read_entries(&mut sections)? {
            let claim = self.history().dir.claim(entry.id);
            let size = claim.open()?.size().map_err(io_context("measure", &claim.path))?;
            if entry.spans().last().is_some_and(|last| size < last.stubs.end) {
                return Err(corrupt_error(&claim.path, size, "truncated file"));
            }
        }
        sections.verify()?;
        Ok(())
    }

    /// Checks one group of blocks in the history files for corruption. At the start of each pass
    /// over the files, it also checks the newest snapshot file.
    pub fn scrub(&self, files: &dyn ValueFiles, step: u64) {
        let files = HistoryFiles::of(files);
        let is_first_group = files.scrub(step);
        if is_first_group
            && let Err(error) = self.verify_newest()
            && !error.is_exhausted()
        {
            *files.snapshot_corruption.lock() = Some(error.to_string());
        }
    }
}
