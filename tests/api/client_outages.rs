//! Clients that no member serves: for a while, or because the members refuse them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_executor::block_on;
use parking_lot::Mutex;
use quorate::client::{ClientServer, ConnectionState, Connector, Link, LocalConnector, connect};
use quorate::internals::disk::MemoryDisk;
use quorate::{Access, Error, ErrorKind, LocalCluster, Store, WriteOutcome};

use super::closing::begin;
use super::cluster::{ClusterChecks, TIMEOUT, assert_says, hasty, open, open_with, value};
use super::log_events::{has_warned, record};

/// Returns the member's end of a new link.
type Accept = Box<dyn Fn() -> Link + Send>;

fn accept_at(cluster: &LocalCluster) -> Accept {
    let server = cluster.at(0).client_server();
    Box::new(move || server.accept("worker", Access::all()))
}

/// Connects a client, and returns it with a function that moves it to another server.
fn switchable_client(cluster: &LocalCluster) -> (Store, impl Fn(Accept) + use<>) {
    let current = Arc::new(Mutex::new(accept_at(cluster)));
    let used = Arc::clone(&current);
    let connector = LocalConnector::new(move || used.lock()());
    let client = connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();
    (client, move |accept| {
        *current.lock() = accept;
        connector.cut();
    })
}

/// A connector that names a token.
struct TokenConnector(&'static str, LocalConnector);

impl Connector for TokenConnector {
    fn open(&self, link: Link) {
        self.1.open(link);
    }

    fn cluster_token(&self) -> &str {
        self.0
    }
}

/// CFG-13
#[test]
fn a_client_skips_the_members_with_another_token() {
    let clusters = [
        open_with(1, |_, config| config.cluster_token("staging")),
        open_with(1, |_, config| config.cluster_token("production")),
    ];
    let connect_to = |token| {
        let servers = clusters.each_ref().map(|cluster| cluster.at(0).client_server());
        let turns = Mutex::new(servers.into_iter().cycle());
        let accept = move || turns.lock().next().unwrap().accept("worker", Access::all());
        connect(TokenConnector(token, LocalConnector::new(accept)))
    };
    let client = connect_to("production").timeout(TIMEOUT).wait().unwrap();
    client.put("k", "v").wait().unwrap();
    assert!(value(&clusters[1].store_at(0), "k").is_some());

    // On a busy machine, a short timeout can pass before any member has answered.
    let mut timeout = Duration::from_millis(250);
    loop {
        let error = connect_to("other").timeout(timeout).wait().unwrap_err();
        if error.to_string().contains("has the cluster_token") {
            return;
        }
        assert!(timeout < TIMEOUT, "{error}");
        timeout *= 2;
    }
}

/// ERR-35
#[test]
fn a_refused_client_fails_its_waiting_calls_and_works_again_later() {
    record();
    let [cluster, other] = [(); 2].map(|()| open_with(1, |_, config| hasty(config)));
    let unknown_name: Accept = Box::new(|| ClientServer::refuse("its name is unknown"));
    for (refuse, reason) in [(unknown_name, "name is unknown"), (accept_at(&other), "replaced")] {
        let (client, switch) = switchable_client(&cluster);
        let cache = client.cache("k").wait().unwrap();
        let mut watcher = client.watch("k").start().unwrap();
        let session = client.session(TIMEOUT * 10).wait().unwrap();
        let claim = begin(client.queue("jobs").claim().session(&session));
        // A member that is gone does not refuse, so the put waits however late it begins.
        let gone = accept_at(&open(1));
        switch(gone);
        cluster.wait_until("the outage", || cache.stale_since().is_some());
        let put = begin(client.put("lost", "").timeout(TIMEOUT * 10));
        switch(refuse);
        let errors = [
            block_on(claim).map(drop).unwrap_err(),
            block_on(put).map(drop).unwrap_err(),
            Error::from(watcher.next().wait().unwrap().unwrap_err()),
            client.get("k").wait().unwrap_err(),
            client.watch("k").start().unwrap_err(),
            cache.get("k").unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::Refused, "{error:?}");
            assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
            assert_says(&error, reason);
        }
        assert!(matches!(client.connection_state(), ConnectionState::Refused { .. }));
        let warning = ["the members refuse the client", reason];
        cluster.wait_until("the warning", || has_warned(&cluster.at(0), &warning));

        let written = cluster.store_at(0).put("k", reason).wait().unwrap().header.revision;
        switch(accept_at(&cluster));
        cluster.wait_until("the return", || cache.stale_since().is_none());
        assert!(cache.revision().unwrap() >= written);
        assert_eq!(cache.get("k").unwrap().unwrap().value(), reason.as_bytes());
        assert_eq!(value(&client, "lost"), None);
    }
}

