//! Members that restart with an empty disk, or with an old copy of their disk.

use super::{ELECTION, MemberScenario, leads, without_autopilot};
use quorate::members::MemberState;
use quorate_sim::MemoryDisk;

/// Writes through `c` before and after its disk is copied, and returns the copy.
fn copy_between_writes(scenario: &MemberScenario, restarts: bool) -> MemoryDisk {
    scenario.put("c", 5);
    let copy = scenario.copy_disk("c").unwrap();
    if restarts {
        scenario.restart("c");
    }
    scenario.put("c", 5);
    scenario.advance(ELECTION / 2);
    copy
}

fn restart_c_with_disk(scenario: &MemberScenario, disk: &MemoryDisk) {
    scenario.restore_disk("c", disk).unwrap();
    scenario.start_and_wait("c");
}

/// A member that starts from an old copy reuses a boot number, and therefore the ids of its writes.
#[test]
fn a_write_through_an_old_disk_copy_gets_no_stale_response() {
    let scenario = MemberScenario::new(3);
    let copy = copy_between_writes(&scenario, true);
    // Restart the other members, so that they forget which entries `c` has acknowledged. Then only
    // the boot number can reveal the old copy.
    scenario.crash("c").unwrap();
    scenario.restart("a");
    scenario.restart("b");
    scenario.wait_for_leader().unwrap();
    let old = scenario.id_of("c");
    restart_c_with_disk(&scenario, &copy);
    scenario.block_on(scenario.store("c").unwrap().put("new", "1")).unwrap().unwrap();
    assert_ne!(scenario.id_of("c"), old);
    assert!(
        scenario.block_on(scenario.store("a").unwrap().get("new")).unwrap().unwrap().kv.is_some()
    );
    scenario.settle_with_voters("a b c");
}

/// After a few restarts, the copy's boot count exceeds the count that the other members know.
#[test]
fn restarts_do_not_make_a_recognized_copy_look_current() {
    let scenario = MemberScenario::new(3);
    restart_c_with_disk(&scenario, &copy_between_writes(&scenario, true));
    scenario.await_state("c", MemberState::Healing);
    scenario.isolate("c").unwrap();
    for _ in 0..3 {
        scenario.advance(ELECTION);
        scenario.restart("c");
        assert_eq!(scenario.state("c").unwrap(), MemberState::Healing);
    }
    scenario.settle_with_voters("a b c");
}

#[test]
fn a_copy_from_the_latest_boot_is_recognized() {
    let scenario = MemberScenario::new(3);
    restart_c_with_disk(&scenario, &copy_between_writes(&scenario, false));
    scenario.await_state("c", MemberState::Healing);
    scenario.assert_obstacle("c", "an old copy");
    scenario.settle_with_voters("a b c");
}

/// The leader has told `b` which entries `c` has acknowledged.
#[test]
fn a_copy_from_the_latest_boot_is_recognized_while_the_leader_is_down() {
    let scenario = MemberScenario::new(3);
    let copy = copy_between_writes(&scenario, false);
    scenario.crash("a").unwrap();
    restart_c_with_disk(&scenario, &copy);
    scenario.await_state("c", MemberState::Healing);
    assert!(!scenario.run_until(ELECTION * 10, |_| scenario.satisfies("b", leads)).unwrap());
    scenario.settle_with_voters("a b c");
}

/// MEM-38, BST-22. Without the autopilot, the node must keep the old member's name and address.
#[test]
fn a_member_heals_from_an_empty_disk_and_from_both_kinds_of_copies() {
    for configure in [|config| config, without_autopilot] {
        let scenario = MemberScenario::with(3, configure);
        // An empty disk also erases the record of the last healing.
        for restarts in [Some(true), None, Some(false)] {
            let old = scenario.id_of("c");
            let copy = restarts.map(|restarts| copy_between_writes(&scenario, restarts));
            restart_c_with_disk(&scenario, &copy.unwrap_or_default());
            scenario.await_voter("c");
            assert!(scenario.id_of("c") != old && scenario.list("c").get(old).is_none());
            assert_eq!(scenario.inspect("c", |core| core.status().healings), 1);
            scenario.restart("c");
            scenario.settle_with_voters("a b c");
        }
    }
}

/// `b` still knows `c` at its former address, and cannot tell the wiped node where the leader is.
#[test]
fn a_member_that_has_missed_a_move_does_not_mislead_a_wiped_member() {
    let scenario = MemberScenario::new(3);
    scenario.cut("a", "b").unwrap();
    scenario.move_to("c", "new").unwrap();
    scenario.start_and_wait("c");
    let address = |at| scenario.list(at).named("c").unwrap().address.clone();
    scenario.wait_until(|| address("a") == "new");
    scenario.cut("a", "c").unwrap();
    restart_c_with_disk(&scenario, &MemoryDisk::new());
    scenario.advance(ELECTION / 2);
    assert_eq!((scenario.state("c").unwrap(), &*address("b")), (MemberState::Searching, "c"));
    scenario.settle_with_voters("a b c");
}

/// The peers of the removed member keep their names and addresses, but have new ids.
///
/// They are replaced 33 times, so they no longer have a secret that the removed member knows.
#[test]
fn a_removed_member_halts_although_all_members_that_it_knows_have_rejoined() {
    for configure in [|config| config, without_autopilot] {
        let scenario = MemberScenario::with(4, configure);
        scenario.put("d", 1);
        scenario.crash("d").unwrap();
        scenario.remove("a", "d");
        for name in ["a", "b", "c"].repeat(11) {
            scenario.start_empty(name);
            scenario.await_voter(name);
            scenario.advance(ELECTION);
        }
        scenario.start("d").unwrap();
        scenario.await_halt("d", MemberState::Removed);
        scenario.settle_with_voters("a b c");
    }
}

/// If the superseded member asked to join again, it would compete with the operator's replacement.
#[test]
fn a_healing_member_is_removed_if_another_replacement_supersedes_it() {
    for is_copy in [true, false] {
        let scenario = MemberScenario::with(3, |config| config.promotion_delay(ELECTION * 9));
        let old = scenario.id_of("c");
        let copy = copy_between_writes(&scenario, true);
        restart_c_with_disk(&scenario, &if is_copy { copy } else { MemoryDisk::new() });
        scenario.wait_until(|| {
            scenario
                .satisfies("c", |core| core.inspector().is_member() && core.address().node != old)
        });
        scenario.cut_and_drop("a", "c");
        scenario.finish(scenario.at("a").replace(old, "d", "d")).unwrap();
        scenario.heal();
        scenario.await_halt("c", MemberState::Removed);
        scenario.start_empty("d");
        scenario.await_voter("d");
        scenario.settle_with_voters("a b d");
    }
}
