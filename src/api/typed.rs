//! Typed values: a thin layer that encodes values before writes and decodes them after reads.
//!
//! A typed put is an untyped put of the encoded value. A typed read decodes the response to an
//! untyped read. Typed requests have the options of the untyped ones.
//!
//! A read notices JSON fields that its type does not know (`skips.rs`), and marks the key in its
//! backend. Only a put of a marked key costs more: it reads the key again (`api/write_back.rs`),
//! and adds those fields to its value (`merge/`). A copy of the fields in memory would save that
//! read, but it could be evicted or outdated when the put needs it.

mod cache;
mod finite;
mod index;
mod merge;
mod read;
mod redact;
mod skips;
#[cfg(test)]
mod tests;
mod transaction;
mod watch;

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::cache::TypedCache;
pub use self::index::CacheIndex;
pub use self::read::TypedRead;
pub use self::transaction::TypedTransaction;
pub use self::watch::{TypedBatch, TypedEvent, TypedListing, TypedWatch, TypedWatcher};
use super::kv::{Delete, Put};
use super::read::{Get, RangeRead};
use super::response::{GetResponse, Header, RangeResponse};
use super::write_back::Merge;
use super::{CacheBuilder, ChunkedRead, Cursor, RangeChunks};
use crate::api::Store;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{IntoBytes, KeyRange, KeyValue};
use crate::requests::partial_reads::PartialReads;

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

    /// Decodes the value of a key, and tells whether the bytes contain more than the result.
    #[doc(hidden)]
    fn decode_stored(&self, bytes: &[u8]) -> Result<Decoded<T>, CodecError> {
        Ok(Decoded { value: self.decode(bytes)?, is_partial: false })
    }

    /// Returns whether two results of [`encode`](Self::encode) are the same value.
    #[doc(hidden)]
    fn is_same_value(&self, old: &[u8], new: &[u8]) -> bool {
        old == new
    }

    /// Returns the function that keeps what a partial read has left out.
    #[doc(hidden)]
    fn merge(&self) -> Option<Merge> {
        None
    }
}

/// The result of [`Codec::decode_stored`]. Other crates cannot name it.
#[derive(Debug)]
#[doc(hidden)]
pub struct Decoded<T> {
    value: T,
    is_partial: bool,
}

/// The codec for JSON, which people and other programs can read.
///
/// A number comes back with the same bits. The codec refuses a value that contains a NaN or an
/// infinity, and any value that it could not decode again. JSON has only one `null`, so
/// `Some(None)` and `Some(())` come back as `None`. A value that is read and written back keeps its
/// [unknown fields](TypedStore#unknown-fields).
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Vec<u8>, CodecError> {
        finite::check_finite(value)?;
        let bytes = serde_json::to_vec(value)?;
        // The parser has limits that the writer lacks, such as a depth of 128.
        skips::parse::<T>(&bytes).map_err(|error| {
            <serde_json::Error as serde::ser::Error>::custom(redact::describe_json(&error))
        })?;
        Ok(bytes)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(skips::parse(bytes)?.value)
    }

    fn decode_stored(&self, bytes: &[u8]) -> Result<Decoded<T>, CodecError> {
        let skips::Parsed { value, may_have_skipped } = skips::parse(bytes)?;
        let is_partial = may_have_skipped
            && serde_json::to_string(&value)
                .map_or(true, |read| merge::has_other_fields(bytes, &read));
        Ok(Decoded { value, is_partial })
    }

    fn is_same_value(&self, old: &[u8], new: &[u8]) -> bool {
        merge::is_same_value(recode::<T>, old, new)
    }

    fn merge(&self) -> Option<Merge> {
        Some(|key, stored, new| merge_json(recode::<T>, key, stored, new))
    }
}

/// Decodes a text with the type, and encodes the result.
fn recode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<String> {
    serde_json::to_string(&skips::parse::<T>(bytes)?.value)
}

