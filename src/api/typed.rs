//! Typed values: a thin layer that encodes values before writes and decodes them after reads.
//!
//! A typed put is an untyped put of the encoded value. A typed read decodes the response to an
//! untyped read. Typed requests have the options of the untyped ones.
//!
//! A put stores exactly its value. A change of a record edits the stored JSON instead (`edit/`), so
//! the fields that the type does not know survive. Each change has read the bytes that it edits,
//! so it needs no read of its own.

mod cache;
mod edit;
mod finite;
mod index;
mod read;
mod redact;
#[cfg(test)]
mod tests;
mod transaction;
mod update;
mod watch;

use std::borrow::{Borrow, Cow};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::cache::TypedCache;
#[cfg(feature = "test-util")]
pub use self::edit::check_type_change;
pub use self::index::CacheIndex;
pub use self::read::TypedRead;
pub use self::transaction::TypedTransaction;
pub use self::watch::{TypedBatch, TypedEvent, TypedListing, TypedWatch, TypedWatcher};
use super::kv::{Delete, Put};
use super::read::{Get, RangeRead};
use super::response::{GetResponse, Header, RangeResponse};
use super::{CacheBuilder, ChunkedRead, Cursor, RangeChunks};
use crate::api::Store;
use crate::base::escaped::Escaped;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{IntoBytes, KeyRange, KeyValue};

/// The error type of a [`Codec`].
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// The conversion between values of type `T` and bytes.
///
/// A codec can have state, such as a key for encryption. The same bytes must have the same meaning
/// on every member, and in every version of the program that reads them.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::typed::{Codec, CodecError};
///
/// /// Encodes a number in eight bytes.
/// struct BigEndian;
///
/// impl Codec<u64> for BigEndian {
///     fn encode(&self, value: &u64) -> Result<Vec<u8>, CodecError> {
///         Ok(value.to_be_bytes().to_vec())
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
///         Ok(u64::from_be_bytes(bytes.try_into()?))
///     }
/// }
///
/// store.typed_with(BigEndian).put("visits", 1).await?;
/// assert_eq!(store.get("visits").await?.kv.unwrap().value(), [0, 0, 0, 0, 0, 0, 0, 1]);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub trait Codec<T>: Send + Sync + 'static {
    /// Encodes a value.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be encoded. The put then fails with
    /// [`is_invalid`](crate::Error::is_invalid).
    fn encode(&self, value: &T) -> Result<Vec<u8>, CodecError>;

    /// Decodes bytes, which may have been written by any program.
    ///
    /// # Errors
    ///
    /// Returns an error if the bytes are not a valid value. The read then fails with
    /// [`Undecodable`](ErrorKind::Undecodable). The error of the codec could quote the value, so
    /// only [`codec_error`](crate::Error::codec_error) returns it.
    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError>;

    /// Returns the function through which an edit probes the type, if the bytes are JSON.
    #[doc(hidden)]
    fn json_recode(&self) -> Option<edit::Recode> {
        None
    }
}

/// The codec for JSON, which people and other programs can read.
///
/// A number comes back with the same bits. The codec refuses a value that contains a NaN or an
/// infinity, and any value that it could not decode again. JSON has only one `null`, so
/// `Some(None)` and `Some(())` come back as `None`. A change of a record is an
/// [edit](TypedStore#edits), which keeps the fields that the type does not know.
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Vec<u8>, CodecError> {
        finite::check_finite(value)?;
        let bytes = serde_json::to_vec(value)?;
        // The parser has limits that the writer lacks, such as a depth of 128.
        serde_json::from_slice::<T>(&bytes).map_err(|error| {
            <serde_json::Error as serde::ser::Error>::custom(redact::describe_json(&error))
        })?;
        Ok(bytes)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn json_recode(&self) -> Option<edit::Recode> {
        Some(recode::<T>)
    }
}

/// Decodes a text with the type, and encodes the result.
fn recode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<String> {
    serde_json::to_string(&serde_json::from_slice::<T>(bytes)?)
}

