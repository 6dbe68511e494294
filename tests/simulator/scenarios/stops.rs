//! A stop releases nothing under running work.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use parking_lot::Mutex;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::locks::{TTL, for_each_case};
use super::roles::{Host, builder};
use quorate::election::Leadership;
use quorate::internals::{sample, stop_guards};
use quorate::{Error, ErrorKind, Result, Store};
use quorate_sim::Cluster;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// How long a hand-over can take.
const DELAY: Duration = Duration::from_millis(300);

impl Host {
    pub(super) fn close(self, scenario: &Scenario, store: &Store) {
        let name = match self {
            Self::RaftLeader => scenario.leader.clone(),
            Self::Follower => scenario.others[0].clone(),
            Self::Client => return scenario.wait(store.disconnect()).unwrap(),
        };
        scenario.wait(scenario.cluster.clone().close(name, TTL)).unwrap();
    }
}

/// REC-81
#[test]
fn a_close_leaves_a_held_lock_to_expire_and_removes_the_waiters() {
    for_each_case(|scenario, host, kind, store, other| {
        let _held = scenario.wait(kind.acquire(&store, "held")).unwrap();
        let _tied = scenario.wait(kind.acquire(&store, "tied").end_on_crash()).unwrap();
        let released = scenario.wait(kind.acquire(&store, "released")).unwrap();
        let _busy = scenario.wait(kind.acquire(&other, "busy")).unwrap();
        let waiter = scenario.start(kind.acquire(&store, "busy"));
        let next = scenario.start(kind.acquire(&other, "held"));
        // A waiter that is polled would delete its own key when it sees the close.
        let mut unpolled = kind.acquire(&store, "busy");
        for _ in 0..4 {
            assert!(poll_once(&mut unpolled).is_pending());
            scenario.run(MS * 100);
        }
        let entering = kind.acquire(&store, "busy");
        scenario.cluster.spawn(async move { drop(entering.await) });
        drop(released);

        host.close(scenario, &store);
        scenario.run(DELAY);
        assert_eq!(waiter.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Closed);
        assert_eq!(scenario.entries().len(), 3, "{host:?} {kind:?}: held, its waiter and busy");
        scenario.run(TTL / 2);
        assert!(next.lock().is_none(), "{host:?} {kind:?}");
        scenario.run(TTL);
        assert!(next.lock().take().unwrap().is_ok());
    });
}

/// REC-81
#[test]
fn a_close_without_a_guard_revokes_the_shared_session() {
    for_each_case(|scenario, host, kind, store, other| {
        drop(scenario.wait(kind.acquire(&store, "l")).unwrap());
        host.close(scenario, &store);
        scenario.run(DELAY);
        assert_eq!(scenario.wait(other.leases()).unwrap().leases, [], "{host:?} {kind:?}");
    });
}

/// REC-82
#[test]
fn the_guards_of_a_stopping_node_have_one_grace_period_together() {
    for is_stubborn in [false, true] {
        let scenario = Scenario::of(builder(7));
        let store = scenario.store(&scenario.leader);
        let session = scenario.session(&scenario.leader);
        scenario.wait(store.queue("q").enqueue("")).unwrap();
        let guard = scenario.wait(store.lock("l").acquire()).unwrap();
        let job = scenario.wait(store.queue("q").claim().session(&session)).unwrap();
        let waiter = scenario.start(store.lock("l").acquire());
        let notices = [guard.stopping(), job.stopping()].map(|notice| scenario.start(notice));
        assert!(!guard.is_stopping() && notices.iter().all(|notice| notice.lock().is_none()));

        let backend = scenario.cluster.backend(&scenario.leader).unwrap();
        let stopped = scenario.start(stop_guards(&backend, SECOND * 5));
        assert!(guard.is_stopping() && job.is_stopping() && !guard.is_lost());
        assert!(notices.iter().all(|notice| notice.lock().is_some()));
        let refused = scenario.wait(store.lock("new").acquire()).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Closed);
        drop(scenario.wait(guard.store().lock("inner").acquire()).unwrap());

        // The waiter gets no guard, because the close would follow immediately.
        assert!(scenario.wait(guard.release()).unwrap());
        scenario.run(SECOND * 3);
        assert_eq!(waiter.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Closed);
        assert!(stopped.lock().is_none());
        if is_stubborn {
            scenario.run(SECOND * 2);
        } else {
            scenario.wait(job.ack()).unwrap();
            scenario.run(MS);
        }
        assert!(stopped.lock().is_some());
    }
}

/// The ways in which work learns its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Lead,
    LeadWithSession,
    Hold,
    Job,
    Shard,
}

/// How the work of the first holder ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The loop is stopped, and drops the work after its grace period.
    Grace,
    LoopDropped,
    Close,
    /// The loop is stopped, and the work returns.
    Return,
}

