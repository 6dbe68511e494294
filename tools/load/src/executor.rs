//! A simple executor with one thread.
//!
//! The benchmark starts two executors. Many callers therefore share two threads, like goroutines on
//! two processors. There is no work stealing and no spinning. A woken task is added to a queue
//! under a lock, and the thread sleeps while the queue is empty.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex};

type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A thread that runs tasks. Dropping the executor waits until all tasks have completed.
pub(crate) struct Executor {
    queue: Arc<ExecutorQueue>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct ExecutorQueue {
    waiting: Mutex<ExecutorQueueState>,
    filled: Condvar,
}

#[derive(Default)]
struct ExecutorQueueState {
    arrived: Vec<BoxedTask>,
    woken: Vec<usize>,
    /// Whether the thread sleeps or is about to sleep.
    is_idle: bool,
    /// Whether the executor was dropped, so that no more tasks can arrive.
    is_closed: bool,
}

struct SlotWaker {
    queue: Arc<ExecutorQueue>,
    slot: usize,
    is_woken: AtomicBool,
}

/// A slot for a task, with its waker. The slot is free if it contains no task.
struct TaskSlot {
    task: Option<BoxedTask>,
    slot_waker: Arc<SlotWaker>,
    waker: Waker,
}

impl Executor {
    pub(crate) fn start() -> Self {
        let queue = Arc::new(ExecutorQueue::default());
        let theirs = Arc::clone(&queue);
        Self { queue, thread: Some(thread::spawn(move || run(&theirs))) }
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.queue.push(|waiting| waiting.arrived.push(Box::pin(task)));
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        self.queue.push(|waiting| waiting.is_closed = true);
        if let Some(thread) = self.thread.take() {
            // The panic of a task has already been printed.
            drop(thread.join());
        }
    }
}

impl ExecutorQueue {
    fn push(&self, with: impl FnOnce(&mut ExecutorQueueState)) {
        let mut waiting = self.waiting.lock();
        with(&mut waiting);
        if std::mem::take(&mut waiting.is_idle) {
            drop(waiting);
            self.filled.notify_one();
        }
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.queue.push(|waiting| waiting.woken.push(self.slot));
        }
    }
}

fn run(queue: &Arc<ExecutorQueue>) {
    let mut slots: Vec<TaskSlot> = Vec::new();
    let mut free: Vec<usize> = Vec::new();
    let (mut arrived, mut woken) = (Vec::new(), Vec::new());
    loop {
        {
            let mut waiting = queue.waiting.lock();
            while waiting.arrived.is_empty() && waiting.woken.is_empty() {
                if waiting.is_closed && free.len() == slots.len() {
                    return;
                }
                waiting.is_idle = true;
                queue.filled.wait(&mut waiting);
            }
            std::mem::swap(&mut arrived, &mut waiting.arrived);
            std::mem::swap(&mut woken, &mut waiting.woken);
        }
        for task in arrived.drain(..) {
            let at = free.pop().unwrap_or_else(|| {
                slots.push(TaskSlot::new(slots.len(), queue));
                slots.len() - 1
            });
            if let Some(slot) = slots.get_mut(at) {
                slot.task = Some(task);
            }
            woken.push(at);
        }
        for at in woken.drain(..) {
            if slots.get_mut(at).is_some_and(TaskSlot::poll) {
                free.push(at);
            }
        }
    }
}

impl TaskSlot {
    fn new(slot: usize, queue: &Arc<ExecutorQueue>) -> Self {
        let is_woken = AtomicBool::new(false);
        let slot_waker = Arc::new(SlotWaker { queue: Arc::clone(queue), slot, is_woken });
        Self { task: None, waker: Waker::from(Arc::clone(&slot_waker)), slot_waker }
    }

    /// Polls the task, and returns whether it has completed.
    ///
    /// A late wake-up of a completed task has no effect, or polls the next task in this slot once
    /// too often.
    fn poll(&mut self) -> bool {
        self.slot_waker.is_woken.store(false, Ordering::Release);
        let Some(task) = &mut self.task else { return false };
        match task.as_mut().poll(&mut Context::from_waker(&self.waker)) {
            Poll::Ready(()) => {
                self.task = None;
                true
            }
            Poll::Pending => false,
        }
    }
}
