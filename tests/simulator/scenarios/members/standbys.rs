//! Further replicas are standbys, and the votes move to them during deployments and failures.

use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{ELECTION, HEARTBEAT, MemberScenario, is_joint};
use quorate::internals::{Core, repetitions, sample, with_name};
use quorate::members::{MemberRole, MemberState, PromotionDelay};
use quorate::{Config, ErrorKind};
use quorate_sim::node::SimNode;
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, MemoryDisk, Seed};

impl MemberScenario {
    /// Creates the voters `a`, `b` and `c`, and standbys.
    fn with_standbys(names: &str) -> Self {
        let scenario = Self::new(3);
        scenario.start_replicas(names);
        scenario
    }

    fn start_with(&self, name: &str, change: impl FnOnce(Config) -> Config) {
        self.join(name, name).unwrap();
        self.configure(name, change).unwrap();
    }

    /// Closes replicas at the same time, and returns how long the slowest one has taken.
    fn close_together(&self, names: &str) -> Duration {
        self.close_within(ELECTION * 20, names)
    }

    fn close_within(&self, timeout: Duration, names: &str) -> Duration {
        let began = self.clock().now();
        for name in names.split(' ') {
            let close = self.0.clone().close(name.to_owned(), timeout);
            self.spawn(async move { close.await.unwrap() });
        }
        self.wait_until(|| names.split(' ').all(|name| !self.is_up(name).unwrap()));
        self.clock().now().saturating_sub(began)
    }

    /// Restores all links after `delay`.
    pub(super) fn heal_after(&self, delay: Duration) {
        let cluster = self.0.clone();
        self.spawn(async move {
            cluster.clock().sleep(delay).await;
            cluster.heal();
        });
    }

    fn role(&self, name: &str) -> MemberRole {
        self.list("a").named(name).unwrap().role
    }

    /// Makes each sync of every machine take `delay` longer.
    fn delay_syncs(&self, delay: Duration) {
        for name in self.names() {
            self.with_machine(&name, |node| node.disk_delay = delay).unwrap();
        }
    }

    /// Starts a copy of the disk of `c` at another address.
    fn start_copy_of_c(&self) {
        self.start_as_c("copy", self.copy_disk("c").unwrap());
    }

    fn start_as_c(&self, machine: &str, disk: MemoryDisk) {
        let config = self.with_machine("c", |node| node.config.clone()).unwrap();
        self.join(machine, machine).unwrap();
        self.with_machine(machine, |node| node.disk = disk).unwrap();
        self.configure(machine, |_| config.address(machine)).unwrap();
    }
}

/// MEM-45.
#[test]
fn either_half_of_a_blue_green_deployment_can_close_together() {
    for (closing, staying, caller) in [("a b c", "d e f", "d"), ("d e f", "a b c", "a")] {
        let scenario = MemberScenario::with_standbys("d e f");
        let longest = scenario.write_load(caller);
        assert!(scenario.close_together(closing) < ELECTION);
        scenario.advance(HEARTBEAT * 3);
        assert_eq!(scenario.voters(caller), staying);
        assert!(*longest.lock() < HEARTBEAT * 3, "{longest:?}");
    }
}

/// MEM-45.
#[test]
fn all_voters_close_together_on_slow_disks() {
    for millis in [100, 200, 300] {
        for has_load in [false, true] {
            let scenario = MemberScenario::with_standbys("d e f");
            scenario.delay_syncs(Duration::from_millis(millis));
            if has_load {
                scenario.write_load("d");
            }
            let took = scenario.close_within(ELECTION * 10, "a b c");
            scenario.advance(ELECTION);
            assert_eq!(scenario.voters("d"), "d e f", "{millis} ms");
            assert!(took < Duration::from_millis(millis) * 20, "{took:?} with {millis} ms");
        }
    }
}

