//! Tasks that the background thread of a node or of a client runs later, without a lock.

use super::sync::Mutex;

/// A cleanup task for a call that its caller has abandoned. It runs after the call's response
/// arrives.
type DeferredTask = Box<dyn FnOnce() + Send>;

/// The task queue of a backend (a node or a client). It holds `None` after the backend shuts down.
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

    /// Runs the queued tasks without holding the lock. Tasks queued meanwhile wait for the next
    /// call.
    pub fn run(&self) {
        let tasks = self.0.lock().as_mut().map(std::mem::take);
        for task in tasks.unwrap_or_default() {
            task();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(Vec::is_empty)
    }

    /// Drops the queued tasks, and makes `push` drop all future tasks.
    ///
    /// This breaks a reference cycle: the backend owns this queue, and a task may own the backend.
    pub fn close(&self) {
        let tasks = self.0.lock().take();
        drop(tasks);
    }
}

#[cfg(test)]
mod tests;
