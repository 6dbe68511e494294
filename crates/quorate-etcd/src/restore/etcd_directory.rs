//! Converts a directory that `etcdctl snapshot restore` or `etcdutl` has made, at the first start.
//!
//! Its files are renamed in place, because `member` and `wal-dir` can be mounted volumes:
//!
//! 1. Convert `snap/db` to a backup. A failure leaves the directory as it was.
//! 2. Rename the log of etcd. While the renamed log exists, all files of a node are incomplete.
//! 3. Remove such files, and create the member from the backup.
//! 4. Rename `snap/db`, which completes the conversion. Remove the log of etcd.
//!
//! After a crash, the next start repeats the steps. The database is never changed or removed.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use quorate::Escaped;

use super::convert::{ConvertOptions, convert};
use super::create_member;
use super::etcd_log::{ListedMember, read_members};
use crate::directory::{MemberPaths, find_files, remove_file, rename_file};
use crate::settings::MemberSettings;

const DATABASE: &str = "db";
const CONVERTED_DATABASE: &str = "db.converted";

/// The name of the only log segment that etcd's restore writes. During the conversion, the file is
/// renamed to `RENAMED_SEGMENT`.
const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";
const RENAMED_SEGMENT: &str = "etcd-log.converting";

const REMEDY: &str = "start that etcd, run `etcdctl snapshot save FILE`, and create a new \
                      directory with `quorate-etcd restore FILE`";

/// Prepares a member's directory for its start. Converts a directory that etcd's tools have
/// restored, and fails if an etcd server has run in it.
pub(crate) async fn prepare_start(member: &MemberSettings) -> Result<()> {
    let paths = MemberPaths::new(member);
    if paths.snap.join(DATABASE).exists() {
        convert_directory(member, &paths).await?;
    }
    for log in find_logs(&paths)? {
        ensure!(
            log.ends_with(RENAMED_SEGMENT),
            "{} is the log of an etcd: {REMEDY}",
            log.display()
        );
        remove_file(&log)?;
    }
    ensure!(
        !paths.staging.exists(),
        "the restore into {} is incomplete: remove this directory and the files in wal-dir, and \
         restore again",
        paths.member.display()
    );
    paths.create()
}

/// Returns whether the member's directory was converted from one that etcd's tools restored.
pub(super) fn was_converted(member: &MemberSettings) -> bool {
    MemberPaths::new(member).snap.join(CONVERTED_DATABASE).exists()
}

async fn convert_directory(member: &MemberSettings, paths: &MemberPaths) -> Result<()> {
    let database = paths.snap.join(DATABASE);
    let dir = paths.member.display();
    // etcd locks its database too, so this detects a running etcd.
    let lock =
        File::open(&database).with_context(|| format!("cannot read {}", database.display()))?;
    lock.try_lock().with_context(|| format!("another process uses {dir}: stop it first"))?;
    let logs = find_logs(paths)?;
    if !logs.iter().any(|log| log.ends_with(RENAMED_SEGMENT)) {
        check_no_node(paths)?;
    }
    let (log, listed) = read_log(paths, &logs)?;
    let restored = restored_settings(member, listed)?;
    restored.config().address(restored.listed_address()?).validate()?;

    paths.end_restore()?;
    paths.begin_restore()?;
    let options = ConvertOptions { skips_digest: true, discards_auth: false };
    let converted = convert(&database, &paths.staging, options).await;
    if converted.is_err() {
        // Ignore a cleanup failure, so that the conversion's error is reported. The next start
        // cleans up again.
        let _ = paths.end_restore();
    }
    let (file, backup) = converted?;
    let renamed = log.with_file_name(RENAMED_SEGMENT);
    rename_file(log, &renamed)?;
    paths.remove_node()?;
    create_member(&restored, &file, backup.revision, 0).await?;
    paths.end_restore()?;

    let kept = paths.snap.join(CONVERTED_DATABASE);
    rename_file(&database, &kept)?;
    remove_file(&renamed)?;
    tracing::info!(
        keys = backup.keys, revision = %backup.revision, original = %Escaped(kept.display()),
        "converted the directory of a restored etcd: the original is no longer needed"
    );
    Ok(())
}

/// Returns the log segments written by etcd, which are named SEQUENCE-INDEX.wal.
fn find_logs(paths: &MemberPaths) -> Result<Vec<PathBuf>> {
    let is_log = |name: &str| {
        name == RENAMED_SEGMENT || name.strip_suffix(".wal").is_some_and(|stem| stem.contains('-'))
    };
    // Fall back to the default log directory, because the restore may have run without `wal-dir`.
    let logs = find_files(&paths.wal, is_log)?;
    if logs.is_empty() { find_files(&paths.member.join("wal"), is_log) } else { Ok(logs) }
}

/// Fails if the directory holds this program's files as well as etcd's database, because it is then
/// unclear which data the operator wants.
fn check_no_node(paths: &MemberPaths) -> Result<()> {
    let is_segment = |name: &str| name.strip_suffix(".wal").is_some_and(|stem| !stem.contains('-'));
    ensure!(
        !paths.has_member(),
        "{} contains both a member and snap/db of an etcd: remove snap/db to keep the member, or \
         restore into an empty directory",
        paths.member.display()
    );
    ensure!(
        find_files(&paths.wal, is_segment)?.is_empty(),
        "{} contains the log of an earlier member: empty it to start from the restored data",
        paths.wal.display()
    );
    Ok(())
}

/// Returns the path of the log that etcd's restore wrote, and the members listed in that log.
fn read_log<'a>(paths: &MemberPaths, logs: &'a [PathBuf]) -> Result<(&'a Path, Vec<ListedMember>)> {
    let dir = paths.member.display();
    match logs {
        [] => bail!(
            "{dir} contains the database of an etcd without its log: check wal-dir, or create a \
             new directory with `quorate-etcd restore {dir}/snap/db --skip-hash-check`"
        ),
        [log] if log.ends_with(FIRST_SEGMENT) || log.ends_with(RENAMED_SEGMENT) => {
            let members = File::open(log).map_err(anyhow::Error::from).and_then(read_members);
            let failure =
                || format!("cannot read {} (if an etcd has used it, {REMEDY})", log.display());
            if let Some(members) = members.with_context(failure)? {
                return Ok((log, members));
            }
        }
        _ => {}
    }
    bail!("an etcd has used {dir}, and its log has another format: {REMEDY}")
}

/// Returns a copy of `member` that uses the member list and peer URLs from etcd's restore.
///
/// As in etcd, the name of this member still comes from the current settings.
fn restored_settings(member: &MemberSettings, listed: Vec<ListedMember>) -> Result<MemberSettings> {
    let mut initial_cluster = BTreeMap::new();
    for ListedMember { name, peer_urls, is_own } in listed {
        let name = if is_own { member.name.clone() } else { name };
        ensure!(
            initial_cluster.insert(name.clone(), peer_urls).is_none(),
            "{name:?} is the name of another restored member: correct name or data-dir"
        );
    }
    let peer_urls =
        initial_cluster.get(&member.name).context("the log of etcd lacks its member")?;
    let peer_urls = peer_urls.clone();
    Ok(MemberSettings { peer_urls, initial_cluster, list_error: None, ..member.clone() })
}