/// A handle to a store whose values have the type `T`.
///
/// Created by [`Store::typed`](crate::Store::typed) and
/// [`Store::typed_with`](crate::Store::typed_with).
///
/// Writes return the untyped requests [`Put`] and [`Delete`], with all their options and responses.
/// Reads decode the values: see [`TypedRead`]. To decode a [`KeyValue`] from
/// another source, such as a stream or a previous value, use [`decode`](Self::decode).
///
/// Puts, deletions and reads can also be operations of a transaction. The handle creates
/// [queues](Self::queue) and [caches](Self::cache) of `T` too. [`update`](Self::update)
/// changes one value atomically, and [`within`](Self::within) uses the handle in a function that
/// runs as a transaction. See the [guide](crate::guides::records_and_controllers).
///
/// The handle reaches the same keys as the [`Store`] that it was created from, which may be
/// [scoped](crate::Store::scoped).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Job {
///     command: String,
///     tries: u32,
/// }
///
/// let jobs = store.scoped("jobs/").typed::<Job>();
/// jobs.put("7", Job { command: "sweep the yard".into(), tries: 0 }).await?;
/// assert_eq!(jobs.get("7").await?.unwrap().value.command, "sweep the yard");
///
/// let next = Job { command: "water the plants".into(), tries: 0 };
/// store.txn().then((jobs.put("8", &next), jobs.queue("due").enqueue(&next))).await?;
/// let stored = store.get("jobs/8").await?.kv.unwrap();
/// assert_eq!(stored.value_str()?, r#"{"command":"water the plants","tries":0}"#);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// # Edits
///
/// While two versions of a program run, the older one reads records with fields that its type does
/// not know. A [`put`](Self::put) stores exactly its value, and so drops them. With [`Json`], these
/// calls *edit* the stored record instead, and keep them:
///
/// - [`update`](Self::update), [`try_update`](Self::try_update) and [`upsert`](Self::upsert)
/// - [`write_back`](Self::write_back)
/// - in a transaction, a [put](TypedTransaction::put) of a key that the same attempt has read with
///   the same type
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Account {
///     balance: u64,
/// }
///
/// store.put("ada", r#"{"balance":10,"frozen":true}"#).await?;
///
/// let accounts = store.typed::<Account>();
/// accounts.update("ada", |account| account.balance += 1).await?;
/// assert_eq!(store.get("ada").await?.kv.unwrap().value(), br#"{"balance":11,"frozen":true}"#);
///
/// accounts.put("ada", Account { balance: 11 }).await?;
/// assert_eq!(store.get("ada").await?.kv.unwrap().value(), br#"{"balance":11}"#);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// An edit compares the type's encodings of the value before and after the change:
///
/// - It writes what has changed, and removes what the type no longer writes, with all its contents.
/// - It writes a known field that the record lacks, unless the field is `null`.
/// - Everything else stays as it is stored: unknown fields, also nested ones, variants that
///   `#[serde(other)]` has caught, and fields that the type never writes. A field that the type
///   never reads is written only if it differs from its default.
/// - In an array, an unchanged element keeps its unknown fields wherever it moves, and so does an
///   element of a list that is changed in place. If the same edit adds or removes its neighbors,
///   the first field that differs in all elements identifies it. So declare an id first.
/// - The result decodes to the new value. So the old name of a field with an `alias` goes.
///
/// **An edit sees only values, so another object in the place of an old one counts as a change.**
/// That object inherits the unknown fields. This applies to a field, to another variant of an enum
/// with a `tag`, and to an element of a list, unless the element has several values and keeps none.
/// To prevent it, remove the old object in an edit of its own, or use a map with ids as keys.
///
/// An edit never fails because of an unknown part. It drops the part and logs a warning if the
/// result would not decode to the new value, or if it cannot identify the part's element. That can
/// happen if one edit both changes and moves elements, or removes one of several neighbors that the
/// type cannot tell apart. An unknown variant is then stored as the variant that has caught it.
pub struct TypedStore<T, C = Json> {
    store: Store,
    codec: Arc<C>,
    values: PhantomData<fn() -> T>,
}

/// A key with its decoded value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Typed<T> {
    /// The decoded value.
    pub value: T,
    /// The key, its revisions, its lease, and the encoded value.
    pub kv: KeyValue,
}

/// A key of a range whose value cannot be decoded.
///
/// It converts into an [`Error`], so `?` ends a function at the first such key.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("mail", "not a number").await?;
/// store.put("web", "8080").await?;
///
/// let ports = store.typed::<u16>().range(..).await?.kvs;
/// assert!(matches!(&ports[0], Err(invalid) if invalid.kv.key() == b"mail"));
/// assert!(matches!(&ports[1], Ok(port) if port.value == 8080));
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, serde::Serialize, thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct DecodeError {
    /// The key, and its invalid bytes.
    pub kv: KeyValue,
    /// An error of the kind [`Undecodable`](ErrorKind::Undecodable).
    #[serde(skip)]
    pub error: Error,
}

