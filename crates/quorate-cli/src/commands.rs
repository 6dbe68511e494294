//! Runs the commands. A command returns false if it finds corruption, an alarm or a difference, or
//! if something that it looks for is missing. The CLI then exits with the code 1.

use std::ops::{ControlFlow, RangeInclusive};
use std::path::Path;

use anyhow::{Result, ensure};
use clap::CommandFactory;
use quorate::admin::{Overview, OverviewList};
use quorate::inspect::{
    InspectOptions, Inspector, LockEntry, StateQuery, StateRow, StoredState, StoredStatus,
};
use quorate::{Index, Revision};

use crate::arguments::{
    Arguments, Command, Diff, DirectoryOptions, Files, Put, QueuesCommand, ReadRevision,
    SchedulesCommand, StateSource, Unlock,
};
use crate::cluster::Cluster;
use crate::output::{Output, SearchedKeys};
use crate::values::Decoder;
use crate::{backup, changes, credentials, dashboard, members, queues, rows, unlock};

pub(crate) fn run(
    arguments: &Arguments,
    has_unread_escapes: bool,
    out: &mut Output,
) -> Result<bool> {
    let mut hint = has_unread_escapes
        .then_some("the arguments count as typed: if a table has printed them, add --escaped");
    if let Some(hint) = hint.take_if(|_| !reports_misses(arguments)) {
        out.note(hint);
    }
    let is_clean = dispatch(arguments, out)?;
    let items = listed_items(&arguments.command);
    if let Some(items) = items.filter(|_| !out.has_rows && !out.is_json) {
        let limit = match out.searched {
            SearchedKeys::All => "",
            SearchedKeys::Readable => " among the keys that this client may read",
            SearchedKeys::Some => " among the keys that were searched",
        };
        out.note(format_args!("there are no {items}{limit}"));
    }
    let has_missed = !is_clean || (items.is_some() && !out.has_rows);
    if let Some(hint) = hint.filter(|_| has_missed) {
        out.note(hint);
    }
    Ok(is_clean)
}

/// Returns whether a wrong name makes a command return false or list nothing.
///
/// The other commands accept any name, or fail. They print the hint about `--escaped` before they
/// ask for a confirmation, wait or change anything.
fn reports_misses(arguments: &Arguments) -> bool {
    use QueuesCommand::{Cancel, List, Retry};
    arguments.cluster.node.is_none()
        && matches!(
            arguments.command,
            Command::Keys { .. }
                | Command::Get { .. }
                | Command::History { .. }
                | Command::Usage { .. }
                | Command::Delete { .. }
                | Command::Unlock(_)
                | Command::Schedules { .. }
                | Command::Queues { command: Some(List { .. } | Retry(_) | Cancel(_)) }
        )
}

/// Returns what a command lists, for the message about an empty list.
fn listed_items(command: &Command) -> Option<&'static str> {
    match command {
        Command::Keys { .. } | Command::Usage { .. } => Some("such keys"),
        Command::Locks(_) => Some("held locks, semaphores or elections"),
        Command::Queues { command: None | Some(QueuesCommand::Counts) } => Some("queues"),
        Command::Queues { command: Some(QueuesCommand::Workers) } => Some("workers"),
        Command::Queues { .. } => Some("such jobs"),
        Command::Schedules { command: None | Some(SchedulesCommand::List) } => Some("schedules"),
        Command::Groups => Some("groups with members"),
        Command::Shards => Some("shards"),
        _ => None,
    }
}

