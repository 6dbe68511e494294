//! The gate for the version of the application, while members and clients fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{ELECTION, MemberScenario};
use quorate::internals::{Core, repetitions};
use quorate::{Access, Config, Store};
use quorate_sim::{Builder, Profile, Seed};

const ALL: [&str; 3] = ["a", "b", "c"];

fn version_2(config: Config) -> Config {
    config.application_version("2")
}

impl MemberScenario {
    fn restart_as(&self, name: &str, version: &str) {
        self.crash(name).unwrap();
        self.configure(name, |config| config.application_version(version)).unwrap();
        self.start_and_wait(name);
    }

    fn old_client(&self) -> Store {
        self.connect_with_version("old", Access::all(), "1").wait().unwrap()
    }

    /// Returns whether the state of a running member has no client with a version.
    fn has_forgotten_clients(&self) -> bool {
        let has_none = |core: &Core| core.machine().leases().client_versions().iter().count() == 0;
        ALL.iter().any(|name| self.satisfies(name, has_none))
    }

    /// Starts to wait for version 2. The result becomes true when the gate has opened.
    fn gate(&self, store: &Store) -> impl Fn() -> bool + use<> {
        let is_open = Arc::new(AtomicBool::new(false));
        let wait = store.wait_for_version("2");
        let opened = Arc::clone(&is_open);
        self.spawn(async move { opened.store(wait.await.is_ok(), Ordering::SeqCst) });
        move || is_open.load(Ordering::SeqCst)
    }

    #[track_caller]
    fn assert_old_client_counts(&self, timeouts: u32) {
        let has_opened = self.run_until(ELECTION * timeouts, |_| self.has_forgotten_clients());
        assert!(!has_opened.unwrap(), "the old client does not count");
    }
}

/// VER-3
#[test]
fn an_old_client_counts_while_it_moves_and_until_its_session_expires() {
    let scenario = MemberScenario::with(3, version_2);
    let _old = scenario.old_client();
    let new = scenario.connect_with_version("new", Access::none(), "2").wait().unwrap();
    let is_open = scenario.gate(&new);
    let faults: [fn(&MemberScenario, &str); 4] = [
        |scenario, _| scenario.reset_connection("old").unwrap(),
        |scenario, member| scenario.isolate(member).unwrap(),
        |scenario, member| scenario.pause(member, ELECTION * 15).unwrap(),
        |scenario, member| scenario.cut_power(member).unwrap(),
    ];
    let mut member = String::new();
    for fault in faults {
        member = scenario.member_of("old").unwrap();
        fault(&scenario, &member);
        scenario.advance(ELECTION * 30);
        scenario.heal();
        scenario.advance(ELECTION * 5);
        assert!(!is_open());
    }

    // The member that is down does not keep the clients that it has served.
    assert!(!scenario.is_up(&member).unwrap());
    scenario.crash_client("old").unwrap();
    scenario.advance(ELECTION * 5);
    assert!(!is_open());
    scenario.advance(ELECTION * 6);
    assert!(is_open());
}

/// VER-8
#[test]
fn the_sessions_of_a_client_stay_its_own_when_it_moves() {
    let scenario = MemberScenario::with(3, version_2);
    let new = scenario.connect_with_version("new", Access::all(), "2").wait().unwrap();
    let caller = scenario.connect("caller", Access::all()).wait().unwrap();
    let _migration = caller.lock("migration").acquire().wait().unwrap();
    for client in ["new", "caller"] {
        scenario.reset_connection(client).unwrap();
    }
    let _held = new.lock("work").acquire().wait().unwrap();
    let [for_caller, for_new] = [&caller, &new].map(|store| scenario.gate(store));
    scenario.wait_until(&for_caller);
    scenario.advance(ELECTION * 3);
    assert!(!for_new());
    scenario.crash_client("caller").unwrap();
    scenario.wait_until(&for_new);
}

/// VER-3: The outage is longer than the TTL of the session, and the client returns late.
#[test]
fn an_old_client_counts_through_an_outage() {
    let scenario = MemberScenario::with(3, version_2);
    let _old = scenario.old_client();
    scenario.advance(ELECTION);
    for name in ALL {
        scenario.isolate(name).unwrap();
    }
    scenario.assert_old_client_counts(30);
    scenario.pause_client("old", ELECTION * 4).unwrap();
    scenario.heal();
    scenario.assert_old_client_counts(30);
}

/// VER-2, VER-3
#[test]
fn a_snapshot_and_a_restart_keep_the_versions() {
    let scenario = MemberScenario::with(3, |config| version_2(config).snapshot_count(20));
    let old = scenario.old_client();
    scenario.restart_as("c", "1.5");
    scenario.put("c", 1);
    scenario.crash("c").unwrap();
    let version = scenario.list("a").version;
    scenario.put("a", 100);
    let has_snapshot = |core: &Core| core.status().disk.snapshot_index > version;
    scenario.wait_until(|| scenario.satisfies("b", has_snapshot));
    scenario.restart("b");
    scenario.start_replicas("d");

    for name in ["b", "d"] {
        let wait = scenario.store(name).unwrap().wait_for_version("2").timeout(ELECTION * 3);
        let text = scenario.finish(wait).unwrap_err().to_string();
        assert!(text.ends_with(r#"2.0.0: member "c" has 1.5.0, client "old" has 1.0.0"#), "{text}");
    }
    scenario.finish(old.disconnect()).unwrap();
    scenario.remove("a", "c");
    scenario.finish(scenario.store("b").unwrap().wait_for_version("2")).unwrap();
}

/// VER-5: A read needs no sync, so it would otherwise overtake the announcement.
#[test]
fn a_member_that_is_rolled_back_serves_no_read_before_the_cluster_knows() {
    let scenario = MemberScenario::with(3, version_2);
    scenario.restart_as("c", "1");
    for name in ["a", "b"] {
        scenario.stall_disk(name, ELECTION / 2).unwrap();
    }
    scenario.store("c").unwrap().get("key").wait().unwrap();
    let list = scenario.list("c");
    assert_eq!(list.named("c").unwrap().application_version.as_deref(), Some("1.0.0"));
}

/// VER-2, VER-4
#[test]
fn under_faults_the_gate_opens_only_after_the_last_member_is_updated() {
    for seed in 0..repetitions(20) {
        let builder = Builder::new(Seed::new(seed));
        let scenario = MemberScenario::build(builder, |config| config.application_version("1"));
        let is_open = scenario.gate(&scenario.connect("new", Access::none()).wait().unwrap());
        for name in ALL {
            let profile = if seed % 2 == 0 { Profile::Network } else { Profile::Crash };
            scenario.inject_faults(profile.faults(Seed::new(seed)));
            scenario.advance(ELECTION * 10);
            scenario.end_faults();
            scenario.await_ready("a b c");
            assert!(!is_open(), "seed {seed}");
            scenario.restart_as(name, "2");
        }
        scenario.wait_until(&is_open);
    }
}
