//! Applies committed entries and installed snapshots to the state machine.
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
//! may, or copied 20 MB. Garbage is collected between two iterations.

use std::collections::VecDeque;

use super::RaftReplica;
use super::ServingState;
use super::client_responses::ClientResponses;
use super::context::Context;
use super::lease_clock::LeaseTicker;
use super::log_cache::KEPT_QUEUE_ITEMS;
use super::snapshots::Snapshots;
use super::writes::{DeliveryFailure, return_claimed_jobs};
use crate::base::entry::{ConfState, Entry, EntryKind};
use crate::base::ids::{LeaseId, Revision, Term};
use crate::base::time::Instant;
use crate::cluster::io::{Output, Response};
use crate::error::Result;
use crate::mvcc::{KeyValues, Mvcc, PREFETCH_KEYS};
use crate::requests::{LeaseAgent, ManagedLease, PendingWrites, WriteOwner};
use crate::requests::{check_response_size, response_lost};
use crate::state_machine::{
    AppliedEntry, ClientWrite, CommandResponse, Effect, KEYS_PER_CHANGE, StateMachine, put_key_hint,
};

/// Converts copied bytes into an iteration's work budget: copying this many bytes of a value or a
/// response counts as examining one key.
const COPIED_BYTES_PER_KEY: usize = 256;

/// An iteration ends after it has completed this many writes of this node.
///
/// Their callers then prepare their next writes while the rest is applied. Otherwise all callers
/// would move as one batch, and the callers, the event loop and the disk would take turns. A
/// lower limit costs more in syncs than it gains.
const MAX_COMPLETED_WRITES: usize = 256;

/// The committed entries that are not applied yet, and the progress of this iteration.
#[derive(Debug, Default)]
pub struct ApplyQueue {
    /// The entries, each with the new Raft configuration if the entry changes it. The log in memory
    /// also still contains these entries.
    committed: VecDeque<(Entry, Option<ConfState>)>,
    /// The number of entries at the front of `committed` whose keys have been prefetched.
    prefetched: usize,
    /// The number of changes to the store in this event-loop iteration, plus one for each entry.
    pub work_done: usize,
    /// The number of keys that the entries of this iteration have examined.
    examined: usize,
    /// The number of this node's writes that this iteration has completed.
    completed: usize,
    /// Whether some applied changes are not visible to readers yet.
    has_unpublished: bool,
    /// Whether an installed snapshot contained a partly applied command (one that takes several log
    /// entries). A restored command collects no read results or previous values, so the response
    /// that this member computes will be incomplete.
    is_command_restored: bool,
}

impl ApplyQueue {
    pub fn extend(&mut self, entries: Vec<(Entry, Option<ConfState>)>) {
        self.committed.extend(entries);
    }

    fn clear(&mut self) {
        self.committed.clear();
        self.prefetched = 0;
    }

    /// Frees the queue's spare capacity after a burst.
    pub fn shrink(&mut self) {
        self.committed.shrink_to(KEPT_QUEUE_ITEMS);
    }

    pub fn start_iteration(&mut self) {
        self.work_done = 0;
        self.examined = 0;
        self.completed = 0;
    }

    /// Makes the applied changes visible to readers.
    pub fn publish(&mut self, machine: &mut StateMachine) {
        if std::mem::take(&mut self.has_unpublished) {
            machine.publish();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.committed.is_empty()
    }

    /// Returns whether the queued entries together have more than `max` bytes.
    pub fn exceeds(&self, max: u64) -> bool {
        let mut bytes = 0;
        for (entry, _) in &self.committed {
            bytes += entry.log_bytes();
            if bytes > max {
                return true;
            }
        }
        false
    }

    /// Returns the next entry, unless this iteration has done enough work.
    pub fn next(&self, max_changes: usize) -> Option<&Entry> {
        let has_budget = self.work_done < max_changes
            && self.examined < max_changes * KEYS_PER_CHANGE
            && self.completed < MAX_COMPLETED_WRITES;
        self.committed.front().filter(|_| has_budget).map(|(entry, _)| entry)
    }

    /// Removes the [next](Self::next) entry. Prefetches the keys of puts, a few entries ahead.
    fn pop(&mut self, mvcc: &Mvcc, max_changes: usize) -> Option<(Entry, Option<ConfState>)> {
        self.next(max_changes)?;
        if self.prefetched == 0 {
            self.prefetched = self.committed.len().min(PREFETCH_KEYS);
            let next = self.committed.range(..self.prefetched);
            mvcc.prefetch(next.filter_map(|(entry, _)| put_key_hint(&entry.data)));
        }
        self.prefetched -= 1;
        self.committed.pop_front()
    }
}

/// The follow-up work that the replica must do after an entry was applied.
#[derive(Default)]
pub struct ApplyOutcome {
    pub has_changed_members: bool,
    pub completed: Option<CompletedWrite>,
    /// Whether the entry finished a command that was already partly applied in an installed
    /// snapshot. The computed response is then incomplete, so the replica must use the response
    /// that the state machine has recorded.
    pub has_ended_restored_command: bool,
    /// A client's write whose response was stored in `ClientResponses` without some of its values.
    /// The replica reads those values from the disk.
    pub incomplete: Option<ClientWrite>,
    pub starts_state_check: bool,
}

/// One of this node's writes, completed by an applied entry.
pub struct CompletedWrite {
    pub owner: WriteOwner,
    pub response: Response,
    /// The write's deadline. It also applies to reading the response's missing values from the
    /// disk.
    pub deadline: Instant,
}

/// Changes the state machine, and updates the components that depend on its state.
pub struct ApplyHandler<'a> {
    cx: &'a mut Context,
    machine: &'a mut StateMachine,
    writes: &'a mut PendingWrites,
    leases: &'a mut LeaseAgent,
    apply_queue: &'a mut ApplyQueue,
    snapshots: &'a mut Snapshots,
    client_responses: &'a mut ClientResponses,
    lease_clock: &'a mut LeaseTicker,
}

