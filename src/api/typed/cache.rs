//! Caches that decode their values.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use super::{Codec, DecodeError, Json, StoreCodec, Typed, decode, decode_item};
use crate::api::{Cache, CacheChange, CacheSubscription};
use crate::error::Result;
use crate::mvcc::KeyRange;

/// A [`Cache`] whose values have the type `T`.
///
/// Created by [`TypedStore::cache`](crate::typed::TypedStore::cache). It has the methods of a
/// `Cache`. Each read decodes the values that it returns, so an invalid value affects only the
/// reads of its key.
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
    codec: Arc<StoreCodec<C>>,
    values: PhantomData<fn() -> T>,
}

impl<T, C: Codec<T>> TypedCache<T, C> {
    pub(super) fn new(cache: Cache, codec: Arc<StoreCodec<C>>) -> Self {
        Self { cache, codec, values: PhantomData }
    }

    /// Returns a key and its decoded value, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable), and the errors of [`Cache::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Typed<T>>> {
        self.cache.get(key)?.map(|kv| decode(&*self.codec, kv)).transpose()
    }

    /// Returns the keys of `range` with their decoded values, in ascending order.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache::range`]. A value that cannot be decoded is an error only in its item.
    pub fn range(&self, range: impl Into<KeyRange>) -> Result<Vec<Result<Typed<T>, DecodeError>>> {
        Ok(self.cache.range(range)?.into_iter().map(|kv| decode_item(&*self.codec, kv)).collect())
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
        let codec = Arc::clone(&self.codec);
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
        Self { cache: self.cache.clone(), codec: Arc::clone(&self.codec), values: PhantomData }
    }
}

impl<T, C> fmt::Debug for TypedCache<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedCache").field(&self.cache).finish()
    }
}
