//! Random clients that use leases, sessions, locks, elections, queues and barriers.
//!
//! A client uses one lease at a time. For each lease it picks a random endpoint (a member or a
//! client process), which this module calls its "member":
//!
//! - It opens a session, or adopts the lease of another client. It puts keys with the lease and
//!   detaches keys from it, and is sometimes paused together with its member. In the end it closes,
//!   drops, orphans or revokes the session, or waits until it is lost.
//! - It compares each observation of its session with the clock of the member and with earlier
//!   observations (`REC-2`).
//! - With the session, it acquires locks and permits and takes part in elections (`request.rs`,
//!   `lock.rs`, `election.rs`), claims jobs (`queue.rs`) and waits at barriers
//!   (`barrier.rs`).
//! - Sometimes it uses a lease without a session, and may or may not renew it.
//!
//! Other clients lock through the shared sessions or run loops (`shared.rs`), observe elections, or
//! enqueue jobs, run workers and manage the queues. In half of the runs, holders also stop their
//! member gracefully (`stop.rs`). All kinds of holders also acquire a second lock through their
//! guard, and may hang while they hold it (`nested.rs`).
//!
//! Any call can fail while faults occur. The clients ignore a call's result if the checkers verify
//! the call's effect in the log.

mod barrier;
mod election;
mod lock;
mod nested;
mod queue;
mod request;
mod shared;
mod stop;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

pub(crate) use self::request::election_names;
pub(crate) use self::shared::SHARED_TTL_ELECTIONS;
use super::endpoints::{Endpoint, Endpoints};
use super::schedules::ScheduleWorkload;
use super::waker::with_timeout;
use crate::check::lease::Reliance;
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::{Seed, SimRng};
use crate::selftest::holder_checks::{Guard, HolderChecks, LeaseHolder};
use quorate::internals::{Instant, SessionInternals, deadline};
use quorate::lease::OpenSession;
use quorate::{ErrorKind, LeaseId, Result, Session};

/// The id of the client that enqueues jobs.
const PRODUCER: u64 = 1;

/// The maximum number of clients that run the workers of queues.
const MAX_WORKERS: u64 = 4;

/// The maximum number of clients that lock through the shared sessions.
const MAX_SHARING_CLIENTS: u64 = 4;

/// The maximum delay between the loss of a session and the wake-up of a task that awaits it.
///
/// The delay is measured on the member's clock.
const MAX_WAKE_DELAY: Duration = Duration::from_millis(50);

/// The parameters of one run's lease-holding clients.
///
/// They are drawn from the seed with a separate rng.
#[derive(Clone, Debug)]
pub(crate) struct HolderWorkload {
    rng: SimRng,
    count: u64,
    election: Duration,
    /// The minimum TTL of the cluster.
    min_ttl: Duration,
    /// The longest TTL that clients request.
    max_ttl: Duration,
    /// The maximum time for which a client uses a session.
    max_session_time: Duration,
    /// The timeout of a call.
    timeout: Duration,
    /// The time after which clients start no new operations.
    until: Duration,
    /// The minimum size of a value.
    min_value_bytes: usize,
    /// Whether holders stop their members and clients.
    has_stops: bool,
    /// Whether an operator changes the members. It then decides alone which members stop.
    changes_members: bool,
}

impl HolderWorkload {
    pub(crate) fn draw(
        seed: Seed,
        election: Duration,
        duration: Duration,
        needs_values: bool,
    ) -> Self {
        let mut rng = SimRng::for_component(seed, "holders");
        let min_ttl = election * 3 / 2;
        let ttl_factor = u32::try_from(2 + rng.below(8)).unwrap_or(2);
        Self {
            count: 1 + rng.below(8),
            election,
            min_ttl,
            max_ttl: min_ttl * ttl_factor,
            max_session_time: rng.duration(duration / 20, duration / 2),
            timeout: rng.duration(Duration::from_millis(300), Duration::from_secs(4)),
            until: duration,
            min_value_bytes: if needs_values { super::LARGE_VALUE_BYTES } else { 0 },
            has_stops: rng.chance(500_000),
            changes_members: false,
            rng,
        }
    }

    pub(crate) fn changes_members(self, changes_members: bool) -> Self {
        Self { changes_members, ..self }
    }

