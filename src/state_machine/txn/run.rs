//! Deciding, validating and running a transaction.

use std::cmp::Ordering;

use super::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, OpCommandResponse,
    PutCommand, TxnCommand, TxnCommandResponse,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::Revision;
use crate::mvcc::{KeyValue, Mvcc, MvccReader, MvccView, Query, ReadError, Record};
use crate::state_machine::lease::LeaseTable;
use crate::state_machine::unfinished::ChangeStep;
use crate::state_machine::{AttributeTable, CommandResponse, Rejection};

/// The branches to run, in the order in which the transaction reaches them. True means `success`.
struct BranchPath(Vec<bool>);

/// The reason why a transaction cannot run.
enum PlanError {
    Rejected(Rejection),
    Read(ReadError),
}

impl From<ReadError> for PlanError {
    fn from(error: ReadError) -> Self {
        Self::Read(error)
    }
}

impl From<Rejection> for PlanError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl CompareCondition {
    /// Returns whether the condition holds in this state.
    fn holds(&self, view: &MvccView<'_>, attributes: &AttributeTable) -> Result<bool, ReadError> {
        if let CompareTarget::Attribute(value) = &self.target {
            return Ok(self.accepts(attributes.first_value(&self.range).cmp(&value.as_ref())));
        }
        let all = view.all_match(&self.range, |record| self.holds_for(Some(record)))?;
        // A range without live keys is treated as one missing key.
        Ok(all.unwrap_or_else(|| self.holds_for(None)))
    }

    fn holds_for(&self, record: Option<&Record>) -> bool {
        let ordering = match &self.target {
            CompareTarget::Version(version) => record.map_or(0, Record::version).cmp(version),
            CompareTarget::CreateRevision(revision) => {
                record.map(Record::create_revision).unwrap_or_default().cmp(revision)
            }
            CompareTarget::ModRevision(revision) => {
                record.map(Record::main).unwrap_or_default().cmp(revision)
            }
            CompareTarget::Lease(lease) => record.map(Record::lease).unwrap_or_default().cmp(lease),
            // A missing key has no value. No comparison with a value holds, not even `NotEqual`.
            CompareTarget::Value(value) => match record {
                Some(record) => record.value().cmp(value),
                None => return false,
            },
            // A key is not an attribute.
            CompareTarget::Attribute(_) => return false,
        };
        self.accepts(ordering)
    }

    /// Returns whether the operator accepts this order of the stored value and the target.
    fn accepts(&self, ordering: Ordering) -> bool {
        match self.operator {
            CompareOperator::Equal => ordering.is_eq(),
            CompareOperator::NotEqual => ordering.is_ne(),
            CompareOperator::Greater => ordering.is_gt(),
            CompareOperator::Less => ordering.is_lt(),
        }
    }
}

impl PutCommand {
    /// Checks everything that can fail, on the state before the transaction.
    fn validate(&self, view: &MvccView<'_>, leases: &LeaseTable) -> Result<(), Rejection> {
        leases.check_attachable(&self.key, self.lease)?;
        if !(self.ignore_value || self.ignore_lease) {
            return Ok(());
        }
        // A deleted key counts as missing.
        let Some(kept) = view.get(&self.key) else { return Err(Rejection::KeyNotFound) };
        // The key's lease can have expired without being deleted yet. No put may keep such a lease.
        if self.ignore_lease { leases.check_attachable(&self.key, kept.lease()) } else { Ok(()) }
    }

    /// Writes the new version. Returns the previous key-value pair if it is requested.
    fn run(&self, step: &mut ChangeStep<'_>) -> Option<KeyValue> {
        let keeps = self.ignore_value || self.ignore_lease;
        let kept = if keeps { step.view().get(&self.key) } else { None };
        let kept = kept.as_ref();
        let value = kept.filter(|_| self.ignore_value).map_or(self.value.as_ref(), KeyValue::value);
        let lease = kept.filter(|_| self.ignore_lease).map_or(self.lease, KeyValue::lease);
        step.put(&self.key, value, lease).filter(|_| self.prev)
    }

