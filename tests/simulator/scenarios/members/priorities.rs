//! The votes and the leadership go to the members with the highest priority.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario};
use quorate::internals::{ConsensusRole, Settings};
use quorate::{Config, ErrorKind};
use quorate_sim::selftest::watch_checks::WatchChecks;
use quorate_sim::{Builder, Seed};

/// The default `promotion_delay`.
const PROBATION: Duration = Duration::from_secs(10);

/// The time within which a stable member gets its vote and the leadership.
const RETURN: Duration = Duration::from_secs(13);

/// The round trip to a distant region.
const FAR: Duration = Duration::from_millis(80);

const NEAR: [(&str, u8); 3] = [("a", 1), ("b", 1), ("c", 1)];

impl MemberScenario {
    /// Creates three voters with the default probation, of which `a` leads.
    fn with_priorities(priorities: &[(&str, u8)]) -> Self {
        Self::ranked(priorities, |config| config)
    }

    fn ranked(priorities: &[(&str, u8)], change: fn(Config) -> Config) -> Self {
        let mut builder =
            Builder::new(Seed::new(7)).config(move |config| change(config.segment_bytes(64 << 10)));
        for (name, priority) in priorities {
            builder = builder.voter_priority(*name, *priority);
        }
        let scenario = Self(builder.build().unwrap());
        WatchChecks::new(&scenario, u64::MAX);
        scenario.lead("a");
        scenario
    }

    /// Adds a round trip to the links between the members in `far` and the others.
    fn move_away(&self, far: &str, round_trip: Duration) {
        for one in far.split(' ') {
            for other in self.names().iter().filter(|other| !far.contains(other.as_str())) {
                let one = self.position(one).unwrap();
                let other = self.position(other).unwrap();
                let network = &mut self.shared.world.lock().network;
                network.slow(one, other, round_trip / 2);
                network.slow(other, one, round_trip / 2);
            }
        }
    }

    fn close_orderly(&self, name: &str) {
        self.block_on(self.0.clone().close(name.to_owned(), ELECTION * 10)).unwrap().unwrap();
    }

    fn restart_orderly(&self, name: &str) {
        self.close_orderly(name);
        self.advance(ELECTION);
        self.start_and_wait(name);
        self.await_ready(name);
    }

    fn is_led_by(&self, names: &str) -> bool {
        self.leader().is_some_and(|leader| names.contains(&leader))
    }

    /// Returns whether `a` lists exactly these voters.
    fn has_voters(&self, names: &str) -> bool {
        self.satisfies("a", |core| {
            let members = core.machine().members();
            let fits = members.iter().all(|member| member.learner != names.contains(&member.name));
            fits && members.pending().is_none()
        })
    }

    fn time_until(&self, holds: impl Fn() -> bool) -> Duration {
        let began = self.clock().now();
        self.wait_until(holds);
        self.clock().now().saturating_sub(began)
    }

    fn put_time(&self, through: &str) -> Duration {
        let began = self.clock().now();
        self.put(through, 10);
        self.clock().now().saturating_sub(began) / 10
    }

    /// Runs the cluster, and returns whether `holds` was true at any time.
    fn happens_within(&self, duration: Duration, holds: impl Fn() -> bool) -> bool {
        self.run_until(duration, |_| holds()).unwrap()
    }

    #[track_caller]
    fn assert_keeps_leading(&self, name: &str) {
        assert!(!self.happens_within(RETURN * 3, || !self.is_led_by(name)), "{:?}", self.leader());
    }
}

/// Creates three near voters, and two standbys that are 80 ms away.
fn two_regions(priorities: &[(&str, u8)]) -> MemberScenario {
    let scenario = MemberScenario::with_priorities(priorities);
    scenario.start_replicas("d e");
    scenario.move_away("d e", FAR);
    scenario
}

