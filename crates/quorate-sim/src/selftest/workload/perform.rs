//! Makes calls through the public API, as a user does, and records and checks them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::check::replay::SharedReplay;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::history::{CallError, CallResponse, History, Kv, Operation};
use quorate::internals::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, Query,
};
use quorate::kv::{ChunkedRead, GetResponse};
use quorate::typed::{Codec, Json};
use quorate::{Compare, Error, Store};

/// The number of keys in a chunk.
const CHUNK_KEYS: usize = 16;

/// A record without the field `token`, which other values of the same keys have.
///
/// A put of such a record is typed, and gets decode their values with this type. The checker finds
/// no call for a write that stores anything but the value of its put (`HLP-22`).
#[derive(serde::Serialize, serde::Deserialize)]
struct OlderRecord {
    id: String,
}

impl OlderRecord {
    /// Returns the record whose encoding is `value`, if there is one.
    fn encoded_as(value: &[u8]) -> Option<Self> {
        let record: Self = Json.decode(value).ok()?;
        (Json.encode(&record).ok()? == value).then_some(record)
    }
}

/// Makes the calls of all clients, and checks each response when it arrives. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CheckedCaller {
    pub(crate) cluster: Cluster,
    pub(crate) history: Arc<Mutex<History>>,
    pub(crate) replay: SharedReplay,
}

impl CheckedCaller {
    /// Makes a call through a member or a client, records it and returns its response.
    pub(crate) async fn call(
        &self,
        client: u32,
        name: &str,
        store: &Store,
        op: &Operation,
        timeout: Duration,
    ) -> CallResponse {
        let process = self.replay.lock().clients.id_of(name.as_bytes());
        let member = process.or_else(|| self.cluster.machine_id(name).ok()).unwrap_or_default();
        let start = self.replay.lock().begin_call(member);
        let began = self.cluster.instant();
        let index = self.history.lock().begin(client, member, start, began, op.clone());

        let response = match op {
            Operation::Range { query, serializable }
                if index.is_multiple_of(2) && is_plain(query) =>
            {
                let read =
                    store.chunks(query.range.clone()).chunk_keys(CHUNK_KEYS).timeout(timeout);
                let read = if query.skips_reserved { read } else { read.include_reserved() };
                read_chunks(if *serializable { read.serializable() } else { read }).await
            }
            _ => perform(store, op, timeout).await,
        };

        let now = self.cluster.instant();
        let mut history = self.history.lock();
        let call = history.end(index, now, response.clone());
        let checked = match call {
            Some(call) => self.replay.lock().check_response(call),
            None => Ok(()),
        };
        drop(history);
        if let Err(message) = checked {
            self.cluster.fail(message);
        }
        response
    }

    /// Checks at the end of a run that each change in the store comes from a recorded call.
    pub(crate) fn check_end(&self) -> Result<(), Failure> {
        let checked = self.replay.lock().check_unconfirmed(&self.history.lock());
        if let Err(message) = checked {
            self.cluster.fail(message);
        }
        self.cluster.failure().map_or(Ok(()), Err)
    }
}

/// Returns whether a read in chunks has all options of the query.
fn is_plain(query: &Query) -> bool {
    *query == Query { skips_reserved: query.skips_reserved, ..Query::new(query.range.clone()) }
}

/// Reads a range in chunks, and combines them into the response that a single read would return.
async fn read_chunks(read: ChunkedRead) -> CallResponse {
    let all = async {
        let mut chunks = read.await?;
        let mut kvs = Vec::new();
        while let Some(chunk) = chunks.next().await {
            kvs.extend(chunk?.iter().map(Kv::from));
        }
        let revision = chunks.revision();
        let count = kvs.len() as u64;
        Ok(CallResponse::Range { revision, kvs, more: false, count })
    };
    all.await.unwrap_or_else(|error: Error| {
        // Unlike a single read, a chunked read can fail midway because its revision is compacted.
        // Record that as `Other`, which the checker does not compare with the model.
        let failed = CallResponse::Failed { outcome: error.outcome(), error: CallError::Other };
        if error.is_compacted() { failed } else { CallResponse::from(&error) }
    })
}

/// Applies the options of a query to a read.
///
/// This is a macro because single reads and reads in transactions have different builders.
macro_rules! with_query_options {
    ($read:expr, $query:expr) => {{
        let query = $query;
        let modified = query.mod_revision;
        let created = query.create_revision;
        let read = $read
            .limit(query.limit)
            .sort_by(query.sort)
            .order(query.order)
            .min_mod_revision(modified.min)
            .max_mod_revision(modified.max)
            .min_create_revision(created.min)
            .max_create_revision(created.max)
            .at(query.at.unwrap_or_default());
        let read = if query.skips_reserved { read } else { read.include_reserved() };
        let read = if query.keys_only { read.keys_only() } else { read };
        if query.count_only { read.count_only() } else { read }
    }};
}