/// MEM-45.
#[test]
fn closing_voters_stay_while_their_joint_configuration_has_no_leader() {
    let scenario = MemberScenario::with_standbys("d e f");
    for name in ["a", "b", "c"] {
        let close = scenario.0.clone().close(name, ELECTION * 20);
        scenario.spawn(async move { close.await.unwrap() });
    }
    scenario.wait_until(|| scenario.satisfies("d", is_joint));
    assert_eq!(scenario.inspect("d", |core| core.machine().conf().learners_next.len()), 3);
    for name in ["a", "b", "c"] {
        scenario.isolate(name).unwrap();
    }
    scenario.advance(ELECTION * 12);
    scenario.heal();
    scenario.wait_until(|| scenario.names() == ["d", "e", "f"]);
    scenario.settle_with_voters("d e f");
}

/// MEM-45. The standby does not learn that it can do without the old voter.
#[test]
fn a_close_fails_if_its_successor_may_still_need_it() {
    let scenario = MemberScenario::new(1);
    scenario.start_replicas("b");
    let closed = Arc::new(Mutex::new(None));
    let close = scenario.0.clone().close("a", ELECTION * 10);
    let slot = Arc::clone(&closed);
    scenario.spawn(async move {
        let result = close.await;
        *slot.lock() = Some(result);
    });
    scenario.wait_until(|| scenario.role("a") == MemberRole::Standby);
    scenario.cut_and_drop("a", "b");
    scenario.wait_until(|| closed.lock().is_some());
    assert_eq!(closed.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    scenario.heal();
    scenario.start("a").unwrap();
    scenario.await_ready("a b");
}

/// MEM-45.
#[test]
fn the_exchange_of_all_voters_survives_any_crash_at_any_step() {
    for crashed in sample(3, ["a", "b", "c", "d", "e"]) {
        for syncs in sample(3, 3..12) {
            let scenario = MemberScenario::with_standbys("d e f");
            scenario.delay_syncs(HEARTBEAT);
            let cluster = scenario.0.clone();
            scenario.spawn(async move {
                cluster.clock().sleep(HEARTBEAT * syncs).await;
                cluster.switch_off(crashed).unwrap();
            });
            scenario.close_together("a b c");
            scenario.put("f", 1);
        }
    }
}

/// MEM-45.
#[test]
fn the_only_voter_hands_its_vote_over() {
    for voters in [1, 3] {
        let scenario = MemberScenario::new(1);
        scenario.finish(scenario.at("a").set_voters(voters)).unwrap();
        scenario.start_replicas("b");
        scenario.close_together("a");
        scenario.settle_with_voters("b");
    }
}

/// MEM-58.
#[test]
fn a_close_does_not_wait_for_a_standby_that_cannot_take_the_vote() {
    let scenario = MemberScenario::with_standbys("d e");
    scenario.start_with("f", |config| config.may_vote(false));
    scenario.close_together("d");
    scenario.switch_off("e").unwrap();
    scenario.advance(ELECTION * 12);
    for name in ["a", "f"] {
        assert!(scenario.close_together(name) < HEARTBEAT / 10, "{name}");
    }
}

/// MEM-58.
#[test]
fn a_close_waits_for_standbys_that_freeze() {
    for frozen_for in [Duration::ZERO, ELECTION * 2] {
        let scenario = MemberScenario::with_standbys("d e");
        for name in ["d", "e"] {
            scenario.isolate(name).unwrap();
        }
        scenario.advance(frozen_for);
        scenario.heal_after(ELECTION * 3);
        scenario.close_together("b c");
        scenario.advance(HEARTBEAT * 3);
        assert_eq!(scenario.voters("a"), "a d e");
    }
}

/// MEM-45.
#[test]
fn surplus_voters_can_close_right_after_the_number_is_lowered() {
    let scenario = MemberScenario::new(3);
    scenario.finish(scenario.at("a").set_voters(1)).unwrap();
    scenario.wait_until(|| ["b", "c"].iter().all(|name| scenario.list(name).target_voters == 1));
    scenario.close_together("b c");
    scenario.settle_with_voters("a");
}

/// MEM-45.
#[test]
fn a_hand_over_survives_the_crash_of_the_leader_or_of_a_standby_at_any_moment() {
    for crashed in ["a", "d", "e"] {
        for millis in [0, 30, 60, 90] {
            let scenario = MemberScenario::with_standbys("d e f");
            let cluster = scenario.0.clone();
            scenario.spawn(async move {
                cluster.clock().sleep(Duration::from_millis(millis)).await;
                cluster.switch_off(crashed).unwrap();
            });
            let took = scenario.close_together("b c");
            assert!(crashed == "a" || took < ELECTION, "{took:?}");
            scenario.advance(ELECTION * 6);
            assert_eq!(scenario.voters("f"), "a d e f".replace(&format!("{crashed} "), ""));
        }
    }
}

/// MEM-45.
#[test]
fn the_only_voter_completes_a_slow_hand_over() {
    let scenario = MemberScenario::new(1);
    scenario.finish(scenario.at("a").set_voters(3)).unwrap();
    scenario.start_replicas("b");
    let close = scenario.0.clone().close("a", ELECTION * 20);
    scenario.spawn(async move { close.await.unwrap() });
    scenario.wait_until(|| scenario.satisfies("a", is_joint));
    scenario.cut_and_drop("a", "b");
    scenario.advance(ELECTION * 5 / 2);
    scenario.heal();
    scenario.wait_until(|| !scenario.is_up("a").unwrap());
    scenario.settle_with_voters("b");
}

/// MEM-38.
#[test]
fn a_standby_that_returns_without_its_disk_counts_a_healing() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.start_replicas("d");
    assert_eq!(scenario.inspect("d", |core| core.status().healings), 1);
}

