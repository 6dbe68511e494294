//! A flag that is set once, and for which tasks can wait.

use std::sync::Arc;

use super::sync::atomic::{AtomicBool, Ordering};
use super::waker_set::WakerSet;

#[derive(Debug, Default)]
pub struct Latch {
    is_set: AtomicBool,
    wakers: Arc<WakerSet>,
}

impl Latch {
    /// Sets the flag. The caller must hold no lock: see [`WakerSet::wake`].
    pub fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
        self.wakers.wake();
    }

    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    pub async fn wait(&self) {
        self.wakers.wait_until(|| self.is_set()).await;
    }
}
