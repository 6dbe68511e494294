//! Random clients that use leases, sessions, locks, elections, queues and barriers.
//!
//! A client uses one lease after the other, each through a random member:
//!
//! - It opens a session, or adopts the lease of another client. It puts keys with the lease and
//!   detaches keys from it, and is sometimes paused together with its member. In the end it closes,
//!   drops, orphans or revokes the session, or waits until it is lost.
//! - It compares each observation of its session with the clock of the member and with earlier
//!   observations (`REC-2`).
//! - With the session, it acquires locks and permits and takes part in elections (`ask.rs`,
//!   `lock.rs`, `election.rs`), takes items from queues (`queue.rs`) and waits at barriers
//!   (`barrier.rs`).
//! - Sometimes it uses a lease without a session, and may or may not renew it.
//!
//! Other clients only observe elections.

mod ask;
mod barrier;
mod election;
mod lock;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

pub(crate) use self::ask::election_names;
use self::election::AbandonedLeadership;
pub(crate) use self::queue::{is_ranked, queue_names};
use super::waker::within;
use crate::check::lease::Until;
use crate::cluster::Cluster;
use crate::held::{Boot, Guard, HolderChecks, Holding};
use crate::rare_paths::RarePath;
use crate::rng::{Seed, SimRng};
use quorate::internals::{Instant, SessionInternals, deadline};
use quorate::lease::OpenSession;
use quorate::{LeaseId, Result, Session, Store};

/// The number of the client that enqueues items.
const FEEDS: u64 = 1;

/// The maximum delay, by the clock of the member, until a task that waits for a loss wakes.
const WOKEN_WITHIN: Duration = Duration::from_millis(50);

/// The parameters of the clients that use leases in one run.
///
/// They are drawn from the seed with a separate rng.
#[derive(Clone, Debug)]
pub(crate) struct Holders {
    rng: SimRng,
    count: u64,
    /// The minimum TTL of the cluster.
    floor: Duration,
    /// The longest TTL that clients request.
    longest: Duration,
    /// The maximum time for which a client uses a session.
    kept: Duration,
    /// The timeout of a call.
    timeout: Duration,
    /// The time after which clients start nothing new.
    until: Duration,
}

impl Holders {
    pub(crate) fn drawn(seed: Seed, floor: Duration, span: Duration) -> Self {
        let mut rng = SimRng::of_part(seed, "holders");
        let times = u32::try_from(2 + rng.below(8)).unwrap_or(2);
        Self {
            count: 1 + rng.below(8),
            floor,
            longest: floor * times,
            kept: rng.span(span / 20, span / 2),
            timeout: rng.span(Duration::from_millis(300), Duration::from_secs(4)),
            until: span,
            rng,
        }
    }

    /// Starts the clients as tasks, and returns the number of observers.
    ///
    /// All tasks except the observers end by themselves.
    pub(crate) fn start(&mut self, cluster: &Cluster, checks: &HolderChecks) -> usize {
        cluster.set_zeros(&mut self.rng);
        let mut observers = 0;
        let shared = Arc::<Shared>::default();
        for number in 0..self.count.max(FEEDS) + 1 {
            let holder = Holder {
                number,
                cluster: cluster.clone(),
                rng: self.rng.fork(),
                checks: checks.clone(),
                holders: self.clone(),
                shared: Arc::clone(&shared),
                puts: 0,
                leaked: Vec::new(),
            };
            if number % 3 == 2 {
                observers += 1;
                cluster.spawn(holder.observe());
            } else if number == FEEDS {
                cluster.spawn(holder.feed());
            } else {
                shared.busy.fetch_add(1, Ordering::Relaxed);
                cluster.spawn(holder.run());
            }
        }
        observers
    }
}

/// The state that all clients of a run share.
#[derive(Default)]
struct Shared {
    /// Orphaned leases that other clients can adopt.
    left: Mutex<Vec<LeaseId>>,
    /// Leaderships that other clients can resume.
    abandoned: Mutex<Vec<AbandonedLeadership>>,
    /// The guards of these leaderships. Dropping them would delete the keys.
    kept: Mutex<Vec<Arc<dyn Guard>>>,
    /// The number of clients that have not ended, without observers and the client that enqueues.
    busy: AtomicUsize,
    /// The queues and barriers at which clients wait, once for each waiting client.
    waiting: Mutex<Vec<Bytes>>,
    /// Queue handles that several clients of the same process share.
    handles: Mutex<Vec<queue::Handle>>,
}

/// A client that uses leases.
struct Holder {
    number: u64,
    cluster: Cluster,
    rng: SimRng,
    checks: HolderChecks,
    holders: Holders,
    shared: Arc<Shared>,
    puts: u64,
    /// Guards that the client never releases. Their keys are deleted when their session ends.
    leaked: Vec<Arc<dyn Guard>>,
}

