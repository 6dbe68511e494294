//! Bursts of updates of one record, in a third of the runs with holders.
//!
//! Each burst runs on a random endpoint, and so forms chains. The bursts of different endpoints
//! overlap, and some of their calls refuse, change nothing, time out or are dropped.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::endpoints::Endpoints;
use super::waker::with_timeout;
use crate::check::updates::{UpdateCalls, UpdateEnd, UpdateRun};
use crate::failure::Failure;
use crate::rng::SimRng;
use quorate::{Error, Store, WriteOutcome};

const KEY: &str = "updated";

/// The number of tasks that make bursts.
const TASKS: usize = 3;

const MAX_BURST: u64 = 8;

/// The tasks begin their bursts at multiples of this time, so that they conflict.
const INTERVAL: Duration = Duration::from_millis(400);

const MAX_TIMEOUT: Duration = Duration::from_secs(2);

/// The updates of one run.
pub(crate) struct UpdateWorkload {
    endpoints: Endpoints,
    /// The record counts modulo this number. With a small one, old values return.
    modulus: u64,
    ttl: Option<Duration>,
    calls: Mutex<UpdateCalls>,
}

enum UpdateError {
    Refused,
    Store(Error),
}

impl From<Error> for UpdateError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl UpdateWorkload {
    /// Starts tasks that end after `until`. Returns `None` if this run has no updates.
    pub(crate) fn start(endpoints: &Endpoints, until: Duration) -> Option<Arc<Self>> {
        let mut rng = SimRng::for_component(endpoints.cluster.seed(), "updates");
        if !rng.chance(333_000) {
            return None;
        }
        let workload = Arc::new(Self {
            endpoints: endpoints.clone(),
            modulus: if rng.chance(500_000) { 5 } else { u64::MAX },
            ttl: rng.chance(500_000).then_some(MAX_TIMEOUT),
            calls: Mutex::new(UpdateCalls::new(KEY)),
        });
        for _ in 0..TASKS {
            endpoints.cluster.spawn(Arc::clone(&workload).run(rng.fork(), until));
        }
        Some(workload)
    }

    async fn run(self: Arc<Self>, mut rng: SimRng, until: Duration) {
        let clock = self.endpoints.cluster.clock();
        let mut next = Duration::ZERO;
        while next < until {
            clock.sleep(next.saturating_sub(clock.now())).await;
            if let Some(endpoint) = self.endpoints.draw(&mut rng) {
                let calls =
                    (0..=rng.below(MAX_BURST)).map(|_| self.call(&endpoint.store, rng.fork()));
                join_all(Vec::from_iter(calls)).await;
            }
            while next <= clock.now() {
                next += INTERVAL;
            }
        }
    }

    async fn call(&self, store: &Store, mut rng: SimRng) {
        let number = self.calls.lock().begin();
        let only_reads = rng.chance(150_000);
        let refuses_odd = rng.chance(200_000);
        let change = |value: &mut u64| {
            let seen = *value;
            let refuses = refuses_odd && seen % 2 == 1;
            let written = (!only_reads && !refuses).then_some((seen + 1) % self.modulus);
            self.calls.lock().on_run(number, UpdateRun { seen, written });
            *value = written.unwrap_or(seen);
            if refuses { Err(UpdateError::Refused) } else { Ok(()) }
        };
        let records = store.typed::<u64>();
        let timeout = rng.duration(Duration::ZERO, MAX_TIMEOUT);
        let call = async {
            if only_reads {
                let done = records.try_update(KEY, change).timeout(timeout).await?;
                return Ok(UpdateEnd::Done { revision: done.header.revision, value: done.value });
            }
            let done = records.upsert(KEY, 0, self.ttl, change).timeout(timeout).await?;
            Ok(UpdateEnd::Done { revision: done.header.revision, value: Some(done.value) })
        };
        let limit = if rng.chance(100_000) { timeout / 50 } else { MAX_TIMEOUT * 2 };
        let cluster = &self.endpoints.cluster;
        let end = match with_timeout(&cluster.clock(), limit, call).await {
            Some(Ok(end)) => end,
            Some(Err(UpdateError::Refused)) => UpdateEnd::Refused,
            Some(Err(UpdateError::Store(error))) if error.outcome() == WriteOutcome::NotApplied => {
                UpdateEnd::NotApplied
            }
            Some(Err(UpdateError::Store(_))) | None => return,
        };
        let checked = self.calls.lock().on_end(&self.endpoints.replay.lock().model, number, end);
        if let Err(message) = checked {
            cluster.fail(message);
        }
    }

    /// Checks at the end of a run that each version of the record comes from its own call.
    pub(crate) fn check_end(&self) -> Result<(), Failure> {
        let cluster = &self.endpoints.cluster;
        let checked = self.calls.lock().check_end(&self.endpoints.replay.lock().model);
        if let Err(message) = checked {
            cluster.fail(message);
        }
        cluster.failure().map_or(Ok(()), Err)
    }
}
