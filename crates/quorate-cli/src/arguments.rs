//! The commands and their arguments.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, Resettable, TypedValueParser};
use clap::{Arg, ArgAction, ArgGroup, Command, value_parser};
use clap_complete::Shell;
use quorate::config_text::{check_path, parse_duration, parse_number};
use quorate::{ClusterId, LeaseId};

const TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(86_400);

const NOTES: &str = "PATH is the data directory of a stopped member, or a backup file. No command \
changes it.\nWithout PATH, a command uses the cluster at --endpoints, or else the replica in \
./.quorate.\n\
To pass on a key or a name that a table prints with a backslash, add --escaped.\n\n\
Exit code: 0 for success; 1 for corruption, an alarm, a \
difference or something missing; 3 if the\nclient lacks a right; 4 if the cluster is unavailable; \
5 if a change may have taken effect;\n2 for other errors.";

pub(crate) fn command() -> Command {
    let shell = Arg::new("shell").required(true).value_parser(value_parser!(Shell));
    Command::new("quorate")
        .version(env!("CARGO_PKG_VERSION"))
        .about("Shows and manages a cluster of quorate, and inspects stopped members and backups")
        .after_help(NOTES)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(flag("json", "Prints one JSON object on each line").global(true))
        .arg(flag("yes", "Does not ask before it destroys something").short('y').global(true))
        .arg(flag("escaped", r"Reads \xNN in arguments as a byte, and \\ as \").global(true))
        .args(cluster_options().map(|arg| arg.global(true).help_heading("Cluster")))
        .subcommands(reading_commands())
        .subcommands(cluster_commands())
        .subcommands(file_commands())
        .subcommand(credentials())
        .subcommand(Command::new("completions").about("Prints completions for a shell").arg(shell))
}

fn cluster_options() -> [Arg; 8] {
    let file = |name, help| option(name, "FILE", help).value_parser(value_parser!(PathBuf));
    [
        option("endpoints", "HOST:PORT,..", "The members' ports for clients")
            .value_delimiter(',')
            .env("QUORATE_ENDPOINTS"),
        file("credentials", "The file of this client, such as operator.pem")
            .env("QUORATE_CREDENTIALS"),
        file("tls-ca", "The certificate of the members' authority").env("QUORATE_TLS_CA"),
        file("tls-cert", "The certificate of this client").env("QUORATE_TLS_CERT"),
        file("tls-key", "The key of this client").env("QUORATE_TLS_KEY"),
        flag("no-tls", "Connects to ports without TLS"),
        option("node", "NAME", "Sends a request that needs no quorum to this node")
            .value_parser(value_parser!(OsString)),
        option("timeout", "DURATION", "How long to wait for the cluster; from 2s to 1d")
            .value_parser(parse_timeout)
            .default_value("10s"),
    ]
}

/// Parses a duration, or a number of seconds.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => Some(parse_duration(text)?),
    };
    timeout.filter(|timeout| TIMEOUTS.contains(timeout)).ok_or("it must be from 2s to 1d".into())
}

/// Returns the commands that read a directory, a backup or a cluster.
fn reading_commands() -> [Command; 7] {
    let depth = option("depth", "N", "The number of slashes in a prefix");
    [
        reads_files("status", "Describes the members, the state and the alarms"),
        reads_state("keys", "Lists the live keys").args(range()).arg(revision()),
        reads_state("get", "Prints a key and its value").args([
            key().required(true),
            revision(),
            flag("raw", "Prints only the value, and all of it"),
        ]),
        reads_state("history", "Lists the versions of a key").arg(key().required(true)),
        reads_state("locks", "Lists the holders and waiters of locks, semaphores and elections"),
        reads_state("usage", "Sums up the sizes of the keys by prefix")
            .args(range())
            .arg(depth.value_parser(parse_number::<usize>).default_value("1")),
        reads_state("backup", "Writes a backup to the new file OUTPUT")
            .arg(path("output", "OUTPUT", "The backup file to create").required(true))
            .mut_arg("output", |output| output.value_parser(path_to_write()))
            .mut_arg("salvage", |salvage| salvage.requires(Resettable::Reset)),
    ]
    .map(|command| {
        let has_second = command.get_positionals().count() > 1;
        command.allow_missing_positional(has_second)
    })
}