/// MEM-48.
#[test]
fn a_voter_that_returns_empty_and_may_not_vote_asks_for_another_replica() {
    let scenario = MemberScenario::new(3);
    scenario.start_with("c", |config| config.may_vote(false));
    scenario.advance(ELECTION * 5);
    scenario.assert_obstacle("c", "start a replica that may vote");
    scenario.crash("b").unwrap();
    scenario.advance(ELECTION * 6);
    scenario.assert_obstacle("a", r#"the voters ["b", "c"] are missing"#);
    scenario.start("b").unwrap();
    scenario.start_replicas("d");
    scenario.await_ready("c");
}

/// MEM-45, MEM-49.
#[test]
fn a_cluster_whose_replicas_have_all_closed_starts_again() {
    for groups in ["a b c d e f", "f,e,d,c,b,a", "a,b,c,d,e,f"] {
        let scenario = MemberScenario::with_standbys("d e f");
        for names in groups.split(',') {
            assert!(scenario.close_together(names) < ELECTION * 3, "{names} of {groups}");
        }
        for name in ["a", "b", "c"] {
            scenario.start(name).unwrap();
        }
        scenario.advance(ELECTION * 5);
        if groups.starts_with("a,") {
            scenario.assert_obstacle("a", r#"the voters ["d", "e", "f"] are missing"#);
        }
        for name in ["d", "e", "f"] {
            scenario.start(name).unwrap();
        }
        scenario.await_ready("a b c d e f");
        scenario.put("a", 1);
    }
}

/// MEM-45, MEM-58.
#[test]
fn all_replicas_can_close_in_any_order() {
    for (voters, standbys) in [(1, "b c"), (3, "d"), (3, "d e"), (3, "d e f"), (5, "f g")] {
        for seed in (0..repetitions(60)).map(Seed::new) {
            let mut rng = SimRng::new(seed);
            let scenario = MemberScenario::build(Builder::new(seed).members(voters), identity);
            scenario.wait_for_leader().unwrap();
            scenario.start_replicas(standbys);
            scenario.advance(ELECTION);
            let max_sync = rng.duration(Duration::ZERO, HEARTBEAT * 2);
            let max_pause = rng.duration(Duration::ZERO, max_sync * 2);
            for name in scenario.names() {
                let sync = rng.duration(Duration::ZERO, max_sync);
                scenario.with_machine(&name, |node| node.disk_delay = sync).unwrap();
                let pause = rng.duration(Duration::ZERO, max_pause);
                let cluster = scenario.0.clone();
                scenario.spawn(async move {
                    cluster.clock().sleep(pause).await;
                    let closed = cluster.close(&name, ELECTION * 20).await;
                    assert!(closed.is_ok(), "{name} with {standbys}, {seed:?}: {closed:?}");
                });
            }
            scenario.wait_until(|| scenario.names().is_empty());
        }
    }
}

/// MEM-58. The leadership transfer of the closing leader restarts the wait.
#[test]
fn closing_voters_wait_for_a_voter_that_missed_the_end_of_the_last_standby() {
    for pause in [Duration::ZERO, ELECTION * 3 / 4] {
        for leaves in [false, true] {
            let scenario = MemberScenario::with_standbys("d");
            scenario.isolate("c").unwrap();
            if leaves {
                scenario.block_on(scenario.0.clone().leave("d", ELECTION)).unwrap().unwrap();
            } else {
                scenario.close_together("d");
            }
            scenario.advance(pause);
            scenario.heal_after(ELECTION / 2);
            scenario.close_together("a b c");
        }
    }
}

/// MEM-58.
#[test]
fn a_voter_that_stays_cut_off_fails_to_close_and_delays_the_others_only_briefly() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.isolate("c").unwrap();
    scenario.close_together("d");
    let took = scenario.close_together("a b");
    assert!((ELECTION / 2..ELECTION * 3 / 2).contains(&took), "{took:?}");
    let closed = scenario.block_on(scenario.0.clone().close("c", ELECTION * 20)).unwrap();
    assert_eq!(closed.unwrap_err().kind(), ErrorKind::Unavailable);
}

/// MEM-58. The leader gives up on the standby first, and the followers learn it from a report.
#[test]
fn all_voters_can_close_while_they_wait_for_a_crashed_standby() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.switch_off("d").unwrap();
    scenario.advance(ELECTION * 5);
    assert!(scenario.close_together("a b c") < ELECTION * 8);
}

