//! Compares the puts on the followers of a Raft leader with a slow disk, and of a killed one.
//!
//! ```text
//! cargo run --release -p quorate-load --features tcp -- sick-leader --members 3 \
//!   --network processes --via followers --rtt-ms 2 --sync-ms 1 --seconds 60
//! ```
//!
//! Each member has its own process, and each follower has `--concurrency` threads that put in a
//! closed loop. After the warm-up, the Raft leader's syncs take `--sick-sync-ms`. The measurement
//! begins 15 s later, and counts the puts that end within `--seconds`. A second cluster does the
//! same for the `dead_` fields, but its Raft leader is killed. `ratio` compares the two rates.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use quorate::{Node, Store};

use crate::BoxResult;
use crate::args::LoadOptions;
use crate::cluster::{MemberNetwork, empty_cluster_dir};
use crate::log_time::{LogCallRecorder, RecordingDisk};
use crate::machine;
use crate::processes::{MemberProcess, open_member, own_command};
use crate::report::ResultRecord;
use crate::tcp::SocketNetwork;

pub(crate) const WORKLOAD: &str = "sick-leader";

/// The workload name that makes this program run as the process of a member with callers.
pub(crate) const MEMBER_WORKLOAD: &str = "sick-leader-member";

/// The time that the cluster has to adapt, before the measurement begins.
const GRACE: Duration = Duration::from_secs(15);
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests to the process of a member. Each is a line of its input.
const IS_LEADER: &str = "is-leader";
const SLOW_DOWN: &str = "slow-down";
const PUT: &str = "put";

#[derive(Clone, Copy)]
enum LeaderFault {
    SlowSyncs,
    Kill,
}

/// The puts that have ended during a measurement.
#[derive(Clone, Copy, Default)]
struct PutTally {
    succeeded: u64,
    failed: u64,
    slowest: Duration,
}

impl PutTally {
    fn add(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        self.slowest = self.slowest.max(other.slowest);
    }

    fn add_to_record(self, record: &mut ResultRecord, prefix: &str, span: Duration) {
        record.set(&format!("{prefix}ops"), self.succeeded);
        record.set(&format!("{prefix}ops_per_s"), self.succeeded as f64 / span.as_secs_f64());
        record.set(&format!("{prefix}errors"), self.failed);
        record.set(&format!("{prefix}max_us"), self.slowest.as_secs_f64() * 1e6);
    }
}

pub(crate) fn measure(options: &LoadOptions) -> BoxResult<()> {
    for concurrency in options.concurrency(&[1]) {
        for _ in 0..options.repeat {
            let mut record = ResultRecord::new();
            record.set("load1", machine::load1());
            let sick = measure_once(options, concurrency, LeaderFault::SlowSyncs)?;
            let dead = measure_once(options, concurrency, LeaderFault::Kill)?;
            record.set("peer", "quorate");
            record.set("workload", WORKLOAD);
            record.set("members", options.members);
            record.set("concurrency", concurrency);
            record.set("value_bytes", options.value_bytes);
            record.set("sick_sync_ms", options.sick_sync_time.as_secs_f64() * 1e3);
            record.seconds("secs", options.span);
            record.set_network(options);
            sick.add_to_record(&mut record, "", options.span);
            dead.add_to_record(&mut record, "dead_", options.span);
            record.set("ratio", sick.succeeded as f64 / dead.succeeded as f64);
            record.print();
        }
    }
    Ok(())
}

fn measure_once(
    options: &LoadOptions,
    concurrency: usize,
    fault: LeaderFault,
) -> BoxResult<PutTally> {
    let dir = empty_cluster_dir(options)?;
    let network = SocketNetwork::new(options, None);
    let mut followers = start_members(options, &network, concurrency)?;
    let leader = take_leader(&mut followers)?;
    for follower in &followers {
        follower.send(PUT)?;
    }
    thread::sleep(options.warm);
    let leader = match fault {
        LeaderFault::SlowSyncs => {
            leader.send(SLOW_DOWN)?;
            Some(leader)
        }
        LeaderFault::Kill => {
            drop(leader);
            None
        }
    };

    let mut total = PutTally::default();
    for follower in &mut followers {
        let (succeeded, failed, slowest) = serde_json::from_str(&follower.receive()?)?;
        total.add(PutTally { succeeded, failed, slowest });
    }
    drop((leader, followers));
    fs::remove_dir_all(dir)?;
    Ok(total)
}

