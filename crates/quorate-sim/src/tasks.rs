//! The tasks of a simulation: futures that are polled one at a time, in the order of their wakeups.

use async_task::{Builder, Runnable, Task};
use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;
use slab::Slab;

/// All tasks that have not ended. The metadata of a task is its key in `live`.
pub struct Tasks {
    live: Mutex<Slab<Task<(), usize>>>,
    wake: Sender<Runnable<usize>>,
    /// The queue of tasks to poll.
    woken: Receiver<Runnable<usize>>,
}

impl Default for Tasks {
    fn default() -> Self {
        let (wake, woken) = crossbeam_channel::unbounded();
        Self { live: Mutex::default(), wake, woken }
    }
}

impl Tasks {
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let wake = self.wake.clone();
        let schedule = move |runnable| {
            // This fails only after the simulation has ended, and then drops the future.
            let _ = wake.send(runnable);
        };
        let mut live = self.live.lock();
        let builder = Builder::new().metadata(live.vacant_key());
        let (runnable, task) = builder.spawn(|_| future, schedule);
        live.insert(task);
        runnable.schedule();
    }

    /// Polls the first task in the queue. Returns false if the queue is empty.
    pub(super) fn poll_one(&self) -> bool {
        let Ok(runnable) = self.woken.try_recv() else { return false };
        let key = *runnable.metadata();
        // Do not hold the lock while polling: the task may spawn another task.
        runnable.run();
        let mut live = self.live.lock();
        if live.get(key).is_some_and(Task::is_finished) {
            drop(live.remove(key));
        }
        true
    }

    /// Returns whether no task is in the queue.
    pub(super) fn is_idle(&self) -> bool {
        self.woken.is_empty()
    }

    /// Returns the number of tasks that have not ended.
    pub(super) fn live(&self) -> usize {
        self.live.lock().len()
    }

    /// Drops all tasks. The tasks that their destructors spawn remain.
    pub fn clear(&self) {
        // Cancelling a task queues it, and taking it from the queue drops its future.
        self.live.lock().clear();
        let cancelled = Vec::from_iter(self.woken.try_iter());
        drop(cancelled);
    }
}
