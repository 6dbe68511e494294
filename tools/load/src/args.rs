//! Parses the command line.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::{BoxError, BoxResult};

pub(crate) const USAGE: &str = "\
usage: cargo run --release -p quorate-load -- WORKLOAD[,WORKLOAD] [OPTIONS]

workloads:
  put get-lin get-ser get-under-writes range count txn-cas delete load disk
  watch-same watch-distinct watch-same-paced watch-distinct-paced watch-idle
  lease lease-expiry idle-sessions mutex failover
  join member-changes (with --members 3) resize (with --members 1)
  rest (not together with others)

options (defaults in parentheses):
  --members N           members: 1, 3, 5 (1)
  --network KIND[,KIND] connections of the members; the workloads run with each kind in turn.
                        local: calls in this process; tcp: sockets with TLS; processes: the same,
                        and each follower has its own process. The last two require the feature
                        tcp (local)
  --concurrency C[,C]   concurrent callers (put: 1,16,64,256,1024; get, delete: 1,16,64,256;
                        txn-cas: 1,16,64; watch-same, watch-distinct: 1,64; watch-idle: 1,64;
                        lease: 1,64; member-changes, resize: 64; load: 16, only one number)
  --value-bytes V       size of a value in bytes (256)
  --keys K              keys that exist before a measurement starts (100000)
  --seconds S           length of a measurement (10)
  --warm S              length of the warm-up in seconds (1)
  --repeat R            repetitions of each measurement (1)
  --watchers N[,N]      watchers (watch-same, watch-distinct: 1,100,1000; watch-idle: 10000)
  --streams N[,N]       watch sets for all watchers of watch-same and watch-distinct, each read by
                        one task; 0: no set, each watcher is read by its own task (0)
  --writers KIND        threads: the writers of the watch workloads are always threads;
                        callers: they are of the same kind as the callers (callers)
  --rate R              puts per second in the paced watch workloads (100)
  --load N              keys that the workload load writes, overwrites, compacts and counts
                        (1000000)
  --leases N            leases that expire together (lease-expiry), or sessions (idle-sessions)
                        (10000)
  --failovers N         failures of a leader (10)
  --heartbeat-ms H      heartbeat interval (100)
  --election-ms E       election timeout (1000)
  --dir D               data directory: D/quorate-load, deleted before and after the run
                        (the system's folder for temporary files)
  --callers KIND        tasks: futures on two threads, each with a simple executor;
                        tokio: futures on two worker threads of tokio;
                        threads: one blocking thread for each caller (tasks)
  --rest-ms MS          pause of a caller before each operation; only with threads (0)
  --via WHICH           members that the callers use: leader, follower, all (leader)
  --snapshot-count N    log entries between two snapshots (the library's default)
  --compact WHEN        before: compact the store before each repetition of put, not measured;
                        never (never)
";

/// How the callers run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerKind {
    Tasks,
    Tokio,
    Threads,
}

/// The members that the callers use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberChoice {
    Leader,
    Follower,
    All,
}

/// How the members are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkKind {
    Local,
    Tcp,
    /// Like `Tcp`, but only the leader runs in this process.
    Processes,
}

#[derive(Clone, Debug)]
pub(crate) struct LoadOptions {
    pub(crate) workloads: Vec<String>,
    pub(crate) members: usize,
    pub(crate) networks: Vec<NetworkKind>,
    /// The one of these that is used now.
    pub(crate) network: NetworkKind,
    concurrency: Option<Vec<usize>>,
    watchers: Option<Vec<usize>>,
    pub(crate) streams: Vec<usize>,
    pub(crate) writer_threads: bool,
    pub(crate) rate: f64,
    pub(crate) value_bytes: usize,
    pub(crate) keys: u64,
    pub(crate) span: Duration,
    pub(crate) warm: Duration,
    pub(crate) repeat: usize,
    pub(crate) load: u64,
    pub(crate) leases: u64,
    pub(crate) failovers: u64,
    pub(crate) heartbeat: Duration,
    pub(crate) election: Duration,
    pub(crate) dir: PathBuf,
    pub(crate) callers: CallerKind,
    pub(crate) rest: Duration,
    pub(crate) via: MemberChoice,
    pub(crate) snapshot_count: Option<u64>,
    pub(crate) compact: bool,
}

impl LoadOptions {
    /// Parses the arguments. Returns `None` if only the usage should be printed.
    pub(crate) fn parse(arguments: impl Iterator<Item = String>) -> BoxResult<Option<Self>> {
        let mut options = Self::default();
        let mut arguments = arguments;
        while let Some(argument) = arguments.next() {
            // `cargo bench` adds this argument.
            if argument == "--bench" {
                continue;
            }
            if matches!(argument.as_str(), "--help" | "-h") {
                return Ok(None);
            }
            match argument.strip_prefix("--") {
                Some(name) => {
                    let value = arguments.next().ok_or(format!("--{name} requires a value"))?;
                    options.set(name, &value)?;
                }
                None => options.workloads.extend(argument.split(',').map(str::to_owned)),
            }
        }
        if options.workloads.is_empty() {
            return Ok(None);
        }
        if options.members == 0 || options.keys == 0 {
            return Err("--members and --keys must be at least 1".into());
        }
        if options.rate.is_nan() || options.rate <= 0.0 {
            return Err("--rate must be greater than 0".into());
        }
        if options.networks.contains(&NetworkKind::Processes) {
            let needs_followers = |name: &String| {
                matches!(name.as_str(), "failover" | "member-changes" | "resize" | "load")
            };
            if options.via != MemberChoice::Leader || options.workloads.iter().any(needs_followers)
            {
                return Err(
                    "--network processes supports only workloads that use the leader".into()
                );
            }
        }
        if !options.rest.is_zero() && options.callers != CallerKind::Threads {
            return Err("--rest-ms requires --callers threads".into());
        }
        Ok(Some(options))
    }