#[track_caller]
fn assert_quorum_returns(scenario: &MemberScenario) {
    assert!(!scenario.has_voters("a b c"), "no distant member has stepped in");
    let took = scenario.time_until(|| scenario.has_voters("a b c") && scenario.is_led_by("a b c"));
    let put = scenario.put_time("a");
    assert!(took < RETURN, "{took:?}");
    assert!(put < FAR / 10, "{put:?}");
    scenario.assert_keeps_leading(&scenario.leader().unwrap());
    scenario.settle_with_voters("a b c");
}

/// MEM-59.
#[test]
fn the_quorum_returns_to_its_region_after_rolling_restarts() {
    for order in ["a b c", "e d c b a e d c b a"] {
        let scenario = two_regions(&NEAR);
        for name in order.split(' ') {
            scenario.restart_orderly(name);
        }
        assert_quorum_returns(&scenario);
    }
}

/// MEM-59, MEM-60.
#[test]
fn a_distant_region_steps_in_and_hands_everything_back() {
    let scenario = two_regions(&NEAR);
    for name in ["a", "b", "c"] {
        scenario.close_orderly(name);
    }
    scenario.put("d", 1);
    for name in ["a", "b", "c"] {
        scenario.start_and_wait(name);
    }
    scenario.await_ready("a b c");
    assert!(scenario.is_led_by("d e"));
    assert_quorum_returns(&scenario);
}

/// MEM-59.
#[test]
fn equal_priorities_leave_the_quorum_in_a_distant_region() {
    let all = ["a", "b", "c", "d", "e"].map(|name| (name, 5));
    let outcomes = [&[][..], &all].map(|priorities| {
        let scenario = two_regions(priorities);
        for name in ["a", "b", "c"] {
            scenario.restart_orderly(name);
        }
        let leader = scenario.leader().unwrap();
        scenario.assert_keeps_leading(&leader);
        assert!(scenario.put_time("a") >= FAR);
        (scenario.voters("a"), leader)
    });
    assert_eq!(outcomes[0], outcomes[1]);
}

/// MEM-60.
#[test]
fn a_distant_voter_steps_in_and_hands_the_leadership_back() {
    for autopilot in [|config| config, super::without_autopilot] {
        let scenario = MemberScenario::ranked(&NEAR[..2], autopilot);
        scenario.move_away("c", Duration::from_millis(40));
        // Only `c` has the last entry, so only `c` can win the election.
        scenario.cut("a", "b").unwrap();
        scenario.put("a", 1);
        scenario.crash("a").unwrap();
        scenario.wait_until(|| scenario.is_led_by("c"));
        scenario.heal();
        scenario.move_away("c", Duration::from_millis(40));
        scenario.start_and_wait("a");
        scenario.await_ready("a b");
        let far = scenario.put_time("b");

        let longest = scenario.write_load("b");
        let took = scenario.time_until(|| scenario.is_led_by("a b"));
        scenario.advance(HEARTBEAT * 2);
        let near = scenario.put_time("b");
        assert!(took < RETURN && near * 4 < far, "{took:?}, {near:?}, {far:?}");
        assert!(*longest.lock() < HEARTBEAT * 3, "{longest:?}");
    }
}

/// MEM-60.
#[test]
fn a_closing_leader_prefers_a_successor_with_a_high_priority() {
    for (preferred, far) in [("b", "c"), ("c", "b")] {
        for quarters in 0..4 {
            let scenario = MemberScenario::with_priorities(&[("a", 1), (preferred, 1)]);
            scenario.move_away(far, Duration::from_millis(40));
            scenario.advance(ELECTION + HEARTBEAT / 4 * quarters);
            scenario.close_orderly("a");
            assert!(scenario.is_led_by(preferred), "{preferred}, {quarters}");
        }
    }
}

/// MEM-60.
#[test]
fn priorities_do_not_delay_the_takeover_after_a_crash() {
    let times = [&[][..], &[("a", 2), ("c", 1)]].map(|priorities| {
        let scenario = MemberScenario::with_priorities(priorities);
        scenario.advance(ELECTION);
        scenario.crash("a").unwrap();
        scenario.time_until(|| scenario.is_led_by("b c"))
    });
    assert!(times[1] < times[0] + Duration::from_millis(2), "{times:?}");
}

