//! Clusters that grow, shrink and move.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario, has_uncommitted_change, without_autopilot};
use quorate::internals::{Core, EntryKind, sample};
use quorate::members::MemberState;
use quorate::{ErrorKind, Index};
use quorate_sim::Seed;
use quorate_sim::rng::SimRng;
use quorate_sim::world::stop::{InterruptedIo, PowerFailure};

#[test]
fn a_member_that_was_down_while_all_others_were_replaced_catches_up() {
    let scenario = MemberScenario::new(3);
    scenario.crash("c").unwrap();
    for (through, old, new) in [("a", "b", "d"), ("d", "a", "e")] {
        scenario.replace(through, old, new);
        scenario.await_voter(new);
        scenario.await_halt(old, MemberState::Removed);
    }
    scenario.start_and_wait("c");
    assert_eq!(scenario.voters("c"), "a b c");
    scenario.settle_with_voters("c d e");
}

#[test]
fn two_members_move_at_once() {
    let scenario = MemberScenario::with(3, without_autopilot);
    for name in ["a", "b"] {
        scenario.move_to(name, &format!("new-{name}")).unwrap();
        scenario.start(name).unwrap();
    }
    let address = |name| scenario.list("c").named(name).unwrap().address.clone();
    scenario.wait_until(|| address("a") == "new-a" && address("b") == "new-b");
    scenario.settle().unwrap();
    scenario.crash("c").unwrap();
    scenario.put("a", 1);
    scenario.put("b", 1);
    scenario.settle_with_voters("a b c");
}

/// Until the remaining voter has stored the removal, it may need the vote of the leaving voter.
#[test]
fn a_power_loss_at_each_step_from_two_voters_to_one_leaves_a_leader() {
    for (leaving, stays) in sample(2, [("a", "b"), ("b", "a")]) {
        for victims in sample(3, [&["a", "b"][..], &["a"], &["b"]]) {
            let mut outcomes: Vec<_> = (0..)
                .map_while(|steps| interrupt_removal(leaving, stays, victims, steps))
                .collect();
            assert!(outcomes.len() > 20, "{outcomes:?}");
            outcomes.dedup();
            assert_eq!(outcomes.last(), Some(&true));
        }
    }
}

/// Cuts the power after some steps of a removal, and returns whether the removal still happens.
///
/// Returns `None` if the removed member has already halted after `steps` steps.
fn interrupt_removal(leaving: &str, stays: &str, victims: &[&str], steps: u64) -> Option<bool> {
    let scenario = MemberScenario::new(2);
    scenario.begin(scenario.at("a").remove(scenario.id_of(leaving)));
    for _ in 0..steps {
        assert!(scenario.shared.step());
    }
    if !scenario.is_up(leaving).unwrap() {
        return None;
    }
    for name in victims {
        scenario.cut_power(name).unwrap();
    }
    scenario.settle().unwrap();
    let has_left = scenario.list(stays).named(leaving).is_none();
    scenario.remove(stays, leaving);
    scenario.await_halt(leaving, MemberState::Removed);
    scenario.restart(stays);
    scenario.settle_with_voters(stays);
    Some(has_left)
}

#[test]
fn writes_continue_from_one_to_three_to_five_to_three_to_one() {
    let scenario = MemberScenario::new(1);
    let longest = scenario.write_load("a");
    let longest_since = || {
        scenario.advance(HEARTBEAT / 10);
        std::mem::take(&mut *longest.lock())
    };
    for name in ["b", "c", "d", "e"] {
        scenario.add("a", name);
    }
    assert_eq!(scenario.voters("e"), "a b c d e");
    for name in ["e", "d", "c"] {
        scenario.remove("a", name);
    }
    let without_handover = longest_since();
    assert!(Duration::ZERO < without_handover, "no write has completed");
    assert!(without_handover < HEARTBEAT / 10, "{without_handover:?}");

    scenario.transfer_leader("a", "b").unwrap().wait().unwrap();
    scenario.remove("a", "b");
    let with_handover = longest_since();
    assert!(Duration::ZERO < with_handover && with_handover < HEARTBEAT, "{with_handover:?}");
    scenario.settle_with_voters("a");
}