    /// Returns how many callers run concurrently, for each measurement.
    pub(crate) fn concurrency(&self, default: &[usize]) -> Vec<usize> {
        self.concurrency.clone().unwrap_or_else(|| default.to_vec())
    }

    /// Returns how many watchers run concurrently, for each measurement.
    pub(crate) fn watchers(&self, default: &[usize]) -> Vec<usize> {
        self.watchers.clone().unwrap_or_else(|| default.to_vec())
    }

    fn set(&mut self, name: &str, value: &str) -> BoxResult<()> {
        match name {
            "members" => self.members = number(name, value)?,
            "network" => {
                let kind = |value| match value {
                    "local" => Ok(NetworkKind::Local),
                    "tcp" => Ok(NetworkKind::Tcp),
                    "processes" => Ok(NetworkKind::Processes),
                    _ => Err(unknown_value(name, value)),
                };
                self.networks = value.split(',').map(kind).collect::<BoxResult<_>>()?;
            }
            "concurrency" => self.concurrency = Some(numbers(name, value)?),
            "watchers" => self.watchers = Some(numbers(name, value)?),
            "streams" => self.streams = numbers(name, value)?,
            "rate" => self.rate = number(name, value)?,
            "value-bytes" => self.value_bytes = number(name, value)?,
            "keys" => self.keys = number(name, value)?,
            "seconds" => self.span = Duration::try_from_secs_f64(number(name, value)?)?,
            "warm" => self.warm = Duration::try_from_secs_f64(number(name, value)?)?,
            "repeat" => self.repeat = number(name, value)?,
            "load" => self.load = number(name, value)?,
            "snapshot-count" => self.snapshot_count = Some(number(name, value)?),
            "leases" => self.leases = number(name, value)?,
            "failovers" => self.failovers = number(name, value)?,
            "heartbeat-ms" => self.heartbeat = Duration::from_millis(number(name, value)?),
            "election-ms" => self.election = Duration::from_millis(number(name, value)?),
            "dir" => self.dir = value.into(),
            "callers" => {
                self.callers = match value {
                    "tasks" => CallerKind::Tasks,
                    "tokio" => CallerKind::Tokio,
                    "threads" => CallerKind::Threads,
                    _ => return Err(unknown_value(name, value)),
                }
            }
            "rest-ms" => {
                self.rest = Duration::try_from_secs_f64(number::<f64>(name, value)? / 1e3)?;
            }
            "via" => {
                self.via = match value {
                    "leader" => MemberChoice::Leader,
                    "follower" => MemberChoice::Follower,
                    "all" => MemberChoice::All,
                    _ => return Err(unknown_value(name, value)),
                }
            }
            "writers" => {
                self.writer_threads = match value {
                    "threads" => true,
                    "callers" => false,
                    _ => return Err(unknown_value(name, value)),
                }
            }
            "compact" => {
                self.compact = match value {
                    "before" => true,
                    "never" => false,
                    _ => return Err(unknown_value(name, value)),
                }
            }
            _ => return Err(format!("unknown option --{name}").into()),
        }
        Ok(())
    }
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            workloads: Vec::new(),
            members: 1,
            networks: vec![NetworkKind::Local],
            network: NetworkKind::Local,
            concurrency: None,
            watchers: None,
            streams: vec![0],
            writer_threads: false,
            rate: 100.0,
            value_bytes: 256,
            keys: 100_000,
            span: Duration::from_secs(10),
            warm: Duration::from_secs(1),
            repeat: 1,
            load: 1_000_000,
            leases: 10_000,
            failovers: 10,
            heartbeat: Duration::from_millis(100),
            election: Duration::from_secs(1),
            dir: std::env::temp_dir(),
            callers: CallerKind::Tasks,
            rest: Duration::ZERO,
            via: MemberChoice::Leader,
            snapshot_count: None,
            compact: false,
        }
    }
}

fn number<T: FromStr>(name: &str, value: &str) -> BoxResult<T> {
    value.parse().map_err(|_| format!("invalid value of --{name}: {value}").into())
}

fn numbers(name: &str, value: &str) -> BoxResult<Vec<usize>> {
    value.split(',').map(|count| number(name, count)).collect()
}

fn unknown_value(name: &str, value: &str) -> BoxError {
    format!("unknown value of --{name}: {value}").into()
}
