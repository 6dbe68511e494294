//! The round trips and syncs of each call, and the reads while commits stall or links are cut.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};

use super::{ELECTION, HEARTBEAT, MemberScenario, has_uncommitted_change, is_joint, leads};
use quorate::internals::nanos;
use quorate::members::MemberRole;
use quorate::{Access, Result, Store};
use quorate_sim::Faults;

/// The time that a message takes. A call has so few syncs that together they take less.
pub(super) const ONE_WAY: Duration = Duration::from_millis(20);
pub(super) const SYNC: Duration = Duration::from_millis(4);

/// The number of round trips and the number of syncs that a caller waits for.
type Cost = (u64, u64);

impl MemberScenario {
    /// Creates a cluster that `a` leads, with fixed times for messages and syncs.
    pub(super) fn in_zones(voters: usize, standbys: &str) -> Self {
        let scenario = Self::with(voters, |config| config.application_version("1"));
        if !standbys.is_empty() {
            scenario.start_replicas(standbys);
        }
        scenario.inject_faults(Faults::none().delay(ONE_WAY..ONE_WAY));
        for name in scenario.names() {
            scenario.with_machine(&name, |node| node.disk_delay = SYNC).unwrap();
        }
        scenario.advance(ELECTION);
        scenario
    }

    /// Runs a call after a pause in which the cluster comes to rest. Returns its result and cost.
    #[track_caller]
    fn measure<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T>> + Send + 'static,
    ) -> (T, Cost) {
        self.advance(ONE_WAY * 4);
        let began = self.clock().now();
        let result = self.block_on(call).unwrap().unwrap();
        (result, cost_of(self.clock().now() - began))
    }

    /// Asserts the cost of each call on `store`, from the costs of one write and of one read.
    #[track_caller]
    fn assert_costs(&self, store: &Store, write: Cost, read: Cost) {
        // The first write of a client registers the client, and the first lock opens a session.
        store.lock("l").acquire().wait().unwrap().release().wait().unwrap();

        let own = store.clone();
        assert_eq!(self.measure(async move { own.put("k", "v").await }).1, write, "put");
        let own = store.clone();
        assert_eq!(self.measure(async move { own.get("k").await }).1, read, "get");

        for idle in [Duration::ZERO, Duration::from_secs(10), Duration::from_secs(59)] {
            self.advance(idle);
            let own = store.clone();
            let (guard, cost) = self.measure(async move { own.lock("l").acquire().await });
            assert_eq!(cost, write, "acquire after {idle:?}");
            assert_eq!(self.measure(async move { guard.release().await }).1, write, "release");
        }

        let expected = (2 * write.0, 2 * write.1);
        assert_eq!(self.measure(next_invoice(store.clone())).1, expected, "next_invoice");

        // These reads arrive while the rounds of the earlier ones run.
        let timed_read = |position: u32| {
            let clock = self.clock();
            let store = store.clone();
            async move {
                clock.sleep(ONE_WAY / 3 * position).await;
                let began = clock.now();
                store.get("k").await.unwrap();
                cost_of(clock.now() - began)
            }
        };
        assert_eq!(self.block_on(join_all((0..4).map(timed_read))).unwrap(), [read; 4]);
    }

    /// Returns a client for each member.
    pub(super) fn client_on_each_member(&self) -> BTreeMap<String, Store> {
        let mut clients = BTreeMap::new();
        for name in (0..100).map(|number| format!("client-{number}")) {
            if clients.len() == self.names().len() {
                return clients;
            }
            let store = self.connect(&name, Access::all()).wait().unwrap();
            clients.entry(self.member_of(&name).unwrap()).or_insert(store);
        }
        panic!("the clients use only {:?}", clients.keys());
    }

    /// Starts a write on the leader, and runs until the leader has synced it and sent its notices.
    fn begin_write(&self) {
        let store = self.store("a").unwrap();
        self.spawn(async move { drop(store.put("k", "new").await) });
        self.advance(HEARTBEAT / 2);
    }

    /// Returns the value of `k` from a linearizable read, and the number of its round trips.
    #[track_caller]
    fn timed_read(&self, name: &str) -> (String, u128) {
        let began = self.clock().now();
        let kv = self.store(name).unwrap().get("k").wait().unwrap().kv.unwrap();
        let round_trips =
            (self.clock().now() - began).as_millis().div_ceil(2 * ONE_WAY.as_millis());
        (String::from_utf8(kv.value().to_vec()).unwrap(), round_trips)
    }

    /// Writes the value `old`, and waits until all members have applied it.
    fn write_old_value(&self) {
        self.store("a").unwrap().put("k", "old").wait().unwrap();
        self.advance(HEARTBEAT * 2);
    }

    /// Cuts two members off from the others. Their clocks stop, so that they do not notice.
    fn cut_off_unnoticed(&self, pair: [&str; 2], others: &[&str]) {
        let now = nanos(self.clock().now());
        for name in pair {
            self.with_machine(name, |node| node.clock.set_rate(now, -999_000)).unwrap();
            others.iter().for_each(|other| self.cut_both_ways(name, other));
        }
    }

    fn cut_both_ways(&self, one: &str, other: &str) {
        self.cut(one, other).unwrap();
        self.cut(other, one).unwrap();
    }
}

