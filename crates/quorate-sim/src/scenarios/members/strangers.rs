//! A stranger attacks members in every stage.

use super::{ELECTION, MemberScenario, with_snapshots};
use crate::rng::{Seed, SimRng};
use crate::stranger::Stranger;
use quorate::internals::Replica;
use quorate::members::MemberState;

fn attack(it: &MemberScenario) {
    it.shared.world.lock().stranger = Some(Stranger::new(SimRng::new(Seed::new(1)), 1_000_000));
}

/// Ends the attack, and returns the kinds of envelopes that the stranger has sent.
fn end_attack(it: &MemberScenario) -> Vec<u8> {
    it.shared.world.lock().stranger.take().unwrap().delivered.into_keys().collect()
}

/// MEM-34.
#[test]
fn no_envelope_of_a_stranger_harms_a_healthy_cluster() {
    let it = MemberScenario::with(3, |config| {
        with_snapshots(config).max_message_bytes(quorate::internals::MIN_MESSAGE_BYTES)
    });
    let term = it.look("a", Replica::term);
    attack(&it);
    it.crash("c").unwrap();
    it.put("b", 20);
    it.boot_up("c");
    let store = it.store("c").unwrap();
    it.block_on(store.put("large", vec![0; 200 << 10])).unwrap().unwrap();
    it.block_on(store.get("key")).unwrap().unwrap();
    it.pass(ELECTION * 2);
    assert_eq!(it.look("a", Replica::term), term);
    it.with_machine("c", |node| node.disk.set_capacity(Some(node.disk.used()))).unwrap();
    let (store, large) = (it.store("a").unwrap(), vec![0; 200 << 10]);
    (0..20).for_each(|_| drop(it.block_on(store.put("large", large.clone())).unwrap().unwrap()));
    it.pass(ELECTION);
    assert_eq!(end_attack(&it), Vec::from_iter(1..=11));
    it.with_machine("c", |node| node.disk.set_capacity(None)).unwrap();
    it.end_with("a b c");
}

/// MEM-34.
#[test]
fn a_stranger_changes_the_stage_of_no_founder_and_no_invited_member() {
    let it = MemberScenario::unfounded(3, |config| config.rejoin(true));
    attack(&it);
    it.crash("c").unwrap();
    it.pass(ELECTION * 5);
    assert_eq!(it.state("a").unwrap(), MemberState::Founding { waiting_for: vec!["c".into()] });
    it.boot_up("c");
    it.lead("a");
    it.invite("a", "d");
    ["a", "b", "c"].into_iter().for_each(|name| it.sever("d", name));
    it.pass(ELECTION * 5);
    assert_eq!(it.state("d").unwrap(), MemberState::Joining);
    it.heal();
    it.await_voter("d");
    it.end_with("a b c d");
}

/// MEM-35. The stranger knows everything that the removed member knew.
#[test]
fn a_former_member_offers_no_view_to_a_member_without_a_leader() {
    let it = MemberScenario::new(4);
    it.remove("a", "d");
    it.await_halt("d", &MemberState::Removed);
    it.put("c", 2);
    it.settle().unwrap();
    ["a", "b"].into_iter().for_each(|name| it.crash(name).unwrap());
    let view = || it.look("c", |replica| replica.inspector().known_view().clone());
    let before = view();
    attack(&it);
    it.pass(ELECTION * 5);
    assert_eq!(view(), before);
    it.restart("c");
    it.pass(ELECTION * 5);
    assert_eq!(it.state("c").unwrap(), MemberState::Starting);
    it.end_with("a b c");
}

/// MEM-34. An unknown id in a genuine view would prove that the only voter is an old copy.
#[test]
fn a_former_member_does_not_halt_the_last_voter() {
    let it = MemberScenario::new(1);
    it.add("a", "b");
    it.remove("a", "b");
    it.join(it.finish(it.at("a").invite_learner("c", "c")).unwrap()).unwrap();
    attack(&it);
    it.pass(ELECTION * 5);
    it.end_with("a");
}

/// MEM-35. `c` knows a secret, and none of the members that run when it returns.
#[test]
fn a_member_finds_its_way_back_while_a_former_member_offers_views() {
    let it = MemberScenario::new(4);
    it.remove("a", "d");
    it.put("c", 2);
    it.settle().unwrap();
    it.crash("c").unwrap();
    for (through, old, new) in [("a", "b", "e"), ("e", "a", "f")] {
        it.replace(through, old, new);
        it.await_voter(new);
        it.await_halt(old, &MemberState::Removed);
    }
    // The remaining member needs the vote of `c`.
    it.crash("e").unwrap();
    attack(&it);
    it.boot_up("c");
    assert_eq!(it.look("c", |replica| replica.inspector().known_view().secrets.len()), 1);
    it.await_state("c", &MemberState::Active);
    it.wait_for_leader().unwrap();
    it.put("c", 1);
    it.end_with("c e f");
}
