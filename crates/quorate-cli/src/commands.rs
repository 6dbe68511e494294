//! Runs the commands. A command returns false if it finds corruption, an alarm or a difference, or
//! if something that it looks for is missing. The CLI then exits with the code 1.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ArgMatches;
use quorate::admin::Overview;
use quorate::inspect::{
    InspectOptions, Inspector, LockEntry, StateQuery, StateRow, StoredState, StoredStatus,
};
use quorate::{Bytes, Index, KeyRange, Revision};

use crate::cluster::Cluster;
use crate::output::{Output, SearchedKeys};
use crate::{
    arguments, backup, changes, credentials, dashboard, members, queues, rows, unlock, values,
};

/// The names of the command-line arguments that select a data directory or a backup to read.
#[derive(Clone, Copy)]
pub(crate) struct InputNames {
    path: &'static str,
    wal_dir: &'static str,
    aside: &'static str,
}

pub(crate) const INPUT: InputNames =
    InputNames { path: "path", wal_dir: "wal-dir", aside: "aside" };
const OTHER_INPUT: InputNames =
    InputNames { path: "other", wal_dir: "other-wal-dir", aside: "other-aside" };

pub(crate) fn run(name: &str, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let mut hint = values::has_unread_escapes(arguments)
        .then_some("the arguments count as typed: if a table has printed them, add --escaped");
    if let Some(hint) = hint.take_if(|_| !reports_misses(name, arguments)) {
        out.note(hint);
    }
    let is_clean = dispatch(name, arguments, out)?;
    if let Some(items) = listed_items(name, arguments).filter(|_| !out.has_rows && !out.is_json) {
        let limit = match out.searched {
            SearchedKeys::All => "",
            SearchedKeys::Readable => " among the keys that this client may read",
            SearchedKeys::Some => " among the keys that were searched",
        };
        out.note(format_args!("there are no {items}{limit}"));
    }
    let has_missed = !is_clean || (listed_items(name, arguments).is_some() && !out.has_rows);
    if let Some(hint) = hint.filter(|_| has_missed) {
        out.note(hint);
    }
    Ok(is_clean)
}

/// Returns whether a wrong name makes a command return false or list nothing.
///
/// The other commands accept any name, or fail. They print the hint about `--escaped` before they
/// ask for a confirmation, wait or change anything.
fn reports_misses(name: &str, arguments: &ArgMatches) -> bool {
    !arguments.contains_id("node")
        && matches!(
            (name, arguments.subcommand_name()),
            ("keys" | "get" | "history" | "usage" | "delete" | "unlock" | "schedules", _)
                | ("queues", Some("list" | "retry" | "cancel"))
        )
}

/// Returns what a command lists, for the message about an empty list.
fn listed_items(name: &str, arguments: &ArgMatches) -> Option<&'static str> {
    match (name, arguments.subcommand_name()) {
        ("keys" | "usage", _) => Some("such keys"),
        ("locks", _) => Some("held locks, semaphores or elections"),
        ("queues", None | Some("counts")) => Some("queues"),
        ("queues", Some("workers")) => Some("workers"),
        ("queues", Some(_)) => Some("such jobs"),
        ("schedules", None | Some("list")) => Some("schedules"),
        ("groups", _) => Some("groups with members"),
        ("shards", _) => Some("shards"),
        _ => None,
    }
}