/// Splits a duration into round trips and syncs. A simulated sync takes up to 0.3 ms more.
#[track_caller]
fn cost_of(took: Duration) -> Cost {
    let round_trip = 2 * nanos(ONE_WAY);
    let rest = nanos(took) % round_trip;
    assert!(rest % nanos(SYNC) < nanos(SYNC) / 4 && rest < nanos(ONE_WAY), "{took:?}");
    (nanos(took) / round_trip, rest / nanos(SYNC))
}

/// A request handler that increments a number under a lock.
pub(super) async fn next_invoice(store: Store) -> Result<()> {
    let (guard, _) = store.lock("customer").acquire().then(store.get("customer")).await?;
    guard.release().then(store.put("customer", "1")).await.map(drop)
}

/// LIN-47
#[test]
fn each_of_three_voters_needs_one_round_trip_and_a_standby_two_for_a_write() {
    let scenario = MemberScenario::in_zones(3, "d");
    for (name, write) in [("a", (1, 1)), ("b", (1, 1)), ("c", (1, 1)), ("d", (2, 1))] {
        scenario.assert_costs(&scenario.store(name).unwrap(), write, (1, 0));
    }
}

/// LIN-47
#[test]
fn a_follower_of_five_voters_reads_in_one_round_trip() {
    let scenario = MemberScenario::in_zones(5, "f");
    for (name, write) in [("a", (1, 1)), ("e", (2, 1)), ("f", (2, 1))] {
        scenario.assert_costs(&scenario.store(name).unwrap(), write, (1, 0));
    }
}

/// LIN-47
#[test]
fn a_client_on_a_follower_of_five_voters_adds_one_round_trip() {
    let scenario = MemberScenario::in_zones(5, "");
    scenario.assert_costs(&scenario.client_on_each_member()["e"], (3, 1), (2, 0));
}

/// LIN-47
#[test]
fn the_follower_of_two_voters_needs_one_round_trip() {
    let scenario = MemberScenario::in_zones(2, "");
    scenario.assert_costs(&scenario.store("b").unwrap(), (1, 1), (1, 0));
}

/// LIN-47
#[test]
fn a_client_adds_one_round_trip_to_each_request() {
    let scenario = MemberScenario::in_zones(3, "d");
    for (member, store) in scenario.client_on_each_member() {
        let write = if member == "d" { (3, 1) } else { (2, 1) };
        scenario.assert_costs(&store, write, (2, 0));
    }
}

/// LIN-47
#[test]
fn a_lock_passes_between_followers_in_one_round_trip() {
    let scenario = MemberScenario::in_zones(3, "");
    let guard = scenario.store("b").unwrap().lock("l").acquire().wait().unwrap();
    let waiter = scenario.store("c").unwrap();
    let clock = scenario.clock();
    let acquire = async move {
        let _guard = waiter.lock("l").acquire().await.unwrap();
        clock.now()
    };
    let clock = scenario.clock();
    let release = async move {
        clock.sleep(ELECTION / 2).await;
        let began = clock.now();
        guard.release().await.unwrap();
        began
    };
    let (acquired_at, released_at) = scenario.block_on(join(acquire, release)).unwrap();
    assert_eq!(cost_of(acquired_at - released_at), (1, 1));
}

/// LIN-46
#[test]
fn reads_continue_while_the_disks_of_both_followers_hang() {
    let scenario = MemberScenario::in_zones(3, "d");
    scenario.write_old_value();
    for name in ["b", "c"] {
        scenario.stall_disk(name, ELECTION * 5).unwrap();
    }
    scenario.begin_write();
    for _ in 0..4 {
        for (name, round_trips) in [("a", 1), ("b", 2), ("c", 2), ("d", 1)] {
            assert_eq!(scenario.timed_read(name), ("old".into(), round_trips));
        }
        scenario.advance(ELECTION / 2);
    }
    scenario.settle().unwrap();
}

/// LIN-46
#[test]
fn reads_continue_while_the_disks_of_both_followers_are_full() {
    let scenario = MemberScenario::in_zones(3, "");
    scenario.write_old_value();
    for name in ["b", "c"] {
        let disk = scenario.with_machine(name, |node| node.disk.clone()).unwrap();
        disk.set_capacity(Some(disk.used()));
    }
    // This entry does not fit into the reserve of a log.
    let store = scenario.store("a").unwrap();
    scenario.spawn(async move { drop(store.put("k", vec![b'x'; 256 << 10]).await) });
    let commit = || scenario.inspect("a", |core| core.status().raft.commit);
    let old_commit = commit();
    for _ in 0..4 {
        scenario.advance(ELECTION / 2);
        for name in ["a", "b", "c"] {
            let (value, round_trips) = scenario.timed_read(name);
            assert!(value == "old" && round_trips <= 2, "{name}: {round_trips}");
        }
    }
    assert!(scenario.inspect("a", |core| core.status().raft.last_index) > old_commit);
    assert_eq!(commit(), old_commit);
    scenario.settle().unwrap();
}

