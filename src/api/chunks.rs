//! Reads a range in chunks at one revision, for ranges that are too large to hold in memory.
//!
//! On a node, the initial request only chooses the revision. The caller's thread then reads the
//! chunks, and a `RevisionPin` keeps garbage collection from freeing that revision. A client
//! requests *pages*, and its first request chooses the revision. Each page costs a round trip, so
//! it can hold many chunks: of the caller's limits, only `chunk_bytes` applies to it.
//!
//! The first chunk is small, so that it is available soon. The size then doubles with every chunk
//! up to a limit.
//!
//! The request for a chunk has no option to skip reserved keys. So the reader removes them from
//! each page, and continues after the reserved keys of the scope in which the page ends.

#[cfg(test)]
mod tests;

use std::iter::FusedIterator;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, mem, vec};

use bytes::Bytes;
use futures_core::stream::{FusedStream, Stream};

use super::read_query::{Read, ReadQuery, impl_freshness_options};
use crate::api::Store;
use crate::api::call::{MethodCall, Steps, impl_call};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::Result;
use crate::mvcc::{KeyRange, KeyValue, MissingValues, MvccReader, ReservedKeys, RevisionPin};
use crate::requests::{ChunkPage, ChunkQuery, Freshness, read};

/// The number of keys in the first chunk.
const FIRST_CHUNK_KEYS: usize = 10;

/// The default of [`ChunkedRead::chunk_keys`].
const DEFAULT_CHUNK_KEYS: usize = 1_000;

/// The default of [`ChunkedRead::chunk_bytes`].
const DEFAULT_CHUNK_BYTES: usize = 1 << 20;

/// How many times more keys a client requests after a full page. A caller that stops early wastes
/// little, and a long range needs few round trips to reach the largest pages.
const PAGE_GROWTH: usize = 8;

/// How many keys of a chunk are read before its size is first checked.
const FIRST_PART_KEYS: usize = 64;

/// A request that reads a range in chunks, created by [`Store::chunks`].
///
/// The response is a stream of the chunks. The request determines the revision of all chunks.
/// By default it is linearizable. [`serializable`](Self::serializable),
/// [`at_least`](Self::at_least) and [`max_staleness`](Self::max_staleness) allow older
/// data.
///
/// # Errors
///
/// The errors of [`Get`](crate::kv::Get).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::KeyRange;
///
/// store.put("jobs/1", "sweep").await?;
/// store.put("jobs/2", "paint").await?;
///
/// let mut bytes = 0;
/// let mut chunks = store.chunks(KeyRange::prefix("jobs/")).chunk_bytes(64 << 10).await?;
/// while let Some(chunk) = chunks.next().await {
///     bytes += chunk?.iter().map(|kv| kv.value().len()).sum::<usize>();
/// }
/// assert_eq!(bytes, 10);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct ChunkedRead {
    pub(in crate::api) call: MethodCall<Read<ChunksQuery>>,
}

impl_call!(ChunkedRead -> RangeChunks);
impl_freshness_options!(ChunkedRead);

#[derive(Debug)]
pub(crate) struct ChunksQuery {
    /// The query for the first chunk.
    first: ChunkQuery,
    /// The maximum number of keys in any chunk.
    max_keys: usize,
    skips_reserved: bool,
}

