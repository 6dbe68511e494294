//! A stranger attacks members in every stage.

use super::{ELECTION, MemberScenario, with_snapshots, without_autopilot};
use crate::rng::{Seed, SimRng};
use crate::world::stranger::Stranger;
use quorate::NodeId;
use quorate::internals::{Core, EnvelopeAddress, EnvelopeBody, Hello};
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
        with_snapshots(without_autopilot(config))
            .max_message_bytes(quorate::internals::MIN_MESSAGE_BYTES)
    });
    let term = it.inspect("a", Core::term);
    attack(&it);
    it.crash("c").unwrap();
    it.put("b", 20);
    it.start_and_wait("c");
    let store = it.store("c").unwrap();
    it.block_on(store.put("large", vec![0; 200 << 10])).unwrap().unwrap();
    it.block_on(store.get("key")).unwrap().unwrap();
    it.advance(ELECTION * 2);
    assert_eq!(it.inspect("a", Core::term), term);
    it.with_machine("c", |node| node.disk.set_capacity(Some(node.disk.used()))).unwrap();
    let store = it.store("a").unwrap();
    let large = vec![0; 200 << 10];
    (0..20).for_each(|_| drop(it.block_on(store.put("large", large.clone())).unwrap().unwrap()));
    it.advance(ELECTION);
    assert_eq!(end_attack(&it), Vec::from_iter(1..=15));
    it.with_machine("c", |node| node.disk.set_capacity(None)).unwrap();
    it.settle_with_voters("a b c");
}

/// MEM-34.
#[test]
fn a_stranger_cannot_affect_founders_or_invited_members() {
    let it = MemberScenario::unfounded(3, |it| without_autopilot(it).seeds(["a", "b", "c"]));
    it.finish(it.found("a").unwrap()).unwrap();
    ["b", "c"].into_iter().for_each(|name| it.cut_and_drop(name, "a"));
    attack(&it);
    it.advance(ELECTION * 5);
    assert_eq!(it.state("a").unwrap(), MemberState::Founding);
    assert_eq!(it.state("b").unwrap(), MemberState::Searching);
    it.heal();
    it.await_voter("c");
    it.invite("a", "d");
    ["a", "b", "c"].into_iter().for_each(|name| it.cut_and_drop("d", name));
    it.advance(ELECTION * 5);
    assert_eq!(it.state("d").unwrap(), MemberState::Joining);
    it.heal();
    it.await_voter("d");
    it.settle_with_voters("a b c d");
}

/// MEM-34, MEM-43. The stranger asks to replace a silent member, and claims to be that member.
#[test]
fn probes_and_answers_of_a_stranger_achieve_nothing_without_the_autopilot() {
    let it = MemberScenario::with(3, without_autopilot);
    let before = it.list("a").version;
    attack(&it);
    it.isolate("c").unwrap();
    it.advance(ELECTION * 5);
    assert_eq!(it.list("a").version, before);
    it.heal();
    it.wipe("c").unwrap();
    it.start_and_wait("c");
    it.await_voter("c");
    let searches = it.shared.world.lock().stranger.as_ref().unwrap().searches;
    assert!(searches.iter().all(|count| *count > 5), "{searches:?}");
    it.settle_with_voters("a b c");
}

/// MEM-35. The stranger knows everything that the removed member knew.
#[test]
fn a_leaderless_member_ignores_views_from_a_former_member() {
    let it = MemberScenario::with(4, without_autopilot);
    it.remove("a", "d");
    it.await_halt("d", MemberState::Removed);
    it.put("c", 2);
    it.settle().unwrap();
    ["a", "b"].into_iter().for_each(|name| it.crash(name).unwrap());
    let view = || it.inspect("c", |core| core.inspector().known_view().clone());
    let before = view();
    attack(&it);
    it.advance(ELECTION * 5);
    assert_eq!(view(), before);
    it.restart("c");
    it.advance(ELECTION * 5);
    assert_eq!(it.state("c").unwrap(), MemberState::Starting);
    it.settle_with_voters("a b c");
}

/// MEM-34. An unknown id in a genuine view would prove that the only voter is an old copy.
#[test]
fn a_former_member_does_not_halt_the_last_voter() {
    let it = MemberScenario::new(1);
    it.add("a", "b");
    it.remove("a", "b");
    it.add_learner("a", "c");
    attack(&it);
    it.advance(ELECTION * 5);
    it.settle_with_voters("a");
}

/// MEM-35. When `c` restarts, it knows no running member, but has the secret from `d`'s removal.
#[test]
fn a_member_reconnects_despite_forged_views_of_a_former_member() {
    let it = MemberScenario::with(4, without_autopilot);
    it.remove("a", "d");
    it.put("c", 2);
    it.settle().unwrap();
    it.crash("c").unwrap();
    for (through, old, new) in [("a", "b", "e"), ("e", "a", "f")] {
        it.replace(through, old, new);
        it.await_voter(new);
        it.await_halt(old, MemberState::Removed);
    }
    // The remaining member needs the vote of `c`.
    it.crash("e").unwrap();
    attack(&it);
    it.start_and_wait("c");
    assert_eq!(it.inspect("c", |core| core.inspector().known_view().secrets.len()), 2);
    it.await_state("c", MemberState::Active);
    it.wait_for_leader().unwrap();
    it.put("c", 1);
    it.settle_with_voters("c e f");
}

/// MEM-34. A stranger must not be able to bind an unknown id to a name.
///
/// Otherwise, the transport would reject a new member that has this id and a different name.
#[test]
fn a_stranger_cannot_block_an_unknown_id_at_a_member_without_a_leader() {
    let it = MemberScenario::new(3);
    ["a", "b"].into_iter().for_each(|name| it.crash(name).unwrap());
    it.restart("c");
    let victim = it.inspect("c", |core| *core.address());
    let node = NodeId::new(9);
    let position = it.position("c").unwrap();
    let name = "a".to_owned();
    let address = "a".to_owned();
    let hello = EnvelopeBody::Hello(Box::new(Hello { name, address, ..Hello::default() }));
    let hello = hello.seal(&EnvelopeAddress { node, ..victim }, victim.node, victim.incarnation);
    for _ in 0..2 {
        it.advance(ELECTION);
        let is_accepted =
            it.shared.world.lock().deliver_from_stranger(node, position, hello.clone());
        assert!(is_accepted, "the id is listed with the name of `a`");
    }
    it.settle_with_voters("a b c");
}

/// MEM-35. Without the autopilot, a seed does not reveal the members to a removed one.
#[test]
fn a_removed_member_that_knows_no_current_member_learns_of_its_removal_from_a_seed() {
    let it = MemberScenario::with(3, without_autopilot);
    it.crash("c").unwrap();
    it.remove("a", "c");
    it.add("a", "d");
    for old in ["a", "b"] {
        it.remove("d", old);
        it.await_halt(old, MemberState::Removed);
    }
    it.configure("c", |config| config.seeds(["d"])).unwrap();
    it.start_and_wait("c");
    it.await_halt("c", MemberState::Removed);
}
