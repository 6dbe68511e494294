//! Validating and running a transaction.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::decide::{Decision, DecisionStep, PlanError};
use super::{
    DeleteCommand, OpCommand, OpCommandResponse, PutCommand, StubValues, TxnCommand,
    TxnCommandResponse,
};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyRange, KeyValue, Mvcc, MvccView, Query, ReadError};
use crate::state_machine::lease::LeaseTable;
use crate::state_machine::queue::{JobContext, JobIndex, JobStep, JobValidator};
use crate::state_machine::reserved::protected_prefix;
use crate::state_machine::unfinished::{ChangeStep, DeletedKeys, LOOKUP_COST};
use crate::state_machine::{AttributeTable, CommandResponse, Rejection, ScheduleIndex};

/// Checks that a put can attach a key to a lease.
type LeaseCheck<'a> = &'a dyn Fn(&[u8], LeaseId) -> Result<(), Rejection>;

impl PutCommand {
    /// Checks everything that can fail, on the state before the transaction.
    pub(super) fn validate(
        &self,
        view: &MvccView<'_>,
        check_lease: LeaseCheck<'_>,
    ) -> Result<(), Rejection> {
        check_lease(&self.key, self.lease)?;
        if !(self.ignore_value || self.ignore_lease) {
            return Ok(());
        }
        // A deleted key counts as missing.
        let Some(kept) = view.get(&self.key) else { return Err(Rejection::KeyNotFound) };
        // The key's lease can have expired without being deleted yet. No put may keep such a lease.
        if self.ignore_lease { check_lease(&self.key, kept.lease_or_zero()) } else { Ok(()) }
    }

    /// Writes the new version. Returns the previous key-value pair if it is requested.
    fn run(&self, step: &mut ChangeStep<'_>) -> Option<KeyValue> {
        let Self { ref key, ref value, lease, prev, ignore_value, ignore_lease } = *self;
        let kept = if ignore_value || ignore_lease { step.view().get(key) } else { None };
        let kept = kept.as_ref();
        let value = kept.filter(|_| ignore_value).map_or(value.as_ref(), KeyValue::value);
        let lease = kept.filter(|_| ignore_lease).map_or(lease, KeyValue::lease_or_zero);
        step.put(key, value, lease).filter(|_| prev)
    }

    pub(in super::super) fn apply(
        &self,
        mvcc: &mut Mvcc,
        leases: &mut LeaseTable,
        schedules: &mut ScheduleIndex,
    ) -> CommandResponse {
        let check_lease = |key: &[u8], id| leases.check_attachable(key, id);
        if let Err(rejection) = self.validate(&mvcc.view(), &check_lease) {
            return CommandResponse::Rejected(rejection);
        }
        let mut detached = Vec::new();
        let mut step = ChangeStep::new(mvcc, leases, schedules, &mut detached, 1);
        let prev = self.run(&mut step);
        CommandResponse::Put { revision: step.finish(), prev }
    }
}

/// The progress of a range deletion, which can take several steps.
#[derive(Debug, Default)]
pub(in super::super) struct DeleteProgress {
    pub(in super::super) count: u64,
    /// The previous key-value pairs. Empty if they were not requested on this member.
    pub(in super::super) prev: Vec<KeyValue>,
    /// Whether to discard the previous pairs, because no caller on this member waits for them.
    skips_prev: bool,
    /// The part of the range that is left, if the deletion has skipped over reserved keys.
    rest: Option<KeyRange>,
}

impl DeleteProgress {
    pub(in super::super) fn new(with_responses: bool) -> Self {
        Self { skips_prev: !with_responses, ..Self::default() }
    }
}

impl DeleteCommand {
    /// Deletes keys until the step is full. Returns whether no key is left to delete.
    pub(in super::super) fn run(
        &self,
        step: &mut ChangeStep<'_>,
        progress: &mut DeleteProgress,
    ) -> bool {
        loop {
            let range = progress.rest.as_ref().unwrap_or(&self.range);
            let skipped = self.find_protected(range, step);
            let until_skipped =
                skipped.as_ref().map(|skipped| (range.start()..skipped.start()).into());
            let DeletedKeys { before, is_complete } =
                step.delete(until_skipped.as_ref().unwrap_or(range));
            progress.count += before.len() as u64;
            if self.prev && !progress.skips_prev {
                progress.prev.extend(before);
            }

            // If the deletion has reached protected keys, continue after them.
            let next = skipped.as_ref().filter(|_| is_complete).and_then(KeyRange::end);
            let Some(next) = next.map(Bytes::copy_from_slice) else { return is_complete };
            progress.rest = Some(match self.range.end() {
                Some(end) if end <= &next[..] => return true,
                Some(end) => (&next[..]..end).into(),
                None => KeyRange::from(next..),
            });
            step.count_examined(2 * LOOKUP_COST);
            if step.is_full() {
                return false;
            }
        }
    }

