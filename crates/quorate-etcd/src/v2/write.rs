//! Changes files and directories.
//!
//! A write is optimistic: it reads its path, decides what to do, and commits only if the data that
//! it read is unchanged. Otherwise it starts again. The commit checks only the node itself, or the
//! nearest existing parent. That suffices, because deleting a higher parent would delete the
//! checked node too.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::calls::{GrpcCalls, KeySpan, TxnResult, put};
use super::error::{V2Error, V2ErrorCode};
use super::layout::{DeletionNote, FILE_MARK, V2Action, V2Node, V2Path, parse_number, sortable};
use super::read::PathLookup;
use super::request::{KeysRequest, check_depth};
use super::response::V2Change;
use super::{IndexedJson, V2Api, wall_clock_ns};
use crate::proto::etcdserverpb::compare::CompareResult;
use crate::proto::etcdserverpb::{self as pb, request_op};

const MAX_ATTEMPTS: i64 = 100;

/// The maximum number of value bytes that an error quotes. Error responses bypass the response
/// memory budget, so they must stay small.
const MAX_QUOTED_BYTES: usize = 1 << 10;

/// The time for all attempts of a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes the writes to one path retry one at a time after a conflict.
///
/// If they all retried at once, only one would succeed in each round.
#[derive(Default)]
pub(super) struct RetryQueues {
    hasher: RandomState,
    queues: [Mutex<()>; 32],
}

impl RetryQueues {
    async fn enter(&self, path: &V2Path) -> MutexGuard<'_, ()> {
        let hash = usize::from(self.hasher.hash_one(path).to_le_bytes()[0]);
        self.queues[hash % self.queues.len()].lock().await
    }
}

/// The conditions and operations of a transaction that has no "else" branch.
#[derive(Clone, Default)]
pub(super) struct WritePlan {
    pub(super) conditions: Vec<pb::Compare>,
    pub(super) ops: Vec<request_op::Request>,
}

impl V2Api {
    pub(super) async fn write(
        &self,
        calls: &GrpcCalls,
        request: &KeysRequest,
    ) -> Result<Response, V2Error> {
        let change = timeout(WRITE_TIMEOUT, self.write_with_retries(calls, request)).await;
        let mut change = change
            .map_err(|_| V2ErrorCode::Internal.because("etcdserver: request timed out"))??;
        let is_new = change.prev.is_none() && !change.action.is_deletion();
        let json = if request.no_value_on_success && !change.action.is_deletion() {
            format!("{{\"action\":\"{}\"}}\n", change.action.name()).into()
        } else {
            change.to_json()
        };
        let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };

