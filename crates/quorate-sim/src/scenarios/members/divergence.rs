//! Members whose states differ, although they have applied the same entries.

use super::{ELECTION, HEARTBEAT, MemberScenario, leads, with_snapshots};
use quorate::members::MemberState;
use quorate::watch::WatchEnd;
use quorate::{Config, KeyRange, NodeId};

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
        world.remove_checkers(&["state", "replay"]);
        world.notify_damaged(position);
    }

    fn has_alarm(&self, name: &str) -> bool {
        self.inspect(name, |core| core.status().divergence_alarm)
    }

    fn ids(&self) -> [NodeId; 3] {
        ["a", "b", "c"].map(|name| self.id_of(name))
    }

    /// Waits until a new check has found the state of a member at all voters.
    #[track_caller]
    fn await_passed_check(&self, name: &str) {
        let applied = self.inspect(name, |core| core.status().applied);
        self.wait_until(|| self.satisfies(name, |it| it.status().checked_index > applied));
    }

    /// Asserts that only `healed` has a new id, and that no member has the wrong key or an alarm.
    #[track_caller]
    fn assert_healed(&self, healed: &str, before: [NodeId; 3]) {
        self.settle_with_voters("a b c");
        for (name, id) in ["a", "b", "c"].into_iter().zip(before) {
            self.await_passed_check(name);
            assert_eq!(self.id_of(name) != id, name == healed, "{name}");
            let wrong = self.inspect(name, |it| it.reader().get(b"wrong", None).unwrap().1);
            assert!(wrong.is_none() && !self.has_alarm(name), "{name}");
        }
    }

    #[track_caller]
    fn assert_serves_nothing(&self, name: &str) {
        let store = self.store(name).unwrap();
        let error = self.block_on(store.get("wrong").serializable()).unwrap().unwrap_err();
        assert!(error.is_unavailable() && error.to_string().contains("majority"), "{error}");
        assert!(store.watch(KeyRange::key("wrong")).start().unwrap_err().is_unavailable());
        assert!(self.has_alarm(name));
    }
}

/// HSH-8
#[test]
fn a_diverged_follower_of_an_idle_cluster_stops_serving_and_heals() {
    let it = MemberScenario::with(3, with_checks);
    it.put("a", 3);
    let before = it.ids();
    let store = it.store("c").unwrap();
    let mut waiting = store.watch(KeyRange::key("other")).start().unwrap();
    let mut unpolled = store.watch(KeyRange::key("key")).start().unwrap();
    // The revision of `c` is then higher than that of the snapshot which heals it.
    (0..5).for_each(|_| it.corrupt("c", "1"));
    let end = it.block_on(async move { waiting.next().await }).unwrap();
    assert!(matches!(end, Some(Err(WatchEnd::Failed(_)))), "{end:?}");
    assert_eq!(it.state("c").unwrap(), MemberState::Healing);
    it.assert_serves_nothing("c");
    it.await_voter("c");
    // The old watcher ends although the member has healed, and does not disturb a new one.
    let mut new = store.watch(KeyRange::key("key")).start().unwrap();
    assert!(matches!(unpolled.next().wait(), Some(Err(WatchEnd::Failed(_)))));
    it.put("a", 1);
    let batch = it.block_on(async move { new.next().await });
    assert_eq!(batch.unwrap().unwrap().unwrap().events().len(), 1);
    it.assert_healed("c", before);
    assert!(it.files("c").keys().any(|path| path.to_string_lossy().contains(".aside-")));
    assert!(!it.files("c").keys().any(|path| path.to_string_lossy().contains("diverged")));
}

/// HSH-8: etcd#14828
#[test]
fn a_diverged_leader_gives_up_and_no_follower_is_blamed() {
    let it = MemberScenario::with(3, with_checks);
    let before = it.ids();
    it.corrupt("a", "1");
    it.await_state("a", MemberState::Healing);
    assert!(!it.satisfies("a", leads));
    it.assert_serves_nothing("a");
    it.advance(HEARTBEAT * 2);
    assert!(it.satisfies("b", leads) || it.satisfies("c", leads), "no election timeout passes");
    assert!(!it.has_alarm("b") && !it.has_alarm("c"));
    it.assert_healed("a", before);
}

