//! The callers on one member: a writer and a reader in closed loops, and the holder of a lock.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use quorate::lock::LockGuard;
use quorate::{Error, Result, Session, Store};
use quorate_sim::{Clock, Cluster};

pub(super) const SMALL_VALUE_BYTES: usize = 100;

/// One in this many puts has a value of [`Workload::value_bytes`], and the others are small.
const LARGE_PUT_PERIOD: u64 = 4;

/// The default TTL of a lock.
const LOCK_TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    /// The pause of a caller after each call.
    pub(super) pause: Duration,
    pub(super) value_bytes: usize,
    /// The timeout of a put, if it is not the default.
    pub(super) put_timeout: Option<Duration>,
}

impl Default for Workload {
    /// With this pause, a case is cheap, and 50 ms more for each call cost a fifth of the rate.
    fn default() -> Self {
        let pause = Duration::from_millis(190);
        Self { pause, value_bytes: SMALL_VALUE_BYTES, put_timeout: None }
    }
}

/// The calls of one kind that have ended in a period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) succeeded: u32,
    pub(super) failed: u32,
    pub(super) slowest: Duration,
}

impl Tally {
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            succeeded: self.succeeded + other.succeeded,
            failed: self.failed + other.failed,
            slowest: self.slowest.max(other.slowest),
        }
    }
}

/// What callers have achieved in a period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub(super) puts: Tally,
    pub(super) reads: Tally,
    /// The number of locks that were never acquired, or were lost in this period or before it.
    pub(super) lost_locks: u32,
}

#[derive(Default)]
struct CallerState {
    puts: Tally,
    reads: Tally,
    holds_lock: bool,
}

#[derive(Clone)]
pub(super) struct Callers {
    pub(super) member: String,
    store: Store,
    clock: Clock,
    workload: Workload,
    state: Arc<Mutex<CallerState>>,
}

impl Callers {
    /// Starts the callers on each of the `members`.
    pub(super) fn start(cluster: &Cluster, members: &[String], workload: Workload) -> Vec<Self> {
        let mut all = Vec::new();
        for member in members {
            let callers = Self {
                member: member.clone(),
                store: cluster.store(member).unwrap(),
                clock: cluster.clock(),
                workload,
                state: Arc::default(),
            };
            cluster.spawn(callers.clone().write());
            cluster.spawn(callers.clone().read());
            cluster.spawn(callers.clone().hold_lock());
            all.push(callers);
        }
        all
    }

    /// Returns the progress of all `callers` since the last call, and begins a new period.
    pub(super) fn take_progress(callers: &[Self]) -> Progress {
        let mut progress = Progress::default();
        for callers in callers {
            let mut state = callers.state.lock();
            progress.puts = progress.puts.merge(take(&mut state.puts));
            progress.reads = progress.reads.merge(take(&mut state.reads));
            progress.lost_locks += u32::from(!state.holds_lock);
        }
        progress
    }

    async fn write(self) {
        for number in 1..u64::MAX {
            let is_large = number % LARGE_PUT_PERIOD == 0;
            let bytes = if is_large { self.workload.value_bytes } else { SMALL_VALUE_BYTES };
            let mut put = self.store.put(self.member.clone(), vec![7; bytes]);
            if let Some(timeout) = self.workload.put_timeout {
                put = put.timeout(timeout);
            }
            self.call("put", put, |state| &mut state.puts).await;
        }
    }

    async fn read(self) {
        loop {
            self.call("get", self.store.get(self.member.clone()), |state| &mut state.reads).await;
        }
    }

    /// Counts the result of a call, and pauses.
    async fn call<T>(
        &self,
        name: &str,
        call: impl Future<Output = Result<T>>,
        tally_of: fn(&mut CallerState) -> &mut Tally,
    ) {
        let began = self.clock.now();
        let error = call.await.err();
        let tally = Tally {
            succeeded: error.is_none().into(),
            failed: error.is_some().into(),
            slowest: self.clock.now() - began,
        };
        if let Some(error) = error {
            self.log_failure(name, &error);
        }
        {
            let mut state = self.state.lock();
            let total = tally_of(&mut state);
            *total = total.merge(tally);
        }
        self.clock.sleep(self.workload.pause).await;
    }

    async fn hold_lock(self) {
        // In a cluster that is sick already, the first attempts may fail.
        let (_session, guard) = loop {
            match self.acquire().await {
                Ok(held) => break held,
                Err(error) => self.log_failure("acquire", &error),
            }
            self.clock.sleep(self.workload.pause).await;
        };
        self.state.lock().holds_lock = true;
        guard.lost().await;
        self.state.lock().holds_lock = false;
        tracing::warn!(member = self.member, "a caller has lost its lock");
    }

    async fn acquire(&self) -> Result<(Session, LockGuard)> {
        let session = self.store.session(LOCK_TTL).await?;
        let guard = self.store.lock(self.member.clone()).acquire().session(&session).await?;
        Ok((session, guard))
    }

    fn log_failure(&self, call: &str, error: &Error) {
        tracing::warn!(member = self.member, call, error = error.to_string(), "a call has failed");
    }
}
