//! Tests of how sessions and leaderships outlive the leader of the cluster.

use std::cell::Cell;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use quorate::election::Leadership;
use quorate::internals::repetitions;
use quorate::{Config, ErrorKind, Op, Revision, Session};
use quorate_sim::{Builder, Cluster, Faults, Seed};

/// The number of sessions at each member. Their renewals are spread over time.
const SESSIONS_PER_MEMBER: u32 = 14;

/// Why the cluster elects another leader.
#[derive(Clone, Copy, Debug)]
enum LeaderLoss {
    Crash,
    PowerLoss,
    Transfer,
    Isolation,
    /// The process of the leader stops for a while.
    Pause,
    SlowDisk,
}

const LEADER_LOSSES: [LeaderLoss; 6] = [
    LeaderLoss::Crash,
    LeaderLoss::PowerLoss,
    LeaderLoss::Transfer,
    LeaderLoss::Isolation,
    LeaderLoss::Pause,
    LeaderLoss::SlowDisk,
];

/// The sessions of a cluster, each with the name of its member.
struct OpenSessions {
    cluster: Cluster,
    sessions: Vec<(String, Session)>,
    ttl: Duration,
}

impl OpenSessions {
    /// Opens sessions with the shortest TTL at each member that has no session.
    fn open_missing_sessions(&mut self) {
        let has_none = |name: &String| self.sessions.iter().all(|(member, _)| member != name);
        let missing: Vec<String> = self.cluster.names().into_iter().filter(has_none).collect();
        for _ in 0..SESSIONS_PER_MEMBER {
            for name in &missing {
                let open = self.cluster.store(name).unwrap().session(Duration::ZERO);
                let session = self.cluster.block_on(open).unwrap().unwrap();
                self.ttl = session.ttl();
                self.sessions.push((name.clone(), session));
            }
            self.cluster.run_for(self.ttl / 3 / SESSIONS_PER_MEMBER).unwrap();
        }
    }

    /// Replaces the leader, and checks that the sessions of the other members survive.
    fn replace_leader(&mut self, loss: LeaderLoss) {
        let Self { cluster, sessions, ttl } = self;
        let leader = cluster.wait_for_leader().unwrap();
        match loss {
            LeaderLoss::Crash => cluster.crash(&leader).unwrap(),
            LeaderLoss::PowerLoss => cluster.cut_power(&leader).unwrap(),
            LeaderLoss::Transfer => {
                let to = cluster.names().into_iter().find(|name| *name != leader).unwrap();
                cluster.block_on(cluster.transfer_leader(&leader, &to).unwrap()).unwrap().unwrap();
            }
            LeaderLoss::Isolation => cluster.isolate(&leader).unwrap(),
            LeaderLoss::Pause => cluster.pause(&leader, *ttl).unwrap(),
            LeaderLoss::SlowDisk => cluster.stall_disk(&leader, *ttl).unwrap(),
        }
        if !matches!(loss, LeaderLoss::Transfer) {
            // The old leader's own sessions end with its process, or cannot be renewed.
            sessions.retain(|(member, _)| *member != leader);
        }

        cluster.run_for(*ttl * 5 / 4).unwrap();
        assert_ne!(cluster.wait_for_leader().unwrap(), leader, "{loss:?}");
        let lost = sessions.iter().filter(|(_, session)| session.is_lost()).count();
        assert_eq!(lost, 0, "lost of {} sessions (TTL {ttl:?}): {loss:?}", sessions.len());

        if matches!(loss, LeaderLoss::Crash | LeaderLoss::PowerLoss) {
            cluster.start(&leader).unwrap();
        }
        cluster.heal();
        cluster.run_for(*ttl / 2).unwrap();
    }
}

fn keep_sessions_through_elections(members: usize, heartbeat_ms: u64, election_ms: u64) {
    let ms = Duration::from_millis;
    let delay = ms(heartbeat_ms) / 200..ms(heartbeat_ms) / 10;
    for seed in 0..repetitions(8) {
        let config = move |config: Config| {
            config.heartbeat_interval(ms(heartbeat_ms)).election_timeout(ms(election_ms))
        };
        let cluster = Builder::new(Seed::new(seed)).members(members).config(config);
        let cluster = cluster.faults(Faults::none().delay(delay.clone())).build().unwrap();
        cluster.wait_for_leader().unwrap();
        let mut open = OpenSessions { cluster, sessions: Vec::new(), ttl: Duration::ZERO };
        for round in 0..repetitions(18_u32).clamp(6, 18) {
            open.open_missing_sessions();
            // Each election begins at a different offset from the last renewals.
            open.cluster.run_for(open.ttl * round / 54).unwrap();
            open.replace_leader(LEADER_LOSSES[round as usize % LEADER_LOSSES.len()]);
        }
    }
}

/// LSE-27
#[test]
fn sessions_with_the_shortest_ttl_outlive_elections() {
    keep_sessions_through_elections(3, 100, 1_000);
}

