//! The values that a transaction needs before it can run, if they are not in memory.
//!
//! Only a comparison of values and a put that keeps a value need one. A *trial* finds them: it runs
//! the next step of the decision on a copy, and assumes that each unknown comparison holds. When
//! the values have been read, the next trial knows these results. The real step runs only after a
//! trial that has needed nothing, so it does not depend on what is in memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CompareTarget, OpCommand, PutCommand, TxnCommand};
use crate::mvcc::{KeyRange, KeyValue, MvccView, Position, Record, VALUE_BATCH_BYTES};

/// What the current step of a transaction knows about values on disk, and what it still needs.
#[derive(Debug, Default)]
pub(in super::super) struct StubValues {
    /// The results of comparisons, by the position of the stub and the compared target.
    ///
    /// The target itself is part of the key, because a trial can take other branches than the real
    /// step, and so meet the conditions in another order.
    orders: BTreeMap<(Position, Bytes), Ordering>,
    /// The stubs to read next, each with its target, or `None` if a put keeps it.
    wanted: Vec<(KeyValue, Option<Bytes>)>,
    wanted_bytes: usize,
}

impl StubValues {
    /// Compares the value of a record with a target. Returns `None` if it must be read first.
    pub(super) fn compare(&mut self, record: &Record, target: &Bytes) -> Option<Ordering> {
        if !record.is_stub() {
            return Some(record.value().cmp(target));
        }
        let known = self.orders.get(&(record.position(), target.clone())).copied();
        if known.is_none() {
            self.want(KeyValue::new(record.clone()), Some(target.clone()));
        }
        known
    }

    /// Requests the value that a put keeps, if it is not in memory.
    pub(in super::super) fn want_kept(&mut self, put: &PutCommand, view: &MvccView<'_>) {
        if put.ignore_value
            && !self.is_full()
            && let Some(stub) = view.get(&put.key).filter(KeyValue::lacks_value)
        {
            self.want(stub, None);
        }
    }

    fn want(&mut self, stub: KeyValue, target: Option<Bytes>) {
        self.wanted_bytes += stub.value_len();
        self.wanted.push((stub, target));
    }

    /// Returns whether the trial must end, because it needs a full batch of values.
    pub(super) fn is_full(&self) -> bool {
        self.wanted_bytes >= VALUE_BATCH_BYTES
    }

    pub(in super::super) fn is_waiting(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Forgets what the last trial has needed, before the next one.
    pub(in super::super) fn start_trial(&mut self) {
        self.wanted = Vec::new();
        self.wanted_bytes = 0;
    }

    pub(in super::super) fn missing(&self) -> Vec<KeyValue> {
        self.wanted.iter().map(|(stub, _)| stub.clone()).collect()
    }

    /// Accepts the result of [`missing`](Self::missing), with the values.
    ///
    /// Only the results of comparisons stay here. Returns the values that puts keep.
    pub(in super::super) fn provide(&mut self, whole: Vec<KeyValue>) -> Vec<KeyValue> {
        let mut kept = Vec::new();
        for ((_, target), kv) in self.wanted.drain(..).zip(whole) {
            match target {
                Some(target) => {
                    let order = kv.value().cmp(&target);
                    self.orders.insert((kv.position(), target), order);
                }
                None => kept.push(kv),
            }
        }
        kept
    }
}

impl TxnCommand {
    /// Appends the keys whose values the transaction can need, in any branch and at any depth.
    pub(in super::super) fn collect_needed(&self, ranges: &mut Vec<KeyRange>) {
        let compared = self
            .compares
            .iter()
            .filter(|compare| matches!(compare.target, CompareTarget::Value(_)));
        ranges.extend(compared.map(|compare| compare.range.clone()));
        for op in self.success.iter().chain(&self.failure) {
            match op {
                OpCommand::Put(put) if put.ignore_value => ranges.push(KeyRange::key(&put.key)),
                OpCommand::Txn(nested) => nested.collect_needed(ranges),
                _ => {}
            }
        }
    }

    /// Requests the values that the puts in the chosen branches keep.
    pub(super) fn want_kept(
        &self,
        path: &mut impl Iterator<Item = bool>,
        view: &MvccView<'_>,
        values: &mut StubValues,
    ) {
        for op in self.branch(path.next() == Some(true)) {
            match op {
                OpCommand::Put(put) => values.want_kept(put, view),
                OpCommand::Txn(nested) => nested.want_kept(path, view, values),
                OpCommand::Range(_) | OpCommand::Delete(_) | OpCommand::Job(_) => {}
            }
        }
    }
}
