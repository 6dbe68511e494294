//! A stranger attacks members in every stage.

use super::{ELECTION, MemberScenario, with_snapshots, without_autopilot};
use quorate::NodeId;
use quorate::internals::{BootId, Core, EnvelopeAddress, EnvelopeBody, Hello};
use quorate::members::MemberState;
use quorate_sim::rng::{Seed, SimRng};
use quorate_sim::world::stranger::Stranger;

fn attack(scenario: &MemberScenario) {
    scenario.shared.world.lock().stranger =
        Some(Stranger::new(SimRng::new(Seed::new(1)), 1_000_000));
}

/// Ends the attack, and returns the kinds of envelopes that the stranger has sent.
fn end_attack(scenario: &MemberScenario) -> Vec<u8> {
    scenario.shared.world.lock().stranger.take().unwrap().delivered.into_keys().collect()
}

/// MEM-34.
#[test]
fn no_envelope_of_a_stranger_harms_a_healthy_cluster() {
    let scenario = MemberScenario::with(3, |config| {
        with_snapshots(without_autopilot(config))
            .max_message_bytes(quorate::internals::MIN_MESSAGE_BYTES)
    });
    let term = scenario.inspect("a", Core::term);
    attack(&scenario);
    scenario.crash("c").unwrap();
    scenario.put("b", 20);
    scenario.start_and_wait("c");
    let store = scenario.store("c").unwrap();
    scenario.block_on(store.put("large", vec![0; 200 << 10])).unwrap().unwrap();
    // An overdue read also asks the leader for a round.
    scenario.pause("a", ELECTION / 3).unwrap();
    scenario.block_on(store.get("key")).unwrap().unwrap();
    scenario.advance(ELECTION * 2);
    assert_eq!(scenario.inspect("a", Core::term), term);

    scenario.with_machine("c", |node| node.disk.set_capacity(Some(node.disk.used()))).unwrap();
    let store = scenario.store("a").unwrap();
    let large = vec![0; 200 << 10];
    for _ in 0..20 {
        scenario.block_on(store.put("large", large.clone())).unwrap().unwrap();
    }
    scenario.advance(ELECTION);
    assert_eq!(end_attack(&scenario), Vec::from_iter((1..=17).chain([21])));
    scenario.with_machine("c", |node| node.disk.set_capacity(None)).unwrap();
    scenario.settle_with_voters("a b c");
}

/// MEM-34.
#[test]
fn a_stranger_cannot_affect_initial_members_or_invited_members() {
    let scenario = MemberScenario::unbootstrapped(3, |config| {
        without_autopilot(config).seeds(["a", "b", "c"])
    });
    scenario.finish(scenario.bootstrap("a").unwrap()).unwrap();
    for name in ["b", "c"] {
        scenario.cut_and_drop(name, "a");
    }
    attack(&scenario);
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.state("a").unwrap(), MemberState::Bootstrapping);
    assert_eq!(scenario.state("b").unwrap(), MemberState::Searching);
    scenario.heal();
    scenario.await_voter("c");

    scenario.invite("a", "d");
    for name in ["a", "b", "c"] {
        scenario.cut_and_drop("d", name);
    }
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.state("d").unwrap(), MemberState::Joining);
    scenario.heal();
    scenario.await_voter("d");
    scenario.settle_with_voters("a b c d");
}

/// MEM-34, MEM-43. The stranger asks to replace a silent member, and claims to be that member.
#[test]
fn probes_and_answers_of_a_stranger_achieve_nothing_without_the_autopilot() {
    let scenario = MemberScenario::with(3, without_autopilot);
    let before = scenario.list("a").version;
    attack(&scenario);
    scenario.isolate("c").unwrap();
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.list("a").version, before);
    scenario.heal();
    scenario.wipe("c").unwrap();
    scenario.start_and_wait("c");
    scenario.await_voter("c");
    let searches = scenario.shared.world.lock().stranger.as_ref().unwrap().searches;
    assert!(searches.iter().all(|count| *count > 5), "{searches:?}");
    scenario.settle_with_voters("a b c");
}

