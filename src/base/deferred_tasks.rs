//! Tasks that the thread of a node or of a client runs later, without a lock.

use super::sync::Mutex;

/// A task that cleans up after an abandoned call, once the response to this call has arrived.
type DeferredTask = Box<dyn FnOnce() + Send>;

/// The queue of tasks for the node thread. `None` after the node has shut down.
///
/// A task may submit requests, and it is created while a thread delivers responses. That thread
/// does not run the task itself, for two reasons. The task could deliver responses that create
/// further tasks, so the recursion could be as deep as the number of abandoned calls. In addition,
/// a caller would have to wait for the cleanup of other callers.
///
/// The node thread runs the tasks before it sleeps. Until then, each abandoned call whose response
/// arrives adds at most one.
pub struct DeferredTasks(Mutex<Option<Vec<DeferredTask>>>);

impl Default for DeferredTasks {
    fn default() -> Self {
        Self(Mutex::new(Some(Vec::new())))
    }
}

impl DeferredTasks {
    /// Queues a task. The caller must then wake the node thread.
    pub fn push(&self, task: DeferredTask) {
        let mut tasks = self.0.lock();
        if let Some(tasks) = &mut *tasks {
            return tasks.push(task);
        }
        // Drop the task without the lock, because it may own the last handle to the node.
        drop(tasks);
        drop(task);
    }

    /// Runs the queued tasks without holding the lock, but not the tasks that they create.
    pub fn run(&self) {
        let tasks = self.0.lock().as_mut().map(std::mem::take);
        tasks.into_iter().flatten().for_each(|task| task());
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(Vec::is_empty)
    }

    /// Drops the queued tasks and all later ones, because they may hold references to the node,
    /// which owns this queue.
    pub fn close(&self) {
        let tasks = self.0.lock().take();
        drop(tasks);
    }
}

#[cfg(test)]
mod tests;
