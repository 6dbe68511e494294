//! Links that lose only large envelopes, are very slow, or are cut between two followers.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use quorate::internals::{repetitions, sample};
use quorate::members::{MemberInfo, MemberList};
use quorate::{Config, Status, Store};
use quorate_sim::node::SimNode;
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Cluster, Seed};

/// The election timeout.
const SECOND: Duration = Duration::from_secs(1);

const MTU: usize = 1_400;

fn small_envelopes(config: Config) -> Config {
    config.heartbeat_interval(SECOND / 10).election_timeout(SECOND).max_message_bytes(64 << 10)
}

fn builder(seed: u64) -> Builder {
    Builder::new(Seed::new(seed)).config(small_envelopes)
}

fn status(cluster: &Cluster, name: &str) -> Status {
    cluster.with_machine(name, |node| node.core().unwrap().status()).unwrap()
}

fn list(cluster: &Cluster, name: &str) -> MemberList {
    cluster.with_machine(name, |node| node.core().unwrap().member_list()).unwrap()
}

fn start_large_put(cluster: &Cluster, name: &str, bytes: usize) {
    let put = cluster.store(name).unwrap().put("large", vec![0; bytes]).timeout(SECOND * 100);
    cluster.spawn(async move { drop(put.await) });
}

/// MEM-52
#[test]
fn a_leader_that_replicates_nothing_gives_way() {
    for seed in 0..repetitions(200) {
        let cluster = builder(seed).members(if seed % 2 == 0 { 3 } else { 5 }).build().unwrap();
        let leader = cluster.wait_for_leader().unwrap();
        cluster.run_for(SECOND).unwrap();
        let names = cluster.names();
        // In half of the runs, no link passes large envelopes.
        for name in names.iter().filter(|name| **name == leader || seed % 4 >= 2) {
            cluster.limit_envelope_size(name, MTU).unwrap();
        }
        start_large_put(&cluster, &leader, 3_000);
        cluster.run_for(SECOND / 10).unwrap();

        let other = names.iter().find(|name| **name != leader).unwrap();
        let put = cluster.store(other).unwrap().put("small", "").timeout(SECOND * 10);
        assert!(put.wait().is_ok(), "seed {seed}");
        assert_ne!(cluster.leader(), Some(leader), "seed {seed}");
        cluster.run_for(SECOND).unwrap();
        assert!(status(&cluster, other).is_ready, "seed {seed}");
    }
}

/// MEM-56: No large entry is in the log, because the write is lost on its way to the leader.
#[test]
fn a_lost_write_of_a_follower_shows_which_end_of_the_link_is_at_fault() {
    for is_leader_at_fault in [true, false] {
        let Scenario { cluster, leader, others: [one, _] } = Scenario::of(builder(7));
        cluster.limit_envelope_size(if is_leader_at_fault { &leader } else { &one }, MTU).unwrap();
        let put = cluster.store(&one).unwrap().put("large", vec![0; 3_000]).timeout(SECOND * 15);
        assert_eq!(put.wait().is_ok(), is_leader_at_fault);
        assert_eq!(cluster.leader() != Some(leader), is_leader_at_fault);
        assert_eq!(status(&cluster, &one).is_ready, is_leader_at_fault);
    }
}

/// MEM-52: The second voter is down, or the two followers cannot elect one of themselves.
#[test]
fn no_member_is_ready_while_no_leader_can_commit() {
    for is_down in [true, false] {
        let Scenario { cluster, leader, others: [one, other] } = Scenario::of(builder(7));
        if is_down {
            cluster.crash(&other).unwrap();
        } else {
            cluster.cut(&one, &other).unwrap();
        }
        cluster.limit_envelope_size(&leader, MTU).unwrap();
        let before = status(&cluster, &leader).raft.term;
        start_large_put(&cluster, &leader, 3_000);
        cluster.run_for(SECOND * 8).unwrap();

        let is_ready =
            |cluster: &Cluster| [&leader, &one].map(|name| status(cluster, name).is_ready);
        let mut explained = 0;
        for _ in 0..400 {
            cluster.run_for(SECOND / 10).unwrap();
            assert_eq!(is_ready(&cluster), [false; 2], "down: {is_down}");
            let obstacle = status(&cluster, &one).obstacle.unwrap();
            explained += usize::from(obstacle.contains("only small messages"));
        }
        assert!(explained >= 200, "down: {is_down}: {explained}");
        assert_eq!(status(&cluster, &leader).raft.term == before, is_down);

        cluster.heal();
        assert!(cluster.run_until(SECOND * 7, |cluster| is_ready(cluster) == [true; 2]).unwrap());
    }
}