fn dispatch(name: &str, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let cluster = || Cluster::new(arguments);
    match name {
        "status" if !arguments.contains_id("path") => return members::status(&cluster()?, out),
        "status" => return status(&open(arguments, INPUT, out)?, out),
        "keys" | "get" | "history" | "locks" | "usage" => return query(name, arguments, out),
        "verify" => return verify(&open(arguments, INPUT, out)?, out),
        "log" => return log(&open(arguments, INPUT, out)?, arguments, out),
        "diff" => {
            let left = load(arguments, INPUT, out)?;
            let right = load(arguments, OTHER_INPUT, out)?;
            let differences = left.diff(&right, range(arguments)?, revision(arguments))?;
            let has_differences =
                out.rows(differences.map(|difference| rows::difference(&difference)));
            return Ok(!has_differences);
        }
        "backup" => backup::run(arguments, out)?,
        "credentials" => credentials::run(arguments, out)?,
        "put" => changes::put(&cluster()?, arguments, out)?,
        "delete" => return changes::delete(&cluster()?, arguments, out),
        "watch" => changes::watch(&cluster()?, arguments, out)?,
        "unlock" => return unlock::run(&cluster()?, arguments, out),
        "revoke" => return changes::revoke(&cluster()?, arguments, out),
        "queues" => return queues::run(&cluster()?, arguments, out),
        "members" => members::members(&cluster()?, arguments, out)?,
        "bootstrap" => members::bootstrap(&cluster()?, arguments, out)?,
        "schedules" => return changes::schedules(&cluster()?, arguments, out),
        "clients" => return members::clients(&cluster()?, out),
        "dashboard" => return dashboard::run(&cluster()?, arguments, out),
        "groups" => {
            let groups = overview(&cluster()?, out)?.groups;
            out.rows(groups.iter().flat_map(rows::group_members));
        }
        "shards" => {
            let sets = overview(&cluster()?, out)?.shards;
            out.rows(sets.iter().flat_map(rows::shards));
        }
        "completions" => {
            let shell: clap_complete::Shell = *arguments.get_one("shell").expect("it is required");
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut arguments::command(), "quorate", &mut script);
            out.write(&script);
        }
        _ => unreachable!("clap accepts no other command"),
    }
    Ok(true)
}

pub(crate) fn overview(cluster: &Cluster, out: &mut Output) -> Result<Overview> {
    let overview = cluster.on_node(out, |_, node| Ok(node.admin.overview()?))?;
    for omitted in &overview.omitted {
        out.note(format_args!("warning: not searched: {omitted}"));
        out.searched = SearchedKeys::Some;
    }
    Ok(overview)
}

/// Runs a query on a directory, a backup or a cluster.
fn query(name: &str, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let key = || values::required(arguments, "key").map(Bytes::from);
    let (query, if_missing) = match name {
        "keys" => (StateQuery::Keys(range(arguments)?, revision(arguments)), None),
        "get" => (StateQuery::Get(key()?, revision(arguments)), Some("the key does not exist")),
        "history" => (StateQuery::History(key()?), Some("the key has no stored version")),
        "locks" => (StateQuery::Locks, None),
        _ => {
            let depth = *arguments.get_one("depth").expect("it has a default");
            (StateQuery::Usage(range(arguments)?, depth), None)
        }
    };
    // Check this conflict by hand, because clap would miss a `--json` that comes before the
    // subcommand.
    let is_raw = name == "get" && arguments.get_flag("raw");
    ensure!(!(is_raw && arguments.get_flag("json")), "--raw cannot be used with --json");

    let mut exists = false;
    let mut is_intact = true;
    let mut print = |out: &mut Output, row| {
        exists = true;
        let mut is_open = true;
        match row {
            StateRow::Version(version) if is_raw => out.write(&version.value),
            StateRow::Version(version) if name == "get" => out.record(rows::version(&version)),
            StateRow::Version(version) => is_open = out.row(rows::version(&version)),
            StateRow::Key(key) => is_open = out.row(rows::key(&key)),
            StateRow::Lock(entry) => is_open = print_lock(out, &entry),
            StateRow::Usage(usage) => is_open = out.row(rows::usage(&usage)),
            StateRow::Lost(error) => {
                is_intact = false;
                out.note(error);
            }
        }
        if is_open { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    if arguments.contains_id("path") {
        load(arguments, INPUT, out)?.query(&query, |row| print(out, row))?;
    } else {
        Cluster::new(arguments)?.query(&query, out, print)?;
    }

    let missing = if_missing.filter(|_| !exists);
    if let Some(text) = missing {
        out.note(text);
    }
    Ok(is_intact && missing.is_none())
}

/// Adds the row of a holder or a waiter. Returns `false` if the output is closed.
pub(crate) fn print_lock(out: &mut Output, entry: &LockEntry) -> bool {
    if out.is_json { out.row(rows::lock(entry)) } else { out.narrow_row(rows::brief_lock(entry)) }
}

fn revision(arguments: &ArgMatches) -> Option<Revision> {
    arguments.get_one("revision").copied().map(Revision::new)
}

fn open(
    arguments: &ArgMatches,
    InputNames { path, wal_dir, aside }: InputNames,
    out: &Output,
) -> Result<Inspector> {
    let is_set = |flag| matches!(arguments.try_get_one::<bool>(flag), Ok(Some(true)));
    let mut options = InspectOptions::new().progress(out.progress()).salvage(is_set("salvage"));
    if let Some(dir) = arguments.get_one::<PathBuf>(wal_dir) {
        options = options.wal_dir(dir);
    }
    if let Some(cluster) = arguments.get_one(aside) {
        options = options.aside(*cluster);
    }
    let path = path_of(arguments, path);
    ensure!(
        path.try_exists().unwrap_or(true),
        "{} does not exist: name a directory or a backup, or leave it out to use the cluster \
         (see --help for ranges of keys)",
        path.display()
    );
    // Reject special files up front, because opening a named pipe would block.
    let is_special =
        path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
    ensure!(!is_special, "{} is neither a directory nor a regular file", path.display());
    Ok(options.open(path)?)
}

pub(crate) fn path_of<'a>(arguments: &'a ArgMatches, name: &str) -> &'a Path {
    arguments.get_one::<PathBuf>(name).expect("it is required")
}

