//! Results of consensus: committed entries, installed snapshots and changes of the leader.
//!
//! Committed entries are applied in order, a limited number of changes in each iteration of the
//! event loop:
//!
//! ```text
//!   consensus ── committed ──► [ 7 8 9 | 10 11 12 ] ──► state machine
//!                                      └ between two iterations: messages, reads, renewals
//! ```
//!
//! An iteration applies entries until it has made
//! [`MAX_CHANGES`](crate::state_machine::MAX_CHANGES) changes to the store. Each entry counts as
//! one additional change. The last entry can exceed the limit, so an iteration makes less than
//! twice as many changes. An iteration also ends after it has examined as many keys as one entry
//! may.

use std::collections::VecDeque;

use super::consensus::{ConsensusEffect, RoleInfo};
use super::context::Context;
use super::envelope::EnvelopeBody;
use super::io::{Output, Response};
use super::log_cache::KEPT_QUEUE_ITEMS;
use super::writes::WriteOwner;
use super::{LeadershipTransfer, Replica};
use crate::entry::{ConfState, Entry, EntryKind, SnapshotMetadata};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, Revision, Term};
use crate::state_machine::{CommandResponse, KEYS_PER_CHANGE};
use crate::time::Instant;

/// The committed entries that are not applied yet, and the progress of this iteration.
#[derive(Debug, Default)]
pub struct ApplyQueue {
    /// Each entry, with the configuration that it starts. The log in memory contains them too.
    committed: VecDeque<(Entry, Option<ConfState>)>,
    /// The number of changes to the store in this event-loop iteration, plus one for each entry.
    pub work_done: usize,
    /// The number of keys that the entries of this iteration have examined.
    examined: usize,
    /// Some applied changes are not visible to readers yet.
    has_unpublished: bool,
    /// The unfinished command is from a snapshot, so its response will be incomplete.
    is_command_restored: bool,
}

impl ApplyQueue {
    pub fn clear(&mut self) {
        self.committed.clear();
    }

    /// Frees the memory that a burst has left.
    pub fn shrink(&mut self) {
        self.committed.shrink_to(KEPT_QUEUE_ITEMS);
    }

    pub fn start_iteration(&mut self) {
        (self.work_done, self.examined) = (0, 0);
    }
}

/// The leaders that this member has known.
#[derive(Debug, Default)]
pub struct LeaderHistory {
    last: Option<(NodeId, Term)>,
    /// How often `last` has changed.
    pub changes: u64,
    /// When this member last knew a leader, or when it started. `None` before the first input.
    last_known_at: Option<Instant>,
    /// Whether the last event reported that there is no leader.
    is_missing: bool,
}

impl LeaderHistory {
    /// Returns whether there has been no leader for three election timeouts.
    pub fn update(&mut self, cx: &Context) -> bool {
        let last_known_at = self.last_known_at.filter(|_| cx.role.leader.is_none());
        let last_known_at = *self.last_known_at.insert(last_known_at.unwrap_or(cx.now));
        let is_missing = cx.now.since(last_known_at) >= cx.settings.election * 3;
        if is_missing && !self.is_missing {
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, "the cluster has no leader, so writes have to wait"
                );
            });
        }
        self.is_missing = is_missing;
        is_missing
    }

    /// Reports a new leader, a new term of the same leader, or the return of a missing leader.
    fn on_role_changed(&mut self, cx: &Context) {
        let Some(leader) = cx.role.leader.map(|leader| (leader, cx.role.term)) else { return };
        let is_new = self.last.replace(leader) != Some(leader);
        self.changes = self.changes.saturating_add(u64::from(is_new));
        if is_new || self.is_missing {
            let (leader, term) = (cx.peers.name(leader.0), leader.1);
            cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, leader, %term, "the cluster has a leader");
            });
        }
    }
}

impl Replica {
    /// Returns whether committed entries are left for the next iteration, which must start at once.
    pub fn has_unapplied(&self) -> bool {
        !self.apply_queue.committed.is_empty()
    }

    /// Returns whether there has been no leader for three election timeouts.
    pub fn is_leaderless(&self) -> bool {
        self.leader_history.is_missing
    }

    /// Applies and publishes the committed entries of the recovered log.
    pub(super) fn replay(&mut self) -> Result<()> {
        self.consensus.drain(&mut self.effects)?;
        self.execute_effects()?;
        while self.has_unapplied() {
            self.apply_queue.start_iteration();
            self.apply_committed()?;
        }
        self.publish();
        Ok(())
    }

    /// Makes the applied changes visible to readers.
    pub(super) fn publish(&mut self) {
        if std::mem::take(&mut self.apply_queue.has_unpublished) {
            self.machine.publish();
        }
    }

