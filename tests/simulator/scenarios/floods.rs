//! A caller that repeats a small write, beside callers that write as fast as they can.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::Scenario;
use super::hot_keys::in_zones;
use super::roles::builder;
use quorate::internals::sample;
use quorate::{Compare, KeyRange, Op, Store};

const DURATION: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug)]
enum Flood {
    /// Puts on links with a bandwidth of `megabytes` a second.
    Puts { callers: usize, bytes: usize, megabytes: u32 },
    /// Transactions whose conditions take several log entries.
    Scans,
}

/// Where the small writes come from. The flood is on a follower.
#[derive(Clone, Copy, Debug)]
enum Neighbor {
    SameShare,
    OtherShare,
    OtherMember,
    /// The flood comes from the same client.
    SameClient,
}

const NEIGHBORS: [Neighbor; 4] =
    [Neighbor::SameShare, Neighbor::OtherShare, Neighbor::OtherMember, Neighbor::SameClient];

/// Repeats `call` in several tasks until `has_ended`. Returns the number of its successes.
fn repeat<F: Future<Output = bool> + Send>(
    scenario: &Scenario,
    callers: usize,
    has_ended: &Arc<AtomicBool>,
    call: impl Fn() -> F + Clone + Send + Sync + 'static,
) -> Arc<AtomicU32> {
    let successes = Arc::new(AtomicU32::new(0));
    for _ in 0..callers {
        let call = call.clone();
        let has_ended = Arc::clone(has_ended);
        let successes = Arc::clone(&successes);
        scenario.cluster.spawn(async move {
            while !has_ended.load(Ordering::Relaxed) && call().await {
                successes.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    successes
}

impl Flood {
    fn start(
        self,
        scenario: &Scenario,
        store: Store,
        has_ended: &Arc<AtomicBool>,
    ) -> Arc<AtomicU32> {
        match self {
            Self::Puts { callers, bytes, megabytes } => {
                let bandwidth = NonZeroU32::new(megabytes * 1_000_000).unwrap();
                for name in scenario.cluster.names() {
                    scenario.cluster.limit_bandwidth(&name, bandwidth).unwrap();
                }
                let value = Bytes::from(vec![0; bytes]);
                repeat(scenario, callers, has_ended, move || {
                    let put = store.put("flood", value.clone()).timeout(DURATION * 9);
                    async move { put.await.is_ok() }
                })
            }
            Self::Scans => {
                for first in 0..20 {
                    let puts = (0..100).map(|last| Op::put(format!("keys/{first}/{last}"), ""));
                    scenario.wait(store.txn().then(Vec::from_iter(puts))).unwrap();
                }
                let is_new = || Compare::version(KeyRange::prefix("keys/")).less_than(2);
                repeat(scenario, 3, has_ended, move || {
                    let scan = (0..99).fold(store.txn(), |txn, _| txn.when(is_new()));
                    async move { scan.then(Op::put("flood", "")).await.is_ok() }
                })
            }
        }
    }

    /// Returns how many small writes and how many writes of the flood succeed in `duration`.
    fn run(self, neighbor: Neighbor, duration: Duration) -> [u32; 2] {
        let scenario = in_zones(builder(7));
        let [follower, other] = &scenario.others;
        let flooded = match neighbor {
            Neighbor::SameClient => scenario.client("app", follower),
            _ => scenario.store(follower),
        };
        let store = match neighbor {
            Neighbor::SameShare | Neighbor::SameClient => flooded.clone(),
            Neighbor::OtherShare => flooded.with_share("other"),
            Neighbor::OtherMember => scenario.store(other),
        };
        let has_ended = Arc::default();
        let flood = self.start(&scenario, flooded, &has_ended);
        scenario.run(duration / 4);
        let before = flood.load(Ordering::Relaxed);
        let small = repeat(&scenario, 1, &has_ended, move || {
            let put = store.put("small", "").timeout(DURATION * 9);
            async move { put.await.is_ok() }
        });
        scenario.run(duration);
        has_ended.store(true, Ordering::Relaxed);
        [small.load(Ordering::Relaxed), flood.load(Ordering::Relaxed) - before]
    }
}

/// SEL-21 to SEL-23. The numbers are the fewest small writes for each of [`NEIGHBORS`], and the
/// fewest writes of the flood. Without the pause, a member would complete 25 times fewer small
/// writes beside its values of 100 KB and more.
#[test]
fn small_writes_and_a_flood_both_make_progress() {
    let puts = |callers, bytes, megabytes| Flood::Puts { callers, bytes, megabytes };
    let floods = [
        (puts(100, 100_000, 20), DURATION / 2, [200, 200, 300, 6], 170),
        (Flood::Scans, DURATION / 40, [12, 12, 12, 7], 4),
        (puts(600, 2_000, 1), DURATION, [2, 12, 90, 2], 1_700),
        (puts(100, 10_000, 1), DURATION, [14, 14, 90, 7], 350),
        (puts(100, 100_000, 1), DURATION * 2, [700, 700, 1_000, 10], 22),
        (puts(20, 900_000, 20), DURATION / 2, [180, 180, 260, 6], 15),
    ];
    let cases = floods.into_iter().flat_map(|flood| [0, 1, 2, 3].map(|number| (flood, number)));
    for ((flood, duration, least_small, least_flood), number) in sample(7, cases) {
        let neighbor = NEIGHBORS[number];
        let [small, flooded] = flood.run(neighbor, duration);
        assert!(
            small >= least_small[number] && flooded >= least_flood,
            "{flood:?}, {neighbor:?}: {small} small writes, and {flooded} of the flood"
        );
    }
}

/// SEL-22: The scans take half of the time, and the links carry 200 puts a second.
#[test]
fn a_flood_uses_the_pauses_between_large_commands() {
    let scenario = in_zones(builder(7));
    let store = scenario.store(&scenario.others[0]);
    let has_ended = Arc::default();
    let scans = Flood::Scans.start(&scenario, store.clone(), &has_ended);
    let flood = Flood::Puts { callers: 100, bytes: 100_000, megabytes: 20 };
    let puts = flood.start(&scenario, store, &has_ended);
    scenario.run(DURATION / 4);
    has_ended.store(true, Ordering::Relaxed);
    let [scans, puts] = [scans, puts].map(|successes| successes.load(Ordering::Relaxed));
    assert!(scans >= 2 && puts >= 80, "{scans} scans and {puts} puts");
}
