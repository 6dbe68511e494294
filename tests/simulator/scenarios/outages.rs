//! Scenarios with the grace that leases have after an outage. The election timeout is one second.

use std::time::Duration;

use super::Scenario;
use quorate::internals::sample;
use quorate::{LeaseId, Store};
use quorate_sim::{Builder, Cluster, Seed};

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);
const GRACE: Duration = Duration::from_secs(6);

/// The time by which a test can see the return of the quorum, or the end of a lease, too late.
const MARGIN: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum OutageKind {
    Crash,
    Partition,
    Freeze,
    StalledDisks,
}

/// The majority that fails.
#[derive(Clone, Copy, Debug)]
enum Victims {
    Followers,
    LeaderAndFollower,
    All,
}

#[derive(Clone, Copy, Debug)]
struct OutagePlan {
    kind: OutageKind,
    victims: Victims,
    length: Duration,
}

/// Returns an outage of each kind, for each majority and each length in `seconds`.
fn plans(seconds: &[u32]) -> Vec<OutagePlan> {
    use OutageKind::{Crash, Freeze, Partition, StalledDisks};
    let mut plans = Vec::new();
    for kind in [Crash, Partition, Freeze, StalledDisks] {
        for victims in [Victims::Followers, Victims::LeaderAndFollower, Victims::All] {
            let plan = |count: &u32| OutagePlan { kind, victims, length: SECOND * *count };
            plans.extend(seconds.iter().map(plan));
        }
    }
    plans
}

/// Returns a new cluster for a sample of the [`plans`].
fn cases(stride: usize, seconds: &[u32]) -> impl Iterator<Item = (Scenario, OutagePlan)> {
    let seeded = sample(stride, plans(seconds).into_iter().zip(0..));
    seeded.map(|(plan, seed)| (Scenario::of(Builder::new(Seed::new(seed))), plan))
}

impl Scenario {
    /// Runs through an outage, until the cluster commits again.
    fn run_outage(&self, plan: OutagePlan) {
        let cluster = &self.cluster;
        let leader = cluster.wait_for_leader().unwrap();
        let store = self.store(&leader);
        let mut names = cluster.names();
        names.sort_by_key(|name| *name != leader);
        let victims = match plan.victims {
            Victims::Followers => &names[1..],
            Victims::LeaderAndFollower => &names[..2],
            Victims::All => &names[..],
        };
        for name in victims {
            match plan.kind {
                OutageKind::Crash => cluster.crash(name).unwrap(),
                OutageKind::Partition => cluster.isolate(name).unwrap(),
                OutageKind::Freeze => cluster.pause(name, plan.length).unwrap(),
                OutageKind::StalledDisks => cluster.stall_disk(name, plan.length).unwrap(),
            }
        }
        // A disk stalls only when it has something to write.
        cluster.spawn(async move { drop(store.put("during", "").await) });
        self.run(plan.length);

        cluster.heal();
        for name in victims.iter().filter(|name| !cluster.is_up(name).unwrap()) {
            cluster.start(name).unwrap();
        }
        self.wait(self.leader_store().put("after", "")).unwrap();
    }

    fn leader_store(&self) -> Store {
        self.store(&self.cluster.wait_for_leader().unwrap())
    }

    /// Grants a lease, and attaches a key to it. The id replaces "LEASE" in the key.
    fn lease_with_key(&self, ttl: Duration, key: &str, value: &'static str) -> LeaseId {
        let store = self.leader_store();
        let lease = self.wait(store.grant(ttl)).unwrap().id;
        let key = key.replace("LEASE", &format!("{:x}", lease.get()));
        self.wait(store.put(key, value).lease(lease)).unwrap();
        self.run(SECOND);
        lease
    }

    /// Runs until the leader has no lease left. Returns how long that has taken.
    fn time_until_leases_end(&self) -> Duration {
        let began = self.cluster.clock().now();
        let have_ended =
            |cluster: &Cluster| cluster.leader().is_some() && cluster.remaining_ttls().is_empty();
        assert!(self.cluster.run_until(TTL * 2, have_ended).unwrap(), "a lease does not end");
        self.cluster.clock().now() - began
    }
}

