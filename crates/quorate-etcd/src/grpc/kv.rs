//! The KV service, and the conversion of its operations, which transactions use too.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, StreamExt};
use metrics::counter;
use quorate::kv::{DeleteResponse, PutResponse, RangeResponse};
use quorate::{Op, Order, SortBy, Store};
use tonic::{Request, Response, Status};

use super::auth::UserRights;
use super::error::EtcdError;
use super::sending::{convert_and_send, size_of_keys};
use super::{ClientConnection, RpcResult, Services, convert, counters, range_stream, txn};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{self as pb, kv_server::Kv};

/// The maximum size of the response to a transaction. etcd sends no larger message either.
///
/// The ranges of a transaction can overlap, so the size of the store does not limit its response.
const MAX_TXN_RESPONSE_BYTES: usize = 2 << 30;

/// Sets the options of a range read.
///
/// This is a macro because the read has different types inside and outside a transaction.
macro_rules! with_range_options {
    ($read:expr, $request:ident) => {{
        let (sort_by, order) = sorting($request.sort_target, $request.sort_order)?;
        // A negative maximum matches no key, but would be converted to 0, which means "no limit".
        // So exclude all keys with an unreachable minimum instead.
        let excludes_all = $request.max_mod_revision < 0 || $request.max_create_revision < 0;
        let min_mod_revision = if excludes_all { i64::MAX } else { $request.min_mod_revision };
        // As in etcd, a client sees every key.
        let mut read = $read
            .include_reserved()
            .at(convert::revision($request.revision))
            .limit(usize::try_from($request.limit).unwrap_or(0))
            .sort_by(sort_by)
            .order(order)
            .min_mod_revision(convert::revision(min_mod_revision))
            .max_mod_revision(convert::revision($request.max_mod_revision))
            .min_create_revision(convert::revision($request.min_create_revision))
            .max_create_revision(convert::revision($request.max_create_revision));
        if $request.keys_only {
            read = read.keys_only();
        }
        if $request.count_only { read.count_only() } else { read }
    }};
}

#[tonic::async_trait]
impl Kv for Services {
    async fn range(&self, request: Request<pb::RangeRequest>) -> RpcResult<pb::RangeResponse> {
        self.send_range(request, std::convert::identity).await
    }

    type RangeStreamStream = BoxStream<'static, Result<pb::RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        range_stream::check_supported(request.get_ref())?;
        if request.get_ref().sort_target() != SortTarget::Key {
            // Sorting needs the whole range at once, so pages would save no memory.
            let wrap = |response| pb::RangeStreamResponse { range_response: Some(response) };
            let response = self.send_range(request, wrap).await?;
            return Ok(response.map(|message| stream::iter([Ok(message)]).boxed()));
        }

        let connection = ClientConnection::of(&request);
        let mut caller = self.caller(&request);
        let request = request.get_ref();
        let range = convert::key_range(request.key.clone(), request.range_end.clone())?;
        let start =
            caller.read(|rights| range_stream::start(rights.store.clone(), request.clone()));
        let messages = start.await?;
        let messages = caller.restrict(move |rights| rights.check_read(&range), messages);
        Ok(self.send_stream(connection, messages))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        let connection = ClientConnection::of(&request);
        let mut caller = self.caller(&request);
        let request = request.get_ref();
        let put = caller.write(|rights| async move {
            let put = put_op(request.clone())?;
            self.check_size(request)?;
            Ok(put_response(self.write_unless_alarm(&rights.store, put).await?.put(0)?))
        });
        let response = put.await?;
        Ok(self.send(&connection, response).await)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> RpcResult<pb::DeleteRangeResponse> {
        let connection = ClientConnection::of(&request);
        let mut caller = self.caller(&request);
        let request = request.get_ref();
        self.check_size(request)?;
        let range = &convert::key_range(request.key.clone(), request.range_end.clone())?;
        let delete = caller.write(|rights| async move {
            let delete = rights.store.delete(range.clone());
            Ok(if request.prev_kv { delete.prev_values() } else { delete }.await?)
        });
        let response = delete.await?;
        let reservation = self.reserve(&connection, size_of_keys(&response.prev_kvs)).await;
        convert_and_send(reservation, move || Ok(delete_response(&response))).await
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        let connection = ClientConnection::of(&request);
        let done = self.run_txn(self.caller(&request), request.get_ref()).await?;
        let bytes = txn::response_size(&done);
        if bytes > MAX_TXN_RESPONSE_BYTES {
            return Err(Status::resource_exhausted(format!(
                "the transaction has run, but its response needs {bytes} bytes (limit \
                 {MAX_TXN_RESPONSE_BYTES}): read fewer keys"
            )));
        }
        let reservation = self.reserve(&connection, bytes).await;
        convert_and_send(reservation, move || txn::txn_response(done.header, done)).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> RpcResult<pb::CompactionResponse> {
        let mut caller = self.caller(&request);
        let &pb::CompactionRequest { revision, physical } = request.get_ref();
        if revision < 0 {
            return Err(EtcdError::Compacted.into());
        }
        let revision = convert::revision(revision);
        let compact = caller.write(|rights| async move {
            rights.check_root()?;
            self.hasher.prepare_compaction(&self.node, &rights.store, revision).await;
            let compact = rights.store.compact(revision);
            Ok(if physical { compact.physical() } else { compact }.await?)
        });
        let header = convert::header(compact.await?.header);
        Ok(Response::new(pb::CompactionResponse { header }))
    }
}

impl Services {
    /// Reads a whole range, and sends it within the memory budget as the message of `wrap`.
    async fn send_range<T: prost::Message + Default + 'static>(
        &self,
        request: Request<pb::RangeRequest>,
        wrap: fn(pb::RangeResponse) -> T,
    ) -> RpcResult<T> {
        let connection = ClientConnection::of(&request);
        let mut caller = self.caller(&request);
        let request = request.get_ref();
        let read =
            |rights: Arc<UserRights>| async move { read_range(&rights.store, request).await };
        let response = caller.read(read).await?;
        let bytes = size_of_keys(&response.kvs);
        if let Some(reservation) = self.reserve(&connection, bytes).now_or_never() {
            return convert_and_send(reservation, move || Ok(wrap(range_response(&response))))
                .await;
        }

        // The memory budget for responses is used up, so this call must wait. If many calls kept
        // their results while waiting, those would take much memory too. So discard the result, and
        // read again after the wait.
        drop(response);
        let mut reservation = self.reserve(&connection, bytes).await;
        let response = caller.read(read).await?;
        let new_bytes = size_of_keys(&response.kvs);
        if new_bytes > bytes + bytes / 8 {
            // The result has grown, so reserve again. Release the old reservation first, or this
            // call could wait for memory that it holds itself.
            drop(reservation);
            reservation = self.reserve(&connection, new_bytes).await;
        }
        convert_and_send(reservation, move || Ok(wrap(range_response(&response)))).await
    }
}