    pub(super) fn execute_effects(&mut self) -> Result<()> {
        while let Some(effect) = self.effects.pop_front() {
            let Self { cx, reads, snapshots, .. } = self;
            match effect {
                ConsensusEffect::Send { to, message } => cx.send(to, &EnvelopeBody::Raft(message)),
                ConsensusEffect::Persist(log_write) => {
                    if log_write.install_snapshot.is_some() {
                        snapshots.on_accepted();
                    }
                    cx.push(Output::Persist(log_write));
                }
                ConsensusEffect::Committed { entries } => {
                    self.apply_queue.committed.extend(entries);
                    self.apply_committed()?;
                }
                ConsensusEffect::ReadReady { round, index } => {
                    reads.on_round_confirmed(cx, round, index);
                }
                ConsensusEffect::SendSnapshot { to, term, metadata } => {
                    snapshots.send(cx, to, term, &metadata);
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
        while self.apply_queue.work_done < self.cx.settings.max_changes
            && self.apply_queue.examined < self.cx.settings.max_changes * KEYS_PER_CHANGE
            && let Some((entry, conf)) = self.apply_queue.committed.pop_front()
        {
            let versions = self.machine.mvcc().stats().versions;
            self.apply_entry(&entry, conf)?;
            let changes = self.machine.mvcc().stats().versions.saturating_sub(versions);
            let work_done = &mut self.apply_queue.work_done;
            *work_done = work_done.saturating_add(changes).saturating_add(1);
        }
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Entry, conf: Option<ConfState>) -> Result<()> {
        let log_bytes = &mut self.snapshots.log_bytes;
        *log_bytes = log_bytes.saturating_add(entry.log_bytes());
        self.apply_queue.has_unpublished = true;
        if let Some(conf) = conf {
            self.machine.apply_conf(entry, conf)?;
            self.on_members_changed();
            return Ok(());
        }
        if entry.kind == EntryKind::ConfChange {
            let text = format!("configuration change {} has no configuration", entry.index);
            return Err(Error::new(ErrorKind::Halted, text));
        }
        let previous = self.machine.mvcc().revision();
        let version = self.machine.members().version();
        let applied = self.machine.apply(entry)?;
        self.apply_queue.examined += self.machine.examined_keys();
        if applied.response == CommandResponse::Announced
            || self.machine.members().version() != version
        {
            self.on_members_changed();
        }
        self.on_response(entry.term, previous, &applied.response);
        if self.apply_queue.is_command_restored && self.machine.unfinished_since().is_none() {
            self.complete_recorded_writes();
        }
        let Some(origin) = applied.origin else { return Ok(()) };
        if let Some((owner, response)) = self.writes.on_applied(&self.cx, &origin, applied.response)
        {
            self.complete_write(owner, response);
        }
        Ok(())
    }

    /// Updates the components that depend on the state after an entry of `term` was applied.
    ///
    /// `previous` is the revision before the entry.
    fn on_response(&mut self, term: Term, previous: Revision, response: &CommandResponse) {
        match response {
            CommandResponse::Ticked { .. } | CommandResponse::Revoked { .. } => {
                self.leases.on_applied(&mut self.cx, self.machine.leases(), (term, response));
            }
            // A put that is applied for the first time creates a newer revision.
            CommandResponse::Put { revision, .. } if *revision <= previous => {
                self.cx.counters.repeated_entries += 1;
            }
            CommandResponse::Superseded => self.cx.counters.superseded_entries += 1,
            _ => {}
        }
    }

    /// Passes the response to a write of this node to its owner.
    pub(super) fn complete_write(&mut self, owner: WriteOwner, response: Response) {
        self.writes.failed +=
            u64::from(owner.is_caller() && matches!(response, Response::Failed(_)));
        match owner {
            WriteOwner::Internal => {}
            WriteOwner::Announcement => self.on_announced(response),
            WriteOwner::MemberChange => self.changes.is_requesting = false,
            WriteOwner::Caller(request_id) => self.cx.respond(request_id, response),
            WriteOwner::Lease(write) => {
                let leases = self.machine.leases();
                self.leases.complete_write(&mut self.cx, leases, write, response);
            }
        }
    }

    /// Replaces the state machine after consensus has installed a received snapshot.
    fn install_snapshot(&mut self, metadata: &SnapshotMetadata) -> Result<()> {
        let machine = self.snapshots.install(&mut self.cx, &mut self.consensus, metadata)?;
        // The snapshot already includes these entries.
        self.apply_queue.clear();
        self.apply_queue.has_unpublished = true;
        self.cx.counters.installed_snapshots += 1;
        let old = Box::new(self.machine.replace(machine));
        self.cx.push(Output::DropState(old));
        self.on_members_changed();
        self.complete_recorded_writes();
        self.leases.on_state_replaced(&mut self.cx, self.machine.leases());
        Ok(())
    }

    /// Completes the writes of this node that a snapshot contains, instead of their log entries.
    fn complete_recorded_writes(&mut self) {
        let (machine, identity) = (&self.machine, self.cx.identity);
        self.apply_queue.is_command_restored = machine.unfinished_since().is_some();
        let completed = self.writes.on_snapshot_installed(|sequence| {
            machine.recorded_response(identity.node, identity.boot, sequence)
        });
        for (owner, response) in completed {
            self.complete_write(owner, response);
        }
    }

    fn on_role_changed(&mut self, role: RoleInfo) {
        let previous = std::mem::replace(&mut self.cx.role, role);
        self.leader_history.on_role_changed(&self.cx);
        if (previous.leader, previous.term) != (role.leader, role.term) {
            self.writes.on_leader_changed();
            self.reads.requeue_round(&mut self.cx);
            self.leases.clock.stop();
            self.on_leader_changed();
        }
        if !self.cx.is_leader() {
            self.reads.drop_peer_requests();
            // Consensus needs no report of these transfers.
            self.snapshots.outgoing.clear();
        }
        let Some(leader) = role.leader else { return };
        let is_new_leader = self.cx.is_leader() && previous.term != role.term;
        let is_decided = |it: &mut LeadershipTransfer| leader == it.to || is_new_leader;
        if let Some(transfer) = self.leadership_transfer.take_if(is_decided) {
            if leader == transfer.to {
                return self.cx.respond(transfer.request_id, Response::Done);
            }
            let text = format!("member {leader} became leader, not member {}", transfer.to);
            self.cx.fail(transfer.request_id, ErrorKind::Unavailable, text);
        }
    }
}
