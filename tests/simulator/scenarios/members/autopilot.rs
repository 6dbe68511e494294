//! Replicas join, leave and move without any calls from the application.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario, without_autopilot};
use quorate::internals::with_name;
use quorate::members::MemberState;
use quorate::{Config, ErrorKind};
use quorate_sim::{Builder, Seed};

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
    let scenario = MemberScenario::with(3, with_removal);
    for name in ["d", "e"] {
        scenario.join(name, name).unwrap();
    }
    scenario.settle_with_voters("a b c");
    for name in ["d", "e"] {
        scenario.switch_off(name).unwrap();
    }
    scenario.advance(REMOVE_AFTER - ELECTION);
    assert_eq!(scenario.list("a").members.len(), 5);
    scenario.advance(ELECTION * 2);
    assert_eq!(scenario.list("a").members.len(), 3);

    // A removed replica that still has its data returns as a new member.
    let old = scenario.id_of("d");
    scenario.start("d").unwrap();
    scenario.await_ready("d");
    assert_ne!(scenario.id_of("d"), old);
}

/// Wipes `c`, and restarts it with a seed address where no node listens.
fn wipe_with_outdated_seeds(scenario: &MemberScenario, change: fn(Config) -> Config) {
    scenario.join("c", "c").unwrap();
    scenario.configure("c", |config| change(config.seeds(["gone"]))).unwrap();
}

/// MEM-37
#[test]
fn the_leader_finds_an_empty_replica_whose_seeds_are_outdated() {
    let scenario = MemberScenario::new(3);
    wipe_with_outdated_seeds(&scenario, |config| config);
    scenario.await_voter("c");
    scenario.settle_with_voters("a b c");
}

/// MEM-37, BST-19.
#[test]
fn without_the_autopilot_a_probe_by_name_only_prevents_a_second_cluster() {
    // In the cluster of two, the remaining member has no quorum and therefore no leader.
    for members in [2, 3] {
        let scenario = MemberScenario::with(members, without_autopilot);
        scenario.join("b", "b").unwrap();
        scenario.configure("b", |config| config.seeds(["gone"])).unwrap();
        scenario.configure("a", |config| config.seeds(["gone"])).unwrap();
        scenario.restart("a");
        scenario.advance(ELECTION * 10);
        scenario.assert_obstacle("b", "add that address to the seeds");
        assert_eq!(
            scenario.finish(scenario.bootstrap("b").unwrap()).unwrap_err().kind(),
            ErrorKind::ClusterExists
        );
    }
}

/// MEM-37, BST-24.
#[test]
fn a_replica_of_another_cluster_ignores_the_probes_for_the_previous_owner_of_its_address() {
    let other_name = |config| with_name(config, "other".to_owned()).address("c");
    for change in [other_name, |config: Config| config.cluster_token("other")] {
        let scenario = MemberScenario::new(3);
        wipe_with_outdated_seeds(&scenario, change);
        scenario.advance(ELECTION * 10);
        scenario.assert_obstacle("c", "no cluster was found");
    }
}

/// MEM-38
#[test]
fn a_second_replica_with_a_name_waits_until_the_first_is_silent() {
    let scenario = MemberScenario::new(3);
    let first = scenario.id_of("c");
    scenario.join("twin", "twin").unwrap();
    scenario.configure("twin", |config| with_name(config, "c".to_owned()).address("twin")).unwrap();
    scenario.advance(ELECTION * 10);
    scenario.assert_obstacle("twin", "still responds");
    assert_eq!(
        (scenario.list("a").members.len(), scenario.list("a").named("c").unwrap().id),
        (3, first)
    );

    scenario.isolate("c").unwrap();
    scenario.await_voter("twin");
    scenario.heal();
    scenario.advance(ELECTION * 10);
    scenario.assert_obstacle("c", "still responds");
    assert_eq!(scenario.list("a").named("c").unwrap().id, scenario.id_of("twin"));
}

/// MEM-38
#[test]
fn a_replica_with_an_empty_disk_and_a_new_address_takes_its_old_place() {
    let scenario = MemberScenario::new(3);
    let longest = scenario.write_load("a");
    scenario.join("c", "new").unwrap();
    scenario.await_voter("c");
    assert!(*longest.lock() < HEARTBEAT, "{longest:?}");
    scenario.settle_with_voters("a b c");
    assert_eq!(scenario.list("b").named("c").unwrap().address, "new");
}