/// MEM-59.
#[test]
fn the_rule_for_zones_comes_before_the_priorities() {
    let in_zones = |config: Config| {
        let zone = match Settings::new(&config).name.as_str() {
            "a" | "d" => "x",
            "b" => "y",
            _ => "z",
        };
        config.zone(zone)
    };
    let scenario = MemberScenario::ranked(&[("a", 2), ("d", 2), ("e", 1)], in_zones);
    scenario.start_replicas("d e");
    assert!(scenario.time_until(|| scenario.has_voters("a b e")) < RETURN);
    assert!(!scenario.happens_within(RETURN * 3, || !scenario.has_voters("a b e")));
}

/// MEM-61. The member runs for longer than the first probation each time.
#[test]
fn a_member_that_keeps_crashing_stops_taking_the_vote_and_the_leadership() {
    let cases = [(HEARTBEAT, false), (ELECTION * 4, false), (ELECTION * 4, true)];
    for (downtime, loses_data) in cases {
        let scenario = MemberScenario::with_priorities(&[("a", 1)]);
        scenario.start_replicas("d");
        let mut returns = Vec::new();
        for _ in 0..5 {
            scenario.crash("a").unwrap();
            if loses_data {
                scenario.wipe("a").unwrap();
            }
            scenario.advance(downtime);
            scenario.start_and_wait("a");
            scenario.advance(PROBATION * 3);
            returns.push(scenario.is_led_by("a"));
        }
        assert_eq!(returns, [true, false, false, false, false], "{downtime:?}, {loses_data}");
        if downtime > ELECTION {
            assert_eq!(scenario.voters("b"), "b c d");
        }
    }
}

/// MEM-61.
#[test]
fn a_member_that_has_stopped_crashing_returns_after_a_longer_probation() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    for probation in [PROBATION, PROBATION * 4] {
        scenario.crash("a").unwrap();
        scenario.advance(ELECTION);
        scenario.start_and_wait("a");
        let took = scenario.time_until(|| scenario.is_led_by("a"));
        assert!((probation..probation + ELECTION * 2).contains(&took), "{took:?}");
        scenario.advance(ELECTION);
    }
}

/// MEM-61, MEM-62. The transfer of a close is not explicit.
#[test]
fn orderly_restarts_do_not_lengthen_the_probation() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    for _ in 0..4 {
        scenario.restart_orderly("a");
        assert!(scenario.time_until(|| scenario.is_led_by("a")) < RETURN);
        scenario.advance(ELECTION);
    }
}

/// MEM-62.
#[test]
fn an_explicit_transfer_lasts_until_the_next_election() {
    let scenario = MemberScenario::with_priorities(&[("a", 1), ("b", 1), ("d", 1)]);
    scenario.start_replicas("d");
    scenario.lead("c");
    // The choice does not depend on the member that has handed over.
    scenario.restart("a");
    scenario.assert_keeps_leading("c");

    scenario.pause("c", ELECTION * 2).unwrap();
    assert!(scenario.time_until(|| scenario.has_voters("a b d")) < RETURN + ELECTION * 2);
    assert!(scenario.is_led_by("a b d"));
}

/// MEM-61. Only snapshots tell `c` of the restarts.
#[test]
fn orderly_restarts_in_a_snapshot_do_not_lengthen_the_probation() {
    let short_log = |config: Config| config.snapshot_count(20).snapshot_catchup_entries(0);
    let scenario = MemberScenario::ranked(&[("a", 2), ("c", 1)], short_log);
    for _ in 0..2 {
        scenario.isolate("c").unwrap();
        scenario.restart_orderly("a");
        scenario.put("a", 60);
        scenario.heal();
        scenario.await_ready("c");
        scenario.wait_until(|| scenario.is_led_by("a"));
    }
    scenario.restart_orderly("a");
    assert!(scenario.is_led_by("c"));
    assert!(scenario.time_until(|| scenario.is_led_by("a")) < RETURN);
}