    /// Starts the clients as tasks, and returns the number of observers.
    ///
    /// All tasks except the observers end without being stopped.
    pub(crate) fn start(&mut self, endpoints: &Endpoints, checks: &HolderChecks) -> usize {
        let cluster = &endpoints.cluster;
        cluster.randomize_clock_offsets(&mut self.rng);
        ScheduleWorkload::new(endpoints, checks).start(self.until);
        let mut observers = 0;
        let shared = Arc::<SharedByHolders>::default();
        let count = self.count.max(PRODUCER) + 1;
        let last_worker = count + self.rng.below(MAX_WORKERS + 1);
        let last_sharing = last_worker + 1 + self.rng.below(MAX_SHARING_CLIENTS);

        for number in 0..=last_sharing + self.rng.below(2) {
            let holder = Holder {
                number,
                cluster: cluster.clone(),
                endpoints: endpoints.clone(),
                rng: self.rng.fork(),
                checks: checks.clone(),
                workload: self.clone(),
                shared: Arc::clone(&shared),
                puts: 0,
                leaked: Vec::new(),
            };
            if number > last_sharing {
                cluster.spawn(holder.run_roles());
            } else if number > last_worker {
                cluster.spawn(holder.run_shared());
            } else if number > count {
                cluster.spawn(holder.run_workers());
            } else if number == count {
                cluster.spawn(holder.manage_jobs());
            } else if number % 3 == 2 {
                observers += 1;
                cluster.spawn(holder.observe());
            } else if number == PRODUCER {
                cluster.spawn(holder.produce());
            } else {
                shared.active_clients.fetch_add(1, Ordering::Relaxed);
                cluster.spawn(holder.run());
            }
        }
        observers
    }
}

/// The state that all clients of a run share.
#[derive(Default)]
struct SharedByHolders {
    /// Orphaned leases that other clients can adopt.
    orphaned_leases: Mutex<Vec<LeaseId>>,
    /// The number of clients that are still running and use sessions of their own.
    active_clients: AtomicUsize,
    /// The queues and barriers at which clients are waiting, with one element for each waiting
    /// client.
    waiting: Mutex<Vec<Bytes>>,
}

/// A client that uses leases.
struct Holder {
    number: u64,
    cluster: Cluster,
    endpoints: Endpoints,
    rng: SimRng,
    checks: HolderChecks,
    workload: HolderWorkload,
    shared: Arc<SharedByHolders>,
    puts: u64,
    /// Guards that the client does not release while it uses their sessions.
    leaked: Vec<Arc<dyn Guard>>,
}

/// A session, and the state that its client tracks to check the session.
struct HeldSession {
    session: Session,
    member: Endpoint,
    view: SessionView,
    /// Whether the client has leaked a guard, so that the session has a key that is never released.
    ///
    /// Other clients wait for that key until the session ends.
    has_leaked_key: bool,
    /// Whether the session has ever waited in a queue. If so, its lease is not offered to other
    /// clients for adoption.
    ///
    /// Otherwise, the adopting client could end up waiting for a key of its own lease, which the
    /// lease's previous holder has not deleted yet.
    has_waited: bool,
}

impl HeldSession {
    fn new(session: Session, member: Endpoint) -> Self {
        Self {
            session,
            member,
            view: SessionView::default(),
            has_leaked_key: false,
            has_waited: false,
        }
    }

    fn holder(&self) -> LeaseHolder {
        LeaseHolder { process: self.member.process, lease: self.session.lease() }
    }
}

impl Holder {
    async fn run(mut self) {
        while self.cluster.clock().now() < self.workload.until && !self.cluster.has_failed() {
            self.pause(Duration::from_millis(200)).await;
            let Some(member) = self.draw_endpoint() else { continue };
            match self.rng.below(10) {
                0 => self.open_and_cancel(&member).await,
                1 | 2 => self.grant(&member).await,
                3 => {
                    let left = self.shared.orphaned_leases.lock().pop();
                    let Some(lease) = left else { continue };
                    let session = member.store.session(Duration::ZERO).lease(lease);
                    self.run_session(member, session).await;
                }
                kind => {
                    let session = member.store.session(self.ttl());
                    let session = if kind < 6 { session.end_on_crash() } else { session };
                    self.run_session(member, session).await;
                }
            }
        }
        self.shared.active_clients.fetch_sub(1, Ordering::Relaxed);
    }

