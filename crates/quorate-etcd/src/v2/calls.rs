//! Calls the gRPC services of this process, and builds the parts of transactions.

use axum::Router;
use bytes::Bytes;
use prost::Message;
use tonic::{Request, Status};

use crate::grpc::{self, ClientConnection, LocalCall, MessageParts};
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::{self as pb, request_op, response_op, watch_request};
use crate::proto::mvccpb::KeyValue;

/// Calls the gRPC services on behalf of one client connection.
pub(super) struct GrpcCalls {
    router: Router,
    pub(super) connection: ClientConnection,
}

/// The result of a transaction.
pub(super) struct TxnResult {
    pub(super) succeeded: bool,
    pub(super) revision: i64,
    /// The results of its range reads, in order.
    pub(super) ranges: Vec<pb::RangeResponse>,
}

impl GrpcCalls {
    pub(super) fn new(router: Router, connection: ClientConnection) -> Self {
        Self { router, connection }
    }

    pub(super) async fn range(&self, range: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        Ok(self.kv().range(self.request(range)).await?.into_inner())
    }

    /// Returns a key as it was at `revision`, which this member has applied.
    pub(super) async fn get_at(
        &self,
        key: Bytes,
        revision: i64,
    ) -> Result<Option<KeyValue>, Status> {
        let range = pb::RangeRequest { revision, serializable: true, ..KeySpan::key(key).range() };
        Ok(self.range(range).await?.kvs.pop())
    }

    pub(super) async fn txn(
        &self,
        compare: Vec<pb::Compare>,
        ops: Vec<request_op::Request>,
    ) -> Result<TxnResult, Status> {
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        let txn = pb::TxnRequest { compare, success, failure: Vec::new() };
        let response = self.kv().txn(self.request(txn)).await?.into_inner();
        let ranges = response.responses.into_iter().filter_map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => Some(range),
            _ => None,
        });
        let revision = response.header.unwrap_or_default().revision;
        Ok(TxnResult { succeeded: response.succeeded, revision, ranges: ranges.collect() })
    }

    pub(super) async fn watch(
        &self,
        span: KeySpan,
        start_revision: i64,
    ) -> Result<V2Watcher, Status> {
        let create = pb::WatchCreateRequest {
            key: span.start,
            range_end: span.end,
            start_revision,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        let body = grpc::encode(&[pb::WatchRequest { request_union }])?;
        let mut request = axum::extract::Request::new(body.into());
        request.extensions_mut().insert(self.connection.clone());
        let call = LocalCall::start(self.router.clone(), "/etcdserverpb.Watch/Watch", request);
        Ok(V2Watcher { call: call.await?, last: MessageParts::default() })
    }

    pub(super) fn cluster(&self) -> ClusterClient<Router> {
        ClusterClient::new(self.router.clone())
    }

    fn kv(&self) -> KvClient<Router> {
        KvClient::new(self.router.clone()).max_decoding_message_size(usize::MAX)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.connection.clone());
        request
    }
}

/// The responses of one watcher.
pub(super) struct V2Watcher {
    call: LocalCall,
    /// The last response's bytes. Keeping them keeps their reservation in the response memory
    /// budget until the next response is requested.
    last: MessageParts,
}

impl V2Watcher {
    pub(super) async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        self.last = MessageParts::default();
        let Some(parts) = self.call.next().await? else { return Ok(None) };
        self.last = parts;
        let response = pb::WatchResponse::decode(self.last.join());
        response.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

/// One key, or a range of keys, in the form of etcd's messages.
#[derive(Clone)]
pub(super) struct KeySpan {
    pub(super) start: Bytes,
    end: Bytes,
}

impl KeySpan {
    pub(super) fn key(key: Bytes) -> Self {
        Self { start: key, end: Bytes::new() }
    }

    /// Returns the range of `key` and all keys that begin with it. `key` must end with a slash.
    pub(super) fn tree(key: Bytes) -> Self {
        let parent = key.strip_suffix(b"/").expect("the key of a path ends with a slash");
        // "0" is the byte after "/".
        Self { end: [parent, b"0"].concat().into(), start: key }
    }

    /// Returns the keys of [`tree`](Self::tree), except for `key`.
    pub(super) fn below(key: &Bytes) -> Self {
        Self::tree(key.clone()).after_key(key)
    }

    /// Returns the part of this range after the end of `other`.
    pub(super) fn after(self, other: Self) -> Self {
        Self { start: other.end, end: self.end }
    }

    /// Returns the part of this range that follows `key`.
    pub(super) fn after_key(self, key: &[u8]) -> Self {
        Self { start: [key, b"\0"].concat().into(), end: self.end }
    }

    pub(super) fn range(self) -> pb::RangeRequest {
        pb::RangeRequest { key: self.start, range_end: self.end, ..pb::RangeRequest::default() }
    }

    pub(super) fn delete(self) -> request_op::Request {
        let delete =
            pb::DeleteRangeRequest { key: self.start, range_end: self.end, prev_kv: false };
        request_op::Request::RequestDeleteRange(delete)
    }

    pub(super) fn has_no_key(self) -> pb::Compare {
        self.was_created_at(0)
    }

    pub(super) fn was_created_at(self, revision: i64) -> pb::Compare {
        let operand = TargetUnion::CreateRevision(revision);
        self.compare(CompareTarget::Create, CompareResult::Equal, operand)
    }

    pub(super) fn was_modified_at(self, revision: i64) -> pb::Compare {
        self.compare(CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision))
    }

    pub(super) fn has_value(self, relation: CompareResult, value: Bytes) -> pb::Compare {
        self.compare(CompareTarget::Value, relation, TargetUnion::Value(value))
    }

    fn compare(self, target: CompareTarget, result: CompareResult, to: TargetUnion) -> pb::Compare {
        pb::Compare {
            result: result.into(),
            target: target.into(),
            key: self.start,
            range_end: self.end,
            target_union: Some(to),
        }
    }
}

pub(super) fn put(key: Bytes, value: Bytes) -> request_op::Request {
    request_op::Request::RequestPut(pb::PutRequest { key, value, ..pb::PutRequest::default() })
}
