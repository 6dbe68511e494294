//! etcd's hash of the keys: a CRC-32C of the versions, encoded as in a snapshot.
//!
//! `etcdutl hashkv` computes this hash from a file, so an operator can compare a backup with its
//! source. The hash of the library reads no values from the disk, but no tool of etcd computes it.
//!
//! etcd also hashes its data during each compaction, and reports that hash for the compacted
//! revision. Here that would make each compaction read all values. Instead, a member remembers the
//! hashes that it has reported.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crc32c::{crc32c, crc32c_append};
use quorate::backup::{BackupHead, BackupVersion};
use quorate::{Node, NodeId, Revision};
use tokio::sync::{Mutex, oneshot};
use tonic::Code;

use super::error::EtcdError;
use crate::database::{KEY_BUCKET, encode_version};

/// The number of revisions whose hashes a member remembers. etcd has the same limit.
const MAX_REMEMBERED: usize = 10;

/// Computes the hashes of a member.
#[derive(Default)]
pub(super) struct KeyHasher {
    /// The latest hashes that callers have requested by revision, the oldest first.
    ///
    /// The lock also allows only one hash at a time, because each occupies a thread and keeps the
    /// history from being freed.
    remembered: Arc<Mutex<VecDeque<KeyHash>>>,
}

impl KeyHasher {
    /// Hashes the history up to `requested`, or all of it for revision 0.
    pub(super) async fn hash(
        &self,
        node: &Node,
        requested: Revision,
    ) -> Result<KeyHash, EtcdError> {
        let mut remembered = Arc::clone(&self.remembered).lock_owned().await;
        let member = node.id();
        let reader = node.backup_reader().await?;
        let revision = resolve_revision(reader.head(), requested)?;
        let compacted = reader.head().compacted;
        let is_same = move |hash: &KeyHash| hash.member == member && hash.revision == revision;
        if compacted == Some(requested)
            && let Some(hash) = remembered.iter().copied().find(is_same)
        {
            return Ok(hash);
        }

        let (sender, receiver) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let versions = || {
                let is_newer = |version: &BackupVersion| version.mod_revision > revision;
                let versions = reader
                    .versions()
                    .take_while(move |version| !version.as_ref().is_ok_and(is_newer));
                // Stop if the caller has left, so that its retry does not wait for this hash.
                versions.map(|version| {
                    if sender.is_closed() { Err(EtcdError::Timeout) } else { Ok(version?) }
                })
            };
            let result = hash_versions(versions, compacted).map(|value| KeyHash {
                value,
                revision,
                compacted,
                member,
            });
            if let Ok(hash) = result
                && requested > compacted.unwrap_or_default()
            {
                remembered.retain(|hash| !is_same(hash));
                if remembered.len() == MAX_REMEMBERED {
                    remembered.pop_front();
                }
                remembered.push_back(hash);
            }
            // This fails only if the caller has left.
            let _ = sender.send(result);
        });
        let lost = |_| EtcdError::Other(Code::Internal, "the thread of the hash has failed".into());
        receiver.await.map_err(lost)?
    }
}

/// A hash, which is comparable with those that have the same `revision` and `compacted`.
#[derive(Clone, Copy)]
pub(super) struct KeyHash {
    pub(super) value: u32,
    pub(super) revision: Revision,
    pub(super) compacted: Option<Revision>,
    /// A node that heals replaces its data and its id, and must not report its former hashes.
    member: NodeId,
}

fn resolve_revision(head: &BackupHead, requested: Revision) -> Result<Revision, EtcdError> {
    if requested.get() == 0 {
        Ok(head.revision)
    } else if requested > head.revision {
        Err(EtcdError::FutureRevision)
    } else if Some(requested) < head.compacted {
        Err(EtcdError::Compacted)
    } else {
        Ok(requested)
    }
}

/// Hashes all versions after `compacted`, and the older puts that are not outdated.
fn hash_versions<I: Iterator<Item = Result<BackupVersion, EtcdError>>>(
    versions: impl Fn() -> I,
    compacted: Option<Revision>,
) -> Result<u32, EtcdError> {
    let outdated = match compacted {
        Some(compacted) => find_outdated_keys(versions(), compacted)?,
        None => BTreeSet::new(),
    };
    let mut hash = crc32c(KEY_BUCKET.as_bytes());
    for version in versions() {
        let version = version?;
        let is_omitted = Some(version.mod_revision) <= compacted
            && (version.is_deletion() || outdated.contains(&version.key[..]));
        if !is_omitted {
            let (position, stored) = encode_version(version);
            hash = crc32c_append(crc32c_append(hash, &position), &stored);
        }
    }
    Ok(hash)
}

/// Returns the keys whose version at `compacted` etcd omits, because a later change replaces it.
fn find_outdated_keys(
    versions: impl Iterator<Item = Result<BackupVersion, EtcdError>>,
    compacted: Revision,
) -> Result<BTreeSet<Vec<u8>>, EtcdError> {
    let mut outdated = BTreeSet::new();
    let mut live_keys = 0_i64;
    for version in versions {
        let version = version?;
        if version.mod_revision <= compacted {
            live_keys += i64::from(!version.is_deletion());
        } else if version.version == 1 {
            live_keys += 1;
        } else {
            live_keys -= i64::from(version.is_deletion());
            // Copy the key, because it may share its memory with a value from the disk.
            outdated.insert(version.key.to_vec());
        }
    }
    // etcd omits no put if all keys are deleted.
    Ok(if live_keys == 0 { BTreeSet::new() } else { outdated })
}