        // Free the old and new node, because `respond` may have to wait for memory. In that case,
        // `again` reloads them from the history.
        let index = change.revision;
        change.node = None;
        change.prev = None;
        let again = |calls| async move {
            Ok(IndexedJson { index, json: self.with_nodes(&calls, change).await?.to_json() })
        };
        self.respond(calls, status, IndexedJson { index, json }, again).await
    }

    /// Returns `change` with its `node` and `prev` reloaded from the history.
    async fn with_nodes(&self, calls: &GrpcCalls, change: V2Change) -> Result<V2Change, V2Error> {
        let key = self.layout.nodes.key(&change.path);
        let node = calls.get_at(key.clone(), change.revision).await?;
        let prev = calls.get_at(key, change.revision - 1).await?;
        Ok(V2Change {
            node: node.as_ref().map(V2Node::decode),
            prev: prev.as_ref().map(V2Node::decode),
            ..change
        })
    }

    async fn write_with_retries(
        &self,
        calls: &GrpcCalls,
        request: &KeysRequest,
    ) -> Result<V2Change, V2Error> {
        let mut turn = None;
        for attempt in 0..MAX_ATTEMPTS {
            if let Some(change) = self.try_write(calls, request, attempt).await? {
                return Ok(change);
            }
            if turn.is_none() {
                turn = Some(self.retry_queues.enter(&request.path).await);
            }
        }
        let cause = format!("other writes have changed the key in all {MAX_ATTEMPTS} attempts");
        Err(V2ErrorCode::Internal.because(cause))
    }

    /// Makes one attempt at a write. Returns `None` after a conflict with another write.
    async fn try_write(
        &self,
        calls: &GrpcCalls,
        request: &KeysRequest,
        attempt: i64,
    ) -> Result<Option<V2Change>, V2Error> {
        let action = request.action();
        let mut plan = WritePlan::default();
        let (lookup, has_contents) = if request.method == Method::POST {
            (self.next_in_order(calls, &request.path, attempt, &mut plan).await?, false)
        } else {
            let contents = KeySpan::below(&self.layout.nodes.key(&request.path)).range();
            let contents = pb::RangeRequest { count_only: true, ..contents };
            let (lookup, contents) = self.look_up(calls, &request.path, contents).await?;
            (lookup, contents.count > 0)
        };
        let prev = check(request, &lookup, has_contents)?;

        let key = self.layout.nodes.key(&lookup.path);
        let time_ns = wall_clock_ns();
        plan.conditions.extend(self.conditions(request, &lookup));
        // Read the previous node again inside the transaction, for the response. The conditions may
        // let the write succeed on a newer version than `look_up` returned.
        plan.ops.push(request_op::Request::RequestRange(KeySpan::key(key.clone()).range()));
        let (node, mut result) = if action.is_deletion() {
            if !request.recursive && prev.is_some_and(|prev| prev.is_directory()) {
                plan.conditions.push(KeySpan::below(&key).has_no_key());
            }
            let note = DeletionNote { action, time_ns, path: lookup.path.clone() };
            (None, self.delete_tree(calls, plan, &note).await?)
        } else {
            let node = new_node(request, prev, time_ns);
            self.add_puts(&mut plan, &lookup, &node);
            (Some(node), calls.txn(plan.conditions, plan.ops).await?)
        };

        let prev = result.ranges.pop().and_then(|mut range| range.kvs.pop());
        Ok(result.succeeded.then(|| V2Change {
            action,
            path: lookup.path,
            revision: result.revision,
            time_ns,
            node: node.map(|node| node.written_at(result.revision)),
            prev: prev.as_ref().map(V2Node::decode),
        }))
    }

    /// Chooses a numeric name for a new key in `directory`, greater than all names chosen earlier.
    ///
    /// The name normally equals the write's revision, unless another write commits first. Each
    /// retry skips one more number. Otherwise writes through a faster member could keep taking the
    /// chosen name first.
    async fn next_in_order(
        &self,
        calls: &GrpcCalls,
        directory: &V2Path,
        attempt: i64,
        plan: &mut WritePlan,
    ) -> Result<PathLookup, V2Error> {
        let counter = KeySpan::key(self.layout.counters.key(directory));
        let (mut lookup, mut read) =
            self.look_up(calls, directory, counter.clone().range()).await?;
        let stored = read.kvs.pop();
        let last = stored.as_ref().and_then(|kv| parse_number(&kv.value)).unwrap_or(0);
        let name = sortable(last.max(lookup.revision).saturating_add(1 + attempt));
        plan.ops.push(put(counter.start.clone(), name.clone()));
        plan.conditions.push(match stored {
            Some(kv) if kv.value < name => counter.has_value(CompareResult::Less, name.clone()),
            stored => counter.was_modified_at(stored.map_or(0, |kv| kv.mod_revision)),
        });
        lookup.path = directory.child(name);
        check_depth(&lookup.path)?;
        Ok(lookup)
    }

    /// Returns the conditions under which the result of `check` is still valid.
    fn conditions(&self, request: &KeysRequest, lookup: &PathLookup) -> Vec<pb::Compare> {
        let last = lookup.last.as_ref().map(|kv| (kv, KeySpan::key(kv.key.clone())));
        // A plain delete or set applies to any version of a file, so it needs no retry after a
        // concurrent write.
        let is_blind = request.action() == V2Action::Delete
            || (request.action() == V2Action::Set && !request.refresh);
        match last {
            Some((kv, key)) if lookup.depth == lookup.path.depth() => {
                if is_blind && kv.value > FILE_MARK.as_bytes() {
                    return vec![key.has_value(CompareResult::Greater, FILE_MARK.into())];
                }
                vec![key.was_modified_at(kv.mod_revision)]
            }
            parent => {
                let missing = self.layout.nodes.key(&lookup.path.ancestor(lookup.depth + 1));
                // Compare the parent's create revision, so that a mere TTL update is no conflict.
                // The parent cannot become a file without being deleted first.
                let parent = parent.map(|(kv, key)| key.was_created_at(kv.create_revision));
                parent.into_iter().chain([KeySpan::key(missing).has_no_key()]).collect()
            }
        }
    }

    /// Adds the operations to `plan` that write `node`, its deadline and its missing parents.
    fn add_puts(&self, plan: &mut WritePlan, lookup: &PathLookup, node: &V2Node) {
        let parent = V2Node { value: None, action: None, deadline_ns: None, ..node.clone() };
        for depth in lookup.depth + 1..lookup.path.depth() {
            let key = self.layout.nodes.key(&lookup.path.ancestor(depth));
            plan.ops.push(put(key, parent.encode()));
        }
        plan.ops.push(put(self.layout.nodes.key(&lookup.path), node.encode()));
        let deadline = self.layout.deadlines.key(&lookup.path);
        plan.ops.push(match node.deadline_ns {
            Some(time) => put(deadline, sortable(time)),
            None => KeySpan::key(deadline).delete(),
        });
    }

    /// Runs `plan`, and deletes the path of `note` with everything below it.
    pub(super) async fn delete_tree(
        &self,
        calls: &GrpcCalls,
        mut plan: WritePlan,
        note: &DeletionNote,
    ) -> Result<TxnResult, Status> {
        let tables = [&self.layout.nodes, &self.layout.deadlines, &self.layout.counters];
        plan.ops.extend(tables.map(|table| KeySpan::tree(table.key(&note.path)).delete()));
        let mut noted = plan.clone();
        noted.ops.push(put(self.layout.deletion.clone(), note.encode()));
        match calls.txn(noted.conditions, noted.ops).await {
            // At the quota, every put fails, but deletions must still work. So retry without
            // storing `note`.
            Err(status) if status.code() == Code::ResourceExhausted && is_no_space(&status) => {
                calls.txn(plan.conditions, plan.ops).await
            }
            result => result,
        }
    }
}

