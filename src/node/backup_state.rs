//! Selects the state that a backup of a running member contains.
//!
//! A member can have an acknowledged write in its log without knowing that it is committed, for
//! example after a crash. Only a Raft leader can tell it. So a member without one applies the rest
//! of its log to a copy of its state, as the rescue of a stopped member does.

use super::shared::NodeShared;
use crate::base::entry::{Entry, EntryKind};
use crate::base::ids::{BootId, NodeId};
use crate::cluster::consensus::stopped::conf_after;
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::{StateMachine, StateSnapshot};

impl NodeShared {
    /// Returns the state for a backup, unless it is empty, diverged or inconsistent.
    pub(super) fn backup_state(&self) -> Result<StateSnapshot> {
        let unapplied = self.with_core(|core| {
            self.watch_hub.check_not_diverged()?;
            let entries = if core.has_leader() { Vec::new() } else { core.unapplied_entries() };
            let applied = (!entries.is_empty()).then(|| core.machine().snapshot());
            Ok::<_, Error>(applied.map(|applied| (core.address().node, applied, entries)))
        })?;
        let Some((id, applied, entries)) = unapplied else { return self.applied_state() };
        self.check_intact(&applied)?;

        let mut machine = applied.to_machine()?;
        // No member has this id, so the state machine builds no responses.
        machine.respond_only_to(NodeId::default(), BootId::default());
        for entry in &entries {
            apply(&mut machine, id, entry)?;
        }
        machine.publish();
        Ok(StateSnapshot::for_backup(&machine))
    }

    /// Like [`backup_state`](Self::backup_state), but never with an entry that is not applied.
    pub(super) fn applied_state(&self) -> Result<StateSnapshot> {
        let snapshot = self.with_core(|core| {
            self.watch_hub.check_not_diverged()?;
            let mut snapshot = StateSnapshot::for_backup(core.machine());
            snapshot.is_repairable = core.machine().members().len() > 1;
            Ok::<_, Error>(snapshot)
        })?;
        self.check_intact(&snapshot)?;
        Ok(snapshot)
    }

    fn check_intact(&self, snapshot: &StateSnapshot) -> Result<()> {
        if snapshot.metadata().index.get() == 0 {
            let text = "this node has no data yet: back up a member that is ready";
            return Err(Error::new(ErrorKind::Unavailable, text));
        }
        // After a panic an entry may be partly applied, so the state must not be saved.
        if self.halted.get().is_some_and(|cause| cause.kind() != ErrorKind::Io) {
            return Err(self.shutdown_error());
        }
        Ok(())
    }
}

fn apply(machine: &mut StateMachine, id: NodeId, entry: &Entry) -> Result<()> {
    match entry.kind {
        EntryKind::ConfChange => {
            let conf = conf_after(id, machine.conf(), entry.data.clone());
            machine.apply_conf(entry, conf)
        }
        EntryKind::Normal => {
            machine.read_values(entry)?;
            machine.apply(entry).map(drop)
        }
    }
}