/// MEM-44.
#[test]
fn one_voter_grows_to_three_in_one_change() {
    let scenario = MemberScenario::new(1);
    scenario.finish(scenario.at("a").set_voters(3)).unwrap();
    scenario.start_replicas("b");
    scenario.wipe("b").unwrap();
    scenario.put("a", 1);
    scenario.start_replicas("b c");
    scenario.settle_with_voters("a b c");
}

/// MEM-16, MEM-44.
#[test]
fn calls_choose_the_voters_but_keep_their_number() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.finish(scenario.at("a").demote(scenario.id_of("c"))).unwrap();
    scenario.await_voter("d");
    scenario.crash("d").unwrap();
    scenario.advance(ELECTION * 10);
    assert_eq!(scenario.role("c"), MemberRole::Learner);
    scenario.finish(scenario.at("a").promote(scenario.id_of("c"))).unwrap();
    scenario.advance(ELECTION);
    scenario.settle_with_voters("a b c");
}

/// MEM-36, MEM-46.
#[test]
fn a_standby_takes_the_vote_of_a_silent_voter_which_keeps_its_data() {
    for (silent, others) in [("a", "b c d"), ("c", "a b d")] {
        let scenario = MemberScenario::with_standbys("d");
        let id = scenario.id_of(silent);
        scenario.crash(silent).unwrap();
        scenario.advance(ELECTION * 5);
        assert_eq!(scenario.voters("b"), others);
        scenario.start(silent).unwrap();
        scenario.advance(ELECTION);
        scenario.await_ready(silent);
        assert_eq!((scenario.id_of(silent), scenario.role(silent)), (id, MemberRole::Standby));
    }
}

/// MEM-46. The requests of the voter for pre-votes still reach the leader.
#[test]
fn a_voter_that_cannot_receive_loses_its_vote() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.cut("a", "c").unwrap();
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.voters("a"), "a b d");
}