/// LSE-35, LSE-36
#[test]
fn an_abandoned_key_ends_after_the_grace_and_within_its_ttl() {
    for (scenario, plan) in cases(5, &[1, 3, 5, 9, 15, 60]) {
        scenario.lease_with_key(TTL, "k", "");
        scenario.run_outage(plan);
        let left = scenario.time_until_leases_end();
        assert!((GRACE - MARGIN..TTL + MARGIN).contains(&left), "{plan:?}: {left:?}");
    }
}

/// LSE-35, LSE-36: The client renews its lease as a client of etcd does. Other writes make the
/// leader propose ticks during the outage.
#[test]
fn a_client_that_keeps_renewing_keeps_its_key() {
    for (scenario, plan) in cases(5, &[7, 15, 60]) {
        let store = scenario.client("holder", &scenario.others[0]);
        let lease = scenario.wait(store.grant(TTL)).unwrap().id;
        scenario.wait(store.put("k", "").lease(lease)).unwrap();
        let clock = scenario.cluster.clock();
        scenario.cluster.spawn(async move {
            loop {
                let is_renewed = store.keep_alive(lease).await.is_ok();
                clock.sleep(if is_renewed { TTL / 3 } else { SECOND / 2 }).await;
            }
        });
        let other = scenario.leader_store();
        let clock = scenario.cluster.clock();
        scenario.cluster.spawn(async move {
            loop {
                // Only the tick before the grant matters.
                let _ = other.grant(TTL).timeout(SECOND / 4).await;
                clock.sleep(SECOND / 4).await;
            }
        });
        scenario.run(SECOND * 3);
        scenario.run_outage(plan);
        scenario.run(TTL + SECOND);
        assert!(scenario.cluster.member_with_lease(lease).is_some(), "{plan:?}");
    }
}

/// LSE-35
#[test]
fn a_new_session_takes_over_the_key_of_a_lost_one_within_the_grace() {
    for (scenario, plan) in cases(3, &[15]) {
        let store = scenario.client("holder", &scenario.others[0]);
        let lost = scenario.wait(store.session(TTL)).unwrap();
        let created =
            scenario.wait(store.put("k", "").lease(lost.lease())).unwrap().header.revision;
        // The grace begins when the Raft leader has applied the key, which a follower can do first.
        scenario.run(SECOND / 10);
        scenario.run_outage(plan);
        assert!(lost.is_lost(), "{plan:?}");

        let session = scenario.wait(store.session(TTL)).unwrap();
        scenario.wait(store.put("k", "").lease(session.lease())).unwrap();
        scenario.run(TTL * 2);
        let kv = scenario.wait(store.get("k")).unwrap().kv.unwrap();
        assert_eq!(kv.create_revision(), created, "{plan:?}");
    }
}

/// LSE-36: The followers receive heartbeats, and do not see that an entry waits.
#[test]
fn a_leader_whose_entries_are_lost_causes_an_outage() {
    let scenario = Scenario::new();
    scenario.lease_with_key(TTL, "k", "");
    scenario.cluster.limit_envelope_size(&scenario.leader, 1000).unwrap();
    scenario.start(scenario.leader_store().put("large", vec![0; 2000]));
    let is_replaced =
        |cluster: &Cluster| cluster.leader().is_some_and(|leader| leader != scenario.leader);
    assert!(scenario.cluster.run_until(TTL * 2, is_replaced).unwrap());
    scenario.cluster.heal();
    let left = scenario.time_until_leases_end();
    assert!(left.abs_diff(GRACE) < MARGIN, "{left:?}");
}