/// The chunks of a range. Created by [`Store::chunks`], or with decoded items by a typed handle.
///
/// It is a [`Stream`], but [`next`](Self::next) needs no other crate.
/// [`into_iter`](IntoIterator::into_iter) returns a blocking iterator.
///
/// All chunks are read at the same revision, in ascending order of the keys. Together they are
/// equal to the result of [`Store::range`] at that revision. No chunk is empty. The stream ends
/// after the last key, or after the first error.
///
/// On a node, a chunk shares the values that the store has in memory. This memory is not freed
/// before the chunk is dropped, even if the keys are overwritten meanwhile. Each value can also
/// keep up to 64 KiB of other data in memory, because values share pages. So process a chunk and
/// drop it. Copy the values that you keep.
///
/// # Errors
///
/// After a compaction, a node keeps the versions that the stream still needs. The stream fails with
/// [`is_compacted`](crate::Error::is_compacted) if its revision is more than `max_pinned_revisions`
/// behind the current one, or if the member installs a snapshot that does not contain the revision.
/// It fails with [`Closed`](crate::ErrorKind::Closed) after the node was closed.
///
/// A client requests up to [`chunk_bytes`](ChunkedRead::chunk_bytes) at a time, which can be
/// several chunks. Each request has the `request_timeout` and the errors of
/// [`Get`](crate::kv::Get). It fails with `is_compacted` if the revision is compacted.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// for key in ["a", "b", "c"] {
///     store.put(key, "value").wait()?;
/// }
///
/// let mut sizes = Vec::new();
/// for chunk in store.chunks(..).keys_only().chunk_keys(2).wait()? {
///     sizes.push(chunk?.len());
/// }
/// assert_eq!(sizes, [2, 1]);
/// # Ok::<(), quorate::Error>(())
/// ```
#[must_use = "streams do nothing unless they are polled"]
pub struct RangeChunks<I = KeyValue> {
    reader: ChunkReader,
    /// Makes the items of a chunk. A typed handle decodes the values here.
    convert: Box<dyn Fn(Vec<KeyValue>) -> Vec<I> + Send + Sync>,
}

struct ChunkReader {
    store: Store,
    revision: Revision,
    /// The query for the next page. Its keys have the prefix of the scope.
    query: ChunkQuery,
    /// The keys of the last page that the caller has not received yet.
    fetched: vec::IntoIter<KeyValue>,
    /// The maximum number of keys in the next chunk.
    next_keys: usize,
    /// The maximum number of keys in any chunk.
    max_keys: usize,
    reserved: ReservedKeys,
    /// Keeps the revision readable on a node. `None` on a client, and after the last key.
    pin: Option<RevisionPin>,
    state: ChunksState,
}

enum ChunksState {
    /// A page was returned, and other tasks have not run since.
    Returned,
    /// The next page can be read or requested.
    Idle,
    /// The next page. A client waits for its member, and a node for the values that are on disk.
    Reading(Steps<ChunkPage>),
    Ended,
}

impl ChunksQuery {
    pub(crate) fn new(range: KeyRange) -> Self {
        let first = ChunkQuery {
            range,
            at: None,
            after: None,
            max_keys: FIRST_CHUNK_KEYS,
            max_bytes: DEFAULT_CHUNK_BYTES,
            keys_only: false,
        };
        Self { first, max_keys: DEFAULT_CHUNK_KEYS, skips_reserved: true }
    }

    fn reader(&self, store: &Store, revision: Revision, state: ChunksState) -> ChunkReader {
        ChunkReader {
            store: store.clone(),
            revision,
            query: ChunkQuery { at: Some(revision), ..self.first.clone() },
            fetched: vec::IntoIter::default(),
            next_keys: self.first.max_keys,
            max_keys: self.max_keys,
            reserved: ReservedKeys::of_request(&self.first.range, self.skips_reserved),
            pin: None,
            state,
        }
    }
}

impl ChunkedRead {
    /// Reads the state at `revision`, like [`Get::at`](crate::kv::Get::at).
    pub fn at(mut self, revision: Revision) -> Self {
        self.call.method_mut().query.first.at = Some(revision);
        self
    }

    /// Returns keys without their values. Revisions, versions and leases are still returned.
    pub fn keys_only(mut self) -> Self {
        self.call.method_mut().query.first.keys_only = true;
        self
    }

    /// Also returns the reserved keys, like
    /// [`RangeRead::include_reserved`](crate::kv::RangeRead::include_reserved).
    pub fn include_reserved(mut self) -> Self {
        self.call.method_mut().query.skips_reserved = false;
        self
    }

