//! Serves v2 requests that wait for changes. Each request uses one watcher, and reports at most one
//! change per revision.

use std::convert::Infallible;
use std::sync::Arc;
use std::vec;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::stream;
use tonic::{Code, Status};

use super::calls::{GrpcCalls, KeySpan, V2Watcher};
use super::error::{V2Error, V2ErrorCode};
use super::layout::{DeletionNote, V2Action, V2Node, V2Path};
use super::request::KeysRequest;
use super::response::V2Change;
use super::{V2Api, json_response, wall_clock_ns};
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::{Event, event::EventType};

impl V2Api {
    /// Returns a response whose body is the next change, or with `stream` all further changes.
    ///
    /// If the watcher fails, the body simply ends. The client then repeats its request, and that
    /// request returns the error.
    pub(super) async fn wait(
        self: &Arc<Self>,
        calls: GrpcCalls,
        request: KeysRequest,
    ) -> Result<Response, V2Error> {
        let key = self.layout.nodes.key(&request.path);
        let current = pb::RangeRequest {
            serializable: true,
            count_only: true,
            ..KeySpan::key(key.clone()).range()
        };
        let index = calls.range(current.clone()).await?.header.unwrap_or_default().revision;
        let start = match request.wait_index {
            0 => index.saturating_add(1),
            // The first write has revision 2.
            start => i64::try_from(start).unwrap_or(i64::MAX).max(2),
        };
        let span = if request.recursive { KeySpan::tree(key) } else { KeySpan::key(key) };
        if start <= index {
            // A reported change includes the previous node, so check that revision `start - 1` is
            // not compacted.
            match calls.range(pb::RangeRequest { revision: start - 1, ..current }).await {
                Err(status) if status.code() == Code::OutOfRange => {
                    let oldest = compacted_revision(&calls, span).await?.saturating_add(1);
                    let asked = request.wait_index;
                    let cause =
                        format!("the requested history has been cleared [{oldest}/{asked}]");
                    return Err(V2ErrorCode::IndexCleared.at(index, cause));
                }
                Err(status) => return Err(status.into()),
                Ok(_) => {}
            }
        }

        let waiter = ChangeWaiter {
            responses: calls.watch(span, start).await?,
            api: Arc::clone(self),
            calls,
            path: request.path,
            events: Vec::new().into_iter(),
            deleted_at: 0,
        };
        // `waiter` holds the memory reservation for its last change. So keep it alive even without
        // `stream`, until the connection has taken that change and polls again.
        let is_stream = request.stream;
        let changes = stream::unfold((waiter, true), move |(mut waiter, wants_more)| async move {
            if !wants_more {
                return None;
            }
            let change = waiter.next_change().await.ok()?;
            Some((Ok::<_, Infallible>(change.to_json()), (waiter, is_stream)))
        });
        Ok(json_response(StatusCode::OK, index, Body::from_stream(changes)))
    }
}

/// Returns the revision of the last compaction. The only way to learn it is to start a watcher at
/// an older revision, and read the resulting error.
async fn compacted_revision(calls: &GrpcCalls, span: KeySpan) -> Result<i64, Status> {
    let mut responses = calls.watch(span, 1).await?;
    while let Some(response) = responses.message().await? {
        if response.canceled {
            return Ok(response.compact_revision);
        }
    }
    Err(Status::unavailable("etcdserver: server stopped"))
}

/// Turns the events of a watcher into changes.
struct ChangeWaiter {
    api: Arc<V2Api>,
    calls: GrpcCalls,
    path: V2Path,
    responses: V2Watcher,
    /// The unprocessed events of the last watch response.
    events: vec::IntoIter<Event>,
    /// The revision of the last deletion seen. Deleting a directory causes one event per node, but
    /// only the first event, for the topmost node, is reported.
    deleted_at: i64,
}

impl ChangeWaiter {
    async fn next_change(&mut self) -> Result<V2Change, Status> {
        loop {
            let Some(event) = self.events.next() else {
                // Free the memory of the old events before the wait.
                self.events = vec::IntoIter::default();
                let response =
                    self.responses.message().await?.filter(|response| !response.canceled);
                self.events = response.ok_or_else(history_is_gone)?.events.into_iter();
                continue;
            };
            // Box this future. Otherwise it would enlarge the future of every idle waiter.
            let change = Box::pin(self.convert(event)).await?;
            if let Some(change) = change.filter(|change| !change.path.is_hidden_in(&self.path)) {
                return Ok(change);
            }
        }
    }

    async fn convert(&mut self, event: Event) -> Result<Option<V2Change>, Status> {
        let is_deletion = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        let revision = kv.mod_revision;
        let prev = event.prev_kv.as_ref().map(V2Node::decode);
        let Some(path) = self.api.layout.nodes.path(&kv.key) else { return Ok(None) };
        if prev.is_none() && kv.version != 1 {
            return Err(history_is_gone());
        }
        if !is_deletion {
            let node = V2Node::decode(&kv);
            let Some(action) = node.action else { return Ok(None) };
            let time_ns = node.written_ns;
            return Ok(Some(V2Change { action, path, revision, time_ns, node: Some(node), prev }));
        }

        if self.deleted_at == revision {
            return Ok(None);
        }
        self.deleted_at = revision;
        let stored = self.calls.get_at(self.api.layout.deletion.clone(), revision).await?;
        let note = stored.filter(|kv| kv.mod_revision == revision);
        let note = note.and_then(|kv| DeletionNote::decode(&kv.value));
        // A deletion has no `DeletionNote` if the store was at its quota, or if a v3 client made
        // it. Report it as a plain delete then.
        let note = note.filter(|note| path.starts_with(&note.path)).unwrap_or_else(|| {
            DeletionNote { action: V2Action::Delete, time_ns: wall_clock_ns(), path: path.clone() }
        });
        let prev = if note.path == path {
            prev
        } else {
            let parent = self.api.layout.nodes.key(&note.path);
            let parent = self.calls.get_at(parent, revision - 1).await?;
            let Some(parent) = parent else { return Ok(None) };
            Some(V2Node::decode(&parent))
        };
        let DeletionNote { action, time_ns, path } = note;
        Ok(Some(V2Change { action, path, revision, time_ns, node: None, prev }))
    }
}

fn history_is_gone() -> Status {
    Status::out_of_range("the history of the watcher is compacted")
}
