//! Converts a database of etcd to a backup of the library, for `convert` and for a restore.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use quorate::backup::BackupHead;
use quorate::{Backup, ErrorKind, Escaped, NodeId};
use quorate_etcd::database::{self, AUTH_ATTRIBUTE, DatabaseReader, USER_ATTRIBUTES};
use quorate_etcd::grpc::{alarm_attribute, prepare_restored_users, snapshot};

use crate::settings::SettingValues;

/// The default of the library's `max_request_bytes`, less some room for a lease and conditions.
const LARGE_VALUE_BYTES: usize = (1_536 - 1) << 10;

const SHOWN_KEY_BYTES: usize = 200;

/// Selects what a conversion skips: the digest check, or the users and roles.
#[derive(Clone, Copy)]
pub(super) struct ConvertOptions {
    pub(super) skips_digest: bool,
    pub(super) discards_auth: bool,
}

/// Runs the command `convert`, which writes a backup for a service that embeds the library.
pub(crate) fn run(file: &str, output: &str, values: &SettingValues) -> Result<()> {
    let source = Path::new(file);
    let target = Path::new(output);
    ensure!(is_database(source)?, "{file} is not a file of `etcdctl snapshot save`");
    ensure!(target.symlink_metadata().is_err(), "{output} exists: choose a new name");
    let failure = || format!("cannot convert {file}");
    let mut reader = open(source, values.is_true("skip-hash-check")).with_context(failure)?;

    // Only this program uses the users, the roles and the alarms of etcd.
    let mut head = reader.head.clone();
    if head.attributes.keys().any(|key| key.starts_with(USER_ATTRIBUTES.as_bytes())) {
        tracing::warn!("the backup omits the users and roles: give each client an `Access`");
    }
    discard_auth(&mut head);
    let Backup { keys, revision, .. } = write(&mut reader, &head, target).with_context(failure)?;
    warn_of_large_values(&mut reader).with_context(failure)?;
    let leases = head.leases.len();
    println!("converted {keys} keys and {leases} leases of revision {revision} into {output}");
    println!("next, run `quorate bootstrap --from {output} --node NAME`");
    Ok(())
}

/// Warns if the service may be unable to write one of its values again.
fn warn_of_large_values(reader: &mut DatabaseReader<File>) -> Result<()> {
    let mut largest = None;
    for version in reader.versions()? {
        let version = version?;
        largest = largest.max(Some((version.key.len() + version.value.len(), version.key)));
    }
    if let Some((bytes, key)) = largest.filter(|(bytes, _)| *bytes > LARGE_VALUE_BYTES) {
        let key = key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii();
        tracing::warn!(
            key = %Escaped(&key), bytes,
            "a request with this value can exceed the default limit: raise `max_request_bytes`"
        );
    }
    Ok(())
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
    let mut reader = open(source, options.skips_digest)?;
    let mut head = reader.head.clone();
    if options.discards_auth {
        discard_auth(&mut head);
    }
    prepare_restored_users(&mut head.attributes).map_err(|reason| {
        anyhow!("{reason}; `quorate-etcd restore --discard-auth` omits all users and roles")
    })?;
    head.attributes.extend(reader.alarms.iter().map(|id| alarm_attribute(NodeId::new(*id))));
    write(&mut reader, &head, target)
}

fn open(source: &Path, skips_digest: bool) -> Result<DatabaseReader<File>> {
    let file = File::open(source)?;
    if !skips_digest {
        snapshot::check_digest(&file, file.metadata()?.len())?;
    }
    let reader = DatabaseReader::open(file)?;
    if reader.has_other_alarm {
        tracing::warn!("the snapshot has the alarm CORRUPT, which is not restored: check the data");
    }
    Ok(reader)
}

fn discard_auth(head: &mut BackupHead) {
    head.attributes.retain(|key, _| !key.starts_with(AUTH_ATTRIBUTE.as_bytes()));
}

fn write(reader: &mut DatabaseReader<File>, head: &BackupHead, target: &Path) -> Result<Backup> {
    let failed = |error: io::Error| quorate::Error::new(ErrorKind::Io, error.to_string());
    Ok(Backup::write(target, head, reader.versions()?.map(|version| version.map_err(failed)))?)
}