/// MEM-46, MEM-47.
#[test]
fn a_flapping_replica_causes_few_changes() {
    let scenario = MemberScenario::new(3);
    scenario.start_with("d", |config| config.zone("other"));
    scenario.await_voter("d");
    let mut promotions = 0;
    for _ in 0..10 {
        scenario.isolate("d").unwrap();
        scenario.advance(ELECTION * 5);
        scenario.heal();
        scenario.advance(ELECTION * 8);
        promotions += u32::from(scenario.role("d") == MemberRole::Voter);
    }
    // Three returns are free, and the fourth probation is still shorter than a round.
    assert_eq!(promotions, 4);
    scenario.await_voter("d");
}

/// MEM-47.
#[test]
fn a_cluster_in_three_zones_survives_the_loss_of_its_first_one() {
    let scenario = MemberScenario::new(3);
    for (name, zone) in [("d", "y"), ("e", "y"), ("f", "z")] {
        scenario.start_with(name, |config| config.zone(zone));
    }
    scenario.advance(ELECTION * 5);
    for name in ["a", "b", "c"] {
        scenario.switch_off(name).unwrap();
    }
    scenario.advance(ELECTION * 6);
    scenario.settle_with_voters("d e f");
}

/// MEM-47.
#[test]
fn a_fourth_replica_does_not_weaken_a_cluster_whose_zones_fail_in_turn() {
    let scenario = MemberScenario::with(3, |config| {
        let zone = match quorate::internals::Settings::new(&config).name.as_str() {
            "a" => "x",
            "c" => "z",
            _ => "y",
        };
        config.zone(zone).promotion_delay(ELECTION * 10)
    });
    scenario.start_replicas("d");
    for _ in 0..3 {
        for zone in ["a", "b d"] {
            for name in zone.split(' ') {
                scenario.isolate(name).unwrap();
            }
            scenario.advance(ELECTION * 5);
            scenario.put("c", 1);
            scenario.heal();
            scenario.advance(ELECTION * 15);
        }
    }
}

/// MEM-38.
#[test]
fn a_replaced_replica_waits_until_its_replacement_has_been_silent_for_long() {
    for returns_early in [true, false] {
        let scenario = MemberScenario::with(3, |config| config.remove_after(ELECTION * 30));
        scenario.start_with("new", |config| with_name(config, "c".to_owned()).address("new"));
        scenario.isolate("c").unwrap();
        let began = scenario.clock().now();
        scenario.await_voter("new");
        assert!(scenario.clock().now() < began + ELECTION * 4);
        let id = scenario.id_of("new");
        if returns_early {
            scenario.heal();
            scenario.await_state("c", MemberState::Healing);
        }

        scenario.crash("new").unwrap();
        scenario.heal();
        scenario.advance(ELECTION * 10);
        // Neither side forgets the rule in a restart.
        scenario.restart("c");
        scenario.lead("b");
        scenario.advance(ELECTION * 10);
        scenario.assert_obstacle("c", "has the place of this replica");
        scenario.start("new").unwrap();
        scenario.await_ready("new");
        assert_eq!(scenario.list("a").named("c").unwrap().id, id);

        scenario.switch_off("new").unwrap();
        scenario.await_voter("c");
    }
}

/// MEM-48.
#[test]
fn a_replica_that_never_votes_is_ready_but_gets_no_vote() {
    let scenario = MemberScenario::new(3);
    scenario.close_together("c");
    scenario.start_with("d", |config| config.may_vote(false));
    scenario.await_ready("d");
    assert!(
        scenario.finish(scenario.at("a").promote(scenario.id_of("d"))).unwrap_err().is_invalid()
    );
    scenario.advance(ELECTION * 10);
    assert_eq!((&*scenario.voters("a"), scenario.role("d")), ("a b c", MemberRole::Standby));
}

/// MEM-48.
#[test]
fn a_replica_that_never_votes_bootstraps_no_cluster_and_delays_none() {
    let scenario = MemberScenario::unbootstrapped(4, |config| {
        let may_vote = quorate::internals::Settings::new(&config).name != "a";
        config.voters(3).bootstrap_if_all_empty(true).may_vote(may_vote)
    });
    assert_eq!(
        scenario.finish(scenario.bootstrap("a").unwrap()).unwrap_err().kind(),
        ErrorKind::Config
    );
    scenario.await_ready("a b c d");
    scenario.settle_with_voters("b c d");
}