    /// Sets the maximum number of keys in a chunk. The default is 1,000, and 0 means 1.
    pub fn chunk_keys(mut self, keys: usize) -> Self {
        let query = &mut self.call.method_mut().query;
        query.max_keys = keys.max(1);
        query.first.max_keys = query.max_keys.min(FIRST_CHUNK_KEYS);
        self
    }

    /// Sets the maximum size of the keys and values in a chunk, in bytes. The default is 1 MiB.
    ///
    /// A chunk contains at least one key, even if that exceeds the limit. On a client, the limit
    /// is at most 1 MiB.
    pub fn chunk_bytes(mut self, bytes: usize) -> Self {
        self.call.method_mut().query.first.max_bytes = bytes;
        self
    }
}

impl ReadQuery for ChunksQuery {
    type Lookup = read::Chunk;
    type Response = RangeChunks;

    fn prepare(&mut self, store: &Store) -> Result<()> {
        self.first.range = store.scope().full_range(self.first.range.clone())?;
        store.scope().check_read(&self.first.range)
    }

    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        _: Option<Instant>,
    ) -> Result<Steps<RangeChunks>> {
        let pin = reader.pin(self.first.at)?;
        let reader = self.reader(store, pin.revision(), ChunksState::Idle);
        Ok(Steps::Done(RangeChunks::new(ChunkReader { pin: Some(pin), ..reader })))
    }

    fn to_lookup(&self, freshness: Freshness) -> read::Chunk {
        read::Chunk { query: self.first.clone(), freshness }
    }

    fn convert(
        &mut self,
        store: &Store,
        page: ChunkPage,
        _: Option<Instant>,
    ) -> Result<Steps<RangeChunks>> {
        let reader = self.reader(store, page.revision, ChunksState::Reading(Steps::Done(page)));
        Ok(Steps::Done(RangeChunks::new(reader)))
    }
}

impl RangeChunks {
    fn new(reader: ChunkReader) -> Self {
        Self { reader, convert: Box::new(|kvs| kvs) }
    }

    #[cfg(feature = "serde")]
    pub(super) fn convert<I>(
        self,
        convert: impl Fn(Vec<KeyValue>) -> Vec<I> + Send + Sync + 'static,
    ) -> RangeChunks<I> {
        RangeChunks { reader: self.reader, convert: Box::new(convert) }
    }
}

impl<I> RangeChunks<I> {
    /// Returns the next chunk, or `None` after the end.
    ///
    /// Await it, or call [`wait`](NextChunk::wait) to block. Dropping the future loses no chunk.
    #[expect(clippy::should_implement_trait, reason = "returns a future")]
    pub fn next(&mut self) -> NextChunk<'_, I> {
        NextChunk { chunks: self }
    }

    /// Returns the revision of all chunks.
    ///
    /// To receive the later changes, [watch](Store::watch) the range from the next revision on.
    pub fn revision(&self) -> Revision {
        self.reader.revision
    }
}

impl ChunkReader {
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Vec<KeyValue>>>> {
        let chunk = loop {
            if let Some(chunk) = self.take_chunk() {
                break Some(Ok(chunk));
            }
            match ready!(self.poll_page(context)) {
                Ok(Some(page)) => self.advance(page),
                Ok(None) => break None,
                Err(error) => break Some(Err(error)),
            }
        };
        if matches!(self.state, ChunksState::Ended) {
            self.pin = None;
        }
        Poll::Ready(chunk)
    }