/// MEM-38. An application that restarts replicas without volumes waits only for readiness.
#[test]
fn a_rolling_update_with_empty_disks_keeps_all_data() {
    let scenario = MemberScenario::new(3);
    scenario.put("a", 3);
    for name in ["a", "b", "c", "a"] {
        scenario.join(name, name).unwrap();
        scenario.await_ready(name);
    }
    let read = scenario.block_on(scenario.store("a").unwrap().get("key")).unwrap().unwrap();
    assert_eq!(read.kv.unwrap().value(), b"2");
    scenario.settle_with_voters("a b c");
}

/// MEM-39
#[test]
fn all_members_move_at_once_or_exchange_their_addresses() {
    let scenario = MemberScenario::new(3);
    let ids = || ["a", "b", "c"].map(|name| scenario.id_of(name));
    let before = ids();
    for addresses in [["x", "y", "z"], ["y", "x", "z"], ["x", "z", "y"]] {
        for (name, address) in ["a", "b", "c"].into_iter().zip(addresses) {
            scenario.restart_at(name, address);
        }
        scenario.advance(ELECTION * 5);
        let list = scenario.list("a");
        assert_eq!(["a", "b", "c"].map(|name| &*list.named(name).unwrap().address), addresses);
        scenario.settle_with_voters("a b c");
    }
    assert_eq!(ids(), before);
}

/// MEM-40
#[test]
fn a_silent_voter_stays_until_another_replica_can_take_its_place() {
    let scenario = MemberScenario::with(3, with_removal);
    scenario.switch_off("c").unwrap();
    scenario.advance(REMOVE_AFTER * 2);
    assert_eq!(scenario.voters("a"), "a b c");
    scenario.join("d", "d").unwrap();
    scenario.wait_until(|| !scenario.is_listed("c"));
    scenario.settle_with_voters("a b d");
}

/// MEM-40. An autoscaling group gives each new machine a new name, and waits only for readiness.
#[test]
fn a_rolling_replacement_with_new_names_keeps_the_quorum() {
    for starts_first in [false, true] {
        let scenario = MemberScenario::with(3, |config| config.promotion_delay(ELECTION * 3));
        for (old, new) in [("c", "d"), ("b", "e"), ("a", "f")] {
            if !starts_first {
                scenario.switch_off(old).unwrap();
            }
            scenario.join(new, new).unwrap();
            scenario.await_ready(new);
            scenario.switch_off(old).unwrap();
            scenario.put(new, 1);
        }
        scenario.await_voter("f");
        assert_eq!(scenario.voters("f"), "d e f");
    }
}

/// MEM-38. The log of the leader still has room in its current segment.
#[test]
fn a_leader_that_cannot_write_a_snapshot_lets_another_member_send_it() {
    let scenario = MemberScenario::new(3);
    scenario.with_machine("a", |node| node.disk.set_capacity(Some(node.disk.used()))).unwrap();
    scenario.join("c", "c").unwrap();
    scenario.await_voter("c");
    assert_eq!(scenario.leader().unwrap(), "b");
}

