//! The commands and their arguments. The documentation of a variant or a field is its help text.
//!
//! The derive puts the arguments of a type without a `flatten` into a group, which some errors
//! would show as alternatives. `#[group(skip)]` prevents that.

use std::ffi::OsString;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, PossibleValuesParser, Resettable, TypedValueParser};
use clap::{Arg, ArgAction, ArgGroup, Args, Parser, Subcommand, value_parser};
use clap_complete::Shell;
use quorate::config_text::{check_path, parse_duration, parse_number};
use quorate::queue::JobState;
use quorate::{ClusterId, LeaseId, Revision};
use quorate_tcp::internals::parse_client_name;

use crate::credentials::rotation::RotationStep;
use crate::queues::STATES;

const TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(86_400);

/// The ids of the arguments in [`RangeOptions`].
const RANGE_OPTIONS: [&str; 3] = ["prefix", "start", "end"];

const NOTES: &str = "PATH is the data directory of a stopped member, or a backup file. No command \
changes it.\nWithout PATH, a command uses the cluster at --endpoints, or else the replica in \
./.quorate.\n\
To pass on a key or a name that a table prints with a backslash, add --escaped.\n\n\
Exit code: 0 for success; 1 for corruption, an alarm, a \
difference or something missing; 3 if the\nclient lacks a right; 4 if the cluster is unavailable; \
5 if a change may have taken effect;\n6 if --if-revision or --if-absent has prevented a change; \
2 for other errors.";

const PUT_NOTES: &str = "A put detaches the key from its lease, so the key no longer \
expires. With --if-revision, the key\nkeeps its lease.\n\n\
Exit code: 6 if the condition is false, and nothing has changed; 5 if the put may have taken \
effect.";

const UNLOCK_NOTES: &str = "The holder may still be running. Its session and its other locks stay.";

/// Shows and manages a cluster of quorate, and inspects stopped members and backups
#[derive(Parser)]
#[command(name = "quorate", version, after_help = NOTES)]
pub(crate) struct Arguments {
    /// Prints one JSON object on each line
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Does not ask before it destroys something
    #[arg(long, short, global = true)]
    pub(crate) yes: bool,
    #[arg(long, global = true, help = r"Reads \xNN in arguments as a byte, and \\ as \")]
    pub(crate) escaped: bool,
    /// Prints at most N rows of a listing
    #[arg(long, global = true, value_name = "N", value_parser = parse_limit)]
    pub(crate) limit: Option<NonZero<usize>>,
    #[command(flatten, next_help_heading = "Cluster")]
    pub(crate) cluster: ClusterOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct ClusterOptions {
    /// The members' ports for clients
    #[arg(long, global = true, value_name = "HOST:PORT,..", env = "QUORATE_ENDPOINTS")]
    #[arg(value_delimiter = ',', action = ArgAction::Set)]
    pub(crate) endpoints: Vec<String>,
    /// The file of this client, such as operator.pem
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_CREDENTIALS")]
    pub(crate) credentials: Option<PathBuf>,
    /// The certificate of the members' authority
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_TLS_CA")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// The certificate of this client
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_TLS_CERT")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// The key of this client
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_TLS_KEY")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Connects to ports without TLS
    #[arg(long, global = true)]
    pub(crate) no_tls: bool,
    /// Sends a request that needs no quorum to this node
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) node: Option<OsString>,
    /// How long to wait for the cluster; from 2s to 1d
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(default_value = "10s")]
    pub(crate) timeout: Duration,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Describes the members, the state and the alarms
    Status(Source),
    /// Lists the live keys
    Keys {
        #[command(flatten)]
        state: StateSource,
        #[command(flatten)]
        range: RangeOptions,
        #[command(flatten)]
        at: ReadRevision,
    },
    /// Prints a key or a range of keys, with values and revisions
    #[command(allow_missing_positional = true)]
    #[command(override_usage = "quorate get [OPTIONS] [PATH] <KEY|--prefix <KEY>>")]
    // With a range, clap takes PATH for KEY. So `get::run` checks which options need PATH.
    #[command(mut_args(without_requirements))]
    Get(Get),
    /// Lists the versions of a key
    #[command(allow_missing_positional = true)]
    History {
        #[command(flatten)]
        state: StateSource,
        key: OsString,
    },
    /// Lists the holders and waiters of locks, semaphores and elections
    Locks(StateSource),
    /// Sums up the sizes of the keys by prefix
    Usage {
        #[command(flatten)]
        state: StateSource,
        #[command(flatten)]
        range: RangeOptions,
        /// The number of slashes in a prefix
        #[arg(long, value_name = "N", value_parser = parse_number::<usize>, default_value = "1")]
        depth: usize,
    },
    /// Writes a backup to the new file OUTPUT
    #[command(allow_missing_positional = true)]
    // A running member can salvage its state too.
    #[command(mut_arg("salvage", without_requirements))]
    Backup {
        #[command(flatten)]
        state: StateSource,
        /// The backup file to create
        #[arg(value_parser = path_to_write())]
        output: PathBuf,
    },
    /// Writes a key
    // An `ArgGroup` would show the alternatives too, but clap prints groups before the key.
    #[command(override_usage = "quorate put [OPTIONS] <KEY> <VALUE|--stdin>")]
    #[command(after_help = PUT_NOTES)]
    Put(Put),
    /// Deletes a key, or a range of keys
    #[command(group = ArgGroup::new("keys")
        .args(["key", "prefix", "start", "end"]).multiple(true).required(true))]
    Delete(Delete),
    /// Prints the changes of a key, of a range, or of all keys
    Watch {
        /// Begins at this revision
        #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
        revision: Option<u64>,
        #[command(flatten)]
        keys: KeySelection,
    },
    /// Lists or changes the members
    Members {
        #[command(subcommand)]
        command: Option<MembersCommand>,
    },
    /// Lets one empty node bootstrap a cluster: once in the life of the cluster
    Bootstrap(Bootstrap),
    /// Raises the format now, instead of an hour after an upgrade; no rollback is possible then
    RaiseFormat,
    /// Lists the clients that are connected to each endpoint
    Clients,
    /// Prints the secret address of each endpoint's dashboard
    Dashboard,
    /// Lists the members of each group, with their values
    Groups,
    /// Shows or changes the queues and their jobs
    Queues {
        #[command(subcommand)]
        command: Option<QueuesCommand>,
    },
    /// Lists or resets the schedules
    Schedules {
        #[command(subcommand)]
        command: Option<SchedulesCommand>,
    },
    /// Lists the shards of each worker
    Shards,
    /// Frees one holder of a lock, a semaphore or an election
    #[command(after_help = UNLOCK_NOTES)]
    Unlock(Unlock),
    /// Ends a session with all its locks and claims; `unlock` frees only one lock
    #[group(skip)]
    Revoke {
        /// The id, as `locks` prints it
        #[arg(value_parser = str::parse::<LeaseId>)]
        lease: LeaseId,
    },
    /// Checks the files and the state of PATH, and lists the faults
    Verify(Files),
    /// Lists the entries of the log of PATH
    Log {
        #[command(flatten)]
        files: Files,
        /// The first index
        #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
        from: Option<u64>,
        /// The last index
        #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
        to: Option<u64>,
    },
    /// Lists the keys that differ between PATH and OTHER
    Diff(Diff),
    /// Creates the missing files of the members, the operator and the named clients
    Credentials(Credentials),
    /// Prints completions for a shell
    #[group(skip)]
    Completions {
        #[arg(value_name = "shell")]
        shell: Shell,
    },
}