/// MEM-62. The call gives up before the distant member has received the entry that it lacks.
#[test]
fn an_explicit_transfer_outlasts_the_timeout_of_its_call() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.move_away("c", FAR);
    scenario.put("a", 1);
    let transfer = scenario.transfer_leader("a", "c").unwrap().timeout(FAR / 8);
    assert_eq!(transfer.wait().unwrap_err().kind(), ErrorKind::Timeout);
    scenario.wait_until(|| scenario.is_led_by("c"));
    scenario.assert_keeps_leading("c");
}

/// MEM-62.
#[test]
fn a_caller_can_choose_the_current_leader() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.restart_orderly("a");
    let leader = scenario.leader().unwrap();
    scenario.lead(&leader);
    scenario.assert_keeps_leading(&leader);
}

/// MEM-61.
#[test]
fn a_stopping_member_takes_nothing_back() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.restart_orderly("a");
    scenario.advance(PROBATION / 2);
    scenario.begin_stop("a").unwrap();
    scenario.assert_keeps_leading(&scenario.leader().unwrap());
    assert!(!scenario.is_led_by("a"));
}

/// MEM-61.
#[test]
fn a_member_with_a_full_disk_leads_again_only_after_it_has_had_room_for_a_while() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    let disk = scenario.disk("a");
    disk.set_capacity(Some(disk.used()));
    for _ in 0..20 {
        let put = scenario.store("b").unwrap().put("key", vec![7; 8 << 10]);
        scenario.block_on(put).unwrap().unwrap();
    }
    scenario.wait_until(|| scenario.is_led_by("b c"));
    scenario.assert_keeps_leading(&scenario.leader().unwrap());

    disk.set_capacity(None);
    let took = scenario.time_until(|| scenario.is_led_by("a"));
    assert!((PROBATION..PROBATION * 2).contains(&took), "{took:?}");
}

/// MEM-61. The member still takes entries, so it keeps up with the log.
#[test]
fn the_time_with_a_nearly_full_disk_is_no_part_of_the_probation() {
    let small = |config: Config| config.max_request_bytes(16 << 10).quota_bytes(16 << 10);
    let scenario = MemberScenario::ranked(&[("a", 1)], small);
    let disk = scenario.disk("a");
    disk.set_capacity(Some(disk.used() + (200 << 10)));
    scenario.restart_orderly("a");
    scenario.assert_keeps_leading(&scenario.leader().unwrap());
    assert!(scenario.list("b").named("a").unwrap().is_disk_full);

    disk.set_capacity(Some(disk.used() + (10 << 20)));
    let took = scenario.time_until(|| scenario.is_led_by("a"));
    assert!((PROBATION..RETURN).contains(&took), "{took:?}");
}

/// MEM-61.
#[test]
fn a_member_whose_disk_keeps_hanging_stops_taking_the_leadership() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    let mut returns = Vec::new();
    for _ in 0..4 {
        scenario.stall_disk("a", PROBATION * 2).unwrap();
        scenario.put("b", 1);
        scenario.wait_until(|| scenario.is_led_by("b c"));
        assert!(!scenario.happens_within(PROBATION * 2, || scenario.is_led_by("a")));
        scenario.advance(PROBATION * 2);
        returns.push(scenario.is_led_by("a"));
    }
    assert_eq!(returns, [true, false, false, false]);
}

/// MEM-60.
#[test]
fn a_member_with_a_cut_link_does_not_take_the_leadership() {
    for is_outgoing in [false, true] {
        let scenario = MemberScenario::with_priorities(&[("a", 1)]);
        scenario.restart_orderly("a");
        let leader = scenario.leader().unwrap();
        let other = if leader == "b" { "c" } else { "b" };
        let (from, to) = if is_outgoing { ("a", other) } else { (other, "a") };
        scenario.cut(from, to).unwrap();
        scenario.assert_keeps_leading(&leader);

        scenario.heal();
        assert!(scenario.time_until(|| scenario.is_led_by("a")) < RETURN);
    }
}

