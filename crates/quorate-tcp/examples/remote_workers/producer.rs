//! Adds jobs to the queue, on a thread that blocks.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate::Store;

use crate::ledger::ReportedOutcome;
use crate::worker::outcome;

/// The pause between two jobs.
const JOB_INTERVAL: Duration = Duration::from_millis(25);

pub(crate) struct JobProducer {
    /// The thread ends when this is dropped.
    stop: Sender<()>,
    thread: JoinHandle<Vec<ReportedOutcome>>,
}

impl JobProducer {
    pub(crate) fn start(store: &Store) -> Self {
        let (queue, (stop, stopped)) = (store.scoped("work/jobs").queue("q"), channel());
        let thread = thread::spawn(move || {
            let mut jobs = Vec::new();
            while stopped.recv_timeout(JOB_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let added = queue.enqueue(jobs.len().to_string()).wait();
                let text = outcome(added.as_ref().map(|it| it.header.revision.get()));
                jobs.push(ReportedOutcome::parse(&text));
            }
            jobs
        });
        Self { stop, thread }
    }

    /// Returns the outcome of adding each job. The number of a job is its position.
    pub(crate) fn stop(self) -> Vec<ReportedOutcome> {
        drop(self.stop);
        self.thread.join().expect("the producer has panicked")
    }
}
