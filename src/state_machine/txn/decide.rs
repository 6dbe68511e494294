//! Choosing the branches of a transaction, in steps.
//!
//! All members must need the same number of steps. The cost of a condition therefore depends only
//! on the live keys, which are the same on all members. It does not depend on which deleted keys a
//! member has freed, or on which values the member has in memory.
//!
//! From format 2 on, the first key of a range decides a condition that every live key meets, such
//! as `Compare::exists`. The format in the header of the command's entry counts, not that of the
//! cluster. The cluster's format can rise between two steps, and a restore must repeat the same
//! steps.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use super::stub_values::StubValues;
use super::{
    CompareCondition, CompareOperator, CompareTarget, ListedRange, MAX_TXN_KEYS, OpCommand,
    TxnCommand,
};
use crate::base::format::Format;
use crate::mvcc::{KeyRange, MvccView, ReadError, Record};
use crate::state_machine::unfinished::LOOKUP_COST;
use crate::state_machine::{AttributeTable, Rejection};

/// Comparing this many bytes of a value costs as much as examining one key.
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

/// The progress in choosing the branches (step 1 in `txn/mod.rs`).
///
/// The default value is the initial state of a read, whose steps are not replicated.
#[derive(Clone, Debug, Default)]
pub(super) struct Decision {
    /// The chosen branches, in the order in which the transaction reaches them. True is `success`.
    pub(super) path: Vec<bool>,
    /// The number of conditions that have held so far in the current transaction, which may be a
    /// nested one.
    holding: usize,
    /// The last live key examined, if a step ran out of budget in the middle of a condition's key
    /// range. The condition holds for all keys up to and including this key.
    last_key: Option<Box<[u8]>>,
    /// The number of keys up to `last_key` that a [`CompareTarget::Listing`] has counted.
    /// [`MAX_TXN_KEYS`] keeps it from overflowing.
    listed_keys: u32,
    /// The cost of all steps so far.
    cost: usize,
    /// Whether a condition examines all keys even if the first one decides it, as in format 1.
    examines_all_keys: bool,
}

/// The state on which conditions are evaluated, and the budget of one step.
pub(super) struct DecisionStep<'a> {
    pub(super) view: &'a MvccView<'a>,
    pub(super) attributes: &'a AttributeTable,
    /// The number of keys that the step may still examine.
    pub(super) budget: &'a mut usize,
    /// Tracks the values that must be read from disk. If the step finds that some are missing, the
    /// step's result is invalid.
    pub(super) values: &'a mut StubValues,
}