    /// Returns the next page, or `None` after the end.
    ///
    /// Whenever this returns `Ready`, `self.state` is `Ended`. [`advance`](Self::advance) then
    /// changes the state if more pages follow.
    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<ChunkPage>>> {
        loop {
            self.state = match mem::replace(&mut self.state, ChunksState::Ended) {
                // A read on a node is usually ready at once. Yield between chunks, so that a long
                // range does not keep the other tasks of the thread from running.
                ChunksState::Returned if self.pin.is_some() => {
                    self.state = ChunksState::Idle;
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                ChunksState::Returned | ChunksState::Idle => {
                    ChunksState::Reading(self.start_read()?)
                }
                ChunksState::Reading(Steps::Left(mut steps)) => {
                    let Poll::Ready(page) = steps.poll(context) else {
                        self.state = ChunksState::Reading(Steps::Left(steps));
                        return Poll::Pending;
                    };
                    ChunksState::Reading(Steps::Done(page?))
                }
                ChunksState::Reading(Steps::Done(page)) => return Poll::Ready(Ok(Some(page))),
                ChunksState::Ended => return Poll::Ready(Ok(None)),
            };
        }
    }

    /// Reads the next page on a node, or requests it on a client.
    fn start_read(&self) -> Result<Steps<ChunkPage>> {
        if let Some(pin) = &self.pin {
            // Fails if the node has shut down.
            let reader = self.store.reader()?;
            let (page, missing) = read_chunk(reader, pin, &self.query, self.reserved)?;
            return Ok(self.store.finish_read(page, missing, None, |_, page| page));
        }

        let freshness = Freshness { at_least: self.revision, ..Freshness::default() };
        let request = read::Chunk { query: self.query.clone(), freshness };
        self.store.start(request, self.store.backend_limits().request_timeout).map(Steps::of)
    }

    /// Keeps the selected keys of `page`, and prepares the query for the next page.
    fn advance(&mut self, mut page: ChunkPage) {
        self.query.max_keys = if page.kvs.len() < self.query.max_keys {
            // The page is short because it hit the byte limit, or because the range has ended.
            // Later entries probably have a similar size, so request only this many keys next time.
            page.kvs.len()
        } else if self.pin.is_some() {
            self.query.max_keys.saturating_mul(2).min(self.max_keys)
        } else {
            self.query.max_keys.saturating_mul(PAGE_GROWTH)
        };
        self.query.after = remove_skipped(&mut page, &self.query.range, self.reserved);
        if self.query.after.is_some() {
            self.state = ChunksState::Returned;
        }
        self.fetched = self.store.scope().strip_kvs(page.kvs).into_iter();
    }

    /// Cuts the next chunk from the last page, if any of its keys are left.
    fn take_chunk(&mut self) -> Option<Vec<KeyValue>> {
        let chunk: Vec<_> = match self.fetched.len() {
            0 => return None,
            // This reuses the memory of a whole page.
            left if left <= self.next_keys => mem::take(&mut self.fetched).collect(),
            _ => self.fetched.by_ref().take(self.next_keys).collect(),
        };
        self.next_keys = (2 * chunk.len()).min(self.max_keys);
        Some(chunk)
    }
}

/// Removes the keys that the read skips from `page`.
///
/// Returns the key after which the next page of `range` begins, or `None` after the last page.
pub(super) fn remove_skipped(
    page: &mut ChunkPage,
    range: &KeyRange,
    reserved: ReservedKeys,
) -> Option<Bytes> {
    let last = page.kvs.last().filter(|_| page.more);
    let after = last.map(|last| reserved.resume_after(last.key()));
    page.kvs.retain(|kv| !reserved.skips(kv.key()));
    after.filter(|after| range.contains(after))
}

/// Reads one chunk at the pinned revision. Also returns which values must still be read from disk.
///
/// The page still contains the skipped keys, but needs none of their values from the disk.
pub(crate) fn read_chunk(
    reader: &MvccReader,
    pin: &RevisionPin,
    query: &ChunkQuery,
    reserved: ReservedKeys,
) -> Result<(ChunkPage, Option<MissingValues>)> {
    let max_keys = query.max_keys.max(1);
    let mut kvs = Vec::<KeyValue>::new();
    // Read growing parts, because `max_bytes` may hold only a few of the keys.
    while kvs.len() < max_keys && count_fitting(&kvs, query.max_bytes) == kvs.len() {
        let wanted = (3 * kvs.len()).max(FIRST_PART_KEYS).min(max_keys - kvs.len());
        let after = kvs.last().map(KeyValue::key).or(query.after.as_deref());
        let part = pin.chunk(&query.range, after, wanted)?;
        let is_last = part.len() < wanted;
        kvs.extend(part.into_iter().map(|kv| {
            let is_wasted_read = kv.lacks_value() && reserved.skips(kv.key());
            if query.keys_only || is_wasted_read { kv.without_value() } else { kv }
        }));
        if is_last {
            break;
        }
    }
    let fitting_keys = count_fitting(&kvs, query.max_bytes);
    let more = fitting_keys < kvs.len() || kvs.len() == max_keys;
    kvs.truncate(fitting_keys);
    let missing = reader.fill_cached(pin.revision(), &mut kvs)?;
    Ok((ChunkPage { revision: pin.revision(), kvs, more }, missing))
}

/// Returns how many leading `kvs` fit into `bytes`, but at least 1 unless `kvs` is empty.
fn count_fitting(kvs: &[KeyValue], bytes: usize) -> usize {
    let mut total = 0;
    for (index, kv) in kvs.iter().enumerate() {
        total += kv.key().len() + kv.value_len();
        if total > bytes {
            return index.max(1);
        }
    }
    kvs.len()
}

impl<I> Stream for RangeChunks<I> {
    type Item = Result<Vec<I>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.reader.poll_chunk(context).map_ok(&self.convert)
    }
}