#[test]
fn changes_that_would_lose_the_quorum_are_refused() {
    let scenario = MemberScenario::new(3);
    assert!(scenario.finish(scenario.at("a").may_stop(scenario.id_of("b"))).unwrap());
    scenario.crash("c").unwrap();
    assert!(!scenario.finish(scenario.at("a").may_stop(scenario.id_of("b"))).unwrap());
    assert!(scenario.finish(scenario.at("a").may_stop(scenario.id_of("c"))).unwrap());
    let error = scenario.finish(scenario.at("a").remove(scenario.id_of("b"))).unwrap_err();
    assert!(error.kind() == ErrorKind::NoQuorum && error.to_string().contains("lack c"), "{error}");
    scenario.settle_with_voters("a b c");
}

#[test]
fn a_learner_that_lags_is_not_promoted() {
    let scenario = MemberScenario::new(3);
    scenario.add_learner("a", "d");
    scenario.crash("d").unwrap();
    let error = scenario.finish(scenario.at("a").promote(scenario.id_of("d"))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("not caught up"), "{error}");
    scenario.settle_with_voters("a b c");
}

/// The new leader knows of the pending change, but lacks the old leader's configuration entry.
#[test]
fn a_new_leader_continues_a_change() {
    let scenario = MemberScenario::new(5);
    scenario.begin(scenario.at("b").remove(scenario.id_of("e")));
    scenario.wait_until(|| scenario.satisfies("a", has_uncommitted_change));
    let is_pending = |core: &Core| core.machine().members().pending().is_some();
    for name in ["b", "c", "d", "e"] {
        scenario.cut_and_drop("a", name);
    }
    scenario.crash("a").unwrap();
    scenario.advance(ELECTION / 2);
    assert!(!scenario.satisfies("b", has_uncommitted_change));
    scenario.await_halt("e", MemberState::Removed);
    scenario.wait_until(|| !scenario.satisfies("b", is_pending));
    scenario.settle_with_voters("a b c d");
}

/// The leader sends a hello to the old member, whose address now belongs to its replacement.
#[test]
fn a_reply_at_the_old_address_does_not_confirm_a_new_one() {
    let scenario = MemberScenario::with(3, |config| config.promotion_delay(ELECTION * 20));
    scenario.replace("a", "c", "c");
    scenario.await_state("c", MemberState::Active);
    scenario.advance(ELECTION * 3);
    let error =
        scenario.finish(scenario.at("a").set_address(scenario.id_of("c"), "nowhere")).unwrap_err();
    assert!(error.to_string().contains("has not responded"), "{error}");
    scenario.await_voter("c");
    scenario.settle_with_voters("a b c");
}

/// BST-9: `e` loses power while it writes two changes, a large entry, and then its commit index.
#[test]
fn a_torn_write_leaves_a_member_at_most_one_change_behind() {
    let loses_commit_index = |seed: u64| {
        let scenario = MemberScenario::with(5, without_autopilot);
        scenario.isolate("e").unwrap();
        scenario.finish(scenario.at("a").demote(scenario.id_of("d"))).unwrap();
        scenario.finish(scenario.at("a").promote(scenario.id_of("d"))).unwrap();
        scenario.store("a").unwrap().put("large", vec![7; 8 << 10]).wait().unwrap();
        scenario.heal();
        let last_index = |name| scenario.inspect(name, |core| core.status().raft.last_index);
        scenario.wait_until(|| last_index("e") == last_index("a"));
        scenario.isolate("e").unwrap();
        let position = scenario.position("e").unwrap();
        let power = PowerFailure::LoseRandom(SimRng::new(Seed::new(seed)));
        scenario.shared.world.lock().stopper().stop(position, InterruptedIo::Batch(1), power);

        scenario.start_and_wait("e");
        scenario.inspect("e", |core| {
            let log = core.inspect().unwrap().log;
            let changes_after = |index: Index| {
                let later = log.entries.iter_from(index.next().get());
                later.filter(|entry| entry.kind == EntryKind::ConfChange).count()
            };
            assert!(changes_after(log.commit) <= 1, "seed {seed}");
            changes_after(log.written_hard_state.commit) == 2
        })
    };
    assert!((0..100).any(loses_commit_index));
}
