//! Typed values in a function that runs as a transaction.

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;

use super::update::{decode_stored, edit_value};
use super::{Codec, Json, TypedStore, edited, encode};
use crate::api::transact::TransactionView;
use crate::api::{Transaction, TransactionRange};
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::mvcc::{IntoBytes, KeyRange};

/// Reads and writes values of the type `T` in a [`Transaction`].
///
/// Created by [`TypedStore::within`], [`Transaction::typed`] and [`Transaction::typed_with`]. A
/// function can hold several views, and each sees the writes of the others. A put of a key that
/// the attempt has read with the type `T` is an [edit](TypedStore#edits).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let count = store.transact(async |tx| {
///     let counters = tx.typed::<u64>();
///     let visits = counters.get("visits").await?.unwrap_or(0);
///     counters.put("visits", visits + 1)
/// });
/// count.await?;
/// assert_eq!(store.typed::<u64>().get("visits").await?.unwrap().value, 1);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub struct TypedTransaction<'t, T, C = Json> {
    view: TransactionView<'t>,
    codec: &'t C,
    values: PhantomData<fn() -> T>,
}

impl Transaction {
    /// Returns a view of this transaction whose values have the type `T` and are stored as JSON.
    pub fn typed<T>(&self) -> TypedTransaction<'_, T>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        self.typed_with(&Json)
    }

    /// Returns a view of this transaction whose values have the type `T`, encoded by `codec`.
    ///
    /// The view borrows the codec, because the function of a transaction can run several times.
    pub fn typed_with<'t, T, C: Codec<T>>(&'t self, codec: &'t C) -> TypedTransaction<'t, T, C> {
        TypedTransaction { view: self.view(), codec, values: PhantomData }
    }
}

impl<T, C: Codec<T>> TypedStore<T, C> {
    /// Returns a view of `tx` that has the keys, the access and the codec of this handle.
    ///
    /// A call on the handle itself is never part of a transaction, even inside its function.
    ///
    /// The methods of the view fail with [`is_invalid`](crate::Error::is_invalid) if this handle
    /// belongs to another node or client than `tx`, or has a fence that `tx` lacks. The commit
    /// has the access of the handle that has started `tx`, so that handle must be allowed to check
    /// and to write the keys too.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let orders = store.scoped("orders/").typed::<String>();
    /// let stock = store.scoped("stock/").typed::<u32>();
    /// stock.put("shoes", 3).await?;
    ///
    /// let order = store.transact(async |tx| {
    ///     let stock = stock.within(tx);
    ///     let Some(left @ 1..) = stock.get("shoes").await? else { anyhow::bail!("sold out") };
    ///     orders.within(tx).put("7", "shoes".to_owned())?;
    ///     Ok(stock.put("shoes", left - 1)?)
    /// });
    /// order.await?;
    /// assert_eq!(stock.get("shoes").await?.unwrap().value, 2);
    /// # anyhow::Ok(()) }).unwrap();
    /// ```
    pub fn within<'t>(&'t self, tx: &'t Transaction) -> TypedTransaction<'t, T, C> {
        let view = TransactionView::new(tx, &self.store);
        TypedTransaction { view, codec: self.codec(), values: PhantomData }
    }
}

impl<'t, T, C: Codec<T>> TypedTransaction<'t, T, C> {
    /// Returns the decoded value of a key.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable), and the errors of [`Transaction::get`].
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<T>> {
        let key = key.into_bytes();
        let value = self.view.get(key.clone()).await?;
        value.map(|value| decode(self.view, self.codec, key, value)).transpose()
    }

