//! Replicas join, leave and move without any calls from the application.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario, without_autopilot};
use crate::{Builder, Seed};
use quorate::Config;
use quorate::internals::with_name;
use quorate::members::MemberState;

const REMOVE_AFTER: Duration = Duration::from_secs(10);

/// Sets three voters, and removes other members after a short silence.
fn with_removal(config: Config) -> Config {
    config.voters(3).remove_after(REMOVE_AFTER)
}

impl MemberScenario {
    fn is_listed(&self, name: &str) -> bool {
        self.list("a").named(name).is_some()
    }

    fn restart_at(&self, name: &str, address: &str) {
        self.move_to(name, address).unwrap();
        self.start(name).unwrap();
    }
}

/// MEM-37: Also MEM-40.
#[test]
fn a_cluster_grows_to_five_and_shrinks_to_three_by_itself() {
    let it = MemberScenario::with(3, with_removal);
    ["d", "e"].into_iter().for_each(|name| it.join(name, name).unwrap());
    it.settle_with_voters("a b c");
    ["d", "e"].into_iter().for_each(|name| it.switch_off(name).unwrap());
    it.advance(REMOVE_AFTER - ELECTION);
    assert_eq!(it.list("a").members.len(), 5);
    it.advance(ELECTION * 2);
    assert_eq!(it.list("a").members.len(), 3);

    // A removed replica that still has its data returns as a new member.
    let old = it.id_of("d");
    it.start("d").unwrap();
    it.await_ready("d");
    assert_ne!(it.id_of("d"), old);
}

/// Wipes `c`, and restarts it with a seed address where no node listens.
fn wipe_with_outdated_seeds(it: &MemberScenario, change: fn(Config) -> Config) {
    it.join("c", "c").unwrap();
    it.configure("c", |config| change(config.seeds(["gone"]))).unwrap();
}

/// MEM-37
#[test]
fn the_leader_finds_an_empty_replica_whose_seeds_are_outdated() {
    let it = MemberScenario::new(3);
    wipe_with_outdated_seeds(&it, |config| config);
    it.await_voter("c");
    it.settle_with_voters("a b c");
}

/// MEM-37, BST-19.
#[test]
fn without_the_autopilot_a_probe_by_name_only_prevents_a_second_cluster() {
    // In the cluster of two, the remaining member has no quorum and therefore no leader.
    for members in [2, 3] {
        let it = MemberScenario::with(members, without_autopilot);
        it.join("b", "b").unwrap();
        it.configure("b", |config| config.seeds(["gone"])).unwrap();
        it.configure("a", |config| config.seeds(["gone"])).unwrap();
        it.restart("a");
        it.advance(ELECTION * 10);
        it.assert_obstacle("b", "add that address to the seeds");
        assert!(it.finish(it.found("b").unwrap()).unwrap_err().is_cluster_exists());
    }
}

/// MEM-37, BST-24.
#[test]
fn a_replica_of_another_cluster_ignores_the_probes_for_the_previous_owner_of_its_address() {
    let other_name = |config| with_name(config, "other".to_owned()).address("c");
    for change in [other_name, |config: Config| config.cluster_token("other")] {
        let it = MemberScenario::new(3);
        wipe_with_outdated_seeds(&it, change);
        it.advance(ELECTION * 10);
        it.assert_obstacle("c", "no cluster was found");
    }
}

/// MEM-38
#[test]
fn a_second_replica_with_a_name_waits_until_the_first_is_silent() {
    let it = MemberScenario::new(3);
    let first = it.id_of("c");
    it.join("twin", "twin").unwrap();
    it.configure("twin", |config| with_name(config, "c".to_owned()).address("twin")).unwrap();
    it.advance(ELECTION * 10);
    it.assert_obstacle("twin", "still responds");
    assert_eq!((it.list("a").members.len(), it.list("a").named("c").unwrap().id), (3, first));

    it.isolate("c").unwrap();
    it.await_voter("twin");
    it.heal();
    it.advance(ELECTION * 10);
    it.assert_obstacle("c", "still responds");
    assert_eq!(it.list("a").named("c").unwrap().id, it.id_of("twin"));
}

