//! The command `backup`, which is the only one that creates a file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::ArgMatches;
use quorate::Backup;

use crate::output::Output;
use crate::{commands, rows};

/// Writes a temporary file, and gives it its name when it is durable and verified.
pub(crate) fn run(arguments: &ArgMatches, out: &mut Output) -> Result<()> {
    let output = commands::path_of(arguments, "output");
    ensure!(output != "-", "a backup cannot go to the standard output: name a file");
    let output = std::path::absolute(output)?;
    let failed = || format!("cannot create {}", output.display());
    ensure!(output.symlink_metadata().is_err(), "{} exists: choose a new name", output.display());
    let dir = output.parent().unwrap_or(Path::new(".")).canonicalize().with_context(failed)?;
    for input in ["path", "wal-dir"].into_iter().filter_map(|it| arguments.get_one::<PathBuf>(it)) {
        let is_inside = input.canonicalize().is_ok_and(|input| dir.starts_with(input));
        ensure!(!is_inside, "{} is inside the input: choose another directory", output.display());
    }
    let state = commands::load(arguments, commands::INPUT, out)?;
    // The file remains if a signal ends the program, so its name begins with that of the output.
    let name = output.file_name().unwrap_or_default();
    let file = tempfile::Builder::new().prefix(name).suffix(".part").tempfile_in(&dir);
    let file = file.with_context(failed)?;
    let rescue = state.write_backup(file.as_file()).inspect_err(|error| {
        if error.is_corrupt() {
            out.note("`verify` lists the lost values, and --salvage leaves them out");
        }
    })?;
    // The verification needs as much memory again.
    drop(state);
    file.as_file().sync_all().with_context(failed)?;
    Backup::read(file.path()).wait()?;
    file.persist_noclobber(&output).map_err(|it| it.error).with_context(failed)?;
    #[cfg(unix)]
    std::fs::File::open(&dir).and_then(|dir| dir.sync_all()).with_context(failed)?;
    out.record(rows::rescue(&rescue));
    if rescue.is_history_lost {
        out.note(
            "warning: a value is lost, so the backup has no history and lacks the `lost_keys`",
        );
    }
    Ok(())
}