/// MEM-51: The second write needs several pieces, of which the last one passes.
#[test]
fn a_follower_that_gets_only_small_envelopes_is_named_and_not_ready() {
    for bytes in [3_000, (64 << 10) + 100] {
        let Scenario { cluster, leader, others: [one, other] } = Scenario::of(builder(7));
        cluster.limit_envelope_size(&one, MTU).unwrap();
        start_large_put(&cluster, &leader, bytes);
        cluster.run_for(SECOND * 9).unwrap();
        assert!(list(&cluster, &other).named(&one).unwrap().is_stalled, "{bytes} bytes");
        assert!(!status(&cluster, &one).is_ready && status(&cluster, &other).is_ready);
        assert_eq!(cluster.leader(), Some(leader));

        cluster.heal();
        cluster.run_for(SECOND).unwrap();
        assert!(status(&cluster, &one).is_ready);
    }
}

/// MEM-51: An envelope takes more than four election timeouts, and the write needs several.
#[test]
fn slow_links_and_disks_cause_no_election() {
    for (bytes, disk_stall) in
        [(60_000, Duration::ZERO), (300_000, Duration::ZERO), (60_000, SECOND * 5)]
    {
        let Scenario { cluster, leader, others } = Scenario::of(builder(7));
        let before = status(&cluster, &leader).raft.term;
        cluster.limit_bandwidth(&leader, NonZeroU32::new(14_000).unwrap()).unwrap();
        for name in &others {
            cluster.stall_disk(name, disk_stall).unwrap();
        }
        start_large_put(&cluster, &leader, bytes);
        while cluster.tasks() > 0 {
            cluster.run_for(SECOND / 10).unwrap();
            assert!(list(&cluster, &leader).members.iter().all(|member| !member.is_stalled));
        }
        assert_eq!(status(&cluster, &leader).raft.term, before, "{bytes} bytes");
        assert!(cluster.store(&leader).unwrap().get("large").wait().unwrap().kv.is_some());
    }
}

/// MEM-51: The large writes that the followers forward delay their acknowledgements.
#[test]
fn followers_that_forward_over_slow_links_do_not_stall() {
    let Scenario { cluster, leader, others } = Scenario::of(builder(7));
    cluster.limit_bandwidth(&leader, NonZeroU32::new(20_000).unwrap()).unwrap();
    for name in &others {
        start_large_put(&cluster, name, 300_000);
    }
    cluster.run_for(SECOND / 10).unwrap();
    start_large_put(&cluster, &leader, 1);
    let has_stall =
        |cluster: &Cluster| list(cluster, &leader).members.iter().any(|member| member.is_stalled);
    assert!(!cluster.run_until(SECOND * 20, has_stall).unwrap());
}

/// Returns a cluster whose first follower is down, and needs a snapshot for the writes of `write`.
fn with_missed_writes(write: impl FnOnce(&Store)) -> Scenario {
    let snapshots = |config| small_envelopes(config).snapshot_count(10).snapshot_catchup_entries(0);
    let scenario = Scenario::of(Builder::new(Seed::new(7)).config(snapshots));
    let Scenario { cluster, leader, others: [one, _] } = &scenario;
    let missed = status(cluster, one).raft.last_index.next();
    cluster.crash(one).unwrap();
    write(&scenario.store(leader));
    cluster.run_for(SECOND * 30).unwrap();
    assert!(status(cluster, leader).raft.first_index > missed);
    scenario
}

fn put_values(store: &Store, count: usize, bytes: usize) {
    for number in 0..count {
        store.put(format!("key {number}"), vec![0; bytes]).wait().unwrap();
    }
}

/// MEM-51: The first limit drops the chunk of the snapshot file, and the second only the records.
#[test]
fn a_follower_that_gets_no_large_part_of_its_snapshot_stalls() {
    for max_bytes in [400, 4_000] {
        let Scenario { cluster, leader, others: [one, _] } =
            with_missed_writes(|store| put_values(store, 200, 500));
        cluster.limit_envelope_size(&one, max_bytes).unwrap();
        cluster.start(&one).unwrap();
        let is_stalled = |cluster: &Cluster| list(cluster, &leader).named(&one).unwrap().is_stalled;
        assert!(cluster.run_until(SECOND * 15, is_stalled).unwrap(), "{max_bytes} bytes");
        cluster.heal();
        assert!(cluster.run_until(SECOND * 15, |cluster| !is_stalled(cluster)).unwrap());
    }
}