/// Applies the options of a put.
///
/// This is a macro because single puts and puts in transactions have different builders.
macro_rules! with_put_options {
    ($call_builder:expr, $put:expr) => {{
        let put = $put;
        let call_builder = $call_builder;
        let call_builder = if put.prev { call_builder.prev_value() } else { call_builder };
        if put.ignore_value { call_builder.ignore_value() } else { call_builder }
    }};
}

/// Builds a condition on an operand of any type.
macro_rules! compare_with {
    ($operand:expr, $operator:expr, $operand_value:expr) => {
        match $operator {
            CompareOperator::Equal => $operand.equals($operand_value),
            CompareOperator::NotEqual => $operand.not_equals($operand_value),
            CompareOperator::Greater => $operand.greater_than($operand_value),
            CompareOperator::Less => $operand.less_than($operand_value),
        }
    };
}

/// Makes a call and returns its response.
pub(crate) async fn perform(store: &Store, op: &Operation, timeout: Duration) -> CallResponse {
    match op.clone() {
        Operation::Put(put) => {
            let call = match OlderRecord::encoded_as(&put.value) {
                Some(record) => store.typed::<OlderRecord>().put(put.key.clone(), record),
                None => store.put(put.key.clone(), put.value.clone()),
            };
            CallResponse::from(&with_put_options!(call, &put).timeout(timeout).await)
        }
        Operation::Delete(DeleteCommand { range, prev }) => {
            let delete = store.delete(range).timeout(timeout);
            let delete = if prev { delete.prev_values() } else { delete };
            CallResponse::from(&delete.await)
        }
        Operation::Get { key, at, serializable } => {
            let get = store.get(key).timeout(timeout).at(at.unwrap_or_default());
            let get = if serializable { get.serializable() } else { get };
            let response = get.await;
            if let Ok(GetResponse { kv: Some(kv), .. }) = &response {
                // Only an effect on later puts would matter, and other values are no records.
                let _ = store.typed::<OlderRecord>().decode(kv.clone());
            }
            CallResponse::from(&response)
        }
        Operation::Range { query, serializable } => {
            let read =
                with_query_options!(store.range(query.range.clone()), &query).timeout(timeout);
            let read = if serializable { read.serializable() } else { read };
            CallResponse::from(&read.await)
        }
        Operation::Txn { txn, serializable } => {
            let call = store.txn().timeout(timeout);
            let call = if serializable { call.serializable() } else { call };
            let call = call.when(txn.compares.iter().map(condition));
            let then = to_public_ops(&txn.success);
            let or_else = to_public_ops(&txn.failure);
            CallResponse::from(&call.then(then).or_else(or_else).await)
        }
        Operation::Compact { revision } => {
            CallResponse::from(&store.compact(revision).timeout(timeout).await)
        }
    }
}

fn to_public_ops(ops: &[OpCommand]) -> Vec<quorate::Op> {
    ops.iter().map(to_public_op).collect()
}

fn to_public_op(op: &OpCommand) -> quorate::Op {
    match op {
        OpCommand::Put(put) => {
            with_put_options!(quorate::Op::put(put.key.clone(), put.value.clone()), put)
        }
        OpCommand::Range(query) => {
            with_query_options!(quorate::Op::range(query.range.clone()), query)
        }
        OpCommand::Delete(DeleteCommand { range, prev }) => {
            let delete = quorate::Op::delete(range.clone());
            if *prev { delete.prev_values() } else { delete }
        }
        OpCommand::Txn(txn) => {
            let nested = quorate::Op::txn().when(txn.compares.iter().map(condition));
            nested.then(to_public_ops(&txn.success)).or_else(to_public_ops(&txn.failure)).into()
        }
        // Random calls never change a job, so this arm returns an empty transaction.
        // `holder/queue.rs` tests jobs in transactions.
        OpCommand::Job(_) => quorate::Op::txn().into(),
    }
}

fn condition(compare: &CompareCondition) -> Compare {
    let range = compare.range.clone();
    match compare.target.clone() {
        CompareTarget::Version(operand_value) => {
            compare_with!(Compare::version(range), compare.operator, operand_value)
        }
        CompareTarget::CreateRevision(operand_value) => {
            compare_with!(Compare::create_revision(range), compare.operator, operand_value)
        }
        CompareTarget::ModRevision(operand_value) => {
            compare_with!(Compare::mod_revision(range), compare.operator, operand_value)
        }
        CompareTarget::Value(operand_value) => {
            compare_with!(Compare::value(range), compare.operator, operand_value)
        }
        CompareTarget::Lease(operand_value) => {
            compare_with!(Compare::lease(range), compare.operator, operand_value)
        }
        CompareTarget::Attribute(Some(operand_value)) => {
            Compare::attribute(range.start(), operand_value)
        }
        CompareTarget::Attribute(None) => Compare::no_attribute(range),
        CompareTarget::Listing(_) => unreachable!("no random call has this condition"),
    }
}
