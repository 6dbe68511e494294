//! Commands with too much work for one log entry: later entries carry out the rest.
//!
//! While an entry is applied, its member does nothing else. Messages, reads and the renewals of
//! leases wait. One entry therefore makes at most [`MAX_CHANGES`] changes to the store, and
//! examines at most [`KEYS_PER_CHANGE`] times as many keys. A command with more work is
//! *unfinished* after its entry. The leader then proposes entries that *continue* it, one step
//! each:
//!
//! ```text
//!   index  entry                    response            store, as readers see it
//!    10    delete a/ (12,000 keys)  unfinished          revision 7
//!    11    renew lease 3            renewed             revision 7
//!    12    put b                    postponed           revision 7
//!    13    continue                 unfinished          revision 7
//!    14    continue                 deleted 12,000      revision 8: all keys of a/ are gone
//!    15    put b (sent again)       put at revision 9   revision 9
//! ```
//!
//! - All changes of the command become visible together, in one revision.
//! - Entries that do not change the store are applied between the steps, such as entry 11. So
//!   renewals do not wait for the command, and neither do reads: they see the revision before it.
//! - Other changes are *postponed*: they have no effect, and the members that proposed them propose
//!   them again after the command.
//! - Expired leases are deleted after the command.
//! - The leader proposes steps ahead (`cluster/replication/step_window.rs`). A step that finds no
//!   unfinished command has no effect.
//!
//! Each entry has the same effect on all members, so the progress of the command is part of the
//! replicated state. A state snapshot contains the store before the command, and a
//! [`CommandProgress`]. A restore repeats the steps, with the same result, because they read
//! nothing that has changed since. Snapshots must be possible in the middle of a command: if the
//! quorum depends on a lagging member that needs a snapshot, the command could otherwise never
//! finish.

use bytes::Bytes;

use super::client_origins::ClientWrite;
use super::command::{Command, Origin, decode_proposal, header_format};
use super::command_response::{CommandResponse, Rejection};
use super::lease::LeaseTable;
use super::needed_values::{provide, read_whole};
use super::queue::{JobContext, JobStep};
use super::schedules::ScheduleIndex;
use super::txn::{DeleteCommand, DeleteProgress, OpCommandResponse, StubValues, TxnRun};
use super::{AttributeTable, StateMachine};
use crate::base::codec::impl_encode;
use crate::base::ids::{Index, LeaseId, Revision};
use crate::error::{Error, Result};
use crate::mvcc::{
    KeyRange, KeyValue, Mvcc, MvccView, Position, Query, RangeScan, ReadInSteps, WriteTxn,
};

/// The maximum number of changes that one entry makes to the store.
///
/// Applying them takes about 10 milliseconds.
pub const MAX_CHANGES: usize = 5000;

/// The number of keys that can be examined in the time of one change.
pub const KEYS_PER_CHANGE: usize = 16;

/// Finding a key, or the start of a range, costs as much as examining this many keys.
pub(super) const LOOKUP_COST: usize = 4;

/// A command whose work is unbounded, so that it may take several log entries.
#[derive(Debug)]
pub(super) enum LargeCommand {
    Delete(DeleteCommand, DeleteProgress),
    Txn(TxnRun),
    /// Deletes a lease and its keys. If the lease has expired, its job claims count as failed
    /// attempts.
    EndLease {
        lease: LeaseId,
        has_expired: bool,
    },
}

/// A command that later entries continue.
#[derive(Debug)]
pub(super) struct UnfinishedCommand {
    /// `None` if the command deletes an expired lease.
    pub(super) origin: Option<Origin>,
    pub(super) client: Option<ClientWrite>,
    pub(super) command: LargeCommand,
    /// The versions with a lease that the command has replaced or deleted so far.
    pub(super) detached: Vec<KeyValue>,
    pub(super) progress: CommandProgress,
}

