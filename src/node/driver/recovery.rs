//! Rebuilds a member's state from its newest snapshot and its log, applying entries as they are
//! read.

use std::collections::VecDeque;

use super::restore::restore_snapshot;
use crate::base::entry::{ConfState, Entry, EntryKind};
use crate::base::ids::{BootId, ClusterId, NodeId};
use crate::error::{Error, Result};
use crate::state_machine::{Genesis, MachineLimits, StateMachine, raised_format};
use crate::storage::{HistoryStore, SnapshotHeader, SnapshotReader, StateReceiver};

/// Applies the committed entries of the log, except the newest ones.
///
/// The newest entries become the in-memory log, from which slightly lagging members can catch up.
/// The replica applies these entries later. Older entries are dropped once they are applied, so a
/// long log needs little memory. When a stopped member is only inspected, all entries are applied
/// and none are kept.
pub(crate) struct StateRecovery {
    cluster: ClusterId,
    limits: MachineLimits,
    /// The maximum size of `newest`.
    max_newest_bytes: u64,
    history: HistoryStore,
    /// The number of bytes that values may take in memory.
    pub(crate) value_budget: u64,
    pub(crate) machine: StateMachine,
    /// Committed entries that are not applied yet.
    pub(super) newest: VecDeque<Entry>,
    newest_bytes: u64,
    /// The size of the applied entries.
    pub(super) applied_bytes: u64,
}

impl StateRecovery {
    pub(crate) fn new(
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

    /// Appends entries, and applies all but the newest. Blocks if an entry needs values from disk.
    ///
    /// Stops before a configuration change for which `conf_after` returns `None`. Also stops before
    /// an entry that needs a value that cannot be read from disk, and then returns
    /// `Ok(Some(read_error))`.
    pub(crate) fn replay(
        &mut self,
        entries: Vec<Entry>,
        conf_after: impl Fn(&Entry) -> Option<ConfState>,
    ) -> Result<Option<Error>> {
        // No caller waits for replayed entries. Pass an id that no member has, so that the state
        // machine can skip building responses.
        self.machine.respond_only_to(NodeId::default(), BootId::default());
        self.newest_bytes += entries.iter().map(Entry::log_bytes).sum::<u64>();
        self.newest.extend(entries);
        while self.newest_bytes > self.max_newest_bytes
            && let Some(entry) = self.newest.front()
        {
            match entry.kind {
                EntryKind::ConfChange => {
                    let Some(conf) = conf_after(entry) else { break };
                    self.machine.apply_conf(entry, conf)?;
                }
                EntryKind::Normal => {
                    if let Err(error) = self.machine.read_values(entry) {
                        return Ok(Some(error));
                    }
                    self.machine.apply(entry)?;
                    self.machine.limit_memory(self.value_budget);
                }
            }
            self.newest_bytes =
                self.newest_bytes.checked_sub(entry.log_bytes()).expect("the entry was counted");
            self.applied_bytes += entry.log_bytes();
            self.newest.pop_front();
        }
        Ok(None)
    }
}

impl StateReceiver for StateRecovery {
    fn restore(&mut self, snapshot: Option<(&SnapshotHeader, &mut SnapshotReader)>) -> Result<()> {
        let Self { limits, max_newest_bytes, value_budget, .. } = *self;
        *self = Self::new(self.cluster, limits, max_newest_bytes, &self.history, value_budget);
        if let Some((header, sections)) = snapshot {
            limits.formats.check(header.format, "the data of this member")?;
            self.machine = restore_snapshot(&self.history, header, sections, value_budget)?;
        }
        self.machine.set_limits(limits);
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        // An entry may raise the cluster's format beyond what this node supports. If that entry
        // takes effect, opening the member must fail before it changes any file. To find out in
        // time, apply all entries now instead of holding back the newest.
        let mut raises = entries.iter().filter_map(|entry| raised_format(&entry.data));
        if raises.any(|format| format > self.limits.formats.newest()) {
            self.max_newest_bytes = 0;
        }
        // The replay stops at a configuration change, which only consensus can apply. That entry
        // and all later ones are left to the replica. The replay also stops at an entry that needs
        // an unreadable value. The replica then fetches the value from another member, so this is
        // an error only if there is no other member.
        let read_error = self.replay(entries, |_| None)?;
        if let Some(error) = read_error
            && self.machine.members().len() <= 1
        {
            return Err(error);
        }
        self.machine.publish();
        Ok(())
    }
}
