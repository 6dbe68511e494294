//! Scenarios with true, false and late evidence that a process is gone.

use std::time::Duration;

use super::Scenario;
use quorate::internals::repetitions;
use quorate::{Access, Config, Session, Store};
use quorate_sim::{Builder, Cluster, Seed};

const ELECTION: Duration = Duration::from_secs(1);
const LONG_TTL: Duration = Duration::from_secs(60);

fn default_timers(config: Config) -> Config {
    config.heartbeat_interval(ELECTION / 10).election_timeout(ELECTION)
}

fn with_default_timers(seed: u64) -> Builder {
    Builder::new(Seed::new(seed)).config(default_timers)
}

fn term(cluster: &Cluster, name: &str) -> u64 {
    cluster.store(name).unwrap().header().unwrap().term.get()
}

/// Returns how long a put takes.
fn time_of_put(cluster: &Cluster, store: &Store) -> Duration {
    let begun = cluster.clock().now();
    store.put("k", "").wait().unwrap();
    cluster.clock().now().saturating_sub(begun)
}

impl Scenario {
    fn with_default_timers() -> Self {
        Self::replayed(with_default_timers(7))
    }

    /// Opens a session that ends on a crash, and waits until a client has sent a few pings.
    fn tied_session(&self, store: &Store) -> Session {
        let session = self.wait(store.session(LONG_TTL).end_on_crash()).unwrap();
        self.run(ELECTION);
        session
    }

    fn exists(&self, session: &Session, member: &str) -> bool {
        self.wait(self.store(member).time_to_live(session.lease())).unwrap().remaining.is_some()
    }
}

/// LIN-16. In each cluster, another survivor lacks the last entry, or none does.
#[test]
fn one_election_replaces_a_crashed_leader_in_a_tenth_of_the_timeout() {
    for size in [3, 5] {
        for lagging_follower in 0..size {
            for seed in 0..repetitions(4) {
                replace_crashed_leader(size, lagging_follower, seed);
            }
        }
    }
}

/// Crashes the leader while the follower at position `lagging_follower` lacks the last entry.
///
/// If there is no follower at that position, all followers have the entry.
fn replace_crashed_leader(size: usize, lagging_follower: usize, seed: u64) {
    let cluster = with_default_timers(seed).members(size).build().unwrap();
    let leader = cluster.wait_for_leader().unwrap();
    cluster.run_for(ELECTION).unwrap();
    let before = term(&cluster, &leader);
    let mut others = cluster.names();
    others.retain(|name| *name != leader);

    if let Some(name) = others.get(lagging_follower) {
        cluster.cut(&leader, name).unwrap();
    }
    time_of_put(&cluster, &cluster.store(&leader).unwrap());
    cluster.heal();
    cluster.crash(&leader).unwrap();

    let time = time_of_put(&cluster, &cluster.store(&others[0]).unwrap());
    assert!(time < ELECTION / 10, "{time:?} with {size} members and seed {seed}");
    assert_eq!(term(&cluster, &others[0]), before + 1);
}

/// LIN-16
#[test]
fn a_voter_that_has_vanished_delays_the_election_by_a_tick() {
    let cluster = with_default_timers(7).members(5).build().unwrap();
    let leader = cluster.wait_for_leader().unwrap();
    let mut others = cluster.names();
    others.retain(|name| *name != leader);
    cluster.run_for(ELECTION).unwrap();
    cluster.cut_power(&others[0]).unwrap();
    cluster.crash(&leader).unwrap();
    assert!(time_of_put(&cluster, &cluster.store(&others[1]).unwrap()) < ELECTION / 8);
}

/// LIN-16
#[test]
fn a_client_of_the_crashed_leader_writes_again_at_once() {
    let scenario = Scenario::with_default_timers();
    let store = scenario.client("worker", &scenario.leader);
    scenario.cluster.crash(&scenario.leader).unwrap();
    assert!(time_of_put(&scenario.cluster, &store) < ELECTION / 10);
}