/// Describes an unfinished command. A state snapshot stores this description.
#[derive(Clone, Debug)]
pub(super) struct CommandProgress {
    pub(super) source: CommandSource,
    /// The number of steps so far.
    pub(super) steps: u64,
    /// The maximum number of changes in a step.
    pub(super) max_changes: u64,
    /// The entry that carried out the last step.
    pub(super) last_step: Index,
    /// The time of the lease clock at the first step. All steps use it, so that a restore can
    /// repeat them.
    pub(super) began_at: u64,
}

impl_encode!(struct CommandProgress { source, steps, max_changes, last_step, began_at });

/// The log entry or the expired lease that has started a large command.
#[derive(Clone, Debug)]
pub(super) enum CommandSource {
    /// The data of a log entry.
    Entry(Bytes),
    ExpiredLease(LeaseId),
}

impl_encode!(enum CommandSource { 1: Entry(data), 2: ExpiredLease(lease) });

/// The part of a command that one entry carries out.
pub(super) struct ChangeStep<'a> {
    write: WriteTxn<'a>,
    leases: &'a mut LeaseTable,
    schedules: &'a mut ScheduleIndex,
    detached: &'a mut Vec<KeyValue>,
    /// The number of changes that the entry may still make.
    left: usize,
    /// The initial value of both `keys_left` and `reads_left`.
    max_keys: usize,
    /// The number of keys that the entry may still examine. This count is the same on all members.
    keys_left: usize,
    /// The number of keys that the entry may still read to build the caller's response. This count
    /// differs between members, so it must not affect the state.
    reads_left: usize,
    /// Whether this step is being replayed during a restore from a snapshot.
    is_repeated: bool,
}

/// The result of [`ChangeStep::delete`].
pub(super) struct DeletedKeys {
    /// The previous versions of the deleted keys, in order.
    pub(super) before: Vec<KeyValue>,
    /// Whether no live key is left in the range. If false, the entry can make no more changes.
    pub(super) is_complete: bool,
}

impl StateMachine {
    /// Repeats the steps of the command that was unfinished when a state snapshot was taken.
    ///
    /// The response of this command will lack previous values and the results of reads.
    pub(super) fn resume(&mut self, progress: CommandProgress) -> Result<()> {
        let invalid = |cause: &str| {
            Error::corrupt(format!("the state snapshot has an invalid unfinished command: {cause}"))
        };
        let max_changes = usize::try_from(progress.max_changes).ok();
        let max_changes = max_changes.filter(|count| (1..=MAX_CHANGES).contains(count));
        let max_changes = max_changes.ok_or_else(|| {
            invalid(&format!(
                "{} changes in a step (limit 1 to {MAX_CHANGES})",
                progress.max_changes
            ))
        })?;

        let (origin, client, mut command) = match &progress.source {
            CommandSource::ExpiredLease(lease) => {
                (None, None, LargeCommand::EndLease { lease: *lease, has_expired: true })
            }
            CommandSource::Entry(data) => {
                let (origin, command, restriction) = decode_proposal(data.clone())
                    .map_err(|error| invalid(&format!("malformed {}", error.what)))?;
                let command = LargeCommand::new(command, data, false)
                    .ok_or_else(|| invalid("a command of this kind always takes one step"))?;
                let client = restriction.client.map(|stamp| ClientWrite::new(&stamp, false));
                (Some(origin), client, command)
            }
        };
        if progress.began_at > self.state.leases.clock().now {
            return Err(invalid("it begins in the future"));
        }

        let mut detached = Vec::new();
        self.state.leases.wait_queues.begin_command();
        for repeated in 0..progress.steps {
            self.read_step_values(&command, max_changes)?;
            let Self { mvcc, state, schedules, .. } = self;
            let leases = &mut state.leases;
            let mut step = ChangeStep::new(mvcc, leases, schedules, &mut detached, max_changes);
            step.is_repeated = true;
            let jobs = &mut JobContext { index: &mut self.jobs, now: progress.began_at };
            if command.run(&mut step, jobs, &state.attributes, &mut self.values)?.is_some() {
                let cause = format!("unfinished after {} steps (limit {repeated})", progress.steps);
                return Err(invalid(&cause));
            }
            step.suspend();
        }
        self.state.leases.pause_expiry(true);
        self.unfinished = Some(UnfinishedCommand { origin, client, command, detached, progress });
        Ok(())
    }