/// Work that records when it starts, and can ask for its deadline.
#[derive(Clone)]
struct Work {
    cluster: Cluster,
    asks: bool,
    returns: bool,
    started_at: Arc<Mutex<Option<Duration>>>,
}

impl Work {
    fn new(scenario: &Scenario, asks: bool, returns: bool) -> Self {
        Self { cluster: scenario.cluster.clone(), asks, returns, started_at: Arc::default() }
    }

    async fn run<T>(&self, ask: impl FnOnce() -> T, stopping: impl Future) -> Result<()> {
        self.started_at.lock().get_or_insert(self.cluster.clock().now());
        if self.asks {
            ask();
        }
        stopping.await;
        if self.returns { Ok(()) } else { pending().await }
    }

    /// Runs this work in `role` until `stop` completes.
    async fn in_role(self, role: Role, store: Store, stop: impl Future) -> Result<()> {
        let election = store.election("e");
        let name = format!("{:?}", self.cluster.clock().now());
        let lead = async |leader: &Leadership| {
            if role == Role::LeadWithSession {
                return self.run(|| leader.session().remaining(), leader.stopping()).await;
            }
            self.run(|| leader.valid_until(), leader.stopping()).await
        };
        match role {
            Role::Lead | Role::LeadWithSession => {
                election
                    .lead("", async |leader| lead(&leader).await)
                    .grace(SECOND)
                    .until(stop)
                    .await
            }
            Role::Hold => {
                let lock = store.lock("l");
                let hold = lock
                    .hold(async |guard| self.run(|| guard.valid_until(), guard.stopping()).await);
                hold.grace(SECOND).until(stop).await.map(drop)
            }
            Role::Job => {
                let worker = store.queue("q").work(async |job| {
                    self.run(|| job.valid_until(), job.stopping()).await?;
                    job.release().await
                });
                worker.grace(SECOND).until(stop).await
            }
            Role::Shard => {
                let shards = store.shards("s", 1).run(&name, async |shard| {
                    self.run(|| shard.valid_until(), shard.stopping()).await
                });
                shards.grace(SECOND).until(stop).await
            }
        }
    }
}

/// Runs `steps`, and drops them when `event` completes.
async fn drop_at(event: impl Future, steps: impl Future) {
    select(Box::pin(event), Box::pin(steps)).await;
}

/// Returns how long after the start of the first holder's work the next holder starts.
fn time_of_hand_over(host: Host, role: Role, end: End, asks: bool) -> Duration {
    let scenario = Scenario::of(builder(7));
    let store = host.store(&scenario);
    scenario.wait(store.queue("q").enqueue("")).unwrap();
    let first = Work::new(&scenario, asks, end == End::Return);
    let second = Work::new(&scenario, false, false);

    let clock = scenario.cluster.clock();
    let stop_after = if matches!(end, End::Grace | End::Return) { SECOND } else { TTL * 100 };
    let drop_after = if end == End::LoopDropped { SECOND } else { TTL * 100 };
    let running = first.clone().in_role(role, store.clone(), clock.sleep(stop_after));
    let ended = scenario.start(drop_at(clock.sleep(drop_after), Box::pin(running)));
    scenario.run(DELAY);
    let other = scenario.store(&scenario.others[1]);
    scenario.start(Box::pin(second.clone().in_role(role, other, pending::<()>())));
    if end == End::Close {
        host.close(&scenario, &store);
    }
    scenario.run(SECOND * 2);
    assert!(ended.lock().is_some(), "the loop waits: {host:?} {role:?} {end:?}");
    scenario.cluster.run_until(TTL * 2, |_| second.started_at.lock().is_some()).unwrap();
    let [first, second] = [first, second].map(|work| work.started_at.lock().unwrap());
    second - first
}

/// REC-87
#[test]
fn dropped_work_keeps_its_role_until_the_deadline_that_it_was_given() {
    let roles = [Role::Lead, Role::LeadWithSession, Role::Hold, Role::Job, Role::Shard];
    let hosts = [Host::Follower, Host::Client];
    let cases = hosts.into_iter().flat_map(|host| roles.map(|role| (host, role)));
    for (host, role) in sample(4, cases) {
        for end in [End::Grace, End::LoopDropped, End::Close, End::Return] {
            for asks in [true, false] {
                let time = time_of_hand_over(host, role, end, asks);
                let allowed = match end {
                    End::Grace | End::LoopDropped if asks => TTL - DELAY..TTL + DELAY,
                    // The lease expires, and a job then waits for its backoff.
                    End::Close if asks => TTL - DELAY..TTL * 2,
                    _ => Duration::ZERO..SECOND * 2 + DELAY,
                };
                assert!(allowed.contains(&time), "{host:?} {role:?} {end:?} {asks}: {time:?}");
            }
        }
    }
}