/// MEM-61. The member answers heartbeats, but a transfer to it would block the writes.
#[test]
fn a_member_that_receives_no_large_messages_does_not_take_the_leadership() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.restart_orderly("a");
    let leader = scenario.leader().unwrap();
    scenario.advance(ELECTION);
    scenario.limit_envelope_size("a", 1_000).unwrap();
    scenario.store(&leader).unwrap().put("large", vec![7; 2_000]).wait().unwrap();
    for _ in 0..60 {
        assert!(scenario.put_time(&leader) < HEARTBEAT / 4);
        scenario.advance(ELECTION / 2);
    }
    assert!(scenario.is_led_by(&leader));
}

/// MEM-61. The transfer starts, but the member is cut off while it campaigns.
#[test]
fn failed_transfers_become_rarer() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.restart_orderly("a");
    let campaigns = || scenario.satisfies("a", |core| core.role() == ConsensusRole::Candidate);
    let mut attempts = 0;
    while attempts < 8 && scenario.happens_within(PROBATION * 3, campaigns) {
        attempts += 1;
        for other in ["b", "c"] {
            scenario.cut_and_drop("a", other);
            scenario.cut_and_drop(other, "a");
        }
        scenario.advance(ELECTION * 2);
        // With the longer log, another member wins the election that the term of `a` causes.
        scenario.put("b", 1);
        scenario.heal();
        scenario.advance(ELECTION * 5);
        assert!(scenario.is_led_by("b c"));
    }
    // Each of the two other members may try twice.
    assert!((2..=4).contains(&attempts), "{attempts}");
}

/// MEM-59.
#[test]
fn a_restart_changes_the_priority() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.configure("c", |config| config.voter_priority(2)).unwrap();
    scenario.restart_orderly("c");
    scenario.wait_until(|| scenario.list("b").named("c").unwrap().voter_priority == 2);
    // A caller has chosen `a`, so that needs an election first.
    scenario.restart_orderly("a");
    scenario.wait_until(|| scenario.is_led_by("c"));

    scenario.configure("c", |config| config.voter_priority(0)).unwrap();
    scenario.restart_orderly("c");
    assert!(scenario.time_until(|| scenario.is_led_by("a")) < RETURN);
}

/// MEM-61.
#[test]
fn an_eviction_does_not_shorten_the_probation() {
    let scenario = MemberScenario::ranked(&[("a", 1)], |config| config.remove_after(ELECTION * 5));
    scenario.start_replicas("d");
    let mut returns = Vec::new();
    for _ in 0..3 {
        scenario.crash("a").unwrap();
        scenario.wait_until(|| scenario.list("b").named("a").is_none());
        scenario.start_and_wait("a");
        scenario.advance(PROBATION * 3);
        returns.push(scenario.is_led_by("a"));
    }
    assert_eq!(returns, [true, false, false]);
}

/// MEM-61. Each close begins while the messages to the leader are lost.
#[test]
fn a_preferred_follower_repeats_the_announcement_of_its_close() {
    let scenario = MemberScenario::with_priorities(&[("a", 1), ("b", 1)]);
    for _ in 0..3 {
        scenario.cut("b", "a").unwrap();
        scenario.heal_after(HEARTBEAT);
        scenario.restart_orderly("b");
        scenario.advance(ELECTION);
    }
    // `c` leads after an election, so that no caller has chosen it.
    scenario.cut("a", "b").unwrap();
    scenario.put("a", 1);
    scenario.crash("a").unwrap();
    scenario.wait_until(|| scenario.is_led_by("c"));
    assert!(scenario.happens_within(RETURN, || scenario.is_led_by("b")));
}

/// MEM-62.
#[test]
fn a_choice_fails_while_the_leadership_moves_to_a_higher_priority() {
    let scenario = MemberScenario::with_priorities(&[("a", 1)]);
    scenario.restart_orderly("a");
    let leader = scenario.leader().unwrap();
    scenario.move_away(&leader, FAR);
    scenario.wait_until(|| scenario.satisfies("a", |core| core.role() == ConsensusRole::Candidate));
    let error = scenario.transfer_leader(&leader, &leader).unwrap().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}
