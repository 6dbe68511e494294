//! Indexes of a cache, which find records by a function of their values.
//!
//! An index takes the changes of its cache in each look-up. So its function runs on the thread of
//! a caller, and never under the lock of the cache or on the thread of a client.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Codec, Json, Typed, TypedCache, TypedStore, decode_kv};
use crate::api::cache::CacheEntry;
use crate::api::call::{Call, yield_now};
use crate::api::{CacheChange, ChangeFeed, KeptVersions};
use crate::base::application_code::contain_panic;
use crate::base::escaped::Escaped;
use crate::base::log_limit::LogLimit;
use crate::base::sync::Mutex;
use crate::base::undecodable_records::{MAX_REPORTED_RECORDS, UndecodableRecord};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyValue;

/// The number of records that a new index takes before it lets other tasks run.
const STEP_RECORDS: usize = 512;

/// Finds the records of a [`TypedCache`] by terms of the type `K`, such as their owners.
///
/// Created by [`TypedCache::index`]. An index exists only in the memory of this process. It follows
/// the writes of all programs, so it never differs from the records.
///
/// A look-up shows one revision, and is as recent as a read of the cache. For a linearizable
/// look-up, call [`catch_up`](crate::watch::Cache::catch_up) first. A look-up is no part of a
/// transaction, so its result can change before a commit.
///
/// A look-up sends no request. It first indexes the records that have changed since the previous
/// look-up. Apart from that, its time depends only on the size of its result. An index takes about
/// 150 bytes for a record with one short term. It is cheap to clone, and keeps its cache alive.
///
/// # Errors
///
/// The errors of [`Cache`](crate::watch::Cache), and [`Undecodable`](ErrorKind::Undecodable) while
/// the cache has a record that cannot be decoded, or for which the function panics. Such a record
/// could have any term, so it fails all look-ups, unless they [skip](Self::skip_undecodable) it. So
/// does a corrupt value. The error names the key.
///
/// The index logs an undecodable record when it finds it, and raises an
/// [alarm](crate::alarm::AlarmKind::UndecodableRecord). A client has that alarm in its metrics,
/// until the first look-up after the repair.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Task {
///     worker: Option<String>,
/// }
///
/// let tasks = store.scoped("tasks/").typed::<Task>();
/// let cache = tasks.cache(..).await?;
/// let by_worker = cache.index(|task| task.worker.clone()).await?;
///
/// tasks.put("7", Task { worker: Some("ada".into()) }).await?;
/// tasks.put("8", Task { worker: None }).await?;
/// assert_eq!(by_worker.get("ada")?[0].kv.key(), b"7");
/// assert_eq!(by_worker.count("grace")?, 0);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[doc(alias("Indexer", "secondary index"))]
pub struct CacheIndex<K, T, C = Json> {
    shared: Arc<IndexShared<K, T, C>>,
    skips_undecodable: bool,
}

struct IndexShared<K, T, C> {
    records: TypedStore<T, C>,
    terms_of: TermFunction<K, T>,
    feed: ChangeFeed,
    /// Changes are taken from `feed` only under this lock, so they are applied in their order.
    entries: Mutex<IndexEntries<K>>,
    log: LogLimit,
}

type Terms<K> = SmallVec<K, 1>;
type TermFunction<K, T> = Box<dyn Fn(&T) -> Terms<K> + Send + Sync>;

struct IndexEntries<K> {
    /// No set is empty.
    by_term: BTreeMap<K, BTreeSet<CacheEntry>>,
    /// The terms of each record that has some. They are kept, because another call of the function
    /// could return others, and so leave entries behind.
    by_record: BTreeMap<CacheEntry, Terms<K>>,
    /// The records whose terms are unknown, with the causes.
    undecodable: BTreeMap<CacheEntry, Error>,
    /// Keeps the alarm about the first of these records raised.
    report: Option<Arc<[UndecodableRecord]>>,
}