fn file_commands() -> [Command; 3] {
    [
        reads_files("verify", "Checks the files and the state of PATH, and lists the faults"),
        reads_files("log", "Lists the entries of the log of PATH")
            .args([number("from", "The first index"), number("to", "The last index")]),
        reads_state("diff", "Lists the keys that differ between PATH and OTHER")
            .arg(path("other", "OTHER", "Another data directory or backup").required(true))
            .args(directory_options("other-wal-dir", "other-aside", "OTHER"))
            .args(range())
            .arg(revision()),
    ]
    .map(|command| command.mut_arg("path", |path| path.required(true).index(1)))
    .map(|command| match command.get_name() {
        "diff" => command.mut_arg("other", |other| other.index(2)),
        _ => command,
    })
}

fn cluster_commands() -> [Command; 13] {
    let value = Arg::new("value").value_name("VALUE").allow_negative_numbers(true);
    // In a script, the standard input can be anything, such as a list that the script is reading.
    let value = value.required_unless_present("stdin").conflicts_with("stdin");
    let keys = || range().map(|arg| arg.conflicts_with("key"));
    let selection = ArgGroup::new("keys").args(["key", "prefix", "start", "end"]).multiple(true);
    let backup = option("from", "FILE", "Uploads this backup, and starts with its data");
    let lease = Arg::new("lease").value_name("LEASE").help("The id, as `locks` prints it");
    [
        Command::new("put")
            .about("Writes a key")
            // An `ArgGroup` would show the alternatives too, but clap prints groups before the key.
            .override_usage("quorate put [OPTIONS] <KEY> <VALUE|--stdin>")
            .args([key().required(true), value.value_parser(value_parser!(OsString))])
            .args([flag("stdin", "Reads the value from the standard input"), allow_empty()]),
        Command::new("delete")
            .about("Deletes a key, or a range of keys")
            .args([key(), allow_empty()])
            .args(keys())
            .group(selection.required(true)),
        Command::new("watch")
            .about("Prints the changes of a key, of a range, or of all keys")
            .args([key(), number("revision", "Begins at this revision")])
            .args(keys()),
        members(),
        Command::new("bootstrap")
            .about("Lets one empty node bootstrap a cluster: once in the life of the cluster")
            .arg(backup.value_parser(value_parser!(PathBuf)))
            .arg(number("above-revision", "Makes all new revisions and fencing tokens exceed N")),
        Command::new("clients").about("Lists the clients that are connected to each endpoint"),
        Command::new("dashboard").about("Prints the secret address of each endpoint's dashboard"),
        Command::new("groups").about("Lists the members of each group, with their values"),
        queues(),
        schedules(),
        Command::new("shards").about("Lists the shards of each worker"),
        unlock(),
        Command::new("revoke")
            .about("Ends a session with all its locks and claims; `unlock` frees only one lock")
            .arg(lease.required(true).value_parser(str::parse::<LeaseId>)),
    ]
}

fn unlock() -> Command {
    let name = Arg::new("name").value_name("NAME").help("The name, as `locks` prints it");
    Command::new("unlock")
        .about("Frees one holder of a lock, a semaphore or an election")
        .after_help("The holder may still be running. Its session and its other locks stay.")
        .arg(name.required(true).value_parser(value_parser!(OsString)))
        .arg(number("token", "Only the holder with this token; required if there are several"))
        .arg(allow_empty())
}

fn credentials() -> Command {
    let about = "Creates the missing files of the members, the operator and the named clients";
    Command::new("credentials").about(about).args([
        Arg::new("names")
            .value_name("NAME")
            .help("The name of a client")
            .num_args(1..)
            .value_parser(quorate_tcp::internals::parse_client_name),
        option("dir", "DIR", "The directory with the files of one cluster")
            .value_parser(path_to_write())
            .default_value("credentials"),
        flag("renew", "Also replaces the files of the names, or without names all files"),
        option("rotate", "STEP", "Runs one of the three steps that replace the authorities")
            .value_parser(value_parser!(crate::credentials::rotation::RotationStep))
            .conflicts_with_all(["names", "renew"]),
        option("days", "N", "How long the new files are valid")
            .value_parser(value_parser!(u32).range(1..=36_500))
            .default_value("365"),
    ])
}

fn members() -> Command {
    let member = Arg::new("member").value_name("MEMBER").help("A name or an id").required(true);
    let member = member.value_parser(value_parser!(OsString));
    let count =
        Arg::new("count").value_name("N").required(true).value_parser(value_parser!(u8).range(1..));
    Command::new("members").about("Lists or changes the members").subcommands([
        Command::new("list").about("Lists the members; the default"),
        Command::new("remove").about("Removes a member").arg(member.clone()),
        Command::new("set-voters").about("Sets the number of voters").arg(count),
        Command::new("transfer")
            .about("Makes a voter the Raft leader until the next election, whatever its priority")
            .arg(member),
    ])
}

