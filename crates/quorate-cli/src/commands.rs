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
    Arguments, Command, Delete, Diff, DirectoryOptions, Files, MembersCommand, Put, QueuesCommand,
    ReadRevision, SchedulesCommand, StateSource, Unlock,
};
use crate::cluster::Cluster;
use crate::output::{Output, SearchedKeys};
use crate::values::Decoder;
use crate::{backup, changes, credentials, dashboard, get, members, queues, rows, unlock};

pub(crate) fn run(
    arguments: &Arguments,
    has_unread_escapes: bool,
    out: &mut Output,
) -> Result<bool> {
    ensure!(
        arguments.limit.is_none() || is_listing(&arguments.command),
        "--limit applies only to a listing, such as `keys` or `get --prefix`"
    );
    let mut hint = has_unread_escapes
        .then_some("the arguments count as typed: if a table has printed them, add --escaped");
    if let Some(hint) = hint.take_if(|_| !reports_misses(arguments)) {
        out.note(hint);
    }
    let is_clean = dispatch(arguments, out)?;
    if let Some(limit) = arguments.limit.filter(|_| out.is_cut()) {
        out.note(format_args!("the listing is cut at --limit {limit}: there are more rows"));
    }
    let items = listed_items(&arguments.command);
    if let Some(items) = items.filter(|_| !out.has_rows() && !out.is_json) {
        let limit = match out.searched {
            SearchedKeys::All => "",
            SearchedKeys::Readable => " among the keys that this client may read",
            SearchedKeys::Some => " among the keys that were searched",
        };
        out.note(format_args!("there are no {items}{limit}"));
    }
    let has_missed = !is_clean || (items.is_some() && !out.has_rows());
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
                | Command::Get(_)
                | Command::History { .. }
                | Command::Usage { .. }
                | Command::Delete(Delete { if_revision: None, .. })
                | Command::Unlock(_)
                | Command::Schedules { .. }
                | Command::Queues { command: Some(List { .. } | Retry(_) | Cancel(_)) }
        )
}

/// Returns whether a command only lists rows. No other command accepts `--limit`, so that a
/// deletion cannot seem to be limited.
fn is_listing(command: &Command) -> bool {
    match command {
        Command::Keys { .. }
        | Command::History { .. }
        | Command::Locks(_)
        | Command::Usage { .. }
        | Command::Clients
        | Command::Dashboard
        | Command::Groups
        | Command::Shards
        | Command::Verify(_)
        | Command::Log { .. }
        | Command::Diff(_) => true,
        Command::Get(get) => get.range.is_set(),
        Command::Members { command } => matches!(command, None | Some(MembersCommand::List)),
        Command::Schedules { command } => matches!(command, None | Some(SchedulesCommand::List)),
        Command::Queues { command } => {
            use QueuesCommand::{Counts, List, Workers};
            matches!(command, None | Some(Counts | Workers | List { .. }))
        }
        Command::Status(_)
        | Command::Backup { .. }
        | Command::Put(_)
        | Command::Delete(_)
        | Command::Watch { .. }
        | Command::Bootstrap(_)
        | Command::RaiseFormat
        | Command::Unlock(_)
        | Command::Revoke { .. }
        | Command::Credentials(_)
        | Command::Completions { .. } => false,
    }
}

/// Returns what a command lists, for the message about an empty list.
fn listed_items(command: &Command) -> Option<&'static str> {
    match command {
        Command::Keys { .. } | Command::Usage { .. } => Some("such keys"),
        Command::Get(get) if get.range.is_set() => Some("such keys"),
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
    | Command::Delete(Delete { empty, .. })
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
            return list(&keys, state, cluster, out);
        }
        Command::Get(arguments) => return get::run(arguments, cluster, decoder, out),
        Command::History { state, key } => {
            let history = StateQuery::History(decoder.bytes("KEY", key)?.into());
            return list(&history, state, cluster, out);
        }
        Command::Locks(state) => return list(&StateQuery::Locks, state, cluster, out),
        Command::Usage { state, range, depth } => {
            let usage = StateQuery::Usage(decoder.range(range)?, *depth);
            return list(&usage, state, cluster, out);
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
        Command::Delete(arguments) => return changes::delete(&cluster()?, arguments, decoder, out),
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
        Command::RaiseFormat => members::raise_format(&cluster()?, out)?,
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

/// Prints the results of a query. Returns false if a value is lost, or if a key has no history.
fn list(
    query: &StateQuery,
    state: &StateSource,
    cluster: impl FnOnce() -> Result<Cluster>,
    out: &mut Output,
) -> Result<bool> {
    let mut is_intact = true;
    visit_rows(query, state, cluster, out, |out, row| {
        let is_open = match row {
            StateRow::Version(version) => out.row(rows::version(&version)),
            StateRow::Key(key) => out.row(rows::key(&key)),
            StateRow::Lock(entry) => print_lock(out, &entry),
            StateRow::Usage(usage) => out.row(rows::usage(&usage)),
            StateRow::Lost(error) => {
                is_intact = false;
                out.note(error);
                true
            }
        };
        if is_open { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;

    if matches!(query, StateQuery::History(_)) && is_intact && !out.has_rows() {
        out.note("the key has no stored version");
        return Ok(false);
    }
    Ok(is_intact)
}

/// Calls `visit` with each result of a query on a directory, a backup or a cluster.
pub(crate) fn visit_rows(
    query: &StateQuery,
    StateSource { source, options }: &StateSource,
    cluster: impl FnOnce() -> Result<Cluster>,
    out: &mut Output,
    mut visit: impl FnMut(&mut Output, StateRow) -> ControlFlow<()>,
) -> Result<()> {
    match &source.path {
        Some(path) => {
            let state = load(path, &source.directory, options.salvage, out)?;
            Ok(state.query(query, |row| visit(out, row))?)
        }
        None => cluster()?.query(query, out, visit),
    }
}

/// Adds the row of a holder or a waiter. Returns `false` if the output is closed or cut.
pub(crate) fn print_lock(out: &mut Output, entry: &LockEntry) -> bool {
    if out.is_json { out.row(rows::lock(entry)) } else { out.narrow_row(rows::brief_lock(entry)) }
}

pub(crate) fn revision(at: &ReadRevision) -> Option<Revision> {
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
