//! Typed values in a function that runs as a transaction.

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;

use super::{Codec, Json, decode_value, encode};
use crate::api::Transaction;
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::mvcc::{IntoBytes, KeyRange};

/// Reads and writes values of the type `T` in a [`Transaction`].
///
/// Created by [`Transaction::typed`] and [`Transaction::typed_with`].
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
        self.tx.get(key.clone()).await?.map(|value| self.decode(&key, &value)).transpose()
    }

    /// Returns the keys and decoded values of a range, in order.
    ///
    /// # Errors
    ///
    /// The errors of [`Transaction::range`]. A value that cannot be decoded is an error only in its
    /// item, of the kind [`Undecodable`](crate::ErrorKind::Undecodable).
    pub async fn range(&mut self, range: impl Into<KeyRange>) -> Result<Vec<(Bytes, Result<T>)>> {
        let pairs = self.tx.range(range).await?.into_iter();
        Ok(pairs.map(|(key, value)| (key.clone(), self.decode(&key, &value))).collect())
    }

    /// Writes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key, or if the codec fails.
    pub fn put(&mut self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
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
        self.tx.put_leased(key, encode(self.codec, value.borrow())?, lease)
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
        let value = encode(self.codec, value.borrow())?;
        self.tx.put_keeping_lease(key, value).await
    }

    fn decode(&self, key: &[u8], value: &[u8]) -> Result<T> {
        decode_value(self.codec, value, format_args!("the value of \"{}\"", key.escape_ascii()))
    }
}

impl<T, C> fmt::Debug for TypedTransaction<'_, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedTransaction").field(&self.tx).finish()
    }
}