    pub(in super::super) fn apply(
        &self,
        mvcc: &mut Mvcc,
        leases: &mut LeaseTable,
    ) -> CommandResponse {
        if let Err(rejection) = self.validate(&mvcc.view(), leases) {
            return CommandResponse::Rejected(rejection);
        }
        let mut detached = Vec::new();
        let mut step = ChangeStep::new(mvcc, leases, &mut detached, 1);
        let prev = self.run(&mut step);
        CommandResponse::Put { revision: step.finish(), prev }
    }
}

/// The keys that an unfinished deletion has deleted so far.
#[derive(Debug, Default)]
pub(in super::super) struct DeleteProgress {
    pub(in super::super) count: u64,
    /// The previous key-value pairs. Empty if they were not requested on this member.
    pub(in super::super) prev: Vec<KeyValue>,
    /// Whether to discard the previous pairs, because no caller on this member waits for them.
    skips_prev: bool,
}

impl DeleteProgress {
    pub(in super::super) fn new(with_responses: bool) -> Self {
        Self { skips_prev: !with_responses, ..Self::default() }
    }
}

impl DeleteCommand {
    /// Deletes keys until the step is full. Returns whether no live key is left in the range.
    pub(in super::super) fn run(
        &self,
        step: &mut ChangeStep<'_>,
        progress: &mut DeleteProgress,
    ) -> bool {
        let (before, is_complete) = step.delete(&self.range);
        let count = u64::try_from(before.len()).unwrap_or(u64::MAX);
        progress.count = progress.count.saturating_add(count);
        if self.prev && !progress.skips_prev {
            progress.prev.extend(before);
        }
        is_complete
    }
}

impl TxnCommand {
    /// Decides and validates: steps 1 and 2 of the module documentation.
    fn plan(
        &self,
        view: &MvccView<'_>,
        leases: &LeaseTable,
        attributes: &AttributeTable,
    ) -> Result<BranchPath, PlanError> {
        let mut path = BranchPath(Vec::new());
        self.decide(view, leases, attributes, &mut path)?;
        Ok(path)
    }