/// Checks that a follower receives about `bytes` bytes of missed writes at nearly the speed of its
/// link, whether its disk is old or empty.
fn check_catch_up(bytes: u32, write: fn(&Store)) {
    // An envelope takes from one to more than four election timeouts.
    for (rate, is_wiped) in sample(3, [(60_000, false), (60_000, true), (15_000, false)]) {
        let Scenario { cluster, leader, others: [one, _] } = with_missed_writes(write);
        if is_wiped {
            cluster.wipe(&one).unwrap();
        }
        catch_up(&cluster, &leader, &one, bytes, rate);
    }
}

/// Starts `follower` with a link of `rate` bytes a second, and waits for it to receive `bytes`.
fn catch_up(cluster: &Cluster, leader: &str, follower: &str, bytes: u32, rate: u32) {
    let target = status(cluster, leader).raft.applied;
    cluster.limit_bandwidth(follower, NonZeroU32::new(rate).unwrap()).unwrap();
    cluster.start(follower).unwrap();
    let has_caught_up = |cluster: &Cluster| {
        assert!(list(cluster, leader).members.iter().all(|member| !member.is_stalled));
        let applied = |node: &mut SimNode| node.core().map(|core| core.status().raft.applied);
        cluster.with_machine(follower, applied).unwrap() >= Some(target)
    };
    let limit = SECOND * (bytes / rate * 3 / 2 + 10);
    assert!(cluster.run_until(limit, has_caught_up).unwrap(), "{rate} bytes a second");
}

/// DUR-31, MEM-51
#[test]
fn the_records_of_a_snapshot_cross_a_slow_link() {
    check_catch_up(1_200_000, |store| put_values(store, 120, 10_000));
}

/// DUR-31, MEM-51: Each value is sent in five pieces. Until the first piece arrives, the follower
/// requests up to four copies of the first value.
#[test]
fn a_record_in_pieces_crosses_a_slow_link() {
    check_catch_up(6 * 300_000, |store| {
        put_values(store, 20, 1);
        put_values(store, 2, 300_000);
        put_values(store, 20, 1);
    });
}

/// DUR-31, MEM-51: After a restart, the leader probes the follower with an append of 32 KiB.
#[test]
fn the_entries_after_a_restart_cross_a_slow_link() {
    let Scenario { cluster, leader, others: [one, _] } = Scenario::of(builder(7));
    cluster.crash(&one).unwrap();
    put_values(&cluster.store(&leader).unwrap(), 20, 10_000);
    cluster.run_for(SECOND * 5).unwrap();
    catch_up(&cluster, &leader, &one, 200_000, 15_000);
}

/// DUR-31, MEM-51: The file lists each lease.
#[test]
fn a_large_snapshot_file_crosses_a_slow_link() {
    check_catch_up(450_000, |store| {
        for _ in 0..5_000 {
            store.grant(SECOND * 3_600).wait().unwrap();
        }
        put_values(store, 20, 10_000);
    });
}

/// MEM-30, MEM-53
#[test]
fn the_leader_may_not_stop_while_the_followers_cannot_reach_each_other() {
    let Scenario { cluster, leader, others: [one, other] } = Scenario::of(builder(7));
    let members = cluster.members(&other).unwrap();
    let may_stop = |name| members.may_stop(cluster.id(name).unwrap()).wait().unwrap();
    let unheard = || list(&cluster, &one).named(&other).unwrap().unheard_voter;
    cluster.cut(&one, &other).unwrap();
    cluster.run_for(SECOND * 5).unwrap();
    assert_eq!(unheard(), cluster.id(&one).ok());
    assert!(!may_stop(&leader) && may_stop(&one));

    cluster.heal();
    cluster.run_for(SECOND * 3).unwrap();
    assert!(unheard().is_none() && may_stop(&leader));

    // A voter that is down, or has just returned, has no cut link.
    cluster.crash(&one).unwrap();
    let has_cut_link = |cluster: &Cluster| {
        list(cluster, &leader).members.iter().any(|member| member.unheard_voter.is_some())
    };
    assert!(!cluster.run_until(SECOND * 10, has_cut_link).unwrap());
    cluster.start(&one).unwrap();
    assert!(!cluster.run_until(SECOND * 10, has_cut_link).unwrap());

    // After a restart, the answer does not wait for the alarm.
    for is_cut in [false, true] {
        cluster.crash(&one).unwrap();
        if is_cut {
            cluster.cut(&other, &one).unwrap();
        }
        cluster.start(&one).unwrap();
        cluster.run_for(SECOND / 2).unwrap();
        assert_eq!(may_stop(&leader), !is_cut);
    }
}