/// The value is left out, because errors reach logs.
impl fmt::Debug for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DecodeError").field("error", &self.error).finish_non_exhaustive()
    }
}

/// Only the keys and their bytes are compared, because they determine the error.
impl PartialEq for DecodeError {
    fn eq(&self, other: &Self) -> bool {
        self.kv == other.kv
    }
}

impl Eq for DecodeError {}

impl From<DecodeError> for Error {
    fn from(invalid: DecodeError) -> Self {
        invalid.error
    }
}

/// The response to [`TypedStore::range`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct TypedRangeResponse<T> {
    /// The member that has responded, and the revision of the keys. All pages have the same one.
    pub header: Header,
    /// The keys with their decoded values, in the requested order. The default order is ascending.
    pub kvs: Vec<Result<Typed<T>, DecodeError>>,
    /// Whether the limit has cut off some keys.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit and the filters.
    pub count: u64,
    /// The cursor for the [next page](RangeRead::after). `None` after the last page.
    pub next: Option<Cursor>,
}

impl<T> IntoIterator for TypedRangeResponse<T> {
    type Item = Result<Typed<T>, DecodeError>;
    type IntoIter = std::vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.kvs.into_iter()
    }
}

impl<T, C: Codec<T>> TypedStore<T, C> {
    pub(crate) fn new(store: Store, codec: C) -> Self {
        Self { store, codec: Arc::new(codec), values: PhantomData }
    }

    /// Returns a handle to the keys that start with `prefix`, like [`Store::scoped`].
    #[must_use]
    pub fn scoped(&self, prefix: impl IntoBytes) -> Self {
        self.with_store(self.store.scoped(prefix))
    }

    /// Returns this handle with the fence of `holder`, such as the store of a leadership.
    ///
    /// # Errors
    ///
    /// The errors of [`Store::fenced_by`].
    pub fn fenced_by(&self, holder: &Store) -> Result<Self> {
        Ok(self.with_store(self.store.fenced_by(holder)?))
    }

    /// Writes an owned or borrowed `value` under `key`: see [`Put`].
    ///
    /// If `value` is an `Arc<T>`, borrow it as `&*value`, because `&value` does not compile.
    ///
    /// The put stores exactly this value. To keep the stored fields that `T` does not know, make an
    /// [edit](Self#edits). If the value cannot be encoded, the put fails with
    /// [`is_invalid`](crate::Error::is_invalid).
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Put {
        match self.encode(value.borrow()) {
            Ok(encoded) => self.store.put(key, encoded),
            Err(error) => self.store.put(key, "").failing_with(error),
        }
    }

