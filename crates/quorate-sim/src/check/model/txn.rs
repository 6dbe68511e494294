//! Transactions, implemented directly from their rules.
//!
//! The model chooses the branches, checks that all operations in them can succeed, and then
//! executes the operations. The first two steps examine the state before the transaction, and
//! change nothing.

use std::cmp::Ordering;

use super::{CallError, CallResponse, Kv, Model, TxnCommand};
use quorate::Revision;
use quorate::internals::{CompareCondition, CompareOperator, CompareTarget, JobCommand, OpCommand};

/// The branch that a transaction takes, with the branches that its nested transactions take.
struct ChosenBranch<'a> {
    succeeded: bool,
    steps: Vec<ChosenOp<'a>>,
}

/// An operation in a chosen branch.
enum ChosenOp<'a> {
    Op(&'a OpCommand),
    Txn(ChosenBranch<'a>),
}

impl<'a> ChosenBranch<'a> {
    fn jobs(&self) -> Vec<&'a JobCommand> {
        let jobs = self.steps.iter().flat_map(|step| match step {
            ChosenOp::Op(OpCommand::Job(job)) => vec![job],
            ChosenOp::Op(_) => Vec::new(),
            ChosenOp::Txn(nested) => nested.jobs(),
        });
        jobs.collect()
    }
}

impl Model {
    /// Executes a transaction at one revision (`TXN-13`), or rejects it without a change (`TXN-8`).
    pub(super) fn transact(&mut self, txn: &TxnCommand) -> Result<CallResponse, CallError> {
        let branch = self.choose_branch(txn, self.revision);
        self.check_branch(&branch)?;
        let responses = self.run(&branch, self.revision.next());
        let succeeded = branch.succeeded;
        Ok(CallResponse::Txn { revision: self.revision, succeeded, responses })
    }

    /// Returns the response that a read-only transaction gets if it executes at revision `now`.
    pub(super) fn read_txn(&self, txn: &TxnCommand, now: Revision) -> CallResponse {
        let ChosenBranch { succeeded, steps } = self.choose_branch(txn, now);
        let responses = steps.iter().map(|step| match step {
            ChosenOp::Op(OpCommand::Range(query)) => self.read_range(query, now),
            _ => CallResponse::Compacted { revision: now }, // a write: matches no response
        });
        CallResponse::Txn { revision: now, succeeded, responses: responses.collect() }
    }

    /// Returns the job commands that `txn` would execute on the current state.
    pub fn chosen_jobs<'a>(&self, txn: &'a TxnCommand) -> Vec<&'a JobCommand> {
        self.choose_branch(txn, self.revision).jobs()
    }

    /// Chooses the branches.
    ///
    /// All conditions are evaluated on the state before the transaction, including the conditions
    /// of nested transactions (`TXN-5`). The success branch runs if all conditions hold (`TXN-1`).
    fn choose_branch<'a>(&self, txn: &'a TxnCommand, now: Revision) -> ChosenBranch<'a> {
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare, now));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let steps = branch.iter().map(|op| match op {
            OpCommand::Txn(txn) => ChosenOp::Txn(self.choose_branch(txn, now)),
            op => ChosenOp::Op(op),
        });
        ChosenBranch { succeeded, steps: steps.collect() }
    }

    /// Evaluates a condition for every existing key of its range. An empty range counts as one
    /// missing key (`TXN-4`).
    fn holds(&self, compare: &CompareCondition, now: Revision) -> bool {
        let mut kvs = self.live(&compare.range, now).peekable();
        if let CompareTarget::Listing(listed) = compare.target {
            let kvs = Vec::from_iter(kvs.filter(|kv| !listed.reserved.skips(&kv.key)));
            let is_same = kvs.len() as u64 == listed.keys
                && kvs.iter().all(|kv| kv.modified <= listed.revision);
            return accepts(compare, if is_same { Ordering::Equal } else { Ordering::Greater });
        }
        if kvs.peek().is_none() {
            return holds_for(compare, None);
        }
        kvs.all(|kv| holds_for(compare, Some(kv)))
    }

    /// Checks everything that can fail in the chosen branches (`TXN-8`).
    fn check_branch(&self, branch: &ChosenBranch<'_>) -> Result<(), CallError> {
        branch.steps.iter().try_for_each(|step| match step {
            ChosenOp::Op(OpCommand::Put(put)) => self.check_put(put),
            ChosenOp::Op(OpCommand::Range(query)) => self.check_readable(query.at),
            ChosenOp::Op(OpCommand::Delete(_) | OpCommand::Txn(_) | OpCommand::Job(_)) => Ok(()),
            ChosenOp::Txn(branch) => self.check_branch(branch),
        })
    }

    /// Executes the operations in order. Each operation sees the changes of the earlier operations
    /// (`TXN-11`), and all changes have the revision `at`.
    fn run(&mut self, branch: &ChosenBranch<'_>, at: Revision) -> Vec<CallResponse> {
        let mut responses = Vec::with_capacity(branch.steps.len());
        for step in &branch.steps {
            responses.push(match step {
                ChosenOp::Op(OpCommand::Put(put)) => self.put(put, at),
                ChosenOp::Op(OpCommand::Delete(delete)) => self.delete(delete, at),
                ChosenOp::Op(OpCommand::Range(query)) => self.read_range(query, self.revision),
                // `choose_branch` turns nested transactions into `ChosenOp::Txn`, and jobs have
                // a model of their own.
                ChosenOp::Op(OpCommand::Txn(_) | OpCommand::Job(_)) => continue,
                ChosenOp::Txn(branch) => {
                    let revision = Revision::default();
                    let responses = self.run(branch, at);
                    CallResponse::Txn { revision, succeeded: branch.succeeded, responses }
                }
            });
        }
        responses
    }
}

/// Evaluates a condition for one key. The stored value is the left operand (`TXN-2`). The version,
/// revisions and lease of a missing key are 0, and every condition on its value is false (`TXN-3`).
fn holds_for(compare: &CompareCondition, kv: Option<&Kv>) -> bool {
    let missing = Revision::default();
    let ordering = match &compare.target {
        CompareTarget::Version(operand) => kv.map_or(0, |kv| kv.version).cmp(operand),
        CompareTarget::CreateRevision(operand) => kv.map_or(missing, |kv| kv.create).cmp(operand),
        CompareTarget::ModRevision(operand) => kv.map_or(missing, |kv| kv.modified).cmp(operand),
        CompareTarget::Lease(operand) => kv.map_or_default(|kv| kv.lease).cmp(operand),
        // The stored attribute is always `None`, because no call in the model writes an attribute.
        CompareTarget::Attribute(operand) => None.cmp(operand),
        CompareTarget::Listing(_) => unreachable!("a listing concerns the whole range"),
        CompareTarget::Value(operand) => match kv {
            Some(kv) => kv.value.cmp(operand),
            None => return false,
        },
    };
    accepts(compare, ordering)
}

fn accepts(compare: &CompareCondition, ordering: Ordering) -> bool {
    match compare.operator {
        CompareOperator::Equal => ordering.is_eq(),
        CompareOperator::NotEqual => ordering.is_ne(),
        CompareOperator::Greater => ordering.is_gt(),
        CompareOperator::Less => ordering.is_lt(),
    }
}