/// LSE-27
#[test]
fn sessions_outlive_elections_in_a_larger_cluster() {
    keep_sessions_through_elections(5, 100, 1_000);
}

/// LSE-27
#[test]
fn sessions_outlive_elections_with_the_shortest_election_timeout() {
    keep_sessions_through_elections(3, 20, 100);
}

/// Cuts all links for 30 seconds, so that the cluster has no majority.
fn isolate_all(cluster: &Cluster) {
    for name in &cluster.names() {
        cluster.isolate(name).unwrap();
    }
    let clock = cluster.clock();
    let cluster = cluster.clone();
    cluster.clone().spawn(async move {
        clock.sleep(Duration::from_secs(30)).await;
        cluster.heal();
    });
}

/// With the longer TTL, the leader's transactions time out before the leadership is lost.
const TTLS: [Duration; 2] = [Duration::from_secs(4), Duration::from_secs(20)];

/// REC-44
#[test]
fn a_candidate_leads_again_after_30_s_without_a_majority() {
    for ttl in TTLS {
        let cluster = Cluster::new(Seed::new(7)).unwrap();
        cluster.wait_for_leader().unwrap();
        let tokens: Arc<Mutex<Vec<Revision>>> = Arc::default();
        for name in cluster.names() {
            let store = cluster.store(&name).unwrap();
            let clock = cluster.clock();
            let tokens = Arc::clone(&tokens);
            cluster.spawn(async move {
                let work = async |leadership: Leadership| {
                    tokens.lock().push(leadership.token());
                    loop {
                        leadership.store().txn().then(Op::put("leader", name.clone())).await?;
                        clock.sleep(Duration::from_millis(100)).await;
                    }
                };
                let ended: quorate::Result<()> = store.election("e").lead("", work).ttl(ttl).await;
                panic!("{name} has stopped: {ended:?}");
            });
        }
        cluster.run_for(Duration::from_secs(5)).unwrap();
        assert_eq!(tokens.lock().len(), 1);

        isolate_all(&cluster);
        cluster.run_for(Duration::from_secs(30)).unwrap();
        let before = tokens.lock().len();
        assert!(cluster.run_until(ttl * 3, |_| tokens.lock().len() > before).unwrap());
        assert!(tokens.lock().is_sorted_by(|one, next| one < next));
    }
}

/// REC-44
#[test]
fn a_blocking_candidate_leads_again_after_30_s_without_a_majority() {
    for ttl in TTLS {
        let cluster = Cluster::new(Seed::new(7)).unwrap();
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        let terms = Cell::new(0);
        let lead = store.election("e").lead("", async |leadership| {
            terms.set(terms.get() + 1);
            if terms.get() == 1 {
                isolate_all(&cluster);
                while !leadership.is_lost() {
                    leadership.store().txn().then(Op::put("leader", "")).wait()?;
                }
            }
            Ok::<_, quorate::Error>(())
        });
        lead.ttl(ttl).wait().unwrap();
        assert!(terms.get() > 1);
        assert!(cluster.clock().now() > Duration::from_secs(30));
    }
}

/// REC-62: The first run of the work blocks its thread, and the second is only idle.
#[test]
fn only_a_stalled_holder_with_a_stall_timeout_loses_its_role() {
    let secs = Duration::from_secs;
    for (timeout, blocked, is_lost) in [(2, 13, true), (2, 5, false), (60, 30, false)] {
        let cluster = Cluster::new(Seed::new(7)).unwrap();
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        let runs = Cell::new(0);
        let hold = store.lock("l").hold(async |guard| {
            runs.set(runs.get() + 1);
            if runs.get() == 1 {
                assert_eq!(guard.lost().wait_timeout(secs(blocked)), is_lost);
            }
            cluster.clock().sleep(secs(40)).await;
            guard.store().put("k", "").await.map(drop)
        });
        hold.stall_timeout(secs(timeout)).wait().unwrap();
        assert_eq!(runs.get(), 1 + u32::from(is_lost));
    }
}

/// REC-44: A candidate's `lead` call fails when its node is closed or killed.
#[test]
fn a_candidate_ends_with_its_node() {
    let cluster = Cluster::new(Seed::new(7)).unwrap();
    let leader = cluster.wait_for_leader().unwrap();
    let store = cluster.store(&leader).unwrap();
    let ended: Arc<Mutex<Option<quorate::Result<()>>>> = Arc::default();
    let slot = Arc::clone(&ended);
    cluster.spawn(async move {
        let result = store.election("e").lead("", async |_| pending().await).await;
        *slot.lock() = Some(result);
    });
    cluster.run_for(Duration::from_secs(1)).unwrap();
    cluster.crash(&leader).unwrap();
    cluster.run_for(Duration::from_secs(1)).unwrap();
    assert_eq!(ended.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Closed);
}