fn merge_json(recode: merge::Recode, key: &[u8], stored: &[u8], new: Bytes) -> Result<Bytes> {
    match merge::merge(recode, stored, &new) {
        Ok(merged) => Ok(merged.map_or(new, Bytes::from)),
        Err(refusal) => Err(Error::invalid(format!(
            "cannot write \"{}\": {refusal}: write it with a newer type, or call replace to drop \
             the unknown fields",
            key.escape_ascii()
        ))),
    }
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
/// # Unknown fields
///
/// While two versions of a program run, the older one reads values with fields that its type does
/// not know. With [`Json`], once a typed read has found such fields in a key, a put of that key
/// keeps them, also nested ones. Any other put replaces the whole value, and so does
/// [`replace`](Self::replace).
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
/// let balance = accounts.get("ada").await?.unwrap().value.balance + 1;
/// accounts.put("ada", Account { balance }).await?;
/// assert_eq!(store.get("ada").await?.kv.unwrap().value(), br#"{"balance":11,"frozen":true}"#);
///
/// accounts.replace("ada", Account { balance }).await?;
/// assert_eq!(store.get("ada").await?.kv.unwrap().value(), br#"{"balance":11}"#);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// - Every typed read counts, through any handle of the same node or client: a get, a range, a
///   cache, an event, a read in a transaction, and [`decode`](Self::decode).
/// - If the read has found nothing unknown, the put overwrites a field that another writer has
///   added since, like any other change. A [transaction](crate::Store::transact), a lock or a
///   condition on the revision prevents that.
/// - A variant that `#[serde(other)]` has caught counts as an unknown field. It stays until the
///   caller sets another variant or the type omits its field. If it is a key of a map, that map
///   counts as an array. If the enum has `tag` and `content`, a content that is `null` is dropped.
/// - A field that the type knows and removes stays removed with all its contents, such as a cleared
///   `Option` or an entry of a map. A field with an `alias` is written under its new name only.
/// - The put fails with [`is_invalid`](Error::is_invalid) if an unknown field is inside an array
///   that has changed, or inside an enum whose variant has changed. The error names the field. An
///   array that has become empty counts as removed.
/// - To drop one field at each write, declare it with `#[serde(default, skip_serializing)]` and the
///   type [`IgnoredAny`](serde::de::IgnoredAny).
///
/// Once a read has found unknown fields in a key, each put of that key first reads it again,
/// linearizably. The timeout applies to that read and to the write separately. The node or client
/// marks these keys in a filter of 4 MiB, which never forgets one. After millions of such keys, it
/// also marks others, whose puts then keep unknown fields without a read.
pub struct TypedStore<T, C = Json> {
    store: Store,
    codec: Arc<StoreCodec<C>>,
    values: PhantomData<fn() -> T>,
}

/// The codec of a handle, and the set in which its reads mark the keys with unknown fields.
pub(crate) struct StoreCodec<C> {
    codec: C,
    partial_reads: Arc<PartialReads>,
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
        let partial_reads = Arc::clone(&store.backend().caller_state().partial_reads);
        Self { store, codec: Arc::new(StoreCodec { codec, partial_reads }), values: PhantomData }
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
    /// Once a typed read has found [unknown fields](Self#unknown-fields) in the key, the put keeps
    /// them. If that is ambiguous, or if the value cannot be encoded, the put fails with
    /// [`is_invalid`](crate::Error::is_invalid), and nothing is written.
    pub fn put(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Put {
        let key = key.into_bytes();
        let merge = merge_for(self.codec(), &self.store, &key);
        self.replace(key, value).with_merge(merge)
    }

    /// Like [`put`](Self::put), but drops the stored fields that `T` does not know.
    pub fn replace(&self, key: impl IntoBytes, value: impl Borrow<T>) -> Put {
        match self.encode(value.borrow()) {
            Ok(encoded) => self.store.put(key, encoded),
            Err(error) => self.store.put(key, "").with_encoding_error(error),
        }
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
            Ok(chunks?.convert(move |kvs| decode_items(&codec, kvs)))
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
        decode(&self.codec, kv)
    }

    /// Returns the untyped handle.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the codec, for example for a [transaction](crate::txn::Transaction::typed_with).
    pub fn codec(&self) -> &C {
        &self.codec.codec
    }

    pub(crate) fn shared_codec(&self) -> Arc<StoreCodec<C>> {
        Arc::clone(&self.codec)
    }
}

impl<T, C> TypedStore<T, C> {
    /// Returns a handle with the same codec. `store` must have the same backend.
    pub(crate) fn with_store(&self, store: Store) -> Self {
        Self { store, codec: Arc::clone(&self.codec), values: PhantomData }
    }
}

impl<T, C: Codec<T>> Codec<T> for StoreCodec<C> {
    fn encode(&self, value: &T) -> Result<Vec<u8>, CodecError> {
        self.codec.encode(value)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        self.codec.decode(bytes)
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

/// Returns the merge for a put of `key`, if a typed read has found unknown fields in that key.
fn merge_for<T>(codec: &impl Codec<T>, store: &Store, key: &[u8]) -> Option<Merge> {
    let partial_reads = &store.backend().caller_state().partial_reads;
    codec.merge().filter(|_| partial_reads.may_contain(store.scope().prefix(), key))
}

fn decode<T>(codec: &StoreCodec<impl Codec<T>>, kv: KeyValue) -> Result<Typed<T>> {
    Ok(decode_item(codec, kv)?)
}

fn decode_item<T>(
    codec: &StoreCodec<impl Codec<T>>,
    kv: KeyValue,
) -> Result<Typed<T>, DecodeError> {
    match decode_kv(codec, &kv) {
        Ok(value) => Ok(Typed { value, kv }),
        Err(error) => Err(DecodeError { kv, error }),
    }
}

fn decode_kv<T>(codec: &StoreCodec<impl Codec<T>>, kv: &KeyValue) -> Result<T> {
    let decoded = codec.codec.decode_stored(kv.value()).map_err(|cause| {
        let key = kv.key().escape_ascii();
        let revision = kv.mod_revision();
        undecodable(format_args!("the value of \"{key}\" at revision {revision}"), cause)
    })?;
    if decoded.is_partial {
        codec.partial_reads.insert(kv.record().key());
    }
    Ok(decoded.value)
}

fn decode_get<T>(
    codec: &StoreCodec<impl Codec<T>>,
    response: Result<GetResponse>,
) -> Result<Option<Typed<T>>> {
    response?.kv.map(|kv| decode(codec, kv)).transpose()
}

fn decode_range<T>(
    codec: &StoreCodec<impl Codec<T>>,
    response: Result<RangeResponse>,
) -> Result<TypedRangeResponse<T>> {
    let RangeResponse { header, kvs, more, count, next, .. } = response?;
    Ok(TypedRangeResponse { header, kvs: decode_items(codec, kvs), more, count, next })
}

fn decode_items<T>(
    codec: &StoreCodec<impl Codec<T>>,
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
