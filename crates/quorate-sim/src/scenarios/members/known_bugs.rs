//! Fifteen situations in which other systems had bugs. Each test names the report.

use super::{
    ELECTION, HEARTBEAT, MemberScenario, has_uncommitted_change, is_joint, leads, with_snapshots,
};
use crate::{Builder, Seed};
use quorate::internals::{RaftRole, Replica};
use quorate::members::{MemberRole, MemberState};

/// tikv/pd#11236
#[test]
fn members_that_never_start_do_not_delay_writes() {
    let it = MemberScenario::with(1, |config| config.invitation_ttl(ELECTION * 2));
    let longest = it.write_load("a");
    for name in ["b", "c"] {
        it.finish(it.at("a").invite(name, name)).unwrap();
        assert_eq!(it.list("a").named(name).unwrap().role, MemberRole::Invited);
    }
    it.wait_until(|| it.satisfies("a", |replica| replica.machine().members().iter().len() == 1));
    assert!(*longest.lock() < HEARTBEAT / 10, "{longest:?}");
    it.settle_with_voters("a");
}

/// Leaves `a` cut off with the uncommitted removal of `c`, which the next leader refuses.
fn strand_a_removal(it: &MemberScenario) {
    it.begin(it.at("a").remove(it.id_of("c")));
    it.wait_until(|| it.satisfies("a", has_uncommitted_change));
    it.cut_and_drop("a", "b");
    it.cut_and_drop("a", "c");
    it.isolate("a").unwrap();
    it.wait_until(|| it.satisfies("b", leads) || it.satisfies("c", leads));
    it.advance(ELECTION * 3);
    assert!(it.satisfies("b", |replica| replica.machine().members().pending().is_none()));
}

/// openraft#1808
#[test]
fn a_snapshot_replaces_an_uncommitted_change_in_a_lagging_log() {
    let it = MemberScenario::with(3, with_snapshots);
    strand_a_removal(&it);
    it.invite("b", "d");
    it.isolate("a").unwrap();
    it.await_voter("d");
    it.put("b", 20);
    assert!(it.satisfies("a", has_uncommitted_change));
    it.heal();
    it.wait_until(|| {
        it.satisfies("a", |replica| replica.inspector().counters().installed_snapshots > 0)
    });
    assert_eq!(it.voters("a"), "a b c d");
    it.restart("a");
    assert_eq!(it.voters("a"), "a b c d");
    it.settle_with_voters("a b c d");
}

/// openraft#2091. A leader never proposes its own removal, but it can inherit the entry.
#[test]
fn a_leader_crashes_before_it_replicates_its_own_removal() {
    for crashes in [true, false] {
        let it = MemberScenario::new(3);
        it.begin(it.at("a").remove(it.id_of("a")));
        it.wait_until(|| {
            it.satisfies("b", has_uncommitted_change) || it.satisfies("c", has_uncommitted_change)
        });
        let (proposer, other) = if it.satisfies("b", leads) { ("b", "c") } else { ("c", "b") };
        it.cut_and_drop(proposer, other);
        it.wait_until(|| it.satisfies("a", has_uncommitted_change));
        it.cut_and_drop("a", proposer);
        it.advance(HEARTBEAT);
        it.crash(proposer).unwrap();
        it.wait_until(|| it.satisfies("a", leads));
        assert!(
            it.satisfies("a", has_uncommitted_change)
                && !it.satisfies(other, has_uncommitted_change)
        );
        if crashes {
            it.cut_and_drop("a", other);
            it.crash("a").unwrap();
        } else {
            it.wait_until(|| !it.satisfies("a", has_uncommitted_change));
            it.wait_until(|| !it.satisfies("a", leads));
        }
        it.heal();
        it.start_and_wait(proposer);
        it.wait_until(|| it.satisfies("b", leads) || it.satisfies("c", leads));
        it.settle_with_voters("b c");
        it.await_halt("a", &MemberState::Removed);
    }
}

/// openraft#1351
#[test]
fn adding_and_removing_a_member_at_once_ends_outside_a_joint_state() {
    let is_promoting = |replica: &Replica| {
        let pending = replica.machine().members().pending();
        pending.is_some_and(|change| change.voters(replica.machine().conf()).len() == 4)
    };
    let it = MemberScenario::new(3);
    it.invite("a", "d");
    it.wait_until(|| it.satisfies("a", is_promoting));
    it.remove("b", "d");
    it.settle_with_voters("a b c");

    it.replace("a", "c", "e");
    it.wait_until(|| it.satisfies("a", is_joint));
    it.remove("b", "e");
    it.settle_with_voters("a b");
}

