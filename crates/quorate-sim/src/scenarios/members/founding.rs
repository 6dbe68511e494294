//! Founding a cluster.

use super::{ELECTION, MemberScenario};
use quorate::internals::Replica;
use quorate::members::MemberState;

fn waiting_for(names: &[&str]) -> MemberState {
    MemberState::Founding { waiting_for: names.iter().map(|name| (*name).to_owned()).collect() }
}

#[test]
fn founding_waits_for_all_founders_and_lists_the_missing_ones() {
    let it = MemberScenario::unfounded(3, |config| config);
    it.crash("b").unwrap();
    it.crash("c").unwrap();
    it.advance(ELECTION * 5);
    assert_eq!(it.state("a").unwrap(), waiting_for(&["b", "c"]));
    it.start_and_wait("b");
    let error = it.block_on(it.store("b").unwrap().put("key", "1")).unwrap().unwrap_err();
    assert!(error.to_string().contains("waits for c"), "{error}");
    assert_eq!((it.state("a").unwrap(), it.leader()), (waiting_for(&["c"]), None));
    it.settle_with_voters("a b c");
}

#[test]
fn a_wiped_majority_does_not_found_a_second_cluster() {
    let it = MemberScenario::new(3);
    it.put("a", 2);
    it.crash("a").unwrap();
    for name in ["b", "c"] {
        it.wipe(name).unwrap();
        it.start_and_wait(name);
    }
    it.advance(ELECTION * 10);
    assert_eq!((it.state("b").unwrap(), it.leader()), (waiting_for(&["a"]), None));
    it.start_and_wait("a");
    it.await_halt("b", &MemberState::DataLost);
    it.await_halt("c", &MemberState::DataLost);
    let read = it.block_on(it.store("a").unwrap().get("key").serializable());
    assert!(read.unwrap().unwrap().kv.is_some());
}

/// The cluster is founded with the new disk, or with the old one, which `c` has then lost.
#[test]
fn a_disk_is_wiped_at_each_step_of_the_founding() {
    let mut outcomes = Vec::new();
    for steps in 0.. {
        let it = MemberScenario::unfounded(3, |config| config);
        (0..steps).for_each(|_| assert!(it.shared.step()));
        let was_founded = it.names().iter().all(|name| !it.satisfies(name, Replica::is_founding));
        it.wipe("c").unwrap();
        it.start_and_wait("c");
        it.wait_for_leader().unwrap();
        it.put("a", 1);
        it.settle().unwrap();
        outcomes.push(it.state("c").unwrap());
        if was_founded {
            break;
        }
    }
    outcomes.dedup();
    assert_eq!(outcomes.first(), Some(&MemberState::Active));
    assert_eq!(outcomes.last(), Some(&MemberState::DataLost));
}