impl<I> FusedStream for RangeChunks<I> {
    fn is_terminated(&self) -> bool {
        matches!(self.reader.state, ChunksState::Ended) && self.reader.fetched.len() == 0
    }
}

impl<I> IntoIterator for RangeChunks<I> {
    type Item = Result<Vec<I>>;
    type IntoIter = ChunkIter<I>;

    fn into_iter(self) -> ChunkIter<I> {
        ChunkIter { chunks: self }
    }
}

impl<I> fmt::Debug for RangeChunks<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RangeChunks")
            .field("query", &self.reader.query)
            .field("ended", &self.is_terminated())
            .finish_non_exhaustive()
    }
}

/// A future for the next chunk of [`RangeChunks`].
///
/// It returns `None` after the end. Dropping it loses no chunk.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// store.put("color", "green").wait()?;
///
/// let mut chunks = store.chunks(..).wait()?;
/// assert_eq!(chunks.next().wait().unwrap()?[0].key(), b"color");
/// assert!(chunks.next().wait().is_none());
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct NextChunk<'a, I = KeyValue> {
    chunks: &'a mut RangeChunks<I>,
}

impl<I> NextChunk<'_, I> {
    /// Blocks the thread until the next chunk arrives.
    ///
    /// Do not call this on a thread of an async runtime: await the future there.
    pub fn wait(mut self) -> Option<Result<Vec<I>>> {
        let store = self.chunks.reader.store.clone();
        store.block_on(None, |context| Pin::new(&mut self).poll(context)).unwrap_or_else(|| {
            self.chunks.reader.state = ChunksState::Ended;
            self.chunks.reader.pin = None;
            Some(Err(store.shutdown_error()))
        })
    }
}

impl<I> Future for NextChunk<'_, I> {
    type Output = Option<Result<Vec<I>>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut *self.chunks).poll_next(context)
    }
}

/// A blocking iterator over [`RangeChunks`].
#[derive(Debug)]
pub struct ChunkIter<I = KeyValue> {
    chunks: RangeChunks<I>,
}

impl<I> Iterator for ChunkIter<I> {
    type Item = Result<Vec<I>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.chunks.next().wait()
    }
}

impl<I> FusedIterator for ChunkIter<I> {}