/// LIN-16, LSE-30. The link to the witness is cut, so no message of the leader disproves the
/// report. After a longer cut, the leader would hand over (MEM-64).
#[test]
fn one_false_witness_deposes_no_leader_and_ends_no_session() {
    let scenario = Scenario::with_default_timers();
    let [witness, other] = &scenario.others;
    let sessions =
        [&scenario.leader, other].map(|name| scenario.tied_session(&scenario.store(name)));
    let before = term(&scenario.cluster, &scenario.leader);
    for _ in 0..14 {
        scenario.cluster.heal();
        scenario.cluster.report_gone(&scenario.leader, witness, Duration::ZERO).unwrap();
        scenario.cluster.report_gone(other, witness, Duration::ZERO).unwrap();
        scenario.cluster.cut(&scenario.leader, witness).unwrap();
        scenario.run(ELECTION / 4);
    }
    assert_eq!(term(&scenario.cluster, other), before);
    assert!(sessions.iter().all(|session| scenario.exists(session, other)));
}

/// LSE-30, LSE-11
#[test]
fn a_crash_ends_only_the_sessions_that_have_chosen_that() {
    for is_leader in [false, true] {
        let scenario = Scenario::with_default_timers();
        let [follower, survivor] = &scenario.others;
        let member = if is_leader { &scenario.leader } else { follower };
        let plain = scenario.wait(scenario.store(member).session(LONG_TTL)).unwrap();
        let [tied, other] =
            [member, survivor].map(|name| scenario.tied_session(&scenario.store(name)));
        scenario.cluster.crash(member).unwrap();
        scenario.run(ELECTION / 10);
        assert!(!scenario.exists(&tied, survivor));
        assert!(scenario.exists(&plain, survivor) && scenario.exists(&other, survivor));
    }
}

/// LSE-30
#[test]
fn a_restart_ends_the_sessions_of_the_previous_boot_and_late_evidence_ends_no_others() {
    let scenario = Scenario::with_default_timers();
    let [member, other] = &scenario.others;
    let old = scenario.tied_session(&scenario.store(member));
    for witness in [&scenario.leader, other] {
        scenario.cluster.report_gone(member, witness, ELECTION * 5).unwrap();
    }
    scenario.cluster.cut_power(member).unwrap();
    scenario.run(ELECTION);
    assert!(scenario.exists(&old, other));
    scenario.cluster.start(member).unwrap();
    scenario.run(ELECTION);
    assert!(!scenario.exists(&old, other));

    let new = scenario.tied_session(&scenario.store(member));
    scenario.cluster.pause(member, ELECTION * 4).unwrap();
    scenario.run(ELECTION * 4);
    assert!(scenario.exists(&new, other));
}

/// LSE-31. The client is paused, so that it does not return.
#[test]
fn a_closed_connection_ends_the_session_of_a_client_after_the_grace() {
    let scenario = Scenario::with_default_timers();
    let store = scenario.client("worker", &scenario.others[0]);
    let plain = scenario.wait(store.session(LONG_TTL)).unwrap();
    let tied = scenario.tied_session(&store);
    let of_other = scenario
        .tied_session(&scenario.wait(scenario.cluster.connect("other", Access::all())).unwrap());
    scenario.cluster.reset_connection("worker").unwrap();
    scenario.cluster.pause_client("worker", ELECTION * 2).unwrap();
    scenario.run(ELECTION * 3 / 10);
    assert!(scenario.exists(&tied, &scenario.leader));
    scenario.run(ELECTION / 10);
    assert!(!scenario.exists(&tied, &scenario.leader));
    assert!(
        scenario.exists(&plain, &scenario.leader) && scenario.exists(&of_other, &scenario.leader)
    );
}

/// LSE-31. The next regular renewal would be after a third of the TTL.
#[test]
fn a_client_that_returns_too_late_learns_at_once_that_its_session_has_ended() {
    for is_leader in [false, true] {
        let scenario = Scenario::with_default_timers();
        let store = scenario
            .client("worker", if is_leader { &scenario.leader } else { &scenario.others[0] });
        let plain = scenario.wait(store.session(LONG_TTL)).unwrap();
        let tied = scenario.tied_session(&store);
        scenario.cluster.reset_connection("worker").unwrap();
        scenario.cluster.pause_client("worker", ELECTION).unwrap();
        scenario.run(ELECTION * 3 / 2);
        assert!(tied.is_lost() && !plain.is_lost());
    }
}

