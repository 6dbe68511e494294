//! `restore`: creates the data directory of one member of a new cluster from a snapshot.
//!
//! Each restored directory initially holds a separate cluster. If `initial-cluster` has several
//! members, these clusters do not accept requests yet. When the members start, they all join one of
//! the restored clusters, or the old cluster if that still has a quorum.
//!
//! A single-member cluster accepts requests right after the restore, and never joins another
//! cluster. So its first start fails if `initial-cluster` now names other members. A directory
//! restored by etcd's own tools only causes a warning.
//!
//! It is enough to restore one member, and to start the others with empty directories. The input
//! can also be a backup of the library, or with `--skip-hash-check` a copy of etcd's
//! `member/snap/db`. The alarm `NOSPACE` survives a restore.

pub(crate) mod convert;
mod etcd_directory;
mod etcd_log;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate::members::MemberState;
use quorate::{Backup, ClusterId, LocalNetwork, Node, Revision};

use self::convert::{ConvertOptions, convert, is_database};
pub(crate) use self::etcd_directory::prepare_start;
use crate::directory::{MemberPaths, find_files};
use crate::server::CLOSE_TIMEOUT;
use crate::settings::{MemberSettings, SettingValues};

/// The election timeout of the temporary node that a restore runs without a network. It is short,
/// because bootstrapping a cluster waits two timeouts for the other members.
const OFFLINE_ELECTION_TIMEOUT: Duration = Duration::from_millis(200);

/// The file in the data directory that contains the [`RestoreMark`].
pub(crate) const MARK_FILE: &str = "restored";

/// The attribute that records which snapshot a cluster began from. Its value is the snapshot's
/// revision.
const ORIGIN_ATTRIBUTE: &str = "origin";

pub(crate) async fn run(file: &str, values: &SettingValues) -> Result<()> {
    let bump: u64 = values.number("bump-revision")?;
    let member = MemberSettings::new(values)?;
    member.config().address(member.listed_address()?).validate()?;
    let paths = MemberPaths::new(&member);
    for dir in [&paths.member, &paths.wal] {
        // Ignore `lost+found`, because the directory may be the root of a new file system.
        let is_empty = find_files(dir, |name| name != "lost+found")?.is_empty();
        ensure!(is_empty, "{} is not empty: choose a new directory", dir.display());
    }

    let dirs = [&paths.wal, &paths.snap].into_iter().flat_map(|dir| dir.ancestors());
    let mut new_dirs: Vec<PathBuf> = dirs.filter(|dir| !dir.exists()).map(Into::into).collect();
    // Sort each directory before its parent, which is the order in which they can be removed.
    new_dirs.sort_by(|a, b| b.cmp(a));
    paths.create()?;
    paths.begin_restore()?;

    let options = ConvertOptions {
        skips_digest: values.is_true("skip-hash-check"),
        discards_auth: values.is_true("discard-auth"),
    };
    let restored = restore_file(Path::new(file), &member, &paths.staging, options, bump).await;
    if restored.is_err() {
        // Clean up. If the node's files cannot be removed, skip `end_restore`, so that the
        // directory stays marked as an incomplete restore.
        let cleaned = paths.remove_node().and_then(|()| paths.end_restore());
        if cleaned.is_ok() {
            for dir in &new_dirs {
                // A leftover directory is harmless, so report only the error of the restore.
                let _ = fs::remove_dir(dir);
            }
        }
    }
    let Backup { keys, revision, .. } = restored?;
    paths.end_restore()?;
    println!("restored {keys} keys of revision {revision} into {}", member.data_dir.display());
    Ok(())
}

/// Creates a member from a snapshot of etcd or from a backup of the library.
async fn restore_file(
    file: &Path,
    member: &MemberSettings,
    staging: &Path,
    options: ConvertOptions,
    bump: u64,
) -> Result<Backup> {
    let (path, backup) = if is_database(file)? {
        convert(file, staging, options).await?
    } else {
        ensure!(!options.discards_auth, "discard-auth needs a file of `etcdctl snapshot save`");
        let failure =
            || format!("cannot read {} as a snapshot of etcd or a backup", file.display());
        (file.to_owned(), Backup::read(file).await.with_context(failure)?)
    };
    create_member(member, &path, backup.revision, bump).await?;
    Ok(backup)
}