/// REC-87
#[test]
fn only_the_shards_whose_work_has_asked_wait_for_their_deadline() {
    for is_stopped in [false, true] {
        let scenario = Scenario::of(builder(7));
        let clock = scenario.cluster.clock();
        let first = scenario.store(&scenario.leader).shards("s", 4).run("a", async |shard| {
            if shard.index() % 2 == 0 {
                shard.valid_until();
            }
            pending::<Result<(), Error>>().await
        });
        let stop = clock.sleep(if is_stopped { SECOND / 2 } else { TTL * 100 });
        scenario.start(first.grace(SECOND).until(stop));

        let owned = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&owned);
        scenario.start(scenario.store(&scenario.others[0]).shards("s", 4).run("b", {
            async move |shard| {
                noted.lock().push(shard.index() % 2);
                Ok::<_, Error>(())
            }
        }));
        let moved = if is_stopped { 2 } else { 1 };
        scenario.run(TTL - SECOND);
        assert_eq!(*owned.lock(), vec![1; moved], "stopped: {is_stopped}");
        scenario.run(SECOND * 2);
        assert_eq!(owned.lock().len(), 2 * moved, "stopped: {is_stopped}");
    }
}

/// REC-87
#[test]
fn an_outranked_leader_keeps_its_role_until_the_deadline_of_its_dropped_work() {
    let scenario = Scenario::of(builder(7));
    let first = Work::new(&scenario, true, false);
    let store = scenario.store(&scenario.leader);
    scenario.start(Box::pin(first.in_role(Role::Lead, store, pending::<()>())));
    let preferred = scenario.store(&scenario.others[0]).election("e").priority(1);
    let session = scenario.session(&scenario.others[0]);
    let elected = scenario.start(preferred.preempt_delay(MS).campaign("").session(&session));
    scenario.run(TTL - SECOND);
    assert!(elected.lock().is_none());
    scenario.run(SECOND);
    assert!(elected.lock().is_some());
}

/// REC-80, REC-87: A step on another thread has the session of a dropped leader, or a guard of it.
#[test]
fn a_step_that_outlives_its_leader_can_rely_on_its_session_and_its_guard() {
    for has_guard in [false, true] {
        let scenario = Scenario::of(builder(7));
        let store = scenario.store(&scenario.leader);
        let step = Arc::new(Mutex::new(None));
        let passed = Arc::clone(&step);
        let lock = store.lock("l");
        let lead = store.election("e").lead("", async move |leader| {
            let session = leader.session().clone();
            let guard =
                if has_guard { Some(lock.acquire().session(&session).await?) } else { None };
            if !has_guard {
                session.remaining();
            }
            *passed.lock() = Some((session, guard));
            pending::<Result<()>>().await
        });
        scenario.start(lead.grace(SECOND).until(scenario.cluster.clock().sleep(SECOND)));
        scenario.run(TTL - SECOND * 2);
        let (session, guard) = step.lock().take().unwrap();
        assert!(session.remaining() <= SECOND * 2 && !session.is_lost(), "{has_guard}");
        scenario.run(TTL);
        assert_eq!(scenario.entries().len(), usize::from(has_guard));
        assert!(guard.is_none_or(|guard| !guard.is_lost()));
        assert!(session.is_lost());
    }
}

/// REC-82
#[test]
fn a_stop_does_not_wait_for_a_lost_guard() {
    let scenario = Scenario::of(builder(7));
    let store = scenario.store(&scenario.leader);
    let session = scenario.session(&scenario.leader);
    let ended = scenario.lock(&scenario.leader, &session);
    let outer = scenario.wait(store.lock("outer").acquire()).unwrap();
    let inner = scenario.wait(outer.store().lock("inner").acquire()).unwrap();
    session.orphan();
    drop(outer);
    assert!(ended.is_lost() && inner.is_lost());
    let backend = scenario.cluster.backend(&scenario.leader).unwrap();
    assert!(scenario.start(stop_guards(&backend, SECOND * 5)).lock().is_some());
}

/// A test that runs many seeds would otherwise run out of memory.
#[test]
fn a_dropped_cluster_frees_its_members_and_clients() {
    for host in [Host::Follower, Host::Client] {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let guard = scenario.wait(store.lock("held").acquire()).unwrap();
        scenario.cluster.spawn(async move { guard.lost().await });
        scenario.run(SECOND);
        // The release stays pending, because the cluster does not run again.
        drop(scenario.wait(store.lock("released").acquire()).unwrap());

        let mut world = scenario.cluster.shared.world.lock();
        let cores = world.machines.iter().map(|node| node.core().unwrap());
        let members = Vec::from_iter(cores.map(|core| Arc::downgrade(core.watch_hub())));
        let clients = world.clients.running().into_iter();
        let clients = Vec::from_iter(
            clients.map(|at| Arc::downgrade(&world.clients.get_mut(at).unwrap().host)),
        );
        drop(world);
        drop((store, scenario));
        assert!(members.iter().all(|hub| hub.strong_count() == 0), "{host:?}");
        assert!(clients.iter().all(|client| client.strong_count() == 0), "{host:?}");
    }
}