/// Returns the largest number of members among which all links pass all envelopes.
fn largest_clique(cluster: &Cluster) -> u32 {
    let world = cluster.shared.world.lock();
    let count = world.machines.len();
    let works = |from, to| !world.network.is_cut(from, to) && world.network.passes(from, to, 3_000);
    let is_clique = |set: &u32| {
        let members = (0..count).filter(|position| set >> position & 1 == 1);
        members.clone().all(|from| members.clone().all(|to| from == to || works(from, to)))
    };
    (0..1 << count).filter(is_clique).map(u32::count_ones).max().unwrap()
}

/// MEM-51, MEM-52, MEM-53: Random links are cut or lose large envelopes, and stay so.
#[test]
fn writes_resume_if_a_majority_is_connected_and_no_failure_is_silent() {
    for seed in sample(5, 0..repetitions(300)) {
        let mut rng = SimRng::for_component(Seed::new(seed), "links");
        let cluster = builder(seed).members(if seed % 2 == 0 { 3 } else { 5 }).build().unwrap();
        cluster.wait_for_leader().unwrap();
        cluster.run_for(SECOND).unwrap();
        let names = cluster.names();
        let mut faults = Vec::new();
        for _ in 0..=rng.position(names.len()) {
            let from = rng.position(names.len());
            let to = (from + 1 + rng.position(names.len() - 1)) % names.len();
            let [from, to] = [&names[from], &names[to]];
            let (fault, result) = match rng.position(3) {
                0 => (format!("MTU of {from}"), cluster.limit_envelope_size(from, MTU)),
                1 => (format!("cut {from} to {to}"), cluster.cut(from, to)),
                _ => (
                    format!("cut {from} and {to}"),
                    cluster.cut(from, to).and(cluster.cut(to, from)),
                ),
            };
            result.unwrap();
            faults.push(fault);
        }
        let case = format!("seed {seed}, Raft leader {:?}, {faults:?}", cluster.leader());

        // Each member writes again and again, and records its last success.
        let written_at = Arc::new(Mutex::new(vec![Duration::ZERO; names.len()]));
        for (position, name) in names.iter().enumerate() {
            let store = cluster.store(name).unwrap();
            let clock = cluster.clock();
            let written_at = Arc::clone(&written_at);
            cluster.spawn(async move {
                loop {
                    if store.put("large", vec![0; 3_000]).timeout(SECOND * 2).await.is_ok() {
                        written_at.lock()[position] = clock.now();
                    }
                    clock.sleep(SECOND).await;
                }
            });
        }
        cluster.run_for(SECOND * 30).unwrap();
        let since = cluster.clock().now();
        let has_warning = |cluster: &Cluster| {
            names.iter().any(|name| {
                let members = list(cluster, name).members;
                let is_heard =
                    |member: &MemberInfo| member.last_heard.is_some_and(|age| age < SECOND);
                let has_alarm = |member: &MemberInfo| !is_heard(member) || member.is_stalled;
                let stalled_at = |node: &mut SimNode| node.core().unwrap().stalled_at();
                // A stall is an alarm for a minute, which is longer than this run.
                let has_stalled = cluster.with_machine(name, stalled_at).unwrap().is_some();
                has_stalled || !status(cluster, name).is_ready || members.iter().any(has_alarm)
            })
        };
        let mut warnings = 0;
        for _ in 0..10 {
            cluster.run_for(SECOND).unwrap();
            warnings += u32::from(has_warning(&cluster));
        }

        let writers = written_at.lock().iter().filter(|at| **at > since).count();
        let majority = names.len() / 2 + 1;
        let is_connected = largest_clique(&cluster) as usize >= majority;
        assert!(writers >= majority || !is_connected, "{case}: {writers} members can write");
        assert!(writers == names.len() || warnings >= 5, "{case}: {warnings} warnings");
        cluster.settle().unwrap();
    }
}
