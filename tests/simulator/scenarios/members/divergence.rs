//! Members whose states differ, although they have applied the same entries.

use super::{ELECTION, HEARTBEAT, MemberScenario, leads, with_snapshots};
use quorate::members::MemberState;
use quorate::watch::WatchEnd;
use quorate::{Config, ErrorKind, KeyRange, NodeId};

fn with_checks(config: Config) -> Config {
    config.state_check_interval(ELECTION * 20)
}

impl MemberScenario {
    /// Puts a key on one member only, and removes the checkers that require equal states.
    fn corrupt(&self, name: &str, value: &str) {
        self.with_machine(name, |node| {
            node.running_mut().unwrap().driver.core.corrupt_state(b"wrong", value.as_bytes());
        })
        .unwrap();
        let position = self.position(name).unwrap();
        let mut world = self.shared.world.lock();
        world.checkers.remove(&["state", "replay"]);
        world.notify_corrupt(position);
    }

    fn has_alarm(&self, name: &str) -> bool {
        self.inspect(name, |core| core.status().checks.divergence_alarm)
    }

    fn ids(&self) -> [NodeId; 3] {
        ["a", "b", "c"].map(|name| self.id_of(name))
    }

    /// Waits until a new state check has confirmed that all voters have the state of this member.
    #[track_caller]
    fn await_passed_check(&self, name: &str) {
        let applied = self.inspect(name, |core| core.status().raft.applied);
        self.wait_until(|| {
            self.satisfies(name, |core| core.status().checks.checked_index > applied)
        });
    }

    /// Asserts that only `healed` has a new id, and that no member has the wrong key or an alarm.
    #[track_caller]
    fn assert_healed(&self, healed: &str, before: [NodeId; 3]) {
        self.settle_with_voters("a b c");
        for (name, id) in ["a", "b", "c"].into_iter().zip(before) {
            self.await_passed_check(name);
            assert_eq!(self.id_of(name) != id, name == healed, "{name}");
            let wrong = self.inspect(name, |core| core.reader().get(b"wrong", None).unwrap().1);
            assert!(wrong.is_none() && !self.has_alarm(name), "{name}");
        }
    }

    #[track_caller]
    fn assert_serves_nothing(&self, name: &str) {
        let store = self.store(name).unwrap();
        let error = self.block_on(store.get("wrong").serializable()).unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("majority"), "{error}");
        assert_eq!(
            store.watch(KeyRange::key("wrong")).start().unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        assert!(self.has_alarm(name));
    }
}

/// HSH-8
#[test]
fn a_diverged_follower_of_an_idle_cluster_stops_serving_and_heals() {
    let scenario = MemberScenario::with(3, with_checks);
    scenario.put("a", 3);
    let before = scenario.ids();
    let store = scenario.store("c").unwrap();
    let mut waiting = store.watch(KeyRange::key("other")).start().unwrap();
    let mut unpolled = store.watch(KeyRange::key("key")).start().unwrap();
    // The revision of `c` is then higher than that of the snapshot which heals it.
    for _ in 0..5 {
        scenario.corrupt("c", "1");
    }
    let end = scenario.block_on(async move { waiting.next().await }).unwrap();
    assert!(matches!(end, Some(Err(WatchEnd::Failed(_)))), "{end:?}");
    assert_eq!(scenario.state("c").unwrap(), MemberState::Healing);
    scenario.assert_serves_nothing("c");

    scenario.await_voter("c");
    // The old watcher ends although the member has healed, and does not disturb a new one.
    let mut new = store.watch(KeyRange::key("key")).start().unwrap();
    assert!(matches!(unpolled.next().wait(), Some(Err(WatchEnd::Failed(_)))));
    scenario.put("a", 1);
    let batch = scenario.block_on(async move { new.next().await });
    assert_eq!(batch.unwrap().unwrap().unwrap().events().len(), 1);
    scenario.assert_healed("c", before);
    assert!(scenario.files("c").keys().any(|path| path.to_string_lossy().contains(".aside-")));
    assert!(!scenario.files("c").keys().any(|path| path.to_string_lossy().contains("diverged")));
}

/// HSH-8: etcd#14828
#[test]
fn a_diverged_leader_gives_up_and_no_follower_is_blamed() {
    let scenario = MemberScenario::with(3, with_checks);
    let before = scenario.ids();
    scenario.corrupt("a", "1");
    scenario.await_state("a", MemberState::Healing);
    assert!(!scenario.satisfies("a", leads));
    scenario.assert_serves_nothing("a");
    scenario.advance(HEARTBEAT * 2);
    assert!(
        scenario.satisfies("b", leads) || scenario.satisfies("c", leads),
        "no election timeout passes"
    );
    assert!(!scenario.has_alarm("b") && !scenario.has_alarm("c"));
    scenario.assert_healed("a", before);
}