/// MEM-35. The stranger knows everything that the removed member knew.
#[test]
fn a_leaderless_member_ignores_views_from_a_former_member() {
    let scenario = MemberScenario::with(4, without_autopilot);
    scenario.remove("a", "d");
    scenario.await_halt("d", MemberState::Removed);
    scenario.put("c", 2);
    scenario.settle().unwrap();
    for name in ["a", "b"] {
        scenario.crash(name).unwrap();
    }
    let view = || scenario.inspect("c", |core| core.inspector().known_view().clone());
    let before = view();
    attack(&scenario);
    scenario.advance(ELECTION * 5);
    assert_eq!(view(), before);
    scenario.restart("c");
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.state("c").unwrap(), MemberState::Starting);
    scenario.settle_with_voters("a b c");
}

/// MEM-34. An unknown id in a genuine view would prove that the only voter is an old copy.
#[test]
fn a_former_member_does_not_halt_the_last_voter() {
    let scenario = MemberScenario::new(1);
    scenario.add("a", "b");
    scenario.remove("a", "b");
    scenario.add_learner("a", "c");
    attack(&scenario);
    scenario.advance(ELECTION * 5);
    scenario.settle_with_voters("a");
}

/// MEM-35. When `c` restarts, it knows no running member, but has the secret from `d`'s removal.
#[test]
fn a_member_reconnects_despite_forged_views_of_a_former_member() {
    let scenario = MemberScenario::with(4, without_autopilot);
    scenario.remove("a", "d");
    scenario.put("c", 2);
    scenario.settle().unwrap();
    scenario.crash("c").unwrap();
    for (through, old, new) in [("a", "b", "e"), ("e", "a", "f")] {
        scenario.replace(through, old, new);
        scenario.await_voter(new);
        scenario.await_halt(old, MemberState::Removed);
    }
    // The remaining member needs the vote of `c`.
    scenario.crash("e").unwrap();
    attack(&scenario);
    scenario.start_and_wait("c");
    assert_eq!(scenario.inspect("c", |core| core.inspector().known_view().secrets.len()), 2);
    scenario.await_state("c", MemberState::Active);
    scenario.wait_for_leader().unwrap();
    scenario.put("c", 1);
    scenario.settle_with_voters("c e f");
}

/// MEM-34. A stranger must not be able to bind an unknown id to a name.
///
/// Otherwise, the transport would reject a new member that has this id and a different name.
#[test]
fn a_stranger_cannot_block_an_unknown_id_at_a_member_without_a_leader() {
    let scenario = MemberScenario::new(3);
    for name in ["a", "b"] {
        scenario.crash(name).unwrap();
    }
    scenario.restart("c");
    let victim = scenario.inspect("c", |core| *core.address());
    let node = NodeId::new(9);
    let position = scenario.position("c").unwrap();
    let name = "a".to_owned();
    let address = "a".to_owned();
    let hello = EnvelopeBody::Hello(Box::new(Hello { name, address, ..Hello::default() }));
    let hello = hello.seal(
        &EnvelopeAddress { node, ..victim },
        victim.node,
        victim.incarnation,
        BootId::default(),
    );
    for _ in 0..2 {
        scenario.advance(ELECTION);
        let is_accepted = scenario.shared.world.lock().deliveries().deliver_from_stranger(
            node,
            position,
            hello.clone(),
        );
        assert!(is_accepted, "the id is listed with the name of `a`");
    }
    scenario.settle_with_voters("a b c");
}

/// MEM-35. Without the autopilot, a seed does not reveal the members to a removed one.
#[test]
fn a_removed_member_that_knows_no_current_member_learns_of_its_removal_from_a_seed() {
    let scenario = MemberScenario::with(3, without_autopilot);
    scenario.crash("c").unwrap();
    scenario.remove("a", "c");
    scenario.add("a", "d");
    for old in ["a", "b"] {
        scenario.remove("d", old);
        scenario.await_halt(old, MemberState::Removed);
    }
    scenario.configure("c", |config| config.seeds(["d"])).unwrap();
    scenario.start_and_wait("c");
    scenario.await_halt("c", MemberState::Removed);
}
