//! What only clients do: they connect, move to other members, and disconnect.

use std::sync::mpsc;
use std::time::Duration;

use futures_executor::block_on;
use quorate::client::{ClientServer, Connector, Link, LocalConnector, connect};
use quorate::watch::WatchEnd;
use quorate::{Access, ErrorKind, Event, KeyRange, LocalCluster, Op, Store, WriteOutcome};

use super::closing::begin;
use super::cluster::{
    ClusterChecks, ELECTION_TIMEOUT, SOON, TIMEOUT, assert_says, open, open_with,
    open_without_quorum, value,
};
use super::watch_options::{next_batch, put_many};

const TTL: Duration = Duration::from_secs(600);

/// Connects a client that moves through all three members, and has an origin for its writes.
fn moving_client(cluster: &LocalCluster) -> (Store, LocalConnector) {
    let connector = cluster.connector(&[0, 1, 2], "worker", Access::all());
    let client = connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();
    client.delete("none").wait().unwrap();
    (client, connector)
}

/// Lets a member apply a write whose response the client never receives, and then ends the link.
fn lose_response<F: Future + Unpin>(
    cluster: &LocalCluster,
    connector: &LocalConnector,
    write: F,
) -> F::Output {
    let mut changes =
        cluster.store_at(0).watch(..).include_reserved().list().wait().unwrap().watcher;
    connector.mute();
    let write = begin(write);
    next_batch(&mut changes);
    connector.cut();
    block_on(write)
}

#[test]
fn a_write_is_applied_once_and_has_its_response_after_a_failover() {
    let cluster = open(3);
    let (client, connector) = moving_client(&cluster);
    let first = client.put("k", "one").wait().unwrap().header;
    let put = lose_response(&cluster, &connector, client.put("k", "two").prev_value()).unwrap();
    assert_eq!(put.prev_kv.unwrap().value(), b"one");
    assert_eq!(put.header.revision, first.revision.next());

    let txn = client.txn().then((Op::get("k"), Op::delete("k").prev_values()));
    let done = lose_response(&cluster, &connector, txn).unwrap();
    let got = done.get(0).unwrap().clone();
    let deleted = done.delete(1).unwrap();
    assert_eq!((got.kv.unwrap().version(), deleted.prev_kvs[0].value()), (2, &b"two"[..]));

    // KV-40, KV-41: the repeat has the first response, although the key exists by then.
    let new = || client.put("new", "1").ttl(std::time::Duration::from_secs(60));
    let put = lose_response(&cluster, &connector, new().if_absent()).unwrap();
    assert!(put.written);
    assert_eq!(client.leases().wait().unwrap().leases, [put.lease.unwrap()]);
    let put = lose_response(&cluster, &connector, new().prev_value()).unwrap();
    assert_eq!((put.written, put.prev_kv.unwrap().value()), (true, &b"1"[..]));

    let queue = client.queue("q");
    let session = client.session(TTL).wait().unwrap();
    let added = lose_response(&cluster, &connector, queue.enqueue("a")).unwrap();
    let job = queue.claim().session(&session).wait().unwrap();
    assert_eq!((job.id(), job.value()), (&*added.id, &b"a"[..]));
    assert!(lose_response(&cluster, &connector, job.ack()).unwrap().succeeded());
    // The consumer learns of the job before the link fails, and requests it afterwards.
    let mut claim = queue.claim().session(&session);
    let mut is_woken = false;
    block_on(std::future::poll_fn(|context| {
        if std::mem::replace(&mut is_woken, true) {
            return std::task::Poll::Ready(());
        }
        assert!(std::pin::Pin::new(&mut claim).poll(context).is_pending());
        client.txn().then(["b", "c"].map(|job| queue.enqueue(job))).wait().unwrap();
        std::task::Poll::Pending
    }));
    let job = lose_response(&cluster, &connector, claim).unwrap();
    let counts = queue.counts().wait().unwrap();
    assert_eq!((job.value(), counts.claimed, counts.ready), (&b"b"[..], 1, 1));
    cluster.assert_equal_hashes();
}

