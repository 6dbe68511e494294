//! Converts a database of etcd to a backup of the library.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use quorate::{Backup, ErrorKind, NodeId};
use quorate_etcd::database::{self, AUTH_ATTRIBUTE, DatabaseReader};
use quorate_etcd::grpc::{alarm_attribute, prepare_restored_users, snapshot};

/// Selects what a conversion skips: the digest check, or the users and roles.
#[derive(Clone, Copy)]
pub(super) struct ConvertOptions {
    pub(super) skips_digest: bool,
    pub(super) discards_auth: bool,
}

/// Returns whether a file is a database of etcd, with or without a digest.
pub(super) fn is_database(file: &Path) -> Result<bool> {
    let mut start = Vec::new();
    let read = File::open(file).and_then(|file| file.take(512).read_to_end(&mut start));
    read.with_context(|| format!("cannot read {}", file.display()))?;
    Ok(database::is_database(&start))
}

/// Converts the etcd database `file` to a backup in `dir`. Returns the backup's path and summary.
pub(super) async fn convert(
    file: &Path,
    dir: &Path,
    options: ConvertOptions,
) -> Result<(PathBuf, Backup)> {
    let source = file.to_owned();
    let target = dir.join("backup");
    let task = tokio::task::spawn_blocking(move || {
        write_backup(&source, &target, options).map(|backup| (target, backup))
    });
    task.await?.with_context(|| format!("cannot restore {}", file.display()))
}

fn write_backup(source: &Path, target: &Path, options: ConvertOptions) -> Result<Backup> {
    let file = File::open(source)?;
    if !options.skips_digest {
        snapshot::check_digest(&file, file.metadata()?.len())?;
    }
    let mut reader = DatabaseReader::open(file)?;
    if reader.has_other_alarm {
        tracing::warn!("the snapshot has the alarm CORRUPT, which is not restored: check the data");
    }
    let mut head = reader.head.clone();
    if options.discards_auth {
        head.attributes.retain(|key, _| !key.starts_with(AUTH_ATTRIBUTE.as_bytes()));
    }
    prepare_restored_users(&mut head.attributes).map_err(|reason| {
        anyhow!("{reason}; `quorate-etcd restore --discard-auth` omits all users and roles")
    })?;
    head.attributes.extend(reader.alarms.iter().map(|id| alarm_attribute(NodeId::new(*id))));
    let failed = |error: io::Error| quorate::Error::new(ErrorKind::Io, error.to_string());
    Ok(Backup::write(target, &head, reader.versions()?.map(|version| version.map_err(failed)))?)
}