    /// Reads the values that the next step of a command needs. Blocks.
    fn read_step_values(&mut self, command: &LargeCommand, max_changes: usize) -> Result<()> {
        let Self { mvcc, state, values, .. } = self;
        while mvcc.may_have_stubs() {
            values.start_trial();
            command.try_step(
                &mvcc.view(),
                &state.attributes,
                max_changes * KEYS_PER_CHANGE,
                values,
            );
            if !values.is_waiting() {
                break;
            }
            let whole = read_whole(mvcc, values.missing())?;
            provide(values, mvcc, whole);
        }
        Ok(())
    }
}

impl LargeCommand {
    /// Prepares a command for its first step. Returns `None` if the command never needs more than
    /// one step.
    ///
    /// `data` is the entry from which the command was decoded. If `with_responses` is false, the
    /// command skips reads and collects no previous values.
    pub(super) fn new(command: Command, data: &[u8], with_responses: bool) -> Option<Self> {
        let format = header_format(data).expect("the entry was decoded");
        Some(match command {
            Command::Delete(delete) => Self::Delete(delete, DeleteProgress::new(with_responses)),
            Command::Txn(txn) => Self::Txn(TxnRun::new(txn, format, with_responses)),
            Command::Revoke { lease, .. } => Self::EndLease { lease, has_expired: false },
            _ => return None,
        })
    }

    /// Finds the values that the next step needs, if it may examine `max_keys` keys.
    pub(super) fn try_step(
        &self,
        view: &MvccView<'_>,
        attributes: &AttributeTable,
        max_keys: usize,
        values: &mut StubValues,
    ) {
        if let Self::Txn(txn) = self {
            txn.try_step(view, attributes, max_keys, values);
        }
    }

    /// Continues the command. Returns its response if it is complete.
    pub(super) fn run(
        &mut self,
        step: &mut ChangeStep<'_>,
        jobs: &mut JobContext<'_>,
        attributes: &AttributeTable,
        values: &mut StubValues,
    ) -> Result<Option<CommandResponse>> {
        match self {
            Self::Delete(delete, progress) => {
                let is_complete = delete.run(step, progress);
                if !is_complete {
                    return Ok(None);
                }
                let DeleteProgress { count, prev, .. } = std::mem::take(progress);
                Ok(Some(CommandResponse::Deleted { revision: step.revision(), count, prev }))
            }
            Self::Txn(txn) => txn.run(step, jobs, attributes, values),
            &mut Self::EndLease { lease, has_expired } => {
                while !step.is_full()
                    && let Some(key) = step.leases.pop_key(lease)
                {
                    JobStep::new(step, jobs).end_with_lease(&key, has_expired);
                }
                let is_complete = step.leases.remove_without_keys(lease);
                Ok(is_complete
                    .then(|| CommandResponse::Revoked { lease, revision: step.revision() }))
            }
        }
    }
}

impl<'a> ChangeStep<'a> {
    pub(super) fn new(
        mvcc: &'a mut Mvcc,
        leases: &'a mut LeaseTable,
        schedules: &'a mut ScheduleIndex,
        detached: &'a mut Vec<KeyValue>,
        max_changes: usize,
    ) -> Self {
        let max_keys = max_changes * KEYS_PER_CHANGE;
        Self {
            write: mvcc.begin(),
            leases,
            schedules,
            detached,
            left: max_changes,
            max_keys,
            keys_left: max_keys,
            reads_left: max_keys,
            is_repeated: false,
        }
    }

    /// Returns whether the entry can do no more work, so that the next entry must continue the
    /// command.
    pub(super) fn is_full(&self) -> bool {
        self.left == 0 || self.keys_left == 0
    }

    pub(super) fn changes_left(&self) -> usize {
        self.left
    }

    /// Returns the number of keys that the entry may still examine.
    pub(super) fn keys_left(&self) -> usize {
        self.keys_left
    }

