//! Requests that read a range and then watch it for later changes.

use super::{Watch, Watcher};
use crate::api::Store;
use crate::api::call::Steps;
use crate::api::operation::{Operation, Read, ReadQuery, read_in_steps};
use crate::api::response::Header;
use crate::error::Result;
use crate::mvcc::{KeyValue, MvccReader};

/// A request that reads a range and then watches it for later changes, without a gap.
///
/// Created by [`Watch::list`](crate::watch::Watch::list) and
/// [`WatchCompacted::relist`](crate::watch::WatchCompacted::relist). Every change is either part of
/// the listing or an event of the watcher, and never both. The filters of the watch apply to events
/// only: the listing contains all keys.
///
/// By default the listing is linearizable. [`serializable`](Operation::serializable),
/// [`at_least`](Operation::at_least) and [`max_staleness`](Operation::max_staleness) allow older
/// data. The whole listing is held in memory at once. Its values share the memory of the store.
///
/// # Errors
///
/// The errors of [`RangeRead`](crate::kv::RangeRead) and of
/// [`Watch::start`](crate::watch::Watch::start).
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::{EventKind, KeyRange};
/// use std::collections::BTreeMap;
///
/// let mut listing = store.watch(KeyRange::prefix("config/")).list().await?;
/// let mut config: BTreeMap<_, _> =
///     listing.kvs.iter().map(|kv| (kv.key().to_vec(), kv.value().to_vec())).collect();
/// while let Some(batch) = listing.watcher.next().await {
///     for event in batch? {
///         match event.kind() {
///             EventKind::Put => config.insert(event.key().to_vec(), event.kv().value().to_vec()),
///             EventKind::Delete => config.remove(event.key()),
///         };
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub type ListAndWatch = Operation<Listing, Read<ListQuery>>;

#[derive(Debug)]
pub struct ListQuery {
    watch: Watch,
    /// Set when the call is submitted: the watcher starts before anything is read.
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
}

impl ReadQuery for ListQuery {
    type Response = Listing;

    fn prepare(&mut self, _: &Store) -> Result<()> {
        self.watcher = Some(self.watch.start()?);
        Ok(())
    }

    fn run(&mut self, store: &Store, reader: &MvccReader) -> Result<Steps<Listing>> {
        let mut watcher = match self.watcher.take() {
            Some(watcher) => watcher,
            None => self.watch.start()?,
        };
        read_in_steps(store, reader, &watcher.list_query(), move |store, page| {
            let (revision, kvs) = watcher.continue_after(page);
            Listing { header: Header::new(store, revision), kvs, watcher }
        })
    }
}