/// Fills a new member's directories from `backup`, by briefly running its node without a network.
///
/// `revision` is the revision of the backup. The new cluster skips at least `bump` revisions.
async fn create_member(
    member: &MemberSettings,
    backup: &Path,
    revision: Revision,
    bump: u64,
) -> Result<()> {
    let config = member
        .config()
        .address(member.listed_address()?)
        .election_timeout(OFFLINE_ELECTION_TIMEOUT)
        .heartbeat_interval(OFFLINE_ELECTION_TIMEOUT / 10);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;
    // Without a bump, pass no revision, so that the library refuses an implausible clock.
    let above = if bump == 0 { 0 } else { revision.get().saturating_add(bump) };
    let bootstrap = node.bootstrap_from(backup).above_revision(Revision::new(above));
    bootstrap.attribute(ORIGIN_ATTRIBUTE, revision.to_string()).await?;
    let mark = RestoreMark { cluster: node.status().cluster, revision };
    node.close(CLOSE_TIMEOUT).await?;
    let file = member.member_dir().join(MARK_FILE);
    let write = |mut file: File| file.write_all(mark.encode().as_bytes()).and(file.sync_all());
    File::create(&file).and_then(write).with_context(|| format!("cannot write {}", file.display()))
}

/// Logs whether the restore into `data_dir` took effect. Call this when the member is ready.
pub(crate) async fn report_outcome(node: &Node, data_dir: &Path) -> quorate::Result<()> {
    let Some(mark) = RestoreMark::read(data_dir) else { return Ok(()) };
    let origin = node.store().attributes().get(ORIGIN_ATTRIBUTE).await?;
    mark.log_outcome(node.status().cluster, origin.as_deref());
    // Ignore a failure: the next start then merely logs the outcome again.
    let _ = fs::remove_file(data_dir.join(MARK_FILE));
    Ok(())
}

/// Identifies the cluster that a restore has created. The mark stays in the data directory until
/// the member first becomes ready.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoreMark {
    cluster: ClusterId,
    /// The revision of the snapshot.
    revision: Revision,
}

impl RestoreMark {
    pub(crate) fn read(data_dir: &Path) -> Option<Self> {
        Self::decode(&fs::read(data_dir.join(MARK_FILE)).ok()?)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (cluster, revision) = str::from_utf8(bytes).ok()?.split_once(' ')?;
        let cluster = cluster.parse().ok()?;
        let revision = revision.parse().ok()?;
        Some(Self { cluster: ClusterId::new(cluster), revision: Revision::new(revision) })
    }

    fn encode(self) -> String {
        format!("{} {}", self.cluster.get(), self.revision.get())
    }

    /// Fails if the member was restored alone, but `initial-cluster` names other members.
    ///
    /// If it started, the member would accept writes independently of those other members.
    pub(crate) async fn check_members(self, node: &Node, member: &MemberSettings) -> Result<()> {
        if !member.has_others() || node.status().cluster != self.cluster {
            return Ok(());
        }
        if node.members().list_local().await?.members.len() != 1 {
            return Ok(());
        }
        ensure!(
            etcd_directory::was_converted(member),
            "{} was restored as a cluster of one member, but initial-cluster names others: restore \
             into an empty directory with this initial-cluster, or list only {:?} to run it alone",
            member.data_dir.display(),
            member.name
        );
        // etcd's own tools restored this directory, so only warn. etcd itself starts in this
        // situation, and the usual recovery procedure for a kubeadm cluster relies on that.
        tracing::warn!(
            "this member was restored as a cluster of one member, and ignores initial-cluster: \
             stop the other members, and add them again with empty directories"
        );
        Ok(())
    }

    /// Tells the operator to expect warnings while the restored members agree on one copy of the
    /// data.
    pub(crate) fn explain_wait(self, node: &Node) {
        let status = node.status();
        if status.state == MemberState::Bootstrapping && status.cluster == self.cluster {
            tracing::info!(
                "this member was restored, and waits for the others: expect rejected connections \
                 until they agree on one copy of the data, and then \"healed\" from the others"
            );
        }
    }

    /// `cluster` is the cluster of the ready member, and `origin` its [`ORIGIN_ATTRIBUTE`].
    fn log_outcome(self, cluster: ClusterId, origin: Option<&[u8]>) {
        let set_aside = format!("*.aside-{}", self.cluster);
        if cluster == self.cluster {
            tracing::info!("the restore is complete");
        } else if origin == Some(self.revision.to_string().as_bytes()) {
            tracing::info!(
                set_aside,
                "the restore is complete: this member has joined a cluster from the same snapshot, \
                 and no longer needs its own copy"
            );
        } else {
            tracing::warn!(
                set_aside,
                "the restore had no effect: this member has joined a running cluster with other \
                 data, and keeps the restored files aside"
            );
        }
    }
}