    /// Counts examined keys. All members must count the same number.
    pub(super) fn count_examined(&mut self, keys: usize) {
        self.keys_left = self.keys_left.saturating_sub(keys);
    }

    /// Returns the number of keys that the entry has examined on this member.
    pub(super) fn examined(&self) -> usize {
        2 * self.max_keys - self.keys_left - self.reads_left
    }

    /// Checks that a put can attach the key to the lease.
    pub(super) fn check_lease(&self, key: &[u8], id: LeaseId) -> Result<(), Rejection> {
        if self.is_repeated {
            // In a replay, accept an expired lease: it may have expired after the step first ran,
            // and it is not deleted before the command ends.
            return self.leases.check_scope(key, id);
        }
        self.leases.check_attachable(key, id)
    }

    /// Runs a read of a transaction.
    ///
    /// Defers the read if it needs more keys than the entry may still examine.
    pub(super) fn read(&mut self, query: Query) -> Result<OpCommandResponse> {
        let revision = self.write.revision();
        let view = self.write.view();
        let page = match query.range.single() {
            Some(_) => Some(view.query(&query)?),
            None => query.step(&mut RangeScan::default(), &view, &mut self.reads_left)?,
        };
        Ok(match page {
            Some(page) => OpCommandResponse::Range { revision, page },
            None => {
                OpCommandResponse::Deferred { revision, range: Box::new(self.write.defer(query)?) }
            }
        })
    }

    /// Returns the revision of the state that [`view`](Self::view) returns.
    pub(super) fn revision(&self) -> Revision {
        self.write.revision()
    }

    /// Returns the position in the history that the command's next change will get.
    pub(super) fn next_position(&self) -> Position {
        self.write.next_position()
    }

    /// Returns the state with all changes of the command so far.
    pub(super) fn view(&self) -> MvccView<'_> {
        self.write.view()
    }

    /// Puts a key, attaches it to the lease, and returns its previous version.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], lease: LeaseId) -> Option<KeyValue> {
        let before = self.write.put(key, value, lease);
        self.schedules.update(key, Some(value));
        self.left = self.left.saturating_sub(1);
        self.leases.update_attachment(key, lease, self.write.revision(), before.as_ref());
        if let Some(before) = before.as_ref().filter(|before| before.lease().is_some()) {
            self.detached.push(before.clone());
        }
        before
    }

    /// Deletes the live keys of `range` in order, until the entry reaches its limit of changes.
    pub(super) fn delete(&mut self, range: &KeyRange) -> DeletedKeys {
        let (before, is_complete) = if range.single().is_some() {
            (self.write.delete(range), true)
        } else {
            let before = self.write.delete_first(range, self.left);
            let is_complete = before.len() < self.left;
            (before, is_complete)
        };
        before.iter().for_each(|before| self.on_deleted(before));
        DeletedKeys { before, is_complete }
    }

    /// Deletes and returns a key, if it exists and `accepts` returns true for it.
    pub(super) fn delete_key_if(
        &mut self,
        key: &[u8],
        accepts: impl FnOnce(&KeyValue) -> bool,
    ) -> Option<KeyValue> {
        let before = self.write.delete_key_if(key, accepts)?;
        self.on_deleted(&before);
        Some(before)
    }

    fn on_deleted(&mut self, before: &KeyValue) {
        self.schedules.update(before.key(), None);
        self.left = self.left.saturating_sub(1);
        if before.lease().is_some() {
            self.leases.detach(Some(before));
            self.detached.push(before.clone());
        }
    }

    pub(super) fn spend_claim(&mut self, lease: LeaseId, tag: u64) {
        self.leases.spend_claim(lease, tag);
    }

    /// Ends the command: its changes become visible with the next [`Mvcc::publish`].
    ///
    /// Returns the revision of the changes, or the current one if there are none.
    pub(super) fn finish(self) -> Revision {
        self.write.finish()
    }

    /// Suspends the command until the next entry continues it.
    pub(super) fn suspend(self) {
        self.write.suspend();
    }
}
