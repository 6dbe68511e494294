//! The command line.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};
use quorate::Config;

use crate::locks::cycles::CycleLoad;
use crate::requests::RequestLoad;
use crate::rest::snapshot_log_bytes;
use crate::single_calls::SingleCall;

const WORKLOADS: &str = "\
Workloads:
  put get-lin get-ser get-under-writes range count txn-cas transact delete load disk
  watch-same watch-distinct watch-same-paced watch-distinct-paced watch-idle
  watch-late cache-read group-join group-join-kept records
  hot-counter hot-counter-burst hot-counter-locked hot-record hot-semaphore
  overload overload-lock overload-rw-lock overload-semaphore
  acquire release next-invoice campaign lock-pass (with --via followers)
  long-delete lease lease-expiry idle-sessions mutex jobs idle-jobs failover
  lock-cycle lock-try lock-write lock-release-write one-lock-write one-lock-release-write
  lock-burst lock-timeouts lock-hand-over semaphore-hand-over election-hand-over
  shard-moves scheduled-runs waiting-schedules slow-jobs uneven-workers
  join member-changes (with --members 3) resize (with --members 1)
  rest soak (not together with others)
  noisy (with --features tcp)
  sick-leader (with --features tcp --members 3 --network processes --via followers)
  with --via clients: put get-lin mutex jobs idle-clients idle-sessions failover soak
    hot-counter to overload-semaphore, and lock-cycle to one-lock-release-write";

