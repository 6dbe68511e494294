//! The checks of a transaction before it is proposed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use super::{
    CompareCondition, DeleteCommand, MAX_DEPTH, MAX_ITEMS, OpCommand, PutCommand, TxnCommand,
};
use crate::base::ids::LeaseId;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::state_machine::queue::{JobChange, check_plain_write};

impl PutCommand {
    /// Checks the key, and that the options do not contradict each other.
    pub fn check(&self) -> Result<()> {
        let Self { key, value, lease, prev: _, ignore_value, ignore_lease } = self;
        KeyRange::check_key(key)?;
        check_plain_write(key)?;
        if *ignore_value && !value.is_empty() {
            let len = value.len();
            let text = format!(
                "a put that keeps the current value has a value of {len} bytes: pass an empty value"
            );
            return Err(Error::invalid(text));
        }
        if *ignore_lease && *lease != LeaseId::new(0) {
            let text =
                format!("a put that keeps the current lease names lease {lease}: remove the lease");
            return Err(Error::invalid(text));
        }
        Ok(())
    }
}

impl DeleteCommand {
    /// Checks the range. Deleting a single key of a queue is an error. A wider range is allowed,
    /// because the deletion skips the keys of queues.
    pub fn check(&self) -> Result<()> {
        self.range.check()?;
        self.range.single().map_or(Ok(()), check_plain_write)
    }
}

impl TxnCommand {
    /// Checks the keys, the size and the nesting depth, and that no key is written twice.
    ///
    /// The checks cover both branches at all depths. Error texts omit the first `prefix_len` bytes
    /// of keys: the prefix of a scoped store handle.
    pub fn check(&self, max_ops: usize, prefix_len: usize) -> Result<()> {
        self.check_size(max_ops, max_ops, MAX_DEPTH)?;
        let items = self.item_count();
        if items > MAX_ITEMS {
            let text = format!(
                "too many conditions and operations in a transaction: {items} (limit {MAX_ITEMS})"
            );
            return Err(Error::new(ErrorKind::TooLarge, text));
        }
        for branch in [&self.success, &self.failure] {
            if let Err(DuplicateWrite(key)) = write_set(branch) {
                let key = key.get(prefix_len..).unwrap_or_default().escape_ascii();
                let text = format!("the key \"{key}\" is written twice in one transaction");
                return Err(Error::new(ErrorKind::DuplicateKey, text));
            }
        }
        Ok(())
    }

    /// Returns the number of conditions and operations at all levels.
    fn item_count(&self) -> usize {
        let ops = self.success.iter().chain(&self.failure);
        let within = ops.map(|op| if let OpCommand::Txn(txn) = op { txn.item_count() } else { 0 });
        let own = [self.compares.len(), self.success.len(), self.failure.len()];
        own.into_iter().chain(within).sum()
    }

    /// Checks the sizes, keys and nesting depth.
    ///
    /// `left` is the limit at this level: `max` minus the sizes of the outer transactions.
    pub(in super::super) fn check_size(&self, max: usize, left: usize, depth: usize) -> Result<()> {
        let size = self.compares.len().max(self.success.len()).max(self.failure.len());
        let Some(left) = left.checked_sub(size) else {
            let text = format!(
                "too many conditions or operations in one list of a transaction: {size} (limit \
                 {left} at this level, max_txn_ops {max})"
            );
            return Err(Error::new(ErrorKind::TooLarge, text));
        };
        for CompareCondition { range, .. } in &self.compares {
            range.check()?;
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                OpCommand::Range(query) => query.check()?,
                OpCommand::Put(put) => put.check()?,
                OpCommand::Delete(delete) => delete.check()?,
                OpCommand::Job(job) => match job.change {
                    JobChange::Enqueue(_) | JobChange::Ack { .. } => job.check()?,
                    _ => return Err(Error::invalid("a transaction can only enqueue and ack jobs")),
                },
                OpCommand::Txn(txn) => {
                    let Some(depth) = depth.checked_sub(1) else {
                        let text = format!("transactions nested too deeply (limit {MAX_DEPTH})");
                        return Err(Error::new(ErrorKind::TooLarge, text));
                    };
                    txn.check_size(max, left, depth)?;
                }
            }
        }
        Ok(())
    }
}

/// The keys that a list of operations writes.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// The deleted ranges by their first key. No range lies within another. To find out whether a
    /// key is deleted, it is therefore enough to check the last range that starts at or before that
    /// key.
    deletes: BTreeMap<&'a [u8], &'a KeyRange>,
}

/// The error for a key that is written twice.
struct DuplicateWrite<'a>(&'a [u8]);

impl<'a> WriteSet<'a> {
    /// Adds the writes of the next operation in the list.
    ///
    /// Fails if one operation puts a key that another one puts or deletes. Deletes may overlap.
    fn add(&mut self, other: Self) -> Result<(), DuplicateWrite<'a>> {
        let duplicate = other.puts.iter().find(|key| {
            self.puts.contains(*key)
                || self.last_delete(key).is_some_and(|range| range.contains(key))
        });
        let duplicate = duplicate.copied().or_else(|| {
            other.deletes.values().find_map(|range| {
                let mut from = self.puts.range::<[u8], _>((Included(range.start()), Unbounded));
                from.next().copied().filter(|key| range.contains(key))
            })
        });
        if let Some(key) = duplicate {
            return Err(DuplicateWrite(key));
        }
        self.merge(other);
        Ok(())
    }

    fn merge(&mut self, other: Self) {
        // Use `extend`, because `append` would rebuild the whole set for each operation.
        self.puts.extend(other.puts);
        for range in other.deletes.into_values() {
            self.add_delete(range);
        }
    }

    fn add_delete(&mut self, range: &'a KeyRange) {
        let start = range.start();
        if self.last_delete(start).is_some_and(|other| end_of(other) >= end_of(range)) {
            return;
        }
        while let Some((&next, other)) = self.deletes.range(start..).next()
            && end_of(other) <= end_of(range)
        {
            self.deletes.remove(next);
        }
        self.deletes.insert(start, range);
    }

    /// Returns the last deleted range that starts at or before `key`.
    fn last_delete(&self, key: &'a [u8]) -> Option<&'a KeyRange> {
        self.deletes.range(..=key).next_back().map(|(_, range)| *range)
    }
}

/// Returns a sort key that orders ranges by their end.
///
/// The sort key has three parts: whether the range is unbounded, the end key, and whether the range
/// includes the end key.
fn end_of(range: &KeyRange) -> (bool, &[u8], bool) {
    match (range.single(), range.end()) {
        (Some(key), _) => (false, key, true),
        (None, Some(end)) => (false, end, false),
        (None, None) => (true, &[], false),
    }
}

fn write_set(ops: &[OpCommand]) -> Result<WriteSet<'_>, DuplicateWrite<'_>> {
    let mut all = WriteSet::default();
    for op in ops {
        let mut writes = WriteSet::default();
        match op {
            OpCommand::Range(_) | OpCommand::Job(_) => {}
            OpCommand::Put(put) => {
                writes.puts.insert(put.key.as_ref());
            }
            OpCommand::Delete(delete) => writes.add_delete(&delete.range),
            OpCommand::Txn(txn) => {
                writes = write_set(&txn.success)?;
                // Only one of the branches runs, so both may write the same key.
                writes.merge(write_set(&txn.failure)?);
            }
        }
        all.add(writes)?;
    }
    Ok(all)
}
