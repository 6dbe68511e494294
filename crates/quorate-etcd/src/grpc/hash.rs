//! etcd's hash of the keys: a CRC-32C of the versions, encoded as in a snapshot.
//!
//! `etcdutl hashkv` computes this hash from a file, so an operator can compare a backup with its
//! source. The hash of the library reads no values from the disk, but no tool of etcd computes it.
//!
//! A compaction changes the hash of its revision, but etcd keeps reporting the earlier one. Here,
//! the member that serves the compaction stores that hash in an attribute, if it has reported one.
//! So all members report the same hash. Hashing during each compaction, as etcd does, would make
//! every member read all values from its disk.
//!
//! A hash reads all values twice, and slows down while clients write. So a large store needs a
//! longer `--command-timeout` in `etcdctl`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;
use prost::Message;
use quorate::backup::{BackupHead, BackupReader, BackupVersion};
use quorate::{Node, NodeId, Revision, Store};
use quorate_tcp::internals::run_blocking;
use tokio::sync::oneshot;
use tonic::Code;

use super::error::EtcdError;
use crate::database::{KEY_BUCKET, encode_version};

/// The attribute with the [`KeyHash`] that a revision had before it was compacted.
const HASH_ATTRIBUTE: &str = "hash-before-compaction";

/// The number of revisions whose hashes a member remembers. etcd has the same limit.
const MAX_REMEMBERED: usize = 10;

/// A hash, which is comparable with those that have the same `revision` and `compacted`.
#[derive(Clone, Copy, Message)]
pub(super) struct KeyHash {
    #[prost(uint32, tag = "1")]
    pub(super) value: u32,
    #[prost(uint64, tag = "2")]
    pub(super) revision: u64,
    #[prost(uint64, optional, tag = "3")]
    pub(super) compacted: Option<u64>,
    /// The hash of the keys that exist at `revision`, which no compaction changes.
    #[prost(uint32, tag = "4")]
    live_value: u32,
}

/// Computes the hashes of a member.
#[derive(Default)]
pub(super) struct KeyHasher {
    /// Allows one hash at a time, because each occupies a thread and retains the history.
    running: Arc<tokio::sync::Mutex<()>>,
    /// The latest hashes that callers have requested by revision, the oldest first. Each has the id
    /// of the member, because a node that heals replaces its id and its data.
    remembered: Mutex<VecDeque<(NodeId, KeyHash)>>,
}

impl KeyHasher {
    /// Hashes the history up to `requested`, or all of it for revision 0.
    ///
    /// Also returns the revision that the store had when the hash began.
    pub(super) async fn hash(
        &self,
        node: &Node,
        requested: Revision,
    ) -> Result<(KeyHash, Revision), EtcdError> {
        let running = Arc::clone(&self.running).lock_owned().await;
        let member = node.id();
        let reader = node.applied_reader().await?;
        let current = reader.head().revision;
        let revision = resolve_revision(reader.head(), requested)?;
        let stored = reader.head().attributes.get(HASH_ATTRIBUTE.as_bytes());
        let stored = stored.and_then(|bytes| KeyHash::decode(&bytes[..]).ok());

        let (sender, _receiver) = oneshot::channel::<()>();
        let task = run_blocking(move || {
            let _running = running;
            // Stop if the call is cancelled, so that its retry does not wait for this hash.
            hash_history(&reader, revision, || sender.is_closed())
        });
        let hash =
            task.await.map_err(|error| EtcdError::Other(Code::Internal, error.to_string()))??;

        let reported = if requested.get() == 0 {
            hash
        } else if hash.compacted == Some(hash.revision) {
            // A member whose keys differ must not hide that behind the hash of another member.
            let has_same_keys = |stored: &KeyHash| {
                stored.revision == hash.revision && stored.live_value == hash.live_value
            };
            stored.filter(has_same_keys).unwrap_or(hash)
        } else {
            self.remember(member, hash);
            hash
        };
        Ok((reported, current))
    }

