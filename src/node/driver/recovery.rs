//! The state of a member, built from its newest snapshot and the log while the log is being read.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use crate::entry::{Entry, EntryKind};
use crate::error::Result;
use crate::ids::{BootId, ClusterId, NodeId};
use crate::state_machine::{Genesis, MachineLimits, StateMachine, encoded_raise};
use crate::storage::{HistoryStore, SnapshotHeader, SnapshotReader, StateReceiver};

/// Applies the committed entries of the log, except the newest ones.
///
/// The newest ones become the log in memory, for members that lag slightly, and the replica applies
/// them. Older entries are dropped, so a long log needs little memory.
pub(super) struct StateRecovery {
    cluster: ClusterId,
    limits: MachineLimits,
    /// The maximum size of `newest`.
    max_newest_bytes: u64,
    history: HistoryStore,
    /// The memory for values.
    value_budget: u64,
    pub(super) machine: StateMachine,
    /// Committed entries that are not applied yet.
    pub(super) newest: VecDeque<Entry>,
    newest_bytes: u64,
    /// The size of the applied entries.
    pub(super) applied_bytes: u64,
}

impl StateRecovery {
    pub(super) fn new(
        cluster: ClusterId,
        limits: MachineLimits,
        max_newest_bytes: u64,
        history: &HistoryStore,
        value_budget: u64,
    ) -> Self {
        Self {
            machine: StateMachine::new(Genesis { cluster, ..Genesis::default() }),
            cluster,
            limits,
            max_newest_bytes,
            history: history.clone(),
            value_budget,
            newest: VecDeque::new(),
            newest_bytes: 0,
            applied_bytes: 0,
        }
    }
}

impl StateReceiver for StateRecovery {
    fn restore(&mut self, snapshot: Option<(&SnapshotHeader, &mut SnapshotReader)>) -> Result<()> {
        let Self { limits, max_newest_bytes, value_budget, .. } = *self;
        *self = Self::new(self.cluster, limits, max_newest_bytes, &self.history, value_budget);
        if let Some((header, sections)) = snapshot {
            limits.formats.check(header.format, "the data of this member")?;
            let mvcc = self.history.load(header, sections, value_budget)?;
            self.machine = StateMachine::restore_with(mvcc, sections, &header.metadata)?;
        }
        self.machine.set_limits(limits);
        // No caller waits for the responses.
        self.machine.respond_only_to(NodeId::default(), BootId::default());
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        self.newest_bytes += entries.iter().map(Entry::log_bytes).sum::<u64>();
        // The open must fail before it changes a file, if such a raise has an effect.
        let mut raises = entries.iter().filter_map(|entry| encoded_raise(&entry.data));
        if raises.any(|format| format > self.limits.formats.newest()) {
            self.max_newest_bytes = 0;
        }
        self.newest.extend(entries);
        // Only consensus can apply a change of the configuration, so it gets all entries from
        // there.
        while self.newest_bytes > self.max_newest_bytes
            && let Some(entry) = self.newest.front().filter(|entry| entry.kind == EntryKind::Normal)
        {
            match self.machine.replay(entry, self.value_budget)? {
                ControlFlow::Continue(()) => {}
                // The replica asks the other members for the value.
                ControlFlow::Break(_) if self.machine.members().len() > 1 => break,
                ControlFlow::Break(error) => return Err(error),
            }
            let entry = self.newest.pop_front().expect("the entry was just found");
            self.newest_bytes =
                self.newest_bytes.checked_sub(entry.log_bytes()).expect("the entry was counted");
            self.applied_bytes += entry.log_bytes();
        }
        self.machine.publish();
        Ok(())
    }
}
