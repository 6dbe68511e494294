//! Looks up a path, and lists directories.

use axum::http::StatusCode;
use axum::response::Response;

use super::calls::{GrpcCalls, KeySpan};
use super::error::{V2Error, V2ErrorCode};
use super::layout::{V2Node, V2Path};
use super::request::KeysRequest;
use super::response::listing_json;
use super::{IndexedJson, V2Api, wall_clock_ns};
use crate::grpc::on_other_thread;
use crate::proto::etcdserverpb::{self as pb, request_op};
use crate::proto::mvccpb::KeyValue;

/// The number of keys in one read of a listing that is not recursive.
///
/// If a page ends inside a subdirectory, the next read starts after that subdirectory.
const PAGE_KEYS: i64 = 1_000;

/// If a listing has more keys or bytes than these limits, a blocking thread builds its JSON.
const MAX_INLINE_KEYS: usize = 4_096;
const MAX_INLINE_BYTES: usize = 4 << 20;

/// The part of a path that exists at one revision.
pub(super) struct PathLookup {
    pub(super) path: V2Path,
    pub(super) revision: i64,
    /// How many leading components of `path` exist. All but the last of these are directories.
    pub(super) depth: usize,
    /// The stored entry of the deepest existing component, or `None` if only the root exists.
    pub(super) last: Option<KeyValue>,
}

impl PathLookup {
    /// Returns the node at the path, or `None` if it is missing or is the root. Fails if one of its
    /// parents is a file.
    pub(super) fn node(&self) -> Result<Option<V2Node>, V2Error> {
        match self.last.as_ref().map(V2Node::decode) {
            node if self.depth == self.path.depth() => Ok(node),
            Some(parent) if !parent.is_directory() => {
                let file = self.path.ancestor(self.depth);
                Err(V2ErrorCode::NotDirectory.at(self.revision, file.to_string()))
            }
            _ => Ok(None),
        }
    }

    /// Returns the node at the path, or fails if it is missing. The path must not be the root.
    pub(super) fn existing_node(&self) -> Result<V2Node, V2Error> {
        let missing = || self.path.ancestor(self.depth + 1).to_string();
        self.node()?.ok_or_else(|| V2ErrorCode::KeyNotFound.at(self.revision, missing()))
    }

    /// Returns an error whose cause is the path.
    pub(super) fn error(&self, code: V2ErrorCode) -> V2Error {
        code.at(self.revision, self.path.to_string())
    }
}

impl V2Api {
    /// Looks up `path` and runs the range request `other`, both at the same revision. The whole
    /// read is serializable if `other` is.
    pub(super) async fn look_up(
        &self,
        calls: &GrpcCalls,
        path: &V2Path,
        other: pb::RangeRequest,
    ) -> Result<(PathLookup, pb::RangeResponse), V2Error> {
        let serializable = other.serializable;
        let reads = (1..=path.depth()).map(|depth| {
            let key = self.layout.nodes.key(&path.ancestor(depth));
            pb::RangeRequest { serializable, ..KeySpan::key(key).range() }
        });
        let reads = reads.chain([other]).map(request_op::Request::RequestRange).collect();
        let mut result = calls.txn(Vec::new(), reads).await?;
        let other = result.ranges.pop().unwrap_or_default();
        let mut lookup =
            PathLookup { path: path.clone(), revision: result.revision, depth: 0, last: None };
        for kv in result.ranges.into_iter().map_while(|mut range| range.kvs.pop()) {
            let is_directory = V2Node::decode(&kv).is_directory();
            lookup.depth += 1;
            lookup.last = Some(kv);
            if !is_directory {
                break;
            }
        }
        Ok((lookup, other))
    }

    pub(super) async fn get(
        &self,
        calls: &GrpcCalls,
        request: &KeysRequest,
    ) -> Result<Response, V2Error> {
        let again = |calls| async move { self.list(&calls, request).await };
        self.respond(calls, StatusCode::OK, self.list(calls, request).await?, again).await
    }

    /// Returns the revision and the JSON of a file, or of a directory with its contents.
    async fn list(&self, calls: &GrpcCalls, request: &KeysRequest) -> Result<IndexedJson, V2Error> {
        let nodes = &self.layout.nodes;
        let directory = &request.path;
        let all = KeySpan::below(&nodes.key(directory));
        let limit = if request.recursive { 0 } else { PAGE_KEYS };
        let serializable = !request.quorum;
        let first = pb::RangeRequest { limit, serializable, ..all.clone().range() };
        let (lookup, mut page) = self.look_up(calls, directory, first).await?;
        let node = if directory.depth() > 0 { Some(lookup.existing_node()?) } else { None };
        let revision = lookup.revision;

        let child_depth = directory.depth() + 1;
        let mut kvs = Vec::new();
        while page.more
            && let Some(last) = page.kvs.last()
        {
            let rest = match nodes.path(&last.key) {
                Some(path) => {
                    all.clone().after(KeySpan::tree(nodes.key(&path.ancestor(child_depth))))
                }
                None => all.clone().after_key(&last.key),
            };
            let is_child =
                |kv: &KeyValue| nodes.path(&kv.key).is_some_and(|path| path.depth() == child_depth);
            kvs.extend(page.kvs.into_iter().filter(is_child));
            let next = pb::RangeRequest { limit, revision, serializable: true, ..rest.range() };
            page = calls.range(next).await?;
        }
        kvs.append(&mut page.kvs);

        let is_large = kvs.len() > MAX_INLINE_KEYS
            || kvs.iter().map(|kv| kv.value.len()).sum::<usize>() > MAX_INLINE_BYTES;
        let nodes = nodes.clone();
        let directory = directory.clone();
        let recursive = request.recursive;
        let convert = move || {
            let listed = |kv: &KeyValue| {
                let path = nodes.path(&kv.key).filter(|path| !path.is_hidden_in(&directory))?;
                (recursive || path.depth() == child_depth).then(|| (path, V2Node::decode(kv)))
            };
            let contents = kvs.iter().filter_map(listed).collect();
            listing_json(&directory, node.as_ref(), contents, wall_clock_ns())
        };
        let json = if is_large { on_other_thread(move || Ok(convert())).await? } else { convert() };
        Ok(IndexedJson { index: revision, json })
    }
}
