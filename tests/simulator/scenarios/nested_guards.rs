//! What a process has acquired through a fenced handle comes free after that fence is lost.

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::locks::{TTL, for_each_case};
use super::roles::{HOSTS, builder};
use quorate::internals::sample;
use quorate::{ErrorKind, LeaseId, Op, Result, Store};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Polls `steps` a few times. The caller then keeps them without a poll, like a thread that hangs.
fn poll_for_a_while(scenario: &Scenario, steps: &mut (impl Future + Unpin), polls: usize) {
    for _ in 0..polls {
        assert!(poll_once(steps).is_pending());
        scenario.run(MS * 20);
    }
}

/// REC-94
#[test]
fn the_successor_of_a_hanging_leader_acquires_its_lock() {
    for_each_case(|scenario, host, kind, store, other| {
        let bystander = scenario.wait(kind.acquire(&store, "bystander")).unwrap();
        let lead = store.election("e").lead("", async move |leader| {
            let _guard = kind.acquire(leader.store(), "l").await?;
            pending::<Result<()>>().await
        });
        let mut hanging = Box::pin(async move { lead.stall_timeout(SECOND).await });
        poll_for_a_while(scenario, &mut hanging, 20);
        assert_eq!(scenario.entries().len(), 3, "{host:?} {kind:?}");

        let session = scenario.wait(other.session(TTL)).unwrap();
        let successor = scenario.wait(other.election("e").campaign("").session(&session)).unwrap();
        drop(scenario.wait(kind.acquire(successor.store(), "l").timeout(TTL)).unwrap());
        assert!(!bystander.is_lost(), "{host:?} {kind:?}");
    });
}

/// The ways to hold something that only one process can have.
#[derive(Clone, Copy, Debug)]
enum Holding {
    Lock,
    TwiceNestedLock,
    Campaign,
    Claim,
    Hold,
    Worker,
    Shard,
}

impl Holding {
    /// Acquires the resource through `store`, sets `is_held`, and never lets go.
    fn run(
        self,
        store: Store,
        is_held: &Arc<Mutex<bool>>,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> {
        let is_held = Arc::clone(is_held);
        let keep = move || {
            *is_held.lock() = true;
            pending::<Result<()>>()
        };
        match self {
            Self::Lock => Box::pin(async move {
                let _guard = store.lock("l").acquire().await?;
                keep().await
            }),
            Self::TwiceNestedLock => Box::pin(async move {
                let middle = store.lock("middle").acquire().await?;
                let _guard = middle.store().lock("l").acquire().await?;
                keep().await
            }),
            Self::Campaign => Box::pin(async move {
                let session = store.session(TTL).await?;
                let _leadership = store.election("e").campaign("").session(&session).await?;
                keep().await
            }),
            Self::Claim => Box::pin(async move {
                let session = store.session(TTL).await?;
                let _job = store.queue("q").claim().session(&session).await?;
                keep().await
            }),
            Self::Hold => Box::pin(async move {
                store.lock("l").hold(async move |_| keep().await).await.map(drop)
            }),
            Self::Worker => Box::pin(async move {
                store.queue("q").work(async move |_| keep().await).backoff(MS, MS).await
            }),
            Self::Shard => Box::pin(async move {
                let name = store.put("name", "").await?.header.revision.to_string();
                store.shards("s", 1).run(&name, async move |_| keep().await).await
            }),
        }
    }
}

/// REC-94: The process hangs at any step of its request, or afterwards.
#[test]
fn whatever_hangs_under_a_lost_fence_comes_free_within_its_ttl() {
    use Holding::{Campaign, Claim, Hold, Lock, Shard, TwiceNestedLock, Worker};

    let holdings = [Lock, TwiceNestedLock, Campaign, Claim, Hold, Worker, Shard];
    let cases = holdings.into_iter().flat_map(|holding| HOSTS.map(|host| (holding, host)));
    let mut blocked = Vec::new();
    for (holding, host) in sample(2, cases) {
        for polls in 1.. {
            let scenario = Scenario::of(builder(7));
            let store = host.store(&scenario);
            let other = scenario.store(&scenario.others[1]);
            scenario.wait(store.queue("q").enqueue("")).unwrap();
            let outer = scenario.wait(store.lock("outer").acquire()).unwrap();
            let was_held = Arc::default();
            let mut hanging = holding.run(outer.store().clone(), &was_held);
            poll_for_a_while(&scenario, &mut hanging, polls);

            scenario.wait(other.delete(outer.key().clone())).unwrap();
            let is_held = Arc::default();
            scenario.start(holding.run(other, &is_held));
            if !scenario.cluster.run_until(TTL, |_| *is_held.lock()).unwrap() {
                blocked.push((holding, host, polls));
            }
            if *was_held.lock() {
                break;
            }
        }
    }
    assert!(blocked.is_empty(), "{blocked:?}");
}

/// REC-94: The step of a stopped loop has the only guard of its session, and notices the loss.
#[test]
fn a_guard_that_has_lost_its_fence_keeps_its_key_until_its_deadline() {
    for (has_own_session, closes) in [(false, false), (true, false), (false, true)] {
        for_each_case(|scenario, host, kind, store, other| {
            let step = Arc::new(Mutex::new(None));
            let passed = Arc::clone(&step);
            let lead = store.election("e").lead("", async move |leader| {
                let mut request = kind.acquire(leader.store(), "l");
                if has_own_session {
                    request = request.session(&leader.store().session(TTL).await?);
                }
                let guard = request.await?;
                guard.valid_until();
                *passed.lock() = Some(guard);
                pending::<Result<()>>().await
            });
            let clock = scenario.cluster.clock();
            let started_at = clock.now();
            scenario.wait(lead.grace(MS).until(clock.sleep(SECOND))).unwrap();

            let guard = step.lock().take().unwrap();
            let error = scenario.wait(guard.store().put("k", "")).unwrap_err();
            assert!(error.kind() == ErrorKind::Lost && guard.is_lost());
            if closes {
                host.close(scenario, &store);
            }
            drop(scenario.wait(kind.acquire(&other, "l").timeout(TTL)).unwrap());
            let took = clock.now() - started_at;
            assert!(took > TTL - MS * 20, "{host:?} {has_own_session} {closes}: {took:?}");
        });
    }
}

/// REC-94
#[test]
fn the_holder_of_a_guard_that_has_lost_its_fence_can_release_it_early() {
    for_each_case(|scenario, host, kind, store, _| {
        let outer = scenario.wait(kind.acquire(&store, "outer")).unwrap();
        let released = scenario.wait(kind.acquire(outer.store(), "released")).unwrap();
        let dropped = scenario.wait(kind.acquire(outer.store(), "dropped")).unwrap();
        drop(outer);
        scenario.run(SECOND);
        assert!(released.is_lost() && dropped.is_lost());
        drop(dropped);
        assert!(scenario.wait(released.release()).unwrap());
        assert_eq!(scenario.entries(), [], "{host:?} {kind:?}");
    });
}

/// REC-94: The holder never sees that the cluster has rejected its release.
#[test]
fn a_lock_comes_free_if_its_holder_hangs_in_a_failed_release() {
    for_each_case(|scenario, _, kind, store, other| {
        let outer = scenario.wait(kind.acquire(&store, "outer")).unwrap();
        let guard = scenario.wait(kind.acquire(outer.store(), "l")).unwrap();
        let mut release = guard.release().then(Op::put("k", "").lease(LeaseId::new(1)));
        poll_for_a_while(scenario, &mut release, 1);
        drop(outer);
        drop(scenario.wait(kind.acquire(&other, "l").timeout(TTL)).unwrap());
    });
}