/// openraft, "dynamic membership"
#[test]
fn a_member_that_is_added_again_never_elects_itself_by_an_old_configuration() {
    // In the oldest configuration, `a` is the only voter.
    let it = MemberScenario::new(1);
    it.add("a", "b");
    it.add("a", "c");
    it.remove("b", "a");
    it.invite("b", "a");
    it.wait_until(|| {
        it.satisfies("a", |replica| replica.inspector().counters().installed_snapshots > 0)
    });
    it.isolate("a").unwrap();
    it.put("b", 10);
    let applied = |name| it.inspect(name, |replica| replica.machine().applied());
    assert!(applied("a") < applied("b"));
    it.restart("a");
    let campaigns = |replica: &Replica| replica.status().role != RaftRole::Follower;
    assert!(!it.run_until(ELECTION * 10, |_| it.satisfies("a", campaigns)).unwrap());
    it.heal();
    it.await_voter("a");
    it.settle_with_voters("a b c");
}

/// openraft, "dynamic membership"
#[test]
fn the_address_of_a_stranger_creates_no_second_quorum() {
    let it = MemberScenario::new(3);
    let error = it.finish(it.at("a").set_address(it.id_of("b"), "c")).unwrap_err();
    assert!(error.is_member_exists(), "{error}");
    // The list does not say that another node is running there.
    it.add_address("c", "other").unwrap();
    let error = it.finish(it.at("a").set_address(it.id_of("b"), "other")).unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("has not responded"), "{error}");
    assert_eq!(it.list("a").named("b").unwrap().address, "b");
    it.crash("c").unwrap();
    it.put("b", 1);
    it.settle_with_voters("a b c");
}

/// vault#32099, etcd#21610
#[test]
fn a_slow_joiner_does_not_remove_itself_because_of_older_entries() {
    let it = MemberScenario::with(3, |config| config.snapshot_count(30));
    it.add("a", "d");
    it.remove("a", "d");
    it.put("a", 30);
    // Neither `c` nor the snapshot of the leader lists the new `d`, and both know a removed one.
    it.cut("a", "c").unwrap();
    it.cut("b", "c").unwrap();
    it.invite("a", "d");
    let snapshot = it.inspect("a", |replica| replica.status().snapshot_index);
    assert!(snapshot.get() > 1 && snapshot < it.list("a").version);
    it.cut("d", "a").unwrap();
    it.cut("d", "b").unwrap();
    it.advance(ELECTION * 5);
    assert!(it.list("c").named("d").is_none());
    assert_eq!(it.state("d").unwrap(), MemberState::Joining);
    it.heal();
    it.await_voter("d");
    it.settle_with_voters("a b c d");
}

/// etcd#21694
#[test]
fn a_learner_with_a_new_address_stays_a_learner_and_can_be_promoted() {
    let it = MemberScenario::new(3);
    it.join(it.finish(it.at("a").invite_learner("d", "d")).unwrap()).unwrap();
    it.await_state("d", &MemberState::Active);
    it.add_address("d", "new").unwrap();
    it.finish(it.at("b").set_address(it.id_of("d"), "new")).unwrap();
    it.with_machine("d", |node| node.addresses.retain(|address| address == "new")).unwrap();
    it.advance(ELECTION * 3);
    let listed = it.list("d").named("d").cloned().unwrap();
    assert_eq!((listed.role, listed.address.as_str()), (MemberRole::Learner, "new"));
    it.finish(it.at("b").promote(it.id_of("d"))).unwrap();
    it.settle_with_voters("a b c d");
}

/// etcd#18347
#[test]
fn consensus_and_the_list_agree_after_a_promotion_and_a_restart() {
    let it = MemberScenario::new(3);
    it.add("a", "d");
    it.put("a", 1);
    it.advance(HEARTBEAT);
    for name in it.names() {
        it.restart(&name);
        assert_eq!(it.voters(&name), "a b c d");
    }
    it.settle_with_voters("a b c d");
}

