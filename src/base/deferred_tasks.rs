//! Tasks that the background thread of a node or of a client runs later, without a lock.

use super::sync::Mutex;

/// A task that cleans up after an abandoned call, once the response to this call has arrived.
type DeferredTask = Box<dyn FnOnce() + Send>;

/// The queue of tasks of a backend: a node or a client. `None` after the backend has shut down.
///
/// A task may submit requests, and it is created while a thread delivers responses. That thread
/// does not run the task itself, for two reasons. The task could deliver responses that create
/// further tasks, so the recursion could be as deep as the number of abandoned calls. In addition,
/// a caller would have to wait for the cleanup of other callers.
///
/// The backend's own thread (the node thread or the client thread) runs the tasks before it sleeps.
/// Until then, each abandoned call whose response arrives adds at most one task.
pub struct DeferredTasks(Mutex<Option<Vec<DeferredTask>>>);

impl Default for DeferredTasks {
    fn default() -> Self {
        Self(Mutex::new(Some(Vec::new())))
    }
}

impl DeferredTasks {
    /// Queues a task. The caller must then wake the backend's thread.
    pub fn push(&self, task: DeferredTask) {
        let mut tasks = self.0.lock();
        if let Some(tasks) = &mut *tasks {
            tasks.push(task);
            return;
        }
        // Drop the task without the lock, because it may own the last handle to the backend.
        drop(tasks);
        drop(task);
    }

    /// Runs the queued tasks without holding the lock, but not the tasks that they create.
    pub fn run(&self) {
        let tasks = self.0.lock().as_mut().map(std::mem::take);
        for task in tasks.unwrap_or_default() {
            task();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(Vec::is_empty)
    }

    /// Drops the queued tasks and all later ones.
    ///
    /// A task may hold a reference to the backend, which owns this queue and would never be freed.
    pub fn close(&self) {
        let tasks = self.0.lock().take();
        drop(tasks);
    }
}

#[cfg(test)]
mod tests;