/// MEM-37. The request to join reaches the leader, but no later message of the replica does.
#[test]
fn a_replica_that_receives_no_snapshot_reports_the_addresses_of_the_members() {
    let scenario = MemberScenario::new(3);
    scenario.start_empty("d");
    scenario.cut_and_drop("d", "a");
    scenario.advance(ELECTION * 3);
    scenario
        .assert_obstacle("d", r#"receives no snapshot: check that it can reach {"a", "b", "c"}"#);
}

/// MEM-40
#[test]
fn the_silence_of_a_member_survives_changes_of_the_leader() {
    let scenario = MemberScenario::with(3, with_removal);
    scenario.start_replicas("d");
    scenario.switch_off("d").unwrap();
    // No member leads for more than a third of `REMOVE_AFTER` in total.
    for name in ["b", "c", "a"] {
        scenario.advance(REMOVE_AFTER / 3 - ELECTION * 3 / 2);
        scenario.lead(name);
    }
    assert!(scenario.is_listed("d"));
    scenario.advance(ELECTION * 3);
    assert!(!scenario.is_listed("d"));
}

/// MEM-40. The joiner has no state yet, so it cannot find its address on disk or in a view.
#[test]
fn a_joiner_that_was_removed_before_its_first_snapshot_joins_again() {
    for name in ["c", "d"] {
        let scenario = MemberScenario::with(3, with_removal);
        scenario.start_empty(name);
        let first = scenario.id_of(name);
        scenario.crash(name).unwrap();
        scenario.wait_until(|| scenario.list("a").get(first).is_none());
        scenario.advance(ELECTION);
        scenario.start_and_wait(name);
        scenario.await_ready(name);
        scenario.settle_with_voters("a b c");
    }
}

/// Without the autopilot, the joiner gets no view, and so no secret to check the proof of removal.
#[test]
fn a_joiner_that_was_removed_before_its_first_snapshot_uses_a_new_invitation() {
    let scenario = MemberScenario::with(3, |config| config.autopilot(false));
    scenario.invite("a", "d");
    scenario.crash("d").unwrap();
    scenario.remove("a", "d");
    scenario.finish(scenario.at("a").invite("d", "d")).unwrap();
    scenario.advance(ELECTION);
    scenario.start_and_wait("d");
    scenario.await_ready("d");
}

/// MEM-41
#[test]
fn a_member_leaves_at_once_and_can_return() {
    for (leaving, others) in [("a", "b c"), ("c", "a b")] {
        let scenario = MemberScenario::new(3);
        scenario.block_on(scenario.0.clone().leave(leaving, ELECTION * 5)).unwrap().unwrap();
        scenario.settle_with_voters(others);
        scenario.start(leaving).unwrap();
        scenario.settle_with_voters("a b c");
    }
}

/// MEM-42
#[test]
fn the_number_of_voters_holds_until_a_call_changes_it() {
    let scenario = MemberScenario::with(4, |config| config.remove_after(REMOVE_AFTER));
    for name in scenario.names() {
        scenario.configure(&name, with_removal).unwrap();
        scenario.restart(&name);
    }
    scenario.switch_off("d").unwrap();
    scenario.advance(REMOVE_AFTER * 2);
    assert_eq!((scenario.list("a").target_voters, &*scenario.voters("a")), (4, "a b c d"));
    scenario.finish(scenario.at("b").set_voters(3)).unwrap();
    scenario.advance(ELECTION);
    scenario.settle_with_voters("a b c");
}

/// MEM-43
#[test]
fn without_the_autopilot_members_join_and_leave_only_by_calls() {
    let scenario = MemberScenario::with(4, |config| without_autopilot(with_removal(config)));
    scenario.switch_off("d").unwrap();
    scenario.join("e", "e").unwrap();
    scenario.advance(REMOVE_AFTER * 2);
    assert_eq!(
        (scenario.state("e").unwrap(), &*scenario.voters("a")),
        (MemberState::Searching, "a b c d")
    );
    scenario.assert_obstacle("e", "the autopilot is off");

    // A node with the name of a silent member but another address cannot join either.
    scenario.join("d", "elsewhere").unwrap();
    scenario.advance(ELECTION * 5);
    scenario.assert_obstacle("d", "the autopilot is off");
    scenario.join("d", "d").unwrap();
    scenario.finish(scenario.at("a").invite("e", "e")).unwrap();
    scenario.settle_with_voters("a b c d e");
}

/// MEM-43. A probe that reveals a change starts a new round of probes at once.
#[test]
fn members_without_a_leader_probe_only_a_few_times_in_an_election_timeout() {
    for configure in [|config| config, without_autopilot] {
        let scenario = MemberScenario::build(Builder::new(Seed::new(7)).members(5), configure);
        for name in ["a", "b", "c"] {
            scenario.crash(name).unwrap();
        }
        let events = || scenario.shared.world.lock().cx.trace.count();
        let limit = events() + 3_000;
        assert!(!scenario.run_until(ELECTION * 5, |_| events() > limit).unwrap());
    }
}
