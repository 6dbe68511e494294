//! Writes the state of a member as a backup, also if some of its values are lost.

use std::collections::BTreeMap;
use std::io::Write;
use std::iter::once;

use super::{StoredKey, StoredState};
use crate::error::{Error, Result};
use crate::mvcc::{KeyValue, Record};
use crate::node::Backup;
use crate::state_machine::StateSnapshot;
use crate::storage::stopped::is_corruption;

/// The result of [`StoredState::write_backup`] and of [`salvage`](crate::admin::Admin::salvage).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Rescue {
    /// The backup that was written.
    pub backup: Backup,
    /// The live keys that the backup lacks, because their values are lost.
    pub lost_keys: Vec<StoredKey>,
    /// Whether the backup lacks all older versions, because a value is lost.
    pub is_history_lost: bool,
}

impl StoredState {
    /// Writes the state of a member as an ordinary [`Backup`], and flushes `writer`.
    ///
    /// If a value is lost and the options [salvage](super::InspectOptions::salvage), the backup has
    /// no history, but all live keys whose values are readable.
    ///
    /// ```no_run
    /// # fn example(state: quorate::inspect::StoredState) -> anyhow::Result<()> {
    /// let file = std::fs::File::create_new("rescued")?;
    /// state.write_backup(&file)?;
    /// file.sync_all()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// After an error, `writer` can have received an incomplete backup.
    ///
    /// - [`is_corrupt`](Error::is_corrupt) with the first keys whose values are lost.
    /// - [`is_invalid`](Error::is_invalid) if the state comes from a backup, or is empty.
    /// - [`Io`](crate::ErrorKind::Io) if `writer` fails.
    pub fn write_backup(&self, writer: impl Write) -> Result<Rescue> {
        self.files.directories("it is a backup already, so copy it")?;
        if self.machine.applied().0.get() == 0 {
            return Err(Error::invalid("this member has received no data: rescue another one"));
        }
        let snapshot = StateSnapshot::for_backup(&self.machine);
        let bytes = self.machine.mvcc().files().map(|files| files.file_bytes());
        self.meter.begin(bytes.map(|bytes| bytes * (1 + u64::from(self.salvages))));

        if self.salvages { salvage(&snapshot, writer) } else { write_whole(&snapshot, writer) }
    }
}

fn write_whole(snapshot: &StateSnapshot, writer: impl Write) -> Result<Rescue> {
    let backup = Backup::stream(writer, snapshot, || {})?;
    Ok(Rescue { backup, lost_keys: Vec::new(), is_history_lost: false })
}

/// Writes a backup. If a value is lost, it has only the live keys whose values are readable.
pub(in crate::admin) fn salvage(snapshot: &StateSnapshot, writer: impl Write) -> Result<Rescue> {
    let history = snapshot.history();
    // The head of a backup says whether it has history, so read all values before the first write.
    match history.whole(history.records()).find_map(Result::err) {
        None => return write_whole(snapshot, writer),
        // Any other error may be temporary, and must not cost the history.
        Some(error) if !is_corruption(&error) => return Err(error),
        Some(_) => {}
    }

    let mut newest = BTreeMap::new();
    for record in history.records() {
        newest.insert(record.key(), record);
    }
    let mut live: Vec<&Record> =
        newest.into_values().filter(|record| !record.is_tombstone()).collect();
    live.sort_by_key(|record| record.position());
    let mut kept = Vec::new();
    let mut lost_keys = Vec::new();
    for record in live {
        match history.whole(once(record)).find_map(Result::err) {
            None => kept.push(record),
            Some(error) if is_corruption(&error) => {
                lost_keys.push(StoredKey::new(&KeyValue::new(record.clone())));
            }
            Some(error) => return Err(error),
        }
    }
    let compacted = Some(snapshot.revision());
    let keys = kept.len();
    let sections = snapshot.compacted_sections(history.whole(kept.into_iter()))?;
    let backup = Backup::stream_sections(writer, snapshot, compacted, keys, sections)?;
    Ok(Rescue { backup, lost_keys, is_history_lost: true })
}