/// etcd#20967
#[test]
fn no_removed_member_returns_with_a_backup() {
    let old = MemberScenario::with(4, with_snapshots);
    old.remove("a", "d");
    old.await_halt("d", &MemberState::Removed);
    old.put("a", 10);
    let new = Builder::new(Seed::new(8)).members(2).backup(old.backup("a").unwrap());
    let new = MemberScenario(new.build().unwrap());
    new.settle_with_voters("a b");
    assert_eq!(new.list("a").members.len(), 2);

    // The old cluster remembers the removal in its snapshots.
    old.names().iter().for_each(|name| old.restart(name));
    old.start_and_wait("d");
    old.await_halt("d", &MemberState::Removed);
    old.settle_with_voters("a b c");
}

/// dragonboat#414
#[test]
fn the_members_of_an_old_snapshot_are_not_newer_than_the_live_ones() {
    let it = MemberScenario::with(3, with_snapshots);
    let version = it.list("c").version;
    it.put("a", 20);
    it.isolate("c").unwrap();
    it.restart("c");
    assert!(it.inspect("c", |replica| replica.status().snapshot_index) > version);
    assert_eq!(it.list("c").version, version);
    it.finish(it.at("a").invite_learner("d", "d")).unwrap();
    it.heal();
    it.settle_with_voters("a b c");
    assert!(it.list("c").version > version && it.list("c").named("d").is_some());
}

/// matrixone#23383
#[test]
fn a_snapshot_right_after_a_change_contains_it() {
    let it = MemberScenario::with(3, |config| with_snapshots(config).snapshot_count(1));
    // A snapshot is due when the log is as large as the state, so change the members until then.
    let snapshot = || it.inspect("a", |replica| replica.status().snapshot_index);
    let is_right_after_a_change = |round: &u32| {
        it.put("a", u64::from(round % 5));
        let (members, id) = (it.at("b"), it.id_of("c"));
        let change = if round.is_multiple_of(2) { members.demote(id) } else { members.promote(id) };
        it.finish(change).unwrap();
        it.advance(HEARTBEAT);
        // The configuration is in the entry before the one that ends the change.
        snapshot().next() >= it.list("a").version
    };
    let round = (0..100).find(is_right_after_a_change).unwrap();
    let (index, voters) = (snapshot(), if round.is_multiple_of(2) { "a b" } else { "a b c" });
    it.restart("a");
    assert_eq!(it.inspect("a", |replica| replica.inspect().log.base.0), index);
    assert_eq!(it.voters("a"), voters);
    it.settle_with_voters(voters);
}

/// braft#182, openraft#2051
#[test]
fn different_changes_of_two_leaders_do_not_both_commit() {
    let it = MemberScenario::new(3);
    strand_a_removal(&it);
    it.finish(it.at("b").demote(it.id_of("a"))).unwrap();
    assert!(it.satisfies("a", has_uncommitted_change));
    it.settle_with_voters("b c");
    assert_eq!(it.voters("a"), "b c");
}

/// raft-autopilot#55
#[test]
fn two_members_serve_after_a_voter_and_its_new_replacement_die() {
    let it = MemberScenario::new(3);
    it.crash("c").unwrap();
    it.replace("a", "c", "d");
    it.wait_until(|| it.satisfies("a", is_joint));
    it.crash("d").unwrap();
    it.put("b", 3);
    it.restart("a");
    it.restart("b");
    it.wait_for_leader().unwrap();
    it.put("b", 3);
    assert_eq!(it.voters("b"), "a b d");
    it.settle_with_voters("a b d");
}

/// diom#701
#[test]
fn a_joiner_that_is_killed_between_any_two_steps_finishes_the_join() {
    let mut states = Vec::new();
    for steps in 1.. {
        let it = MemberScenario::new(3);
        it.invite("a", "d");
        let progress = || {
            let operations = it.with_machine("d", |node| node.disk.counters().operations).unwrap();
            (operations, it.state("d").ok(), it.inspect("a", |replica| replica.machine().applied()))
        };
        let is_done = || it.satisfies("d", |replica| replica.machine().conf().voters.len() == 4);
        for _ in 0..steps {
            let before = progress();
            it.wait_until(|| progress() != before);
        }
        let was_done = is_done();
        states.push(it.state("d").unwrap());
        it.restart("d");
        it.await_voter("d");
        it.settle_with_voters("a b c d");
        if was_done {
            break;
        }
    }
    assert!(states.len() > 10, "{states:?}");
    states.dedup();
    assert_eq!(states, [MemberState::Joining, MemberState::Active]);
}