fn start_members(
    options: &LoadOptions,
    network: &SocketNetwork,
    concurrency: usize,
) -> BoxResult<Vec<MemberProcess>> {
    let names: Vec<String> = (0..options.members).map(|at| format!("m{at}")).collect();
    let initial_members: Vec<_> = names.iter().cloned().zip(network.addresses(&names)?).collect();
    let start = |name: &String| {
        let mut command = own_command(options, MEMBER_WORKLOAD)?;
        command
            .args(["--sick-sync-ms", &(options.sick_sync_time.as_secs_f64() * 1e3).to_string()])
            .args(["--warm", &options.warm.as_secs_f64().to_string()])
            .args(["--seconds", &options.span.as_secs_f64().to_string()])
            .args(["--value-bytes", &options.value_bytes.to_string()])
            .args(["--concurrency", &concurrency.to_string()]);
        MemberProcess::start(command, name, &initial_members, network.tls_dir())
    };
    names.iter().map(start).collect()
}

/// Waits until all members are ready, and removes the Raft leader from the list.
fn take_leader(members: &mut Vec<MemberProcess>) -> BoxResult<MemberProcess> {
    let mut leader = None;
    for (index, member) in members.iter_mut().enumerate() {
        member.send(IS_LEADER)?;
        if member.receive()?.parse()? {
            leader = Some(index);
        }
    }
    Ok(members.remove(leader.ok_or("no member leads")?))
}

/// Runs a member, and serves the requests of the parent process until the input ends.
pub(crate) fn run_member(options: &LoadOptions) -> BoxResult<()> {
    let disk = RecordingDisk::new(LogCallRecorder::default(), options.sync_time);
    let node = open_member(options, |config| config.vfs(Arc::new(disk.clone())))?;
    for request in io::stdin().lines() {
        match request?.as_str() {
            IS_LEADER => {
                node.wait_ready(READY_TIMEOUT).wait()?;
                println!("{}", node.status().raft.leader == Some(node.id()));
            }
            SLOW_DOWN => *disk.sync_time.lock() = options.sick_sync_time,
            PUT => {
                let PutTally { succeeded, failed, slowest } = run_callers(options, &node);
                println!("{}", serde_json::to_string(&(succeeded, failed, slowest))?);
            }
            other => return Err(format!("unknown request {other:?}").into()),
        }
    }
    Ok(())
}

fn run_callers(options: &LoadOptions, node: &Node) -> PutTally {
    let start = Instant::now() + options.warm + GRACE;
    let concurrency = options.concurrency(&[1])[0];
    thread::scope(|scope| {
        let spawn = |number| {
            let key = format!("{}/{number}", node.id());
            let store = node.store();
            scope.spawn(move || put_repeatedly(options, &store, start, &key))
        };
        let callers: Vec<_> = (0..concurrency).map(spawn).collect();
        let mut total = PutTally::default();
        for caller in callers {
            total.add(caller.join().expect("a caller does not panic"));
        }
        total
    })
}

/// Puts until the measurement ends, and counts the puts that end after `start`.
fn put_repeatedly(options: &LoadOptions, store: &Store, start: Instant, key: &str) -> PutTally {
    let end = start + options.span;
    let mut tally = PutTally::default();
    while Instant::now() < end {
        let begun = Instant::now();
        let is_ok = store.put(key.to_owned(), vec![7; options.value_bytes]).wait().is_ok();
        let ended = Instant::now();
        if (start..end).contains(&ended) {
            let slowest = ended - begun;
            tally.add(PutTally { succeeded: is_ok.into(), failed: (!is_ok).into(), slowest });
        }
    }
    tally
}
