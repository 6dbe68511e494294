//! A mutex and a condition variable with the interface of `parking_lot`.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, PoisonError, TryLockError};
use std::time::Duration;

use shuttle::sync as shuttle_sync;

use super::monitor::Monitor;
use super::thread;
use super::time::{self, Sleeper};

#[derive(Default)]
pub(crate) struct Mutex<T>(shuttle_sync::Mutex<T>);

/// The guard of a [`Mutex`].
pub(crate) struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    /// `None` only during a wait for a [`Condvar`].
    held: Option<shuttle_sync::MutexGuard<'a, T>>,
}

impl<T> MutexGuard<'_, T> {
    /// Unlocks the mutex. The schedule decides which thread locks it next.
    pub(crate) fn unlock_fair(guard: Self) {
        drop(guard);
    }
}

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(shuttle_sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        MutexGuard { mutex: self, held: Some(held) }
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn into_inner(self) -> T {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        let held = match self.0.try_lock() {
            Ok(held) => held,
            Err(TryLockError::Poisoned(error)) => error.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        Some(MutexGuard { mutex: self, held: Some(held) })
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
        self.held.as_deref().expect("the guard is empty only during a wait")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.held.as_deref_mut().expect("the guard is empty only during a wait")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Condvar {
    untimed: shuttle_sync::Condvar,
    /// The number of notifications. Waits with a timeout use it, because shuttle has no timeouts.
    notifications: Arc<Monitor<u64>>,
}

impl Condvar {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let held = guard.held.take().expect("the guard is empty only during a wait");
        guard.held = Some(self.untimed.wait(held).unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn wait_while<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
    ) {
        while condition(guard) {
            self.wait(guard);
        }
    }

    pub(crate) fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
        span: Duration,
    ) {
        let until = time::after(span);
        while condition(guard) && time::now() < until {
            let seen = self.notifications.read(|count| *count);
            guard.held = None;
            self.notifications.wait_until(until, |count| (*count > seen).then_some(()));
            *guard = guard.mutex.lock();
        }
    }

    pub(crate) fn notify_one(&self) {
        self.untimed.notify_one();
        self.notifications.change(|count| *count += 1);
    }

    pub(crate) fn notify_all(&self) {
        self.untimed.notify_all();
        self.notifications.change(|count| *count += 1);
    }
}