/// LSE-35: A further outage neither takes the rest of the grace, nor starts it again.
#[test]
fn the_time_between_outages_counts() {
    // A member that starts does not know the time since the last tick (LSE-16).
    let keeps_running = |plan: &OutagePlan| !matches!(plan.kind, OutageKind::Crash);
    for (scenario, plan) in cases(2, &[8]).filter(|(_, plan)| keeps_running(plan)) {
        scenario.lease_with_key(TTL, "k", "");
        scenario.run_outage(plan);
        // The first 2.5 seconds of an outage can count, so the lease must have more than that left.
        let pause = Duration::from_millis(1500);
        for _ in 0..2 {
            scenario.run(pause);
            scenario.run_outage(plan);
        }
        let left = scenario.time_until_leases_end();
        assert!(left.abs_diff(GRACE - pause * 2) < MARGIN, "{plan:?}: {left:?}");
    }
}

const FREEZE: OutagePlan =
    OutagePlan { kind: OutageKind::Freeze, victims: Victims::All, length: Duration::from_secs(15) };

/// LSE-37
#[test]
fn a_registration_has_a_grace_but_locks_elections_and_shards_have_none() {
    for has_group in [false, true] {
        let scenario = Scenario::new();
        let store = scenario.client("holder", "a");
        let session = scenario.wait(store.session(TTL)).unwrap();
        let _guard = scenario.wait(store.lock("l").acquire().session(&session)).unwrap();
        let _leadership =
            scenario.wait(store.election("e").campaign("v").session(&session)).unwrap();
        scenario.start(store.shards("s", 2).run("holder", async |_| Ok::<_, String>(())));
        if has_group {
            scenario.start(store.group("g").join("holder", ""));
        }
        scenario.run(SECOND);
        scenario.cluster.crash_client("holder").unwrap();
        scenario.run_outage(FREEZE);
        let left = scenario.time_until_leases_end();
        let expected = if has_group { GRACE } else { Duration::ZERO };
        assert!(left.abs_diff(expected) < MARGIN, "{has_group}: {left:?}");
    }
}

/// LSE-35, LSE-37
#[test]
fn a_key_keeps_the_grace_or_what_it_had_left_unless_it_is_a_lock_of_etcd() {
    for (ttl, key, value, expected) in [
        (SECOND * 3, "k", "", SECOND * 2),
        (SECOND * 30, "k", "", SECOND * 14),
        (TTL, "service/LEASE", "address", GRACE),
        (TTL, "lock/LEASE", "", Duration::ZERO),
    ] {
        let scenario = Scenario::new();
        let lease = scenario.lease_with_key(ttl, key, value);
        scenario.run_outage(FREEZE);
        let info = scenario.wait(scenario.store(&scenario.others[0]).time_to_live(lease)).unwrap();
        let reported = info.remaining.unwrap_or_default();
        assert!(reported.abs_diff(expected) < MARGIN, "{key}, {ttl:?}: {reported:?}");
        let left = scenario.time_until_leases_end();
        assert!(left.abs_diff(expected) < MARGIN, "{key}, {ttl:?}: {left:?}");
    }
}

/// LSE-36: The last tick is six seconds old when the leader fails.
#[test]
fn an_ordinary_leader_change_gives_no_grace() {
    for seed in sample(5, 0..20) {
        let scenario = Scenario::of(Builder::new(Seed::new(seed)));
        scenario.lease_with_key(TTL, "k", "");
        scenario.run(SECOND * 5);
        if seed % 2 == 0 {
            scenario.cluster.crash(&scenario.leader).unwrap();
        } else {
            scenario.cluster.isolate(&scenario.leader).unwrap();
        }
        let left = scenario.time_until_leases_end();
        assert!(left.abs_diff(SECOND * 4) < MARGIN, "seed {seed}: {left:?}");
    }
}

