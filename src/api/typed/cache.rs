//! Caches that decode their values.

use std::fmt;
use std::ops::Deref;

use super::{Codec, DecodeError, Json, Typed, TypedStore, decode, decode_items};
use crate::api::{Cache, CacheChange, CacheSubscription};
use crate::error::Result;
use crate::mvcc::KeyRange;

/// A [`Cache`] whose values have the type `T`.
///
/// Created by [`TypedStore::cache`](crate::typed::TypedStore::cache). It has the methods of a
/// `Cache`. Each read decodes the values that it returns, so an invalid value affects only the
/// reads of its key. An [index](Self::index) finds records by their values, and a
/// [controller](Self::reconcile) calls a function for each record that changes.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let ports = store.scoped("ports/").typed::<u16>();
/// let cache = ports.cache(..).await?;
/// assert!(cache.get("web")?.is_none());
///
/// ports.put("web", 8080).await?;
/// assert_eq!(cache.get("web")?.unwrap().value, 8080);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub struct TypedCache<T, C = Json> {
    cache: Cache,
    pub(super) records: TypedStore<T, C>,
}

impl<T, C: Codec<T>> TypedCache<T, C> {
    pub(super) fn new(cache: Cache, records: TypedStore<T, C>) -> Self {
        Self { cache, records }
    }

    /// Returns the handle that has created the cache, for writes and for pages.
    pub fn store(&self) -> &TypedStore<T, C> {
        &self.records
    }

    /// Returns a key and its decoded value, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable), and the errors of [`Cache::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Typed<T>>> {
        self.cache.get(key)?.map(|kv| self.records.decode(kv)).transpose()
    }

    /// Returns the keys of `range` with their decoded values, in ascending order.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache::range`]. A value that cannot be decoded is an error only in its item.
    pub fn range(&self, range: impl Into<KeyRange>) -> Result<Vec<Result<Typed<T>, DecodeError>>> {
        Ok(decode_items(self.records.codec(), self.cache.range(range)?))
    }

    /// Adds a function that is called for every change, like [`Cache::on_change`].
    ///
    /// It receives the key, and what [`get`](Self::get) returns right after the change.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache`].
    pub fn on_change(
        &self,
        mut callback: impl FnMut(&[u8], Result<Option<Typed<T>>>) + Send + 'static,
    ) -> Result<CacheSubscription>
    where
        T: 'static,
    {
        let codec = self.records.shared_codec();
        self.cache.on_change(move |_, change| match change {
            CacheChange::Put { kv, .. } => {
                callback(kv.key(), decode(&*codec, kv.clone()).map(Some));
            }
            CacheChange::Delete { prev, .. } => callback(prev.key(), Ok(None)),
        })
    }
}

impl<T, C> Deref for TypedCache<T, C> {
    type Target = Cache;

    fn deref(&self) -> &Cache {
        &self.cache
    }
}

impl<T, C> Clone for TypedCache<T, C> {
    fn clone(&self) -> Self {
        Self { cache: self.cache.clone(), records: self.records.clone() }
    }
}

impl<T, C> fmt::Debug for TypedCache<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedCache").field(&self.cache).finish()
    }
}
