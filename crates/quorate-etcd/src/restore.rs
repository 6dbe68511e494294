//! `restore`: creates the data directory of one member of a new cluster from a backup.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use quorate::{Backup, LocalNetwork, Node};
use quorate_etcd::grpc::snapshot;
use tempfile::NamedTempFile;

use crate::server::CLOSE_TIMEOUT;
use crate::server::open::{prepare_directories, restrict_data_dir};
use crate::settings::{MemberSettings, SettingValues};

/// The number of revisions that a cluster skips when it starts from a backup.
pub(crate) const REVISION_BUMP: u64 = 1_000_000_000_000;

/// The magic number of the database of etcd, and its offset in the file.
const BOLT_MAGIC: (u32, u64) = (0xED0C_DAED, 16);

pub(crate) async fn run(file: &str, values: &SettingValues) -> Result<()> {
    let bump: u64 = values.number("bump-revision")?;
    ensure!(bump <= REVISION_BUMP, "bump-revision is {bump}: it must be at most {REVISION_BUMP}");
    let member = MemberSettings::new(values)?;
    let download = File::open(file).with_context(|| format!("cannot read {file}"))?;
    let mut magic = [0; 4];
    let has_magic = download.read_exact_at(&mut magic, BOLT_MAGIC.1).is_ok();
    ensure!(
        !has_magic || u32::from_le_bytes(magic) != BOLT_MAGIC.0,
        "{file} is a snapshot of an etcd, which has another format: start an etcd from it, and \
         copy its keys with `quorate-etcd import --endpoints URL --data-dir DIR`"
    );
    prepare_new_member(&member)?;

    // `etcdctl snapshot save` stores a backup with a trailer. Any other file must be a backup.
    let unwrapped = NamedTempFile::new_in(&member.data_dir)?;
    let (path, backup) = match snapshot::unwrap(download, unwrapped.as_file()) {
        Ok(()) => (unwrapped.path(), Backup::read(unwrapped.path()).await?),
        Err(trailer) => match Backup::read(file).await {
            Ok(backup) => (Path::new(file), backup),
            Err(error) => bail!("{file} is neither a snapshot ({trailer}) nor a backup ({error})"),
        },
    };
    create_member(&member, path).await?;
    let (keys, revision, dir) = (backup.keys, backup.revision, member.data_dir.display());
    println!("restored {keys} keys of revision {revision} into {dir}");
    Ok(())
}

/// Checks the settings of a new member, and creates its empty data directory.
pub(crate) fn prepare_new_member(member: &MemberSettings) -> Result<()> {
    member.with_founders(member.config())?.validate()?;
    for dir in member.wal_dir.iter().chain([&member.data_dir]) {
        let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
        // The root of a new file system contains this directory.
        let is_used = entries.any(|entry| entry.file_name() != "lost+found");
        ensure!(!is_used, "{} is not empty: choose a new directory", dir.display());
    }
    prepare_directories(member)
}

/// Fills the directories of a new member. Its node opens without a network, and closes again.
pub(crate) async fn create_member(member: &MemberSettings, backup: &Path) -> Result<()> {
    let config = member.with_founders(member.config())?.initial_backup(backup);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;
    restrict_data_dir(&member.data_dir);
    Ok(node.close(CLOSE_TIMEOUT).await?)
}
