//! Disks that are empty, or went back in time.

use super::{ELECTION, MemberScenario, leads};
use crate::MemoryDisk;
use quorate::members::MemberState;

/// Writes through `c` before and after its disk is copied, and returns the copy.
fn copy_between_writes(it: &MemberScenario, restarts: bool) -> MemoryDisk {
    it.put("c", 5);
    let copy = it.copy_disk("c").unwrap();
    if restarts {
        it.restart("c");
    }
    it.put("c", 5);
    it.advance(ELECTION / 2);
    copy
}

fn start_with(it: &MemberScenario, disk: &MemoryDisk) {
    it.restore_disk("c", disk).unwrap();
    it.start_and_wait("c");
}

/// The copy repeats the number of the boot, and with it the numbers of the writes.
#[test]
fn a_write_through_an_old_disk_copy_gets_no_stale_response() {
    let it = MemberScenario::new(3);
    let copy = copy_between_writes(&it, true);
    // Only the number of the boot can reveal the copy: the others forget what `c` has acknowledged.
    it.crash("c").unwrap();
    it.restart("a");
    it.restart("b");
    it.wait_for_leader().unwrap();
    start_with(&it, &copy);
    let error = it.block_on(it.store("c").unwrap().put("new", "1")).unwrap().unwrap_err();
    assert!(error.is_data_lost(), "{error}");
    assert!(it.block_on(it.store("a").unwrap().get("new")).unwrap().unwrap().kv.is_none());

    // More restarts do not make the copy look current.
    for _ in 0..3 {
        it.start("c").unwrap();
        it.await_halt("c", &MemberState::DataLost);
    }
    it.replace("a", "c", "c");
    it.await_voter("c");
    it.settle_with_voters("a b c");
}

#[test]
fn a_copy_from_the_latest_boot_is_recognized() {
    let it = MemberScenario::new(3);
    start_with(&it, &copy_between_writes(&it, false));
    it.await_halt("c", &MemberState::DataLost);
    it.put("b", 1);
    assert!(it.list("a").named("c").unwrap().has_lost_data);
}

/// The leader has told `b` which entries `c` has acknowledged.
#[test]
fn a_copy_from_the_latest_boot_is_recognized_while_the_leader_is_down() {
    let it = MemberScenario::new(3);
    let copy = copy_between_writes(&it, false);
    it.crash("a").unwrap();
    start_with(&it, &copy);
    it.await_halt("c", &MemberState::DataLost);
    assert!(!it.run_until(ELECTION * 10, |_| it.satisfies("b", leads)).unwrap());
    it.settle().unwrap();
    it.put("b", 1);
}

#[test]
fn a_member_rejoins_with_an_empty_disk_and_with_both_kinds_of_copies() {
    let it = MemberScenario::with(3, |config| config.rejoin(true));
    for restarts in [Some(true), Some(false), None, Some(false)] {
        let old = it.id_of("c");
        let copy = restarts.map(|restarts| copy_between_writes(&it, restarts));
        start_with(&it, &copy.unwrap_or_default());
        it.await_state("c", &MemberState::DataLost);
        it.await_voter("c");
        assert!(it.id_of("c") != old && it.list("c").get(old).is_none());
        it.restart("c");
        it.settle_with_voters("a b c");
    }
}

/// The empty directory has the id of the founder, which the first rejoining has removed.
#[test]
fn a_member_that_has_missed_a_move_does_not_report_a_wiped_member_as_removed() {
    let it = MemberScenario::with(3, |config| config.rejoin(true));
    start_with(&it, &MemoryDisk::new());
    it.await_voter("c");
    it.settle().unwrap();
    it.cut("a", "b").unwrap();
    it.move_to("c", "new").unwrap();
    it.start_and_wait("c");
    let address = |at| it.list(at).named("c").unwrap().address.clone();
    it.wait_until(|| address("a") == "new");
    it.cut("a", "c").unwrap();
    start_with(&it, &MemoryDisk::new());
    it.advance(ELECTION / 2);
    assert_eq!((it.state("c").unwrap(), address("b").as_str()), (MemberState::DataLost, "c"));
    it.heal();
    it.await_voter("c");
    it.settle_with_voters("a b c");
}

/// The members that it knows have the same names and addresses, and new ids.
#[test]
fn a_removed_member_halts_although_all_members_that_it_knows_have_rejoined() {
    let it = MemberScenario::with(4, |config| config.rejoin(true));
    it.put("d", 1);
    it.crash("d").unwrap();
    it.remove("a", "d");
    for name in ["a", "b", "c"] {
        it.restore_disk(name, &MemoryDisk::new()).unwrap();
        it.start_and_wait(name);
        it.await_voter(name);
        it.advance(ELECTION);
    }
    it.start("d").unwrap();
    it.await_halt("d", &MemberState::Removed);
    it.settle_with_voters("a b c");
}

/// Otherwise it would ask to rejoin again, and compete with the member that the operator chose.
#[test]
fn a_rejoining_member_is_removed_if_another_replacement_supersedes_it() {
    for is_copy in [true, false] {
        let it =
            MemberScenario::with(3, |config| config.rejoin(true).promotion_delay(ELECTION * 9));
        let (old, copy) = (it.id_of("c"), copy_between_writes(&it, true));
        start_with(&it, &if is_copy { copy } else { MemoryDisk::new() });
        it.wait_until(|| it.satisfies("c", |replica| replica.address().node != old));
        it.cut_and_drop("a", "c");
        let invitation = it.finish(it.at("a").replace(old, "d", "d")).unwrap();
        it.heal();
        it.await_halt("c", &MemberState::Removed);
        it.join(invitation).unwrap();
        it.await_voter("d");
        it.settle_with_voters("a b d");
    }
}