#[test]
fn a_client_keeps_its_lock_and_its_waiting_calls_when_its_member_ends() {
    let cluster = open(3);
    let (client, _) = moving_client(&cluster);
    let session = client.session(TTL).wait().unwrap();
    let guard = client.lock("l").acquire().session(&session).wait().unwrap();
    let claim = begin(client.queue("q").claim().session(&session));
    let before = client.put("k", "v").wait().unwrap().header;
    let member = (0..3).find(|member| cluster.id(*member) == before.member).unwrap();
    cluster.crash(member).wait().unwrap();
    let read = client.get("k").serializable().wait().unwrap();
    assert!(read.kv.is_some() && read.header.member != before.member);
    guard.store().txn().then(client.queue("q").enqueue("job")).wait().unwrap();
    assert_eq!(claim.wait().unwrap().value(), b"job");
    assert!(!guard.is_lost() && guard.release().wait().unwrap());
}

#[test]
fn a_client_leaves_an_isolated_member_and_never_reads_an_older_revision() {
    let cluster = open(3);
    let [leader, follower, _] = cluster.roles();
    let connector = cluster.connector(&[follower, leader], "worker", Access::all());
    let client = connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();
    cluster.network().isolate(cluster.id(follower));
    let written = client.put("k", "v").wait().unwrap().header;
    assert_eq!(written.member, cluster.id(leader));
    // The next link goes to the member that lacks the write.
    connector.cut();
    for _ in 0..20 {
        assert!(client.get("k").serializable().wait().unwrap().kv.is_some());
    }
}

#[test]
fn a_watcher_resumes_on_another_member_without_a_gap() {
    let cluster = open_with(3, |_, config| config.max_txn_ops(128));
    let (client, connector) = moving_client(&cluster);
    let watch = || client.watch(..).prev_values();
    let mut watchers =
        [watch(), watch().fragment_bytes(100_000)].map(|watch| watch.start().unwrap());
    let mut local = cluster.store_at(0).watch(..).prev_values().start().unwrap();
    connector.mute();
    // With the previous values, a revision takes several pages.
    for _ in 0..3 {
        put_many(&cluster.store_at(0), 50, 18_000);
    }
    let mut expected: Vec<Event> = Vec::new();
    while expected.len() < 150 {
        expected.extend(next_batch(&mut local));
    }
    for (watcher, is_fragmented) in watchers.iter_mut().zip([false, true]) {
        let mut events = Vec::new();
        let mut batches = 0;
        while events.len() < expected.len() {
            if batches % 8 == 0 || !is_fragmented {
                connector.cut();
            }
            events.extend(next_batch(watcher));
            batches += 1;
            assert!(is_fragmented || events.len() % 50 == 0, "a revision is not atomic");
        }
        assert!(events == expected, "fragmented: {is_fragmented}");
        assert_eq!(batches > 3, is_fragmented);
    }
}

#[test]
fn disconnecting_ends_the_sessions_and_all_calls() {
    let cluster = open(1);
    let client = cluster.connect(&[0], "worker", Access::all());
    // Any other session with a guard would be left to expire (REC-81).
    let session = client.session(TTL).end_on_crash().wait().unwrap();
    let guard = client.lock("l").acquire().session(&session).wait().unwrap();
    let mut watcher = client.watch("k").start().unwrap();
    let claim = begin(client.queue("q").claim().session(&session));
    let put = Started::new(client.put("last", "v"));
    client.disconnect().wait().unwrap();
    put.finish().unwrap();
    assert!(guard.is_lost() && session.is_lost());
    let error = claim.wait().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Closed | ErrorKind::Lost), "{error}");
    assert!(matches!(watcher.next_timeout(TIMEOUT), Err(WatchEnd::Closed)));
    let error = client.put("k", "v").wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    assert_eq!(
        cluster
            .store_at(0)
            .range(KeyRange::prefix(b"\xffquorate/lock/l/".to_vec()))
            .wait()
            .unwrap()
            .count,
        0
    );
    assert!(cluster.store_at(0).leases().wait().unwrap().leases.is_empty());
}

