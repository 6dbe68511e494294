//! Clients that count under a lock, and clients that watch them. Any error fails the test.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate::watch::Watcher;
use quorate::{Compare, Op, Revision, Store};

use super::scenario::{INITIAL_MEMBERS, UpgradeScenario};
use super::{TIMEOUT, wait_until};

const WRITERS: usize = 3;

/// The number of writes of each writer between two steps of the test.
const WRITES_PER_STEP: u64 = 10;

/// The time between two writes, which keeps the load from taking all processors.
const PAUSE: Duration = Duration::from_millis(5);

const SESSION_TTL: Duration = Duration::from_secs(30);

pub(super) struct CheckedLoad {
    writers: Vec<WriterThread>,
}

struct WriterThread {
    progress: Arc<WriterProgress>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct WriterProgress {
    writes: AtomicU64,
    should_stop: AtomicBool,
}

impl CheckedLoad {
    /// Starts the writers, and waits until each has its session and its lock.
    pub(super) fn start(scenario: &UpgradeScenario) -> Self {
        let start = |number: usize| {
            let [writer, observer] = [(); 2].map(|()| scenario.connect(&INITIAL_MEMBERS));
            let progress = Arc::new(WriterProgress::default());
            let shared = Arc::clone(&progress);
            let thread = thread::spawn(move || count(number, &writer, &observer, &shared));
            WriterThread { progress, thread }
        };
        let load = Self { writers: (0..WRITERS).map(start).collect() };
        load.wait_for_progress();
        load
    }

    pub(super) fn wait_for_progress(&self) {
        for WriterThread { progress, thread } in &self.writers {
            let goal = progress.writes.load(Ordering::SeqCst) + WRITES_PER_STEP;
            wait_until(|| {
                assert!(!thread.is_finished(), "a writer has failed");
                progress.writes.load(Ordering::SeqCst) >= goal
            });
        }
    }

    pub(super) fn finish(self) {
        for WriterThread { progress, thread } in self.writers {
            progress.should_stop.store(true, Ordering::SeqCst);
            thread.join().unwrap();
        }
    }
}

/// Counts in one key. Its version equals its value only if each write is applied exactly once.
fn count(number: usize, writer: &Store, observer: &Store, progress: &WriterProgress) {
    let key = format!("counters/{number}");
    let session = writer.session(SESSION_TTL).wait().unwrap();
    let guard = writer.lock(format!("locks/{number}")).acquire().session(&session).wait().unwrap();
    let mut watcher = observer.watch(&key).from_revision(guard.token()).start().unwrap();
    let mut unseen = VecDeque::new();
    let mut writes = 0_u64;
    while !progress.should_stop.load(Ordering::SeqCst) {
        let value = (writes + 1).to_string();
        let revision = if writes.is_multiple_of(2) {
            writer.put(&key, value).wait().unwrap().header.revision
        } else {
            let txn = writer.txn().when(Compare::version(&key).equals(writes));
            let txn = txn.when(Compare::exists(guard.key())).then(Op::put(&key, value));
            let response = txn.wait().unwrap();
            assert!(response.succeeded(), "{key} has another version, or its lock is gone");
            response.header.revision
        };
        writes += 1;
        unseen.push_back((writes, revision));
        // Each step must include a renewal, and the automatic renewals are too rare for that.
        if writes.is_multiple_of(WRITES_PER_STEP) {
            writer.keep_alive(session.lease()).wait().unwrap();
        }
        assert!(!session.is_lost() && !guard.is_lost(), "{key} has lost its session or its lock");
        progress.writes.store(writes, Ordering::SeqCst);
        thread::park_timeout(PAUSE);
        check_events(&mut watcher, &mut unseen);
    }
    wait_until(|| {
        check_events(&mut watcher, &mut unseen);
        unseen.is_empty()
    });
    assert_eq!(observer.get(&key).wait().unwrap().kv.unwrap().version(), writes);
    assert!(guard.release().wait().unwrap(), "{key} has lost its lock");
    session.close().wait().unwrap();
    for client in [writer, observer] {
        client.disconnect().timeout(TIMEOUT).wait().unwrap();
    }
}

/// Checks that the next events are the oldest of the `unseen` values, with their revisions.
fn check_events(watcher: &mut Watcher, unseen: &mut VecDeque<(u64, Revision)>) {
    let Some(batch) = watcher.next_timeout(PAUSE).unwrap() else { return };
    for event in batch.events() {
        assert_eq!(Some((event.kv().version(), event.revision())), unseen.pop_front());
        assert_eq!(event.kv().value_str().unwrap(), event.kv().version().to_string());
    }
}
