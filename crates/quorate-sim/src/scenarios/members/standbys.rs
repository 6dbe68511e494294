//! Further replicas are standbys, and the votes move to them during deployments and failures.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario};
use quorate::Config;
use quorate::internals::{Core, with_name};
use quorate::members::{MemberRole, MemberState};

impl MemberScenario {
    /// Creates the voters `a`, `b` and `c`, and standbys.
    fn with_standbys(names: &str) -> Self {
        let it = Self::new(3);
        it.start_replicas(names);
        it
    }

    fn start_with(&self, name: &str, change: impl FnOnce(Config) -> Config) {
        self.join(name, name).unwrap();
        self.configure(name, change).unwrap();
    }

    /// Closes replicas at the same time, and returns how long the slowest one has taken.
    fn close_together(&self, names: &str) -> Duration {
        let began = self.clock().now();
        for name in names.split(' ') {
            let close = self.0.clone().close(name.to_owned(), ELECTION * 20);
            self.spawn(async move { close.await.unwrap() });
        }
        self.wait_until(|| names.split(' ').all(|name| !self.is_up(name).unwrap()));
        self.clock().now().saturating_sub(began)
    }

    fn role(&self, name: &str) -> MemberRole {
        self.list("a").named(name).unwrap().role
    }

    /// Starts a copy of the disk of `c` at another address.
    fn start_copy_of_c(&self) {
        let config = self.with_machine("c", |node| node.config.clone()).unwrap();
        let disk = self.copy_disk("c").unwrap();
        self.join("copy", "copy").unwrap();
        self.with_machine("copy", |node| node.disk = disk).unwrap();
        self.configure("copy", |_| config.address("copy")).unwrap();
    }
}

/// MEM-45.
#[test]
fn either_half_of_a_blue_green_deployment_can_close_together() {
    for (closing, staying, caller) in [("a b c", "d e f", "d"), ("d e f", "a b c", "a")] {
        let it = MemberScenario::with_standbys("d e f");
        let longest = it.write_load(caller);
        assert!(it.close_together(closing) < ELECTION);
        it.advance(HEARTBEAT * 3);
        assert_eq!(it.voters(caller), staying);
        assert!(*longest.lock() < HEARTBEAT * 3, "{longest:?}");
    }
}

/// MEM-45.
#[test]
fn the_only_voter_hands_its_vote_over() {
    for voters in [1, 3] {
        let it = MemberScenario::new(1);
        it.finish(it.at("a").set_voters(voters)).unwrap();
        it.start_replicas("b");
        it.close_together("a");
        it.settle_with_voters("b");
    }
}

/// MEM-45.
#[test]
fn a_close_does_not_wait_for_a_standby_that_cannot_take_the_vote() {
    let it = MemberScenario::with_standbys("d e");
    it.start_with("f", |config| config.may_vote(false));
    it.close_together("d");
    it.switch_off("e").unwrap();
    it.advance(ELECTION * 12);
    for name in ["a", "f"] {
        assert!(it.close_together(name) < HEARTBEAT / 10, "{name}");
    }
}

/// MEM-45.
#[test]
fn a_close_waits_for_standbys_that_stall() {
    for stalled_for in [Duration::ZERO, ELECTION * 2] {
        let it = MemberScenario::with_standbys("d e");
        ["d", "e"].into_iter().for_each(|name| it.isolate(name).unwrap());
        it.advance(stalled_for);
        let cluster = it.0.clone();
        it.spawn(async move {
            cluster.clock().sleep(ELECTION * 3).await;
            cluster.heal();
        });
        it.close_together("b c");
        it.advance(HEARTBEAT * 3);
        assert_eq!(it.voters("a"), "a d e");
    }
}

/// MEM-45.
#[test]
fn surplus_voters_can_close_right_after_the_number_is_lowered() {
    let it = MemberScenario::new(3);
    it.finish(it.at("a").set_voters(1)).unwrap();
    it.wait_until(|| ["b", "c"].iter().all(|name| it.list(name).target_voters == 1));
    it.close_together("b c");
    it.settle_with_voters("a");
}

/// MEM-45.
#[test]
fn a_hand_over_survives_the_crash_of_the_leader_or_of_a_standby_at_any_moment() {
    for (crashed, millis) in
        ["a", "d", "e"].into_iter().flat_map(|it| [0, 30, 60, 90].map(|at| (it, at)))
    {
        let it = MemberScenario::with_standbys("d e f");
        let cluster = it.0.clone();
        it.spawn(async move {
            cluster.clock().sleep(Duration::from_millis(millis)).await;
            cluster.switch_off(crashed).unwrap();
        });
        let took = it.close_together("b c");
        assert!(crashed == "a" || took < ELECTION, "{took:?}");
        it.advance(ELECTION * 6);
        assert_eq!(it.voters("f"), "a d e f".replace(&format!("{crashed} "), ""));
    }
}

