//! Draws the calls of the clients, and their arguments.

use bytes::Bytes;

use super::{HOT_KEYS, KvClient, LARGE_VALUE_BYTES, MAX_NESTING};
use crate::history::Operation;
use quorate::internals::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand, Query,
    TxnCommand,
};
use quorate::{KeyRange, LeaseId, Order, Revision, SortBy};

impl KvClient {
    pub(super) fn draw(&mut self) -> Operation {
        let mix = self.workload.mix;
        if self.rng.chance(mix.compactions) {
            let back = self.rng.below(100);
            let revision = Revision::new(self.newest.get().saturating_sub(back));
            return Operation::Compact { revision };
        }
        if self.rng.chance(mix.writes) {
            if !self.rng.chance(mix.deletes) {
                let key = self.key();
                return Operation::Put(self.draw_put(key));
            }
            return Operation::Delete(self.draw_delete());
        }
        let serializable = self.rng.chance(mix.serializable);
        let at = self.rng.chance(mix.past).then(|| self.draw_revision());
        if self.rng.chance(mix.ranges) {
            return Operation::Range { query: Query { at, ..self.draw_query() }, serializable };
        }
        Operation::Get { key: self.key(), at, serializable }
    }

    /// Draws a transaction that only reads, sometimes with a condition.
    pub(super) fn draw_read_only_txn(&mut self) -> Operation {
        let serializable = self.rng.chance(self.workload.mix.serializable);
        let mut txn = TxnCommand::default();
        if self.rng.chance(500_000) {
            txn.compares.push(self.draw_condition());
            txn.failure.push(OpCommand::Range(self.draw_query()));
        }
        for _ in 0..=self.rng.below(2) {
            let at = self.rng.chance(self.workload.mix.past).then(|| self.draw_revision());
            txn.success.push(OpCommand::Range(Query { at, ..self.draw_query() }));
        }
        Operation::Txn { txn, serializable }
    }

    /// Draws a transaction, which usually contains writes.
    pub(super) fn draw_txn(&mut self, nested: u32) -> TxnCommand {
        let mut txn = TxnCommand::default();
        for _ in 0..self.rng.below(3) {
            txn.compares.push(self.draw_condition());
        }
        txn.success = self.draw_branch(nested);
        if self.rng.chance(500_000) {
            txn.failure = self.draw_branch(nested);
        }
        txn
    }

    /// Draws the operations of a branch.
    ///
    /// Each operation writes a different key, and each nesting level has its own keys, so that no
    /// key is written twice (`TXN-9`).
    fn draw_branch(&mut self, nested: u32) -> Vec<OpCommand> {
        let mut ops = Vec::new();
        let first = self.draw_key_number();
        for step in 0..=self.rng.below(4) {
            let key = match MAX_NESTING - nested {
                0 => key_name((first + step) % self.workload.keys.max(8)),
                depth => Bytes::from(format!("n{depth}/{step}")),
            };
            ops.push(match self.rng.below(8) {
                0 | 1 => OpCommand::Range(self.draw_query()),
                2 => OpCommand::Delete(DeleteCommand {
                    range: KeyRange::key(key),
                    prev: step % 2 == 0,
                }),
                3 if nested > 0 => {
                    ops.push(OpCommand::Txn(self.draw_txn(nested - 1)));
                    return ops;
                }
                4 if step == 0 && nested == MAX_NESTING => {
                    return vec![OpCommand::Delete(self.draw_delete())];
                }
                _ => OpCommand::Put(self.draw_put(key)),
            });
        }
        ops
    }

    /// Draws a condition that is true in about half of the cases.
    fn draw_condition(&mut self) -> CompareCondition {
        if self.workload.needs_values && self.rng.chance(400_000) {
            return self.draw_value_condition();
        }
        let range =
            if self.rng.chance(800_000) { KeyRange::key(self.key()) } else { self.draw_range() };
        let newest = self.newest.get();
        let near = Revision::new(newest.saturating_sub(self.rng.below(20)));
        let (target, usual) = match self.rng.below(5) {
            0 => (CompareTarget::Version(self.rng.below(4)), CompareOperator::Greater),
            1 => (CompareTarget::CreateRevision(Revision::default()), CompareOperator::NotEqual),
            2 => (
                CompareTarget::Value(Bytes::from(self.rng.below(24).to_string())),
                CompareOperator::Less,
            ),
            3 => (CompareTarget::Lease(LeaseId::new(0)), CompareOperator::Equal),
            _ => (CompareTarget::ModRevision(near), CompareOperator::Less),
        };
        let operators = [
            CompareOperator::Equal,
            CompareOperator::NotEqual,
            CompareOperator::Greater,
            CompareOperator::Less,
        ];
        let drawn = self.rng.pick(&operators).copied().unwrap_or(usual);
        let operator = if self.rng.chance(500_000) { usual } else { drawn };
        CompareCondition { range, operator, target }
    }

