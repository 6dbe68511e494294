//! A mutex and a condition variable with the interface of `parking_lot`.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, PoisonError, TryLockError};
use std::time::Duration;

use shuttle::sync as shuttle_sync;

use super::thread;
use super::time::{self, Sleeper};

#[derive(Default)]
pub(crate) struct Mutex<T>(shuttle_sync::Mutex<T>);

/// The guard of a [`Mutex`]. The inner guard is `None` only during [`Condvar::wait`].
pub(crate) struct MutexGuard<'a, T>(Option<shuttle_sync::MutexGuard<'a, T>>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(shuttle_sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(Some(self.0.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        match self.0.try_lock() {
            Ok(guard) => Some(MutexGuard(Some(guard))),
            Err(TryLockError::Poisoned(error)) => Some(MutexGuard(Some(error.into_inner()))),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Tries to lock the mutex, and returns `None` if `span` elapses first.
    ///
    /// The function polls, because shuttle has no waits with a timeout.
    pub(crate) fn try_lock_for(&self, span: Duration) -> Option<MutexGuard<'_, T>> {
        let until = time::after(span);
        let sleeper: Arc<dyn Sleeper> = Arc::new(NoopSleeper);
        time::enter(until, &sleeper);
        let guard = loop {
            let guard = self.try_lock();
            if guard.is_some() || time::now() >= until {
                break guard;
            }
            thread::yield_now();
        };
        time::leave(&sleeper);
        guard
    }
}

/// A sleeper for a thread that polls its own deadline, and therefore does not need to be woken.
struct NoopSleeper;

impl Sleeper for NoopSleeper {
    fn wake(&self) {}
}

impl<T: fmt::Debug> fmt::Debug for Mutex<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().expect("the guard is empty only during Condvar::wait")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_deref_mut().expect("the guard is empty only during Condvar::wait")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Condvar(shuttle_sync::Condvar);

impl Condvar {
    pub(crate) fn new() -> Self {
        Self(shuttle_sync::Condvar::new())
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let held = guard.0.take().expect("the guard is empty only during Condvar::wait");
        guard.0 = Some(self.0.wait(held).unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }
}
