//! Atomic changes of one record. `transact/update.rs` commits them.

use std::borrow::Borrow;
use std::time::Duration;

use bytes::Bytes;

use super::{Codec, TypedStore, edited, encode, undecodable};
use crate::api::transact::update::{Change, IfMissing, update};
use crate::api::{Store, Transact, TransactResponse};
use crate::error::{Error, Result};
use crate::mvcc::IntoBytes;

impl<T, C: Codec<T>> TypedStore<T, C> {
    /// Changes the value of a key atomically. The response has the new value.
    ///
    /// This is a [transaction](Transact) on one key, so `change` runs again after a conflict. The
    /// write is an [edit](Self#edits), and the key keeps its lease. If the key does not exist,
    /// `change` does not run, and the value in the response is `None`.
    ///
    /// If the edit changes nothing in the stored bytes, the call only confirms the value, and no
    /// watcher wakes. It then fails with [`Lost`](crate::ErrorKind::Lost) only if this process
    /// already knows that the fence of the handle is lost. With [`Json`](super::Json), a new order
    /// of a map or a `HashSet` is no change, but the first update of a record stores its missing
    /// defaults.
    ///
    /// To refuse a change, use [`try_update`](Self::try_update). To create a missing key, use
    /// [`upsert`](Self::upsert). The call ignores [`Transact::isolation`], and never loses a write.
    ///
    /// # Busy keys
    ///
    /// The waiting updates of one node or client commit together, so a key with a value of up to
    /// 4 KiB takes many updates in one round trip. Each function runs on the result of the previous
    /// one, which may never commit. So act only on the response, not inside `change`. Each update
    /// still has its own revision, event and result.
    ///
    /// A function that blocks, or a call that is no longer polled, delays the other updates of its
    /// key once, by a quarter of an election timeout and two commits. A panic of `change` reaches
    /// only its own caller, and writes nothing. A call that is dropped may still commit.
    ///
    /// # Errors
    ///
    /// - [`Undecodable`](crate::ErrorKind::Undecodable) if the value has another type.
    /// - [`is_invalid`](Error::is_invalid) for an empty key, or if the codec fails.
    /// - The errors of [`Transact`]. The call never repeats a write whose
    ///   [outcome](Error::outcome) is unknown.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let stock = store.typed::<u32>();
    /// stock.put("shoes", 3).await?;
    ///
    /// assert_eq!(stock.update("shoes", |left| *left += 10).await?.value, Some(13));
    /// assert_eq!(stock.update("hats", |left| *left += 10).await?.value, None);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[doc(alias("modify", "patch"))]
    pub fn update<K: IntoBytes, F: FnOnce(&mut T) + Clone>(
        &self,
        key: K,
        change: F,
    ) -> Transact<impl Future<Output = Result<TransactResponse<Option<T>>>> + use<T, C, K, F>> {
        self.try_update(key, move |value| {
            change(value);
            Ok(())
        })
    }

    /// Like [`update`](Self::update), but `change` can refuse with an error of the caller's type.
    ///
    /// # Errors
    ///
    /// - The error of `change`. The call then writes nothing, and has confirmed that the key had
    ///   the refused value at some time during the call.
    /// - The errors of [`update`](Self::update), converted to `E`.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let free_cores = store.typed::<u32>();
    /// free_cores.put("node-1", 6).await?;
    ///
    /// let reserve = |free: &mut u32| {
    ///     anyhow::ensure!(*free >= 4, "the node is full");
    ///     *free -= 4;
    ///     Ok(())
    /// };
    /// assert_eq!(free_cores.try_update("node-1", reserve).await?.value, Some(2));
    /// assert!(free_cores.try_update("node-1", reserve).await.is_err());
    /// # anyhow::Ok(()) }).unwrap();
    /// ```
    pub fn try_update<K, F, E>(
        &self,
        key: K,
        change: F,
    ) -> Transact<impl Future<Output = Result<TransactResponse<Option<T>>, E>> + use<T, C, K, F, E>>
    where
        K: IntoBytes,
        F: FnOnce(&mut T) -> Result<(), E> + Clone,
        E: From<Error>,
    {
        let key = key.into_bytes();
        let records = self.clone();
        update(&self.store, key.clone(), IfMissing::Skip, move |stored| {
            let Some(stored) = stored else { return Ok(Change { write: None, result: None }) };
            let Change { write, result } = records.edit(&key, stored, change)?;
            Ok(Change { write, result: Some(result) })
        })
    }