/// MEM-45.
#[test]
fn the_only_voter_completes_a_slow_hand_over() {
    let it = MemberScenario::new(1);
    it.finish(it.at("a").set_voters(3)).unwrap();
    it.start_replicas("b");
    let close = it.0.clone().close("a", ELECTION * 20);
    it.spawn(async move { close.await.unwrap() });
    it.wait_until(|| it.satisfies("a", |core| core.machine().conf().voters.len() == 2));
    it.cut_and_drop("a", "b");
    it.advance(ELECTION * 5 / 2);
    it.heal();
    it.wait_until(|| !it.is_up("a").unwrap());
    it.settle_with_voters("b");
}

/// MEM-38.
#[test]
fn a_standby_that_returns_without_its_disk_counts_a_healing() {
    let it = MemberScenario::with_standbys("d");
    it.start_replicas("d");
    assert_eq!(it.inspect("d", |core| core.status().healings), 1);
}

/// MEM-48.
#[test]
fn a_voter_that_returns_empty_and_may_not_vote_asks_for_another_replica() {
    let it = MemberScenario::new(3);
    it.start_with("c", |config| config.may_vote(false));
    it.advance(ELECTION * 5);
    it.assert_obstacle("c", "start a replica that may vote");
    it.crash("b").unwrap();
    it.advance(ELECTION * 6);
    it.assert_obstacle("a", r#"the voters ["b", "c"] are missing"#);
    it.start("b").unwrap();
    it.start_replicas("d");
    it.await_ready("c");
}

/// MEM-45, MEM-49.
#[test]
fn a_cluster_whose_replicas_have_all_closed_starts_again() {
    for groups in ["a b c d e f", "f,e,d,c,b,a", "a,b,c,d,e,f"] {
        let it = MemberScenario::with_standbys("d e f");
        groups.split(',').for_each(|names| {
            assert!(it.close_together(names) < ELECTION * 3, "{names} of {groups}");
        });
        ["a", "b", "c"].into_iter().for_each(|name| it.start(name).unwrap());
        it.advance(ELECTION * 5);
        if groups.starts_with("a,") {
            it.assert_obstacle("a", r#"the voters ["d", "e", "f"] are missing"#);
        }
        ["d", "e", "f"].into_iter().for_each(|name| it.start(name).unwrap());
        it.await_ready("a b c d e f");
        it.put("a", 1);
    }
}

/// MEM-44.
#[test]
fn one_voter_grows_to_three_in_one_change() {
    let it = MemberScenario::new(1);
    it.finish(it.at("a").set_voters(3)).unwrap();
    it.start_replicas("b");
    it.wipe("b").unwrap();
    it.put("a", 1);
    it.start_replicas("b c");
    it.settle_with_voters("a b c");
}

/// MEM-16, MEM-44.
#[test]
fn calls_choose_the_voters_but_keep_their_number() {
    let it = MemberScenario::with_standbys("d");
    it.finish(it.at("a").demote(it.id_of("c"))).unwrap();
    it.await_voter("d");
    it.crash("d").unwrap();
    it.advance(ELECTION * 10);
    assert_eq!(it.role("c"), MemberRole::Learner);
    it.finish(it.at("a").promote(it.id_of("c"))).unwrap();
    it.advance(ELECTION);
    it.settle_with_voters("a b c");
}

/// MEM-36, MEM-46.
#[test]
fn a_standby_takes_the_vote_of_a_silent_voter_which_keeps_its_data() {
    for (silent, others) in [("a", "b c d"), ("c", "a b d")] {
        let it = MemberScenario::with_standbys("d");
        let id = it.id_of(silent);
        it.crash(silent).unwrap();
        it.advance(ELECTION * 5);
        assert_eq!(it.voters("b"), others);
        it.start(silent).unwrap();
        it.advance(ELECTION);
        it.await_ready(silent);
        assert_eq!((it.id_of(silent), it.role(silent)), (id, MemberRole::Standby));
    }
}

/// MEM-46. The requests of the voter for pre-votes still reach the leader.
#[test]
fn a_voter_that_cannot_receive_loses_its_vote() {
    let it = MemberScenario::with_standbys("d");
    it.cut("a", "c").unwrap();
    it.advance(ELECTION * 5);
    assert_eq!(it.voters("a"), "a b d");
}

/// MEM-46, MEM-47.
#[test]
fn a_flapping_replica_causes_few_changes() {
    let it = MemberScenario::new(3);
    it.start_with("d", |config| config.zone("other"));
    it.await_voter("d");
    let mut promotions = 0;
    for _ in 0..10 {
        it.isolate("d").unwrap();
        it.advance(ELECTION * 5);
        it.heal();
        it.advance(ELECTION * 8);
        promotions += u32::from(it.role("d") == MemberRole::Voter);
    }
    assert_eq!(promotions, 1);
    it.await_voter("d");
}

/// MEM-47.
#[test]
fn a_cluster_in_three_zones_survives_the_loss_of_its_first_one() {
    let it = MemberScenario::new(3);
    for (name, zone) in [("d", "y"), ("e", "y"), ("f", "z")] {
        it.start_with(name, |config| config.zone(zone));
    }
    it.advance(ELECTION * 5);
    ["a", "b", "c"].into_iter().for_each(|name| it.switch_off(name).unwrap());
    it.advance(ELECTION * 6);
    it.settle_with_voters("d e f");
}

/// MEM-48.
#[test]
fn a_replica_that_never_votes_is_ready_but_gets_no_vote() {
    let it = MemberScenario::new(3);
    it.close_together("c");
    it.start_with("d", |config| config.may_vote(false));
    it.await_ready("d");
    assert!(it.finish(it.at("a").promote(it.id_of("d"))).unwrap_err().is_invalid());
    it.advance(ELECTION * 10);
    assert_eq!((&*it.voters("a"), it.role("d")), ("a b c", MemberRole::Standby));
}

/// MEM-48.
#[test]
fn a_replica_that_never_votes_founds_no_cluster_and_delays_none() {
    let it = MemberScenario::unfounded(4, |config| {
        let may_vote = quorate::internals::Settings::new(&config).name != "a";
        config.voters(3).found_if_all_empty(true).may_vote(may_vote)
    });
    assert!(it.finish(it.found("a").unwrap()).unwrap_err().is_config());
    it.await_ready("a b c d");
    it.settle_with_voters("b c d");
}

/// MEM-20.
#[test]
fn silent_joiners_yield_their_slots() {
    let it = MemberScenario::new(3);
    for name in ["d", "e"] {
        it.start_empty(name);
        it.switch_off(name).unwrap();
    }
    it.switch_off("c").unwrap();
    it.join("f", "f").unwrap();
    it.advance(ELECTION * 5);
    assert_eq!(it.voters("a"), "a b f");
}

/// MEM-20.
#[test]
fn closed_replicas_do_not_fill_the_list_of_members() {
    let it = MemberScenario::new(3);
    for number in 0..32 {
        it.start_with("d", |config| with_name(config, format!("d{number}")).address("d"));
        it.await_ready("d");
        it.close_together("d");
    }
    assert_eq!(it.list("a").members.len(), 32);
}

/// MEM-49.
#[test]
fn a_standby_that_is_cut_off_is_not_ready() {
    let it = MemberScenario::with_standbys("d");
    it.isolate("d").unwrap();
    it.advance(ELECTION * 6);
    assert!(it.satisfies("d", |core| !core.status().is_ready && core.is_leaderless()));
    it.assert_obstacle("d", r#"the voters ["a", "b", "c"] are missing"#);
}

/// MEM-36.
#[test]
fn a_standby_stays_ready_while_the_leadership_moves() {
    let it = MemberScenario::with_standbys("d");
    it.begin(it.transfer_leader("a", "b").unwrap());
    let is_unready = |_: &_| it.satisfies("d", |core| !core.status().is_ready);
    assert!(!it.run_until(ELECTION * 3, is_unready).unwrap());
    assert_eq!(it.leader().unwrap(), "b");
}

/// BST-22, MEM-49.
#[test]
fn a_host_that_a_copy_has_superseded_waits_and_then_takes_its_place_again() {
    let it = MemberScenario::new(3);
    it.advance(ELECTION);
    it.isolate("c").unwrap();
    it.start_copy_of_c();
    let position = it.position("c").unwrap();
    it.shared.world.lock().notify_damaged(position);
    it.await_ready("copy");
    it.advance(ELECTION * 3);
    it.heal();
    it.await_state("c", MemberState::Healing);
    it.advance(ELECTION * 20);
    it.assert_obstacle("c", "still responds");

    // The refused node has backed off, and has ended the connections of its member.
    assert!(it.with_machine("c", |node| node.running().unwrap().queues.peers.is_empty()).unwrap());
    let probes = |core: &Core| core.inspector().counters().probes;
    let before = it.inspect("c", probes);
    it.advance(ELECTION * 10);
    assert!(it.inspect("c", probes) - before <= 30);

    it.switch_off("copy").unwrap();
    it.await_voter("c");
}
