//! Reads a range in chunks at one revision, for ranges that are too large to hold in memory.
//!
//! The request only determines the revision of all chunks. They are read on the caller's thread.
//! Between two chunks the iterator keeps only the last key and a pin, which prevents the garbage
//! collection of versions that are still to be read. The first chunk is small, so that it is
//! available soon. The size then doubles with every chunk up to a limit.

#[cfg(test)]
mod tests;

use std::iter::FusedIterator;

use super::operation::{Operation, Read, ReadQuery};
use crate::api::Store;
use crate::api::call::Steps;
use crate::error::Result;
use crate::ids::Revision;
use crate::mvcc::{KeyRange, KeyValue, MvccReader, RevisionPin};

/// The number of keys in the first chunk.
const FIRST_CHUNK_KEYS: usize = 10;

/// The default of [`ChunkedRead::chunk_keys`].
const DEFAULT_CHUNK_KEYS: usize = 1_000;

/// The default of [`ChunkedRead::chunk_bytes`].
const DEFAULT_CHUNK_BYTES: usize = 1 << 20;

/// A request that reads a range in chunks, created by [`Store::chunks`].
///
/// The response is an iterator over the chunks. The request determines the revision of all chunks.
/// By default it is linearizable. [`serializable`](Operation::serializable),
/// [`at_least`](Operation::at_least) and [`max_staleness`](Operation::max_staleness) allow older
/// data.
///
/// # Errors
///
/// The errors of [`Get`](crate::kv::Get).
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::KeyRange;
///
/// let mut bytes = 0;
/// for chunk in store.chunks(KeyRange::prefix("jobs/")).chunk_bytes(64 << 10).await? {
///     bytes += chunk?.iter().map(|kv| kv.value().len()).sum::<usize>();
/// }
/// let now = store.get("color").await?.header.revision;
/// for chunk in store.chunks(..).at(now).keys_only().chunk_keys(100).await? {
///     println!("{} keys", chunk?.len());
/// }
/// # Ok(())
/// # }
/// ```
pub type ChunkedRead = Operation<RangeChunks, Read<ChunksQuery>>;

#[derive(Debug)]
pub struct ChunksQuery {
    range: KeyRange,
    /// `None` for the newest revision.
    at: Option<Revision>,
    limits: ChunkLimits,
}

/// The maximum size of a chunk, and whether it contains values.
#[derive(Clone, Copy, Debug)]
struct ChunkLimits {
    max_keys: usize,
    max_bytes: usize,
    keys_only: bool,
}

/// The chunks of a range, as an iterator. Created by [`Store::chunks`].
///
/// All chunks are read at the same revision, in ascending order of the keys. Together they are
/// equal to the result of [`Store::range`] at that revision. No chunk is empty. The iterator reads
/// each chunk from the memory of this member. It never waits, so async code can use it too. It ends
/// after the last key, or after the first error.
///
/// The values in a chunk share the memory of the store. This memory is not freed before the chunk
/// is dropped, even if the keys are overwritten meanwhile. Each value can also keep up to 64 KiB of
/// other data in memory, because values share pages. So process a chunk and drop it. Copy the
/// values that you keep.
///
/// # Errors
///
/// After a compaction, this member keeps the versions that the iterator still needs. The iterator
/// fails with [`is_compacted`](crate::Error::is_compacted) if its revision is more than
/// `max_pinned_revisions` behind the current one, or if this member installs a snapshot that does
/// not contain the revision. It fails with [`is_closed`](crate::Error::is_closed) after the node
/// was closed.
#[derive(Debug)]
pub struct RangeChunks {
    store: Store,
    /// The range, with the prefix of the scope.
    range: KeyRange,
    limits: ChunkLimits,
    revision: Revision,
    /// The last key of the previous chunk, with the prefix of the scope.
    after: Option<Vec<u8>>,
    /// The maximum number of keys in the next chunk.
    next_keys: usize,
    /// Keeps the revision readable. `None` after the last key.
    pin: Option<RevisionPin>,
}

