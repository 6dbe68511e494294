//! Opening and closing nodes, pending calls, and overload.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::internals::repetitions;
use quorate::{ErrorKind, Inbox, Lane, Node, NodeId, Peer, Transport, WriteOutcome};

use super::cluster::{ClusterChecks, SOON, TIMEOUT, open, open_without_quorum, prepare, value};
use super::halting::{open_with_faulty_disks, poll};

/// A closed node leaves no lock and no unneeded files, so it can be reopened at once.
#[test]
fn opens_and_closes_many_times() {
    let rounds = repetitions(200_u64).max(10) * 5;
    let cluster = prepare(1, move |_, config| {
        config
            .heartbeat_interval(Duration::from_millis(2))
            .election_timeout(Duration::from_millis(10))
            .segment_bytes(64 << 10)
            .snapshot_count(rounds / 10)
            .max_snapshots(2)
    });
    for round in 1..=rounds {
        cluster.start(0).wait().unwrap();
        // Only every fifth round writes, so that other rounds end before there is a leader.
        if round % 5 == 0 {
            cluster.store_at(0).put("round", round.to_string()).wait().unwrap();
        }
        cluster.stop(0).wait().unwrap();
    }
    cluster.start(0).wait().unwrap();
    let read = cluster.store_at(0).get("round").wait().unwrap();
    let kv = read.kv.unwrap();
    assert_eq!((kv.value(), kv.version()), (rounds.to_string().as_bytes(), rounds / 5));
    // Each round starts a new segment, and snapshots allow the node to delete old ones. On a busy
    // machine, each close can cancel the snapshot of its round.
    cluster.wait_until("the old files are deleted", || {
        cluster.store_at(0).put("later", "").wait().unwrap();
        let disk = cluster.at(0).status().disk;
        disk.snapshots <= 2 && disk.segments < rounds / 2
    });
}

/// `ERR-33`
#[test]
fn calls_fail_after_the_node_is_closed() {
    let cluster = open(1);
    let store = cluster.store_at(0);
    store.put("k", "v").wait().unwrap();
    cluster.stop(0).wait().unwrap();
    let error = store.put("k", "w").wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
    assert_eq!(store.get("k").wait().unwrap_err().kind(), ErrorKind::Closed);
    cluster.start(0).wait().unwrap();
    assert_eq!(value(&cluster.store_at(0), "k").as_deref(), Some(&b"v"[..]));
}

/// Much longer than a test takes, so that only a revoked lease lets others continue.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// `LSE-28`: closing a node revokes the leases of its sessions at once. The lease of a session
/// remains if `Session::orphan` was called.
#[test]
fn closing_a_node_passes_on_what_its_sessions_hold() {
    let cluster = open(3);
    for closes_leader in [true, false] {
        let member = if closes_leader { cluster.leader() } else { cluster.roles()[1] };
        let store = cluster.store_at(member);
        let next = cluster.store_at((member + 1) % 3);
        let plain = store.session(LONG_TTL).wait().unwrap();
        // A close leaves any other session with a guard to expire (REC-81).
        let session = store.session(LONG_TTL).end_on_crash().wait().unwrap();
        let guard = store.lock("l").acquire().session(&session).wait().unwrap();
        let leadership = store.election("e").campaign("old").session(&session).wait().unwrap();
        store.queue("q").enqueue("job").wait().unwrap();
        let claimed = store.queue("q").claim().session(&session).wait().unwrap();
        let orphan = store.session(LONG_TTL).wait().unwrap();
        let orphaned_lease = orphan.lease();
        orphan.orphan();

        cluster.stop(member).wait().unwrap();
        assert!(session.is_lost() && guard.is_lost() && leadership.is_lost());
        assert!(claimed.is_lost());
        let heir = next.session(LONG_TTL).wait().unwrap();
        drop(next.lock("l").acquire().session(&heir).timeout(TIMEOUT).wait().unwrap());
        drop(next.election("e").campaign("new").session(&heir).timeout(TIMEOUT).wait().unwrap());
        next.queue("q")
            .claim()
            .session(&heir)
            .timeout(TIMEOUT)
            .wait()
            .unwrap()
            .ack()
            .wait()
            .unwrap();
        assert!(next.time_to_live(plain.lease()).wait().unwrap().granted.is_none());
        let left = next.time_to_live(orphaned_lease).wait().unwrap();
        assert!(left.granted.is_some(), "the orphaned lease was revoked");
        next.revoke(orphaned_lease).wait().unwrap();
        heir.close().wait().unwrap();
        cluster.start(member).wait().unwrap();
    }
}

