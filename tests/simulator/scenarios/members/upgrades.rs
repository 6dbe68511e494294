//! Upgrades and rollbacks around the rise of the format.
//!
//! The simulation itself checks that a release that refuses a directory has not changed it.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario, without_autopilot};
use quorate::internals::{
    BootId, Core, EntryKind, EnvelopeBody, Hello, NEXT_RELEASE, TRIAL_FORMAT, raised_format,
    with_formats, with_rise_minute,
};
use quorate::members::MemberState;
use quorate::{Access, Config, Format, FormatRange};
use quorate_sim::world::stop::{InterruptedIo, PowerFailure};
use quorate_sim::{Builder, Seed};

const THIS_RELEASE: FormatRange = FormatRange::SUPPORTED;
const ALL: [&str; 3] = ["a", "b", "c"];

impl MemberScenario {
    /// Starts a member with a release, and does not wait for it. Its hour takes one tick.
    fn install(&self, name: &str, release: FormatRange, max_format: u8) {
        self.configure(name, |config| with_rise_minute(config, Duration::from_nanos(1))).unwrap();
        let position = self.position(name).unwrap();
        self.shared.world.lock().stopper().install(position, release, max_format);
        self.start(name).unwrap();
    }

    /// Starts a member with a release, and waits until it has announced its formats.
    #[track_caller]
    fn deploy(&self, name: &str, release: FormatRange, max_format: u8) {
        self.install(name, release, max_format);
        self.await_state(name, MemberState::Active);
        self.put(name, 1);
        self.advance(HEARTBEAT);
    }

    #[track_caller]
    fn upgrade(&self, name: &str) {
        self.deploy(name, NEXT_RELEASE, u8::MAX);
    }

    #[track_caller]
    fn upgrade_all(&self) {
        for name in ALL {
            self.upgrade(name);
        }
        self.await_rise();
    }

    /// Upgrades all members, and stops when only the log of `a` has the raise.
    fn propose_raise(&self) {
        self.upgrade("a");
        self.upgrade("b");
        self.lead("a");
        self.install("c", NEXT_RELEASE, u8::MAX);
        self.wait_until(|| self.satisfies("a", has_raise));
    }

    /// Raises the format while `c` is down.
    fn rise_without_c(&self) {
        self.propose_raise();
        self.kill("c");
        self.await_new_snapshot("a");
        self.await_new_snapshot("b");
    }

    /// Kills a member before its next disk operation.
    fn kill(&self, name: &str) {
        let position = self.position(name).unwrap();
        self.shared.world.lock().stopper().stop(
            position,
            InterruptedIo::Nothing,
            PowerFailure::None,
        );
    }

    #[track_caller]
    fn await_rise(&self) {
        for name in &self.names() {
            self.await_new_snapshot(name);
        }
    }

    #[track_caller]
    fn await_new_snapshot(&self, name: &str) {
        self.wait_until(|| self.satisfies(name, has_risen) && self.has_new_snapshot(name));
    }

    fn has_new_snapshot(&self, name: &str) -> bool {
        let found = self.with_machine(name, |node| {
            node.files("snapshot").iter().any(|path| node.file_format(path) == Some(TRIAL_FORMAT))
        });
        found.unwrap()
    }

    /// Delivers a hello in the name of a running member, after `change` has modified it.
    fn forge_hello(&self, from: &str, to: &str, change: impl FnOnce(&mut Hello)) {
        let sender = self.inspect(from, |core| *core.address());
        let mut hello = self.inspect(from, |core| Hello {
            name: from.to_owned(),
            address: from.to_owned(),
            boot: core.inspector().boot(),
            view: core.machine().members().view(),
            has_state: true,
            ..Hello::default()
        });
        change(&mut hello);
        let receiver = self.inspect(to, |core| *core.address());
        let envelope = EnvelopeBody::Hello(Box::new(hello)).seal(
            &sender,
            receiver.node,
            receiver.incarnation,
            BootId::default(),
        );
        let position = self.position(to).unwrap();
        self.shared.world.lock().deliveries().deliver(sender.node, position, envelope);
    }

    /// Asserts that the format does not rise for a while.
    #[track_caller]
    fn assert_held(&self) {
        self.advance(ELECTION * 3);
        assert!(!self.names().iter().any(|name| self.satisfies(name, has_risen)));
    }