impl ChunksQuery {
    pub(crate) fn new(range: KeyRange) -> Self {
        let limits = ChunkLimits {
            max_keys: DEFAULT_CHUNK_KEYS,
            max_bytes: DEFAULT_CHUNK_BYTES,
            keys_only: false,
        };
        Self { range, at: None, limits }
    }
}

impl ChunkedRead {
    /// Reads the state at `revision`, like [`Get::at`](crate::kv::Get::at).
    pub fn at(mut self, revision: Revision) -> Self {
        self.method_mut().query.at = Some(revision);
        self
    }

    /// Returns keys without their values. Revisions, versions and leases are still returned.
    pub fn keys_only(mut self) -> Self {
        self.method_mut().query.limits.keys_only = true;
        self
    }

    /// Sets the maximum number of keys in a chunk. The default is 1,000, and 0 means 1.
    pub fn chunk_keys(mut self, keys: usize) -> Self {
        self.method_mut().query.limits.max_keys = keys.max(1);
        self
    }

    /// Sets the maximum size of the keys and values in a chunk, in bytes. The default is 1 MiB.
    ///
    /// A chunk contains at least one key, even if that exceeds the limit.
    pub fn chunk_bytes(mut self, bytes: usize) -> Self {
        self.method_mut().query.limits.max_bytes = bytes;
        self
    }
}

impl ReadQuery for ChunksQuery {
    type Response = RangeChunks;

    fn prepare(&mut self, store: &Store) -> Result<()> {
        self.range = store.scope().full_range(self.range.clone())?;
        Ok(())
    }

    fn run(&mut self, store: &Store, reader: &MvccReader) -> Result<Steps<RangeChunks>> {
        let pin = reader.pin(self.at)?;
        Ok(Steps::Done(RangeChunks {
            store: store.clone(),
            range: self.range.clone(),
            limits: self.limits,
            revision: pin.revision(),
            after: None,
            next_keys: self.limits.max_keys.min(FIRST_CHUNK_KEYS),
            pin: Some(pin),
        }))
    }
}

impl RangeChunks {
    /// Returns the revision of all chunks.
    ///
    /// To receive the later changes, [watch](Store::watch) the range from the next revision on.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    fn read_chunk(&mut self) -> Result<Option<Vec<KeyValue>>> {
        let Some(pin) = &self.pin else { return Ok(None) };
        // Fails if the node has shut down.
        self.store.node().intact_reader()?;
        let mut kvs = pin.chunk(&self.range, self.after.as_deref(), self.next_keys)?;
        if self.limits.keys_only {
            kvs = kvs.into_iter().map(KeyValue::without_value).collect();
        }
        let fitting_keys = count_fitting(&kvs, self.limits.max_bytes);
        if fitting_keys < kvs.len() {
            // Later keys are probably as large as these, so request fewer keys next time.
            kvs.truncate(fitting_keys);
            self.next_keys = fitting_keys;
        } else {
            if kvs.len() < self.next_keys {
                self.pin = None;
            }
            self.next_keys = self.next_keys.saturating_mul(2).min(self.limits.max_keys);
        }
        self.after = kvs.last().map(|kv| kv.key().to_vec());
        Ok((!kvs.is_empty()).then(|| self.store.scope().strip_kvs(kvs)))
    }
}

/// Returns how many of the keys fit into `bytes`. At least 1, unless there are no keys.
fn count_fitting(kvs: &[KeyValue], bytes: usize) -> usize {
    let mut total = 0;
    let fits = |kv: &&KeyValue| {
        total += kv.key().len() + kv.value().len();
        total <= bytes
    };
    kvs.iter().take_while(fits).count().max(1).min(kvs.len())
}

impl Iterator for RangeChunks {
    type Item = Result<Vec<KeyValue>>;

    fn next(&mut self) -> Option<Result<Vec<KeyValue>>> {
        let chunk = self.read_chunk().transpose();
        if !matches!(chunk, Some(Ok(_))) {
            self.pin = None;
        }
        chunk
    }
}

impl FusedIterator for RangeChunks {}