/// LSE-31
#[test]
fn a_client_that_freezes_before_its_crash_loses_its_session_after_the_grace() {
    let scenario = Scenario::with_default_timers();
    let session = scenario.tied_session(&scenario.client("worker", &scenario.others[0]));
    scenario.cluster.pause_client("worker", ELECTION * 10).unwrap();
    scenario.run(ELECTION * 3);
    scenario.cluster.reset_connection("worker").unwrap();
    scenario.run(ELECTION / 2);
    assert!(!scenario.exists(&session, &scenario.leader));
}

/// LSE-31
#[test]
fn a_client_keeps_its_session_if_it_returns_or_its_member_fails() {
    let faults: [fn(&Cluster, &str) -> quorate::Result<()>; 5] = [
        |cluster, _| cluster.reset_connection("worker"),
        |cluster, _| cluster.hold_connection("worker", ELECTION * 3),
        |cluster, member| cluster.crash(member).and(cluster.pause_client("worker", ELECTION)),
        |cluster, member| cluster.isolate(member),
        |cluster, _| cluster.names().iter().try_for_each(|name| cluster.pause(name, ELECTION * 3)),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for is_leader in [false, true] {
            let scenario = Scenario::with_default_timers();
            let member = if is_leader { &scenario.leader } else { &scenario.others[0] };
            let session = scenario.tied_session(&scenario.client("worker", member));
            fault(&scenario.cluster, member).unwrap();
            scenario.run(ELECTION * 5);
            scenario.cluster.heal();
            scenario.run(ELECTION * 3);
            assert!(
                scenario.exists(&session, &scenario.others[1]),
                "fault {number}, leader: {is_leader}"
            );
        }
    }
}

/// LSE-31
#[test]
fn a_reset_ends_no_session_while_another_member_is_silent() {
    for silent in 0..2 {
        let scenario = Scenario::with_default_timers();
        let session = scenario.tied_session(&scenario.client("worker", &scenario.leader));
        scenario.cluster.pause(&scenario.others[silent], ELECTION * 5).unwrap();
        scenario.cluster.reset_connection("worker").unwrap();
        scenario.run(ELECTION);
        assert!(scenario.exists(&session, &scenario.leader));
    }
}

/// LSE-31. The client blames its member for its own pause, and the next member may not respond.
#[test]
fn a_client_that_moves_gives_no_evidence_of_a_crash() {
    for silent in 0..2 {
        for tenths in [12, 14, 16, 18] {
            let scenario = Scenario::with_default_timers();
            let session = scenario.tied_session(&scenario.client("worker", &scenario.leader));
            scenario.cluster.pause(&scenario.others[silent], ELECTION * 30).unwrap();
            scenario.cluster.pause_client("worker", ELECTION * tenths / 10).unwrap();
            scenario.run(ELECTION * 20);
            assert!(scenario.exists(&session, &scenario.leader), "{silent}, {tenths}");

            scenario.cluster.reset_connection("worker").unwrap();
            scenario.cluster.pause_client("worker", ELECTION * 2).unwrap();
            scenario.run(ELECTION);
            assert!(!scenario.exists(&session, &scenario.leader), "a crash is still noticed");
        }
    }
}

/// LSE-31. Local callers fill the member up to its limit of pending requests.
#[test]
fn an_overloaded_member_records_the_return_of_a_client() {
    let config = |config: Config| default_timers(config).max_pending_requests(64);
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
    let session = scenario.tied_session(&scenario.client("worker", &scenario.leader));
    scenario.cluster.reset_connection("worker").unwrap();
    scenario.cluster.pause_client("worker", ELECTION / 20).unwrap();
    scenario.run(ELECTION / 40);
    for name in &scenario.cluster.names() {
        scenario.cluster.stall_disk(name, ELECTION / 10).unwrap();
    }
    for put in (0..100).map(|_| scenario.store(&scenario.leader).put("k", "")) {
        scenario.cluster.spawn(async {
            let _ = put.await;
        });
    }
    scenario.run(ELECTION);
    assert!(scenario.exists(&session, &scenario.leader));
}

