//! Fifteen situations in which other systems had bugs. Each test names the report.

use super::{
    ELECTION, HEARTBEAT, MemberScenario, has_uncommitted_change, is_joint, leads, with_snapshots,
    without_autopilot,
};
use quorate::ErrorKind;
use quorate::internals::{ConsensusRole, Core};
use quorate::members::{MemberRole, MemberState};
use quorate_sim::{Builder, Seed};

/// tikv/pd#11236
#[test]
fn members_that_never_start_do_not_delay_writes() {
    let scenario = MemberScenario::with(1, |config| config.invitation_ttl(ELECTION * 2));
    let longest = scenario.write_load("a");
    for name in ["b", "c"] {
        scenario.finish(scenario.at("a").invite(name, name)).unwrap();
        assert_eq!(scenario.list("a").named(name).unwrap().role, MemberRole::Invited);
    }
    scenario
        .wait_until(|| scenario.satisfies("a", |core| core.machine().members().iter().len() == 1));
    assert!(*longest.lock() < HEARTBEAT / 10, "{longest:?}");
    scenario.settle_with_voters("a");
}

/// Isolates `a` while its log contains the uncommitted removal of `c`.
///
/// The next leader refuses that removal.
fn isolate_leader_during_removal(scenario: &MemberScenario) {
    scenario.begin(scenario.at("a").remove(scenario.id_of("c")));
    scenario.wait_until(|| scenario.satisfies("a", has_uncommitted_change));
    scenario.cut_and_drop("a", "b");
    scenario.cut_and_drop("a", "c");
    scenario.isolate("a").unwrap();
    scenario.wait_until(|| scenario.satisfies("b", leads) || scenario.satisfies("c", leads));
    scenario.advance(ELECTION * 3);
    assert!(scenario.satisfies("b", |core| core.machine().members().pending().is_none()));
}

/// openraft#1808
#[test]
fn a_snapshot_replaces_an_uncommitted_change_in_a_lagging_log() {
    let scenario = MemberScenario::with(3, with_snapshots);
    isolate_leader_during_removal(&scenario);
    scenario.invite("b", "d");
    scenario.isolate("a").unwrap();
    scenario.await_voter("d");
    scenario.put("b", 20);
    assert!(scenario.satisfies("a", has_uncommitted_change));
    scenario.heal();
    scenario.wait_until(|| {
        scenario.satisfies("a", |core| core.inspector().counters().installed_snapshots > 0)
    });
    assert_eq!(scenario.voters("a"), "a b c d");
    scenario.restart("a");
    assert_eq!(scenario.voters("a"), "a b c d");
    scenario.settle_with_voters("a b c d");
}

/// openraft#2091. A leader never proposes its own removal, but it can inherit the entry.
#[test]
fn a_leader_crashes_before_it_replicates_its_own_removal() {
    for crashes in [true, false] {
        let scenario = MemberScenario::new(3);
        scenario.begin(scenario.at("a").remove(scenario.id_of("a")));
        scenario.wait_until(|| {
            scenario.satisfies("b", has_uncommitted_change)
                || scenario.satisfies("c", has_uncommitted_change)
        });
        let (proposer, other) =
            if scenario.satisfies("b", leads) { ("b", "c") } else { ("c", "b") };
        scenario.cut_and_drop(proposer, other);
        scenario.wait_until(|| scenario.satisfies("a", has_uncommitted_change));
        scenario.cut_and_drop("a", proposer);
        scenario.advance(HEARTBEAT);
        scenario.crash(proposer).unwrap();
        scenario.wait_until(|| scenario.satisfies("a", leads));
        assert!(
            scenario.satisfies("a", has_uncommitted_change)
                && !scenario.satisfies(other, has_uncommitted_change)
        );
        if crashes {
            scenario.cut_and_drop("a", other);
            scenario.crash("a").unwrap();
        } else {
            scenario.wait_until(|| !scenario.satisfies("a", has_uncommitted_change));
            scenario.wait_until(|| !scenario.satisfies("a", leads));
        }
        scenario.heal();
        scenario.start_and_wait(proposer);
        scenario.wait_until(|| scenario.satisfies("b", leads) || scenario.satisfies("c", leads));
        scenario.settle_with_voters("b c");
        scenario.await_halt("a", MemberState::Removed);
    }
}

/// openraft#1351
#[test]
fn adding_and_removing_a_member_at_once_ends_outside_a_joint_state() {
    let is_promoting = |core: &Core| {
        let pending = core.machine().members().pending();
        pending.is_some_and(|change| change.voters(core.machine().conf()).len() == 4)
    };
    let scenario = MemberScenario::new(3);
    scenario.invite("a", "d");
    scenario.wait_until(|| scenario.satisfies("a", is_promoting));
    scenario.remove("b", "d");
    scenario.settle_with_voters("a b c");

    scenario.replace("a", "c", "e");
    scenario.wait_until(|| scenario.satisfies("a", is_joint));
    scenario.remove("b", "e");
    scenario.settle_with_voters("a b");
}