    /// Draws a condition that compares values. Some conditions hold for all keys of a range, so the
    /// store must read all their values.
    fn draw_value_condition(&mut self) -> CompareCondition {
        let range =
            if self.rng.chance(500_000) { KeyRange::key(self.key()) } else { self.draw_range() };
        let client = self.rng.below(self.workload.clients.into());
        let target = CompareTarget::Value(format!("{client}.{}", self.rng.below(10)).into());
        let operators =
            [CompareOperator::NotEqual, CompareOperator::Greater, CompareOperator::Less];
        CompareCondition { range, operator: operators[self.rng.position(3)], target }
    }

    pub(super) fn draw_put(&mut self, key: Bytes) -> PutCommand {
        let prev = self.rng.chance(500_000);
        if self.rng.chance(self.workload.mix.options / 4) {
            return PutCommand { prev, ignore_value: true, ..PutCommand::new(key, Bytes::new()) };
        }
        let value = self.value();
        // Some values are records of an older and of a newer type: see `perform::OlderRecord`.
        let id = value.escape_ascii();
        let value = match self.writes % 4 {
            0 => format!(r#"{{"id":"{id}"}}"#).into(),
            1 => format!(r#"{{"id":"{id}","token":1}}"#).into(),
            _ => value,
        };
        PutCommand { prev, ..PutCommand::new(key, value) }
    }

    /// Draws a deletion.
    fn draw_delete(&mut self) -> DeleteCommand {
        let prev = self.rng.chance(500_000);
        let range = match self.rng.below(10) {
            0..8 => KeyRange::key(self.key()),
            8 => KeyRange::from("k"..),
            _ => KeyRange::prefix(self.key().slice(..4)),
        };
        DeleteCommand { range, prev }
    }

    /// Draws a query. Most queries return keys in the default order and have no rare options.
    fn draw_query(&mut self) -> Query {
        let mut query = Query::new(self.draw_range());
        query.limit = if self.rng.chance(500_000) { self.rng.position(20) } else { 0 };
        query.skips_reserved = self.rng.chance(600_000);
        query.count_only = self.rng.chance(100_000);
        let rare = self.workload.mix.options;
        if self.rng.chance(rare) {
            let by = [SortBy::Version, SortBy::CreateRevision, SortBy::ModRevision, SortBy::Value];
            query.sort = self.rng.pick(&by).copied().unwrap_or_default();
        }
        if self.rng.chance(rare) {
            query.order = Order::Descending;
        }
        query.keys_only = self.rng.chance(rare);
        if self.rng.chance(rare) {
            let past = self.draw_revision();
            let bounds = if self.rng.chance(500_000) {
                &mut query.mod_revision
            } else {
                &mut query.create_revision
            };
            if self.rng.chance(500_000) {
                bounds.min = past;
            } else {
                bounds.max = past;
            }
        }
        query
    }

    /// Draws a revision near the newest that the client has seen. It may be a future revision,
    /// or 0, which stands for the newest one.
    fn draw_revision(&mut self) -> Revision {
        let back = self.rng.below(50);
        Revision::new((self.newest.get() + 3).saturating_sub(back))
    }

    fn draw_key_number(&mut self) -> u64 {
        let hot = self.rng.chance(self.workload.hot);
        self.rng.below(if hot { HOT_KEYS } else { self.workload.keys })
    }

    pub(super) fn key(&mut self) -> Bytes {
        key_name(self.draw_key_number())
    }

    fn draw_range(&mut self) -> KeyRange {
        match self.rng.below(4) {
            0 => KeyRange::all(),
            1 => KeyRange::from(self.key()..),
            2 => KeyRange::prefix(self.key().slice(..4)),
            _ => {
                let one = self.key();
                let other = self.key();
                KeyRange::from(one.clone().min(other.clone())..one.max(other))
            }
        }
    }

    /// Returns a unique value, which contains the client's number and its count of writes.
    pub(super) fn value(&mut self) -> Bytes {
        self.writes += 1;
        let mut value = format!("{}.{}", self.number, self.writes).into_bytes();
        let longest = if self.rng.chance(100_000) { self.workload.value_bytes } else { 16 };
        let is_large = self.workload.needs_values && self.rng.chance(800_000);
        let len = self.rng.position(longest) + if is_large { LARGE_VALUE_BYTES } else { 0 };
        value.resize(value.len().max(len), b' ');
        Bytes::from(value)
    }
}

/// Returns a key. Every eighth one is reserved, so that ranges span such keys and start at them.
///
/// Its kind is unknown to the library, which therefore accepts plain writes of it.
pub(super) fn key_name(number: u64) -> Bytes {
    let suffix: &[u8] = if number % 8 == 3 { b"/\xffquorate/other" } else { b"" };
    [format!("k{number:04}").as_bytes(), suffix].concat().into()
}
