//! The command `backup`, which never replaces a file.

use std::io::Seek;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use quorate::Backup;

use crate::arguments::StateSource;
use crate::cluster::Cluster;
use crate::new_file::NewFile;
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
    let new = NewFile::create(output, source)?;
    let file = &new.temporary;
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
            file.set_len(0).and_then(|()| file.rewind()).with_context(|| new.failure())?;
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

    let backup = Backup::read(file.path()).wait()?;
    new.finish()?;

    out.record(rows::backup(&backup, rescue.as_ref(), ends_early));
    if rescue.is_some_and(|rescue| rescue.is_history_lost) {
        out.note(
            "warning: a value is lost, so the backup has no history and lacks the `lost_keys`",
        );
    }
    Ok(())
}