    /// Reads the keys and the decoded values of a range: see [`TransactionRange`].
    ///
    /// A value that cannot be decoded is an error only in its item, of the kind
    /// [`Undecodable`](crate::ErrorKind::Undecodable).
    pub fn range(&self, range: impl Into<KeyRange>) -> TransactionRange<'t, (Bytes, Result<T>)> {
        let range = range.into();
        let Self { view, codec, .. } = *self;
        TransactionRange::new(move |limit| {
            Box::pin(async move {
                let pairs = view.range(range, limit).await?.into_iter();
                let decode =
                    |(key, value): (Bytes, _)| (key.clone(), decode(view, codec, key, value));
                Ok(pairs.map(decode).collect())
            })
        })
    }

    /// Writes a key when the transaction commits.
    ///
    /// If this attempt has read the key with the type `T`, the put is an [edit](TypedStore#edits).
    /// Otherwise it stores exactly `value`.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key, or if the codec fails.
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        self.put_leased(key, value, LeaseId::new(0))
    }

    /// Like [`put`](Self::put), but always stores exactly `value`.
    ///
    /// Use it to put another object in the place of a record that the attempt has read. That object
    /// would otherwise inherit the fields of the record that `T` does not know.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key, or if the codec fails.
    pub fn replace(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Result<()> {
        self.view.put(key.into_bytes(), encode(self.codec, value.borrow())?, LeaseId::new(0))
    }

    /// Like [`put`](Self::put), but attaches the key to a lease.
    ///
    /// # Errors
    ///
    /// The errors of [`put`](Self::put) and [`Transaction::put_leased`].
    pub fn put_leased(
        &self,
        key: impl IntoBytes,
        value: impl Borrow<T>,
        lease: LeaseId,
    ) -> Result<()> {
        let key = key.into_bytes();
        let value = self.encode_put(&key, value.borrow())?;
        self.view.put(key, value, lease)
    }

    /// Like [`put`](Self::put), but the key must exist, and keeps its lease.
    ///
    /// # Errors
    ///
    /// The errors of [`put`](Self::put) and [`Transaction::put_keeping_lease`].
    pub async fn put_keeping_lease(
        &self,
        key: impl IntoBytes,
        value: impl Borrow<T>,
    ) -> Result<()> {
        let key = key.into_bytes();
        let value = self.encode_put(&key, value.borrow())?;
        self.view.put_keeping_lease(key, value).await
    }

    /// Deletes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn delete(&self, key: impl IntoBytes) -> Result<()> {
        self.view.delete(key.into_bytes())
    }

    /// Changes the value of a key, and returns the new value: see [`TypedStore::update`].
    ///
    /// # Errors
    ///
    /// The errors of [`get`](Self::get) and [`put`](Self::put).
    pub async fn update(
        &self,
        key: impl IntoBytes,
        change: impl FnOnce(&mut T),
    ) -> Result<Option<T>> {
        let key = key.into_bytes();
        let Some(stored) = self.view.get(key.clone()).await? else { return Ok(None) };
        let value = decode(self.view, self.codec, key.clone(), stored.clone())?;
        let edit = edit_value(self.view.store, self.codec, &key, &stored, value, |value| {
            change(value);
            Result::<()>::Ok(())
        })?;
        if let Some(new) = edit.write {
            self.view.put_keeping_lease(key, new).await?;
        }
        Ok(Some(edit.result))
    }

    fn encode_put(&self, key: &Bytes, value: &T) -> Result<Bytes> {
        let new = encode(self.codec, value)?;
        Ok(match self.view.value_if_read_as(typeid::of::<T>(), key.clone()) {
            Some(old) => edited(self.codec.json_recode(), self.view.store, key, &old, None, new),
            None => new,
        })
    }
}

fn decode<T>(
    view: TransactionView<'_>,
    codec: &impl Codec<T>,
    key: Bytes,
    bytes: Bytes,
) -> Result<T> {
    let value = decode_stored(codec, &key, &bytes)?;
    view.note_read_as(typeid::of::<T>(), key, bytes);
    Ok(value)
}

impl<T, C> fmt::Debug for TypedTransaction<'_, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedTransaction").field(&self.view).finish()
    }
}
