//! The parts of transactions that run on the caller's thread, in steps.

use super::decide::{Decision, DecisionStep, PlanError};
use super::{
    MAX_TXN_KEYS, OpCommand, OpCommandResponse, StubValues, TxnCommand, TxnCommandResponse,
};
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{
    DeferredRange, KeyValue, MvccView, NeedsValues, Query, RangePage, RangeScan, ReadError,
    ReadInSteps,
};
use crate::state_machine::AttributeTable;
use crate::state_machine::unfinished::LOOKUP_COST;

/// The progress of the range reads of a transaction. The default value is the initial state.
#[derive(Default)]
pub struct RangeReads {
    scan: RangeScan,
    /// The total number of keys returned by the reads that have finished.
    returned: usize,
    /// The deferred reads that have begun. They pin their revisions until the values are read.
    pinned: Vec<DeferredRange>,
}

impl RangeReads {
    /// Adds a finished read's keys to the total. Fails if the total exceeds `MAX_TXN_KEYS`.
    fn count(&mut self, page: &RangePage) -> Result<()> {
        self.returned += page.kvs.len();
        if self.returned <= MAX_TXN_KEYS {
            return Ok(());
        }
        let text = format!(
            "the reads of a transaction return too many keys: at least {} (limit {MAX_TXN_KEYS}): \
             set a limit on them, or read the ranges one by one",
            self.returned
        );
        Err(Error::new(ErrorKind::TooLarge, text))
    }

    /// Returns the oldest revision that a deferred read has seen, or `None` if no deferred read has
    /// begun.
    pub fn oldest_revision(&self) -> Option<Revision> {
        self.pinned.iter().map(DeferredRange::revision).min()
    }

    /// Runs the deferred reads in a response until `budget` is 0. Returns whether all have
    /// finished.
    pub fn complete(
        &mut self,
        response: &mut TxnCommandResponse,
        budget: &mut usize,
    ) -> Result<bool> {
        for response in &mut response.responses {
            let is_complete = match response {
                OpCommandResponse::Txn(nested) => self.complete(nested, budget)?,
                OpCommandResponse::Deferred { revision, range } => {
                    if self.pinned.last() != Some(range) {
                        self.pinned.push(DeferredRange::clone(range));
                    }
                    let Some(page) = range.step(&mut self.scan, budget)? else { return Ok(false) };
                    *budget = budget.saturating_sub(LOOKUP_COST);
                    self.count(&page)?;
                    *response = OpCommandResponse::Range { revision: *revision, page };
                    true
                }
                _ => true,
            };
            if !is_complete {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl NeedsValues for RangeReads {
    fn missing(&self) -> Vec<KeyValue> {
        self.scan.missing()
    }

    fn provide(&mut self, whole: Vec<KeyValue>) {
        self.scan.provide(whole);
    }
}

/// The progress of a read-only transaction. The default value is the initial state.
#[derive(Default)]
pub struct TxnRead {
    decision: Decision,
    values: StubValues,
    reads: RangeReads,
    responses: Vec<OpCommandResponse>,
}

impl NeedsValues for TxnRead {
    fn missing(&self) -> Vec<KeyValue> {
        if self.values.is_waiting() { self.values.missing() } else { self.reads.missing() }
    }

    fn provide(&mut self, whole: Vec<KeyValue>) {
        if self.values.is_waiting() {
            self.values.provide(whole);
        } else {
            self.reads.provide(whole);
        }
    }
}

/// Use this implementation only for a transaction that is [read-only](TxnCommand::is_read_only).
impl ReadInSteps for TxnCommand {
    type Progress = TxnRead;
    type Output = TxnCommandResponse;

    fn oldest_revision(&self) -> Option<Revision> {
        queries(&self.success)
            .chain(queries(&self.failure))
            .filter_map(Query::oldest_revision)
            .min()
    }

    fn step(
        &self,
        TxnRead { decision, values, reads, responses }: &mut TxnRead,
        view: &MvccView<'_>,
        budget: &mut usize,
    ) -> Result<Option<TxnCommandResponse>, ReadError> {
        // Evaluate the conditions on a copy of `decision`. The copy is discarded if values must be
        // read from disk first.
        let attributes = &AttributeTable::default();
        let mut trial = decision.clone();
        values.start_trial();
        let result = trial.step(self, &mut DecisionStep { view, attributes, budget, values });
        if values.is_waiting() {
            return Ok(None);
        }
        *decision = trial;
        *values = StubValues::default();
        result.map_err(|error| match error {
            PlanError::Read(error) => error,
            PlanError::Rejected(rejection) => ReadError::Unreadable(rejection.into()),
        })?;

        let Some(&succeeded) = decision.path.first() else { return Ok(None) };
        let revision = view.revision();
        for query in queries(self.branch(succeeded)).skip(responses.len()) {
            let Some(page) = query.step(&mut reads.scan, view, budget)? else { return Ok(None) };
            *budget = budget.saturating_sub(LOOKUP_COST);
            reads.count(&page).map_err(ReadError::Unreadable)?;
            responses.push(OpCommandResponse::Range { revision, page });
        }
        Ok(Some(TxnCommandResponse { revision, succeeded, responses: std::mem::take(responses) }))
    }
}

fn queries(ops: &[OpCommand]) -> impl Iterator<Item = &Query> {
    ops.iter().filter_map(|op| if let OpCommand::Range(query) = op { Some(query) } else { None })
}