/// A running member through which a client holds something.
#[derive(Clone)]
struct Place {
    name: String,
    boot: Boot,
    store: Store,
}

/// A session, and what its client knows of it.
struct Held {
    session: Session,
    place: Place,
    looks: SessionView,
    /// The session has a key that is never released. Others wait for it until the session ends.
    leaks: bool,
    /// The session has waited in a queue, so its lease is not offered to other clients.
    ///
    /// A client that adopts the lease could otherwise wait for a key of the same lease that the
    /// previous process has not deleted yet.
    has_waited: bool,
    /// The client that adopts the lease can resume a leadership, so the lease must not be revoked.
    is_abandoned: bool,
    /// The session has resumed a leadership, which its previous client may still release.
    resumes: bool,
}

impl Held {
    fn new(session: Session, place: Place) -> Self {
        let (looks, leaks, has_waited) = (SessionView::default(), false, false);
        Self { session, place, looks, leaks, has_waited, is_abandoned: false, resumes: false }
    }

    fn holder(&self) -> Holding {
        Holding { boot: self.place.boot, lease: self.session.lease() }
    }
}

impl Holder {
    async fn run(mut self) {
        while self.cluster.clock().now() < self.holders.until && !self.cluster.has_failed() {
            self.pause(Duration::from_millis(200)).await;
            let Some(place) = self.place() else { continue };
            let abandoned = self.shared.abandoned.lock().pop();
            if let Some(abandoned) = abandoned {
                let session = place.store.session(Duration::ZERO).lease(abandoned.lease);
                self.hold(place, session, Some(abandoned)).await;
                continue;
            }
            match self.rng.below(10) {
                0 => self.open_and_leave(&place).await,
                1 | 2 => self.grant(&place).await,
                3 => {
                    let left = self.shared.left.lock().pop();
                    let Some(lease) = left else { continue };
                    let session = place.store.session(Duration::ZERO).lease(lease);
                    self.hold(place, session, None).await;
                }
                _ => {
                    let session = place.store.session(self.ttl());
                    self.hold(place, session, None).await;
                }
            }
        }
        self.shared.busy.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns a random member that is up.
    fn place(&mut self) -> Option<Place> {
        let mut names = self.cluster.names();
        names.retain(|name| self.cluster.is_up(name).unwrap_or_default());
        let name = self.rng.pick(&names)?.clone();
        let (boot, store) = (self.cluster.boot(&name)?, self.cluster.store(&name).ok()?);
        Some(Place { name, boot, store })
    }

    /// Draws a TTL. Sometimes it is below the minimum, to which the cluster raises it (`LSE-4`).
    fn ttl(&mut self) -> Duration {
        if self.rng.chance(200_000) {
            return Duration::ZERO;
        }
        self.rng.span(self.holders.floor, self.holders.longest)
    }

    async fn pause(&mut self, most: Duration) {
        let span = self.rng.span(Duration::ZERO, most);
        self.cluster.clock().sleep(span).await;
    }

    fn key(&mut self) -> String {
        format!("k/held/{}/{}", self.number, self.rng.below(3))
    }

    fn value(&mut self) -> String {
        self.puts += 1;
        format!("{}-{}", self.number, self.puts)
    }

    fn note(&self, text: impl FnOnce() -> String) {
        self.cluster.note(format!("holder {} {}", self.number, text()));
    }

    // ---- leases without sessions

    /// Opens a session and drops the call after up to 5 ms, which may leave an unknown lease.
    async fn open_and_leave(&mut self, place: &Place) {
        let open = place.store.session(self.ttl()).timeout(self.holders.timeout);
        let most = self.rng.span(Duration::ZERO, Duration::from_millis(5));
        drop(within(&self.cluster.clock(), most, open).await);
    }

    /// Grants a lease and uses it for a while. May renew or revoke it.
    async fn grant(&mut self, place: &Place) {
        let asked = self.cluster.own_time(place.boot);
        let call = place.store.grant(self.ttl()).timeout(self.holders.timeout);
        let Ok(granted) = call.await else { return };
        let (lease, ttl) = (granted.id, granted.ttl);
        self.note(|| format!("is granted {lease} for {ttl:?} at {}", place.name));
        let until = Until::Fixed(deadline(asked, ttl));
        self.checks.granted(place.boot, lease, ttl, until);
        for _ in 0..self.rng.below(4) {
            match self.rng.below(3) {
                0 => drop(self.put(place, lease).await),
                1 => self.keep_alive(lease).await,
                _ => self.pause(ttl).await,
            }
        }
        if self.rng.chance(200_000) {
            self.revoke(place, lease).await;
        }
    }

    /// Renews a lease once, through a random member.
    ///
    /// An ended lease must not be renewed (`LSE-13`), and an existing lease must be found
    /// (`LSE-15`).
    async fn keep_alive(&mut self, lease: LeaseId) {
        let Some(place) = self.place() else { return };
        let (asked, began) = (self.cluster.own_time(place.boot), self.cluster.instant());
        let call = place.store.keep_alive(lease).timeout(self.holders.timeout);
        let kept = match call.await {
            Ok(kept) => kept,
            Err(error) => {
                if error.is_lease_not_found() && !self.checks.leases.lock().has_ended(lease) {
                    let text = format!("LSE-15: {} does not find the lease {lease}", place.name);
                    self.cluster.fail(text);
                }
                return;
            }
        };
        let mut leases = self.checks.leases.lock();
        let is_late = leases.had_ended(lease, began);
        let until = Until::Fixed(deadline(asked, kept.ttl));
        leases.claim(place.boot.node, lease, until);
        drop(leases);
        if is_late {
            self.cluster.fail(format!("LSE-13: lease {lease} was renewed after its end"));
        }
    }

    async fn put(&mut self, place: &Place, lease: LeaseId) -> Result<()> {
        let (key, value) = (self.key(), self.value());
        let put = place.store.put(key, value).timeout(self.holders.timeout);
        put.lease(lease).await.map(|_| ())
    }

    /// Revokes a lease through a random member.
    async fn revoke(&mut self, place: &Place, lease: LeaseId) {
        let other = self.place().unwrap_or_else(|| place.clone());
        self.note(|| format!("revokes {lease} at {}", other.name));
        self.checks.leases.lock().revoking(lease);
        drop(other.store.revoke(lease).timeout(self.holders.timeout).await);
    }

    // ---- sessions

    /// Opens a session, uses it for a while and ends it.
    async fn hold(
        &mut self,
        place: Place,
        open: OpenSession,
        abandoned: Option<AbandonedLeadership>,
    ) {
        let Ok(session) = open.timeout(self.holders.timeout).await else { return };
        let (lease, ttl) = (session.lease(), session.ttl());
        let until = Until::Kept(Arc::downgrade(session.managed_lease()));
        self.checks.granted(place.boot, lease, ttl, until);
        self.note(|| format!("holds {lease} for {ttl:?} at {}", place.name));
        let mut held = Held::new(session, place);
        if let Some(abandoned) = abandoned {
            (held.resumes, held.has_waited) = (true, true);
            self.resume(&mut held, abandoned).await;
            return self.end(held).await;
        }
        let end = self.cluster.clock().now() + self.rng.span(Duration::ZERO, self.holders.kept);
        while !held.leaks && self.cluster.clock().now() < end && !self.cluster.has_failed() {
            if self.looks(&mut held) {
                break;
            }
            self.step(&mut held).await;
        }
        self.end(held).await;
    }

    /// Uses the session once, in a random way.
    async fn step(&mut self, held: &mut Held) {
        let (place, lease, ttl) = (&held.place, held.session.lease(), held.session.ttl());
        match self.rng.below(26) {
            12..20 => self.lock(held).await,
            20..24 => self.consume(held).await,
            24.. => self.meet(held).await,
            0 | 1 => drop(self.put(place, lease).await),
            2 => {
                // This put detaches the key from the lease, so the key remains after the end of the
                // lease.
                let (key, value) = (self.key(), self.value());
                drop(place.store.put(key, value).timeout(self.holders.timeout).await);
            }
            3 => {
                let key = self.key();
                drop(place.store.delete(key).timeout(self.holders.timeout).await);
            }
            4 => self.ask_after(held).await,
            5 => self.keep_alive(lease).await,
            8 => {
                // Compact at the newest revision, so that waiting clients and observers may be
                // affected.
                let revision = self.checks.newest();
                drop(place.store.compact(revision).timeout(self.holders.timeout).await);
            }
            6 => self.stop(held, ttl).await,
            7 => {
                let limit = self.rng.span(Duration::ZERO, ttl);
                self.wait_for_loss(held, limit).await;
            }
            _ => self.pause(ttl / 2).await,
        }
    }

    /// Pauses the client together with its member, sometimes for longer than the TTL.
    ///
    /// Afterwards, the client first checks its session.
    async fn stop(&mut self, held: &mut Held, ttl: Duration) {
        let span = self.rng.span(Duration::ZERO, ttl * 2);
        self.note(|| format!("is paused with {} for {span:?}", held.place.name));
        // The member must not be paused after the last fault.
        let ends = self.cluster.clock().now() + span;
        if self.cluster.is_running(held.place.boot) && ends < self.holders.until {
            drop(self.cluster.pause(&held.place.name, span));
        }
        self.cluster.clock().sleep(span).await;
        if !held.looks.was_lost && self.looks(held) {
            self.cluster.reached(RarePath::HolderStopped);
        }
    }

    /// Checks the response of `time_to_live`. A lease must be found until it has ended (`LSE-20`).
    async fn ask_after(&mut self, held: &mut Held) {
        let lease = held.session.lease();
        let began = self.cluster.instant();
        let look = held.place.store.time_to_live(lease).keys().timeout(self.holders.timeout);
        let Ok(told) = look.await else { return };
        let leases = self.checks.leases.lock();
        let (had_ended, has_ended) = (leases.had_ended(lease, began), leases.has_ended(lease));
        drop(leases);
        let wrong = match told.remaining {
            None => !has_ended,
            Some(left) => had_ended || left > held.session.ttl(),
        };
        if wrong {
            self.cluster.fail(format!("LSE-20: wrong time to live of lease {lease}: {told:?}"));
        }
    }

    /// Waits for the loss of the session for up to `limit`. The task must wake in time (`REC-2`).
    async fn wait_for_loss(&mut self, held: &mut Held, limit: Duration) {
        let woken = within(&self.cluster.clock(), limit, held.session.lost()).await;
        if woken.is_none() && self.is_wake_late(held) {
            let lease = held.session.lease();
            self.cluster.fail(format!("REC-2: the loss of lease {lease} was not reported"));
        }
        if self.looks(held) != woken.is_some() && woken.is_some() {
            self.cluster.fail("REC-2: a session was reported as lost, but is not");
        }
    }

    /// Checks the session, and returns whether it is lost.
    fn looks(&self, held: &mut Held) -> bool {
        let now = self.cluster.own_time(held.place.boot);
        let is_running = self.cluster.is_running(held.place.boot);
        let has_ended = self.checks.leases.lock().has_ended(held.session.lease());
        let judged = held.looks.look(&held.session, now, is_running && !has_ended);
        judged.unwrap_or_else(|what| {
            self.cluster.fail(format!("{what}: {:?}", held.session));
            true
        })
    }

    /// Ends the session in a random way.
    async fn end(&mut self, mut held: Held) {
        let lease = held.session.lease();
        match self.rng.below(6) {
            _ if held.is_abandoned => self.orphan(held),
            0 => self.orphan(held),
            1 => {
                let place = held.place.clone();
                self.revoke(&place, lease).await;
                let limit = held.session.ttl() * 2;
                self.wait_for_loss(&mut held, limit).await;
                self.drop(held);
            }
            2 | 3 => self.drop(held),
            _ => self.close(held).await,
        }
    }

    fn orphan(&mut self, held: Held) {
        let lease = held.session.lease();
        self.note(|| format!("orphans {lease}"));
        // The lease is not revoked. It lasts until its deadline, and another client may adopt it.
        let Held { session, has_waited, .. } = held;
        session.orphan();
        if !has_waited && self.rng.chance(500_000) {
            self.shared.left.lock().push(lease);
        }
    }

    fn drop(&self, held: Held) {
        self.note(|| format!("drops {}", held.session.lease()));
        self.checks.leases.lock().revoking(held.session.lease());
        drop(held);
    }

    async fn close(&mut self, held: Held) {
        let lease = held.session.lease();
        self.note(|| format!("closes {lease}"));
        let began = self.cluster.instant();
        self.checks.leases.lock().revoking(lease);
        let was_lost = held.session.is_lost();
        let closed = held.session.close().timeout(self.holders.timeout).await;
        if closed.is_ok() && !was_lost && !self.checks.leases.lock().has_ended(lease) {
            self.cluster.fail(format!("REC-3: lease {lease} was closed at {began:?}, but exists"));
        }
    }
}

/// The last observation of a session.
#[derive(Debug, Default)]
struct SessionView {
    was_lost: bool,
    deadline: Instant,
}

impl SessionView {
    /// Checks a session, and returns whether it is lost.
    ///
    /// `now` is the time of the member's clock. `is_there` is true if the lease and the member
    /// still exist, so that the session can end only because its time is over.
    fn look(&mut self, session: &Session, now: Instant, is_there: bool) -> Result<bool, String> {
        let deadline = session.managed_lease().deadline();
        let (lost, remaining) = (session.is_lost(), session.remaining());
        let left = if lost { Duration::ZERO } else { deadline.since(now) };
        let wrong = if self.was_lost && !lost {
            Some("REC-2: a lost session became valid again")
        } else if deadline < self.deadline && !lost {
            Some("REC-2: the deadline of a session decreased")
        } else if now >= deadline && !lost {
            Some("REC-2: a session is valid after its deadline")
        } else if lost && now < self.deadline && is_there && !self.was_lost {
            Some("REC-2: a session was lost without a reason")
        } else if remaining != left {
            Some("REC-2: the remaining time of a session does not match its deadline")
        } else {
            None
        };
        (self.was_lost, self.deadline) = (lost, deadline);
        wrong.map_or(Ok(lost), |wrong| Err(wrong.to_owned()))
    }
}
