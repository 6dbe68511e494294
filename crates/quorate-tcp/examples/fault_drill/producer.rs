//! Adds jobs of all kinds to the queues, on a thread that blocks.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use quorate::{Op, Store};

use crate::ledger::{AddedJob, ReportedOutcome};
use crate::ordering::{OBJECTS, coalesces};
use crate::service::{Chore, ObjectChange, SECOND, jobs, syncs};

/// The pause between two jobs.
const JOB_INTERVAL: Duration = Duration::from_millis(25);

pub(crate) struct JobProducer {
    /// The thread ends when this is dropped.
    stop: Sender<()>,
    thread: JoinHandle<BTreeMap<String, AddedJob>>,
}

impl JobProducer {
    pub(crate) fn start(store: Store) -> Self {
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            let mut added = BTreeMap::new();
            while stopped.recv_timeout(JOB_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let (chore, delay) = match added.len() % 50 {
                    0 => (None, Duration::ZERO),
                    1 => (Some(Chore::Hanging), Duration::ZERO),
                    2..7 => (Some(Chore::Flaky), Duration::ZERO),
                    7..12 => (Some(Chore::Good), 2 * SECOND),
                    _ => (Some(Chore::Good), Duration::ZERO),
                };
                let id = format!("job/{}", added.len());
                added.insert(id.clone(), add_job(&store, &id, chore, delay));
                change_object(&store, added.len());
            }
            added
        });
        Self { stop, thread }
    }

    /// Returns the jobs by their ids.
    pub(crate) fn stop(self) -> BTreeMap<String, AddedJob> {
        drop(self.stop);
        self.thread.join().expect("the producer has panicked")
    }
}

/// Records a change of an object, and enqueues its sync in the same transaction.
fn change_object(store: &Store, number: usize) {
    // An object changes three times in a row, faster than a worker syncs it.
    let object = number / 3 % OBJECTS;
    let sync = syncs(store).enqueue(ObjectChange { object, number });
    let sync = sync.ordering_key(object.to_string());
    let sync = if coalesces(object) { sync.coalesce() } else { sync };
    // The producer has no claim, so its token is 0.
    let change = Op::put(format!("changes/{object}/{number}"), format!("0 {number}"));
    // The check reads from the store which changes have committed, and in which order.
    let _ = store.txn().then(change).then(sync).wait();
}

/// Enqueues a job. Without a chore, no worker can decode it.
pub(crate) fn add_job(store: &Store, id: &str, chore: Option<Chore>, delay: Duration) -> AddedJob {
    let jobs = jobs(store);
    let not_before = Instant::now() + delay;
    let job = chore.map_or_else(|| jobs.untyped().enqueue("no chore"), |chore| jobs.enqueue(chore));
    let added = job.id(id).delay(delay).wait().map(|response| response.header);
    AddedJob { chore, not_before, outcome: ReportedOutcome::of(&added) }
}
