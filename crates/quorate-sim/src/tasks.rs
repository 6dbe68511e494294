//! The tasks of a simulation: futures that are polled one at a time, in the order of their wakeups.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

/// A future, and the waker that puts it into the run queue.
struct SimTask {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    waker: Waker,
}

/// All tasks that have not ended.
#[derive(Default)]
pub(super) struct Tasks {
    slots: Mutex<TaskSlots>,
    woken: Arc<RunQueue>,
}

#[derive(Default)]
struct TaskSlots {
    /// The tasks by id. A slot is `None` while its task is being polled and after the task ends.
    tasks: Vec<Option<SimTask>>,
    /// The ids of ended tasks, which new tasks reuse.
    free: Vec<usize>,
}

/// The queue of tasks to poll.
#[derive(Default)]
struct RunQueue {
    queue: Mutex<VecDeque<usize>>,
    /// The length of the queue, which can be read without the lock.
    len: AtomicUsize,
}

impl RunQueue {
    fn push(&self, task: usize) {
        let mut queue = self.queue.lock();
        if !queue.contains(&task) {
            queue.push_back(task);
            self.len.store(queue.len(), Ordering::Relaxed);
        }
    }

    fn pop(&self) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        let mut queue = self.queue.lock();
        let first = queue.pop_front();
        self.len.store(queue.len(), Ordering::Relaxed);
        first
    }

    fn is_empty(&self) -> bool {
        self.len.load(Ordering::Relaxed) == 0
    }
}

struct TaskWaker {
    task: usize,
    woken: Arc<RunQueue>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.push(self.task);
    }
}

impl Tasks {
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let mut slots = self.slots.lock();
        let task = slots.free.pop().unwrap_or(slots.tasks.len());
        let waker = Waker::from(Arc::new(TaskWaker { task, woken: Arc::clone(&self.woken) }));
        let entry = SimTask { future: Box::pin(future), waker };
        match slots.tasks.get_mut(task) {
            Some(slot) => *slot = Some(entry),
            None => slots.tasks.push(Some(entry)),
        }
        self.woken.push(task);
    }

    /// Polls the first task in the queue. Returns false if the queue is empty.
    pub(super) fn poll_one(&self) -> bool {
        let Some(position) = self.woken.pop() else { return false };
        // Do not hold the lock while polling: the task may spawn another task.
        let taken = self.slots.lock().tasks.get_mut(position).and_then(Option::take);
        let Some(mut task) = taken else { return true };
        let ended = task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready();
        if ended {
            // Drop the task before locking, because its destructors may call into the simulation.
            drop(task);
            self.slots.lock().free.push(position);
        } else if let Some(slot) = self.slots.lock().tasks.get_mut(position) {
            *slot = Some(task);
        }
        true
    }

    /// Returns whether no task is in the queue.
    pub(super) fn is_idle(&self) -> bool {
        self.woken.is_empty()
    }

    /// Returns the number of tasks that have not ended.
    pub(super) fn live(&self) -> usize {
        let slots = self.slots.lock();
        slots.tasks.len() - slots.free.len()
    }

    /// Drops all tasks outside the lock, because their destructors may call into the simulation.
    pub(super) fn clear(&self) {
        let tasks = std::mem::take(&mut *self.slots.lock());
        drop(tasks);
    }
}
