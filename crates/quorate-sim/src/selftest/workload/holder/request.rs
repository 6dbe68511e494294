//! Requests for locks, permits and leaderships, and how long a client waits for them.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use super::{Endpoint, Holder};
use crate::check::lock::{HOLDER_SCOPE, HoldMode, QueueName};
use crate::rng::SimRng;
use crate::selftest::holder_checks::QueueGuard;
use crate::selftest::workload::waker::with_timeout;
use quorate::election::Election;
use quorate::lock::Lock;
use quorate::{Error, Result, Session, Store};

/// The number of distinct names for each kind of primitive. It is small, so that clients compete
/// for the same locks.
const NAMES_PER_KIND: u64 = 3;

/// The maximum time that a client may wait. A longer wait fails the run.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(600);

/// A lock, permit or leadership that a client wants to acquire.
pub(super) struct GuardRequest {
    /// The full name of the wait queue. It starts with `scope`, the prefix that the scoped handle
    /// adds.
    pub(super) name: QueueName,
    pub(super) scope: &'static str,
    pub(super) mode: HoldMode,
    start: StartRequest,
}

/// Starts a request for a guard. The string is the candidate's value, which only elections use.
type StartRequest = Box<dyn Fn(RequestSession<'_>, String, WaitLimit) -> GuardCall + Send + Sync>;

/// Returns a function that requests a guard by calling the `$try` or `$wait` method of `$lock`.
macro_rules! start_request {
    ($lock:expr, $try:ident, $wait:ident) => {{
        let lock = $lock;
        Box::new(move |session: RequestSession<'_>, _: String, wait_limit: WaitLimit| {
            let into_guard = |guard| Some(QueueGuard::Lock(guard));
            match wait_limit {
                WaitLimit::Try(limit) => {
                    let call = with_session!(lock.$try(), session).timeout(limit);
                    into_guard_call(call, |guard| guard.map(QueueGuard::Lock))
                }
                WaitLimit::Timeout(limit) => {
                    into_guard_call(with_session!(lock.$wait(), session).timeout(limit), into_guard)
                }
                WaitLimit::Wait => {
                    into_guard_call(with_session!(lock.$wait(), session), into_guard)
                }
            }
        })
    }};
}

/// Sets the [`RequestSession`] of a call.
macro_rules! with_session {
    ($call:expr, $session:expr) => {
        match $session {
            RequestSession::Own(session) => $call.session(session),
            RequestSession::Shared { ttl, is_tied: false } => $call.ttl(ttl),
            RequestSession::Shared { ttl, is_tied: true } => $call.ttl(ttl).end_on_crash(),
        }
    };
}

/// The session of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestSession<'a> {
    Own(&'a Session),
    /// The session that the member keeps for these options. Elections have none.
    Shared {
        ttl: Duration,
        is_tied: bool,
    },
}

/// The result of a request.
#[expect(clippy::large_enum_variant, reason = "the caller takes the result apart immediately")]
pub(super) enum Acquisition {
    /// The guard, or `None` if the client did not want to wait.
    Granted(Option<QueueGuard>),
    Failed(Error),
    /// The client stopped waiting.
    GaveUp,
}

/// How long a client waits.
#[derive(Clone, Copy)]
enum WaitLimit {
    /// The client does not wait. The duration is the timeout of the call.
    Try(Duration),
    /// The client waits for up to this duration.
    Timeout(Duration),
    Wait,
}

/// Draws a lock. Returns its full name, its scope and the handle.
pub(super) fn draw_lock(rng: &mut SimRng, member: &Endpoint) -> (QueueName, &'static str, Lock) {
    let (number, name, store) = draw_name(rng, member, "lock");
    if rng.chance(500_000) {
        return (name, HOLDER_SCOPE, store.lock(number.to_string()));
    }
    (name.clone(), "", member.store.lock(name.0).etcd_layout())
}

/// Draws an election. Returns its full name, its scope and the handle.
pub(super) fn draw_election(
    rng: &mut SimRng,
    member: &Endpoint,
) -> (QueueName, &'static str, Election) {
    let (number, name, store) = draw_name(rng, member, "election");
    if rng.chance(500_000) {
        return (name, HOLDER_SCOPE, store.election(number.to_string()));
    }
    // Open the election by its full name with etcd's key layout. This uses the same keys as the
    // scoped handle with the default layout.
    (name.clone(), "", member.store.election(name.0).etcd_layout())
}

/// Returns the names of all elections, within their scope.
pub(crate) fn election_names() -> impl Iterator<Item = String> {
    (0..NAMES_PER_KIND).map(|number| number.to_string())
}