    fn draw_endpoint(&mut self) -> Option<Endpoint> {
        self.endpoints.draw(&mut self.rng)
    }

    /// Draws a TTL.
    ///
    /// Some TTLs are below the minimum, and the cluster raises them to the minimum (`LSE-4`).
    fn ttl(&mut self) -> Duration {
        if self.rng.chance(200_000) {
            return Duration::ZERO;
        }
        self.rng.duration(self.workload.min_ttl, self.workload.max_ttl)
    }

    async fn pause(&mut self, max_wait: Duration) {
        let duration = self.rng.duration(Duration::ZERO, max_wait);
        self.cluster.clock().sleep(duration).await;
    }

    fn key(&mut self) -> String {
        format!("k/held/{}/{}", self.number, self.rng.below(3))
    }

    fn value(&mut self) -> String {
        self.puts += 1;
        let value = format!("{}-{}", self.number, self.puts);
        let width = self.workload.min_value_bytes;
        format!("{value:.>width$}")
    }

    fn note(&self, text: impl FnOnce() -> String) {
        self.cluster.note(format!("holder {} {}", self.number, text()));
    }

    // ---- leases without sessions

    /// Starts to open a session, and drops the call after up to 5 ms. This may leak a lease.
    async fn open_and_cancel(&mut self, member: &Endpoint) {
        let open = member.store.session(self.ttl()).timeout(self.workload.timeout);
        let max_wait = self.rng.duration(Duration::ZERO, Duration::from_millis(5));
        let _ = with_timeout(&self.cluster.clock(), max_wait, open).await;
    }

    /// Grants a lease and uses it for a while. May renew or revoke it.
    async fn grant(&mut self, member: &Endpoint) {
        let requested_at = self.cluster.local_time(member.process);
        let call = member.store.grant(self.ttl()).timeout(self.workload.timeout);
        let Ok(granted) = call.await else { return };
        let lease = granted.id;
        let ttl = granted.ttl;
        self.note(|| format!("is granted {lease} for {ttl:?} at {}", member.name));
        let until = Reliance::Until(deadline(requested_at, ttl));
        self.checks.record_grant(member.process, lease, ttl, until);

        for _ in 0..self.rng.below(4) {
            match self.rng.below(3) {
                0 => {
                    let _ = self.put(member, lease).await;
                }
                1 => self.keep_alive(lease).await,
                _ => self.pause(ttl).await,
            }
        }
        if self.rng.chance(200_000) {
            self.revoke(member, lease).await;
        }
    }

    /// Renews a lease once, through a random member.
    ///
    /// An ended lease must not be renewed (`LSE-13`), and an existing lease must be found
    /// (`LSE-15`).
    async fn keep_alive(&mut self, lease: LeaseId) {
        let Some(member) = self.draw_endpoint() else { return };
        let requested_at = self.cluster.local_time(member.process);
        let began = self.cluster.instant();
        let call = member.store.keep_alive(lease).timeout(self.workload.timeout);
        let kept = match call.await {
            Ok(kept) => kept,
            Err(error) => {
                if error.kind() == ErrorKind::LeaseNotFound
                    && !self.checks.leases.lock().has_ended(lease)
                {
                    let text = format!("LSE-15: {} does not find the lease {lease}", member.name);
                    self.cluster.fail(text);
                }
                return;
            }
        };

        let mut leases = self.checks.leases.lock();
        let is_late = leases.had_ended_before(lease, began);
        let until = Reliance::Until(deadline(requested_at, kept.ttl));
        leases.claim(member.process.node, lease, until);
        drop(leases);
        if is_late {
            self.cluster.fail(format!("LSE-13: lease {lease} was renewed after its end"));
        }
    }

    async fn put(&mut self, member: &Endpoint, lease: LeaseId) -> Result<()> {
        let key = self.key();
        let value = self.value();
        let put = member.store.put(key, value).timeout(self.workload.timeout);
        put.lease(lease).await?;
        Ok(())
    }

