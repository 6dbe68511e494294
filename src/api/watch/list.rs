//! Requests that read a range and then watch it for later changes.

use super::{Watch, Watcher};
use crate::api::Store;
use crate::api::call::{MethodCall, Steps, impl_call};
use crate::api::chunks::remove_skipped;
use crate::api::read_query::{Read, ReadQuery, impl_freshness_options, read_in_steps};
use crate::api::response::Header;
use crate::base::time::Instant;
use crate::error::Result;
use crate::mvcc::{KeyValue, MvccReader, RangePage};
use crate::requests::{ChunkPage, ChunkQuery, Freshness, read};

/// A request that reads a range and then watches it for later changes, without a gap.
///
/// Created by [`Watch::list`](crate::watch::Watch::list) and
/// [`WatchCompacted::relist`](crate::watch::WatchCompacted::relist). Every change is either part of
/// the listing or an event of the watcher, and never both. The options `no_puts` and
/// `no_deletes` apply only to the events.
///
/// By default the listing is linearizable. [`serializable`](Self::serializable),
/// [`at_least`](Self::at_least) and [`max_staleness`](Self::max_staleness) allow older
/// data. The whole listing is held in memory. It shares the values that the store has in
/// memory.
///
/// # Errors
///
/// The errors of [`RangeRead`](crate::kv::RangeRead) and of
/// [`Watch::start`](crate::watch::Watch::start).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("config/color", "green").await?;
/// let mut listing = store.watch(quorate::KeyRange::prefix("config/")).list().await?;
/// store.put("config/size", "41").await?;
///
/// // The first put is in the listing, and the second put is an event.
/// assert_eq!(listing.kvs.len(), 1);
/// assert_eq!(listing.kvs[0].key(), b"config/color");
/// let batch = listing.watcher.next().await.unwrap()?;
/// assert_eq!(batch.events()[0].key(), b"config/size");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
#[doc(alias("ListWatch", "ListerWatcher"))]
pub struct ListAndWatch {
    pub(in crate::api) call: MethodCall<Read<ListQuery>>,
}

impl_call!(ListAndWatch -> Listing);
impl_freshness_options!(ListAndWatch);

#[derive(Debug)]
pub(crate) struct ListQuery {
    pub(in crate::api) watch: Watch,
    /// The watcher, once the call is submitted. It is started before the range is read.
    watcher: Option<Watcher>,
}

/// The response to a [`ListAndWatch`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Listing {
    /// The member that has responded, and the revision of the listing.
    pub header: Header,
    /// The keys of the range and their values at the revision in `header`, in ascending order.
    pub kvs: Vec<KeyValue>,
    /// A watcher that delivers every event after the revision in `header`.
    pub watcher: Watcher,
}

impl ListQuery {
    pub(crate) fn new(watch: Watch) -> Self {
        Self { watch, watcher: None }
    }

    /// Returns the query for the first chunk. It sets no limits, so the member decides the size.
    fn first_chunk(&self) -> ChunkQuery {
        ChunkQuery {
            range: self.watch.spec.range.clone(),
            at: None,
            after: None,
            max_keys: usize::MAX,
            max_bytes: usize::MAX,
            keys_only: false,
        }
    }
}

impl ReadQuery for ListQuery {
    type Lookup = read::Chunk;
    type Response = Listing;

    fn prepare(&mut self, _: &Store) -> Result<()> {
        self.watcher = Some(self.watch.start()?);
        Ok(())
    }

    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        deadline: Option<Instant>,
    ) -> Result<Steps<Listing>> {
        let mut watcher = self.watcher.take().expect("`prepare` has started the watcher");
        read_in_steps(store, reader, &watcher.list_query(), deadline, move |store, page| {
            let (revision, kvs) = watcher.continue_after(page);
            Listing { header: Header::new(store, revision), kvs, watcher }
        })
    }

    fn to_lookup(&self, freshness: Freshness) -> read::Chunk {
        read::Chunk { query: self.first_chunk(), freshness }
    }

    /// On a client, takes the first chunk and returns the steps that request the remaining chunks.
    ///
    /// A client reads in chunks, because the size of one response is limited.
    fn convert(
        &mut self,
        store: &Store,
        mut page: ChunkPage,
        deadline: Option<Instant>,
    ) -> Result<Steps<Listing>> {
        let mut watcher = self.watcher.take().expect("`prepare` has started the watcher");
        let revision = page.revision;
        // Position the watcher now, so that the member keeps the changes after `revision` while
        // the client reads the other chunks.
        watcher.continue_after(RangePage { revision, kvs: Vec::new(), more: false, count: 0 });

        let store = store.clone();
        let first = self.first_chunk();
        let reserved = self.watch.reserved_keys();
        Ok(Steps::of(async move {
            let mut after = remove_skipped(&mut page, &first.range, reserved);
            let mut kvs = page.kvs;
            while after.is_some() {
                let query = ChunkQuery { at: Some(revision), after, ..first.clone() };
                let freshness = Freshness { serializable: true, ..Freshness::default() };
                let request = read::Chunk { query, freshness };
                let default_timeout = store.backend_limits().request_timeout;
                let timeout = deadline.map_or(default_timeout, |at| at.since(store.now()));
                let mut page = store.start(request, timeout.max(default_timeout))?.await?;
                after = remove_skipped(&mut page, &first.range, reserved);
                kvs.extend(page.kvs);
            }

            let header = Header::new(&store, revision);
            let kvs = store.scope().strip_kvs(kvs);
            Ok(Listing { header, kvs, watcher })
        }))
    }
}
