//! Clusters that grow, shrink and move.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario, has_uncommitted_change};
use quorate::internals::Replica;
use quorate::members::MemberState;

#[test]
fn a_member_that_was_down_while_all_others_were_replaced_catches_up() {
    let it = MemberScenario::new(3);
    it.crash("c").unwrap();
    for (through, old, new) in [("a", "b", "d"), ("d", "a", "e")] {
        it.replace(through, old, new);
        it.await_voter(new);
        it.await_halt(old, &MemberState::Removed);
    }
    it.start_and_wait("c");
    assert_eq!(it.voters("c"), "a b c");
    it.settle_with_voters("c d e");
}

#[test]
fn two_members_move_at_once() {
    let it = MemberScenario::new(3);
    for name in ["a", "b"] {
        it.move_to(name, &format!("new-{name}")).unwrap();
        it.start(name).unwrap();
    }
    let address = |name| it.list("c").named(name).unwrap().address.clone();
    it.wait_until(|| address("a") == "new-a" && address("b") == "new-b");
    it.settle().unwrap();
    it.crash("c").unwrap();
    it.put("a", 1);
    it.put("b", 1);
    it.settle_with_voters("a b c");
}

/// The remaining voter may need the vote of the other one until it has stored the removal.
#[test]
fn a_power_loss_at_each_step_from_two_voters_to_one_leaves_a_leader() {
    for (leaving, stays) in [("a", "b"), ("b", "a")] {
        for victims in [&["a"][..], &["b"], &["a", "b"]] {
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
/// Returns `None` if the removed member has halted before.
fn interrupt_removal(leaving: &str, stays: &str, victims: &[&str], steps: u64) -> Option<bool> {
    let it = MemberScenario::new(2);
    it.begin(it.at("a").remove(it.id_of(leaving)));
    (0..steps).for_each(|_| assert!(it.shared.step()));
    it.is_up(leaving).unwrap().then_some(())?;
    victims.iter().for_each(|name| it.cut_power(name).unwrap());
    it.settle().unwrap();
    let has_left = it.list(stays).named(leaving).is_none();
    it.remove(stays, leaving);
    it.await_halt(leaving, &MemberState::Removed);
    it.restart(stays);
    it.settle_with_voters(stays);
    Some(has_left)
}

#[test]
fn writes_continue_from_one_to_three_to_five_to_three_to_one() {
    let it = MemberScenario::new(1);
    let longest = it.write_load("a");
    let longest_since = || {
        it.advance(HEARTBEAT / 10);
        std::mem::take(&mut *longest.lock())
    };
    ["b", "c", "d", "e"].into_iter().for_each(|name| it.add("a", name));
    assert_eq!(it.voters("e"), "a b c d e");
    ["e", "d", "c"].into_iter().for_each(|name| it.remove("a", name));
    let without_handover = longest_since();
    assert!(Duration::ZERO < without_handover, "no write has completed");
    assert!(without_handover < HEARTBEAT / 10, "{without_handover:?}");

    it.transfer_leader("a", "b").unwrap().wait().unwrap();
    it.remove("a", "b");
    let with_handover = longest_since();
    assert!(Duration::ZERO < with_handover && with_handover < HEARTBEAT, "{with_handover:?}");
    it.settle_with_voters("a");
}

#[test]
fn changes_that_would_lose_the_quorum_are_refused() {
    let it = MemberScenario::new(3);
    assert!(it.finish(it.at("a").may_stop(it.id_of("b"))).unwrap());
    it.crash("c").unwrap();
    assert!(!it.finish(it.at("a").may_stop(it.id_of("b"))).unwrap());
    assert!(it.finish(it.at("a").may_stop(it.id_of("c"))).unwrap());
    let error = it.finish(it.at("a").remove(it.id_of("b"))).unwrap_err();
    assert!(error.is_no_quorum() && error.to_string().contains("lack c"), "{error}");
    it.settle_with_voters("a b c");
}

#[test]
fn a_learner_that_lags_is_not_promoted() {
    let it = MemberScenario::new(3);
    it.join(it.finish(it.at("a").invite_learner("d", "d")).unwrap()).unwrap();
    it.await_state("d", &MemberState::Active);
    it.crash("d").unwrap();
    let error = it.finish(it.at("a").promote(it.id_of("d"))).unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("not caught up"), "{error}");
    it.settle_with_voters("a b c");
}

/// The new leader has the pending change, but not the configuration that its predecessor proposed.
#[test]
fn a_new_leader_continues_a_change() {
    let it = MemberScenario::new(5);
    it.begin(it.at("b").remove(it.id_of("e")));
    it.wait_until(|| it.satisfies("a", has_uncommitted_change));
    let is_pending = |replica: &Replica| replica.machine().members().pending().is_some();
    ["b", "c", "d", "e"].into_iter().for_each(|name| it.cut_and_drop("a", name));
    it.crash("a").unwrap();
    it.advance(ELECTION / 2);
    assert!(!it.satisfies("b", has_uncommitted_change));
    it.await_halt("e", &MemberState::Removed);
    it.wait_until(|| !it.satisfies("b", is_pending));
    it.settle_with_voters("a b c d");
}

/// The leader sends a hello to the old member, whose address now belongs to its replacement.
#[test]
fn a_reply_at_the_old_address_does_not_confirm_a_new_one() {
    let it = MemberScenario::with(3, |config| config.promotion_delay(ELECTION * 20));
    it.replace("a", "c", "c");
    it.await_state("c", &MemberState::Active);
    it.advance(ELECTION * 3);
    let error = it.finish(it.at("a").set_address(it.id_of("c"), "nowhere")).unwrap_err();
    assert!(error.to_string().contains("has not responded"), "{error}");
    it.await_voter("c");
    it.settle_with_voters("a b c");
}