/// openraft, "dynamic membership"
#[test]
fn a_member_that_is_added_again_never_elects_itself_by_an_old_configuration() {
    // In the oldest configuration, `a` is the only voter.
    let scenario = MemberScenario::new(1);
    scenario.add("a", "b");
    scenario.add("a", "c");
    scenario.remove("b", "a");
    scenario.invite("b", "a");
    scenario.wait_until(|| {
        scenario.satisfies("a", |core| core.inspector().counters().installed_snapshots > 0)
    });
    scenario.isolate("a").unwrap();
    scenario.put("b", 10);
    let applied = |name| scenario.inspect(name, |core| core.machine().applied());
    assert!(applied("a") < applied("b"));
    scenario.restart("a");
    let campaigns = |core: &Core| core.role() != ConsensusRole::Follower;
    assert!(!scenario.run_until(ELECTION * 10, |_| scenario.satisfies("a", campaigns)).unwrap());
    scenario.heal();
    scenario.await_voter("a");
    scenario.settle_with_voters("a b c");
}

/// openraft, "dynamic membership"
#[test]
fn the_address_of_a_stranger_creates_no_second_quorum() {
    let scenario = MemberScenario::new(3);
    let error =
        scenario.finish(scenario.at("a").set_address(scenario.id_of("b"), "c")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::MemberExists, "{error}");
    // The member list does not show that `c` is reachable at this additional address.
    scenario.add_address("c", "other").unwrap();
    let error =
        scenario.finish(scenario.at("a").set_address(scenario.id_of("b"), "other")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("has not responded"), "{error}");
    assert_eq!(scenario.list("a").named("b").unwrap().address, "b");
    scenario.crash("c").unwrap();
    scenario.put("b", 1);
    scenario.settle_with_voters("a b c");
}

/// vault#32099, etcd#21610
#[test]
fn a_slow_joiner_does_not_remove_itself_because_of_older_entries() {
    let scenario = MemberScenario::with(3, |config| config.snapshot_count(30));
    scenario.add("a", "d");
    scenario.remove("a", "d");
    scenario.put("a", 30);
    // The new `d` is missing from the member list of `c` and from the leader's snapshot. Both
    // record that an earlier `d` was removed.
    scenario.cut("a", "c").unwrap();
    scenario.cut("b", "c").unwrap();
    scenario.invite("a", "d");
    let snapshot = scenario.inspect("a", |core| core.status().disk.snapshot_index);
    assert!(snapshot.get() > 1 && snapshot < scenario.list("a").version);
    scenario.cut("d", "a").unwrap();
    scenario.cut("d", "b").unwrap();
    scenario.advance(ELECTION * 5);
    assert!(scenario.list("c").named("d").is_none());
    assert_eq!(scenario.state("d").unwrap(), MemberState::Joining);
    scenario.heal();
    scenario.await_voter("d");
    scenario.settle_with_voters("a b c d");
}

/// etcd#21694
#[test]
fn a_learner_with_a_new_address_stays_a_learner_and_can_be_promoted() {
    let scenario = MemberScenario::new(3);
    scenario.add_learner("a", "d");
    scenario.add_address("d", "new").unwrap();
    scenario.finish(scenario.at("b").set_address(scenario.id_of("d"), "new")).unwrap();
    scenario.with_machine("d", |node| node.addresses.retain(|address| address == "new")).unwrap();
    scenario.advance(ELECTION * 3);
    let listed = scenario.list("d").named("d").cloned().unwrap();
    assert_eq!((listed.role, listed.address.as_str()), (MemberRole::Learner, "new"));
    scenario.finish(scenario.at("b").promote(scenario.id_of("d"))).unwrap();
    scenario.settle_with_voters("a b c d");
}

/// etcd#18347
#[test]
fn consensus_and_the_list_agree_after_a_promotion_and_a_restart() {
    let scenario = MemberScenario::new(3);
    scenario.add("a", "d");
    scenario.put("a", 1);
    scenario.advance(HEARTBEAT);
    for name in scenario.names() {
        scenario.restart(&name);
        assert_eq!(scenario.voters(&name), "a b c d");
    }
    scenario.settle_with_voters("a b c d");
}