/// MEM-20.
#[test]
fn silent_joiners_yield_their_slots() {
    let scenario = MemberScenario::new(3);
    for name in ["d", "e"] {
        scenario.start_empty(name);
        scenario.switch_off(name).unwrap();
    }
    scenario.switch_off("c").unwrap();
    scenario.join("f", "f").unwrap();
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.voters("a"), "a b f");
}

/// MEM-20.
#[test]
fn closed_replicas_do_not_fill_the_list_of_members() {
    let scenario = MemberScenario::new(3);
    for number in 0..32 {
        scenario.start_with("d", |config| with_name(config, format!("d{number}")).address("d"));
        scenario.await_ready("d");
        scenario.close_together("d");
    }
    assert_eq!(scenario.list("a").members.len(), 32);
}

/// MEM-49.
#[test]
fn a_standby_that_is_cut_off_is_not_ready() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.isolate("d").unwrap();
    scenario.advance(ELECTION * 6);
    assert!(scenario.satisfies("d", |core| !core.status().is_ready && core.is_leaderless()));
    scenario.assert_obstacle("d", r#"the voters ["a", "b", "c"] are missing"#);
}

/// MEM-36.
#[test]
fn a_standby_stays_ready_while_the_leadership_moves() {
    let scenario = MemberScenario::with_standbys("d");
    scenario.begin(scenario.transfer_leader("a", "b").unwrap());
    let is_unready = |_: &_| scenario.satisfies("d", |core| !core.status().is_ready);
    assert!(!scenario.run_until(ELECTION * 3, is_unready).unwrap());
    assert_eq!(scenario.leader().unwrap(), "b");
}

/// MEM-39: the copy receives no verdict, as if its connections were still being established.
#[test]
fn a_running_member_keeps_its_route() {
    let scenario = MemberScenario::new(3);
    scenario.advance(ELECTION);
    scenario.start_copy_of_c();
    for member in ["a", "b", "c"] {
        scenario.cut(member, "copy").unwrap();
    }
    let routes = || {
        let peers = |node: &mut SimNode| node.running().unwrap().queues.peers.clone();
        ["a", "b"].map(|member| scenario.with_machine(member, peers).unwrap())
    };
    let before = routes();
    assert!(!scenario.run_until(ELECTION * 10, |_| routes() != before).unwrap());
}

/// MEM-39: neither copy receives a verdict, as if their connections were still being established.
#[test]
fn two_starting_copies_leave_the_transport_time_to_connect() {
    let scenario = MemberScenario::new(3);
    scenario.lead("a");
    scenario.advance(ELECTION);
    scenario.switch_off("c").unwrap();
    for copy in ["copy", "other"] {
        scenario.start_as_c(copy, scenario.copy_disk("c").unwrap());
        for member in ["a", "b"] {
            scenario.cut(member, copy).unwrap();
        }
    }
    scenario.cut("copy", "other").unwrap();
    scenario.cut("other", "copy").unwrap();
    let routes =
        || scenario.with_machine("a", |node| node.running().unwrap().queues.peers.clone()).unwrap();
    let wait_for_change = || {
        let before = routes();
        scenario.wait_until(|| routes() != before);
        scenario.clock().now()
    };
    let changes = [(); 4].map(|()| wait_for_change());
    assert!(changes.windows(2).all(|pair| pair[1] > pair[0] + ELECTION), "{changes:?}");
}

