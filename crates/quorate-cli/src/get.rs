//! The command `get`, which prints a key or a range of keys with the values.

use std::io::Write;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use quorate::backup::BackupVersion;
use quorate::inspect::{StateQuery, StateRow, StoredState};
use quorate::{Bytes, KeyRange, KeyValue, Revision};

use crate::arguments::{DirectoryOptions, Get, StateSource};
use crate::cluster::Cluster;
use crate::new_file::NewFile;
use crate::output::Output;
use crate::values::Decoder;
use crate::{commands, rows};

/// Runs the command. Returns false if the key does not exist, or if a value is lost.
pub(crate) fn run(
    arguments: &Get,
    cluster: impl FnOnce() -> Result<Cluster>,
    decoder: Decoder,
    out: &mut Output,
) -> Result<bool> {
    let Get { state: StateSource { source, options }, key, range, at, .. } = arguments;
    if let Some(key) = key.as_ref().filter(|_| !range.is_set()) {
        check_file_options(&arguments.state, source.path.as_deref())?;
        return print_key(arguments, decoder.bytes("KEY", key)?.into(), cluster, out);
    }

    ensure!(source.path.is_none(), "KEY cannot be used with --prefix, --start or --end");
    // Clap assigns a single positional argument to KEY, but beside a range it is PATH.
    let path = key.as_ref().map(PathBuf::from);
    check_file_options(&arguments.state, path.as_deref())?;
    let range = decoder.range(range)?;
    let at = commands::revision(at);
    if let Some(path) = path {
        let state = commands::load(&path, &source.directory, options.salvage, out)?;
        return print_stored_range(&state, range, at, out);
    }
    print_cluster_range(&cluster()?, range, at, out)?;
    Ok(true)
}

fn check_file_options(state: &StateSource, path: Option<&Path>) -> Result<()> {
    let DirectoryOptions { wal_dir, aside } = &state.source.directory;
    let needs_path = wal_dir.is_some() || aside.is_some() || state.options.salvage;
    ensure!(path.is_some() || !needs_path, "--wal-dir, --aside and --salvage need PATH");
    Ok(())
}

/// Prints one key. Returns whether it exists.
fn print_key(
    Get { state, at, raw, output, .. }: &Get,
    key: Bytes,
    cluster: impl FnOnce() -> Result<Cluster>,
    out: &mut Output,
) -> Result<bool> {
    // Check this conflict by hand, because clap would miss a `--json` that comes before the
    // subcommand.
    ensure!(!(*raw && out.is_json), "--raw cannot be used with --json");
    ensure!(output.as_deref() != Some(Path::new("-")), "for the standard output, use --raw");
    let file = output.as_ref().map(|path| NewFile::create(path, &state.source)).transpose()?;

    let mut found = None;
    let query = StateQuery::Get(key, commands::revision(at));
    commands::visit_rows(&query, state, cluster, out, |_, row| {
        if let StateRow::Version(version) = row {
            found = Some(version);
        }
        ControlFlow::Continue(())
    })?;
    let Some(version) = found else {
        out.note("the key does not exist");
        return Ok(false);
    };

    if let Some(mut file) = file {
        file.temporary.write_all(&version.value).with_context(|| file.failure())?;
        file.finish()?;
        let mut row = rows::version(&version);
        row.retain(|(name, _)| *name != "value");
        out.record(row);
    } else if *raw {
        out.write(&version.value);
    } else {
        out.record(rows::version(&version));
    }
    Ok(true)
}

/// Prints a range of a directory or a backup. Returns false if a value is lost.
fn print_stored_range(
    state: &StoredState,
    range: KeyRange,
    at: Option<Revision>,
    out: &mut Output,
) -> Result<bool> {
    let mut is_intact = true;
    for version in state.values(range, at)? {
        match version {
            Ok(version) => {
                let is_open = out.row(rows::version(&version));
                if !is_open {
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
    Ok(is_intact)
}

/// Prints a range at one revision. It reads as a client, since no query of a node has the values.
fn print_cluster_range(
    cluster: &Cluster,
    range: KeyRange,
    at: Option<Revision>,
    out: &mut Output,
) -> Result<()> {
    ensure!(
        cluster.node.is_none(),
        "--node cannot be used with a range, which `get` reads through a quorum: use `keys`, or \
         `get` with one key"
    );
    let mut read = cluster.store(out)?.chunks(range).include_reserved().timeout(cluster.timeout);
    if let Some(revision) = at {
        read = read.at(revision);
    }
    for chunk in read.wait()? {
        for kv in chunk? {
            let is_open = out.row(rows::version(&version_of(&kv)));
            if !is_open {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn version_of(kv: &KeyValue) -> BackupVersion {
    BackupVersion {
        key: Bytes::copy_from_slice(kv.key()),
        value: kv.value_bytes(),
        create_revision: kv.create_revision(),
        mod_revision: kv.mod_revision(),
        version: kv.version(),
        lease: kv.lease().unwrap_or_default(),
        ..BackupVersion::default()
    }
}
