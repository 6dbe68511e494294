//! Scenarios in which the Raft leader hands over. The election timeout is one second.

use std::time::Duration;

use super::Scenario;
use quorate::{ErrorKind, Result};
use quorate_sim::{Builder, Faults, Seed};

const MS: Duration = Duration::from_millis(1);
const ELECTION: Duration = Duration::from_secs(1);

/// This exceeds the limit for the lag of a transfer's target.
const MANY_ENTRIES: usize = 1100;

/// Returns a cluster with a round trip of 100 ms.
///
/// The envelopes arrive in order. Otherwise a member that leaves can miss the commit of its
/// removal, and then needs several election timeouts whatever the phase.
fn distant_members() -> Scenario {
    let delay = MS * 50..MS * 50 + Duration::from_nanos(1);
    Scenario::of(Builder::new(Seed::new(7)).faults(Faults::none().delay(delay)))
}

/// Returns a cluster for each phase between two quorum checks, in steps of half a round trip.
fn each_phase() -> impl Iterator<Item = (Scenario, Duration)> {
    (0..20).map(|step| {
        let scenario = distant_members();
        let phase = MS * 50 * step;
        scenario.run(phase);
        (scenario, phase)
    })
}

impl Scenario {
    fn transfer(&self, from: &str, to: &str) -> Result<()> {
        self.wait(self.cluster.transfer_leader(from, to).unwrap())
    }

    fn write_many_entries(&self) {
        let store = self.store(&self.leader);
        for _ in 0..MANY_ENTRIES {
            self.wait(store.put("k", "")).unwrap();
        }
    }

    /// Closes the first leader. Returns the leader at the moment when the close ends.
    fn close_leader(&self) -> Option<String> {
        self.wait(self.cluster.clone().close(self.leader.clone(), ELECTION * 10)).unwrap();
        self.cluster.leader()
    }
}

/// MEM-25
#[test]
fn a_transfer_succeeds_at_any_time() {
    for (scenario, phase) in each_phase() {
        let result = scenario.transfer(&scenario.leader, &scenario.others[0]);
        assert!(result.is_ok(), "{phase:?}: {result:?}");
    }
}

/// LIN-14
#[test]
fn a_leader_that_closes_finds_a_successor_at_any_time() {
    for (scenario, phase) in each_phase() {
        let began = scenario.cluster.clock().now();
        let successor = scenario.close_leader();
        let elapsed = scenario.cluster.clock().now() - began;
        assert!(successor.is_some() && elapsed < ELECTION, "{phase:?}: {successor:?} {elapsed:?}");
    }
}

/// MEM-24
#[test]
fn a_leader_that_leaves_finds_a_successor_at_any_time() {
    for (scenario, phase) in each_phase() {
        let leave = scenario.cluster.clone().leave(scenario.leader.clone(), ELECTION * 2);
        let result = scenario.wait(leave);
        assert!(result.is_ok() && scenario.cluster.leader().is_some(), "{phase:?}: {result:?}");
    }
}

/// MEM-25: The new leader has no acknowledgement yet, so it does not know the logs of the others.
#[test]
fn a_new_leader_can_hand_back_immediately() {
    let scenario = distant_members();
    scenario.write_many_entries();
    scenario.transfer(&scenario.leader, &scenario.others[0]).unwrap();
    scenario.transfer(&scenario.others[0], &scenario.leader).unwrap();
}

/// MEM-25, LIN-14
#[test]
fn a_voter_that_cannot_send_or_receive_gets_no_leadership() {
    for [broken, healthy] in [[0, 1], [1, 0]] {
        for can_send in [false, true] {
            let scenario = Scenario::new();
            let Scenario { cluster, leader, others } = &scenario;
            if can_send {
                cluster.cut(leader, &others[broken]).unwrap();
            } else {
                cluster.cut(&others[broken], leader).unwrap();
            }
            scenario.run(ELECTION + MS * 10);
            let error = scenario.transfer(leader, &others[broken]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{can_send}: {error}");
            assert!(error.to_string().contains("unreachable"), "{can_send}: {error}");
            assert_eq!(scenario.close_leader().as_ref(), Some(&others[healthy]), "{can_send}");
        }
    }
}

/// LIN-14: The voter has the whole log, and still counts as reachable.
#[test]
fn a_leader_that_closes_avoids_a_voter_that_has_just_failed() {
    for [broken, healthy] in [[0, 1], [1, 0]] {
        let scenario = Scenario::new();
        scenario.cluster.isolate(&scenario.others[broken]).unwrap();
        scenario.run(ELECTION / 3);
        assert_eq!(scenario.close_leader().as_ref(), Some(&scenario.others[healthy]));
    }
}

/// MEM-25
#[test]
fn a_voter_that_is_far_behind_gets_no_leadership() {
    let scenario = Scenario::new();
    let slow = &scenario.others[0];
    scenario.cluster.stall_disk(slow, ELECTION * 60).unwrap();
    scenario.write_many_entries();
    let error = scenario.transfer(&scenario.leader, slow).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("entries behind"), "{error}");
}
