//! Produces jobs for the workers, and changes for the caches.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{CACHED_PREFIX, LoopWorkload, NAME};
use crate::check::lock::HOLDER_SCOPE;
use quorate::KeyRange;

// The beginning of the value of a job tells the work what to do.
const ORDINARY_JOB: &str = "succeed";
pub(super) const FAILING_JOB: &str = "fail";
pub(super) const LONG_JOB: &str = "long";
pub(super) const FILLING_JOB: &str = "fill";

/// The number of jobs in a burst. It exceeds the slots of all workers, so each worker gets a job.
const BURST_JOBS: usize = 6;

/// The longest pause between two bursts of jobs, and between two changes of the cached keys.
const MAX_TRAFFIC_PAUSE: Duration = Duration::from_secs(2);

impl LoopWorkload {
    pub(super) async fn produce_jobs(self: Arc<Self>) {
        let mut rng = self.fork_rng();
        while self.has_traffic.load(Ordering::Relaxed) {
            if let Some(endpoint) = self.endpoints.draw(&mut rng) {
                let queue = endpoint.store.scoped(HOLDER_SCOPE).queue(NAME);
                for _ in 0..BURST_JOBS {
                    let kind = match rng.below(12) {
                        0 => LONG_JOB,
                        1 | 2 => FAILING_JOB,
                        _ => ORDINARY_JOB,
                    };
                    self.send(queue.enqueue(self.plan.pad(kind)));
                }
            }
            self.sleep_up_to(MAX_TRAFFIC_PAUSE).await;
        }
    }

    pub(super) async fn change_cached_keys(self: Arc<Self>) {
        let mut rng = self.fork_rng();
        while self.has_traffic.load(Ordering::Relaxed) {
            if let Some(endpoint) = self.endpoints.draw(&mut rng) {
                let store = endpoint.store.scoped(HOLDER_SCOPE).scoped(CACHED_PREFIX);
                self.send(store.put(rng.below(4).to_string(), self.plan.pad("cached")));
                if rng.chance(200_000) {
                    self.send(store.delete(KeyRange::key(rng.below(4).to_string())));
                }
            }
            self.sleep_up_to(MAX_TRAFFIC_PAUSE).await;
        }
    }

    /// Makes a call in a task of its own.
    pub(super) fn send(&self, call: impl Future + Send + 'static) {
        self.cluster().spawn(async move {
            // Ignore the result. Any call can fail, and the replay checks its effect.
            let _ = call.await;
        });
    }
}
