//! Typed values in a function that runs as a transaction.

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;

use super::{Codec, Json, encode, merge_for, undecodable};
use crate::api::Transaction;
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::mvcc::{IntoBytes, KeyRange};

/// Reads and writes values of the type `T` in a [`Transaction`].
///
/// Created by [`Transaction::typed`] and [`Transaction::typed_with`]. Once a typed read has found
/// [unknown fields](super::TypedStore#unknown-fields) in a key, a put of that key keeps them.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let count = store.transact(async |tx| {
///     let mut counters = tx.typed::<u64>();
///     let visits = counters.get("visits").await?.unwrap_or(0);
///     counters.put("visits", visits + 1)
/// });
/// count.await?;
/// assert_eq!(store.typed::<u64>().get("visits").await?.unwrap().value, 1);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub struct TypedTransaction<'t, T, C = Json> {
    tx: &'t mut Transaction,
    codec: &'t C,
    values: PhantomData<fn() -> T>,
}

impl Transaction {
    /// Returns a view of this transaction whose values have the type `T` and are stored as JSON.
    pub fn typed<T>(&mut self) -> TypedTransaction<'_, T>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        self.typed_with(&Json)
    }

    /// Returns a view of this transaction whose values have the type `T`, encoded by `codec`.
    ///
    /// The view borrows the codec, because the function of a transaction can run several times.
    pub fn typed_with<'t, T, C: Codec<T>>(
        &'t mut self,
        codec: &'t C,
    ) -> TypedTransaction<'t, T, C> {
        TypedTransaction { tx: self, codec, values: PhantomData }
    }
}

impl<T, C: Codec<T>> TypedTransaction<'_, T, C> {
    /// Returns the decoded value of a key.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable), and the errors of [`Transaction::get`].
    pub async fn get(&mut self, key: impl IntoBytes) -> Result<Option<T>> {
        let key = key.into_bytes();
        self.tx.get(key.clone()).await?.map(|value| self.decode(key, value)).transpose()
    }

    /// Returns the keys and decoded values of a range, in order.
    ///
    /// # Errors
    ///
    /// The errors of [`Transaction::range`]. A value that cannot be decoded is an error only in its
    /// item, of the kind [`Undecodable`](crate::ErrorKind::Undecodable).
    pub async fn range(&mut self, range: impl Into<KeyRange>) -> Result<Vec<(Bytes, Result<T>)>> {
        let pairs = self.tx.range(range).await?.into_iter();
        Ok(pairs.map(|(key, value)| (key.clone(), self.decode(key, value))).collect())
    }

    /// Writes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key, if the codec fails, or if an
    /// unknown field cannot be kept. If the typed read was outside of the function, a later read or
    /// the commit returns the last of these errors.
    pub fn put(&mut self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        self.put_leased(key, value, LeaseId::new(0))
    }

    /// Like [`put`](Self::put), but drops the stored fields that `T` does not know.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key, or if the codec fails.
    pub fn replace(&mut self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        self.tx.put(key, encode(self.codec, value.borrow())?)
    }

    /// Like [`put`](Self::put), but attaches the key to a lease.
    ///
    /// # Errors
    ///
    /// The errors of [`put`](Self::put) and [`Transaction::put_leased`].
    pub fn put_leased(
        &mut self,
        key: impl IntoBytes,
        value: impl Borrow<T>,
        lease: LeaseId,
    ) -> Result<()> {
        let key = key.into_bytes();
        let value = encode(self.codec, value.borrow())?;
        match merge_for(self.codec, self.tx.store(), &key) {
            Some(merge) => self.tx.put_merged(&key, value, lease, merge),
            None => self.tx.put_leased(key, value, lease),
        }
    }

    /// Like [`put`](Self::put), but the key must exist, and keeps its lease.
    ///
    /// # Errors
    ///
    /// The errors of [`put`](Self::put) and [`Transaction::put_keeping_lease`].
    pub async fn put_keeping_lease(
        &mut self,
        key: impl IntoBytes,
        value: impl Borrow<T>,
    ) -> Result<()> {
        let key = key.into_bytes();
        let mut value = encode(self.codec, value.borrow())?;
        if let Some(merge) = merge_for(self.codec, self.tx.store(), &key)
            && let Some(old) = self.tx.get(key.clone()).await?
        {
            value = merge(&key, &old, value)?;
        }
        self.tx.put_keeping_lease(key, value).await
    }

    fn decode(&mut self, key: Bytes, value: Bytes) -> Result<T> {
        let decoded = self.codec.decode_stored(&value).map_err(|cause| {
            undecodable(format_args!("the value of \"{}\"", key.escape_ascii()), cause)
        })?;
        if decoded.is_partial {
            self.tx.note_partial_read(key, value);
        }
        Ok(decoded.value)
    }
}

impl<T, C> fmt::Debug for TypedTransaction<'_, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedTransaction").field(&self.tx).finish()
    }
}