impl<'a> ApplyHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, writes, leases, .. } = serving;
        let RaftReplica { apply_queue, snapshots, client_responses, lease_clock, .. } = replica;
        Self { cx, machine, writes, leases, apply_queue, snapshots, client_responses, lease_clock }
    }

    /// Applies the next committed entry. Returns `None` if this iteration must apply no more.
    pub fn apply_next(&mut self) -> Result<Option<ApplyOutcome>> {
        let max_changes = self.cx.settings.max_changes;
        let Some((entry, conf)) = self.apply_queue.pop(self.machine.mvcc(), max_changes) else {
            return Ok(None);
        };
        self.snapshots.log_bytes += entry.log_bytes();
        self.apply_queue.has_unpublished = true;
        let written = self.machine.mvcc().written();
        let outcome = if let Some(conf) = conf {
            self.machine.apply_conf(&entry, conf)?;
            ApplyOutcome { has_changed_members: true, ..ApplyOutcome::default() }
        } else {
            self.apply_command(&entry)?
        };
        self.apply_queue.work_done += self.machine.mvcc().written() - written + 1;
        self.apply_queue.completed += usize::from(outcome.completed.is_some());
        Ok(Some(outcome))
    }

    fn apply_command(&mut self, entry: &Entry) -> Result<ApplyOutcome> {
        assert_eq!(entry.kind, EntryKind::Normal, "entry {} has no configuration", entry.index);
        let previous = self.machine.mvcc().revision();
        let version = self.machine.members().version();
        let value_bytes = self.machine.mvcc().written_value_bytes();
        self.machine.set_time_since_tick(self.lease_clock.millis_since_applied(self.cx.now));
        // Only the leader that has appended an entry reports it, so a replay reports nothing.
        self.machine.set_reporting(self.cx.is_leader() && entry.term == self.cx.role.term);
        let mut applied = self.machine.apply(entry)?;
        let copied = usize::try_from(self.machine.mvcc().written_value_bytes() - value_bytes);
        self.apply_queue.examined +=
            applied.examined_keys + copied.unwrap_or(usize::MAX) / COPIED_BYTES_PER_KEY;

        if !applied.effects.is_empty() {
            self.cx.push(Output::Applied(std::mem::take(&mut applied.effects)));
        }

        let has_changed_members = applied.response == CommandResponse::Announced
            || self.machine.members().version() != version;
        self.on_response(entry.term, previous, &applied.response);
        let incomplete = self.exchange_client_response(entry, &mut applied);

        let starts_state_check = applied.starts_state_check;
        let has_ended_restored_command =
            self.apply_queue.is_command_restored && self.machine.unfinished_since().is_none();
        let completed =
            if has_ended_restored_command { None } else { self.take_own_write(applied) };
        Ok(ApplyOutcome {
            has_changed_members,
            completed,
            has_ended_restored_command,
            incomplete,
            starts_state_check,
        })
    }

    /// Removes and returns this node's pending write, if the applied entry has completed one.
    fn take_own_write(&mut self, applied: AppliedEntry) -> Option<CompletedWrite> {
        let origin = applied.origin.filter(|origin| self.cx.identity.has_made(origin))?;
        let deadline = self.writes.get(origin.sequence)?.deadline;
        let (owner, mut response) =
            self.writes.on_applied(self.cx.now, origin.sequence, applied.response)?;
        // If the response is too large for a client, fail it right away. Otherwise the member would
        // first read all of the response's values from the disk, and only then refuse to send them.
        let max_bytes = self.cx.settings.max_request_bytes;
        if applied.client.is_some()
            && let Err(cause) = check_response_size(least_response_bytes(&mut response), max_bytes)
        {
            return_claimed_jobs(
                self.cx,
                self.writes,
                self.machine,
                &response,
                DeliveryFailure::TooLarge,
            );
            response = Response::Failed(response_lost(cause));
        }
        Some(CompletedWrite { owner, response, deadline })
    }

    /// Stores the response to a client's write, or restores the stored response if the write is a
    /// repeat.
    ///
    /// Returns the write if its response was stored without some values, which are only on the
    /// disk.
    fn exchange_client_response(
        &mut self,
        entry: &Entry,
        applied: &mut AppliedEntry,
    ) -> Option<ClientWrite> {
        let AppliedEntry { origin, client: Some(write), response, .. } = applied else {
            return None;
        };
        let copied = self.client_responses.on_applied(self.cx.now, entry.index, write, response);
        self.apply_queue.examined += copied / COPIED_BYTES_PER_KEY;
        if matches!(response, CommandResponse::Repeated(_))
            && origin.is_some_and(|origin| origin.node == self.cx.identity.node)
            && let Some(whole) = self.client_responses.get(write)
        {
            self.apply_queue.examined += whole.data_bytes() / COPIED_BYTES_PER_KEY;
            *response = whole;
        }
        (copied > 0 && response.has_stubs()).then_some(*write)
    }

    /// Updates the components that depend on the state. Call this after an entry of `term` was
    /// applied.
    ///
    /// `previous` is the revision before the entry.
    fn on_response(&mut self, term: Term, previous: Revision, response: &CommandResponse) {
        match response {
            CommandResponse::Ticked { .. } | CommandResponse::Revoked { .. } => {
                self.update_leases(term, response);
            }
            // This put is a repeat. If it had been applied for the first time, its revision would
            // be above `previous`.
            CommandResponse::Put { revision, .. } if *revision <= previous => {
                self.cx.counters.repeated_entries += 1;
            }
            CommandResponse::Superseded => self.cx.counters.superseded_entries += 1,
            _ => {}
        }
    }

    /// Updates the lease clock and the managed leases after an entry of `term` was applied.
    fn update_leases(&mut self, term: Term, response: &CommandResponse) {
        let ended = match response {
            CommandResponse::Ticked { expired } => {
                self.lease_clock.outages.check(self.cx.now);
                if self.lease_clock.outages.awaits_tick() {
                    self.machine.note_clock_gap();
                }
                self.lease_clock.on_applied(self.cx.now, term);
                &expired[..]
            }
            CommandResponse::Revoked { lease, .. } => std::slice::from_ref(lease),
            _ => return,
        };
        // End only the leases that no longer exist. A repeated revocation returns the response of
        // the first revocation, but the id may have been granted to a new lease since then.
        let is_gone = |id: &&LeaseId| self.machine.leases().get(**id).is_none();
        for id in ended.iter().filter(is_gone) {
            self.leases.on_lease_ended(self.cx, *id);
        }
    }

    /// Updates the lease clock and the managed leases after a snapshot was installed.
    pub fn on_leases_replaced(&mut self) {
        self.lease_clock.on_state_replaced(self.cx.now);
        // A lease with the same id but another grant index is a different lease.
        let grant_index = |lease| self.machine.leases().get(lease).map(|stored| stored.granted_at);
        let is_gone =
            |lease: &ManagedLease| grant_index(lease.lease()) != Some(lease.id().grant_index);
        self.leases.end_where(self.cx, is_gone);
    }

    /// Replaces the state with the state of an installed snapshot.
    pub fn replace_state(&mut self, machine: StateMachine) {
        // Drop the queued entries, because the snapshot already includes them.
        self.apply_queue.clear();
        self.apply_queue.has_unpublished = true;
        self.cx.counters.installed_snapshots += 1;
        let old = Box::new(self.machine.replace(machine));
        self.cx.push(Output::DropState(old));
        self.cx.push(Output::Applied(vec![Effect::StateReplaced]));
    }

    /// Removes and returns the pending writes that have a recorded response in the state machine.
    pub fn take_recorded_writes(&mut self) -> Vec<(WriteOwner, Response)> {
        let machine = &*self.machine;
        let identity = self.cx.identity;
        self.apply_queue.is_command_restored = machine.unfinished_since().is_some();
        self.writes.on_snapshot_installed(|sequence| {
            machine.recorded_response(identity.node, identity.boot, sequence)
        })
    }
}

/// Returns a lower bound on the size of a response to a client, in bytes.
fn least_response_bytes(response: &mut Response) -> usize {
    match response {
        // The size of a claim must be exact. If only a later check refused the response, the job
        // would not fail.
        Response::Applied(claimed @ CommandResponse::Claimed(_)) => claimed.data_bytes(),
        _ => response.whole_bytes(),
    }
}