/// LSE-38
#[test]
fn the_lock_of_a_dead_holder_is_free_within_its_ttl_after_an_outage() {
    for has_key in [false, true] {
        for (scenario, plan) in cases(5, &[15]) {
            let store = scenario.client("holder", "a");
            let session = scenario.wait(store.session(TTL)).unwrap();
            let _guard = scenario.wait(store.lock("l").acquire().session(&session)).unwrap();
            if has_key {
                scenario.lease_with_key(TTL, "k", "");
            } else {
                scenario.run(SECOND);
            }
            scenario.cluster.crash_client("holder").unwrap();
            scenario.run_outage(plan);

            let began = scenario.cluster.clock().now();
            let _next = scenario.wait(scenario.leader_store().lock("l").acquire()).unwrap();
            let waited = scenario.cluster.clock().now() - began;
            let limit = match plan.kind {
                OutageKind::Crash | OutageKind::StalledDisks => TTL,
                OutageKind::Partition | OutageKind::Freeze if has_key => GRACE,
                OutageKind::Partition | OutageKind::Freeze => Duration::ZERO,
            };
            assert!(waited < limit + MARGIN, "{plan:?}, {has_key}: {waited:?}");
        }
    }
}

fn set_sync_time(cluster: &Cluster, members: &[String], time: Duration) {
    for name in members {
        cluster.with_machine(name, |node| node.disk_delay = time).unwrap();
    }
}

/// Puts a key again and again, with `pause` between a response and the next put.
fn keep_writing(cluster: &Cluster, store: Store, pause: Duration) {
    let clock = cluster.clock();
    cluster.spawn(async move {
        loop {
            // A put that times out still makes the disks sync.
            let _ = store.put("busy", "").await;
            clock.sleep(pause).await;
        }
    });
}

/// A cluster whose disks become slow when the holder of a lock dies.
#[derive(Clone, Copy, Debug)]
struct SlowDisks {
    members: usize,
    sync: Duration,
    write_pause: Duration,
}

impl SlowDisks {
    /// Returns how long the lock stays held, beside a key with `key_ttl`.
    fn time_until_lock_is_free(self, key_ttl: Option<Duration>) -> Duration {
        let cluster = Builder::new(Seed::new(7)).members(self.members).build().unwrap();
        let leader = cluster.wait_for_leader().unwrap();
        let store = cluster.store(&leader).unwrap();
        let session = store.session(TTL).wait().unwrap();
        let _guard = store.lock("l").acquire().session(&session).wait().unwrap();
        let lease = session.lease();
        session.orphan();
        if let Some(ttl) = key_ttl {
            store.put("k", "").ttl(ttl).wait().unwrap();
        }
        // A Raft leader with a slow disk would hand over, unless it is the only member.
        let mut slow = cluster.names();
        slow.retain(|name| *name != leader || self.members == 1);
        set_sync_time(&cluster, &slow, self.sync);
        keep_writing(&cluster, store, self.write_pause);

        let began = cluster.clock().now();
        cluster.run_until(TTL * 9, |cluster| cluster.member_with_lease(lease).is_none()).unwrap();
        cluster.clock().now() - began
    }
}

/// LSE-38, LSE-41: Only the first slow commit looks like an outage.
#[test]
fn slow_commits_do_not_keep_the_lock_of_a_dead_holder() {
    let mut late = Vec::new();
    for members in [1, 3] {
        for (sync, write_pause) in [(2700, 0), (2700, 500), (4000, 0)] {
            let sync = Duration::from_millis(sync);
            let write_pause = Duration::from_millis(write_pause);
            let disks = SlowDisks { members, sync, write_pause };
            let alone = disks.time_until_lock_is_free(None);
            assert!(alone < TTL * 3, "{disks:?}: {alone:?}");
            for key_ttl in [TTL / 2, TTL] {
                let beside_key = disks.time_until_lock_is_free(Some(key_ttl));
                if beside_key > alone + sync * 2 + MARGIN {
                    late.push(format!("{disks:?}, {key_ttl:?}: {beside_key:?}, not {alone:?}"));
                }
            }
        }
    }
    assert!(late.is_empty(), "{late:#?}");
}