/// Measures clusters under load, and prints a line of JSON for each measurement.
#[derive(Clone, Debug, Parser)]
#[command(name = "load", after_help = WORKLOADS, args_override_self = true)]
pub(crate) struct LoadOptions {
    /// The workloads to run. All lists are separated by commas
    #[arg(required = true, value_delimiter = ',')]
    pub(crate) workloads: Vec<String>,
    /// The number of members, including the standbys
    #[arg(long, default_value_t = 1)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) members: usize,
    /// How many of the members are standbys
    #[arg(long, default_value_t = 0)]
    pub(crate) standbys: usize,
    /// How the members are connected. The workloads run with each kind of network in turn
    #[arg(long = "network", value_delimiter = ',', default_value = "local")]
    pub(crate) networks: Vec<NetworkKind>,
    /// The element of `networks` that the current run uses.
    #[arg(skip = NetworkKind::Local)]
    pub(crate) network: NetworkKind,
    /// The round trip that a proxy adds between any two members. Requires sockets
    #[arg(long = "rtt-ms", value_name = "MS", default_value = "0", value_parser = millis)]
    pub(crate) round_trip: Duration,
    /// The minimum duration of a sync of the log
    #[arg(long = "sync-ms", value_name = "MS", default_value = "0", value_parser = millis)]
    pub(crate) sync_time: Duration,
    /// The duration of the Raft leader's syncs in the workload `sick-leader`
    #[arg(long = "sick-sync-ms", value_name = "MS", default_value = "1200", value_parser = millis)]
    pub(crate) sick_sync_time: Duration,
    /// The time for which a hot counter or an overload waits between its read and its write
    #[arg(long = "work-ms", value_name = "MS", default_value = "0", value_parser = millis)]
    pub(crate) work: Duration,
    /// The numbers of concurrent callers [default: depends on the workload]
    #[arg(long, value_delimiter = ',')]
    concurrency: Option<Vec<usize>>,
    /// The numbers of watchers [default: depends on the workload]
    #[arg(long, value_delimiter = ',')]
    watchers: Option<Vec<usize>>,
    /// The numbers of watch sets, each read by one task. With 0, each watcher has its own task
    #[arg(long, value_delimiter = ',', default_value = "0")]
    pub(crate) streams: Vec<usize>,
    /// How the writers of the watch workloads run
    #[arg(long, default_value = "callers")]
    pub(crate) writers: WriterKind,
    /// Puts per second in the paced watch workloads, requests in `overload`, or jobs in
    /// `soak --via clients`
    #[arg(long, default_value_t = 100.0)]
    pub(crate) rate: f64,
    /// The size of each value in bytes
    #[arg(long, default_value_t = 256)]
    pub(crate) value_bytes: usize,
    /// The number of keys that exist before a measurement starts. For soak, the default is 1000000
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(default_value_if("workloads", "soak", "1000000"))]
    pub(crate) keys: u64,
    /// The length of a measurement. The default is 2 for rest, 60 for noisy and idle-jobs, and 1200
    /// for soak
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    #[arg(default_value_ifs([("workloads", "rest", "2"), ("workloads", "soak", "1200")]))]
    #[arg(default_value_ifs([("workloads", "noisy", "60"), ("workloads", "idle-jobs", "60")]))]
    pub(crate) span: Duration,
    /// The length of the warm-up. For rest, the default is 0.3
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    #[arg(default_value_if("workloads", "rest", "0.3"))]
    pub(crate) warm: Duration,
    /// The time between two lines of the workload `soak`
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = seconds)]
    pub(crate) interval: Duration,
    /// How many times to run each measurement
    #[arg(long, default_value_t = 1)]
    pub(crate) repeat: usize,
    /// The number of keys that the workload `load` writes, overwrites, compacts and counts
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) load: u64,
    /// The number of leases that expire together (lease-expiry), or of sessions (idle-sessions)
    #[arg(long, default_value_t = 10_000)]
    pub(crate) leases: u64,
    /// The parts of the workload `jobs`
    #[arg(long, value_delimiter = ',', default_value = "latency,steady,drain")]
    pub(crate) job_loads: Vec<JobLoad>,
    /// The number of workers in the workload `jobs`. Remote ones use the members in turn
    #[arg(long, default_value_t = 1)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) workers: usize,
    /// The number of jobs that the worker drains
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..))]
    pub(crate) backlog: u64,
    /// Lets the work of each job yield once, as work that awaits something does
    #[arg(long)]
    pub(crate) work_yields: bool,
    /// The number of jobs that stay claimed in the workloads `jobs` and `idle-jobs`
    #[arg(long, default_value_t = 0)]
    pub(crate) claimed: u64,
    /// The number of jobs that stay delayed in these workloads
    #[arg(long, default_value_t = 0)]
    pub(crate) delayed: u64,
    /// The number of dead letters in these workloads
    #[arg(long, default_value_t = 0)]
    pub(crate) dead: u64,
    /// The number of jobs that one ordering key holds back in these workloads
    #[arg(long, default_value_t = 0)]
    pub(crate) blocked: u64,
    /// Gives the jobs of each producer in the workload `jobs` an ordering key
    #[arg(long)]
    pub(crate) ordering_keys: bool,
    /// The number of schedules in the workload `idle-jobs`, each of which is due once a day
    #[arg(long, default_value_t = 0)]
    pub(crate) schedules: u64,
    /// The number of leader failures in the workload `failover`
    #[arg(long, default_value_t = 10)]
    pub(crate) failovers: u64,
    /// In `failover`, lets the process fall silent like a lost machine, instead of crashing
    #[arg(long)]
    pub(crate) silent: bool,
    /// The heartbeat interval
    #[arg(long = "heartbeat-ms", value_name = "MS", default_value = "100", value_parser = millis)]
    pub(crate) heartbeat: Duration,
    /// The election timeout
    #[arg(long = "election-ms", value_name = "MS", default_value = "1000", value_parser = millis)]
    pub(crate) election: Duration,
    /// The parent of the data directory. DIR/quorate-load is deleted before and after the run
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub(crate) dir: PathBuf,
    /// How the callers run
    #[arg(long, default_value = "tasks")]
    pub(crate) callers: CallerKind,
    /// The pause of a caller before each operation. Requires --callers threads, or one of acquire,
    /// release, next-invoice, campaign and lock-pass
    #[arg(long = "rest-ms", value_name = "MS", default_value = "0", value_parser = millis)]
    pub(crate) rest: Duration,
    /// The members that the callers use
    #[arg(long, default_value = "leader")]
    pub(crate) via: MemberChoice,
    /// The numbers of connections that the callers share. Requires --via clients
    #[arg(long, value_delimiter = ',', default_value = "3,64")]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) connections: Vec<usize>,
    /// The number of clients in `idle-clients`, and in `idle-sessions` with --via clients
    #[arg(long, default_value_t = 1000)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) idle_clients: usize,
    /// The number of processes that run the clients of `idle-sessions`
    #[arg(long, default_value_t = 1)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) client_processes: usize,
    /// The program of etcd, against which the workloads also run. Requires --via clients
    #[arg(long, requires = "etcd_client")]
    pub(crate) etcd: Option<PathBuf>,
    /// The program that was built from benches/load/etcd-client
    #[arg(long, requires = "etcd")]
    pub(crate) etcd_client: Option<PathBuf>,
    /// Uses no TLS on any port. With --via clients, only for jobs, hot counters and lock cycles
    #[arg(long)]
    pub(crate) without_tls: bool,
    /// The number of log entries between two snapshots [default: the library's default]
    #[arg(long)]
    pub(crate) snapshot_count: Option<u64>,
    /// The budget for the memory of each member [default: none]
    #[arg(long, value_name = "MIB")]
    pub(crate) memory_mib: Option<u32>,
    /// The memory for values [default: the library's default, and 64 for soak]
    #[arg(long, value_name = "MIB", default_value_if("workloads", "soak", "64"))]
    pub(crate) value_memory_mib: Option<u32>,
    /// The quota [default: none]
    #[arg(long, value_name = "MIB")]
    pub(crate) quota_mib: Option<u32>,
    /// The offenders of the workload `noisy` [default: all]
    #[arg(long, value_delimiter = ',')]
    pub(crate) offenders: Option<Vec<Offender>>,
    /// Maps the history files into memory
    #[arg(long)]
    pub(crate) map_history_files: bool,
    /// The parts of the workload `rest` that do not run
    #[arg(long, value_delimiter = ',')]
    pub(crate) skip: Vec<RestPart>,
    /// The number of snapshots whose mean is the `snapshot_share` of the workload `rest`
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rounds: u64,
    /// When the workload `put` compacts the store
    #[arg(long, default_value = "never")]
    pub(crate) compact: Compaction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CallerKind {
    /// Futures on two threads, each with a runtime of its own
    Tasks,
    /// Futures on two threads of one runtime, which steal work from each other
    Tokio,
    /// Like tokio, and the transports of all members use that runtime too. Requires --network tcp
    Shared,
    /// One blocking thread for each caller
    Threads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum JobLoad {
    /// One producer, which rests for 2 ms after each job, and a worker with 8 slots
    Latency,
    /// Producers that each wait for the start of their job, and a worker with as many slots
    Steady,
    /// A backlog, and a worker with 1,024 slots
    Drain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WriterKind {
    /// Always as threads
    Threads,
    /// The same way as the callers
    Callers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MemberChoice {
    /// The Raft leader
    Leader,
    /// One follower that votes
    Follower,
    /// A client of one follower, with --rtt-ms on its link too. Only for single calls, records
    /// and watchers, without TLS
    FollowerClient,
    /// All followers that vote, in turn
    Followers,
    /// One standby
    Standby,
    /// All members, in turn
    All,
    /// All members, through sockets with TLS from another process. Requires the feature tcp
    Clients,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NetworkKind {
    /// Calls in this process
    Local,
    /// Sockets, with TLS by default. Requires the feature tcp
    Tcp,
    /// Like tcp, but each follower has its own process
    Processes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Compaction {
    /// Before each repetition, outside the measured time
    Before,
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestPart {
    /// Gets from memory and from files
    Gets,
    /// Puts during backups
    Backups,
    /// The memory after each key was overwritten
    History,
    /// The bytes of a snapshot and of a catch-up
    Shares,
    /// The directory and the start after large values were overwritten
    Overwrite,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Offender {
    None,
    /// 256 transactions at once, each of which copies 16 values of 900 kB
    Copies,
    /// 4 transactions at once, each with 99 conditions on 100,000 keys
    Conditions,
    /// 10 clients, each with 300 callers that put 900 kB
    Flood,
    /// 6 clients, each with 4 callers that read a prefix of 200 MiB on disk
    Reads,
    /// One name that connects until it is refused, by members that may open 128 files
    Connections,
}

impl LoadOptions {
    /// Checks the constraints that the parser does not check, such as those between options.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        if self.rate.is_nan() || self.rate <= 0.0 {
            return Err("--rate must be greater than 0");
        }
        if self.leases == 0 || self.watchers(&[]).contains(&0) {
            return Err("--leases and --watchers must be greater than 0");
        }
        let needs_followers = |name: &String| {
            matches!(name.as_str(), "failover" | "member-changes" | "resize" | "load")
        };
        if self.workloads.iter().any(|name| name == "sick-leader") {
            let is_arranged = cfg!(feature = "tcp")
                && self.workloads.len() == 1
                && (self.members, self.standbys) == (3, 0)
                && self.networks == [NetworkKind::Processes]
                && self.via == MemberChoice::Followers;
            if !is_arranged {
                return Err("sick-leader runs alone, and requires --features tcp, --members 3, \
                            --network processes and --via followers");
            }
        } else if self.networks.contains(&NetworkKind::Processes) {
            let are_requests = self.workloads.iter().all(|name| RequestLoad::named(name).is_some());
            let is_supported = match self.via {
                MemberChoice::Leader => !self.workloads.iter().any(needs_followers),
                MemberChoice::Follower | MemberChoice::Followers | MemberChoice::All => {
                    are_requests && self.standbys == 0
                }
                MemberChoice::FollowerClient | MemberChoice::Standby | MemberChoice::Clients => {
                    false
                }
            };
            if !is_supported {
                return Err(
                    "--network processes supports only workloads that use the leader, and \
                            hot counters and overloads without standbys",
                );
            }
        }
        let can_use_client = |name: &String| {
            ["records", "watch-same", "watch-distinct"].contains(&name.trim_end_matches("-paced"))
                || SingleCall::named(name).is_some()
        };
        if self.via == MemberChoice::FollowerClient
            && !(cfg!(feature = "tcp") && self.workloads.iter().all(can_use_client))
        {
            return Err(
                "--via follower-client requires --features tcp, and single calls, records \
                        or watchers",
            );
        }
        if !self.work.is_zero() && self.workloads.iter().any(|name| name == "hot-record") {
            return Err("hot-record excludes --work-ms, because an update cannot wait");
        }
        let has_clients = self.via == MemberChoice::Clients;
        if has_clients && !cfg!(feature = "tcp") {
            return Err("--via clients requires --features tcp");
        }
        if has_clients
            && (self.networks != [NetworkKind::Local] || self.callers != CallerKind::Tasks)
        {
            return Err("--via clients has its own network and callers");
        }
        if !has_clients && self.etcd.is_some() {
            return Err("--etcd requires --via clients");
        }
        let needs_tls = |name: &String| {
            name != "jobs" && CycleLoad::named(name).is_none() && RequestLoad::named(name).is_none()
        };
        if has_clients && self.without_tls && self.workloads.iter().any(needs_tls) {
            return Err("--via clients --without-tls supports only jobs, hot counters and cycles");
        }
        if has_clients && [self.claimed, self.delayed, self.dead, self.blocked] != [0; 4] {
            return Err("--via clients supports none of --claimed, --delayed, --dead, --blocked");
        }
        let are_single = self.workloads.iter().all(|name| SingleCall::named(name).is_some());
        if !self.rest.is_zero() && self.callers != CallerKind::Threads && !are_single {
            return Err("--rest-ms requires --callers threads");
        }
        if self.callers == CallerKind::Shared && self.networks != [NetworkKind::Tcp] {
            return Err("--callers shared requires --network tcp");
        }
        let runs = |name: &str| self.workloads.iter().any(|workload| workload == name);
        let has_sockets = has_clients || !self.networks.contains(&NetworkKind::Local);
        if !self.round_trip.is_zero() && !has_sockets {
            return Err("--rtt-ms requires --network tcp or processes, or --via clients");
        }
        // A proxy keeps its port, so a member cannot open again. The program of etcd has no delays,
        // and the other cases have their own disks.
        let has_delays = !self.round_trip.is_zero() || !self.sync_time.is_zero();
        if has_delays
            && (runs("load") || runs("rest") || self.etcd.is_some() || self.map_history_files)
        {
            return Err(
                "--rtt-ms and --sync-ms exclude load, rest, --etcd and --map-history-files",
            );
        }
        if runs("noisy") && !cfg!(feature = "tcp") {
            return Err("noisy requires --features tcp");
        }
        if self.map_history_files && runs("load") {
            return Err("the workload load has its own Vfs, which excludes --map-history-files");
        }
        // One write must be able to fill the log of a round.
        if runs("rest") && self.has(RestPart::Shares) && snapshot_log_bytes(self) > 64 << 20 {
            return Err("1 % of the data needs more than 64 MiB of log: use --skip shares");
        }
        if self.interval.is_zero() {
            return Err("--interval must be greater than 0");
        }
        Ok(())
    }

    /// Returns whether no member runs in this process.
    #[cfg(feature = "tcp")]
    pub(crate) fn has_only_remote_members(&self) -> bool {
        self.via == MemberChoice::Clients
            || (self.network == NetworkKind::Processes && self.via != MemberChoice::Leader)
    }

    /// Returns whether a part of the workload `rest` runs.
    pub(crate) fn has(&self, part: RestPart) -> bool {
        !self.skip.contains(&part)
    }

    /// Adds the options for snapshots, values and the quota to the settings of a member.
    pub(crate) fn with_storage_settings(&self, config: Config) -> Config {
        let quota = self.quota_mib.map_or(u64::MAX, |mib| u64::from(mib) << 20);
        let mut config = config.quota_bytes(quota).map_history_files(self.map_history_files);
        if let Some(count) = self.snapshot_count {
            config = config.snapshot_count(count);
        }
        if let Some(mib) = self.memory_mib {
            config = config.memory_bytes(u64::from(mib) << 20);
        }
        if let Some(mib) = self.value_memory_mib {
            config = config.value_memory_bytes(u64::from(mib) << 20);
        }
        config
    }

    /// Returns how many callers run concurrently, for each measurement.
    pub(crate) fn concurrency(&self, default: &[usize]) -> Vec<usize> {
        self.concurrency.clone().unwrap_or_else(|| default.to_vec())
    }

    /// Returns how many watchers run concurrently, for each measurement.
    pub(crate) fn watchers(&self, default: &[usize]) -> Vec<usize> {
        self.watchers.clone().unwrap_or_else(|| default.to_vec())
    }
}

fn seconds(text: &str) -> Result<Duration, Box<dyn Error + Send + Sync>> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

fn millis(text: &str) -> Result<Duration, Box<dyn Error + Send + Sync>> {
    Ok(seconds(text)? / 1000)
}