    /// Like [`try_update`](Self::try_update), but a missing key counts as the value `initial`.
    ///
    /// Unless `change` refuses, the call then creates the key. With a `ttl`, the key expires that
    /// long after its creation, like a [put with a TTL](crate::kv::Put::ttl). Later updates do not
    /// extend that time, and an existing key keeps its lease or has none. A shorter `ttl` than the
    /// [minimum of a lease](crate::lease::Grant), by default 1.5 s, is raised to that minimum.
    ///
    /// # Errors
    ///
    /// The errors of [`try_update`](Self::try_update), and with a `ttl` those of
    /// [`ExpiringPut`](crate::kv::ExpiringPut).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let numbers = store.typed::<u64>();
    /// let next = |last: &mut u64| {
    ///     *last += 1;
    ///     Ok::<_, quorate::Error>(())
    /// };
    /// assert_eq!(numbers.upsert("invoices", 1000, None, next).await?.value, 1001);
    /// assert_eq!(numbers.upsert("invoices", 1000, None, next).await?.value, 1002);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[doc(alias("or_insert", "increment", "rate_limit"))]
    pub fn upsert<K, I, F, E>(
        &self,
        key: K,
        initial: I,
        ttl: Option<Duration>,
        change: F,
    ) -> Transact<impl Future<Output = Result<TransactResponse<T>, E>> + use<T, C, K, I, F, E>>
    where
        K: IntoBytes,
        I: Borrow<T>,
        F: FnOnce(&mut T) -> Result<(), E> + Clone,
        E: From<Error>,
    {
        let key = key.into_bytes();
        let records = self.clone();
        // Each attempt decodes these bytes, so `T` need not be `Clone`.
        let initial = self.encode(initial.borrow());
        let if_missing = ttl.map_or(IfMissing::Create, IfMissing::CreateWithTtl);
        update(&self.store, key.clone(), if_missing, move |stored| {
            let initial = initial?;
            let Change { write, result } =
                records.edit(&key, stored.unwrap_or(&initial), change)?;
            Ok(Change { write: write.or_else(|| stored.is_none().then_some(initial)), result })
        })
    }

    fn edit<E: From<Error>>(
        &self,
        key: &[u8],
        stored: &Bytes,
        change: impl FnOnce(&mut T) -> Result<(), E>,
    ) -> Result<Change<T>, E> {
        let value = decode_stored(self.codec(), key, stored)?;
        edit_value(&self.store, self.codec(), key, stored, value, change)
    }
}

/// Runs `change` on `value`, which is the decoding of `stored`, and returns the edit.
pub(super) fn edit_value<T, E: From<Error>>(
    store: &Store,
    codec: &impl Codec<T>,
    key: &[u8],
    stored: &Bytes,
    mut value: T,
    change: impl FnOnce(&mut T) -> Result<(), E>,
) -> Result<Change<T>, E> {
    // The stored bytes are no basis, because equal values can have different bytes.
    let read = codec.encode(&value).ok();
    change(&mut value)?;
    let new = encode(codec, &value)?;
    let new = edited(codec.json_recode(), store, key, stored, read.as_deref(), new);
    Ok(Change { write: (new != stored).then_some(new), result: value })
}

pub(super) fn decode_stored<T>(codec: &impl Codec<T>, key: &[u8], stored: &[u8]) -> Result<T> {
    codec.decode(stored).map_err(|cause| {
        undecodable(format_args!("the value of \"{}\"", key.escape_ascii()), cause)
    })
}
