//! Writes the state of a stopped member as a backup.

use std::io::Write;

use super::{StoredKey, StoredState};
use crate::error::{Error, Result};
use crate::mvcc::{KeyValue, Record};
use crate::node::Backup;
use crate::node::driver::snapshot_head;
use crate::state_machine::StateSnapshot;
use crate::storage::SnapshotHeader;
use crate::storage::stopped::is_damage;

/// The result of [`StoredState::write_backup`].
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
    /// - [`is_invalid`](Error::is_invalid) if the state is that of a backup, or is empty.
    /// - [`Io`](crate::ErrorKind::Io) if `writer` fails.
    pub fn write_backup(&self, writer: impl Write) -> Result<Rescue> {
        self.files.directories("it is a backup already, so copy it")?;
        if self.machine.applied().0.get() == 0 {
            return Err(Error::invalid("this member has received no data: rescue another one"));
        }
        let snapshot = StateSnapshot::for_backup(&self.machine);
        let bytes = self.machine.mvcc().files().map(|files| files.file_bytes());
        self.meter.begin(bytes.map(|bytes| bytes * (1 + u64::from(self.salvages))));

        // With the `salvage` option, first read all values to find out whether any is lost. Writing
        // the backup then reads them a second time.
        let read_error =
            if self.salvages { snapshot.records().find_map(Result::err) } else { None };
        match read_error {
            None => {
                let backup = Backup::stream(writer, &snapshot, || {})?;
                return Ok(Rescue { backup, lost_keys: Vec::new(), is_history_lost: false });
            }
            // Drop the history only if a value is damaged. Return any other error, which may be
            // temporary.
            Some(error) if !is_damage(&error) => return Err(error),
            Some(_) => {}
        }

        // A value is lost. Write only the live keys whose values are readable.
        let history = snapshot.history();
        let live: Vec<Record> =
            history.records().filter(|record| self.is_live(record)).cloned().collect();
        let mut kept = Vec::new();
        let mut lost_keys = Vec::new();
        for (record, whole) in live.iter().zip(self.view.with_values(live.clone())) {
            match whole {
                Ok(_) => kept.push(record),
                Err(error) if is_damage(&error) => {
                    lost_keys.push(StoredKey::new(&KeyValue::new(record.clone())));
                }
                Err(error) => return Err(error),
            }
        }
        let compacted = Some(snapshot.revision());
        let head = SnapshotHeader { compacted, ..snapshot_head(&snapshot) };
        let keys = kept.len();
        let sections = snapshot.compacted_sections(history.whole(kept.into_iter()))?;
        let backup = Backup::stream_sections(writer, &head, keys, sections)?;
        Ok(Rescue { backup, lost_keys, is_history_lost: true })
    }
}