pub(super) async fn read_range(
    store: &Store,
    request: &pb::RangeRequest,
) -> Result<RangeResponse, EtcdError> {
    let range = convert::key_range(request.key.clone(), request.range_end.clone())?;
    let read = with_range_options!(store.range(range), request);
    Ok(if request.serializable { read.serializable() } else { read }.await?)
}

pub(super) fn range_op(request: pb::RangeRequest) -> Result<Op, EtcdError> {
    let range = convert::key_range(request.key, request.range_end)?;
    Ok(with_range_options!(Op::range(range), request))
}

fn sorting(target: i32, order: i32) -> Result<(SortBy, Order), EtcdError> {
    let sort_by = match SortTarget::try_from(target).or(Err(EtcdError::InvalidSortOption))? {
        SortTarget::Key => SortBy::Key,
        SortTarget::Version => SortBy::Version,
        SortTarget::Create => SortBy::CreateRevision,
        SortTarget::Mod => SortBy::ModRevision,
        SortTarget::Value => SortBy::Value,
    };
    match SortOrder::try_from(order).or(Err(EtcdError::InvalidSortOption))? {
        SortOrder::None | SortOrder::Ascend => Ok((sort_by, Order::Ascending)),
        SortOrder::Descend => Ok((sort_by, Order::Descending)),
    }
}

pub(super) fn put_op(request: pb::PutRequest) -> Result<Op, EtcdError> {
    if request.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdError::LeaseProvided);
    }
    let mut put = Op::put(request.key, request.value).lease(convert::lease(request.lease));
    if request.ignore_value {
        put = put.ignore_value();
    }
    if request.ignore_lease {
        put = put.ignore_lease();
    }
    Ok(if request.prev_kv { put.prev_value() } else { put })
}

pub(super) fn delete_op(request: pb::DeleteRangeRequest) -> Result<Op, EtcdError> {
    let delete = Op::delete(convert::key_range(request.key, request.range_end)?);
    Ok(if request.prev_kv { delete.prev_values() } else { delete })
}

/// Converts a range response to etcd's message, and increments the metric for range reads.
pub(super) fn range_response(response: &RangeResponse) -> pb::RangeResponse {
    counter!(counters::RANGES).increment(1);
    pb::RangeResponse {
        header: convert::range_header(response),
        kvs: response.kvs.iter().map(convert::key_value).collect(),
        more: response.more,
        count: convert::signed(response.count),
    }
}

/// Converts a put response to etcd's message, and increments the metric for puts.
///
/// In etcd, every member counts each put. Here, only the member that serves the call counts it.
pub(super) fn put_response(response: &PutResponse) -> pb::PutResponse {
    counter!(counters::PUTS).increment(1);
    pb::PutResponse {
        header: convert::header(response.header),
        prev_kv: response.prev_kv.as_ref().map(convert::key_value),
    }
}

/// Converts a delete response to etcd's message, and increments the metric for deletions.
///
/// Only the member that serves the call counts the deletion.
pub(super) fn delete_response(response: &DeleteResponse) -> pb::DeleteRangeResponse {
    counter!(counters::DELETES).increment(1);
    pb::DeleteRangeResponse {
        header: convert::header(response.header),
        deleted: convert::signed(response.deleted),
        prev_kvs: response.prev_kvs.iter().map(convert::key_value).collect(),
    }
}