#[derive(Args)]
pub(crate) struct Get {
    #[command(flatten)]
    pub(crate) state: StateSource,
    #[arg(required_unless_present_any = RANGE_OPTIONS)]
    pub(crate) key: Option<OsString>,
    #[command(flatten)]
    pub(crate) range: RangeOptions,
    #[command(flatten)]
    pub(crate) at: ReadRevision,
    /// Prints only the value, and all of it
    #[arg(long, conflicts_with_all = RANGE_OPTIONS)]
    pub(crate) raw: bool,
    /// Writes the value to this new file, and prints the other fields
    #[arg(long, value_name = "FILE", value_parser = path_to_write())]
    #[arg(conflicts_with = "raw", conflicts_with_all = RANGE_OPTIONS)]
    pub(crate) output: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Put {
    pub(crate) key: OsString,
    // In a script, the standard input can be anything, such as a list that the script is reading.
    #[arg(allow_negative_numbers = true)]
    #[arg(required_unless_present = "stdin", conflicts_with = "stdin")]
    pub(crate) value: Option<OsString>,
    /// Reads the value from the standard input
    #[arg(long)]
    pub(crate) stdin: bool,
    /// Writes only if the key's `mod_revision` is still N, and keeps its lease
    #[arg(long, value_name = "N", value_parser = parse_mod_revision)]
    pub(crate) if_revision: Option<Revision>,
    /// Writes only if the key does not exist
    #[arg(long, conflicts_with = "if_revision")]
    pub(crate) if_absent: bool,
    #[command(flatten)]
    pub(crate) empty: AllowEmpty,
}

#[derive(Args)]
pub(crate) struct Delete {
    /// Deletes 2,500 keys at a time, so that other writes continue; this is not atomic
    #[arg(long)]
    pub(crate) in_parts: bool,
    /// Deletes KEY only if its `mod_revision` is still N, and otherwise exits with 6
    #[arg(long, value_name = "N", value_parser = parse_mod_revision)]
    #[arg(conflicts_with = "in_parts", conflicts_with_all = RANGE_OPTIONS)]
    pub(crate) if_revision: Option<Revision>,
    #[command(flatten)]
    pub(crate) empty: AllowEmpty,
    #[command(flatten)]
    pub(crate) keys: KeySelection,
}

#[derive(Subcommand)]
pub(crate) enum MembersCommand {
    /// Lists the members; the default
    List,
    /// Removes a member
    #[group(skip)]
    Remove {
        /// A name or an id
        member: OsString,
    },
    /// Sets the number of voters
    #[group(skip)]
    SetVoters {
        #[arg(value_name = "N", value_parser = value_parser!(u8).range(1..))]
        count: u8,
    },
    /// Makes a voter the Raft leader until the next election, whatever its priority
    #[group(skip)]
    Transfer {
        /// A name or an id
        member: OsString,
    },
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct Bootstrap {
    /// Uploads this backup, and starts with its data
    #[arg(long, value_name = "FILE")]
    pub(crate) from: Option<PathBuf>,
    /// Makes all new revisions and fencing tokens exceed N
    #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
    pub(crate) above_revision: Option<u64>,
}

#[derive(Subcommand)]
pub(crate) enum QueuesCommand {
    /// Counts the jobs and workers of each queue; the default
    Counts,
    /// Lists the workers of each queue
    Workers,
    /// Lists the jobs of a queue, with their errors and their clients
    List {
        #[command(flatten)]
        queue: QueueName,
        /// Only the jobs in this state
        #[arg(long, value_parser = job_state())]
        state: Option<JobState>,
    },
    /// Runs dead or delayed jobs now
    Retry(JobSelection),
    /// Deletes jobs, also running ones
    #[command(visible_alias = "delete")]
    Cancel(JobSelection),
    /// Deletes all jobs and outcomes, and frees all ids
    Clear {
        #[command(flatten)]
        queue: QueueToChange,
        /// Only the outcomes of jobs that have ended
        #[arg(long)]
        outcomes: bool,
    },
    /// Stops new claims; running jobs continue
    Pause(QueueToChange),
    /// Allows claims again
    Resume(QueueToChange),
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct QueueName {
    pub(crate) queue: OsString,
    /// The scope of the queue
    #[arg(long, value_name = "PREFIX")]
    pub(crate) scope: Option<OsString>,
}

#[derive(Args)]
pub(crate) struct QueueToChange {
    #[command(flatten)]
    pub(crate) name: QueueName,
    #[command(flatten)]
    pub(crate) empty: AllowEmpty,
}

#[derive(Args)]
pub(crate) struct JobSelection {
    #[command(flatten)]
    pub(crate) queue: QueueToChange,
    #[arg(value_name = "ID", required_unless_present = "all")]
    pub(crate) ids: Vec<OsString>,
    /// All dead jobs, or all jobs in `--state`
    #[arg(long, conflicts_with = "ids")]
    pub(crate) all: bool,
    /// Only the jobs in this state
    #[arg(long, value_parser = job_state())]
    pub(crate) state: Option<JobState>,
}

#[derive(Subcommand)]
pub(crate) enum SchedulesCommand {
    /// Lists the schedules; the default
    List,
    /// Moves cursors that are in the future back to the time of this machine
    #[command(group = ArgGroup::new("schedules").args(["name", "all"]).required(true))]
    Reset {
        name: Option<OsString>,
        /// All schedules of the scope
        #[arg(long)]
        all: bool,
        /// The scope of the schedules
        #[arg(long, value_name = "PREFIX")]
        scope: Option<OsString>,
        #[command(flatten)]
        empty: AllowEmpty,
    },
}

#[derive(Args)]
pub(crate) struct Unlock {
    /// The name, as `locks` prints it
    pub(crate) name: OsString,
    /// Only the holder with this token; required if there are several
    #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
    pub(crate) token: Option<u64>,
    #[command(flatten)]
    pub(crate) empty: AllowEmpty,
}

#[derive(Args)]
pub(crate) struct Diff {
    #[command(flatten)]
    pub(crate) files: Files,
    #[command(flatten)]
    pub(crate) options: StateOptions,
    /// Another data directory or backup
    pub(crate) other: PathBuf,
    /// The directory of the log [default: OTHER/wal]
    #[arg(long, value_name = "DIR")]
    pub(crate) other_wal_dir: Option<PathBuf>,
    /// Reads the files *.aside-CLUSTER of OTHER
    #[arg(long, value_name = "CLUSTER", value_parser = str::parse::<ClusterId>)]
    pub(crate) other_aside: Option<ClusterId>,
    #[command(flatten)]
    pub(crate) range: RangeOptions,
    #[command(flatten)]
    pub(crate) at: ReadRevision,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct Credentials {
    /// The name of a client
    #[arg(value_name = "NAME", value_parser = parse_client_name)]
    pub(crate) names: Vec<String>,
    /// The directory with the files of one cluster
    #[arg(long, value_parser = path_to_write(), default_value = "credentials")]
    pub(crate) dir: PathBuf,
    /// Also replaces the files of the names, or without names all files
    #[arg(long)]
    pub(crate) renew: bool,
    /// Runs one of the three steps that replace the authorities
    #[arg(long, value_name = "STEP", conflicts_with_all = ["names", "renew"])]
    pub(crate) rotate: Option<RotationStep>,
    /// How long the new files are valid
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=36_500))]
    #[arg(default_value = "365")]
    pub(crate) days: u32,
}

/// A data directory or a backup.
#[derive(Args)]
#[command(after_help = NOTES)]
pub(crate) struct Files {
    /// The data directory of a stopped member, or a backup file
    pub(crate) path: PathBuf,
    #[command(flatten)]
    pub(crate) directory: DirectoryOptions,
}

/// A data directory, a backup, or without a path the cluster.
#[derive(Args)]
#[command(after_help = NOTES)]
pub(crate) struct Source {
    /// The data directory of a stopped member, or a backup file
    pub(crate) path: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) directory: DirectoryOptions,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct DirectoryOptions {
    /// The directory of the log [default: PATH/wal]
    #[arg(long, value_name = "DIR", requires = "path")]
    pub(crate) wal_dir: Option<PathBuf>,
    /// Reads the files *.aside-CLUSTER of PATH
    #[arg(long, value_name = "CLUSTER", value_parser = str::parse::<ClusterId>, requires = "path")]
    pub(crate) aside: Option<ClusterId>,
}

/// The source of a command that reads the state.
#[derive(Args)]
pub(crate) struct StateSource {
    #[command(flatten)]
    pub(crate) source: Source,
    #[command(flatten)]
    pub(crate) options: StateOptions,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct StateOptions {
    /// Uses what is readable of a corrupt directory
    #[arg(long, requires = "path")]
    pub(crate) salvage: bool,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct ReadRevision {
    /// Reads this revision instead of the newest
    #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
    pub(crate) revision: Option<u64>,
}

/// One key, or a range of keys.
#[derive(Args)]
pub(crate) struct KeySelection {
    #[arg(conflicts_with_all = RANGE_OPTIONS)]
    pub(crate) key: Option<OsString>,
    #[command(flatten)]
    pub(crate) range: RangeOptions,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct RangeOptions {
    /// Only the keys with this prefix
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    pub(crate) prefix: Option<OsString>,
    /// Only this key and later ones
    #[arg(long, value_name = "KEY")]
    pub(crate) start: Option<OsString>,
    /// Only the keys before this one
    #[arg(long, value_name = "KEY")]
    pub(crate) end: Option<OsString>,
}

impl RangeOptions {
    pub(crate) fn is_set(&self) -> bool {
        self.prefix.is_some() || self.start.is_some() || self.end.is_some()
    }
}

/// The flag of the commands that refuse empty arguments by default.
#[derive(Args, Clone, Copy)]
#[group(skip)]
pub(crate) struct AllowEmpty {
    /// Accepts empty input, which an unset variable would also give
    #[arg(long)]
    pub(crate) allow_empty: bool,
}

/// Parses a duration, or a number of seconds.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => Some(parse_duration(text)?),
    };
    timeout.filter(|timeout| TIMEOUTS.contains(timeout)).ok_or("it must be from 2s to 1d".into())
}

/// Refuses 0, which means "no rows" in some programs and "all rows" in others.
fn parse_limit(text: &str) -> Result<NonZero<usize>, &'static str> {
    parse_number(text).map_err(|_| "use a whole number from 1 on, or leave it out for all rows")
}

/// Refuses 0, which a script can pass by mistake after a failed read.
fn parse_mod_revision(text: &str) -> Result<Revision, &'static str> {
    match parse_number(text) {
        Ok(0) => Err("no key has the revision 0: to create a key, use `put --if-absent`"),
        Ok(number) => Ok(Revision::new(number)),
        Err(_) => Err("use the key's mod_revision, a whole number that `get` prints"),
    }
}

fn without_requirements(argument: Arg) -> Arg {
    argument.requires(Resettable::Reset)
}

/// Refuses a mistyped path, at which a command would create files without an error.
fn path_to_write() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| check_path("the path", &path).map(|()| path))
}

fn job_state() -> impl TypedValueParser<Value = JobState> {
    PossibleValuesParser::new(STATES.map(JobState::name)).map(|name| {
        STATES.into_iter().find(|state| state.name() == name).expect("clap accepts no other name")
    })
}