impl Decision {
    /// Returns the initial state for a transaction whose entry has `format`.
    pub(super) fn new(format: Format) -> Self {
        Self { examines_all_keys: format < Format::SECOND, ..Self::default() }
    }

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
            let holds = match compare.target {
                CompareTarget::Listing(listed) => self
                    .order_of_listing(&compare.range, listed, step)?
                    .map(|ordering| compare.accepts(ordering)),
                _ => self.holds(compare, step)?,
            };
            let Some(holds) = holds else { return Ok(None) };
            succeeded = holds;
            self.holding += 1;
        }
        self.holding = 0;
        Ok(Some(succeeded))
    }

    /// Compares a range with what a read has found. `None` if the budget ends before the result.
    fn order_of_listing(
        &mut self,
        range: &KeyRange,
        listed: ListedRange,
        step: &mut DecisionStep<'_>,
    ) -> Result<Option<Ordering>, ReadError> {
        // A walk ends at a skipped key, and the next one begins after the keys of that scope.
        while *step.budget > 0 {
            let after = self.last_key.take();
            let mut cost = if after.is_none() { LOOKUP_COST } else { 0 };
            let mut has_newer_key = false;
            step.view.for_each_live(range, after.as_deref(), |record| {
                cost += 1;
                if listed.reserved.skips(record.key()) {
                    cost += LOOKUP_COST;
                } else if record.main() > listed.revision {
                    has_newer_key = true;
                    return ControlFlow::Break(());
                } else {
                    self.listed_keys += 1;
                    if cost < *step.budget {
                        return ControlFlow::Continue(());
                    }
                }
                let last_key = listed.reserved.resume_after(record.key());
                if range.single().is_none() && range.contains(&last_key) {
                    self.last_key = Some(last_key[..].into());
                }
                ControlFlow::Break(())
            })?;
            self.cost += cost;
            *step.budget = step.budget.saturating_sub(cost);
            if self.last_key.is_none() {
                let keys = std::mem::take(&mut self.listed_keys);
                let is_same = !has_newer_key && u64::from(keys) == listed.keys;
                return Ok(Some(if is_same { Ordering::Equal } else { Ordering::Greater }));
            }
        }
        Ok(None)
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
        // Charge for the lookup only when a condition starts, not when a later step resumes it. The
        // total cost, which `MAX_TXN_KEYS` limits, then does not depend on the step size.
        let mut cost = if after.is_none() { LOOKUP_COST } else { 0 };
        // Whether the condition holds for all keys so far, or `None` before the first key.
        let mut all = after.is_some().then_some(true);
        if let CompareTarget::Attribute(value) = &compare.target {
            let stored = step.attributes.first_value(&compare.range);
            cost += value.as_ref().map_or(0, |value| value.len() / COMPARED_BYTES_PER_KEY);
            all = Some(compare.accepts(stored.cmp(&value.as_ref())));
        } else {
            let needs_one_key = compare.range.single().is_some()
                || (compare.holds_for_every_live_key() && !self.examines_all_keys);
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
                if all == Some(false) || needs_one_key {
                    return ControlFlow::Break(());
                }
                if cost >= *step.budget {
                    self.last_key = Some(record.key().into());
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
    /// Returns whether the condition only requires that a version or a revision is not 0.
    pub(in super::super) fn holds_for_every_live_key(&self) -> bool {
        let is_zero = match &self.target {
            CompareTarget::Version(version) => *version == 0,
            CompareTarget::CreateRevision(revision) | CompareTarget::ModRevision(revision) => {
                revision.get() == 0
            }
            CompareTarget::Value(_)
            | CompareTarget::Lease(_)
            | CompareTarget::Attribute(_)
            | CompareTarget::Listing(_) => false,
        };
        is_zero && self.accepts(Ordering::Greater)
    }

    fn cost_of(&self, record: &Record) -> usize {
        match &self.target {
            // Charge for the stored value's full length, because a value on disk is read completely
            // even if the target is short.
            CompareTarget::Value(_) => 1 + record.value_len() / COMPARED_BYTES_PER_KEY,
            _ => 1,
        }
    }

    /// Compares the metadata of a key with the target. `None` if the target is a value.
    fn order_of(&self, record: Option<&Record>) -> Option<Ordering> {
        Some(match &self.target {
            CompareTarget::Version(version) => record.map_or(0, Record::version).cmp(version),
            CompareTarget::CreateRevision(revision) => {
                record.map_or_default(Record::create_revision).cmp(revision)
            }
            CompareTarget::ModRevision(revision) => {
                record.map_or_default(Record::main).cmp(revision)
            }
            CompareTarget::Lease(lease) => record.map_or_default(Record::lease).cmp(lease),
            // A missing key has no value. No comparison with a value holds, not even `NotEqual`.
            CompareTarget::Value(_) | CompareTarget::Attribute(_) | CompareTarget::Listing(_) => {
                return None;
            }
        })
    }

    /// Returns whether `ordering` (the stored value relative to the target) satisfies the operator.
    fn accepts(&self, ordering: Ordering) -> bool {
        match self.operator {
            CompareOperator::Equal => ordering.is_eq(),
            CompareOperator::NotEqual => ordering.is_ne(),
            CompareOperator::Greater => ordering.is_gt(),
            CompareOperator::Less => ordering.is_lt(),
        }
    }
}