/// HSH-9: cockroach#173894
#[test]
fn three_hashes_raise_an_alarm_and_stop_no_member() {
    let it = MemberScenario::with(3, with_checks);
    let before = it.ids();
    it.corrupt("b", "1");
    it.corrupt("c", "2");
    it.advance(ELECTION * 45);
    for name in ["a", "b", "c"] {
        assert!(it.has_alarm(name) && it.state(name).unwrap() == MemberState::Active, "{name}");
        it.put(name, 1);
    }
    assert_eq!(it.ids(), before);
    // A restart rebuilds the state of `b` from its log, so that `c` is outvoted.
    it.restart("b");
    it.await_state("c", MemberState::Healing);
    it.assert_healed("c", before);
}

/// HSH-10: etcd#8313
#[test]
fn a_diverged_leader_sends_no_snapshot() {
    let it = MemberScenario::with(3, |config| with_snapshots(config.remove_after(ELECTION * 600)));
    let installed = || it.inspect("c", |it| it.inspector().counters().installed_snapshots);
    it.crash("c").unwrap();
    it.corrupt("a", "1");
    it.put("a", 40);
    // No regular check is due yet, so only the one before the transfer can find the difference.
    assert!(!it.has_alarm("a"));
    it.start_and_wait("c");
    it.advance(ELECTION * 15);
    assert_eq!(installed(), 0);
    assert!(it.has_alarm("a") && it.has_alarm("b"));
    assert_eq!(it.state("b").unwrap(), MemberState::Active);
}

/// HSH-11: cockroach#48171
#[test]
fn a_check_that_times_out_is_reported_and_does_not_pass() {
    let it = MemberScenario::with(3, with_checks);
    let status = || it.inspect("a", quorate::internals::Core::status);
    it.await_passed_check("a");
    let passed = status().checked_index;
    assert_eq!(status().counters.incomplete_checks, 0);
    it.crash("c").unwrap();
    it.wait_until(|| status().counters.incomplete_checks == 1);
    assert!(status().checked_index == passed && !status().divergence_alarm);
    // One voter against another is no majority.
    it.corrupt("b", "1");
    it.wait_until(|| status().counters.incomplete_checks == 2);
    it.advance(ELECTION);
    assert!(it.has_alarm("a") && it.has_alarm("b"));
    assert_eq!(it.state("b").unwrap(), MemberState::Active);
    let before = it.ids();
    it.start_and_wait("c");
    it.await_state("b", MemberState::Healing);
    it.assert_healed("b", before);
}

/// HSH-8
#[test]
fn the_verdict_survives_a_restart_and_the_files_stay_without_a_quorum() {
    let it = MemberScenario::with(3, with_checks);
    let before = it.ids();
    it.corrupt("c", "1");
    it.await_state("c", MemberState::Healing);
    it.crash("b").unwrap();
    it.advance(ELECTION);
    it.restart("c");
    let files = it.files("c");
    it.advance(ELECTION * 10);
    assert_eq!(it.state("c").unwrap(), MemberState::Healing);
    it.assert_serves_nothing("c");
    assert!(it.files("c") == files);
    it.assert_healed("c", before);
}

/// BST-23
#[test]
fn a_member_that_diverges_again_within_an_hour_halts() {
    let it = MemberScenario::with(3, with_checks);
    it.corrupt("c", "1");
    it.await_state("c", MemberState::Healing);
    it.await_voter("c");
    it.corrupt("c", "2");
    it.wait_until(|| it.refuses("c").unwrap());
    it.put("a", 1);
}

/// HSH-7: etcd#15919
#[test]
fn a_crash_during_garbage_collection_keeps_the_hashes_equal() {
    let it = MemberScenario::with(3, |config| with_snapshots(with_checks(config)));
    it.put("a", 40);
    let store = it.store("a").unwrap();
    let deleted = it.block_on(store.delete("key")).unwrap().unwrap().header.revision;
    let versions = || it.inspect("c", |core| core.machine().mvcc().stats().versions);
    it.advance(HEARTBEAT);
    let all = versions();
    it.spawn(async move { drop(store.compact(deleted).await) });
    it.wait_until(|| versions() < all);
    assert!(it.satisfies("c", |core| core.status().collected < Some(deleted)));
    it.restart("c");
    ["a", "b", "c"].into_iter().for_each(|name| it.await_passed_check(name));
    it.settle_with_voters("a b c");
}
