//! A shared value that threads can change and wait for.

use std::sync::{Arc, PoisonError};

use shuttle::sync::{Condvar, Mutex, MutexGuard};

use super::time::{self, Sleeper};
use crate::time::Instant;

/// A value with a mutex, and a condition variable that is notified of every change.
#[derive(Debug, Default)]
pub(crate) struct Monitor<T> {
    inside: Mutex<T>,
    changed: Condvar,
}

impl<T> Monitor<T> {
    pub(crate) fn new(inside: T) -> Self {
        Self { inside: Mutex::new(inside), changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, T> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the value.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.lock())
    }

    /// Changes the value. All threads that wait for a change then check it again.
    pub(crate) fn change<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut inside = self.lock();
        let result = change(&mut inside);
        self.changed.notify_all();
        result
    }

    /// Waits until `take` returns a result.
    pub(crate) fn wait<R>(&self, mut take: impl FnMut(&mut T) -> Option<R>) -> R {
        let mut inside = self.lock();
        loop {
            if let Some(taken) = take(&mut inside) {
                return taken;
            }
            inside = self.changed.wait(inside).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl<T: Send + 'static> Monitor<T> {
    /// Like [`wait`](Self::wait), but returns `None` if there is no result at the time `until`.
    pub(crate) fn wait_until<R>(
        self: &Arc<Self>,
        until: Instant,
        mut take: impl FnMut(&mut T) -> Option<R>,
    ) -> Option<R> {
        let sleeper: Arc<dyn Sleeper> = Arc::clone(self) as Arc<dyn Sleeper>;
        let mut inside = self.lock();
        time::enter(until, &sleeper);
        let taken = loop {
            let taken = take(&mut inside);
            if taken.is_some() || time::now() >= until {
                break taken;
            }
            inside = self.changed.wait(inside).unwrap_or_else(PoisonError::into_inner);
        };
        time::leave(&sleeper);
        taken
    }
}

impl<T: Send> Sleeper for Monitor<T> {
    fn wake(&self) {
        self.change(|_| ());
    }
}
