//! Choosing the branches of a transaction, in steps.
//!
//! All members must need the same number of steps. The cost of a condition therefore depends only
//! on the live keys, not on the deleted ones that a member has yet to free, or on which values it
//! has in memory.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use super::stub_values::StubValues;
use super::{
    CompareCondition, CompareOperator, CompareTarget, MAX_TXN_KEYS, OpCommand, TxnCommand,
};
use crate::mvcc::{MvccView, ReadError, Record};
use crate::state_machine::unfinished::LOOKUP_COST;
use crate::state_machine::{AttributeTable, Rejection};

/// The number of compared bytes that cost as much as one key.
const COMPARED_BYTES_PER_KEY: usize = 1024;

/// The reason why a transaction cannot run.
pub(super) enum PlanError {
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

/// The progress in choosing the branches (step 1 in `txn/mod.rs`). The default has not started.
#[derive(Clone, Debug, Default)]
pub(super) struct Decision {
    /// The chosen branches, in the order in which the transaction reaches them. True is `success`.
    pub(super) path: Vec<bool>,
    /// For the next transaction whose branch is not chosen: how many of its conditions hold so far.
    holding: usize,
    /// If a step has ended within the range of a condition: the last live key that it examined. The
    /// condition holds for all keys up to and including this one.
    last_key: Option<Vec<u8>>,
    /// The cost of all steps so far.
    cost: usize,
}

/// The state on which conditions are evaluated, and the budget of one step.
pub(super) struct DecisionStep<'a> {
    pub(super) view: &'a MvccView<'a>,
    pub(super) attributes: &'a AttributeTable,
    /// The number of keys that the step may still examine.
    pub(super) budget: &'a mut usize,
    /// The values on disk. If some are missing after the step, its result is not valid.
    pub(super) values: &'a mut StubValues,
}

impl Decision {
    /// Evaluates conditions until the budget is 0. Returns whether all branches are chosen.
    pub(super) fn step(
        &mut self,
        txn: &TxnCommand,
        step: &mut DecisionStep<'_>,
    ) -> Result<bool, PlanError> {
        let is_complete = self.choose(txn, &mut 0, step)?;
        if self.cost > MAX_TXN_KEYS {
            return Err(Rejection::TooManyCompared.into());
        }
        Ok(is_complete)
    }

    /// Chooses the branches of `txn`, which is the transaction at `position` in the path.
    fn choose(
        &mut self,
        txn: &TxnCommand,
        position: &mut usize,
        step: &mut DecisionStep<'_>,
    ) -> Result<bool, ReadError> {
        if *position == self.path.len() {
            let Some(succeeded) = self.evaluate(&txn.compares, step)? else { return Ok(false) };
            self.path.push(succeeded);
        }
        let succeeded = self.path[*position];
        *position += 1;
        for op in txn.branch(succeeded) {
            if let OpCommand::Txn(nested) = op
                && !self.choose(nested, position, step)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether all conditions hold, or `None` if the budget ends before that is known.
    fn evaluate(
        &mut self,
        compares: &[CompareCondition],
        step: &mut DecisionStep<'_>,
    ) -> Result<Option<bool>, ReadError> {
        let mut succeeded = true;
        while succeeded && let Some(compare) = compares.get(self.holding) {
            let Some(holds) = self.holds(compare, step)? else { return Ok(None) };
            succeeded = holds;
            self.holding += 1;
        }
        self.holding = 0;
        Ok(Some(succeeded))
    }

    /// Returns whether a condition holds, or `None` if the budget ends before that is known.
    fn holds(
        &mut self,
        compare: &CompareCondition,
        step: &mut DecisionStep<'_>,
    ) -> Result<Option<bool>, ReadError> {
        if *step.budget == 0 {
            return Ok(None);
        }
        let after = self.last_key.take();
        // Only the first lookup of a condition counts, so that the total cost, which `MAX_TXN_KEYS`
        // limits, does not depend on the size of the steps.
        let mut cost = if after.is_none() { LOOKUP_COST } else { 0 };
        // Whether the condition holds for all keys so far, or `None` before the first key.
        let mut all = after.is_some().then_some(true);
        if let CompareTarget::Attribute(value) = &compare.target {
            let stored = step.attributes.first_value(&compare.range);
            cost += value.as_ref().map_or(0, |value| value.len() / COMPARED_BYTES_PER_KEY);
            all = Some(compare.accepts(stored.cmp(&value.as_ref())));
        } else {
            step.view.for_each_live(&compare.range, after.as_deref(), |record| {
                cost += compare.cost_of(record);
                let ordering = match &compare.target {
                    CompareTarget::Value(value) => step.values.compare(record, value),
                    _ => compare.order_of(Some(record)),
                };
                all = Some(ordering.is_none_or(|ordering| compare.accepts(ordering)));
                if step.values.is_full() {
                    *step.budget = 0;
                }
                if all == Some(false) || compare.range.single().is_some() {
                    return ControlFlow::Break(());
                }
                if cost >= *step.budget {
                    self.last_key = Some(record.key().to_vec());
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            })?;
        }

        self.cost += cost;
        *step.budget = step.budget.saturating_sub(cost);
        // A range without live keys is treated as one missing key.
        let holds = all.unwrap_or_else(|| {
            compare.order_of(None).is_some_and(|ordering| compare.accepts(ordering))
        });
        Ok(self.last_key.is_none().then_some(holds))
    }
}

impl CompareCondition {
    fn cost_of(&self, record: &Record) -> usize {
        match &self.target {
            // A value on disk is read completely, however short the target is.
            CompareTarget::Value(_) => 1 + record.value_len() / COMPARED_BYTES_PER_KEY,
            _ => 1,
        }
    }

    /// Compares the metadata of a key with the target. `None` if the target is a value.
    fn order_of(&self, record: Option<&Record>) -> Option<Ordering> {
        Some(match &self.target {
            CompareTarget::Version(version) => record.map_or(0, Record::version).cmp(version),
            CompareTarget::CreateRevision(revision) => {
                record.map(Record::create_revision).unwrap_or_default().cmp(revision)
            }
            CompareTarget::ModRevision(revision) => {
                record.map(Record::main).unwrap_or_default().cmp(revision)
            }
            CompareTarget::Lease(lease) => record.map(Record::lease).unwrap_or_default().cmp(lease),
            // A missing key has no value. No comparison with a value holds, not even `NotEqual`.
            CompareTarget::Value(_) | CompareTarget::Attribute(_) => return None,
        })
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
