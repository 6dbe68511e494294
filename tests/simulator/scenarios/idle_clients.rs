//! Scenarios with many clients that only keep their sessions.

use std::time::Duration;

use super::Scenario;
use quorate::internals::is_full_effort;
use quorate::{Access, Config, Session};
use quorate_sim::{Builder, Seed};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(10);

impl Scenario {
    /// Connects clients one after another, over about three seconds. Each one opens a session.
    fn idle_clients(&self, count: u32) -> Vec<Session> {
        let mut sessions = Vec::new();
        for _ in 0..count {
            let store = self.wait(self.cluster.connect("idle", Access::all())).unwrap();
            sessions.push(self.wait(store.session(TTL)).unwrap());
            self.run(TTL / 3 / count);
        }
        sessions
    }

    /// Sets how far the wall clock of each client and member is ahead, by its position.
    fn set_wall_clocks(&self, lead: impl Fn(u64) -> Duration) {
        let mut world = self.cluster.shared.world.lock();
        for position in world.clients.running() {
            world.clients.get_mut(position).unwrap().clock.wall_lead = lead(position as u64);
        }
        for (position, node) in (0..).zip(world.machines.iter_mut()) {
            node.clock.wall_lead = lead(position);
        }
    }

    fn leader_syncs(&self) -> u64 {
        let position = self.cluster.position(&self.leader).unwrap();
        self.cluster.shared.world.lock().machines.running(position).unwrap().log.stats().syncs
    }

    fn millis_into_second(&self) -> u32 {
        self.cluster.clock().now().subsec_millis()
    }
}

/// Checks that each renewal was requested in time, and has succeeded without a retry.
fn assert_renewed_in_time(sessions: &[Session]) {
    let least = sessions.iter().map(Session::remaining).min().unwrap();
    assert!(least > TTL * 2 / 3 - MS * 20, "{least:?}");
}

/// LSE-39: With a commit for each renewal, 100 sessions would cause 30 syncs a second.
#[test]
fn the_renewals_of_idle_clients_share_syncs() {
    let scenario = Scenario::new();
    let sessions = scenario.idle_clients(100);
    let before = scenario.leader_syncs();
    scenario.run(SECOND * 6);
    let syncs = scenario.leader_syncs() - before;
    assert!(syncs <= 6 * 30 / 4, "{syncs}");
    assert_renewed_in_time(&sessions);
}

/// SEL-26: The pings cause most events of this simulation.
#[test]
fn idle_clients_ping_together() {
    let scenario = Scenario::new();
    let _sessions = scenario.idle_clients(100);
    scenario.run(SECOND);
    let mut times = Vec::new();
    let ran = scenario.cluster.run_until(SECOND * 2, |_| {
        times.push(scenario.millis_into_second());
        false
    });
    ran.unwrap();
    let on_half_second = times.iter().filter(|millis| (500..510).contains(*millis)).count();
    assert!(on_half_second > times.len() / 5, "{on_half_second} of {}", times.len());
}

/// LSE-39, LSE-40
#[test]
fn jumping_wall_clocks_delay_no_renewal_and_all_agents_meet_again() {
    let scenario = Scenario::new();
    let mut sessions = scenario.idle_clients(7);
    for name in scenario.cluster.names() {
        sessions.push(scenario.wait(scenario.store(&name).session(TTL)).unwrap());
    }

    let before = scenario.applied_entries();
    for round in 1..=3_000_u64 {
        let scattered = |position: u64| (round + position).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        scenario.set_wall_clocks(|position| Duration::from_nanos(scattered(position)));
        scenario.run(MS * 10);
        assert_renewed_in_time(&sessions);
    }
    // Each renewal has its tick, and comes at most a second early: up to 13 times in 30 s.
    let entries = scenario.applied_entries() - before;
    assert!(entries <= 10 * 2 * 13, "{entries}");

    scenario.set_wall_clocks(|_| MS * 270);
    scenario.run(TTL / 2);
    for _ in 0..400 {
        let before = scenario.applied_entries();
        scenario.run(MS * 10);
        let millis = scenario.millis_into_second();
        assert!(scenario.applied_entries() == before || (730..750).contains(&millis), "{millis}");
    }
}

/// SEL-11, LSE-39: The members have room for one request of each client.
#[test]
fn a_burst_of_renewals_displaces_no_request() {
    let clients: u16 = if is_full_effort() { 2_000 } else { 200 };
    let limited = move |config: Config| config.max_pending_requests(clients.into());
    let scenario = Scenario::of(Builder::new(Seed::new(7)).config(limited));
    let sessions = scenario.idle_clients(clients.into());
    let client = scenario.client("busy", &scenario.others[0]);
    let member = scenario.store(&scenario.others[1]);
    let clock = scenario.cluster.clock();
    for _ in 0..3 {
        scenario.run(MS * (1_995 - scenario.millis_into_second()));
        for delay in 0..4 {
            for store in [client.clone(), member.clone()] {
                let clock = clock.clone();
                scenario.cluster.spawn(async move {
                    clock.sleep(MS * delay / 4).await;
                    for _ in 0..15 {
                        store.put("k", "1").timeout(MS * 20).await.unwrap();
                    }
                });
            }
        }
        scenario.run(MS * 100);
        assert_eq!(scenario.cluster.tasks(), 0);
        let least = sessions.iter().map(Session::remaining).min().unwrap();
        assert!(least > TTL - SECOND * 3, "a renewal has failed: {least:?}");
    }
}
