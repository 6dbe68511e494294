//! Transactions, implemented directly from their rules.
//!
//! The model chooses the branches, checks that all operations in them can succeed, and then
//! executes the operations. The first two steps examine the previous state and change nothing.

use super::{CallError, CallResponse, Kv, Model, TxnCommand};
use quorate::Revision;
use quorate::internals::{CompareCondition, CompareOperator, CompareTarget, OpCommand};

/// A transaction with the chosen branch, including those of the nested transactions in it.
struct ChosenBranch<'a> {
    succeeded: bool,
    steps: Vec<ChosenOp<'a>>,
}

/// An operation in a chosen branch.
enum ChosenOp<'a> {
    Op(&'a OpCommand),
    Txn(ChosenBranch<'a>),
}

impl Model {
    /// Executes a transaction at one revision (`TXN-13`), or rejects it without a change (`TXN-8`).
    pub(super) fn transact(&mut self, txn: &TxnCommand) -> Result<CallResponse, CallError> {
        let branch = self.choose(txn, self.revision);
        self.can_run(&branch)?;
        let responses = self.run(&branch, self.revision.next());
        let succeeded = branch.succeeded;
        Ok(CallResponse::Txn { revision: self.revision, succeeded, responses })
    }

    /// Returns the response to a read-only transaction when `now` was the newest revision.
    pub(super) fn read_txn(&self, txn: &TxnCommand, now: Revision) -> CallResponse {
        let ChosenBranch { succeeded, steps } = self.choose(txn, now);
        let responses = steps.iter().map(|step| match step {
            ChosenOp::Op(OpCommand::Range(query)) => self.page(query, now),
            _ => CallResponse::Compacted { revision: now }, // a write has no such response
        });
        CallResponse::Txn { revision: now, succeeded, responses: responses.collect() }
    }

    /// Chooses the branches. All conditions are evaluated on the previous state, including those of
    /// nested transactions (`TXN-5`). The first branch requires that all of them hold (`TXN-1`).
    fn choose<'a>(&self, txn: &'a TxnCommand, now: Revision) -> ChosenBranch<'a> {
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare, now));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let steps = branch.iter().map(|op| match op {
            OpCommand::Txn(txn) => ChosenOp::Txn(self.choose(txn, now)),
            op => ChosenOp::Op(op),
        });
        ChosenBranch { succeeded, steps: steps.collect() }
    }

    /// Evaluates a condition for every existing key of its range. If there is none, evaluates it
    /// for a missing key (`TXN-4`).
    fn holds(&self, compare: &CompareCondition, now: Revision) -> bool {
        let mut kvs = self.live(&compare.range, now).peekable();
        if kvs.peek().is_none() {
            return holds_for(compare, None);
        }
        kvs.all(|kv| holds_for(compare, Some(kv)))
    }

    /// Checks everything that can fail in the chosen branches (`TXN-8`).
    fn can_run(&self, branch: &ChosenBranch<'_>) -> Result<(), CallError> {
        branch.steps.iter().try_for_each(|step| match step {
            ChosenOp::Op(OpCommand::Put(put)) => self.can_put(put),
            ChosenOp::Op(OpCommand::Range(query)) => self.can_read(query.at),
            ChosenOp::Op(OpCommand::Delete(_) | OpCommand::Txn(_) | OpCommand::Enqueue(_)) => {
                Ok(())
            }
            ChosenOp::Txn(branch) => self.can_run(branch),
        })
    }

    /// Executes the operations in order. Each one sees the changes of those before it (`TXN-11`),
    /// and all changes have the revision `at`.
    fn run(&mut self, branch: &ChosenBranch<'_>, at: Revision) -> Vec<CallResponse> {
        let mut responses = Vec::with_capacity(branch.steps.len());
        for step in &branch.steps {
            responses.push(match step {
                ChosenOp::Op(OpCommand::Put(put)) => self.put(put, at),
                ChosenOp::Op(OpCommand::Delete(delete)) => self.delete(delete, at),
                ChosenOp::Op(OpCommand::Range(query)) => self.page(query, self.revision),
                // `choose` returns no such transaction, and no call of the model enqueues.
                ChosenOp::Op(OpCommand::Txn(_) | OpCommand::Enqueue(_)) => continue,
                ChosenOp::Txn(branch) => {
                    let (revision, responses) = (Revision::default(), self.run(branch, at));
                    CallResponse::Txn { revision, succeeded: branch.succeeded, responses }
                }
            });
        }
        responses
    }
}

/// Evaluates a condition for one key. The stored value is the left operand (`TXN-2`). A missing key
/// has zeros, and no condition on its value holds (`TXN-3`).
fn holds_for(compare: &CompareCondition, kv: Option<&Kv>) -> bool {
    let missing = Revision::default();
    let ordering = match &compare.target {
        CompareTarget::Version(operand) => kv.map_or(0, |kv| kv.version).cmp(operand),
        CompareTarget::CreateRevision(operand) => kv.map_or(missing, |kv| kv.create).cmp(operand),
        CompareTarget::ModRevision(operand) => kv.map_or(missing, |kv| kv.modified).cmp(operand),
        CompareTarget::Lease(operand) => kv.map(|kv| kv.lease).unwrap_or_default().cmp(operand),
        // No call of the model writes an attribute.
        CompareTarget::Attribute(operand) => None.cmp(operand),
        CompareTarget::Value(operand) => match kv {
            Some(kv) => kv.value.cmp(operand),
            None => return false,
        },
    };
    match compare.operator {
        CompareOperator::Equal => ordering.is_eq(),
        CompareOperator::NotEqual => ordering.is_ne(),
        CompareOperator::Greater => ordering.is_gt(),
        CompareOperator::Less => ordering.is_lt(),
    }
}
