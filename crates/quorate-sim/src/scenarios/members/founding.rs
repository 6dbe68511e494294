//! Founding a cluster.

use super::{ELECTION, MemberScenario};
use quorate::internals::Replica;
use quorate::members::MemberState;

fn waiting_for(names: &[&str]) -> MemberState {
    MemberState::Founding { waiting_for: names.iter().map(|name| (*name).to_owned()).collect() }
}

#[test]
fn founding_waits_for_all_founders_and_lists_the_missing_ones() {
    let scenario = MemberScenario::unfounded(3, |config| config);
    scenario.crash("b").unwrap();
    scenario.crash("c").unwrap();
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.state("a").unwrap(), waiting_for(&["b", "c"]));
    scenario.start_and_wait("b");
    let error =
        scenario.block_on(scenario.store("b").unwrap().put("key", "1")).unwrap().unwrap_err();
    assert!(error.to_string().contains("waits for c"), "{error}");
    assert_eq!((scenario.state("a").unwrap(), scenario.leader()), (waiting_for(&["c"]), None));
    scenario.settle_with_voters("a b c");
}

#[test]
fn a_wiped_majority_does_not_found_a_second_cluster() {
    let scenario = MemberScenario::new(3);
    scenario.put("a", 2);
    scenario.crash("a").unwrap();
    for name in ["b", "c"] {
        scenario.wipe(name).unwrap();
        scenario.start_and_wait(name);
    }
    scenario.advance(ELECTION * 10);
    assert_eq!((scenario.state("b").unwrap(), scenario.leader()), (waiting_for(&["a"]), None));
    scenario.start_and_wait("a");
    scenario.await_halt("b", &MemberState::DataLost);
    scenario.await_halt("c", &MemberState::DataLost);
    let read = scenario.block_on(scenario.store("a").unwrap().get("key").serializable());
    assert!(read.unwrap().unwrap().kv.is_some());
}

/// After an early wipe, `c` founds the cluster with its new disk. After a late wipe, `c` reports
/// that it has lost its data.
#[test]
fn a_disk_is_wiped_at_each_step_of_the_founding() {
    let mut outcomes = Vec::new();
    for steps in 0.. {
        let scenario = MemberScenario::unfounded(3, |config| config);
        (0..steps).for_each(|_| assert!(scenario.shared.step()));
        let was_founded =
            scenario.names().iter().all(|name| !scenario.satisfies(name, Replica::is_founding));
        scenario.wipe("c").unwrap();
        scenario.start_and_wait("c");
        scenario.wait_for_leader().unwrap();
        scenario.put("a", 1);
        scenario.settle().unwrap();
        outcomes.push(scenario.state("c").unwrap());
        if was_founded {
            break;
        }
    }
    outcomes.dedup();
    assert_eq!(outcomes.first(), Some(&MemberState::Active));
    assert_eq!(outcomes.last(), Some(&MemberState::DataLost));
}