    /// Starts a member with a release, and asserts that it `refuses` or `halts` with this text.
    #[track_caller]
    fn assert_stops(&self, name: &str, release: FormatRange, how: &str, text: &str) {
        self.install(name, release, u8::MAX);
        let error = || self.with_machine(name, |node| node.format_error.clone()).unwrap();
        self.wait_until(|| error().is_some());
        self.advance(HEARTBEAT);
        let error = error().unwrap();
        assert!(error.starts_with(how) && error.contains(text), "{error}");
    }
}

fn has_raise(core: &Core) -> bool {
    let Some(log) = core.inspect().map(|view| view.log) else { return false };
    log.entries
        .iter()
        .any(|entry| entry.kind == EntryKind::Normal && raised_format(&entry.data).is_some())
}

fn has_risen(core: &Core) -> bool {
    core.status().format == TRIAL_FORMAT
}

/// BST-26
#[test]
fn the_format_rises_after_the_last_upgrade_and_each_member_saves_it() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade("c");
    scenario.upgrade("a");
    scenario.assert_held();
    scenario.upgrade("b");
    scenario.await_rise();
    for name in ALL {
        scenario.restart(name);
    }
    scenario.settle_with_voters("a b c");
}

/// BST-26
#[test]
fn a_limit_on_one_member_keeps_the_rollback_possible() {
    let scenario = MemberScenario::new(3);
    scenario.deploy("b", NEXT_RELEASE, THIS_RELEASE.newest().get());
    scenario.upgrade("a");
    scenario.upgrade("c");
    scenario.assert_held();
    for name in ALL {
        scenario.deploy(name, THIS_RELEASE, u8::MAX);
    }
    scenario.assert_held();
    scenario.settle_with_voters("a b c");
}

/// BST-26
#[test]
fn the_leader_waits_for_a_silent_member() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade("b");
    scenario.upgrade("c");
    scenario.crash("c").unwrap();
    scenario.advance(ELECTION * 2);
    scenario.upgrade("a");
    scenario.assert_held();
    scenario.start_and_wait("c");
    scenario.await_rise();
}

/// BST-26
#[test]
fn a_boot_that_never_announces_itself_only_delays_the_raise() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade("a");
    scenario.upgrade("b");
    scenario.lead("a");
    scenario.forge_hello("b", "a", |hello| hello.boot.count += 2);
    scenario.upgrade("c");
    scenario.advance(ELECTION);
    assert!(!scenario.satisfies("a", has_raise));
    scenario.await_rise();
}

/// BST-27
#[test]
fn a_member_that_hears_its_leader_learns_no_format_from_another_member() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade("b");
    scenario.lead("a");
    for to in ["a", "b"] {
        scenario.forge_hello("c", to, |hello| {
            hello.format = TRIAL_FORMAT;
            hello.formats = NEXT_RELEASE;
        });
    }
    scenario.assert_held();
    scenario.settle_with_voters("a b c");
}

/// BST-26
#[test]
fn a_learner_with_the_old_release_holds_the_format() {
    let scenario = MemberScenario::with(3, without_autopilot);
    scenario.add_learner("a", "d");
    for name in ALL {
        scenario.upgrade(name);
    }
    scenario.assert_held();
    scenario.upgrade("d");
    scenario.await_rise();
}

/// BST-26: The former leader sends its raise to the next leader, after `c` has been rolled back.
#[test]
fn an_earlier_announcement_of_the_old_release_cancels_the_raise() {
    let scenario = MemberScenario::new(3);
    scenario.propose_raise();
    scenario.isolate("a").unwrap();
    scenario.cut_and_drop("a", "b");
    scenario.cut_and_drop("a", "c");
    scenario.install("c", THIS_RELEASE, u8::MAX);
    let agrees = |core: &Core| core.machine().members().agree_to(TRIAL_FORMAT);
    scenario.wait_until(|| scenario.satisfies("b", agrees));
    scenario.wait_until(|| !scenario.satisfies("b", agrees));
    assert!(!scenario.satisfies("b", has_raise));
    scenario.heal();
    scenario.wait_until(|| scenario.satisfies("b", has_raise));
    scenario.assert_held();
    scenario.settle_with_voters("a b c");
}

/// BST-27
#[test]
fn the_old_release_refuses_a_directory_after_the_rise() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade_all();
    // The first time only the snapshot has the new format, and then the identity file too.
    for _ in 0..2 {
        scenario.assert_stops(
            "a",
            THIS_RELEASE,
            "refuses",
            "format 4, but this release supports formats 1 to 3",
        );
        scenario.upgrade("a");
    }
    scenario.settle_with_voters("a b c");
}