/// MEM-55
#[test]
fn a_closed_replica_that_never_votes_gets_no_connections_and_can_return() {
    let scenario = MemberScenario::new(3);
    scenario.join("d", "d").unwrap();
    scenario.configure("d", |config| config.may_vote(false)).unwrap();
    scenario.await_ready("d");
    let id = scenario.id_of("d");
    scenario.block_on(scenario.0.clone().close("d", ELECTION * 5)).unwrap().unwrap();
    scenario.advance(ELECTION * 2);
    let probes = || scenario.inspect("a", |core| core.inspector().counters().probes);
    let before = probes();
    scenario.advance(ELECTION * 5);
    assert_eq!(probes(), before);
    for name in ["a", "b", "c"] {
        let is_peer = |node: &mut SimNode| node.running().unwrap().queues.peers.contains_key(&id);
        assert!(!scenario.with_machine(name, is_peer).unwrap(), "{name}");
        let delay = scenario.list(name).get(id).unwrap().promotion_delay;
        assert_eq!(delay, Some(PromotionDelay::Closed), "{name}");
    }

    scenario.start_and_wait("d");
    scenario.advance(ELECTION);
    assert!(scenario.satisfies("d", |core| core.status().is_ready));
    assert_eq!(scenario.id_of("d"), id);
}

/// BST-16: another copy has the route of `c`, so no reply to a hello reaches the old one.
#[test]
fn an_old_copy_is_recognized_without_a_route() {
    let scenario = MemberScenario::new(3);
    let old_disk = scenario.copy_disk("c").unwrap();
    scenario.put("c", 5);
    scenario.advance(ELECTION);
    scenario.start_copy_of_c();
    for member in ["a", "b", "c"] {
        scenario.cut(member, "copy").unwrap();
    }
    scenario.advance(HEARTBEAT * 2);
    scenario.start_as_c("old", old_disk);
    let position = scenario.position("old").unwrap();
    scenario.shared.world.lock().notify_corrupt(position);
    scenario.advance(ELECTION);
    assert_eq!(scenario.state("old").unwrap(), MemberState::Healing);
}

/// MEM-39: the cuts stand for connections that take long to establish.
#[test]
fn a_copy_does_not_replace_the_member_that_it_has_silenced() {
    let scenario = MemberScenario::new(3);
    let id = scenario.id_of("c");
    let old_disk = scenario.copy_disk("c").unwrap();
    scenario.put("c", 5);
    scenario.advance(ELECTION);
    scenario.start_as_c("old", old_disk);
    let position = scenario.position("old").unwrap();
    scenario.shared.world.lock().notify_corrupt(position);
    for member in ["a", "b", "c"] {
        scenario.cut(member, "old").unwrap();
    }
    scenario.cut("c", "a").unwrap();
    scenario.advance(ELECTION * 3 / 2);
    scenario.heal();
    scenario.cut("c", "a").unwrap();
    scenario.await_state("old", MemberState::Healing);
    scenario.advance(ELECTION);
    scenario.heal();
    scenario.advance(ELECTION * 5);
    assert_eq!(scenario.list("a").named("c").unwrap().id, id);
    scenario.assert_obstacle("old", "still responds");
}

/// BST-22, MEM-49.
#[test]
fn a_host_that_a_copy_has_superseded_waits_and_then_takes_its_place_again() {
    let scenario = MemberScenario::with(3, |config| config.remove_after(ELECTION * 30));
    scenario.advance(ELECTION);
    scenario.isolate("c").unwrap();
    scenario.start_copy_of_c();
    let position = scenario.position("c").unwrap();
    scenario.shared.world.lock().notify_corrupt(position);
    scenario.await_ready("copy");
    scenario.advance(ELECTION * 3);
    scenario.heal();
    scenario.await_state("c", MemberState::Healing);
    scenario.advance(ELECTION * 20);
    scenario.assert_obstacle("c", "still responds");

    // The refused node has backed off, and has ended the connections of its member.
    assert!(
        scenario.with_machine("c", |node| node.running().unwrap().queues.peers.is_empty()).unwrap()
    );
    let probes = |core: &Core| core.inspector().counters().probes;
    let before = scenario.inspect("c", probes);
    scenario.advance(ELECTION * 10);
    assert!(scenario.inspect("c", probes) - before <= 30);

    scenario.switch_off("copy").unwrap();
    scenario.advance(ELECTION * 20);
    scenario.assert_obstacle("c", "has the place of this replica");
    scenario.await_voter("c");
}