fn is_no_space(status: &Status) -> bool {
    status.message().ends_with("database space exceeded")
}

/// Checks that the write is allowed, and returns the node that it replaces, if any. If several
/// errors apply, returns the same one as etcd.
fn check(
    request: &KeysRequest,
    lookup: &PathLookup,
    has_contents: bool,
) -> Result<Option<V2Node>, V2Error> {
    let action = request.action();
    if lookup.path.depth() == 0 {
        return Err(match action {
            V2Action::CompareAndDelete => lookup.error(V2ErrorCode::NotFile),
            _ => V2ErrorCode::RootIsReadOnly.at(lookup.revision, "/"),
        });
    }
    let may_create = action == V2Action::Create || (action == V2Action::Set && !request.refresh);
    if may_create && lookup.node()?.is_none() {
        return Ok(None);
    }
    let node = lookup.existing_node()?;
    let code = match (action, &node.value) {
        (V2Action::Create, _) => V2ErrorCode::KeyExists,
        (V2Action::CompareAndSwap | V2Action::CompareAndDelete, Some(value)) => {
            let cause = mismatches(request, value, node.modified);
            if !cause.is_empty() {
                return Err(V2ErrorCode::CompareFailed.at(lookup.revision, cause));
            }
            return Ok(Some(node));
        }
        (_, Some(_)) => return Ok(Some(node)),
        (V2Action::Update, None) if request.value.is_empty() => return Ok(Some(node)),
        (V2Action::Delete, None) if request.recursive || (request.dir && !has_contents) => {
            return Ok(Some(node));
        }
        (V2Action::Delete, None) if request.dir => V2ErrorCode::DirectoryNotEmpty,
        (_, None) => V2ErrorCode::NotFile,
    };
    Err(lookup.error(code))
}

/// Describes how a file fails the request's `prevValue` and `prevIndex` conditions. Returns an
/// empty string if both hold.
fn mismatches(request: &KeysRequest, value: &Bytes, modified: i64) -> String {
    let mut failures = Vec::new();
    if !request.prev_value.is_empty() && request.prev_value != value {
        let [wanted, found] = [&request.prev_value, value]
            .map(|text| String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_BYTES)]));
        failures.push(format!("[{wanted} != {found}]"));
    }
    if request.prev_index != 0 && u64::try_from(modified) != Ok(request.prev_index) {
        failures.push(format!("[{} != {modified}]", request.prev_index));
    }
    failures.join(" ")
}

/// Returns the node that a write stores in place of `prev`.
fn new_node(request: &KeysRequest, prev: Option<V2Node>, now_ns: i64) -> V2Node {
    let action = request.action();
    let is_refresh = request.refresh && prev.is_some();
    let updated = prev.as_ref().filter(|_| action != V2Action::Set);
    let created = updated.map_or(0, |node| node.created);
    let is_directory = updated.map_or(request.dir, V2Node::is_directory);
    let kept = prev.and_then(|prev| prev.value).filter(|_| is_refresh);
    let ttl_ns = |ttl| i64::try_from(Duration::from_secs(ttl).as_nanos()).unwrap_or(i64::MAX);
    V2Node {
        value: (!is_directory).then(|| kept.unwrap_or_else(|| request.value.clone())),
        action: (!is_refresh).then_some(action),
        created,
        modified: 0,
        written_ns: now_ns,
        deadline_ns: request.ttl.map(|ttl| now_ns.saturating_add(ttl_ns(ttl))),
    }
}
