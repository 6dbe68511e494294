//! Checks with real processes that a recovery does no harm: a catch-up and a crowd of clients stay
//! within the memory limit, and a short overload ends.
//!
//! The tests need a release build. The kernel reports the peak of each member's resident memory.

mod link;
mod member;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use parking_lot::{Mutex, MutexGuard};
use quorate::KeyRange;
use quorate_tcp::internals::{ProcessCluster, TestAuthority, reserve_address};

use self::link::ShapedLink;
use self::member::{REPLY_MARK, SETTINGS_VARIABLE};

/// Longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);

const NAMES: [&str; 3] = ["a", "b", "c"];

/// The limit of a container, and the budget that a `Replica` derives from it.
const LIMIT_MIB: u64 = 128;
const BUDGET: Option<u64> = Some((LIMIT_MIB << 20) / 3);

/// The lowest write rate of a cluster in bytes per second. Without it, slower writes would only
/// lighten the load of a join. A core of 2 GHz reaches 15 to 27 MB/s.
const MIN_FILL_RATE: u64 = 6_000_000;

/// Each test holds this lock, because its load would disturb the others.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

/// CFG-60
#[test]
#[ignore = "it is long, and needs a release build"]
fn a_join_over_a_slow_link_stays_within_the_limit() {
    let peak = join_under_load(BUDGET, 200, 3, 100);
    assert!(peak < 91, "a member took {peak} MiB (limit 91)");
}

/// CFG-60
#[test]
#[ignore = "it is long, and needs a release build"]
fn a_join_under_heavy_writes_stays_within_the_limit() {
    let peak = join_under_load(BUDGET, 600, 13, 10_000);
    assert!(peak < LIMIT_MIB, "a member took {peak} MiB (limit {LIMIT_MIB})");
}

#[test]
#[ignore = "it is long, and needs a release build"]
fn a_member_without_a_budget_joins_under_writes() {
    join_under_load(None, 200, 3, 400);
}

/// Lets a follower return with an empty disk. Returns the highest memory of any member in MiB.
///
/// A member catches up only if it is twice as fast as the writes (CFG-60). So a slow machine gets
/// less than `mb_per_second`: half the rate at which it has filled the store.
fn join_under_load(budget: Option<u64>, data_mb: u64, mb_per_second: u64, megabits: u64) -> u64 {
    let mut cluster = ShapedCluster::bootstrap(budget);
    let [leader, joiner, _] = cluster.leader_first();
    let fill_start = Instant::now();
    cluster.ask(leader, &format!("fill {}", data_mb * 1_000_000));
    let fill_ms = u64::try_from(fill_start.elapsed().as_millis()).unwrap();
    let fill_rate = data_mb * 1_000_000 * 1000 / fill_ms;
    assert!(fill_rate >= MIN_FILL_RATE, "filled at {fill_rate} bytes/s, below {MIN_FILL_RATE}");
    let write_rate = (mb_per_second * 1_000_000).min(fill_rate / 2);
    println!("{data_mb} MB: filled at {fill_rate} bytes/s, writing {write_rate} bytes/s");

    cluster.processes.kill(joiner);
    cluster.processes.wipe(joiner);
    cluster.ports[joiner].link.limit(megabits);
    cluster.ask(leader, &format!("write {write_rate}"));

    let start = Instant::now();
    cluster.processes.restart(joiner);
    cluster.ask(joiner, "catch-up");
    let duration = start.elapsed();
    let snapshots = cluster.processes.process(joiner).count_lines("installed a snapshot");
    let peaks = cluster.leader_first().map(|name| cluster.peak_mib(name));
    println!("{data_mb} MB: joined in {duration:.1?} with {snapshots} snapshots, {peaks:?} MiB");
    peaks.into_iter().max().unwrap()
}