/// Loads the state, and warns of each reason why it may differ from the state of the cluster.
pub(crate) fn load(
    arguments: &ArgMatches,
    names: InputNames,
    out: &mut Output,
) -> Result<StoredState> {
    let state = open(arguments, names, out)?.state()?;
    let status = state.status();
    let path = path_of(arguments, names.path).display();
    for corruption in &status.corruption {
        out.note(format_args!("warning: {corruption}"));
    }
    if let Some(end) = early_end(status) {
        out.note(format_args!("warning: the state of {path} ends at {end}"));
    }
    let directory = status.directory.as_ref();
    if let Some((directory, state)) = directory.zip(status.state.as_ref())
        && state.applied > directory.committed
    {
        let first = directory.committed.get() + 1;
        out.note(format_args!(
            "{path} does not show whether its log entries from {first} on were committed: they are \
             included"
        ));
    }
    if directory.is_some_and(|directory| directory.is_diverged || directory.is_outdated) {
        out.note(format_args!("warning: {path} is marked as diverged or outdated"));
    }
    Ok(state)
}

/// Says where and why a loaded state ends, if it may lack writes that its directory has logged.
pub(crate) fn early_end(status: &StoredStatus) -> Option<String> {
    let directory = status.directory.as_ref()?;
    let applied = status.state.as_ref()?.applied;
    let last = directory.last_index;
    if applied < last {
        Some(format!("log entry {applied} of {last}, because of the corruption"))
    } else if directory.is_log_cut || applied > last {
        Some(format!("log entry {applied}: later entries may be lost"))
    } else {
        None
    }
}

pub(crate) fn range(arguments: &ArgMatches) -> Result<KeyRange> {
    let key = |name| values::bytes(arguments, name);
    Ok(match (key("prefix")?, key("start")?, key("end")?) {
        (Some(prefix), ..) => KeyRange::prefix(prefix),
        (None, Some(start), Some(end)) => (start..end).into(),
        (None, Some(start), None) => (start..).into(),
        (None, None, Some(end)) => (..end).into(),
        (None, None, None) => KeyRange::all(),
    })
}

fn status(inspector: &Inspector, out: &mut Output) -> Result<bool> {
    let status = inspector.status()?;
    out.record(rows::status(&status));
    if status.directory.is_some() {
        out.note("`status` does not read all files: `verify` checks them");
    }
    Ok(status.corruption.is_empty())
}

fn verify(inspector: &Inspector, out: &mut Output) -> Result<bool> {
    let mut places = 0_u64;
    let unlisted = inspector.verify(|corruption| {
        places += 1;
        out.row(rows::corruption(&corruption));
    })?;
    for path in unlisted {
        out.note(format_args!("not checked: no readable snapshot lists {}", path.display()));
    }
    out.note(format_args!("corrupt places: {places}"));
    Ok(places == 0)
}

fn log(inspector: &Inspector, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let index = |name, default| Index::new(arguments.get_one(name).copied().unwrap_or(default));
    let corruption = inspector.log(index("from", 0)..=index("to", u64::MAX), |entry| {
        if out.row(rows::entry(&entry)) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    for place in &corruption {
        out.note(place);
    }
    Ok(corruption.is_empty())
}
