//! Calls while the disk or the transport hangs.

use std::sync::Arc;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use quorate::{Error, ErrorKind, Inbox, Lane, LocalEndpoint, Node, NodeId, Peer, Transport};

use super::cluster::{ClusterChecks, TIMEOUT, open_with, prepare, value, wait_for_bootstrap};
use super::faults::FaultyDisk;

/// The timeout of calls that cannot succeed.
const SHORT_TIMEOUT: Duration = Duration::from_millis(20);

/// The time limit for a call. Calls return within 50 ms after their timeout on an idle machine.
const MAX_DURATION: Duration = Duration::from_secs(10);

/// Fails if `calls` does not return within [`MAX_DURATION`]. `unblock` then lets it return.
fn assert_returns(unblock: impl FnOnce(), calls: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let (done, all_done) = mpsc::channel();
        scope.spawn(move || {
            calls();
            done.send(()).unwrap();
        });
        let result = all_done.recv_timeout(MAX_DURATION);
        if result.is_err() {
            unblock();
        }
        result.expect("a call hangs or has failed");
    });
}

fn assert_times_out<T>(call: impl FnOnce() -> Result<T, Error>) {
    let start = Instant::now();
    let error = call().err().expect("the call cannot succeed");
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error:?}");
    assert!(start.elapsed() >= SHORT_TIMEOUT);
}

/// The thread of a call with a timeout never waits for the disk.
#[test]
fn a_call_returns_by_its_timeout_while_the_disk_hangs() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| config.vfs(disk.clone()));
    let store = cluster.store_at(0);
    let session = store.session(TIMEOUT).wait().unwrap();
    let guard = store.lock("held").acquire().session(&session).wait().unwrap();
    store.queue("q").enqueue("job").wait().unwrap();
    faults.block_syncs();
    assert_returns(
        || faults.unblock_syncs(),
        || {
            // No other thread writes the log now, so a call without a timeout would write it on
            // this thread, and wait for the disk.
            assert_times_out(|| store.put("k", "v").timeout(SHORT_TIMEOUT).wait());
            faults.wait_for_a_sync();
            assert_times_out(|| store.session(TIMEOUT).timeout(SHORT_TIMEOUT).wait());
            assert_times_out(|| {
                store.transact(async |tx| tx.put("k", "w")).timeout(SHORT_TIMEOUT).wait()
            });
            assert_times_out(|| guard.release().timeout(SHORT_TIMEOUT).wait());
            assert_times_out(|| {
                store.lock("l").acquire().session(&session).timeout(SHORT_TIMEOUT).wait()
            });
            assert_times_out(|| {
                store.queue("q").claim().session(&session).timeout(SHORT_TIMEOUT).wait()
            });
            assert_eq!(cluster.at(0).status().halted, None);
            assert_times_out(|| cluster.at(0).close(SHORT_TIMEOUT).wait());
        },
    );
    faults.unblock_syncs();
}

/// A faulty transport, whose `send` can block.
struct BlockingTransport {
    endpoint: LocalEndpoint,
    gate: Arc<Gate>,
}

#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    is_closed: bool,
    is_blocking: bool,
}

impl Gate {
    fn close(&self) {
        self.state.lock().is_closed = true;
    }

    fn open(&self) {
        self.state.lock().is_closed = false;
        self.changed.notify_all();
    }

    fn pass(&self) {
        let mut state = self.state.lock();
        while state.is_closed {
            state.is_blocking = true;
            self.changed.notify_all();
            self.changed.wait(&mut state);
        }
    }

    fn wait_for_a_send(&self) {
        let mut state = self.state.lock();
        while !state.is_blocking {
            assert!(!self.changed.wait_for(&mut state, TIMEOUT).timed_out());
        }
    }
}

impl Transport for BlockingTransport {
    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        self.gate.pass();
        self.endpoint.send(to, lane, envelope);
    }

    fn send_to(&self, address: &str, message: Bytes) {
        self.endpoint.send_to(address, message);
    }

    fn start(&self, inbox: Inbox) {
        self.endpoint.start(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        self.endpoint.members_changed(peers);
    }
}

#[test]
fn only_messages_wait_for_a_transport_that_blocks() {
    let cluster = prepare(3, |_, config| config);
    cluster.start(0).wait().unwrap();
    cluster.start(1).wait().unwrap();
    let gate = Arc::new(Gate::default());
    let endpoint = cluster.network().endpoint();
    let transport = BlockingTransport { endpoint, gate: Arc::clone(&gate) };
    cluster.insert(2, Node::open(cluster.config(2), transport).wait().unwrap()).unwrap();
    wait_for_bootstrap(&cluster);
    let store = cluster.store_at(2);
    store.put("k", "v").wait().unwrap();

    gate.close();
    thread::scope(|scope| {
        let read = scope.spawn(|| value(&store, "k"));
        gate.wait_for_a_send();
        assert_returns(
            || gate.open(),
            || {
                let node = cluster.at(2);
                assert_eq!(node.status().halted, None);
                assert_eq!(node.hash().wait().unwrap().revision, node.status().store.revision);
                assert_eq!(node.backup(cluster.path("backup")).wait().unwrap().keys, 1);
                assert!(store.get("k").serializable().wait().unwrap().kv.is_some());
                assert_times_out(|| store.put("k", "w").timeout(SHORT_TIMEOUT).wait());
            },
        );
        gate.open();
        assert!(read.join().unwrap().is_some());
    });
    cluster.assert_equal_hashes();
}
