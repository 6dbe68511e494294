//! Clusters of several processes.

use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use quorate_tcp::internals::{ProcessSignal, reserve_address};

use super::harness::{
    MemberAddresses, PATIENCE, READY, add_member, assert_contains, connect, http_get,
    initial_cluster, keys, list_members, own_and_leader, put, remove_member, start_cluster,
    wait_until,
};
use super::scenarios::{join_scenarios, spawn};
use super::tls::{connect_tls, make_certificates, tls_flags};

#[test]
fn clusters_begin_change_and_report() {
    join_scenarios([
        spawn(systemd_is_notified_once_and_only_with_a_quorum_of_the_same_cluster),
        spawn(a_leader_hands_over_at_sigterm_and_comes_back_without_its_data),
        spawn(a_member_joins_over_tls_and_exits_with_0_when_it_is_removed),
        spawn(the_metrics_of_the_disk_and_of_each_peer_have_the_names_of_etcd_and_their_own),
    ]);
}

async fn systemd_is_notified_once_and_only_with_a_quorum_of_the_same_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut buffer = [0; 64];
    let mut receive = || socket.recv(&mut buffer).map(|bytes| buffer[..bytes].to_vec());
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([&a, &b]);

    // A bootstrap node can restart before the cluster has begun.
    let mut first = a.start(dir.path(), &list);
    first.wait_for("listening for clients");
    first.stop_with(ProcessSignal::Terminate);
    let mut first = a.start(dir.path(), &list);
    let foreign = format!("{list} --initial-cluster-token other --data-dir foreign");
    let foreign = b.start(other_dir.path(), &foreign);
    first.wait_for("the seeds lead to another cluster");
    assert_contains(&http_get(&a.client, "/health"), &["503", "RAFT NO LEADER"]);
    assert_contains(&http_get(&a.client, "/livez"), &["200 OK"]);
    assert_eq!(receive().unwrap_err().kind(), ErrorKind::WouldBlock);
    foreign.stop_with(ProcessSignal::Terminate);

    // The other members reach this one at the second of its URLs.
    let urls = format!("--listen-peer-urls http://{},{}", reserve_address(), b.peer_url());
    let _second = b.start(other_dir.path(), &format!("{list} {urls}"));
    first.wait_for(READY);
    put(&connect(&a.client), "a", 0).await;
    first.stop_with(ProcessSignal::Terminate);
    assert_eq!(receive().unwrap(), b"READY=1");
    assert_eq!(receive().unwrap_err().kind(), ErrorKind::WouldBlock);
}

async fn a_leader_hands_over_at_sigterm_and_comes_back_without_its_data() {
    // Use a long election timeout, because a handover is cancelled after that time.
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "--election-timeout 1000");
    let mut leader = None;
    wait_until(async || {
        for (index, member) in members.iter().enumerate() {
            let (own, known) = own_and_leader(&connect(&member.client)).await;
            if leader.is_none() && own == known {
                leader = Some((index, own));
            }
        }
        leader.is_some()
    })
    .await;
    let (index, old_id) = leader.unwrap();
    let leader = &members[index];
    let others = [1, 2].map(|offset| connect(&members[(index + offset) % 3].client));
    cluster.stop_with(leader.name, ProcessSignal::Terminate);
    // Without the handover, the others would follow the old leader for an election timeout.
    let known = [own_and_leader(&others[0]).await.1, own_and_leader(&others[1]).await.1];
    assert_ne!(known, [old_id; 2]);
    put(&others[0], "a", 0).await;

    leader.wipe(cluster.root());
    let flags = format!("{} --initial-cluster-state existing", initial_cluster(&members));
    let (program, channel) = leader.start_ready(cluster.root(), &flags);
    assert_eq!(keys(&channel).await, ["a"]);
    program.stop_with(ProcessSignal::Terminate);
    let (_program, channel) = leader.start_ready(cluster.root(), &flags);
    assert_eq!(keys(&channel).await, ["a"]);
}

async fn a_member_joins_over_tls_and_exits_with_0_when_it_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "https"));
    make_certificates(dir.path(), &[&a, &b]);
    let client = |member: &MemberAddresses| {
        connect_tls(dir.path(), member.client_url(), "tls/ca", Some("tls/client"))
    };
    let mut first = a.start(dir.path(), &tls_flags("a"));
    first.wait_for(READY);
    put(&client(&a), "a", 0).await;

    let existing = format!("{} --initial-cluster-state existing", initial_cluster([&a, &b]));
    let probes = reserve_address();
    let flags = format!("{existing} {} --listen-metrics-urls http://{probes}", tls_flags("b"));
    let mut second = b.start(dir.path(), &flags);
    second.wait_for("cannot join the cluster yet");
    let id = add_member(&client(&a), b.peer_url(), true).await;
    second.wait_for(READY);
    assert_eq!(keys(&client(&b)).await, ["a"]);
    assert_contains(&http_get(&probes, "/readyz"), &["503", "[-]non_learner failed"]);
    assert_contains(&http_get(&probes, "/readyz?exclude=non_learner"), &["200 OK"]);
    let added = list_members(&client(&a)).await.into_iter().find(|member| member.id == id).unwrap();
    assert_eq!((added.name, added.client_urls), ("b".into(), vec![b.client_url()]));

    remove_member(&client(&a), id).await;
    second.wait_for("the member was removed");
    second.succeeds();
}

/// Waits until a series has a value above 0.
async fn wait_for_metric(member: &MemberAddresses, series: &str) {
    let start = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    loop {
        ticks.tick().await;
        let page = http_get(&member.client, "/metrics");
        if page.lines().filter_map(|line| line.strip_prefix(series)).any(|value| value != " 0") {
            return;
        }
        assert!(start.elapsed() < PATIENCE, "no {series} in {page}");
    }
}

async fn the_metrics_of_the_disk_and_of_each_peer_have_the_names_of_etcd_and_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([&a, &b]);
    let _first = a.start(dir.path(), &list);
    let second = b.start_ready(dir.path(), &list);
    let series = [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_backend_commit_duration_seconds_count",
        r#"etcd_network_peer_sent_bytes_total{To="b"}"#,
        r#"etcd_network_peer_received_bytes_total{From="b"}"#,
        r#"etcd_network_peer_round_trip_time_seconds_count{To="b"}"#,
    ];
    for series in series {
        wait_for_metric(&a, series).await;
    }
    let page = http_get(&a.client, "/metrics");
    assert!(!page.contains("grpc_server_handling_seconds"));
    // The alerts and the panels for the library select these series by their cluster and member.
    for name in [
        "quorate_log_sync_duration_seconds_count",
        "quorate_tcp_sent_bytes_total",
        "quorate_tcp_received_bytes_total",
        "quorate_tcp_round_trip_seconds_count",
    ] {
        let line = page.lines().find(|line| line.starts_with(name) && !line.ends_with(" 0"));
        assert_contains(line.expect(name), &["cluster=\"", "member=\"a\""]);
    }
    drop(second);
    wait_for_metric(&a, r#"etcd_network_peer_sent_failures_total{To="b"}"#).await;
}