/// MEM-38
#[test]
fn a_replica_with_an_empty_disk_and_a_new_address_takes_its_old_place() {
    let it = MemberScenario::new(3);
    let longest = it.write_load("a");
    it.join("c", "new").unwrap();
    it.await_voter("c");
    assert!(*longest.lock() < HEARTBEAT, "{longest:?}");
    it.settle_with_voters("a b c");
    assert_eq!(it.list("b").named("c").unwrap().address, "new");
}

/// MEM-38. An application that restarts replicas without volumes waits only for readiness.
#[test]
fn a_rolling_update_with_empty_disks_keeps_all_data() {
    let it = MemberScenario::new(3);
    it.put("a", 3);
    for name in ["a", "b", "c", "a"] {
        it.join(name, name).unwrap();
        it.await_ready(name);
    }
    let read = it.block_on(it.store("a").unwrap().get("key")).unwrap().unwrap();
    assert_eq!(read.kv.unwrap().value(), b"2");
    it.settle_with_voters("a b c");
}

/// MEM-39
#[test]
fn all_members_move_at_once_or_exchange_their_addresses() {
    let it = MemberScenario::new(3);
    let ids = || ["a", "b", "c"].map(|name| it.id_of(name));
    let before = ids();
    for addresses in [["x", "y", "z"], ["y", "x", "z"], ["x", "z", "y"]] {
        for (name, address) in ["a", "b", "c"].into_iter().zip(addresses) {
            it.restart_at(name, address);
        }
        it.advance(ELECTION * 5);
        let list = it.list("a");
        assert_eq!(["a", "b", "c"].map(|name| &*list.named(name).unwrap().address), addresses);
        it.settle_with_voters("a b c");
    }
    assert_eq!(ids(), before);
}

/// MEM-40
#[test]
fn a_silent_voter_stays_until_another_replica_can_take_its_place() {
    let it = MemberScenario::with(3, with_removal);
    it.switch_off("c").unwrap();
    it.advance(REMOVE_AFTER * 2);
    assert_eq!(it.voters("a"), "a b c");
    it.join("d", "d").unwrap();
    it.wait_until(|| !it.is_listed("c"));
    it.settle_with_voters("a b d");
}

/// MEM-40. An autoscaling group gives each new machine a new name, and waits only for readiness.
#[test]
fn a_rolling_replacement_with_new_names_keeps_the_quorum() {
    for starts_first in [false, true] {
        let it = MemberScenario::with(3, |config| config.promotion_delay(ELECTION * 3));
        for (old, new) in [("c", "d"), ("b", "e"), ("a", "f")] {
            if !starts_first {
                it.switch_off(old).unwrap();
            }
            it.join(new, new).unwrap();
            it.await_ready(new);
            it.switch_off(old).unwrap();
            it.put(new, 1);
        }
        it.await_voter("f");
        assert_eq!(it.voters("f"), "d e f");
    }
}

/// MEM-38. The log of the leader still has room in its current segment.
#[test]
fn a_leader_that_cannot_write_a_snapshot_lets_another_member_send_it() {
    let it = MemberScenario::new(3);
    it.with_machine("a", |node| node.disk.set_capacity(Some(node.disk.used()))).unwrap();
    it.join("c", "c").unwrap();
    it.await_voter("c");
    assert_eq!(it.leader().unwrap(), "b");
}