/// BST-27
#[test]
fn the_old_release_refuses_a_raise_that_only_the_log_has() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade("c");
    // The snapshot worker of `c` never starts another job.
    scenario.with_machine("c", |node| node.running_mut().unwrap().is_job_running = true).unwrap();
    scenario.upgrade("a");
    scenario.upgrade("b");
    scenario.wait_until(|| scenario.satisfies("c", has_risen));
    // Later writes store the commit index.
    scenario.put("c", 3);
    scenario.kill("c");
    assert!(!scenario.has_new_snapshot("c"));
    let before = scenario.files("c");
    scenario.assert_stops("c", THIS_RELEASE, "refuses", "the cluster has format 4");
    assert!(scenario.files("c") == before, "the open has changed a file");
    scenario.upgrade("c");
    scenario.await_rise();
    scenario.settle_with_voters("a b c");
}

/// BST-27
#[test]
fn the_old_release_halts_if_it_has_missed_the_raise() {
    let scenario = MemberScenario::new(3);
    let id = scenario.id_of("c");
    scenario.rise_without_c();
    scenario.assert_stops(
        "c",
        THIS_RELEASE,
        "halts",
        "format 4, but this release supports formats 1 to 3",
    );
    scenario.upgrade("c");
    scenario.await_rise();
    scenario.settle_with_voters("a b c");
    assert_eq!(scenario.id_of("c"), id);
}

/// BST-27
#[test]
fn an_upgrade_can_skip_a_release() {
    for is_rolling in [true, false] {
        let scenario = MemberScenario::with(3, |config| config.max_format(1));
        scenario.put("a", 1);
        assert_eq!(scenario.inspect("a", Core::format), Format::FIRST);
        if is_rolling {
            scenario.upgrade_all();
        } else {
            for name in ALL {
                scenario.crash(name).unwrap();
            }
            for name in ALL {
                scenario.install(name, NEXT_RELEASE, u8::MAX);
            }
            scenario.await_rise();
        }
        scenario.settle_with_voters("a b c");
    }
}

/// BST-27
#[test]
fn a_member_catches_up_with_a_raise_that_it_has_missed() {
    let scenario = MemberScenario::new(3);
    scenario.rise_without_c();
    scenario.start_and_wait("c");
    scenario.await_rise();
    scenario.settle_with_voters("a b c");
}

/// BST-28
#[test]
fn a_replica_with_the_old_release_cannot_join() {
    let scenario = MemberScenario::new(3);
    scenario.upgrade_all();
    scenario.join("d", "d").unwrap();
    scenario.advance(ELECTION * 3);
    scenario.assert_obstacle("d", "supports formats 1 to 4, has format 4");
    scenario.assert_obstacle("d", "this release supports formats 1 to 3");
    assert!(scenario.files("d").values().all(Vec::is_empty));
    assert_eq!(scenario.list("a").members.len(), 3);
    scenario.upgrade("d");
    scenario.await_rise();
    scenario.await_ready("d");
    scenario.settle_with_voters("a b c");
}

/// BST-28
#[test]
fn a_client_works_with_the_next_release() {
    let scenario = MemberScenario::new(3);
    let connect = || scenario.finish(scenario.connect("worker", Access::all()));
    let earlier = connect().unwrap();
    scenario.upgrade_all();
    for store in [earlier, connect().unwrap()] {
        scenario.block_on(store.put("client", "1")).unwrap().unwrap();
        assert!(scenario.block_on(store.get("client")).unwrap().unwrap().kv.is_some());
    }
}

/// BST-28
#[test]
fn a_backup_of_each_format_bootstraps_a_cluster_of_that_format() {
    let old = MemberScenario::with(3, |config| config.max_format(1));
    old.put("a", 1);
    let first = old.backup("a").unwrap();
    old.upgrade_all();
    let held = |config: Config| with_formats(config, NEXT_RELEASE).max_format(Format::FIRST.get());
    for (backup, format) in [(first, Format::FIRST), (old.backup("a").unwrap(), TRIAL_FORMAT)] {
        let scenario =
            MemberScenario::build(Builder::new(Seed::new(8)).backup(backup).unbootstrapped(), held);
        scenario.finish(scenario.bootstrap("a").unwrap()).unwrap();
        assert!(
            scenario
                .block_on(scenario.store("c").unwrap().get("key"))
                .unwrap()
                .unwrap()
                .kv
                .is_some()
        );
        scenario.settle_with_voters("a b c");
        for name in ALL {
            assert_eq!(scenario.inspect(name, Core::format), format, "{name}");
        }
    }
}
