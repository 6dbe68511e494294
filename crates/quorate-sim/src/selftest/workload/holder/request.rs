//! Requests for locks, permits and leaderships, and how long a client waits for them.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use super::{Endpoint, HeldSession, Holder};
use crate::check::lock::{HOLDER_SCOPE, HoldMode, QueueName};
use crate::rng::SimRng;
use crate::selftest::holder_checks::QueueGuard;
use crate::selftest::workload::waker::with_timeout;
use quorate::election::Election;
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
type StartRequest = Box<dyn Fn(&Session, String, WaitLimit) -> GuardCall + Send + Sync>;

/// Returns a function that requests a guard by calling the `$try` or `$wait` method of `$lock`.
macro_rules! start_request {
    ($lock:expr, $try:ident, $wait:ident) => {{
        let lock = $lock;
        Box::new(move |session: &Session, _: String, wait_limit: WaitLimit| match wait_limit {
            WaitLimit::Try(limit) => into_guard_call(lock.$try(session).timeout(limit), |guard| {
                guard.map(QueueGuard::Lock)
            }),
            WaitLimit::Timeout(limit) => {
                into_guard_call(lock.$wait(session).timeout(limit), |guard| {
                    Some(QueueGuard::Lock(guard))
                })
            }
            WaitLimit::Wait => {
                into_guard_call(lock.$wait(session), |guard| Some(QueueGuard::Lock(guard)))
            }
        })
    }};
}

/// The result of a request.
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
        match rng.below(20) {
            0..7 => {
                let (number, name, store) = draw_name(rng, member, "lock");
                let (scope, lock) = if rng.chance(500_000) {
                    (HOLDER_SCOPE, store.lock(number.to_string()))
                } else {
                    ("", member.store.lock(name.0.clone()).etcd_layout())
                };
                let start = start_request!(lock, try_acquire, acquire);
                Self::new(name, scope, HoldMode::Exclusive, start)
            }
            7..13 => {
                let (name, scope, election) = draw_election(rng, member);
                let priority = u32::try_from(rng.below(6).saturating_sub(3)).unwrap_or_default();
                let delay = [0, 0, 30, 300].map(Duration::from_millis)[rng.position(4)];
                let election = election.priority(priority).preempt_delay(delay);
                let start = move |session: &Session, value: String, _: WaitLimit| {
                    into_guard_call(election.campaign(session, value), |leadership| {
                        Some(QueueGuard::Lead(leadership))
                    })
                };
                Self::new(name, scope, HoldMode::Exclusive, Box::new(start))
            }
            13..17 => {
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
        held: &HeldSession,
        request: &GuardRequest,
    ) -> Acquisition {
        let limit = self.rng.duration(Duration::ZERO, held.session.ttl() * 2);
        let wait_limit = match self.rng.below(5) {
            0 => WaitLimit::Try(self.workload.timeout),
            1 => WaitLimit::Timeout(limit),
            _ => WaitLimit::Wait,
        };
        let value = self.value();
        let call = (request.start)(&held.session, value, wait_limit);

        let gives_up = self.rng.chance(250_000);
        let limit = if gives_up { limit } else { MAX_WAIT };
        match with_timeout(&self.cluster.clock(), limit, call).await {
            Some(Ok(result)) => Acquisition::Granted(result),
            Some(Err(error)) => Acquisition::Failed(error),
            None if gives_up => Acquisition::GaveUp,
            None => {
                let lease = held.session.lease();
                self.cluster.fail(format!("REC-8: no response to a request of lease {lease}"));
                Acquisition::GaveUp
            }
        }
    }
}