/// MEM-37. The request to join reaches the leader, but no later message of the replica does.
#[test]
fn a_replica_that_receives_no_snapshot_reports_the_addresses_of_the_members() {
    let it = MemberScenario::new(3);
    it.start_empty("d");
    it.cut_and_drop("d", "a");
    it.advance(ELECTION * 3);
    it.assert_obstacle("d", r#"receives no snapshot: check that it can reach {"a", "b", "c"}"#);
}

/// MEM-40
#[test]
fn the_silence_of_a_member_survives_changes_of_the_leader() {
    let it = MemberScenario::with(3, with_removal);
    it.start_replicas("d");
    it.switch_off("d").unwrap();
    // No member leads for more than a third of `REMOVE_AFTER` in total.
    for name in ["b", "c", "a"] {
        it.advance(REMOVE_AFTER / 3 - ELECTION * 3 / 2);
        it.lead(name);
    }
    assert!(it.is_listed("d"));
    it.advance(ELECTION * 3);
    assert!(!it.is_listed("d"));
}

/// MEM-40. The joiner has no state yet, so it cannot find its address on disk or in a view.
#[test]
fn a_joiner_that_was_removed_before_its_first_snapshot_joins_again() {
    for name in ["c", "d"] {
        let it = MemberScenario::with(3, with_removal);
        it.start_empty(name);
        let first = it.id_of(name);
        it.crash(name).unwrap();
        it.wait_until(|| it.list("a").get(first).is_none());
        it.advance(ELECTION);
        it.start_and_wait(name);
        it.await_ready(name);
        it.settle_with_voters("a b c");
    }
}

/// Without the autopilot, the joiner gets no view, and so no secret to check the proof of removal.
#[test]
fn a_joiner_that_was_removed_before_its_first_snapshot_uses_a_new_invitation() {
    let it = MemberScenario::with(3, |config| config.autopilot(false));
    it.invite("a", "d");
    it.crash("d").unwrap();
    it.remove("a", "d");
    it.finish(it.at("a").invite("d", "d")).unwrap();
    it.advance(ELECTION);
    it.start_and_wait("d");
    it.await_ready("d");
}

/// MEM-41
#[test]
fn a_member_leaves_at_once_and_can_return() {
    for (leaving, others) in [("a", "b c"), ("c", "a b")] {
        let it = MemberScenario::new(3);
        it.block_on(it.0.clone().leave(leaving, ELECTION * 5)).unwrap().unwrap();
        it.settle_with_voters(others);
        it.start(leaving).unwrap();
        it.settle_with_voters("a b c");
    }
}

/// MEM-42
#[test]
fn the_number_of_voters_holds_until_a_call_changes_it() {
    let it = MemberScenario::with(4, |config| config.remove_after(REMOVE_AFTER));
    for name in it.names() {
        it.configure(&name, with_removal).unwrap();
        it.restart(&name);
    }
    it.switch_off("d").unwrap();
    it.advance(REMOVE_AFTER * 2);
    assert_eq!((it.list("a").target_voters, &*it.voters("a")), (4, "a b c d"));
    it.finish(it.at("b").set_voters(3)).unwrap();
    it.advance(ELECTION);
    it.settle_with_voters("a b c");
}

/// MEM-43
#[test]
fn without_the_autopilot_members_join_and_leave_only_by_calls() {
    let it = MemberScenario::with(4, |config| without_autopilot(with_removal(config)));
    it.switch_off("d").unwrap();
    it.join("e", "e").unwrap();
    it.advance(REMOVE_AFTER * 2);
    assert_eq!((it.state("e").unwrap(), &*it.voters("a")), (MemberState::Searching, "a b c d"));
    it.assert_obstacle("e", "the autopilot is off");

    // A node with the name of a silent member but another address cannot join either.
    it.join("d", "elsewhere").unwrap();
    it.advance(ELECTION * 5);
    it.assert_obstacle("d", "the autopilot is off");
    it.join("d", "d").unwrap();
    it.finish(it.at("a").invite("e", "e")).unwrap();
    it.settle_with_voters("a b c d e");
}

/// MEM-43. A probe that reveals a change starts a new round of probes at once.
#[test]
fn members_without_a_leader_probe_only_a_few_times_in_an_election_timeout() {
    for configure in [|config| config, without_autopilot] {
        let it = MemberScenario::build(Builder::new(Seed::new(7)).members(5), configure);
        ["a", "b", "c"].into_iter().for_each(|name| it.crash(name).unwrap());
        let events = || it.shared.world.lock().trace.count();
        let limit = events() + 3_000;
        assert!(!it.run_until(ELECTION * 5, |_| events() > limit).unwrap());
    }
}
