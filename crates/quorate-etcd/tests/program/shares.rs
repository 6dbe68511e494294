//! One client cannot take the writes or the connections of a member from the others.

use std::io::{Read, Write};

use futures_util::future::join_all;
use quorate_etcd::proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use quorate_tcp::internals::{ProcessSignal, TestProcess};
use tokio::task::JoinHandle;
use tokio_rustls::rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES;

use super::certificates::GuardedMember;
use super::harness::{
    READY, command_in, connect, http_get, put, start_cluster, wait_until, with_few_files,
};
use super::tls::{client_config, create, leaf, open_stream};

/// SEL-18. The other member is suspended until all writes wait.
#[tokio::test]
async fn the_write_of_a_connection_overtakes_the_flood_of_another() {
    let ([member, _], mut cluster) = start_cluster(["a", "b"], "--election-timeout 5000");
    let greedy = connect(&member.client);
    let other = connect(&member.client);
    // Repeat the attempt if a put times out before all have arrived, as on a slow machine.
    wait_until(async || {
        let first = put(&greedy, "first", 0).await;
        cluster.process("b").signal(ProcessSignal::Suspend);
        let mut puts = Vec::new();
        for (channel, count) in [(&greedy, 12), (&other, 1)] {
            for _ in 0..count {
                let mut client = KvClient::new(channel.clone());
                let value = vec![7; 70_000].into();
                let request = PutRequest { key: "k".into(), value, ..PutRequest::default() };
                puts.push(tokio::spawn(async move { client.put(request).await }));
            }
            let pending = format!("\netcd_server_proposals_pending {}\n", puts.len());
            let are_pending = || http_get(&member.client, "/metrics").contains(&pending);
            wait_until(async || are_pending() || puts.iter().any(JoinHandle::is_finished)).await;
        }
        cluster.process("b").signal(ProcessSignal::Resume);
        let results = join_all(puts).await.into_iter().map(Result::unwrap);
        let Ok(mut responses) = results.collect::<Result<Vec<_>, _>>() else { return false };
        let last = responses.pop().unwrap().into_inner().header.unwrap().revision;
        assert!(last <= first + 3, "revision {last} after {first}");
        true
    })
    .await;
}

#[test]
fn one_common_name_leaves_connections_for_the_others() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    let url = guarded.member.client_url();
    create(dir, "greedy", "ca", leaf(&[]));
    let flags = format!(
        "--listen-client-urls {url} --advertise-client-urls {url} --cert-file tls/server.pem \
         --key-file tls/server.key --trusted-ca-file tls/ca.pem --peer-auto-tls"
    );
    let mut program = TestProcess::start("a", &mut command_in(dir, with_few_files(), &flags));
    program.wait_for(READY);
    let greedy = client_config(dir, "ca", Some("greedy"), ALL_CIPHER_SUITES);
    let open = Vec::from_iter((0..64).map_while(|_| {
        let mut stream = open_stream(&greedy, &guarded.member.client);
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").ok()?;
        stream.read_exact(&mut [0]).ok().map(|()| stream)
    }));
    assert_eq!(open.len(), 56);
    guarded.request("ca", "ca-client").unwrap();
}
