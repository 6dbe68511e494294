//! The guards that clients hold, with a common interface.

use std::fmt;
use std::ops::Deref;
use std::time::{Duration, Instant};

use quorate::election::Leadership;
use quorate::lock::LockGuard;
use quorate::{Result, Revision};

/// A guard that a client can rely on until a deadline.
pub(crate) trait Guard: fmt::Debug + Send + Sync {
    fn token(&self) -> Revision;
    fn is_lost(&self) -> bool;
    fn valid_until(&self) -> Instant;
}

impl<G: Deref<Target = LockGuard> + fmt::Debug + Send + Sync> Guard for G {
    fn token(&self) -> Revision {
        LockGuard::token(self)
    }

    fn is_lost(&self) -> bool {
        LockGuard::is_lost(self)
    }

    fn valid_until(&self) -> Instant {
        LockGuard::valid_until(self)
    }
}

/// A guard that a client acquires through a wait queue.
#[derive(Debug)]
pub(crate) enum QueueGuard {
    Lock(LockGuard),
    Lead(Leadership),
}

impl Deref for QueueGuard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        match self {
            Self::Lock(guard) => guard,
            Self::Lead(leadership) => leadership,
        }
    }
}

impl QueueGuard {
    /// Releases the guard, and returns whether it was held until then.
    pub(crate) async fn release(self, timeout: Duration) -> Result<bool> {
        match self {
            Self::Lock(guard) => guard.release().timeout(timeout).await,
            Self::Lead(leadership) => {
                let resigned = leadership.resign().timeout(timeout).await;
                // Resign again, to test that a second call does nothing (REC-21).
                let _ = leadership.resign().timeout(timeout).await;
                resigned
            }
        }
    }
}