    /// Does the same as [`put`](Self::put). The two differ only [in a transaction](Self::within).
    pub fn replace(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Put {
        self.put(key, value)
    }

    /// Writes the changed `value` of a record that a read has returned, as an [edit](Self#edits).
    ///
    /// The put takes one write, and the key keeps its lease. The put can be an operation of a
    /// [transaction](Store::txn), a [release](crate::lock::Release::then) or an
    /// [ack](crate::queue::Ack::then), where it counts as a nested transaction towards the limits.
    /// It always creates a revision, so read the record again before its next change.
    ///
    /// # Errors
    ///
    /// - [`Conflict`](ErrorKind::Conflict) if the key was written or deleted after the read. The
    ///   whole request around the put then fails, and changes nothing.
    /// - [`is_invalid`](crate::Error::is_invalid) if the key is outside the scope of this handle,
    ///   if the value cannot be encoded, or with any option of [`Put`] that concerns the lease, the
    ///   value or the absence of the key.
    /// - The errors of [`Put`]. The handle needs the access to read the key too.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let stock = store.typed::<u32>();
    /// stock.put("shoes", 3).await?;
    ///
    /// let mut shoes = stock.get("shoes").await?.unwrap();
    /// shoes.value -= 1;
    /// store.txn().then((stock.write_back(&shoes), store.put("orders/7", "shoes"))).await?;
    ///
    /// let error = stock.write_back(&shoes).await.unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::Conflict);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[doc(alias("save", "compare_and_set"))]
    pub fn write_back(&self, record: &Typed<T>) -> Put {
        write_back(&self.store, self.codec().json_recode(), &record.kv, self.encode(&record.value))
    }

    /// Reads `key` and decodes its value. Returns `None` if the key does not exist.
    pub fn get(&self, key: impl IntoBytes) -> TypedRead<Get, Option<Typed<T>>> {
        TypedRead::new(self.store.get(key), &self.codec, |codec, got| decode_get(&**codec, got))
    }

    /// Reads the keys of `range` and decodes their values.
    ///
    /// A value that cannot be decoded is a [`DecodeError`] in the response, and hides no other key.
    /// Use an untyped read for [`keys_only`](RangeRead::keys_only), which has no values to decode.
    pub fn range(&self, range: impl Into<KeyRange>) -> TypedRead<RangeRead, TypedRangeResponse<T>> {
        let read = self.store.range(range);
        TypedRead::new(read, &self.codec, |codec, response| decode_range(&**codec, response))
    }

    /// Reads the keys of `range` in [chunks](ChunkedRead), and decodes their values.
    ///
    /// A value that cannot be decoded is a [`DecodeError`] in its chunk, and hides no other key.
    pub fn chunks(
        &self,
        range: impl Into<KeyRange>,
    ) -> TypedRead<ChunkedRead, RangeChunks<Result<Typed<T>, DecodeError>>> {
        TypedRead::new(self.store.chunks(range), &self.codec, |codec, chunks| {
            let codec = Arc::clone(codec);
            Ok(chunks?.convert(move |kvs| decode_items(&*codec, kvs)))
        })
    }

    /// Deletes a key, or the keys of a range: see [`Delete`].
    pub fn delete(&self, range: impl Into<KeyRange>) -> Delete {
        self.store.delete(range)
    }

    /// Watches a key or a range: see [`TypedWatch`].
    pub fn watch(&self, range: impl Into<KeyRange>) -> TypedWatch<T, C> {
        TypedWatch::new(self.store.watch(range), self.shared_codec())
    }

    /// Creates a copy of a range that stays up to date: see [`TypedCache`].
    pub fn cache(&self, range: impl Into<KeyRange>) -> TypedRead<CacheBuilder, TypedCache<T, C>> {
        let store = self.store.clone();
        TypedRead::new(self.store.cache(range), &self.codec, move |codec, cache| {
            let records =
                Self { store: store.clone(), codec: Arc::clone(codec), values: PhantomData };
            Ok(TypedCache::new(cache?, records))
        })
    }

    /// Encodes a value, for example for an untyped request.
    ///
    /// Do not compare the bytes in a condition, because equal values can have different bytes, for
    /// example if they contain a `HashMap`. Compare the revision instead:
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let visits = store.typed::<u64>();
    /// visits.put("visits", 41).await?;
    ///
    /// let old = visits.get("visits").await?.unwrap();
    /// let unchanged = quorate::Compare::mod_revision("visits").equals(old.kv.mod_revision());
    /// let done = store.txn().when(unchanged).then(visits.put("visits", old.value + 1)).await?;
    /// assert!(done.succeeded());
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the codec cannot encode the value.
    pub fn encode(&self, value: &T) -> Result<Bytes> {
        encode(self.codec(), value)
    }

    /// Decodes a key-value pair from the response to an untyped request.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](ErrorKind::Undecodable) if the codec cannot decode the value. The
    /// error text contains the key and the revision, but no part of the value.
    /// [`codec_error`](crate::Error::codec_error) returns the error of the codec.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let sizes = store.typed::<Vec<u32>>();
    /// sizes.put("shoes", vec![41, 42]).wait()?;
    ///
    /// let old = sizes.put("shoes", vec![43]).prev_value().wait()?.prev_kv.unwrap();
    /// assert_eq!(sizes.decode(old)?.value, [41, 42]);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn decode(&self, kv: KeyValue) -> Result<Typed<T>> {
        decode(self.codec(), kv)
    }

    /// Returns the untyped handle.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the codec, for example for a [transaction](crate::txn::Transaction::typed_with).
    pub fn codec(&self) -> &C {
        &self.codec
    }

    pub(crate) fn shared_codec(&self) -> Arc<C> {
        Arc::clone(&self.codec)
    }
}

impl<T, C> TypedStore<T, C> {
    /// Returns a handle with the same codec. `store` must have the same backend.
    pub(crate) fn with_store(&self, store: Store) -> Self {
        Self { store, codec: Arc::clone(&self.codec), values: PhantomData }
    }
}

pub(crate) fn encode<T>(codec: &impl Codec<T>, value: &T) -> Result<Bytes> {
    let encoded = codec.encode(value).map(Bytes::from);
    encoded.map_err(|cause| Error::invalid("cannot encode the value").because(cause))
}