fn dispatch(arguments: &Arguments, out: &mut Output) -> Result<bool> {
    let mut decoder = Decoder::new(arguments.escaped);
    if let Command::Put(Put { empty, .. })
    | Command::Delete { empty, .. }
    | Command::Unlock(Unlock { empty, .. }) = arguments.command
    {
        decoder = decoder.with(empty);
    }
    let cluster = || Cluster::new(&arguments.cluster, decoder);
    match &arguments.command {
        Command::Status(source) => {
            return match &source.path {
                Some(path) => status(&open(path, &source.directory, false, out)?, out),
                None => members::status(&cluster()?, out),
            };
        }
        Command::Keys { state, range, at } => {
            let keys = StateQuery::Keys(decoder.range(range)?, revision(at));
            return query(&keys, state, cluster, false, out);
        }
        Command::Get { state, key, at, raw } => {
            let get = StateQuery::Get(decoder.bytes("KEY", key)?.into(), revision(at));
            // Check this conflict by hand, because clap would miss a `--json` that comes before the
            // subcommand.
            ensure!(!(*raw && arguments.json), "--raw cannot be used with --json");
            return query(&get, state, cluster, *raw, out);
        }
        Command::History { state, key } => {
            let history = StateQuery::History(decoder.bytes("KEY", key)?.into());
            return query(&history, state, cluster, false, out);
        }
        Command::Locks(state) => return query(&StateQuery::Locks, state, cluster, false, out),
        Command::Usage { state, range, depth } => {
            let usage = StateQuery::Usage(decoder.range(range)?, *depth);
            return query(&usage, state, cluster, false, out);
        }
        Command::Verify(Files { path, directory }) => {
            return verify(&open(path, directory, false, out)?, out);
        }
        Command::Log { files: Files { path, directory }, from, to } => {
            let indexes = Index::new(from.unwrap_or(0))..=Index::new(to.unwrap_or(u64::MAX));
            return log(&open(path, directory, false, out)?, indexes, out);
        }
        Command::Diff(arguments) => return diff(arguments, decoder, out),
        Command::Backup { state, output } => backup::run(state, output, cluster, out)?,
        Command::Credentials(arguments) => credentials::run(arguments, out)?,
        Command::Put(arguments) => changes::put(&cluster()?, arguments, decoder, out)?,
        Command::Delete { keys, in_parts, .. } => {
            return changes::delete(&cluster()?, keys, *in_parts, decoder, out);
        }
        Command::Watch { revision, keys } => {
            changes::watch(&cluster()?, keys, revision.map(Revision::new), decoder, out)?;
        }
        Command::Unlock(arguments) => return unlock::run(&cluster()?, arguments, decoder, out),
        Command::Revoke { lease } => return changes::revoke(&cluster()?, *lease, out),
        Command::Queues { command } => {
            return queues::run(&cluster()?, command.as_ref(), decoder, out);
        }
        Command::Members { command } => {
            members::members(&cluster()?, command.as_ref(), decoder, out)?;
        }
        Command::Bootstrap(arguments) => members::bootstrap(&cluster()?, arguments, out)?,
        Command::Schedules { command } => {
            return changes::schedules(&cluster()?, command.as_ref(), decoder, out);
        }
        Command::Clients => return members::clients(&cluster()?, out),
        Command::Dashboard => return dashboard::run(&cluster()?, out),
        Command::Groups => {
            let groups = overview(&cluster()?, OverviewList::Groups, out)?.groups;
            out.rows(groups.iter().flat_map(rows::group_members));
        }
        Command::Shards => {
            let sets = overview(&cluster()?, OverviewList::Shards, out)?.shards;
            out.rows(sets.iter().flat_map(rows::shards));
        }
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Arguments::command(), "quorate", &mut script);
            out.write(&script);
        }
    }
    Ok(true)
}

/// Returns an overview that has at least `list`, and warns if the list is incomplete.
pub(crate) fn overview(
    cluster: &Cluster,
    list: OverviewList,
    out: &mut Output,
) -> Result<Overview> {
    let overview = cluster.on_node(out, |_, node| Ok(node.admin.list(list)?))?;
    for omitted in &overview.omitted {
        out.note(format_args!("warning: not searched: {omitted}"));
        out.searched = SearchedKeys::Some;
    }
    Ok(overview)
}

/// Runs a query on a directory, a backup or a cluster.
fn query(
    query: &StateQuery,
    StateSource { source, options }: &StateSource,
    cluster: impl FnOnce() -> Result<Cluster>,
    is_raw: bool,
    out: &mut Output,
) -> Result<bool> {
    let is_get = matches!(query, StateQuery::Get(..));
    let mut exists = false;
    let mut is_intact = true;
    let mut print = |out: &mut Output, row| {
        exists = true;
        let mut is_open = true;
        match row {
            StateRow::Version(version) if is_raw => out.write(&version.value),
            StateRow::Version(version) if is_get => out.record(rows::version(&version)),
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
    match &source.path {
        Some(path) => {
            let state = load(path, &source.directory, options.salvage, out)?;
            state.query(query, |row| print(out, row))?;
        }
        None => cluster()?.query(query, out, print)?,
    }

    let if_missing = match query {
        StateQuery::Get(..) => Some("the key does not exist"),
        StateQuery::History(_) => Some("the key has no stored version"),
        _ => None,
    };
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

fn revision(at: &ReadRevision) -> Option<Revision> {
    at.revision.map(Revision::new)
}

fn open(
    path: &Path,
    directory: &DirectoryOptions,
    salvages: bool,
    out: &Output,
) -> Result<Inspector> {
    let mut options = InspectOptions::new().progress(out.progress()).salvage(salvages);
    if let Some(dir) = &directory.wal_dir {
        options = options.wal_dir(dir);
    }
    if let Some(cluster) = directory.aside {
        options = options.aside(cluster);
    }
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

/// Loads the state, and warns of each reason why it may differ from the state of the cluster.
pub(crate) fn load(
    path: &Path,
    directory: &DirectoryOptions,
    salvages: bool,
    out: &mut Output,
) -> Result<StoredState> {
    let state = open(path, directory, salvages, out)?.state()?;
    let status = state.status();
    let path = path.display();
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

fn diff(arguments: &Diff, decoder: Decoder, out: &mut Output) -> Result<bool> {
    let Diff { files, options, other, other_wal_dir, other_aside, range, at } = arguments;
    let other_directory = DirectoryOptions { wal_dir: other_wal_dir.clone(), aside: *other_aside };
    let left = load(&files.path, &files.directory, options.salvage, out)?;
    let right = load(other, &other_directory, options.salvage, out)?;
    let differences = left.diff(&right, decoder.range(range)?, revision(at))?;
    let has_differences = out.rows(differences.map(|difference| rows::difference(&difference)));
    Ok(!has_differences)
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

fn log(inspector: &Inspector, indexes: RangeInclusive<Index>, out: &mut Output) -> Result<bool> {
    let corruption = inspector.log(indexes, |entry| {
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
