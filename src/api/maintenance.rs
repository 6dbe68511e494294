//! Compactions and hashes.

use super::call::{Method, MethodCall, Steps, SubmitContext, Submitted, impl_call, yield_now};
use super::encode::encode_command;
use super::response::{CompactResponse, HashResponse, Header};
use crate::api::Store;
use crate::base::ids::Revision;
use crate::error::Result;
use crate::mvcc::STEP_KEYS;
use crate::requests::command::{self, Compacted};
use crate::requests::{HashResult, KeyHash, read, write};

/// A request that discards old versions, created by [`Store::compact`](crate::Store::compact).
///
/// The request discards all versions that reads at the given revision or later do not need. All
/// data at that revision and later stays readable. A member rejects reads of older revisions as
/// soon as it has applied the compaction. It frees the memory later, in small steps in the
/// background.
///
/// # Errors
///
/// - [`is_compacted`](crate::Error::is_compacted) if the store is already compacted up to the
///   revision.
/// - [`FutureRevision`](crate::ErrorKind::FutureRevision) if the revision does not exist yet.
/// - The errors of [`Put`](crate::kv::Put) that do not concern keys.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let old = store.put("color", "green").await?.header.revision;
/// let new = store.put("color", "blue").await?.header.revision;
///
/// store.compact(new).await?;
/// let error = store.get("color").at(old).await.unwrap_err();
/// assert_eq!(error.kind(), quorate::ErrorKind::Compacted(new));
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Compact {
    pub(in crate::api) call: MethodCall<CompactMethod>,
}

impl_call!(Compact -> CompactResponse);

#[derive(Debug)]
pub(crate) struct CompactMethod {
    revision: Revision,
    physical: bool,
}

impl CompactMethod {
    pub(crate) fn new(revision: Revision) -> Self {
        Self { revision, physical: false }
    }
}

impl Compact {
    /// Completes the request only after this member has freed the memory of the discarded versions.
    ///
    /// This takes a few seconds for a million versions, and longer while a long read still needs
    /// some of them. After the timeout the request fails with
    /// [`Timeout`](crate::ErrorKind::Timeout), and the member continues to free the memory.
    ///
    /// The request never waits for a watcher. Versions that slow watchers still need stay in
    /// memory, up to [`max_watch_history_bytes`](crate::Config::max_watch_history_bytes).
    pub fn physical(mut self) -> Self {
        self.call.method_mut().physical = true;
        self
    }
}

impl Method for CompactMethod {
    type BackendResponse = Compacted;
    type Response = CompactResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.store.scope().check_whole_store("a compaction")?;
        let encoded = encode_command(context.store, command::Compact { revision: self.revision })?;
        if self.physical {
            context.submit(write::Compact { command: encoded.command })
        } else {
            context.submit(encoded)
        }
    }

    fn finish(&mut self, store: &Store, response: Compacted) -> Result<Steps<CompactResponse>> {
        Ok(Steps::Done(CompactResponse { header: Header::new(store, response.revision) }))
    }
}

/// A request that hashes the data of this member, created by [`Store::hash`](crate::Store::hash).
///
/// The hash covers all readable versions of all keys up to a revision, which is by default the
/// current revision of this member. Two members that are compacted at the same revision must have
/// the same hash for the same revision. If the hashes differ, the data differs. Discarded versions
/// are never included, even if their memory is not freed yet.
///
/// The thread that polls the future or calls `wait` computes the hash, at about 1 GB/s. The future
/// lets other tasks run after every few thousand versions. Reads and writes continue meanwhile. No
/// Raft leader is required. To make sure that the hash includes a recent write, set its revision
/// with [`at`](HashRead::at).
///
/// # Errors
///
/// - [`is_compacted`](crate::Error::is_compacted) or
///   [`FutureRevision`](crate::ErrorKind::FutureRevision) if *this member* has compacted the
///   revision that was set with [`at`](HashRead::at), or has not reached it yet.
/// - [`Overloaded`](crate::ErrorKind::Overloaded), [`Closed`](crate::ErrorKind::Closed) or
///   [`Halted`](crate::ErrorKind::Halted) if the node cannot complete the request.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let revision = store.put("color", "green").await?.header.revision;
/// let hash = store.hash().await?.hash;
///
/// // A later write changes the current hash, but not the hash of that revision.
/// store.put("color", "blue").await?;
/// assert_ne!(store.hash().await?.hash, hash);
/// assert_eq!(store.hash().at(revision).await?.hash, hash);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct HashRead {
    pub(in crate::api) call: MethodCall<HashMethod>,
}

impl_call!(HashRead -> HashResponse);

#[derive(Debug, Default)]
pub(crate) struct HashMethod {
    /// `None` for the current revision of this member.
    at: Option<Revision>,
}

impl HashRead {
    /// Sets the last revision that the hash covers. Revision 0 means the current one.
    pub fn at(mut self, revision: Revision) -> Self {
        self.call.method_mut().at = Some(revision);
        self
    }
}

impl Method for HashMethod {
    type BackendResponse = HashResult;
    type Response = HashResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.store.scope().check_whole_store("a hash")?;
        context.store.scope().check_maintenance("hash the store")?;
        context.submit(read::Hash { at: self.at })
    }

    fn finish(&mut self, store: &Store, response: HashResult) -> Result<Steps<HashResponse>> {
        let history = match response {
            HashResult::Pinned(history) => *history,
            HashResult::Done(KeyHash { current, value, revision, compacted }) => {
                let header = Header::new(store, current);
                return Ok(Steps::Done(HashResponse { header, hash: value, revision, compacted }));
            }
        };

        // The node has not computed the hash. It has only protected its history from garbage
        // collection. Compute the hash here, on the caller's thread.
        let header = Header::new(store, history.revision());
        let at = self.at;
        Ok(Steps::of(async move {
            let mut progress = history.start_hash(at)?;
            loop {
                if let Some(hash) = progress.step(STEP_KEYS) {
                    return Ok(HashResponse {
                        header,
                        hash: hash.value,
                        revision: hash.revision,
                        compacted: hash.compacted,
                    });
                }
                yield_now().await;
            }
        }))
    }
}
