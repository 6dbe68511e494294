//! The resident memory of the program, and its budget for responses.

#[cfg(feature = "jemalloc")]
mod jemalloc;

use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient, request_op};
use quorate_tcp::internals::TestProcess;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::program::harness::MemberAddresses;

const MIB: usize = 1 << 20;

struct MeasuredMember {
    program: TestProcess,
    channel: Channel,
    #[cfg(feature = "jemalloc")]
    address: String,
    _dir: TempDir,
}

impl MeasuredMember {
    fn start() -> Self {
        let (dir, member) = (tempfile::tempdir().unwrap(), MemberAddresses::standalone("http"));
        let (program, channel) = member.start_ready(dir.path(), "");
        Self {
            program,
            channel,
            #[cfg(feature = "jemalloc")]
            address: member.client,
            _dir: dir,
        }
    }

    /// Writes a value of 1 MiB to each key, and returns the last revision.
    async fn put_all(&self, keys: impl Iterator<Item = usize>) -> i64 {
        let mut revision = 0;
        for key in keys {
            let (key, value) = (format!("{key}").into(), vec![7; MIB].into());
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