    /// Revokes a lease through a random member.
    async fn revoke(&mut self, member: &Endpoint, lease: LeaseId) {
        let other = self.draw_endpoint().unwrap_or_else(|| member.clone());
        self.note(|| format!("revokes {lease} at {}", other.name));
        self.checks.leases.lock().record_revoke(lease);
        let _ = other.store.revoke(lease).timeout(self.workload.timeout).await;
    }

    // ---- sessions

    /// Opens a session, uses it for a while and ends it.
    async fn run_session(&mut self, member: Endpoint, open: OpenSession) {
        let Ok(session) = open.timeout(self.workload.timeout).await else { return };
        let lease = session.lease();
        let ttl = session.ttl();
        let until = Reliance::Renewed(Arc::downgrade(session.managed_lease()));
        self.checks.record_grant(member.process, lease, ttl, until);
        if session.managed_lease().is_tied {
            self.checks.record_tied(member.process, lease);
        }
        self.note(|| format!("holds {lease} for {ttl:?} at {}", member.name));

        let mut held = HeldSession::new(session, member);
        let end = self.cluster.clock().now()
            + self.rng.duration(Duration::ZERO, self.workload.max_session_time);
        while !held.has_leaked_key && self.cluster.clock().now() < end && !self.cluster.has_failed()
        {
            if self.check_session(&mut held) {
                break;
            }
            self.step(&mut held).await;
        }
        self.end_session(held).await;
    }

    /// Uses the session once, in a random way.
    async fn step(&mut self, held: &mut HeldSession) {
        let member = &held.member;
        let lease = held.session.lease();
        let ttl = held.session.ttl();
        match self.rng.below(26) {
            12..20 => self.lock(held).await,
            20..24 => self.consume(held).await,
            24.. => self.use_barrier(held).await,
            0 | 1 => {
                let _ = self.put(member, lease).await;
            }
            2 => {
                // This put detaches the key from the lease, so the key remains after the end of the
                // lease.
                let key = self.key();
                let value = self.value();
                let _ = member.store.put(key, value).timeout(self.workload.timeout).await;
            }
            3 => {
                let key = self.key();
                let _ = member.store.delete(key).timeout(self.workload.timeout).await;
            }
            4 => self.check_time_to_live(held).await,
            5 => self.keep_alive(lease).await,
            8 => {
                // Compact at the newest revision, so that waiting clients and observers may miss
                // events.
                let revision = self.checks.newest();
                let _ = member.store.compact(revision).timeout(self.workload.timeout).await;
            }
            6 => self.pause_process(held, ttl).await,
            7 => {
                let limit = self.rng.duration(Duration::ZERO, ttl);
                self.wait_for_loss(held, limit).await;
            }
            _ => self.pause(ttl / 2).await,
        }
    }

    /// Pauses the client together with its member, sometimes for longer than the TTL.
    ///
    /// Afterwards, the client first checks its session.
    async fn pause_process(&mut self, held: &mut HeldSession, ttl: Duration) {
        self.pause_with(&held.member, ttl).await;
        if !held.view.was_lost && self.check_session(held) {
            self.cluster.record_rare_path(RarePath::HolderPaused);
        }
    }

    async fn pause_with(&mut self, member: &Endpoint, ttl: Duration) {
        let duration = self.rng.duration(Duration::ZERO, ttl * 2);
        self.note(|| format!("is paused with {} for {duration:?}", member.name));
        // Skip the pause if it would last beyond the end of the faults.
        let ends = self.cluster.clock().now() + duration;
        if self.cluster.is_running(member.process) && ends < self.workload.until {
            self.cluster.pause_process(member.process, duration);
        }
        self.cluster.clock().sleep(duration).await;
    }

    /// Checks the response of `time_to_live`. A lease must be found until it has ended (`LSE-20`).
    async fn check_time_to_live(&mut self, held: &mut HeldSession) {
        let lease = held.session.lease();
        let began = self.cluster.instant();
        let view = held.member.store.time_to_live(lease).keys().timeout(self.workload.timeout);
        let Ok(outcome) = view.await else { return };
        let leases = self.checks.leases.lock();
        let had_ended = leases.had_ended_before(lease, began);
        let has_ended = leases.has_ended(lease);
        drop(leases);
        let wrong = match outcome.remaining {
            None => !has_ended,
            Some(left) => had_ended || left > held.session.ttl(),
        };
        if wrong {
            self.cluster.fail(format!("LSE-20: wrong time to live of lease {lease}: {outcome:?}"));
        }
    }

