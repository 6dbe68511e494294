//! Lists the entries of a log.

use std::ops::{ControlFlow, RangeBounds};

use bytes::Bytes;

use super::replay::read_entries;
use super::{Corruption, Inspector, words};
use crate::base::entry::{Entry, EntryKind};
use crate::base::ids::{Index, NodeId, Term};
use crate::error::Result;
use crate::state_machine::decode_proposal;
use crate::storage::stopped::CorruptionSink;

/// An entry of the log, in words.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LogEntry {
    /// The position in the log.
    pub index: Index,
    /// The term of the Raft leader that created the entry.
    pub term: Term,
    /// Whether the directory proves that the entry is committed. If this is false, the entry may
    /// still be committed.
    pub is_committed: bool,
    /// The member that proposed the entry, if the entry contains a command.
    pub member: Option<NodeId>,
    /// The name of the client for which the member proposed the entry.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub client: Option<Bytes>,
    /// The size of its data.
    pub data_bytes: u64,
    /// A human-readable description of what the entry requests. It shows the sizes of values, but
    /// never their content.
    pub description: String,
}

impl Inspector {
    /// Calls `visit` with the log entries in a range of indexes, in order, until it breaks.
    ///
    /// After a corrupt place, the entries continue shortly after the last corruption in that
    /// segment. The call returns the corrupt places. It reads the whole log even if `visit` breaks.
    ///
    /// ```no_run
    /// # fn example(inspector: quorate::inspect::Inspector) -> quorate::Result<()> {
    /// inspector.log(quorate::Index::new(40).., |entry| {
    ///     println!("{}: {}", entry.index, entry.description);
    ///     std::ops::ControlFlow::Continue(())
    /// })?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for a backup, and the errors of `verify`.
    pub fn log(
        &self,
        indexes: impl RangeBounds<Index>,
        mut visit: impl FnMut(LogEntry) -> ControlFlow<()>,
    ) -> Result<Vec<Corruption>> {
        let dirs = self.files.directories("only a data directory has a log")?;
        self.meter.begin(Some(2 * dirs.sizes()?.log));
        let mut corruption = Vec::new();
        let mut flow = ControlFlow::Continue(());
        let mut found = |place: Corruption| corruption.push(place);
        let mut sink = CorruptionSink { vfs: &dirs.vfs, found: &mut found };
        let snapshots = dirs.snapshot_files()?;
        for run in dirs.log_runs(&mut sink)? {
            let mut usable = snapshots.iter().filter(|(key, _)| run.continues(*key));
            let base = usable.find_map(|(key, _)| Some(dirs.open_snapshot(*key).ok()?.0.metadata));
            let base = base.unwrap_or_default();
            let read =
                read_entries(dirs, &run, base, Index::default(), &mut |entry, _, is_committed| {
                    if flow.is_continue() && indexes.contains(&entry.index) {
                        flow = visit(LogEntry::new(entry, is_committed));
                    }
                });
            if let Err(error) = read {
                sink.report(&dirs.wal_dir, error)?;
            }
        }
        Ok(corruption)
    }
}

impl LogEntry {
    fn new(entry: &Entry, is_committed: bool) -> Self {
        let (member, client, description) = match entry.kind {
            EntryKind::ConfChange => (None, None, words::conf_change(entry.data.clone())),
            EntryKind::Normal if entry.data.is_empty() => (None, None, "begin a term".to_owned()),
            EntryKind::Normal => match decode_proposal(entry.data.clone()) {
                Ok((origin, command, restriction)) => {
                    let client =
                        restriction.client.map(|client| Bytes::copy_from_slice(&client.name));
                    (Some(origin.node), client, words::command(&command))
                }
                Err(error) => (None, None, format!("undecodable command: {error}")),
            },
        };
        Self {
            index: entry.index,
            term: entry.term,
            is_committed,
            member,
            client,
            data_bytes: entry.data.len() as u64,
            description,
        }
    }
}