/// LSE-35, LSE-41: The grants make the leader propose ticks during the outage.
#[test]
fn an_outage_after_slow_commits_has_its_grace() {
    for (scenario, plan) in cases(2, &[30]) {
        let cluster = &scenario.cluster;
        // A stall looks like one more slow commit at first, so more of it can count.
        let is_stall = matches!(plan.kind, OutageKind::StalledDisks);
        let lease = scenario.lease_with_key(SECOND * if is_stall { 25 } else { 16 }, "k", "");
        let store = scenario.leader_store();
        set_sync_time(cluster, &scenario.others, Duration::from_millis(2700));
        for _ in 0..2 {
            scenario.wait(store.put("slow", "")).unwrap();
        }
        set_sync_time(cluster, &scenario.others, Duration::ZERO);
        let clock = cluster.clock();
        cluster.spawn(async move {
            loop {
                clock.sleep(SECOND).await;
                // Only the tick before the grant matters.
                let _ = store.grant(TTL).timeout(SECOND / 4).await;
            }
        });
        scenario.run_outage(plan);
        scenario.run(GRACE - MARGIN * 2);
        assert!(cluster.member_with_lease(lease).is_some(), "{plan:?}");
    }
}

/// LSE-41: No write of a caller shows between the stalls that the disks are fast again.
#[test]
fn a_second_stall_of_an_idle_cluster_is_an_outage_too() {
    let scenario = Scenario::new();
    scenario.lease_with_key(TTL, "k", "");
    for _ in 0..2 {
        for name in &scenario.others {
            scenario.cluster.stall_disk(name, SECOND * 8).unwrap();
        }
        scenario.start(scenario.leader_store().put("during", ""));
        scenario.run(SECOND * 9);
    }
    let left = scenario.time_until_leases_end();
    assert!(left.abs_diff(GRACE - SECOND * 2) < MARGIN, "{left:?}");
}

/// LSE-20: Reads need no disk, so they succeed before the first tick after the outage.
#[test]
fn the_time_to_live_includes_the_grace_before_the_first_tick() {
    let scenario = Scenario::new();
    let client = scenario.client("reader", &scenario.others[0]);
    let lease = scenario.lease_with_key(TTL, "k", "");
    let names = scenario.cluster.names();
    for name in &names {
        scenario.cluster.pause(name, SECOND * 15).unwrap();
    }
    set_sync_time(&scenario.cluster, &names, SECOND / 5);
    scenario.run(SECOND * 15);
    let mut stores = Vec::from_iter(names.iter().map(|name| scenario.store(name)));
    stores.push(client);
    for store in stores {
        let reported = scenario.wait(store.time_to_live(lease)).unwrap().remaining.unwrap();
        assert!(reported.abs_diff(GRACE) < MARGIN, "{reported:?}");
    }
    let left = scenario.time_until_leases_end();
    assert!(left.abs_diff(GRACE) < MARGIN * 2, "{left:?}");
}

/// LSE-20
#[test]
fn the_time_to_live_keeps_the_grace_while_the_disks_stall() {
    for members in [1, 3] {
        let cluster = Builder::new(Seed::new(7)).members(members).build().unwrap();
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        let lease = store.grant(SECOND * 7).wait().unwrap().id;
        store.put("k", "").lease(lease).wait().unwrap();
        cluster.run_for(SECOND * 4).unwrap();
        set_sync_time(&cluster, &cluster.names(), SECOND * 4);
        keep_writing(&cluster, store, TTL);
        cluster.run_for(SECOND * 7 / 2).unwrap();
        for name in cluster.names() {
            let info = cluster.store(&name).unwrap().time_to_live(lease).wait().unwrap();
            let reported = info.remaining.unwrap();
            assert!(reported.abs_diff(SECOND * 3) < MARGIN, "{name} of {members}: {reported:?}");
        }
    }
}

/// LSE-20: The follower cannot tell its own freeze from an outage, but no tick follows.
#[test]
fn the_time_to_live_has_no_grace_after_the_freeze_of_one_follower() {
    let scenario = Scenario::new();
    let lease = scenario.lease_with_key(TTL, "k", "");
    scenario.cluster.pause(&scenario.others[0], SECOND * 5).unwrap();
    scenario.run(SECOND * 6);
    let info = scenario.wait(scenario.store(&scenario.others[0]).time_to_live(lease)).unwrap();
    assert!(info.remaining.unwrap().abs_diff(SECOND * 3) < MARGIN, "{info:?}");
}