impl<T: 'static, C: Codec<T>> TypedCache<T, C> {
    /// Creates an index, in which a record has the terms that `terms_of` returns for its value.
    ///
    /// The function returns any number of terms, for example as an `Option`, an array or a `Vec`.
    /// It should be fast, and depend only on the value. The call completes when all records are
    /// indexed, and lets other tasks run meanwhile. See [`CacheIndex`].
    ///
    /// # Errors
    ///
    /// The errors of [`Cache`](crate::watch::Cache).
    pub fn index<K, I>(
        &self,
        terms_of: impl Fn(&T) -> I + Send + Sync + 'static,
    ) -> Call<CacheIndex<K, T, C>>
    where
        K: Ord + Clone + Send + 'static,
        I: IntoIterator<Item = K>,
    {
        let cache = self.clone();
        Call::new(self.records.store(), async move |_| {
            let shared = IndexShared {
                records: cache.records.clone(),
                terms_of: Box::new(move |value| terms_of(value).into_iter().collect()),
                feed: ChangeFeed::new(&cache, KeptVersions::None)?,
                entries: Mutex::new(IndexEntries {
                    by_term: BTreeMap::new(),
                    by_record: BTreeMap::new(),
                    undecodable: BTreeMap::new(),
                    report: None,
                }),
                log: LogLimit::default(),
            };
            // Count the steps, because the feed of a busy cache may never become empty.
            for _ in 0..cache.len()?.div_ceil(STEP_RECORDS) {
                shared.apply(&mut shared.entries.lock(), shared.feed.take(STEP_RECORDS));
                yield_now().await;
            }
            Ok(CacheIndex { shared: Arc::new(shared), skips_undecodable: false })
        })
    }
}

impl<K: Ord + Clone, T, C: Codec<T>> CacheIndex<K, T, C> {
    /// Makes the look-ups of this handle leave out the records that cannot be decoded.
    ///
    /// Use it where an incomplete result is better than none, for example while a newer version of
    /// your program writes a new variant. The alarm is raised all the same. A corrupt value then
    /// fails only the look-ups of the terms that it last had. Earlier clones are not affected.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("mail", "not a number").await?;
    /// store.put("web", "8080").await?;
    ///
    /// let by_port = store.typed::<u16>().cache(..).await?.index(|port| [*port]).await?;
    /// assert!(by_port.count(&8080).is_err());
    /// assert_eq!(by_port.skip_undecodable().count(&8080)?, 1);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[must_use]
    pub fn skip_undecodable(self) -> Self {
        Self { skips_undecodable: true, ..self }
    }

    /// Returns the records that have `term`, in ascending order of their keys.
    ///
    /// # Errors
    ///
    /// The errors of [`CacheIndex`].
    pub fn get<Q: Ord + ?Sized>(&self, term: &Q) -> Result<Vec<Typed<T>>>
    where
        K: Borrow<Q>,
    {
        let found = self.look_up(term, |found| Vec::from_iter(found.iter().cloned()))?;
        found.into_iter().map(|entry| self.shared.records.decode(entry.0)).collect()
    }

    /// Like [`get`](Self::get), but returns only the keys, and decodes no value.
    ///
    /// # Errors
    ///
    /// The errors of [`CacheIndex`].
    pub fn keys<Q: Ord + ?Sized>(&self, term: &Q) -> Result<Vec<Bytes>>
    where
        K: Borrow<Q>,
    {
        let key = |entry: &CacheEntry| Bytes::copy_from_slice(entry.0.key());
        self.look_up(term, |found| found.iter().map(key).collect())
    }

    /// Returns the number of records that have `term`, without visiting them.
    ///
    /// # Errors
    ///
    /// The errors of [`CacheIndex`].
    pub fn count<Q: Ord + ?Sized>(&self, term: &Q) -> Result<usize>
    where
        K: Borrow<Q>,
    {
        self.look_up(term, BTreeSet::len)
    }