#[test]
fn a_client_cleans_up_and_ends_with_its_last_handle() {
    struct DroppedConnector {
        inner: LocalConnector,
        _sender: mpsc::Sender<()>,
    }

    impl Connector for DroppedConnector {
        fn open(&self, link: Link) {
            self.inner.open(link);
        }
    }

    let cluster = open(1);
    let (sender, dropped) = mpsc::channel();
    let inner = cluster.connector(&[0], "w", Access::all());
    let client = connect(DroppedConnector { inner, _sender: sender }).wait().unwrap();
    let session = client.session(TTL).wait().unwrap();
    let guard = client.lock("l").acquire().session(&session).wait().unwrap();
    let cache = client.cache(..).wait().unwrap();
    let claim = begin(client.queue("q").claim().session(&session));
    drop(client);
    guard.store().txn().then(Op::put("k", "v")).wait().unwrap();
    drop((guard, session, cache, claim));
    assert_eq!(dropped.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
    assert_eq!(
        cluster
            .store_at(0)
            .range(KeyRange::prefix(b"\xffquorate/lock/l/".to_vec()))
            .wait()
            .unwrap()
            .count,
        0
    );
    assert!(cluster.store_at(0).leases().wait().unwrap().leases.is_empty());
}

#[test]
fn connecting_fails_with_the_reason() {
    let refusing = LocalConnector::new(|| ClientServer::refuse("its name is unknown"));
    let error = connect(refusing).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert_says(&error, "its name is unknown");
    let cluster = open_without_quorum(|_, config| config);
    let connector = cluster.connector(&[0], "worker", Access::all());
    assert_eq!(connect(connector).timeout(SOON).wait().unwrap_err().kind(), ErrorKind::Timeout);
}

#[test]
fn a_client_never_moves_to_another_cluster() {
    let clusters = [open(1), open(1)];
    let servers = clusters.each_ref().map(|cluster| cluster.at(0).client_server());
    let servers = std::sync::Mutex::new(servers.into_iter().cycle());
    let accept = move || servers.lock().unwrap().next().unwrap().accept("w", Access::all());
    let connector = LocalConnector::new(accept);
    let client = connect(connector.clone()).wait().unwrap();
    let home = client.header().unwrap().cluster;
    for key in ["a", "b", "c"] {
        connector.cut();
        assert_eq!(client.put(key, "v").wait().unwrap().header.cluster, home);
    }
    let counts =
        clusters.each_ref().map(|cluster| cluster.store_at(0).range(..).wait().unwrap().count);
    assert_eq!(counts[0] * counts[1], 0);
}

#[test]
fn a_large_range_is_too_large_to_read_but_can_be_listed_and_cached() {
    const KEYS: usize = 50;
    let cluster = open(1);
    for key in 0..KEYS {
        cluster.store_at(0).put(format!("{key:02}"), vec![7; 100_000]).wait().unwrap();
    }
    let client = cluster.connect(&[0], "worker", Access::all());
    let error = client.range(..).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
    assert_says(&error, "read the range in chunks");
    let listed = client.transact(async |tx| tx.range(..).await);
    assert_eq!(listed.wait().unwrap().value.len(), KEYS);

    let chunks = client.chunks(..).chunk_bytes(usize::MAX).wait().unwrap();
    assert_eq!(chunks.into_iter().map(|chunk| chunk.unwrap().len()).sum::<usize>(), KEYS);
    assert_eq!(client.watch(..).list().wait().unwrap().kvs.len(), KEYS);
    assert_eq!(client.cache(..).wait().unwrap().len().unwrap(), KEYS);

    let mut watcher = client.watch(..).prev_values().start().unwrap();
    let error = client.delete(..).prev_values().wait().unwrap_err();
    assert_eq!(error.outcome(), WriteOutcome::Unknown);
    assert_says(&error, "was applied");
    assert_eq!(next_batch(&mut watcher).events().len(), KEYS);
}

#[test]
fn a_transaction_that_ignores_a_failed_read_does_not_commit() {
    let cluster = open(1);
    let client = cluster.connect(&[0], "worker", Access::none().write(KeyRange::key("count")));
    let ignoring = client.transact(async |tx| {
        let keys = tx.range(..).await.unwrap_or_default().len();
        tx.put("count", keys.to_string())
    });
    assert_eq!(ignoring.wait().unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert!(value(&cluster.store_at(0), "count").is_none());
}

#[test]
fn a_cache_of_a_client_lists_its_range_again_after_a_compaction() {
    let cluster = open(3);
    let (client, connector) = moving_client(&cluster);
    let store = cluster.store_at(0);
    store.put("gone", "v").wait().unwrap();
    let cache = client.cache(..).wait().unwrap();
    connector.mute();
    store.delete("gone").wait().unwrap();
    store.put("k", "one").wait().unwrap();
    let last = store.put("k", "two").wait().unwrap().header.revision;
    store.compact(last).physical().wait().unwrap();
    for member in 0..3 {
        cluster.catch_up(member);
    }
    connector.cut();
    cache.wait_for(last).timeout(TIMEOUT).wait().unwrap();
    assert_eq!(cache.range(..).unwrap(), store.range(..).wait().unwrap().kvs);
}

#[test]
fn a_transaction_of_a_client_continues_after_its_revision_was_compacted() {
    let cluster = open(1);
    let client = cluster.connect(&[0], "worker", Access::all());
    let store = cluster.store_at(0);
    let first = client.header().unwrap().revision;
    let read = client.transact(async |tx| {
        if tx.revision() == first {
            let written = store.put("k", "v").await?.header.revision;
            store.compact(written).await?;
        }
        tx.get("k").await
    });
    let read = read.wait().unwrap();
    assert_eq!((read.attempts, read.value.unwrap()), (2, "v".into()));
}

#[test]
fn more_calls_than_a_link_carries_wait_in_the_client() {
    let cluster = open(1);
    let client = cluster.connect(&[0], "worker", Access::all());
    let calls = (0..700).map(|_| (client.put("k", "v"), client.get("k").serializable()));
    let calls: Vec<_> = calls.map(|(put, get)| (Started::new(put), Started::new(get))).collect();
    for (put, get) in calls {
        put.finish().unwrap();
        get.finish().unwrap();
    }
    assert_eq!(client.get("k").wait().unwrap().kv.unwrap().version(), 700);
}

/// A call that was polled once, and may have completed then.
pub(crate) struct Started<F: Future>(F, std::task::Poll<F::Output>);

impl<F: Future + Unpin> Started<F> {
    pub(crate) fn new(mut call: F) -> Self {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let first = std::pin::Pin::new(&mut call).poll(&mut context);
        Self(call, first)
    }

    pub(crate) fn finish(self) -> F::Output {
        if let std::task::Poll::Ready(output) = self.1 { output } else { block_on(self.0) }
    }
}

#[tokio::test]
async fn one_job_wakes_one_waiting_client_of_a_member() {
    // A long election timeout keeps a slow client from losing its turn.
    let single = open_with(1, |_, config| config.election_timeout(TIMEOUT));
    let entries = serve_waiting_clients(&single).await;
    assert!(entries <= 6, "{entries} entries for an enqueue, a claim and the ticks of the clock");
    // A follower can forward a write twice, so the entries say nothing here.
    serve_waiting_clients(&open(3)).await;
}

/// Gives a job to each of many waiting clients. Returns the number of log entries for the first.
async fn serve_waiting_clients(cluster: &LocalCluster) -> u64 {
    const CLIENTS: usize = 12;
    let members = cluster.running().len();
    let (sender, mut jobs) = tokio::sync::mpsc::unbounded_channel();
    for number in 0..CLIENTS {
        let client = cluster.connect(&[number % members], "w", Access::all());
        let sender = sender.clone();
        let session = client.session(TTL).await.unwrap();
        let claim = client.queue("q").claim().session(&session);
        tokio::spawn(async move { sender.send((claim.await.unwrap(), session)).unwrap() });
        tokio::task::yield_now().await;
        client.get("none").await.unwrap();
    }
    let entries = || cluster.hashes()[0].applied.get();
    let before = entries();
    cluster.store_at(0).queue("q").enqueue("job").await.unwrap();
    let mut held = vec![jobs.recv().await.unwrap()];
    assert_eq!(held[0].0.value(), b"job");
    let added = entries() - before;
    for _ in 1..CLIENTS {
        cluster.store_at(members - 1).queue("q").enqueue("more").await.unwrap();
    }
    for _ in 1..CLIENTS {
        held.push(tokio::time::timeout(TIMEOUT, jobs.recv()).await.unwrap().unwrap());
    }
    assert!(held[1..].iter().all(|(job, _)| job.value() == b"more"));
    added
}

#[test]
fn a_session_has_a_minimum_ttl_and_clients_share_the_leases_of_their_name() {
    let cluster = open(1);
    let access = || Access::none().read_write(KeyRange::prefix("jobs/"));
    let [a, same, other] = ["a", "a", "b"].map(|name| cluster.connect(&[0], name, access()));
    let session = a.session(Duration::ZERO).wait().unwrap();
    assert_eq!(session.ttl(), 6 * ELECTION_TIMEOUT);
    let lease = a.grant(TTL).wait().unwrap().id;
    assert!(other.leases().wait().unwrap().leases.is_empty());
    assert_eq!(other.revoke(lease).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
    same.revoke(lease).wait().unwrap();
}
