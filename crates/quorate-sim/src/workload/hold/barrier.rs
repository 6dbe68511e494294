//! Random use of barriers and double barriers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::ask::WAITS_AT_MOST;
use super::queue::WaitingClient;
use super::{Held, Holder, Place};
use crate::check::lock::QueueName;
use crate::held::Guard;
use crate::rare_paths::RarePath;
use crate::workload::waker::within;
use quorate::barrier::{Barrier, BarrierGuard};

/// The number of barriers of each kind.
const NAMES: u64 = 2;

/// The prefix of the names of all barriers that are not double barriers.
const GATES: &[u8] = b"k/gates/";

fn gate(place: &Place, name: &Bytes) -> Barrier {
    place.store.scoped("k/").barrier(name.slice(2..))
}

impl Holder {
    /// Uses a barrier in a random way.
    pub(super) async fn meet(&mut self, held: &mut Held) {
        if self.rng.chance(500_000) {
            held.has_waited = true;
            return self.enter(held).await;
        }
        let name = [GATES, self.rng.below(NAMES).to_string().as_bytes()].concat().into();
        match self.rng.below(6) {
            0 | 1 => self.put_up(held, &name).await,
            2 => self.take_down(&held.place, &name).await,
            _ => self.pass(&held.place, &name).await,
        }
    }

    async fn put_up(&mut self, held: &Held, name: &Bytes) {
        let since = self.checks.newest();
        let (barrier, under) = (gate(&held.place, name), self.rng.chance(500_000));
        let hold = if under { barrier.hold_with(&held.session) } else { barrier.hold() };
        let Ok(mine) = hold.timeout(self.holders.timeout).await else { return };
        if mine {
            // The call has created the key, so the key did not exist at that moment.
            self.checks.was_absent(name, since);
        }
    }

    /// Releases a barrier. After a success, it was not held at some moment during the call.
    pub(super) async fn take_down(&mut self, place: &Place, name: &Bytes) {
        let since = self.checks.newest();
        let released = gate(place, name).release().timeout(self.holders.timeout).await;
        if released.is_ok() {
            self.checks.was_absent(name, since);
        }
    }

    /// Waits until a barrier is released. The client in `feed` releases it in the end.
    async fn pass(&mut self, place: &Place, name: &Bytes) {
        let leaves = self.rng.chance(250_000);
        let limit = self.rng.span(Duration::ZERO, self.holders.kept);
        let limit = if leaves { limit } else { WAITS_AT_MOST };
        let since = self.checks.newest();
        let waiting = WaitingClient::new(&self.shared, name);
        let passed = within(&self.cluster.clock(), limit, gate(place, name).pass()).await;
        drop(waiting);
        match passed {
            Some(Ok(())) => self.checks.was_absent(name, since),
            None if !leaves => {
                let name = name.escape_ascii();
                self.cluster.fail(format!("REC-37: a client still waits at barrier {name}"));
            }
            _ => {}
        }
    }

    // ---- double barriers

    /// Enters a double barrier and leaves it.
    ///
    /// Clients normally agree on the number of participants. A client with another number is
    /// rejected, or is the first participant.
    async fn enter(&mut self, held: &mut Held) {
        let number = self.rng.below(NAMES);
        let usual = usize::try_from(number).unwrap_or_default() + 2;
        let count = if self.rng.chance(50_000) { usual + 1 } else { usual };
        let name = Bytes::from(format!("k/parties/{number}"));
        let limit = self.rng.span(Duration::ZERO, held.session.ttl() * 2);
        let enter = held.place.store.double_barrier(name.clone(), count).enter(&held.session);
        let entered = match within(&self.cluster.clock(), limit, enter).await {
            Some(Ok(entered)) => Arc::new(entered),
            Some(Err(error)) => return self.refused(held, &error),
            None => return,
        };
        self.note(|| format!("has entered {name:?}: {entered:?}"));
        let whose = held.holder();
        let relied: Arc<dyn Guard> = Arc::<BarrierGuard>::clone(&entered);
        let round = self.checks.entered(&name, count, whose, &relied);
        drop(relied);
        let Some(round) = round else { return };
        let ttl = held.session.ttl();
        match self.rng.below(4) {
            0 => self.stop(held, ttl).await,
            1 => {}
            _ => self.pause(ttl / 2).await,
        }
        self.checks.check_conflicts();
        if self.rng.chance(150_000) {
            held.leaks = true;
            return self.leaked.push(entered);
        }
        let Ok(entered) = Arc::try_unwrap(entered) else {
            return self.cluster.fail("the guard of a double barrier is still in use");
        };
        if self.rng.chance(150_000) {
            return drop(entered);
        }
        let leave = entered.leave();
        match within(&self.cluster.clock(), WAITS_AT_MOST, leave).await {
            Some(Ok(was_in)) => {
                if !was_in {
                    self.cluster.reached(RarePath::ParticipantLost);
                }
                self.checks.left(&round);
            }
            Some(Err(_)) => {}
            None => {
                let name = QueueName(name);
                self.cluster.fail(format!("REC-38: a client cannot leave {name:?}"));
            }
        }
    }

    /// Releases `name` if it is a barrier, so that waiting clients pass. Returns whether it is one.
    pub(super) async fn let_pass(&mut self, place: &Place, name: &Bytes) -> bool {
        let is_barrier = name.starts_with(GATES);
        if is_barrier {
            self.take_down(place, name).await;
        }
        is_barrier
    }
}
