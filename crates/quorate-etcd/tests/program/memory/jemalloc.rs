//! The limits for the resident memory, which hold only if the allocator returns free memory.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use quorate_etcd::proto::etcdserverpb::watch_client::WatchClient;
use quorate_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_etcd::proto::etcdserverpb::{self as pb, request_op};
use tonic::Streaming;
use tonic::transport::Channel;

use super::{MIB, MeasuredMember, all_keys, kv_client};
use crate::program::harness::{PATIENCE, connect};

impl MeasuredMember {
    /// Fails unless the memory falls to the limit for `data` MiB within a minute.
    pub(super) async fn wait_for_limit(&self, data: usize) {
        self.wait_for_resident(data * 3 / 2 + 32).await;
    }

    /// Fails unless the resident memory falls to `limit` MiB within a minute.
    ///
    /// The code of the program does not count, because it is much larger without optimization.
    async fn wait_for_resident(&self, limit: usize) {
        let deadline = Instant::now() + PATIENCE;
        let mut checks = tokio::time::interval(Duration::from_millis(100));
        loop {
            let resident = self.mebibytes("RssAnon");
            if resident <= limit {
                return;
            }
            assert!(Instant::now() < deadline, "{resident} MiB are resident (limit {limit})");
            checks.tick().await;
        }
    }
}

async fn watch_key(channel: Channel) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: "0".into(), ..pb::WatchCreateRequest::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[tokio::test]
async fn a_watch_stream_that_is_not_read_does_not_defeat_a_compaction() {
    let member = MeasuredMember::start();
    let mut unread = watch_key(connect(&member.address)).await;
    let revision = member.put_all(std::iter::repeat_n(0, 300)).await;
    let request = pb::CompactionRequest { revision, physical: true };
    kv_client(member.channel.clone()).compact(request).await.unwrap();
    member.wait_for_limit(1).await;
    let read =
        async { while unread.message().await.unwrap().unwrap().compact_revision != revision {} };
    tokio::time::timeout(PATIENCE, read).await.expect("the stream does not report the compaction");
}

#[tokio::test]
async fn idle_watch_streams_keep_no_buffers() {
    let member = MeasuredMember::start();
    let mut streams = join_all((0..100).map(|_| watch_key(member.channel.clone()))).await;
    member.put_all(0..1).await;
    for response in join_all(streams.iter_mut().map(Streaming::message)).await {
        assert_eq!(response.unwrap().unwrap().events.len(), 1);
    }
    member.wait_for_limit(1).await;
}

#[tokio::test]
async fn concurrent_ranges_and_transactions_share_a_budget() {
    const DATA: usize = 140;
    let member = MeasuredMember::start();
    member.put_all(0..DATA).await;
    let read = async |number: usize| {
        let mut client = kv_client(connect(&member.address));
        if number.is_multiple_of(2) {
            assert_eq!(client.range(all_keys()).await.unwrap().get_ref().kvs.len(), DATA);
            return;
        }
        let range = pb::RequestOp { request: Some(request_op::Request::RequestRange(all_keys())) };
        let txn = pb::TxnRequest { success: vec![range], ..pb::TxnRequest::default() };
        assert!(prost::Message::encoded_len(client.txn(txn).await.unwrap().get_ref()) > DATA * MIB);
    };
    join_all((0..10).map(read)).await;
    let peak = member.mebibytes("VmHWM");
    assert!(peak < 4 * DATA, "{peak} MiB were resident");
    member.wait_for_limit(DATA).await;
}

/// With small values, the memory depends on the overhead of each version, and on fragmentation.
#[tokio::test]
async fn small_keys_stay_within_the_limit_for_each_version() {
    const KEYS: usize = 192_000;
    const PAIR_BYTES: usize = 32;
    let member = MeasuredMember::start();
    let mut client = kv_client(member.channel.clone());
    let put = |key: usize| {
        let key = format!("{:016}", key * 7919 % KEYS).into();
        let value = vec![7; 16].into();
        let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
        pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    let mut revision = 0;
    for first in (0..2 * KEYS).step_by(128) {
        let success = (first..first + 128).map(put).collect();
        let response = client.txn(pb::TxnRequest { success, ..Default::default() }).await;
        revision = response.unwrap().into_inner().header.unwrap().revision;
    }
    client.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    member.wait_for_resident(KEYS * (PAIR_BYTES * 3 / 2 + 130) / MIB + 32).await;
}
