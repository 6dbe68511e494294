//! Runs the commands. Each returns whether it has found no damage, difference or missing key.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ArgMatches;
use quorate::inspect::{InspectOptions, Inspector, StoredState};
use quorate::{Index, KeyRange, Revision};

use crate::output::Output;
use crate::{rescue, rows};

/// The names of the arguments that describe an input: its path, its log and its old files.
type InputNames = [&'static str; 3];
pub(crate) const INPUT: InputNames = ["path", "wal-dir", "aside"];
const OTHER_INPUT: InputNames = ["other", "other-wal-dir", "other-aside"];

pub(crate) fn run(name: &str, arguments: &ArgMatches, out: &mut Output) -> Result<bool> {
    let at = || arguments.get_one("revision").copied().map(Revision::new);
    match name {
        "status" => return status(&open(arguments, INPUT, out)?, out),
        "verify" => return verify(&open(arguments, INPUT, out)?, out),
        "log" => return log(&open(arguments, INPUT, out)?, arguments, out),
        "get" => return get(arguments, at(), out),
        "history" => return history(&load(arguments, INPUT, out)?, arguments, out),
        "diff" => {
            let (left, right) = (load(arguments, INPUT, out)?, load(arguments, OTHER_INPUT, out)?);
            let differences = left.diff(&right, range(arguments), at())?;
            return Ok(!out.rows(differences.map(|it| rows::difference(&it))));
        }
        "keys" => {
            let state = load(arguments, INPUT, out)?;
            out.rows(state.keys(range(arguments), at())?.map(|key| rows::key(&key)));
        }
        "locks" => {
            let entries = load(arguments, INPUT, out)?.locks()?;
            out.rows(entries.iter().map(rows::lock));
        }
        "usage" => {
            let depth = *arguments.get_one("depth").expect("it has a default");
            let usage = load(arguments, INPUT, out)?.usage(range(arguments), depth);
            out.rows(usage.iter().map(rows::usage));
        }
        "backup" => rescue::run(arguments, out)?,
        _ => unreachable!("clap accepts no other command"),
    }
    Ok(true)
}

fn open(
    arguments: &ArgMatches,
    [path, wal_dir, aside]: InputNames,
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
    let path = path_of(arguments, path);
    // Opening a pipe would block.
    let is_special = path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir());
    ensure!(!is_special, "{} is neither a directory nor a regular file", path.display());
    Ok(options.open(path)?)
}

pub(crate) fn path_of<'a>(arguments: &'a ArgMatches, name: &str) -> &'a Path {
    arguments.get_one::<PathBuf>(name).expect("it is required")
}

/// Loads the state, and warns of all that may make it differ from that of the cluster.
pub(crate) fn load(
    arguments: &ArgMatches,
    names: InputNames,
    out: &mut Output,
) -> Result<StoredState> {
    let state = open(arguments, names, out)?.state()?;
    let (status, path) = (state.status(), path_of(arguments, names[0]).display());
    status.damage.iter().for_each(|damage| out.note(format_args!("warning: {damage}")));
    if let (Some(directory), Some(summary)) = (&status.directory, &status.state) {
        let (applied, last) = (summary.applied, directory.last_index);
        let ends = format!("warning: the state of {path} ends at log entry {applied}");
        if applied < directory.committed {
            out.note(format_args!("{ends} of {last}, because of the damage"));
        } else if applied < last && !arguments.get_flag("uncommitted") {
            out.note(format_args!("{ends} of {last}: see --uncommitted"));
        } else if directory.is_log_cut || applied > last {
            out.note(format_args!("{ends}: later entries may be lost"));
        }
        if directory.is_diverged || directory.is_outdated {
            out.note(format_args!("warning: {path} is marked as diverged or outdated"));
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

fn status(inspector: &Inspector, out: &mut Output) -> Result<bool> {
    let status = inspector.status()?;
    out.record(rows::status(&status));
    if status.directory.is_some() {
        out.note("`status` does not read all files: `verify` checks them");
    }
    Ok(status.damage.is_empty())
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

fn get(arguments: &ArgMatches, at: Option<Revision>, out: &mut Output) -> Result<bool> {
    // A conflict in clap would miss a `--json` before the command.
    let is_raw = arguments.get_flag("raw");
    ensure!(!(is_raw && arguments.get_flag("json")), "--raw cannot be used with --json");
    let state = load(arguments, INPUT, out)?;
    let found = state.get(key(arguments), at)?;
    match &found {
        Some(version) if is_raw => out.write(&version.value),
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
