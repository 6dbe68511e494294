//! Saves a state on a simulated disk and loads it again, with the code that a member uses.

use std::path::Path;
use std::sync::Arc;

use super::simulated_disk::MemoryDisk;
use crate::base::entry::Section;
use crate::base::vfs::Vfs;
use crate::error::Result;
use crate::node::driver::{restore_snapshot, snapshot_head, snapshot_sections};
use crate::state_machine::{StateMachine, StateSnapshot};
use crate::storage::{self, HistoryStore};

const DIR: &str = "snap";

/// Returns the state with which a member opens after it has saved `snapshot`.
///
/// All values of the result are in memory.
pub fn reload(snapshot: &StateSnapshot) -> Result<StateMachine> {
    let history = empty_history();
    let sections = save_records(&history, snapshot)?;
    let disk = empty_disk();
    let path = Path::new(DIR).join("snapshot");
    storage::save(&disk, &path.with_extension("tmp"), &path, &snapshot_head(snapshot), sections)?;

    let (header, mut sections) = storage::read(&disk, &path)?;
    restore_snapshot(&history, &header, &mut sections, u64::MAX)
}

/// Writes the records of `snapshot` to new history files. Returns the sections of its file.
pub fn save_records(
    history: &HistoryStore,
    snapshot: &StateSnapshot,
) -> Result<impl Iterator<Item = Result<Section>> + use<>> {
    // `HistoryStore::save` would list the files that the state has already, on another disk.
    let pinned = snapshot.history();
    let files = history.import(pinned.whole(pinned.all_records()), pinned.revision())?;
    Ok(snapshot_sections(&files, snapshot))
}

/// Returns a place for history files, on a disk of its own.
pub fn empty_history() -> HistoryStore {
    HistoryStore::new(Arc::new(empty_disk()), DIR.into())
}

fn empty_disk() -> MemoryDisk {
    let disk = MemoryDisk::new();
    disk.create_dir(Path::new(DIR)).expect("a new disk has no faults");
    disk
}