    /// Waits for the loss of the session for up to `limit`. The task must wake in time (`REC-2`).
    async fn wait_for_loss(&mut self, held: &mut HeldSession, limit: Duration) {
        let woken = with_timeout(&self.cluster.clock(), limit, held.session.lost()).await;
        if woken.is_none() && self.is_wake_late(held) {
            let lease = held.session.lease();
            self.cluster.fail(format!("REC-2: the loss of lease {lease} was not reported"));
        }
        let is_lost = self.check_session(held);
        if woken.is_some() && !is_lost {
            self.cluster.fail("REC-2: a session was reported as lost, but is not");
        }
    }

    /// Checks the session, and returns whether it is lost.
    fn check_session(&self, held: &mut HeldSession) -> bool {
        let now = self.cluster.local_time(held.member.process);
        let is_serving = self.cluster.is_serving(held.member.process);
        let has_ended = self.checks.leases.lock().has_ended(held.session.lease());
        let checked = held.view.check(&held.session, now, is_serving && !has_ended);
        checked.unwrap_or_else(|message| {
            self.cluster.fail(format!("{message}: {:?}", held.session));
            true
        })
    }

    /// Ends the session in a random way.
    async fn end_session(&mut self, mut held: HeldSession) {
        let lease = held.session.lease();
        match self.rng.below(6) {
            0 => self.orphan(held),
            1 => {
                let member = held.member.clone();
                self.revoke(&member, lease).await;
                let limit = held.session.ttl() * 2;
                self.wait_for_loss(&mut held, limit).await;
                self.drop_session(held).await;
            }
            2 | 3 => self.drop_session(held).await,
            _ => self.close(held).await,
        }
    }

    fn orphan(&mut self, held: HeldSession) {
        let lease = held.session.lease();
        self.note(|| format!("orphans {lease}"));
        // Orphaning a session does not revoke its lease. The lease lasts until its deadline, and
        // another client may adopt it.
        let HeldSession { session, has_waited, .. } = held;
        session.orphan();
        if !has_waited && self.rng.chance(500_000) {
            self.shared.orphaned_leases.lock().push(lease);
        }
    }

    /// Drops the session. A leaked guard keeps it open, until the client drops that guard too.
    async fn drop_session(&mut self, held: HeldSession) {
        let HeldSession { session, has_leaked_key, .. } = held;
        let ttl = session.ttl();
        self.note(|| format!("drops {}", session.lease()));
        self.checks.leases.lock().record_close(session.lease());
        drop(session);
        if has_leaked_key {
            self.pause(ttl * 2).await;
            drop(self.leaked.pop());
        }
    }

    async fn close(&mut self, held: HeldSession) {
        let lease = held.session.lease();
        self.note(|| format!("closes {lease}"));
        let began = self.cluster.instant();
        self.checks.leases.lock().record_revoke(lease);
        let was_lost = held.session.is_lost();
        let closed = held.session.close().timeout(self.workload.timeout).await;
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
    /// `now` is the reading of the member's clock. `is_alive` is true if the lease still exists and
    /// the member does not stop. In that case, the session may be lost only after its deadline.
    fn check(&mut self, session: &Session, now: Instant, is_alive: bool) -> Result<bool, String> {
        let deadline = session.managed_lease().deadline();
        let lost = session.is_lost();
        let remaining = session.remaining();
        let has_zero_timeout = lost || session.managed_lease().is_tied;
        let left = if has_zero_timeout { Duration::ZERO } else { deadline.since(now) };
        let wrong = if self.was_lost && !lost {
            Some("REC-2: a lost session became valid again")
        } else if deadline < self.deadline && !lost {
            Some("REC-2: the deadline of a session decreased")
        } else if now >= deadline && !lost {
            Some("REC-2: a session is valid after its deadline")
        } else if lost && now < self.deadline && is_alive && !self.was_lost {
            Some("REC-2: a session was lost without a reason")
        } else if remaining != left {
            Some("REC-2: the remaining time of a session does not match its deadline")
        } else {
            None
        };
        self.was_lost = lost;
        self.deadline = deadline;
        wrong.map_or(Ok(lost), |wrong| Err(wrong.to_owned()))
    }
}