    /// Returns whether all conditions hold.
    fn succeeds(
        &self,
        view: &MvccView<'_>,
        attributes: &AttributeTable,
    ) -> Result<bool, ReadError> {
        for compare in &self.compares {
            if !compare.holds(view, attributes)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn decide(
        &self,
        view: &MvccView<'_>,
        leases: &LeaseTable,
        attributes: &AttributeTable,
        path: &mut BranchPath,
    ) -> Result<(), PlanError> {
        let succeeded = self.succeeds(view, attributes)?;
        path.0.push(succeeded);
        for op in self.branch(succeeded) {
            match op {
                OpCommand::Range(query) => validate_read(query, view)?,
                OpCommand::Put(put) => put.validate(view, leases)?,
                OpCommand::Delete(_) | OpCommand::Enqueue(_) => {}
                OpCommand::Txn(txn) => txn.decide(view, leases, attributes, path)?,
            }
        }
        Ok(())
    }

    /// Chooses the branches, checks that they can run, and prepares to run them.
    ///
    /// If `with_responses` is false, the transaction skips reads and returns no responses.
    ///
    /// # Errors
    ///
    /// Fails with a [`Rejection`] if the transaction cannot run, or with an [`Error`] if the data
    /// of this member is inconsistent. After an [`Error`], the node must halt.
    pub(in super::super) fn start(
        self,
        (mvcc, leases): (&mut Mvcc, &mut LeaseTable),
        attributes: &AttributeTable,
        with_responses: bool,
    ) -> Result<Result<TxnRun, Rejection>> {
        let path = match self.plan(&mvcc.view(), leases, attributes) {
            Ok(path) => path,
            Err(PlanError::Rejected(rejection)) => return Ok(Err(rejection)),
            Err(PlanError::Read(error)) => return Err(error.into()),
        };
        let path = path.0.into_iter();
        let mut run = TxnRun { path, branches: Vec::new(), deletion: None, with_responses };
        run.enter(self, &mvcc.view())?;
        Ok(Ok(run))
    }

    /// Runs a read-only transaction on the published state, which must be recent enough.
    pub fn read(&self, reader: &MvccReader) -> Result<TxnCommandResponse> {
        reader.view(|view| {
            // A read-only transaction needs neither leases nor attributes.
            let path = match self.plan(view, &LeaseTable::default(), &AttributeTable::default()) {
                Ok(path) => path,
                Err(PlanError::Read(error)) => return Err(error),
                Err(PlanError::Rejected(rejection)) => {
                    return Err(ReadError::Unreadable(rejection.into()));
                }
            };
            let succeeded = path.0.first().is_none_or(|succeeded| *succeeded);
            let reads = self.branch(succeeded).iter().map(|op| match op {
                OpCommand::Range(query) => run_range(query, view),
                _ => Err(ReadError::Unreadable(Error::corrupt(
                    "a read-only transaction contains a write",
                ))),
            });
            let responses = reads.collect::<Result<_, _>>()?;
            Ok(TxnCommandResponse { revision: view.revision(), succeeded, responses })
        })
    }
}

/// The progress of a running transaction: step 3 of the module documentation.
#[derive(Debug)]
pub(in super::super) struct TxnRun {
    /// For each branch that is not entered yet, in order, whether it is `success`.
    path: std::vec::IntoIter<bool>,
    /// The running branches: that of the transaction, and those of nested transactions.
    branches: Vec<RunningBranch>,
    /// The deletion that the last entry did not complete.
    deletion: Option<(DeleteCommand, DeleteProgress)>,
    with_responses: bool,
}

/// The operations of a branch that are not complete, and the response so far.
#[derive(Debug)]
struct RunningBranch {
    ops: std::vec::IntoIter<OpCommand>,
    response: TxnCommandResponse,
}

impl TxnRun {
    /// Runs more operations. Returns the response if the transaction is complete.
    ///
    /// # Errors
    ///
    /// Fails only if the data of this member is inconsistent. The node must then halt.
    pub(in super::super) fn run(
        &mut self,
        step: &mut ChangeStep<'_>,
    ) -> Result<Option<TxnCommandResponse>> {
        loop {
            if let Some((delete, mut progress)) = self.deletion.take() {
                if step.is_full() || !delete.run(step, &mut progress) {
                    self.deletion = Some((delete, progress));
                    return Ok(None);
                }
                let (revision, DeleteProgress { count, prev, .. }) = (step.revision(), progress);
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
                self.run_op(op, step)?;
            }
        }
    }

    fn run_op(&mut self, op: OpCommand, step: &mut ChangeStep<'_>) -> Result<()> {
        match op {
            OpCommand::Range(_) if !self.with_responses => {}
            OpCommand::Range(query) => {
                let response = run_range(&query, &step.view())?;
                self.respond(|| Some(response));
            }
            OpCommand::Put(put) => {
                let prev = put.run(step);
                self.respond(|| Some(OpCommandResponse::Put { revision: step.revision(), prev }));
            }
            OpCommand::Delete(delete) => {
                self.deletion = Some((delete, DeleteProgress::new(self.with_responses)));
            }
            OpCommand::Txn(txn) => self.enter(txn, &step.view())?,
            OpCommand::Enqueue(_) => return Err(Error::corrupt("an item of a queue has no key")),
        }
        Ok(())
    }

    /// Starts a branch of a transaction. `TxnCommand::plan` chose it before the first change.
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

fn run_range(query: &Query, view: &MvccView<'_>) -> Result<OpCommandResponse, ReadError> {
    Ok(OpCommandResponse::Range { revision: view.revision(), page: view.query(query)? })
}