/// LSE-28: The leader cannot write its log, so the next leader revokes the leases.
#[test]
fn a_leader_with_a_hanging_disk_passes_on_its_locks() {
    let (cluster, disks) = open_with_faulty_disks();
    let leader = cluster.leader();
    let store = cluster.store_at(leader);
    let next = cluster.store_at((leader + 1) % 3);
    let guard = store.lock("l").acquire().ttl(LONG_TTL).end_on_crash().wait().unwrap();
    disks[leader].block_syncs();
    std::thread::scope(|scope| {
        let closing = scope.spawn(|| cluster.stop(leader).wait());
        let heir = next.session(LONG_TTL).wait().unwrap();
        let acquired = next.lock("l").acquire().session(&heir).timeout(TIMEOUT).wait();
        let is_lost = guard.is_lost();
        let is_closed = closing.is_finished();
        disks[leader].unblock_syncs();
        assert!(acquired.is_ok() && is_lost && !is_closed, "{acquired:?} {is_lost} {is_closed}");
    });
}

/// Without a quorum, calls stay pending until the node is closed, and then fail.
#[test]
fn close_ends_every_pending_call() {
    let cluster = open_without_quorum(|_, config| config);
    let store = cluster.store_at(0);
    let mut puts: Vec<_> = (0..100).map(|call| store.put(format!("k/{call}"), "v")).collect();
    assert!(puts.iter_mut().all(|put| poll(put).is_pending()));
    let blocked = std::thread::spawn({
        let store = store.clone();
        move || store.get("k").wait()
    });
    assert_eq!(cluster.at(0).status().store.revision.get(), 1);
    cluster.stop(0).wait().unwrap();
    for put in &mut puts {
        let Poll::Ready(Err(error)) = poll(put) else { panic!("the call is still pending") };
        assert_eq!(error.kind(), ErrorKind::Closed, "{error:?}");
    }
    assert_eq!(blocked.join().unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn the_status_counts_writes_that_time_out_and_not_those_that_the_store_rejects() {
    let cluster = open(2);
    let store = cluster.store_at(0);
    assert_eq!(
        store.put("k", "v").ignore_lease().wait().unwrap_err().kind(),
        ErrorKind::KeyNotFound
    );
    assert_eq!(cluster.at(0).status().traffic.failed_writes, 0);
    cluster.stop(1).wait().unwrap();
    // A blocking call could give up before the node does.
    let put = store.put("k", "v").timeout(SOON);
    assert_eq!(futures_executor::block_on(put).unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(cluster.at(0).status().traffic.failed_writes, 1);
}

/// `SEL-11`, `ERR-12`
#[test]
fn a_full_mailbox_rejects_new_requests() {
    let cluster = open_without_quorum(|_, config| config.max_pending_requests(16));
    let store = cluster.store_at(0);
    let mut puts: Vec<_> = (0..16).map(|call| store.put(format!("k/{call}"), "v")).collect();
    assert!(puts.iter_mut().all(|put| poll(put).is_pending()));
    let error = store.put("one more", "v").wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Overloaded, "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
    assert_eq!(store.get("k").wait().unwrap_err().kind(), ErrorKind::Overloaded);

    // With a quorum, the pending calls complete, and new ones are accepted.
    cluster.start(1).wait().unwrap();
    cluster.start(2).wait().unwrap();
    for put in puts {
        futures_executor::block_on(put).unwrap();
    }
    assert_eq!(value(&store, "one more"), None);
    store.put("one more", "v").timeout(TIMEOUT).wait().unwrap();
    assert_eq!(store.range(..).count_only().wait().unwrap().count, 17);
}

/// A transport that records the order of its calls.
struct CallRecorder(Arc<Mutex<Vec<&'static str>>>);

impl Transport for CallRecorder {
    fn start(&self, _: Inbox) {
        self.0.lock().push("start");
    }

    fn members_changed(&self, _: &[Peer]) {
        self.0.lock().push("members_changed");
    }

    fn send(&self, _: NodeId, _: Lane, _: Bytes) {
        self.0.lock().push("send");
    }

    fn send_to(&self, _: &str, _: Bytes) {
        self.0.lock().push("send");
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        self.0.lock().push("drop");
    }
}

#[test]
fn the_node_starts_and_drops_its_transport() {
    let cluster = open_without_quorum(|_, config| config);
    // The first member greets the others, and the second one has no data and asks its seeds.
    cluster.stop(0).wait().unwrap();
    cluster.wipe(1).wait().unwrap();
    for member in [0, 1] {
        let calls = Arc::new(Mutex::new(Vec::new()));
        cluster
            .insert(
                member,
                Node::open(cluster.config(member), CallRecorder(Arc::clone(&calls)))
                    .wait()
                    .unwrap(),
            )
            .unwrap();
        while !calls.lock().contains(&"send") {
            let read = cluster.store_at(member).get("k").timeout(Duration::from_millis(10)).wait();
            assert_eq!(read.unwrap_err().kind(), ErrorKind::Timeout);
        }
        cluster.stop(member).wait().unwrap();
        let mut calls = std::mem::take(&mut *calls.lock());
        calls.dedup();
        assert_eq!(calls, ["start", "members_changed", "send", "drop"]);
    }
}
