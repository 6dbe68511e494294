//! Executes the effects of consensus: sends its messages, writes its log, and applies its entries.

use super::Replica;
use super::consensus::{ConsensusEffect, RoleInfo};
use super::disk::limit_repetitions;
use super::envelope::EnvelopeBody;
use super::io::Output;
use super::iteration::DueWork;
use crate::entry::SnapshotMetadata;
use crate::error::Result;

impl Replica {
    pub(super) fn execute_effects(&mut self) -> Result<()> {
        while let Some(effect) = self.effects.pop_front() {
            if !effect.serves_requests() {
                self.due = DueWork::All;
            }
            let Self { cx, reads, snapshots, .. } = self;
            match effect {
                ConsensusEffect::Send { to, mut message } => {
                    limit_repetitions(cx, to, &mut message);
                    cx.send(to, &EnvelopeBody::Raft(message));
                }
                ConsensusEffect::Persist(log_write) => {
                    if log_write.install_snapshot.is_some() {
                        snapshots.on_accepted();
                    }
                    cx.push(Output::Persist(log_write));
                }
                ConsensusEffect::Committed { entries } => {
                    self.apply_queue.extend(entries);
                    self.apply_committed()?;
                }
                ConsensusEffect::ReadReady { round, index } => {
                    reads.on_round_confirmed(cx, round, index);
                }
                ConsensusEffect::SendSnapshot { to, term, metadata } => {
                    if self.may_send_snapshot(to, metadata.index) {
                        self.snapshots.send(&mut self.cx, self.machine.mvcc(), to, term, &metadata);
                    } else {
                        self.snapshots.results.push((to, false));
                    }
                }
                ConsensusEffect::CreateSnapshot => snapshots.is_requested = true,
                ConsensusEffect::DiscardEntries { entries } => {
                    cx.push(Output::DiscardEntries(entries));
                }
                ConsensusEffect::InstallSnapshot { metadata } => {
                    self.install_snapshot(&metadata)?;
                }
                ConsensusEffect::RoleChanged(role) => self.on_role_changed(role),
            }
        }
        Ok(())
    }

    /// Applies committed entries in order, until this iteration has done enough work.
    pub(super) fn apply_committed(&mut self) -> Result<()> {
        while self.has_values()
            && let Some(outcome) = self.apply_handler().apply_next()?
        {
            self.due = DueWork::All;
            if outcome.has_changed_members {
                self.on_members_changed();
            }
            if let Some(((owner, response), deadline)) = outcome.completed {
                self.complete_write_with_deadline(owner, response, deadline);
            }
            outcome.incomplete.into_iter().for_each(|write| self.complete_kept_response(write));
            if outcome.starts_state_check {
                self.checks.on_applied(&self.cx, &self.machine);
            }
            if outcome.has_ended_restored_command {
                self.complete_recorded_writes();
            }
        }
        Ok(())
    }

    /// Returns whether the next entry has the values that it needs. If not, they are being read.
    fn has_values(&mut self) -> bool {
        if self.values.entry.is_some() {
            return false;
        }
        let next = self.apply_queue.next(self.cx.settings.max_changes);
        let stubs = next.map(|entry| self.machine.missing_values(entry)).unwrap_or_default();
        let has_values = stubs.is_empty();
        if !has_values {
            self.read_for_entry(stubs);
        }
        has_values
    }

    /// Replaces the state machine after consensus has installed a received snapshot.
    fn install_snapshot(&mut self, metadata: &SnapshotMetadata) -> Result<()> {
        let machine = self.snapshots.install(&mut self.cx, &mut self.consensus, metadata)?;
        self.values.cancel_entry();
        self.apply_handler().replace_state(machine);
        self.on_checked_state_replaced();
        self.on_members_changed();
        self.complete_recorded_writes();
        self.on_leases_replaced();
        Ok(())
    }

    fn complete_recorded_writes(&mut self) {
        for (owner, response) in self.apply_handler().take_recorded_writes() {
            self.complete_write(owner, response);
        }
    }

    fn on_role_changed(&mut self, role: RoleInfo) {
        let previous = std::mem::replace(&mut self.cx.role, role);
        assert!(role.term >= previous.term, "the term went back from {previous:?} to {role:?}");
        self.leader_history.on_role_changed(&self.cx);
        if (previous.leader, previous.term) != (role.leader, role.term) {
            self.writes.rewind();
            self.reads.requeue_round(&mut self.cx);
            self.lease_clock.stop();
            self.on_leader_changed();
        }
        if !self.cx.is_leader() {
            self.reads.drop_peer_requests();
            // Consensus needs no report of these transfers.
            self.snapshots.outgoing.clear();
        }
        self.leadership_handler().on_role_changed(previous.term);
    }
}

impl ConsensusEffect {
    /// Returns whether the effect only moves a write or a read along.
    fn serves_requests(&self) -> bool {
        match self {
            Self::Send { .. } | Self::ReadReady { .. } => true,
            Self::Persist(write) => write.install_snapshot.is_none(),
            _ => false,
        }
    }
}
