//! Makes calls through the public API, as a user does, and records and checks them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::check::replay::SharedReplay;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::history::{CallResponse, History, Operation};
use quorate::internals::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand,
};
use quorate::txn::{Txn, TxnOp};
use quorate::{Compare, Store};

/// Makes the calls of all clients, and checks each response when it arrives. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CallRecorder {
    pub(crate) cluster: Cluster,
    pub(crate) history: Arc<Mutex<History>>,
    pub(crate) replay: SharedReplay,
}

impl CallRecorder {
    /// Makes a call through a member, records it and returns its response.
    pub(crate) async fn call(
        &self,
        client: u32,
        name: &str,
        store: &Store,
        op: &Operation,
        timeout: Duration,
    ) -> CallResponse {
        let member = self.cluster.machine_id(name).unwrap_or_default();
        let start = self.replay.lock().begin_call(member);
        let began = self.cluster.instant();
        let index = self.history.lock().begin(client, member, start, began, op.clone());
        let response = perform(store, op, timeout).await;
        let now = self.cluster.instant();
        let mut history = self.history.lock();
        let call = history.end(index, now, response.clone());
        let checked = call.map_or(Ok(()), |call| self.replay.lock().check_response(call));
        drop(history);
        if let Err(what) = checked {
            self.cluster.fail(what);
        }
        response
    }

    /// Checks at the end of a run that the calls explain all changes.
    pub(crate) fn check_end(&self) -> Result<(), Failure> {
        let checked = self.replay.lock().check_unconfirmed(&self.history.lock());
        if let Err(what) = checked {
            self.cluster.fail(what);
        }
        self.cluster.failure().map_or(Ok(()), Err)
    }
}

/// Applies the options of a query to a read.
///
/// This is a macro because single reads and reads in transactions have different builders.
macro_rules! asked {
    ($read:expr, $query:expr) => {{
        let query = $query;
        let (modified, created) = (query.mod_revision, query.create_revision);
        let read = $read
            .limit(query.limit)
            .sort_by(query.sort)
            .order(query.order)
            .min_mod_revision(modified.min)
            .max_mod_revision(modified.max)
            .min_create_revision(created.min)
            .max_create_revision(created.max)
            .at(query.at.unwrap_or_default());
        let read = if query.keys_only { read.keys_only() } else { read };
        if query.count_only { read.count_only() } else { read }
    }};
}

/// Applies the options of a put. This is a macro for the same reason.
macro_rules! asked_put {
    ($made:expr, $put:expr) => {{
        let (put, made) = ($put, $made);
        let made = if put.prev { made.prev_value() } else { made };
        if put.ignore_value { made.ignore_value() } else { made }
    }};
}

/// Builds a condition on an operand of any type.
macro_rules! is {
    ($operand:expr, $operator:expr, $given:expr) => {
        match $operator {
            CompareOperator::Equal => $operand.equals($given),
            CompareOperator::NotEqual => $operand.not_equals($given),
            CompareOperator::Greater => $operand.greater_than($given),
            CompareOperator::Less => $operand.less_than($given),
        }
    };
}

/// Makes a call and returns its response.
pub(crate) async fn perform(store: &Store, op: &Operation, timeout: Duration) -> CallResponse {
    match op.clone() {
        Operation::Put(put) => {
            let call = asked_put!(store.put(put.key.clone(), put.value.clone()), &put);
            CallResponse::from(&call.timeout(timeout).await)
        }
        Operation::Delete(DeleteCommand { range, prev }) => {
            let delete = store.delete(range).timeout(timeout);
            let delete = if prev { delete.prev_values() } else { delete };
            CallResponse::from(&delete.await)
        }
        Operation::Get { key, at, serializable } => {
            let get = store.get(key).timeout(timeout).at(at.unwrap_or_default());
            let get = if serializable { get.serializable() } else { get };
            CallResponse::from(&get.await)
        }
        Operation::Range { query, serializable } => {
            let read = asked!(store.range(query.range.clone()), &query).timeout(timeout);
            let read = if serializable { read.serializable() } else { read };
            CallResponse::from(&read.await)
        }
        Operation::Txn { txn, serializable } => {
            let call = store.txn().timeout(timeout);
            let call = if serializable { call.serializable() } else { call };
            let call = txn.compares.iter().map(condition).fold(call, Txn::when);
            let (then, or_else) = (ops(&txn.success), ops(&txn.failure));
            CallResponse::from(&call.then(then).or_else(or_else).await)
        }
        Operation::Compact { revision } => {
            CallResponse::from(&store.compact(revision).timeout(timeout).await)
        }
    }
}

fn ops(ops: &[OpCommand]) -> Vec<quorate::Op> {
    ops.iter().map(op).collect()
}

fn op(op: &OpCommand) -> quorate::Op {
    match op {
        OpCommand::Put(put) => {
            asked_put!(quorate::Op::put(put.key.clone(), put.value.clone()), put).into()
        }
        OpCommand::Range(query) => asked!(quorate::Op::range(query.range.clone()), query).into(),
        OpCommand::Delete(DeleteCommand { range, prev }) => {
            let delete = quorate::Op::delete(range.clone());
            if *prev { delete.prev_values() } else { delete }.into()
        }
        OpCommand::Txn(txn) => {
            let nested = txn.compares.iter().map(condition);
            let nested = nested.fold(quorate::Op::txn(), TxnOp::when);
            nested.then(ops(&txn.success)).or_else(ops(&txn.failure)).into()
        }
        // No random call contains one: `hold/queue.rs` enqueues in transactions.
        OpCommand::Enqueue(_) => {
            quorate::Op::from(quorate::Op::txn().then(ops(&[])).or_else(ops(&[])))
        }
    }
}

fn condition(compare: &CompareCondition) -> Compare {
    let range = compare.range.clone();
    match compare.target.clone() {
        CompareTarget::Version(given) => is!(Compare::version(range), compare.operator, given),
        CompareTarget::CreateRevision(given) => {
            is!(Compare::create_revision(range), compare.operator, given)
        }
        CompareTarget::ModRevision(given) => {
            is!(Compare::mod_revision(range), compare.operator, given)
        }
        CompareTarget::Value(given) => is!(Compare::value(range), compare.operator, given),
        CompareTarget::Lease(given) => is!(Compare::lease(range), compare.operator, given),
        CompareTarget::Attribute(Some(given)) => Compare::attribute(range.start(), given),
        CompareTarget::Attribute(None) => Compare::no_attribute(range),
    }
}
