//! Random use of barriers and double barriers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::queue::WaitingClient;
use super::request::MAX_WAIT;
use super::{Endpoint, HeldSession, Holder};
use crate::check::lock::{HOLDER_SCOPE, QueueName};
use crate::coverage::RarePath;
use crate::selftest::holder_checks::Guard;
use crate::selftest::workload::waker::with_timeout;
use quorate::barrier::{Barrier, BarrierGuard};

/// The number of barriers of each kind.
const BARRIERS_PER_KIND: u64 = 2;

/// Returns the barrier with this key.
fn barrier_handle(member: &Endpoint, key: &Bytes) -> Barrier {
    let name = key.rsplit(|byte| *byte == b'/').nth(1).expect("the key is in a directory");
    member.store.scoped(HOLDER_SCOPE).barrier(name.to_vec())
}

impl Holder {
    /// Uses a barrier in a random way.
    pub(super) async fn use_barrier(&mut self, held: &mut HeldSession) {
        if self.rng.chance(500_000) {
            held.has_waited = true;
            self.use_double_barrier(held).await;
            return;
        }
        let name = QueueName::reserved("barrier", &self.rng.below(BARRIERS_PER_KIND).to_string());
        let name = [&name.directory()[..], b"held"].concat().into();
        match self.rng.below(6) {
            0 | 1 => self.set_barrier(held, &name).await,
            2 => self.release_barrier(&held.member, &name).await,
            _ => self.pass(&held.member, &name).await,
        }
    }

    async fn set_barrier(&mut self, held: &HeldSession, name: &Bytes) {
        let since = self.checks.newest();
        let barrier = barrier_handle(&held.member, name);
        let with_session = self.rng.chance(500_000);
        let set = if with_session { barrier.set_with(&held.session) } else { barrier.set() };
        let Ok(is_created) = set.timeout(self.workload.timeout).await else { return };
        if is_created {
            // The call has created the barrier's key, so the key must have been absent at some
            // moment during the call.
            self.checks.check_was_absent(name, since);
        }
    }

    /// Releases a barrier.
    ///
    /// If the call succeeds, checks that the barrier's key was absent at some moment during the
    /// call.
    pub(super) async fn release_barrier(&mut self, member: &Endpoint, name: &Bytes) {
        let since = self.checks.newest();
        let released = barrier_handle(member, name).release().timeout(self.workload.timeout).await;
        if released.is_ok() {
            self.checks.check_was_absent(name, since);
        }
    }

    /// Waits until a barrier is released. The producer (`produce`) eventually releases the barrier.
    async fn pass(&mut self, member: &Endpoint, name: &Bytes) {
        let gives_up = self.rng.chance(250_000);
        let limit = self.rng.duration(Duration::ZERO, self.workload.max_session_time);
        let limit = if gives_up { limit } else { MAX_WAIT };
        let since = self.checks.newest();
        let waiting = WaitingClient::new(&self.shared, name);
        let passed =
            with_timeout(&self.cluster.clock(), limit, barrier_handle(member, name).pass()).await;
        drop(waiting);
        match passed {
            Some(Ok(())) => self.checks.check_was_absent(name, since),
            None if !gives_up => {
                let name = name.escape_ascii();
                self.cluster.fail(format!("REC-37: a client still waits at barrier {name}"));
            }
            _ => {}
        }
    }

    // ---- double barriers

    /// Enters a double barrier and leaves it.
    ///
    /// Clients normally agree on the number of participants. Occasionally a client passes a
    /// different number, and is then rejected unless it is the first participant.
    async fn use_double_barrier(&mut self, held: &mut HeldSession) {
        let number = self.rng.below(BARRIERS_PER_KIND);
        let usual = usize::try_from(number).unwrap_or_default() + 2;
        let count = if self.rng.chance(50_000) { usual + 1 } else { usual };
        let name = QueueName::reserved("double-barrier", &number.to_string()).0;
        let limit = self.rng.duration(Duration::ZERO, held.session.ttl() * 2);
        let store = held.member.store.scoped(HOLDER_SCOPE);
        let enter = store.double_barrier(number.to_string(), count).enter().session(&held.session);
        let entered = match with_timeout(&self.cluster.clock(), limit, enter).await {
            Some(Ok(entered)) => Arc::new(entered),
            Some(Err(error)) => {
                self.check_error(held, &error);
                return;
            }
            None => return,
        };
        self.note(|| format!("has entered {name:?}: {entered:?}"));

        let holder = held.holder();
        let shared_guard: Arc<dyn Guard> = Arc::<BarrierGuard>::clone(&entered);
        let round = self.checks.check_entered(&name, count, holder, &shared_guard);
        drop(shared_guard);
        let Some(round) = round else { return };

        let ttl = held.session.ttl();
        match self.rng.below(4) {
            0 => self.pause_process(held, ttl).await,
            1 => {}
            _ => self.pause(ttl / 2).await,
        }
        self.checks.check_conflicts();

        if self.rng.chance(150_000) {
            held.has_leaked_key = true;
            self.leaked.push(entered);
            return;
        }
        let Ok(entered) = Arc::try_unwrap(entered) else {
            self.cluster.fail("the guard of a double barrier is still in use");
            return;
        };
        if self.rng.chance(150_000) {
            drop(entered);
            return;
        }

        let leave = entered.leave();
        match with_timeout(&self.cluster.clock(), MAX_WAIT, leave).await {
            Some(Ok(was_in)) => {
                if !was_in {
                    self.cluster.record_rare_path(RarePath::ParticipantLost);
                }
                self.checks.check_left(&round);
            }
            Some(Err(_)) => {}
            None => {
                let name = QueueName(name);
                self.cluster.fail(format!("REC-38: a client cannot leave {name:?}"));
            }
        }
    }
}
