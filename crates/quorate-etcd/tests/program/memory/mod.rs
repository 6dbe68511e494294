//! The resident memory of the program, and its budget for responses.

#[cfg(feature = "jemalloc")]
mod jemalloc;

use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient, request_op};
use quorate_tcp::internals::TestProcess;
use tempfile::TempDir;
use tonic::Streaming;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::program::harness::{MemberAddresses, connect};

const MIB: usize = 1 << 20;

struct MeasuredMember {
    program: TestProcess,
    channel: Channel,
    address: String,
    _dir: TempDir,
}

impl MeasuredMember {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let member = MemberAddresses::standalone("http");
        let (program, channel) = member.start_ready(dir.path(), "");
        Self { program, channel, address: member.client, _dir: dir }
    }

    /// Writes a value of 1 MiB to each key, and returns the last revision.
    async fn put_all(&self, keys: impl Iterator<Item = usize>) -> i64 {
        let mut revision = 0;
        for key in keys {
            let key = format!("{key}").into();
            let value = vec![7; MIB].into();
            let request = pb::PutRequest { key, value, ..pb::PutRequest::default() };
            let response = KvClient::new(self.channel.clone()).put(request).await.unwrap();
            revision = response.into_inner().header.unwrap().revision;
        }
        revision
    }

    /// Returns a size in the status file of the process, in MiB.
    fn mebibytes(&self, field: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.program.id()));
        let status = status.unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() / 1024
    }
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..pb::RangeRequest::default() }
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Requests all keys on a new connection, and reads only the headers of the response.
async fn start_range(address: &str) -> Streaming<pb::RangeResponse> {
    let mut client = Grpc::new(connect(address)).max_decoding_message_size(usize::MAX);
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
    let call =
        client.server_streaming(tonic::Request::new(all_keys()), path, ProstCodec::default());
    call.await.unwrap().into_inner()
}

#[tokio::test]
async fn a_connection_that_does_not_read_its_response_is_closed() {
    const DATA: usize = 140;
    let member = MeasuredMember::start();
    member.put_all(0..DATA).await;
    let mut delaying = start_range(&member.address).await;
    let mut client = kv_client(member.channel.clone());
    let one_key = pb::RangeRequest { limit: 1, ..all_keys() };
    assert_eq!(client.range(one_key).await.unwrap().get_ref().kvs.len(), 1);
    // This response gets the budget when the first connection is closed.
    let alone = start_range(&member.address).await;
    assert!(delaying.message().await.is_err());
    // `alone` delays no other response, so only the falling memory shows that it was closed.
    #[cfg(feature = "jemalloc")]
    {
        member.wait_for_limit(DATA).await;
        assert!({ alone }.message().await.is_err());
    }
    #[cfg(not(feature = "jemalloc"))]
    drop(alone);
}

#[tokio::test]
async fn overlapping_ranges_of_a_transaction_cannot_multiply_the_memory() {
    const DATA: usize = 20;
    let member = MeasuredMember::start();
    member.put_all(0..DATA).await;
    let range = pb::RequestOp { request: Some(request_op::Request::RequestRange(all_keys())) };
    let txn = pb::TxnRequest { success: vec![range; 128], ..pb::TxnRequest::default() };
    let status = kv_client(member.channel.clone()).txn(txn).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status}");
    let peak = member.mebibytes("VmHWM");
    assert!(peak < 20 * DATA, "{peak} MiB were resident");
}