    fn look_up<Q: Ord + ?Sized, R>(
        &self,
        term: &Q,
        read: impl FnOnce(&BTreeSet<CacheEntry>) -> R,
    ) -> Result<R>
    where
        K: Borrow<Q>,
    {
        let shared = &*self.shared;
        // Update the cache before the index is locked, because that can wake tasks.
        shared.feed.cache().revision()?;
        let mut entries = shared.entries.lock();
        let (changes, unreadable) = shared.feed.take_all();
        shared.apply(&mut entries, changes);

        if !self.skips_undecodable
            && let Some(cause) = entries.undecodable.values().next()
        {
            let mut error = cause.clone();
            error.add_note(
                "the index cannot tell whether this record matches: repair or delete it, or call \
                 skip_undecodable",
            );
            return Err(error);
        }
        let none = BTreeSet::new();
        let found = entries.by_term.get(term).unwrap_or(&none);
        let fails_look_up = |key: &[u8]| !self.skips_undecodable || found.contains(key);
        match unreadable.into_iter().find(|(key, _)| fails_look_up(key)) {
            Some((_, error)) => Err(error),
            None => Ok(read(found)),
        }
    }
}

impl<K: Ord + Clone, T, C: Codec<T>> IndexShared<K, T, C> {
    fn apply(&self, entries: &mut IndexEntries<K>, changes: impl IntoIterator<Item = CacheChange>) {
        let mut is_report_outdated = false;
        for change in changes {
            entries.remove(change.key());
            is_report_outdated |= entries.undecodable.remove(change.key()).is_some();
            let CacheChange::Put { kv, .. } = change else { continue };
            if let Err(error) = self.add(entries, &kv) {
                self.log_undecodable(&error);
                entries.undecodable.insert(CacheEntry(kv), error);
                is_report_outdated = true;
            }
        }
        if is_report_outdated {
            entries.report = self.report(&entries.undecodable);
        }
    }

    fn add(&self, entries: &mut IndexEntries<K>, kv: &KeyValue) -> Result<()> {
        let mut added = None;
        // A panic must not lose the other changes, which the feed no longer has.
        contain_panic("the function of an index", || {
            added = Some(match decode_kv(self.records.codec(), kv) {
                Ok(value) => {
                    entries.insert(CacheEntry(kv.clone()), (self.terms_of)(&value));
                    Ok(())
                }
                Err(error) => Err(error),
            });
        });
        added.unwrap_or_else(|| {
            let key = kv.key().escape_ascii();
            let text = format!("the function of an index has panicked for the value of \"{key}\"");
            Err(Error::new(ErrorKind::Undecodable, text))
        })
    }

    fn log_undecodable(&self, error: &Error) {
        let store = self.records.store();
        let Some(hidden) = self.log.admit(store.now()) else { return };
        let scope = store.scope().prefix().escape_ascii();
        // A subscriber that panics must not lose the other changes either.
        contain_panic("the subscriber of the log", || {
            tracing::warn!(
                scope = %Escaped(&scope), error = %Escaped(error), hidden,
                "an index cannot read a record"
            );
        });
    }

    /// Raises the alarm about the first of `records`, until the result is dropped.
    fn report(&self, records: &BTreeMap<CacheEntry, Error>) -> Option<Arc<[UndecodableRecord]>> {
        if records.is_empty() {
            return None;
        }
        let store = self.records.store();
        let first = records.keys().take(MAX_REPORTED_RECORDS).map(|CacheEntry(kv)| {
            let key = [store.scope().prefix(), kv.key()].concat();
            UndecodableRecord { key, mod_revision: kv.mod_revision() }
        });
        Some(store.backend().roles().undecodable_records.add(first.collect()))
    }
}

impl<K: Ord + Clone> IndexEntries<K> {
    fn insert(&mut self, record: CacheEntry, terms: Terms<K>) {
        for term in &terms {
            self.by_term.entry(term.clone()).or_default().insert(record.clone());
        }
        if !terms.is_empty() {
            self.by_record.insert(record, terms);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        for term in self.by_record.remove(key).unwrap_or_default() {
            // A record can have a term twice.
            let Some(records) = self.by_term.get_mut(&term) else { continue };
            records.remove(key);
            if records.is_empty() {
                self.by_term.remove(&term);
            }
        }
    }
}

impl<K, T, C> Clone for CacheIndex<K, T, C> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), skips_undecodable: self.skips_undecodable }
    }
}

impl<K, T, C> fmt::Debug for CacheIndex<K, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CacheIndex").field(self.shared.feed.cache()).finish()
    }
}