/// etcd#20967
#[test]
fn no_removed_member_returns_with_a_backup() {
    let old = MemberScenario::with(4, with_snapshots);
    old.remove("a", "d");
    old.await_halt("d", MemberState::Removed);
    old.put("a", 10);
    let new = Builder::new(Seed::new(8)).members(2).backup(old.backup("a").unwrap());
    let new = MemberScenario(new.build().unwrap());
    new.settle_with_voters("a b");
    assert_eq!(new.list("a").members.len(), 2);

    // The old cluster remembers the removal in its snapshots.
    for name in &old.names() {
        old.restart(name);
    }
    old.start_and_wait("d");
    old.await_halt("d", MemberState::Removed);
    old.settle_with_voters("a b c");
}

/// dragonboat#414
#[test]
fn the_members_of_an_old_snapshot_are_not_newer_than_the_live_ones() {
    let scenario = MemberScenario::with(3, with_snapshots);
    let version = scenario.list("c").version;
    scenario.put("a", 20);
    scenario.isolate("c").unwrap();
    scenario.restart("c");
    assert!(scenario.inspect("c", |core| core.status().disk.snapshot_index) > version);
    assert_eq!(scenario.list("c").version, version);
    scenario.finish(scenario.at("a").invite_learner("d", "d")).unwrap();
    scenario.heal();
    scenario.settle_with_voters("a b c");
    assert!(scenario.list("c").version > version && scenario.list("c").named("d").is_some());
}

/// matrixone#23383
#[test]
fn a_snapshot_right_after_a_change_contains_it() {
    let scenario = MemberScenario::with(3, |config| with_snapshots(config).snapshot_count(1));
    // A snapshot is due when the log is as large as the state, so keep changing the members until a
    // snapshot directly follows a change.
    let snapshot = || scenario.inspect("a", |core| core.status().disk.snapshot_index);
    let is_right_after_a_change = |round: &u32| {
        scenario.put("a", u64::from(round % 5));
        let members = scenario.at("b");
        let id = scenario.id_of("c");
        let change = if round.is_multiple_of(2) { members.demote(id) } else { members.promote(id) };
        scenario.finish(change).unwrap();
        scenario.advance(HEARTBEAT);
        // The configuration entry directly precedes the entry that completes the change.
        snapshot().next() >= scenario.list("a").version
    };
    let round = (0..100).find(is_right_after_a_change).unwrap();
    let index = snapshot();
    let voters = if round.is_multiple_of(2) { "a b" } else { "a b c" };
    scenario.restart("a");
    assert_eq!(scenario.inspect("a", |core| core.inspect().unwrap().log.base.index), index);
    assert_eq!(scenario.voters("a"), voters);
    scenario.settle_with_voters(voters);
}

/// braft#182, openraft#2051
#[test]
fn different_changes_of_two_leaders_do_not_both_commit() {
    let scenario = MemberScenario::new(3);
    isolate_leader_during_removal(&scenario);
    scenario.finish(scenario.at("b").demote(scenario.id_of("a"))).unwrap();
    assert!(scenario.satisfies("a", has_uncommitted_change));
    scenario.settle_with_voters("b c");
    assert_eq!(scenario.voters("a"), "b c");
}

/// raft-autopilot#55
#[test]
fn two_members_serve_after_a_voter_and_its_new_replacement_die() {
    let scenario = MemberScenario::new(3);
    scenario.crash("c").unwrap();
    scenario.replace("a", "c", "d");
    scenario.wait_until(|| scenario.satisfies("a", is_joint));
    scenario.crash("d").unwrap();
    scenario.put("b", 3);
    scenario.restart("a");
    scenario.restart("b");
    scenario.wait_for_leader().unwrap();
    scenario.put("b", 3);
    assert_eq!(scenario.voters("b"), "a b d");
    scenario.settle_with_voters("a b d");
}

/// diom#701
#[test]
fn a_joiner_that_is_killed_between_any_two_steps_finishes_the_join() {
    let mut states = Vec::new();
    for steps in 1.. {
        let scenario = MemberScenario::with(3, without_autopilot);
        scenario.finish(scenario.at("a").invite("d", "d")).unwrap();
        scenario.join("d", "d").unwrap();
        let progress = || {
            let operations =
                scenario.with_machine("d", |node| node.disk.counters().operations).unwrap();
            (
                operations,
                scenario.state("d").ok(),
                scenario.inspect("a", |core| core.machine().applied()),
            )
        };
        let is_done = || scenario.satisfies("d", |core| core.machine().conf().voters.len() == 4);
        for _ in 0..steps {
            let before = progress();
            scenario.wait_until(|| progress() != before);
        }
        let was_done = is_done();
        states.push(scenario.state("d").unwrap());
        scenario.restart("d");
        scenario.await_voter("d");
        scenario.settle_with_voters("a b c d");
        if was_done {
            break;
        }
    }
    assert!(states.len() > 10, "{states:?}");
    states.dedup();
    assert_eq!(states, [MemberState::Searching, MemberState::Joining, MemberState::Active]);
}