fn queues() -> Command {
    let of_queue = |name, about| {
        let queue = Arg::new("queue").value_name("QUEUE").required(true);
        let scope = option("scope", "PREFIX", "The scope of the queue");
        Command::new(name)
            .about(about)
            .args([queue, scope].map(|arg| arg.value_parser(value_parser!(OsString))))
    };
    let changes_queue = |name, about| of_queue(name, about).arg(allow_empty());
    let state = option("state", "STATE", "Only the jobs in this state")
        .value_parser(crate::queues::STATES.map(quorate::queue::JobState::name));
    let of_jobs = |name, about| {
        let ids = Arg::new("ids").value_name("ID").num_args(1..).required_unless_present("all");
        let all = flag("all", "All dead jobs, or all jobs in `--state`").conflicts_with("ids");
        changes_queue(name, about).args([
            ids.value_parser(value_parser!(OsString)),
            all,
            state.clone(),
        ])
    };
    Command::new("queues").about("Shows or changes the queues and their jobs").subcommands([
        Command::new("counts").about("Counts the jobs and workers of each queue; the default"),
        Command::new("workers").about("Lists the workers of each queue"),
        of_queue("list", "Lists the jobs of a queue, with their errors and their clients")
            .arg(state.clone()),
        of_jobs("retry", "Runs dead or delayed jobs now"),
        of_jobs("cancel", "Deletes jobs, also running ones").visible_alias("delete"),
        changes_queue("clear", "Deletes all jobs and outcomes, and frees all ids")
            .arg(flag("outcomes", "Only the outcomes of jobs that have ended")),
        changes_queue("pause", "Stops new claims; running jobs continue"),
        changes_queue("resume", "Allows claims again"),
    ])
}

fn schedules() -> Command {
    let name = Arg::new("name").value_name("NAME").value_parser(value_parser!(OsString));
    let all = flag("all", "All schedules of the scope");
    let scope = option("scope", "PREFIX", "The scope of the schedules")
        .value_parser(value_parser!(OsString));
    Command::new("schedules").about("Lists or resets the schedules").subcommands([
        Command::new("list").about("Lists the schedules; the default"),
        Command::new("reset")
            .about("Moves cursors that are in the future back to the time of this machine")
            .args([name, all, scope, allow_empty()])
            .group(ArgGroup::new("schedules").args(["name", "all"]).required(true)),
    ])
}

fn reads_files(name: &'static str, about: &'static str) -> Command {
    let input = path("path", "PATH", "The data directory of a stopped member, or a backup file");
    let command = Command::new(name).about(about).after_help(NOTES).arg(input);
    command.args(directory_options("wal-dir", "aside", "PATH").map(|arg| arg.requires("path")))
}

fn reads_state(name: &'static str, about: &'static str) -> Command {
    reads_files(name, about).args([
        // Scripts for an emergency pass this flag, and must not fail because of it.
        flag("uncommitted", "Has no effect").hide(true),
        flag("salvage", "Uses what is readable of a corrupt directory").requires("path"),
    ])
}

fn directory_options(wal_dir: &'static str, aside: &'static str, of: &str) -> [Arg; 2] {
    [
        option(wal_dir, "DIR", &format!("The directory of the log [default: {of}/wal]"))
            .value_parser(value_parser!(PathBuf)),
        option(aside, "CLUSTER", &format!("Reads the files *.aside-CLUSTER of {of}"))
            .value_parser(str::parse::<ClusterId>),
    ]
}

fn key() -> Arg {
    Arg::new("key").value_name("KEY").value_parser(value_parser!(OsString))
}

/// Returns the flag whose presence makes a command refuse empty arguments by default.
fn allow_empty() -> Arg {
    flag("allow-empty", "Accepts empty input, which an unset variable would also give")
}

fn revision() -> Arg {
    number("revision", "Reads this revision instead of the newest")
}

fn range() -> [Arg; 3] {
    let key = |name, help| option(name, "KEY", help).value_parser(value_parser!(OsString));
    [
        key("prefix", "Only the keys with this prefix").conflicts_with_all(["start", "end"]),
        key("start", "Only this key and later ones"),
        key("end", "Only the keys before this one"),
    ]
}

fn path(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(value).help(help).value_parser(value_parser!(PathBuf))
}

/// Refuses a mistyped path, at which a command would create files without an error.
fn path_to_write() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| check_path("the path", &path).map(|()| path))
}

fn number(name: &'static str, help: &str) -> Arg {
    option(name, "N", help).value_parser(parse_number::<u64>)
}

fn option(name: &'static str, value: &'static str, help: &str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help.to_owned())
}

fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}