/// HSH-9: cockroach#173894
#[test]
fn three_hashes_raise_an_alarm_and_stop_no_member() {
    let scenario = MemberScenario::with(3, with_checks);
    let before = scenario.ids();
    scenario.corrupt("b", "1");
    scenario.corrupt("c", "2");
    scenario.advance(ELECTION * 45);
    for name in ["a", "b", "c"] {
        assert!(
            scenario.has_alarm(name) && scenario.state(name).unwrap() == MemberState::Active,
            "{name}"
        );
        scenario.put(name, 1);
    }
    assert_eq!(scenario.ids(), before);

    // A restart rebuilds the state of `b` from its log, so that `c` is outvoted.
    scenario.restart("b");
    scenario.await_state("c", MemberState::Healing);
    scenario.assert_healed("c", before);
}

/// HSH-10: etcd#8313
#[test]
fn a_diverged_leader_sends_no_snapshot() {
    let scenario =
        MemberScenario::with(3, |config| with_snapshots(config.remove_after(ELECTION * 600)));
    let installed =
        || scenario.inspect("c", |core| core.inspector().counters().installed_snapshots);
    scenario.crash("c").unwrap();
    scenario.corrupt("a", "1");
    scenario.put("a", 40);
    // No regular check is due yet, so only the check before the snapshot transfer can find the
    // difference.
    assert!(!scenario.has_alarm("a"));
    scenario.start_and_wait("c");
    scenario.advance(ELECTION * 15);
    assert_eq!(installed(), 0);
    assert!(scenario.has_alarm("a") && scenario.has_alarm("b"));
    assert_eq!(scenario.state("b").unwrap(), MemberState::Active);
}

/// HSH-11: cockroach#48171
#[test]
fn a_check_that_times_out_is_reported_and_does_not_pass() {
    let scenario = MemberScenario::with(3, with_checks);
    let status = || scenario.inspect("a", quorate::internals::Core::status);
    scenario.await_passed_check("a");
    let passed = status().checks.checked_index;
    assert_eq!(status().checks.incomplete, 0);

    scenario.crash("c").unwrap();
    scenario.wait_until(|| status().checks.incomplete == 1);
    assert!(status().checks.checked_index == passed && !status().checks.divergence_alarm);

    // With `c` down, neither of the two different states has a majority.
    scenario.corrupt("b", "1");
    scenario.wait_until(|| status().checks.incomplete == 2);
    scenario.advance(ELECTION);
    assert!(scenario.has_alarm("a") && scenario.has_alarm("b"));
    assert_eq!(scenario.state("b").unwrap(), MemberState::Active);
    let before = scenario.ids();
    scenario.start_and_wait("c");
    scenario.await_state("b", MemberState::Healing);
    scenario.assert_healed("b", before);
}

/// HSH-8
#[test]
fn the_verdict_survives_a_restart_and_the_files_stay_without_a_quorum() {
    let scenario = MemberScenario::with(3, with_checks);
    let before = scenario.ids();
    scenario.corrupt("c", "1");
    scenario.await_state("c", MemberState::Healing);
    scenario.crash("b").unwrap();
    scenario.advance(ELECTION);
    scenario.restart("c");
    let files = scenario.files("c");
    scenario.advance(ELECTION * 10);
    assert_eq!(scenario.state("c").unwrap(), MemberState::Healing);
    scenario.assert_serves_nothing("c");
    assert!(scenario.files("c") == files);
    scenario.assert_healed("c", before);
}

/// BST-23
#[test]
fn a_member_that_diverges_again_within_an_hour_halts() {
    let scenario = MemberScenario::with(3, with_checks);
    scenario.corrupt("c", "1");
    scenario.await_state("c", MemberState::Healing);
    scenario.await_voter("c");
    scenario.corrupt("c", "2");
    scenario.wait_until(|| scenario.refuses("c").unwrap());
    scenario.put("a", 1);
}

/// HSH-7: etcd#15919
#[test]
fn a_crash_during_garbage_collection_keeps_the_hashes_equal() {
    let scenario = MemberScenario::with(3, |config| with_snapshots(with_checks(config)));
    scenario.put("a", 40);
    let store = scenario.store("a").unwrap();
    let deleted = scenario.block_on(store.delete("key")).unwrap().unwrap().header.revision;
    let versions = || scenario.inspect("c", |core| core.machine().mvcc().stats().versions);
    scenario.advance(HEARTBEAT);
    let all = versions();
    scenario.spawn(async move {
        let _ = store.compact(deleted).await;
    });
    scenario.wait_until(|| versions() < all);
    assert!(scenario.satisfies("c", |core| core.status().store.collected < Some(deleted)));
    scenario.restart("c");
    for name in ["a", "b", "c"] {
        scenario.await_passed_check(name);
    }
    scenario.settle_with_voters("a b c");
}