/// Decodes a value. `what` names it in the error.
pub(crate) fn decode_value<T>(
    codec: &impl Codec<T>,
    bytes: &[u8],
    what: fmt::Arguments<'_>,
) -> Result<T> {
    codec.decode(bytes).map_err(|cause| undecodable(what, cause))
}

fn undecodable(what: fmt::Arguments<'_>, cause: CodecError) -> Error {
    let text = format!("cannot decode {what}: {}", redact::describe(&cause));
    Error::new(ErrorKind::Undecodable, text).with_hidden_cause(cause)
}

fn write_back(
    store: &Store,
    recode: Option<edit::Recode>,
    kv: &KeyValue,
    new: Result<Bytes>,
) -> Put {
    // The read may have used another scope.
    let full_key = kv.record().key();
    let Some(key) = full_key.strip_prefix(store.scope().prefix()) else {
        let text = format!(
            "cannot write back \"{}\": the key is outside the scope {:?} of the handle",
            full_key.escape_ascii(),
            store.scope()
        );
        return store.put(full_key, "").failing_with(Error::invalid(text));
    };
    match new {
        Ok(new) => {
            let value = edited(recode, store, key, &kv.value_bytes(), None, new);
            store.put(key, value).ignore_lease().if_revision(kv.mod_revision())
        }
        Err(error) => store.put(key, "").failing_with(error),
    }
}

/// Returns what the change of `key` to `new` stores. Only JSON can be edited.
///
/// `read` is the encoding of the value before the change, if the caller has it.
fn edited(
    recode: Option<edit::Recode>,
    store: &Store,
    key: &[u8],
    stored: &Bytes,
    read: Option<&[u8]>,
    new: Bytes,
) -> Bytes {
    let Some(recode) = recode else { return if read == Some(&new) { stored.clone() } else { new } };
    let read = match read {
        Some(read) => Ok(String::from_utf8_lossy(read)),
        None => recode(stored).map(Cow::Owned),
    };
    // The transaction can have replaced the value that it has read by a value of another type.
    let Ok(read) = read else { return new };
    // `serde_json` does not check the UTF-8 of the strings that it skips.
    let result =
        edit::edit(recode, &String::from_utf8_lossy(stored), &read, &String::from_utf8_lossy(&new));
    if result.has_dropped {
        let key = store.scope().add_prefix(Bytes::copy_from_slice(key));
        let key = key.escape_ascii();
        tracing::warn!(key = %Escaped(&key), "an edit drops unknown parts of a record");
    }
    result.text.map_or_else(|| stored.clone(), Bytes::from)
}

fn decode<T>(codec: &impl Codec<T>, kv: KeyValue) -> Result<Typed<T>> {
    Ok(decode_item(codec, kv)?)
}

fn decode_item<T>(codec: &impl Codec<T>, kv: KeyValue) -> Result<Typed<T>, DecodeError> {
    match decode_kv(codec, &kv) {
        Ok(value) => Ok(Typed { value, kv }),
        Err(error) => Err(DecodeError { kv, error }),
    }
}

fn decode_kv<T>(codec: &impl Codec<T>, kv: &KeyValue) -> Result<T> {
    codec.decode(kv.value()).map_err(|cause| {
        let key = kv.key().escape_ascii();
        let revision = kv.mod_revision();
        undecodable(format_args!("the value of \"{key}\" at revision {revision}"), cause)
    })
}

fn decode_get<T>(codec: &impl Codec<T>, response: Result<GetResponse>) -> Result<Option<Typed<T>>> {
    response?.kv.map(|kv| decode(codec, kv)).transpose()
}

fn decode_range<T>(
    codec: &impl Codec<T>,
    response: Result<RangeResponse>,
) -> Result<TypedRangeResponse<T>> {
    let RangeResponse { header, kvs, more, count, next, .. } = response?;
    Ok(TypedRangeResponse { header, kvs: decode_items(codec, kvs), more, count, next })
}

fn decode_items<T>(
    codec: &impl Codec<T>,
    kvs: Vec<KeyValue>,
) -> Vec<Result<Typed<T>, DecodeError>> {
    kvs.into_iter().map(|kv| decode_item(codec, kv)).collect()
}

impl<T, C> Clone for TypedStore<T, C> {
    fn clone(&self) -> Self {
        self.with_store(self.store.clone())
    }
}

impl<T, C> fmt::Debug for TypedStore<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedStore").field(&self.store).finish()
    }
}
