//! Scenarios in which callers must avoid a member whose disk has no room for data.

use std::time::Duration;

use super::{Scenario, TTL};
use quorate::{Access, Config, ErrorKind};
use quorate_sim::{Builder, Seed};

const SECOND: Duration = Duration::from_secs(1);

/// The free space of a member that takes entries, but refuses the data of its own callers.
const LOW_BYTES: u64 = 200 << 10;

impl Scenario {
    /// Creates a cluster whose disks are so small that the members measure them regularly.
    fn with_small_disks() -> Self {
        let small = |config: Config| {
            config.segment_bytes(64 << 10).max_request_bytes(16 << 10).quota_bytes(16 << 10)
        };
        let scenario = Self::replayed(Builder::new(Seed::new(7)).config(small));
        for name in scenario.cluster.names() {
            scenario.set_free_bytes(&name, 480 << 10);
        }
        scenario.wait(scenario.store("a").put("k", vec![7; 8 << 10])).unwrap();
        scenario.run(SECOND * 2);
        scenario
    }

    fn set_free_bytes(&self, member: &str, bytes: u64) {
        let disk = self.cluster.with_machine(member, |node| node.disk.clone()).unwrap();
        disk.set_capacity(Some(disk.used() + bytes));
    }

    /// Fills the disk of a member, and waits until its puts fail.
    fn fill_disk(&self, member: &str) {
        self.set_free_bytes(member, LOW_BYTES);
        self.run(SECOND);
        let error = self.wait(self.store(member).put("new", "")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    }

    /// Returns the running members that send their callers to other members.
    fn avoided_members(&self) -> Vec<String> {
        let is_avoided = |name: &String| {
            self.cluster.backend(name).is_ok_and(|backend| backend.has_room_only_elsewhere())
        };
        self.cluster.names().into_iter().filter(is_avoided).collect()
    }
}

/// DUR-45
#[test]
fn a_full_member_is_avoided_only_while_a_quorum_is_known_to_have_room() {
    let events: [fn(&Scenario); 6] = [
        |scenario| scenario.set_free_bytes(&scenario.others[0], 1 << 20),
        |scenario| scenario.fill_disk(&scenario.others[1]),
        |scenario| scenario.fill_disk(&scenario.leader),
        |scenario| scenario.cluster.crash(&scenario.others[1]).unwrap(),
        |scenario| scenario.cluster.isolate(&scenario.others[0]).unwrap(),
        |scenario| {
            let store = scenario.store(&scenario.leader);
            scenario.wait(store.put("large", vec![7; 7_800])).unwrap();
            let is_refused = |key: u8| scenario.wait(store.put(vec![key], "")).is_err();
            assert!((b'A'..=b'Z').any(is_refused), "the quota is not reached");
        },
    ];
    for (number, event) in events.into_iter().enumerate() {
        let scenario = Scenario::with_small_disks();
        scenario.set_free_bytes(&scenario.others[0], LOW_BYTES);
        scenario.run(SECOND * 3);
        assert!(scenario.avoided_members().is_empty(), "the writes still wait for room");
        scenario.run(SECOND * 2);
        assert_eq!(scenario.avoided_members(), scenario.others[..1]);
        event(&scenario);
        scenario.run(SECOND * 2);
        assert!(scenario.avoided_members().is_empty(), "event {number}");
    }
}

/// SEL-24
#[test]
fn a_client_leaves_a_full_member_and_keeps_its_lock() {
    for (is_leader, is_tied) in [(false, false), (false, true), (true, false)] {
        let scenario = Scenario::with_small_disks();
        let full = if is_leader { &scenario.leader } else { &scenario.others[0] };
        let store = scenario.client("worker", full);
        let acquire = store.lock("l").acquire().ttl(TTL);
        let guard = scenario.wait(if is_tied { acquire.end_on_crash() } else { acquire }).unwrap();
        scenario.fill_disk(full);
        scenario.run(SECOND * 2);
        scenario.wait(guard.store().put("new", "")).unwrap();
    }
}

/// SEL-24
#[test]
fn neither_new_clients_nor_those_of_busy_members_choose_a_full_member() {
    let scenario = Scenario::with_small_disks();
    scenario.fill_disk(&scenario.others[0]);
    let mut stores = Vec::new();
    for _ in 0..12 {
        let store = scenario.wait(scenario.cluster.connect("worker", Access::all())).unwrap();
        scenario.wait(store.put("new", "")).unwrap();
        stores.push(store);
    }
    let full = scenario.cluster.id(&scenario.others[0]).unwrap();
    let has_returned = |_: &_| stores.iter().any(|store| store.header().unwrap().member == full);
    assert!(!scenario.cluster.run_until(SECOND * 20, has_returned).unwrap());
}

/// DUR-37: A member that waits for a snapshot writes no log, so no write measures its free space.
#[test]
fn a_lagging_member_catches_up_soon_after_its_disk_has_room_again() {
    let config = |config: Config| config.snapshot_count(5).snapshot_catchup_entries(0);
    for (seconds, free_bytes) in [(10, 0), (40, 0), (40, 4 << 10), (80, 4 << 10)] {
        let scenario = Scenario::of(Builder::new(Seed::new(7)).config(config));
        let lagging = &scenario.others[0];
        scenario.cluster.isolate(lagging).unwrap();
        for key in 0..20_u8 {
            scenario.wait(scenario.store(&scenario.leader).put(vec![key], vec![7; 1024])).unwrap();
        }
        scenario.set_free_bytes(lagging, free_bytes);
        scenario.cluster.heal();
        scenario.run(SECOND * seconds);
        let revision = |name: &str| scenario.store(name).header().unwrap().revision;
        assert!(revision(lagging) < revision(&scenario.leader), "the snapshot has fit");

        scenario.set_free_bytes(lagging, 1 << 30);
        scenario.run(SECOND * 2);
        let case = format!("{free_bytes} free bytes for {seconds} s");
        assert_eq!(revision(lagging), revision(&scenario.leader), "{case}");
    }
}
