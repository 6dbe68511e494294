//! Runs the commands. Each returns whether it has found no damage, difference or missing key.

use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::Result;
use clap::ArgMatches;
use quorate::inspect::{InspectOptions, Inspector, StoredState};
use quorate::{Index, KeyRange, Revision};

use crate::output::Output;
use crate::{rescue, rows};

pub(crate) fn run(name: &str, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let inspector = open(arguments, ["path", "wal-dir", "aside"], out)?;
    let at = || arguments.get_one("revision").copied().map(Revision::new);
    match name {
        "status" => {
            let status = inspector.status()?;
            out.record(rows::status(&status));
            return Ok(status.damage.is_empty());
        }
        "verify" => return verify(&inspector, out),
        "log" => return log(&inspector, arguments, out),
        "get" => return get(&load(&inspector, out)?, arguments, at(), out),
        "history" => return history(&load(&inspector, out)?, arguments, out),
        "diff" => {
            let other = open(arguments, ["other", "other-wal-dir", "other-aside"], out)?;
            let (left, right) = (load(&inspector, out)?, load(&other, out)?);
            let differences = left.diff(&right, range(arguments), at())?;
            return Ok(!out.rows(differences.map(|it| rows::difference(&it))));
        }
        "keys" => {
            let state = load(&inspector, out)?;
            out.rows(state.keys(range(arguments), at())?.map(|key| rows::key(&key)));
        }
        "locks" => {
            let entries = load(&inspector, out)?.locks()?;
            out.rows(entries.iter().map(rows::lock));
        }
        "usage" => {
            let depth = *arguments.get_one("depth").expect("it has a default");
            let usage = load(&inspector, out)?.usage(range(arguments), depth);
            out.rows(usage.iter().map(rows::usage));
        }
        "backup" => rescue::run(&inspector, arguments, out)?,
        _ => unreachable!("clap accepts no other command"),
    }
    Ok(true)
}

/// Opens the input that the arguments with these names describe.
fn open(
    arguments: &ArgMatches,
    [path, wal_dir, aside]: [&str; 3],
    out: &Output,
) -> Result<Inspector> {
    let is_set = |flag| matches!(arguments.try_get_one::<bool>(flag), Ok(Some(true)));
    let mut options = InspectOptions::new()
        .progress(out.progress())
        .uncommitted(is_set("uncommitted"))
        .salvage(is_set("salvage"));
    if let Some(dir) = arguments.get_one::<PathBuf>(wal_dir) {
        options = options.wal_dir(dir);
    }
    if let Some(cluster) = arguments.get_one(aside) {
        options = options.aside(*cluster);
    }
    Ok(options.open(arguments.get_one::<PathBuf>(path).expect("it is required"))?)
}

/// Loads the state, and warns of all that may make it differ from that of the cluster.
pub(crate) fn load(inspector: &Inspector, out: &mut Output) -> Result<StoredState> {
    let state = inspector.state()?;
    let status = state.status();
    status.damage.iter().for_each(|damage| out.note(format_args!("warning: {damage}")));
    if let (Some(directory), Some(summary)) = (&status.directory, &status.state) {
        let (applied, last) = (summary.applied, directory.last_index);
        if applied < last {
            let why = if applied < directory.committed { "damage" } else { "--uncommitted" };
            out.note(format_args!(
                "warning: the state ends at log entry {applied} of {last}: see {why}"
            ));
        }
        if directory.is_diverged || directory.is_outdated {
            out.note("warning: the current data of this member is marked as diverged or outdated");
        }
    }
    Ok(state)
}

fn range(arguments: &ArgMatches) -> KeyRange {
    let key = |name| arguments.get_one::<Vec<u8>>(name).cloned();
    match (key("prefix"), key("start"), key("end")) {
        (Some(prefix), ..) => KeyRange::prefix(prefix),
        (None, Some(start), Some(end)) => (start..end).into(),
        (None, Some(start), None) => (start..).into(),
        (None, None, Some(end)) => (..end).into(),
        (None, None, None) => KeyRange::all(),
    }
}

fn verify(inspector: &Inspector, out: &mut Output) -> Result<bool> {
    let mut places = 0_u64;
    let unlisted = inspector.verify(|damage| {
        places += 1;
        out.row(rows::damage(&damage));
    })?;
    for path in unlisted {
        out.note(format_args!("not checked: no readable snapshot lists {}", path.display()));
    }
    out.note(format_args!("damaged places: {places}"));
    Ok(places == 0)
}

fn log(inspector: &Inspector, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let index = |name, default| Index::new(arguments.get_one(name).copied().unwrap_or(default));
    let damage = inspector.log(index("from", 0)..=index("to", u64::MAX), |entry| {
        if out.row(rows::entry(&entry)) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    damage.iter().for_each(|damage| out.note(damage));
    Ok(damage.is_empty())
}

fn key(arguments: &ArgMatches) -> &[u8] {
    arguments.get_one::<Vec<u8>>("key").expect("it is required")
}

fn get(
    state: &StoredState,
    arguments: &ArgMatches,
    at: Option<Revision>,
    out: &mut Output,
) -> Result<bool> {
    let found = state.get(key(arguments), at)?;
    match &found {
        Some(version) if arguments.get_flag("raw") => out.write(&version.value),
        Some(version) => out.record(rows::version(version)),
        None => out.note("the key does not exist at this revision"),
    }
    Ok(found.is_some())
}

fn history(state: &StoredState, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let (mut exists, mut is_intact) = (false, true);
    for version in state.history(key(arguments)) {
        exists = true;
        match version {
            Ok(version) => {
                if !out.row(rows::version(&version)) {
                    break;
                }
            }
            Err(error) if error.is_corrupt() => {
                is_intact = false;
                out.note(error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    if !exists {
        out.note("the key has no stored version");
    }
    Ok(exists && is_intact)
}