    fn remember(&self, member: NodeId, hash: KeyHash) {
        let mut remembered = self.remembered.lock();
        remembered.retain(|(_, other)| other.revision != hash.revision);
        if remembered.len() == MAX_REMEMBERED {
            remembered.pop_front();
        }
        remembered.push_back((member, hash));
    }

    /// Stores the hash that this member has reported for `revision`, if there is one.
    pub(super) async fn prepare_compaction(&self, node: &Node, store: &Store, revision: Revision) {
        let is_wanted = |(member, hash): &(NodeId, KeyHash)| {
            *member == node.id() && hash.revision == revision.get()
        };
        let reported = self.remembered.lock().iter().copied().find(is_wanted);
        let Some((_, hash)) = reported else { return };
        // The linearizable read lets a lagging member learn of a later compaction, whose hash it
        // must not replace.
        let has_caught_up = store.attributes().get(HASH_ATTRIBUTE).await.is_ok();
        if has_caught_up && node.status().store.compacted < Some(revision) {
            // A failure must not prevent the compaction, which may be needed to free space.
            let _ = store.attributes().put(HASH_ATTRIBUTE, hash.encode_to_vec()).await;
        }
    }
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

/// Hashes the versions up to `revision`, in two passes.
fn hash_history(
    reader: &BackupReader,
    revision: Revision,
    is_cancelled: impl Fn() -> bool,
) -> Result<KeyHash, EtcdError> {
    let compacted = reader.head().compacted;
    let is_newer = |version: &BackupVersion| version.mod_revision > revision;
    let versions = || {
        let older = reader.versions().take_while(|version| !version.as_ref().is_ok_and(is_newer));
        older.map(|version| if is_cancelled() { Err(EtcdError::Timeout) } else { Ok(version?) })
    };
    let changes = KeyChanges::find(versions(), compacted)?;
    let mut value = crc32c(KEY_BUCKET.as_bytes());
    let mut live_value = 0;
    for version in versions() {
        let version = version?;
        let is_live = changes.is_live(&version);
        // Of the compacted versions, etcd hashes the live ones, or all puts if no key exists.
        let is_hashed = Some(version.mod_revision) > compacted
            || is_live
            || (changes.live_keys == 0 && !version.is_deletion());
        let (position, stored) = encode_version(version);
        let append_to = |hash| crc32c_append(crc32c_append(hash, &position), &stored);
        if is_hashed {
            value = append_to(value);
        }
        if is_live {
            live_value = append_to(live_value);
        }
    }
    let compacted = compacted.map(Revision::get);
    Ok(KeyHash { value, revision: revision.get(), compacted, live_value })
}

/// How the keys have changed since the last compaction.
#[derive(Default)]
struct KeyChanges {
    /// The last revision that has overwritten or deleted each key.
    replaced_at: BTreeMap<Vec<u8>, Revision>,
    /// The number of keys that exist after the last change.
    live_keys: i64,
}

impl KeyChanges {
    fn find(
        versions: impl Iterator<Item = Result<BackupVersion, EtcdError>>,
        compacted: Option<Revision>,
    ) -> Result<Self, EtcdError> {
        let mut changes = Self::default();
        for version in versions {
            let version = version?;
            if Some(version.mod_revision) <= compacted {
                changes.live_keys += i64::from(!version.is_deletion());
            } else if version.version == 1 {
                changes.live_keys += 1;
            } else {
                changes.live_keys -= i64::from(version.is_deletion());
                // Copy the key, because it may share its memory with a value from the disk.
                changes.replaced_at.insert(version.key.to_vec(), version.mod_revision);
            }
        }
        Ok(changes)
    }

    /// Returns whether `version` is a put that no later change replaces.
    fn is_live(&self, version: &BackupVersion) -> bool {
        let replaced_at = self.replaced_at.get(&version.key[..]);
        !version.is_deletion() && replaced_at.is_none_or(|at| *at <= version.mod_revision)
    }
}