/// Draws a number as the name of a lock, semaphore or election.
///
/// Returns the number, the full name, and a store handle scoped to `HOLDER_SCOPE`.
fn draw_name(rng: &mut SimRng, member: &Endpoint, kind: &str) -> (u64, QueueName, Store) {
    let number = rng.below(NAMES_PER_KIND);
    (number, QueueName::reserved(kind, &number.to_string()), member.store.scoped(HOLDER_SCOPE))
}

impl GuardRequest {
    pub(super) fn draw(rng: &mut SimRng, member: &Endpoint) -> Self {
        if rng.chance(700_000) {
            return Self::draw_without_elections(rng, member);
        }
        let (name, scope, election) = draw_election(rng, member);
        let priority = u32::try_from(rng.below(6).saturating_sub(3)).unwrap_or_default();
        let delay = [0, 0, 30, 300].map(Duration::from_millis)[rng.position(4)];
        let election = election.priority(priority).preempt_delay(delay);
        let start = move |session: RequestSession<'_>, value: String, _: WaitLimit| {
            let RequestSession::Own(session) = session else {
                unreachable!("a campaign has its own session")
            };
            into_guard_call(election.campaign(value).session(session), |leadership| {
                Some(QueueGuard::Lead(leadership))
            })
        };
        Self::new(name, scope, HoldMode::Exclusive, Box::new(start))
    }

    pub(super) fn draw_without_elections(rng: &mut SimRng, member: &Endpoint) -> Self {
        match rng.below(14) {
            0..7 => {
                let (name, scope, lock) = draw_lock(rng, member);
                let start = start_request!(lock, try_acquire, acquire);
                Self::new(name, scope, HoldMode::Exclusive, start)
            }
            7..11 => {
                let (number, name, store) = draw_name(rng, member, "rw-lock");
                let lock = store.rw_lock(number.to_string());
                if rng.chance(600_000) {
                    let start = start_request!(lock, try_read, read);
                    return Self::new(name, HOLDER_SCOPE, HoldMode::Shared, start);
                }
                let start = start_request!(lock, try_write, write);
                Self::new(name, HOLDER_SCOPE, HoldMode::Exclusive, start)
            }
            _ => {
                let (number, name, store) = draw_name(rng, member, "semaphore");
                // Clients normally agree on the number of permits. A client with a different number
                // is rejected, unless no other client uses the semaphore.
                let usual = usize::try_from(number).unwrap_or_default() + 1;
                let permits = if rng.chance(50_000) { usual + 1 } else { usual };
                let semaphore = store.semaphore(number.to_string(), permits);
                let start = start_request!(semaphore, try_acquire, acquire);
                Self::new(name, HOLDER_SCOPE, HoldMode::Permit(permits), start)
            }
        }
    }

    fn new(name: QueueName, scope: &'static str, mode: HoldMode, start: StartRequest) -> Self {
        Self { name, scope, mode, start }
    }
}

type GuardCall = Pin<Box<dyn Future<Output = Result<Option<QueueGuard>>> + Send>>;

fn into_guard_call<T: 'static>(
    call: impl Future<Output = Result<T>> + Send + 'static,
    into: fn(T) -> Option<QueueGuard>,
) -> GuardCall {
    Box::pin(async move { call.await.map(into) })
}

impl Holder {
    /// Makes a request and waits for the result, sometimes only for a limited time.
    ///
    /// A request must receive a response after a finite time (`REC-8`).
    pub(super) async fn request_guard(
        &mut self,
        session: RequestSession<'_>,
        request: &GuardRequest,
    ) -> Acquisition {
        let ttl = match session {
            RequestSession::Own(session) => session.ttl(),
            RequestSession::Shared { ttl, .. } => ttl.max(self.workload.min_ttl),
        };
        let limit = self.rng.duration(Duration::ZERO, ttl * 2);
        let wait_limit = match self.rng.below(5) {
            0 => WaitLimit::Try(self.workload.timeout),
            1 => WaitLimit::Timeout(limit),
            _ => WaitLimit::Wait,
        };
        let value = self.value();
        let call = (request.start)(session, value, wait_limit);

        let gives_up = self.rng.chance(250_000);
        let limit = if gives_up { limit } else { MAX_WAIT };
        match with_timeout(&self.cluster.clock(), limit, call).await {
            Some(Ok(result)) => Acquisition::Granted(result),
            Some(Err(error)) => Acquisition::Failed(error),
            None if gives_up => Acquisition::GaveUp,
            None => {
                let name = &request.name;
                self.cluster.fail(format!("REC-8: no response for {name:?} with {session:?}"));
                Acquisition::GaveUp
            }
        }
    }
}
