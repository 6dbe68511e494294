//! Merges the values of the typed puts in a transaction: see [`crate::api::write_back`].

use super::{Op, OpKind, PutOp, TxnOp};
use crate::api::Store;
use crate::api::write_back::{MergedValues, UnmergedPut};
use crate::base::ids::Revision;
use crate::error::Error;

impl TxnOp {
    /// Returns the puts of both branches, at all levels, whose values must be merged.
    pub(super) fn unmerged_puts(&mut self) -> Vec<UnmergedPut> {
        let mut puts = Vec::new();
        self.for_each_op(&mut |op| puts.extend(op.as_unmerged_put()));
        puts
    }

    /// Sets the values of the [`unmerged_puts`](Self::unmerged_puts), and returns the first error.
    ///
    /// A put whose merge is ambiguous must fail the transaction only if its branch is taken. A
    /// compare-and-set that has lost has often been merged with a value that its caller has not
    /// seen. So the put becomes a read that always fails, with `FutureRevision`.
    pub(super) fn set_merged_values(&mut self, values: MergedValues) -> Option<Error> {
        let mut values = values.into_iter();
        let mut first_error = None;
        self.for_each_op(&mut |op| {
            let Some(UnmergedPut { store, key, .. }) = op.as_unmerged_put() else { return };
            let OpKind::Put(put) = &mut op.kind else { unreachable!("it is an unmerged put") };
            put.merge = None;
            match values.next().expect("each unmerged put has a value") {
                Ok(value) => put.put.value = value,
                Err(error) => {
                    first_error.get_or_insert(error);
                    *op = failing_read(&store, key);
                }
            }
        });
        first_error
    }

    fn for_each_op(&mut self, visit: &mut dyn FnMut(&mut Op)) {
        for op in self.then.iter_mut().chain(&mut self.or_else) {
            match &mut op.kind {
                OpKind::Txn(nested) => nested.for_each_op(visit),
                _ => visit(op),
            }
        }
    }
}

impl Op {
    fn as_unmerged_put(&self) -> Option<UnmergedPut> {
        let OpKind::Put(PutOp { put, if_absent: false, merge: Some(merge) }) = &self.kind else {
            return None;
        };
        let store = self.store.clone().expect("only a typed handle creates such a put");
        Some(UnmergedPut { store, key: put.key.clone(), value: put.value.clone(), merge: *merge })
    }
}

fn failing_read(store: &Store, key: bytes::Bytes) -> Op {
    store.get(key).at(Revision::new(u64::MAX)).into()
}
