//! The values that a transaction needs before it can run, if they are not in memory.
//!
//! Only a value comparison and a put with `ignore_value` need a stored value. A *trial* finds the
//! values that are on disk: it runs the next step of choosing the branches on a copy, and assumes
//! that each comparison with an unread value holds. When the values have been read, the next trial
//! uses the real results of these comparisons. The real step runs only after a trial has found no
//! missing value, so the step's result does not depend on what is in memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{OpCommand, PutCommand, TxnCommand};
use crate::mvcc::{KeyValue, MvccView, Position, Record, VALUE_BATCH_BYTES};

/// The values that a transaction's current step needs from disk, and the results of comparing the
/// values that were already read.
#[derive(Debug, Default)]
pub(in super::super) struct StubValues {
    /// The results of comparisons. The key is the stub's position and the target, which is the
    /// value that the stub was compared with.
    ///
    /// The target itself is part of the key because a trial can take different branches than the
    /// real step. The two can therefore evaluate the conditions in a different order.
    orders: BTreeMap<(Position, Bytes), Ordering>,
    /// The stubs whose values must be read next. Each stub is paired with the target of its
    /// comparison, or with `None` if a put with `ignore_value` needs the value.
    wanted: Vec<(KeyValue, Option<Bytes>)>,
    wanted_bytes: usize,
}

impl StubValues {
    /// Compares the value of a record with a target. Returns `None` if the value must first be read
    /// from disk.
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

    /// Requests the key's current value from disk if `put` keeps the value and the value is not in
    /// memory.
    pub(in super::super) fn want_kept(&mut self, put: &PutCommand, view: &MvccView<'_>) {
        if put.needs_stored_value()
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

    /// Returns whether the trial must end, because the requested values already fill a batch.
    pub(super) fn is_full(&self) -> bool {
        self.wanted_bytes >= VALUE_BATCH_BYTES
    }

    pub(in super::super) fn is_waiting(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Starts a new trial: clears the values that the previous trial requested.
    pub(in super::super) fn start_trial(&mut self) {
        self.wanted = Vec::new();
        self.wanted_bytes = 0;
    }

    pub(in super::super) fn missing(&self) -> Vec<KeyValue> {
        self.wanted.iter().map(|(stub, _)| stub.clone()).collect()
    }

    /// Accepts the records that [`missing`](Self::missing) returned, now with their values.
    ///
    /// For a compared value, only the result of the comparison is stored. Returns the values that
    /// puts with `ignore_value` need.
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
    /// Requests the current values for the puts with `ignore_value` in the chosen branches.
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