    /// Returns the first range of reserved keys that the deletion must skip. Searches only as many
    /// keys of `range` as this step can still delete.
    fn find_protected(&self, range: &KeyRange, step: &ChangeStep<'_>) -> Option<KeyRange> {
        if range.single().is_some() {
            return None;
        }
        let mut found = None;
        let mut left = step.changes_left();
        let walk = step.view().for_each_live(range, None, |record| {
            found = protected_prefix(self.range.start(), record.key()).map(KeyRange::prefix);
            left = left.saturating_sub(1);
            if found.is_some() || left == 0 {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        walk.expect("only the writer replaces the tree");
        found
    }
}

impl TxnCommand {
    /// Checks that the chosen branches can run: step 2 in `txn/mod.rs`.
    fn validate<'t>(
        &'t self,
        path: &mut impl Iterator<Item = bool>,
        view: &MvccView<'_>,
        check_lease: LeaseCheck<'_>,
        jobs: &mut JobValidator<'t>,
    ) -> Result<(), PlanError> {
        let succeeded = path.next() == Some(true);
        for op in self.branch(succeeded) {
            match op {
                OpCommand::Range(query) => validate_read(query, view)?,
                OpCommand::Put(put) => put.validate(view, check_lease)?,
                OpCommand::Delete(_) => {}
                OpCommand::Job(job) => jobs.validate_next(job, view)?,
                OpCommand::Txn(txn) => txn.validate(path, view, check_lease, jobs)?,
            }
        }
        Ok(())
    }
}

/// The progress of a transaction that the state machine applies.
#[derive(Debug)]
pub(in super::super) struct TxnRun {
    /// The transaction, until its branches are chosen.
    undecided: Option<UndecidedTxn>,
    /// The chosen branches that have not been entered yet, in order. True means `success`.
    path: std::vec::IntoIter<bool>,
    /// The stack of running branches. The outermost transaction is first, the innermost is last.
    branches: Vec<RunningBranch>,
    /// The deletion that the last entry did not complete.
    deletion: Option<RunningDeletion>,
    /// The number of enqueues so far. A transaction has at most 65,536 operations.
    enqueues: u16,
    with_responses: bool,
}

/// A transaction whose branches are not all chosen, and the choices so far.
#[derive(Debug)]
struct UndecidedTxn {
    txn: TxnCommand,
    decision: Decision,
}

/// A transaction's delete operation that has started but not finished, with its progress.
#[derive(Debug)]
struct RunningDeletion {
    delete: DeleteCommand,
    progress: DeleteProgress,
}

/// A branch's remaining operations, and the response so far.
#[derive(Debug)]
struct RunningBranch {
    ops: std::vec::IntoIter<OpCommand>,
    response: TxnCommandResponse,
}

impl TxnRun {
    /// Prepares a transaction whose entry has `format`. Without `with_responses`, it skips reads
    /// and returns no responses.
    pub(in super::super) fn new(txn: TxnCommand, format: Format, with_responses: bool) -> Self {
        Self {
            undecided: Some(UndecidedTxn { txn, decision: Decision::new(format) }),
            path: Vec::new().into_iter(),
            branches: Vec::new(),
            deletion: None,
            enqueues: 0,
            with_responses,
        }
    }

    /// Continues the transaction. Returns the response if it is complete or rejected.
    ///
    /// # Errors
    ///
    /// Fails only if the data of this member is inconsistent. The node must then halt.
    pub(in super::super) fn run(
        &mut self,
        step: &mut ChangeStep<'_>,
        jobs: &mut JobContext<'_>,
        attributes: &AttributeTable,
        values: &mut StubValues,
    ) -> Result<Option<CommandResponse>> {
        if let Some(UndecidedTxn { txn, mut decision }) = self.undecided.take() {
            match plan(&txn, &mut decision, step, jobs.index, attributes, values) {
                Ok(true) => {}
                Ok(false) => {
                    self.undecided = Some(UndecidedTxn { txn, decision });
                    return Ok(None);
                }
                Err(PlanError::Rejected(rejection)) => {
                    return Ok(Some(CommandResponse::Rejected(rejection)));
                }
                Err(PlanError::Read(error)) => return Err(error.into()),
            }
            self.path = decision.path.into_iter();
            self.enter(txn, &step.view())?;
        }
        Ok(self.run_ops(step, jobs)?.map(CommandResponse::Txn))
    }

    /// Does a dry run of the next step, to find the values that it needs from disk. The step may
    /// examine `budget` keys. See `stub_values.rs`.
    pub(in super::super) fn try_step(
        &self,
        view: &MvccView<'_>,
        attributes: &AttributeTable,
        mut budget: usize,
        values: &mut StubValues,
    ) {
        let Some(UndecidedTxn { txn, decision }) = &self.undecided else { return };
        let mut trial = decision.clone();
        let budget = &mut budget;
        let result = trial.step(txn, &mut DecisionStep { view, attributes, budget, values });
        if matches!(result, Ok(true)) && !values.is_waiting() {
            txn.want_kept(&mut trial.path.into_iter(), view, values);
        }
    }

    /// Runs more operations: step 3 in `txn/mod.rs`.
    fn run_ops(
        &mut self,
        step: &mut ChangeStep<'_>,
        jobs: &mut JobContext<'_>,
    ) -> Result<Option<TxnCommandResponse>> {
        loop {
            if let Some(RunningDeletion { delete, mut progress }) = self.deletion.take() {
                if step.is_full() || !delete.run(step, &mut progress) {
                    self.deletion = Some(RunningDeletion { delete, progress });
                    return Ok(None);
                }
                let revision = step.revision();
                let DeleteProgress { count, prev, .. } = progress;
                self.respond(|| Some(OpCommandResponse::Deleted { revision, count, prev }));
            }

            let Some(branch) = self.branches.last_mut() else {
                return Err(Error::corrupt("a transaction has no branch to run"));
            };
            if branch.ops.as_slice().is_empty() {
                let response = self.leave(step.revision());
                if self.branches.is_empty() {
                    return Ok(response);
                }
                self.respond(|| response.map(OpCommandResponse::Txn));
            } else if step.is_full() {
                return Ok(None);
            } else if let Some(op) = branch.ops.next() {
                self.run_op(op, step, jobs)?;
            }
        }
    }

    fn run_op(
        &mut self,
        op: OpCommand,
        step: &mut ChangeStep<'_>,
        jobs: &mut JobContext<'_>,
    ) -> Result<()> {
        if matches!(op, OpCommand::Range(_) | OpCommand::Delete(_) | OpCommand::Job(_)) {
            step.count_examined(LOOKUP_COST);
        }
        match op {
            OpCommand::Range(_) if !self.with_responses => {}
            OpCommand::Range(query) => {
                let response = step.read(query)?;
                self.respond(|| Some(response));
            }
            OpCommand::Put(put) => {
                let prev = put.run(step);
                self.respond(|| Some(OpCommandResponse::Put { revision: step.revision(), prev }));
            }
            OpCommand::Delete(delete) => {
                let progress = DeleteProgress::new(self.with_responses);
                self.deletion = Some(RunningDeletion { delete, progress });
            }
            OpCommand::Txn(txn) => self.enter(txn, &step.view())?,
            OpCommand::Job(job) => {
                let response = JobStep::new(step, jobs).run(&job, self.enqueues);
                self.enqueues = self.enqueues.wrapping_add(job.new_job().is_some().into());
                self.respond(|| Some(OpCommandResponse::Job(response)));
            }
        }
        Ok(())
    }

    /// Starts a branch of a transaction. [`plan`] chose the branch before any operation ran.
    fn enter(&mut self, txn: TxnCommand, view: &MvccView<'_>) -> Result<()> {
        let next = self.path.next();
        let succeeded = next.ok_or_else(|| Error::corrupt("a transaction has no branch to run"))?;
        let ops = if succeeded { txn.success } else { txn.failure }.into_iter();
        let revision = view.revision();
        let response = TxnCommandResponse { revision, succeeded, responses: Vec::new() };
        self.branches.push(RunningBranch { ops, response });
        Ok(())
    }

    /// Ends the innermost branch and returns its response.
    fn leave(&mut self, revision: Revision) -> Option<TxnCommandResponse> {
        let RunningBranch { response, .. } = self.branches.pop()?;
        Some(TxnCommandResponse { revision, ..response })
    }

    /// Adds a response to the innermost branch, if a caller on this member waits for it.
    fn respond(&mut self, response: impl FnOnce() -> Option<OpCommandResponse>) {
        if let Some(branch) = self.branches.last_mut().filter(|_| self.with_responses) {
            branch.response.responses.extend(response());
        }
    }
}

/// Continues to choose the branches, and then validates them.
///
/// Returns true once the branches are chosen and validated.
fn plan(
    txn: &TxnCommand,
    decision: &mut Decision,
    step: &mut ChangeStep<'_>,
    jobs: &JobIndex,
    attributes: &AttributeTable,
    values: &mut StubValues,
) -> Result<bool, PlanError> {
    let view = &step.view();
    let mut budget = step.keys_left();
    let is_decided =
        decision.step(txn, &mut DecisionStep { view, attributes, budget: &mut budget, values });
    assert!(!values.is_waiting(), "the values are read before the entry is applied");
    *values = StubValues::default();
    let is_decided = is_decided?;
    step.count_examined(step.keys_left() - budget);

    if is_decided {
        let check_lease = |key: &[u8], id| step.check_lease(key, id);
        let path = &mut decision.path.iter().copied();
        txn.validate(path, &step.view(), &check_lease, &mut JobValidator::new(jobs))?;
    }
    Ok(is_decided)
}

/// Checks that the revision to read exists and is not compacted.
fn validate_read(query: &Query, view: &MvccView<'_>) -> Result<(), PlanError> {
    view.resolve_revision(query.at).map_err(|error| read_rejection(query, error))?;
    Ok(())
}

fn read_rejection(query: &Query, error: Error) -> PlanError {
    let requested = query.at.unwrap_or_default();
    match error.kind() {
        ErrorKind::Compacted(compacted) => Rejection::Compacted { requested, compacted }.into(),
        ErrorKind::FutureRevision(current) => {
            Rejection::FutureRevision { requested, current }.into()
        }
        _ => PlanError::Read(ReadError::Unreadable(error)),
    }
}