/// CFG-63
#[test]
#[ignore = "it is long, and needs a release build"]
fn many_clients_open_their_caches_within_the_limit() {
    let mut cluster = ShapedCluster::bootstrap(BUDGET);
    cluster.ask("a", "fill 8000000");
    let connect = |_| {
        let tls = cluster.clients.read("client", &cluster.members);
        let seeds = [&cluster.ports["a"].for_clients];
        quorate_tcp::connect(seeds, tls).timeout(TIMEOUT).wait().unwrap()
    };
    let clients = Vec::from_iter((0..150).map(connect));

    let start = Instant::now();
    thread::scope(|scope| {
        for client in &clients {
            scope.spawn(|| {
                let cache = client.cache(KeyRange::prefix("data/")).wait().unwrap();
                assert_eq!(cache.len().unwrap(), 2_000);
            });
        }
    });
    let peak = cluster.peak_mib("a");
    println!("150 caches: opened in {:.1?}, {peak} MiB", start.elapsed());
    assert!(peak < LIMIT_MIB);
}

/// LIN-40
#[test]
#[ignore = "it is long, and needs a release build"]
fn writes_through_a_follower_recover_from_a_short_overload() {
    let mut cluster = ShapedCluster::bootstrap(None);
    let [leader, follower, _] = cluster.leader_first();
    cluster.ask(follower, "write 1250000");
    let mut slowest_ms = |megabits, seconds| {
        for name in [leader, follower] {
            cluster.ports[name].link.limit(megabits);
        }
        let next_second = |_| {
            thread::park_timeout(Duration::from_secs(1));
            cluster.ask(follower, "slowest")
        };
        Vec::from_iter((0..seconds).map(next_second))
    };
    let before = slowest_ms(20, 3);
    let during = slowest_ms(2, 2);
    let after = slowest_ms(20, 10);
    println!("the slowest write of each second, in ms: {before:?}, {during:?}, {after:?}");
    // A single slow sync of the disk must not fail the test.
    assert!(after[7..].iter().any(|latency| *latency < 200));
}

/// Three members, each of which receives through a [`ShapedLink`].
struct ShapedCluster {
    processes: ProcessCluster,
    ports: BTreeMap<&'static str, MemberPorts>,
    members: TestAuthority,
    clients: TestAuthority,
    _exclusive: MutexGuard<'static, ()>,
}

struct MemberPorts {
    link: ShapedLink,
    for_members: String,
    for_clients: String,
}

impl ShapedCluster {
    fn bootstrap(budget: Option<u64>) -> Self {
        let reserve = |name| {
            let for_members = reserve_address();
            let link = ShapedLink::to(for_members.clone());
            (name, MemberPorts { link, for_members, for_clients: reserve_address() })
        };
        let mut cluster = Self {
            _exclusive: EXCLUSIVE.lock(),
            processes: ProcessCluster::new(),
            ports: NAMES.map(reserve).into(),
            members: TestAuthority::new(),
            clients: TestAuthority::new(),
        };
        cluster.clients.issue("client", 2090);
        for name in NAMES {
            cluster.start(name, budget);
        }
        for name in NAMES {
            cluster.ask(name, "ready");
        }
        cluster
    }

    fn start(&mut self, name: &str, budget: Option<u64>) {
        self.members.issue(name, 2090);
        let ports = &self.ports[name];
        let settings = [
            name.to_owned(),
            budget.map_or_default(|bytes| bytes.to_string()),
            ports.link.address.clone(),
            ports.for_members.clone(),
            ports.for_clients.clone(),
            NAMES.map(|name| self.ports[name].link.address.as_str()).join(","),
            self.members.dir().display().to_string(),
            self.clients.dir().display().to_string(),
        ];
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["recovery::member::run", "--exact", "--ignored", "--nocapture"]);
        command.env(SETTINGS_VARIABLE, settings.join("\n"));
        self.processes.start(name, command);
    }

    fn ask(&mut self, name: &str, request: &str) -> u64 {
        self.processes.process(name).send_line(request);
        loop {
            let output = self.processes.next_output(TIMEOUT).expect("a member does not reply");
            if let Some((_, reply)) = output.line.unwrap_or_default().split_once(REPLY_MARK) {
                return reply.parse().unwrap();
            }
        }
    }

    fn leader_first(&mut self) -> [&'static str; 3] {
        let mut names = NAMES;
        names.sort_by_cached_key(|name| self.ask(name, "leads") == 0);
        names
    }

    fn peak_mib(&mut self, name: &str) -> u64 {
        let id = self.processes.process(name).id();
        let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap();
        let (_, rest) = status.split_once("VmHWM:").unwrap();
        rest.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    }
}