#[test]
fn a_cache_without_a_quorum_keeps_its_data_and_tells_since_when() {
    record();
    let begun = Instant::now();
    let cluster = open_with(2, |_, config| hasty(config));
    let stores = [cluster.store_at(0), cluster.connect(&[0], "worker", Access::all())];
    stores[1].put("k", "v").wait().unwrap();
    let caches = stores.each_ref().map(|store| store.cache("k").wait().unwrap());
    cluster.crash(1).wait().unwrap();
    for (store, cache) in stores.iter().zip(&caches) {
        cluster.wait_until("the outage", || cache.stale_since().is_some_and(|at| at > begun));
        cluster.wait_until("the reason", || {
            matches!(store.connection_state(), ConnectionState::Reconnecting { .. })
        });
        assert_eq!(cache.len().unwrap(), 1);
    }
    let warning = ["no member serves the client"];
    cluster.wait_until("the warning", || has_warned(&cluster.at(0), &warning));
    cluster.start(1).wait().unwrap();
    cluster.wait_until("the return", || caches.iter().all(|cache| cache.stale_since().is_none()));
}

#[test]
fn a_cache_is_stale_while_the_disk_of_its_member_takes_no_entries() {
    let disks = [(); 3].map(|()| MemoryDisk::new());
    let full = disks[2].clone();
    let cluster = open_with(3, move |member, config| {
        config.vfs(Arc::new(disks[member].clone())).segment_bytes(64 << 10)
    });
    let store = cluster.store_at(2);
    let cache = cluster.store_at(2).cache("k").wait().unwrap();
    full.set_capacity(Some(0));
    cluster.wait_until("the outage", || {
        // The put only has to reach the full disk, and may fail.
        let _ = cluster.store_at(0).put("k", vec![7; 10_000]).wait();
        matches!(store.connection_state(),
            ConnectionState::Reconnecting { reason, .. } if reason.contains("is full"))
            && cache.stale_since().is_some()
    });
    full.set_capacity(None);
    cluster.wait_until("the return", || cache.stale_since().is_none());
}

/// Hands each new link to the test.
struct ManualConnector(mpsc::Sender<Link>);

impl Connector for ManualConnector {
    fn open(&self, link: Link) {
        // This fails only after the end of the test.
        let _ = self.0.send(link);
    }
}

/// Carries the bytes of a link until `call` completes.
fn carry_until<T>(
    client: &mut Link,
    member: &mut Link,
    mut call: impl Future<Output = T> + Unpin,
) -> T {
    block_on(poll_fn(|context| {
        while let Poll::Ready(bytes) = client.poll_output(context) {
            member.receive(&bytes.unwrap());
        }
        while let Poll::Ready(bytes) = member.poll_output(context) {
            client.receive(&bytes.unwrap());
        }
        Pin::new(&mut call).poll(context)
    }))
}

/// LSE-31. If the client closed its socket, a reset could overtake a delayed goodbye.
#[test]
fn a_client_that_moves_lets_its_member_end_the_link() {
    let cluster = open_with(1, |_, config| config.election_timeout(Duration::from_secs(2)));
    let (sender, links) = mpsc::channel();
    let connecting = begin(connect(ManualConnector(sender)));
    let mut client = links.recv_timeout(TIMEOUT).unwrap();
    let mut member = accept_at(&cluster)();
    let store = carry_until(&mut client, &mut member, connecting).unwrap();
    let opening = store.session(TIMEOUT).end_on_crash();
    let _session = carry_until(&mut client, &mut member, opening).unwrap();

    let _next = links.recv_timeout(TIMEOUT).unwrap();
    let context = &mut Context::from_waker(Waker::noop());
    let Poll::Ready(Some(goodbye)) = client.poll_output(context) else { panic!("no goodbye") };
    assert!(client.poll_output(context).is_pending() && client.poll_closed(context).is_pending());
    member.receive(&goodbye);
    assert_eq!(member.poll_output(context), Poll::Ready(None));
}
