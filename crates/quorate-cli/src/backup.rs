//! The command `backup`, which never replaces a file.

use std::io::Seek;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use quorate::Backup;

use crate::arguments::StateSource;
use crate::cluster::Cluster;
use crate::output::Output;
use crate::{commands, rows};

/// Writes a temporary file, and renames it to the output once it is durable and verified.
pub(crate) fn run(
    StateSource { source, options }: &StateSource,
    output: &Path,
    cluster: impl FnOnce() -> Result<Cluster>,
    out: &mut Output,
) -> Result<()> {
    ensure!(output != Path::new("-"), "a backup cannot go to the standard output: name a file");
    let output = std::path::absolute(output)?;
    let failed = || format!("cannot create {}", output.display());
    ensure!(output.symlink_metadata().is_err(), "{} exists: choose a new name", output.display());
    let dir = output.parent().unwrap_or(Path::new(".")).canonicalize().with_context(failed)?;
    for input in source.path.iter().chain(&source.directory.wal_dir) {
        let is_inside = input.canonicalize().is_ok_and(|input| dir.starts_with(input));
        ensure!(!is_inside, "{} is inside the input: choose another directory", output.display());
    }

    // Start the temporary file's name with the output's name, so that the user recognizes the file
    // if a signal ends the program and leaves it behind.
    let name = output.file_name().unwrap_or_default();
    let file = tempfile::Builder::new().prefix(name).suffix(".part").tempfile_in(&dir);
    let file = file.with_context(failed)?;
    let mut ends_early = None;
    let written = if let Some(path) = &source.path {
        // Do not keep the loaded state beyond this block, because verifying the backup needs the
        // same amount of memory again.
        let state = commands::load(path, &source.directory, options.salvage, out)?;
        ends_early = Some(commands::early_end(state.status()).is_some());
        state.write_backup(file.as_file()).map(Some).map_err(anyhow::Error::from)
    } else {
        cluster()?.on_node(out, |_, node| {
            let mut file = file.as_file();
            file.set_len(0).and_then(|()| file.rewind()).with_context(failed)?;
            if options.salvage {
                return Ok(Some(node.admin.salvage(file)?));
            }
            node.admin.backup(file)?;
            Ok(None)
        })
    };
    let cause = written.as_ref().err().and_then(|error| error.downcast_ref());
    if cause.is_some_and(quorate::Error::is_corrupt) {
        out.note("--salvage leaves out the lost values, and lists their keys");
    }
    let rescue = written?;

    file.as_file().sync_all().with_context(failed)?;
    let backup = Backup::read(file.path()).wait()?;
    file.persist_noclobber(&output).map_err(|failure| failure.error).with_context(failed)?;
    #[cfg(unix)]
    std::fs::File::open(&dir).and_then(|dir| dir.sync_all()).with_context(|| {
        format!("{} exists, but the sync of its directory has failed", output.display())
    })?;

    out.record(rows::backup(&backup, rescue.as_ref(), ends_early));
    if rescue.is_some_and(|rescue| rescue.is_history_lost) {
        out.note(
            "warning: a value is lost, so the backup has no history and lacks the `lost_keys`",
        );
    }
    Ok(())
}