/// LSE-31. To a member that has left a ping unanswered, this crash looks like a move whose goodbye
/// was lost. The member notices the end of the link only with some of the seeds.
#[test]
fn a_member_that_was_silent_reports_no_crash_even_without_a_goodbye() {
    for seed in 0..10 {
        let cluster = with_default_timers(seed).members(1).build().unwrap();
        let store = cluster.connect("worker", Access::all()).wait().unwrap();
        let session = store.session(LONG_TTL).end_on_crash().wait().unwrap();
        cluster.run_for(ELECTION).unwrap();
        // After this response, the client waits for an election timeout before it says goodbye.
        store.put("k", "").wait().unwrap();
        cluster.pause("a", ELECTION * 5).unwrap();
        cluster.run_for(ELECTION * 7 / 10).unwrap();
        cluster.crash_client("worker").unwrap();
        cluster.run_for(ELECTION * 7).unwrap();
        let lease = cluster.store("a").unwrap().time_to_live(session.lease()).wait().unwrap();
        assert!(lease.remaining.is_some(), "seed {seed}");
    }
}

/// LSE-31. The client leaves its paused member, and is paused itself when that member continues.
#[test]
fn a_member_that_was_silent_reports_no_crash() {
    let cluster = with_default_timers(7).members(1).build().unwrap();
    let store = cluster.connect("worker", Access::all()).wait().unwrap();
    let session = store.session(LONG_TTL).end_on_crash().wait().unwrap();
    cluster.run_for(ELECTION).unwrap();
    cluster.pause("a", ELECTION * 5).unwrap();
    cluster.run_for(ELECTION * 2).unwrap();
    cluster.reset_connection("worker").unwrap();
    cluster.pause_client("worker", ELECTION * 5).unwrap();
    cluster.run_for(ELECTION * 6).unwrap();
    assert!(store.time_to_live(session.lease()).wait().unwrap().remaining.is_some());
}

/// LSE-31. The reset discards the pings, so only the member's own clock shows its pause.
#[test]
fn a_reset_that_reaches_a_paused_member_is_no_crash() {
    for tenths in [1, 4, 7, 12] {
        let cluster = with_default_timers(7).members(1).build().unwrap();
        let store = cluster.connect("worker", Access::all()).wait().unwrap();
        let session = store.session(LONG_TTL).end_on_crash().wait().unwrap();
        cluster.run_for(ELECTION).unwrap();
        cluster.pause("a", ELECTION * 3).unwrap();
        cluster.run_for(ELECTION * tenths / 10).unwrap();
        cluster.pause_client("worker", ELECTION * 5).unwrap();
        cluster.reset_connection("worker").unwrap();
        cluster.run_for(ELECTION * 6).unwrap();
        let lease = store.time_to_live(session.lease()).wait().unwrap();
        assert!(lease.remaining.is_some(), "{tenths}");
    }
}

/// LSE-32
#[test]
fn a_session_that_ends_on_a_crash_promises_no_time_and_cannot_be_adopted() {
    let scenario = Scenario::with_default_timers();
    for store in [scenario.store(&scenario.leader), scenario.client("worker", &scenario.leader)] {
        let tied = scenario.tied_session(&store);
        let plain = scenario.wait(store.session(LONG_TTL)).unwrap();
        let guard = scenario.wait(store.lock("l").acquire().session(&tied)).unwrap();
        let before = guard.valid_until();
        scenario.run(ELECTION);
        assert!(guard.valid_until() < plain.valid_until().checked_sub(LONG_TTL / 2).unwrap());
        assert!(before < tied.valid_until() && tied.remaining().is_zero() && !guard.is_lost());

        let adopt = |session: &Session| store.session(LONG_TTL).lease(session.lease());
        assert!(scenario.wait(adopt(&tied)).unwrap_err().is_invalid());
        assert!(scenario.wait(adopt(&plain).end_on_crash()).unwrap_err().is_invalid());
        scenario.run(ELECTION);
        assert!(scenario.exists(&tied, &scenario.leader));
    }
}