/// LIN-46
#[test]
fn reads_continue_if_a_disk_hangs_after_the_other_follower_was_cut_off() {
    let scenario = MemberScenario::in_zones(3, "");
    scenario.write_old_value();
    scenario.isolate("c").unwrap();
    scenario.advance(HEARTBEAT * 3);
    scenario.stall_disk("b", ELECTION * 5).unwrap();
    scenario.begin_write();
    for name in ["a", "b"] {
        assert_eq!(scenario.timed_read(name), ("old".into(), 1));
    }
    scenario.settle().unwrap();
}

/// LIN-3
#[test]
fn a_member_that_reaches_only_the_leader_reads_in_two_round_trips() {
    let scenario = MemberScenario::in_zones(3, "d");
    scenario.write_old_value();
    for name in ["b", "c"] {
        scenario.cut_both_ways("d", name);
    }
    // The first read waits for two heartbeat intervals.
    assert!(scenario.timed_read("d").1 <= 9);
    for _ in 0..3 {
        assert_eq!(scenario.timed_read("d").1, 2);
    }
    scenario.heal();
    assert_eq!(scenario.timed_read("d").1, 1);
}

/// LIN-44: `b` and the deposed leader are a quorum of the three voters that `b` knows.
#[test]
fn a_reader_with_an_old_list_of_voters_does_not_trust_a_deposed_leader() {
    let scenario = MemberScenario::new(3);
    scenario.start_replicas("d e");
    scenario.write_old_value();
    scenario.stall_disk("b", ELECTION * 6).unwrap();
    scenario.begin(scenario.at("a").set_voters(5));
    let votes = |name| scenario.list("d").named(name).unwrap().role == MemberRole::Voter;
    scenario.wait_until(|| votes("d") && votes("e"));
    scenario.advance(HEARTBEAT);
    assert_eq!(scenario.voters("b"), "a b c");

    scenario.cut_off_unnoticed(["a", "b"], &["c", "d", "e"]);
    scenario.store("c").unwrap().put("k", "new").wait().unwrap();
    scenario.heal_after(ELECTION * 8);
    assert_eq!(scenario.timed_read("b").0, "new");
    scenario.settle().unwrap();
}

/// LIN-44: the vote of `c` moves to `d`. The deposed leader and `d` are a majority of the new
/// voters, while `b` and `c` have not learned that the change is committed.
#[test]
fn a_round_needs_both_halves_of_a_joint_configuration() {
    let scenario = MemberScenario::in_zones(3, "d");
    scenario.write_old_value();
    scenario.isolate("c").unwrap();
    scenario.wait_until(|| scenario.satisfies("b", has_uncommitted_change));
    scenario.cut("a", "b").unwrap();
    scenario.wait_until(|| scenario.satisfies("d", is_joint));
    scenario.heal();
    scenario.cut_off_unnoticed(["a", "d"], &["b", "c"]);

    scenario.store("b").unwrap().put("k", "new").wait().unwrap();
    scenario.heal_after(ELECTION);
    assert_eq!(scenario.timed_read("d").0, "new");
    scenario.settle().unwrap();
}

/// LIN-45: the vote of `c` moves to `d`. The next leader inherits the joint configuration without
/// the entry that ends it, so no change is pending. It is a majority only of the new voters.
#[test]
fn a_notice_needs_both_halves_of_a_joint_configuration() {
    let scenario = MemberScenario::in_zones(3, "d");
    scenario.isolate("c").unwrap();
    scenario.wait_until(|| scenario.satisfies("b", has_uncommitted_change));
    // Acknowledgements and announcements of commits pass, but no append with an entry.
    scenario.limit_envelope_size("a", 110).unwrap();
    scenario.wait_until(|| scenario.satisfies("b", is_joint) && scenario.satisfies("d", is_joint));
    scenario.crash("a").unwrap();
    scenario.heal();
    scenario.wait_until(|| scenario.satisfies("b", leads) || scenario.satisfies("d", leads));
    scenario.isolate("c").unwrap();

    let commits =
        || ["b", "d"].map(|name| scenario.inspect(name, |core| core.status().raft.commit));
    let before = commits();
    scenario.advance(ELECTION / 2);
    assert_eq!(commits(), before);
    scenario.settle().unwrap();
}

#[test]
fn the_writes_of_a_client_without_a_quorum_name_the_cause_and_their_effect() {
    let scenario = MemberScenario::in_zones(3, "");
    let client = scenario.client_on_each_member().remove("b").unwrap();
    client.put("k", "v").wait().unwrap();
    scenario.crash("a").unwrap();
    scenario.crash("c").unwrap();
    let put = client.put("k", "v").timeout(ELECTION * 10);
    let (put, acquire) = scenario.block_on(join(put, client.lock("l").try_acquire())).unwrap();
    let text = put.unwrap_err().to_string();
    assert!(text.contains("while no member served the client"), "{text}");
    let text = acquire.unwrap_err().to_string();
    assert!(!text.contains("may have been applied") || text.contains("has no effect"), "{text}");
}
