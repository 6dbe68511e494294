//! The threads that read values from the disk. They start when the first value must be read.
//!
//! The node thread owns these threads, and ends after them. The data directory therefore stays
//! locked while they run.
//!
//! If the process is at its limit of threads, the snapshot thread reads the values between its
//! other jobs. Each read then causes another attempt to start the readers.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::shared::{NodeShared, panic_error};
use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::sync::channel::{self, Receiver, Sender};
use crate::base::sync::{Unparker, spawn_scoped, thread};
use crate::cluster::io::{Output, ValueRead};
use crate::cluster::replication::MAX_VALUE_READS;

const THREAD_NAME: &str = "quorate-values";

/// The queue of value reads that wait for a reader thread. A thread that receives `None` ends.
pub(super) struct ValueReadQueue {
    sender: Sender<Option<Box<ValueRead>>>,
    receiver: Receiver<Option<Box<ValueRead>>>,
    /// Whether a read was queued. Once this is true, the node thread starts the reader threads. It
    /// resets the flag if that fails.
    is_used: AtomicBool,
}

impl Default for ValueReadQueue {
    fn default() -> Self {
        // The core has at most `MAX_VALUE_READS` reads in progress. The other half of the queue
        // is for the `None` that ends each thread.
        let (sender, receiver) = channel::bounded(2 * MAX_VALUE_READS);
        Self { sender, receiver, is_used: AtomicBool::new(false) }
    }
}

impl ValueReadQueue {
    pub(super) fn push(&self, read: Box<ValueRead>, node_thread: &Unparker) {
        let queued = self.sender.try_send(Some(read));
        assert!(queued.is_ok(), "the replica limits its reads");
        if !self.is_used.swap(true, Ordering::SeqCst) {
            node_thread.unpark();
        }
    }
}

/// Lets the node thread start the reader threads. Dropping this value tells them to end.
pub(super) struct ValueReaders<'scope, 'env> {
    scope: &'scope thread::Scope<'scope, 'env>,
    shared: &'env NodeShared,
    started: usize,
    has_warned: bool,
}

impl ValueReaders<'_, '_> {
    /// Calls `run`, the body of the node thread, and then joins the reader threads that `run`
    /// started.
    #[expect(clippy::disallowed_methods, reason = "the threads end before the node thread")]
    pub(super) fn beside(shared: &NodeShared, run: impl FnOnce(&mut ValueReaders<'_, '_>)) {
        thread::scope(|scope| {
            run(&mut ValueReaders { scope, shared, started: 0, has_warned: false });
        });
    }

    pub(super) fn start_if_needed(&mut self) {
        let shared = self.shared;
        while self.started < MAX_VALUE_READS && shared.value_reads.is_used.load(Ordering::SeqCst) {
            if let Err(error) = spawn_scoped(self.scope, THREAD_NAME, move || read_values(shared)) {
                self.on_refusal(error);
                return;
            }
            self.started += 1;
        }
    }

    /// Continues with the threads that exist, after the operating system has refused another one.
    fn on_refusal(&mut self, error: io::Error) {
        let shared = self.shared;
        // Reset the flag before emptying the queue, so that a later read wakes this thread again.
        shared.value_reads.is_used.store(false, Ordering::SeqCst);
        while self.started == 0
            && let Ok(Some(read)) = shared.value_reads.receiver.recv_timeout(Duration::ZERO)
        {
            if let Err(error) = shared.queue_snapshot_job(Output::ReadValues(read)) {
                shared.halt(error);
            }
        }
        if !self.has_warned {
            self.has_warned = true;
            let cluster = shared.ids.cluster();
            let member = String::from(&*shared.name);
            log_event(move || {
                tracing::warn!(
                    %cluster, member, error = %Escaped(&error),
                    "cannot start a thread that reads values"
                );
            });
        }
    }
}

impl Drop for ValueReaders<'_, '_> {
    fn drop(&mut self) {
        for _ in 0..self.started {
            // This cannot fail: the queue's capacity includes one `None` for each reader thread.
            let _ = self.shared.value_reads.sender.try_send(None);
        }
    }
}

fn read_values(shared: &NodeShared) {
    let run = || {
        while let Ok(Some(read)) = shared.value_reads.receiver.recv() {
            if !shared.has_ended() {
                shared.mailbox.push_report(read.run());
                shared.run_event_loop();
            }
        }
    };
    if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
        shared.halt(panic_error(THREAD_NAME, &*panic));
    }
}
