//! The argument of a controller's function, and one call of that function.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::queue::CallEnd;
use crate::api::{Codec, Json, KeyValue, Typed, TypedStore, decode_text};
use crate::base::sync::Mutex;
use crate::coordination::role::Contained;
use crate::error::Result;

/// A key that a [`Controller`](super::Controller) reconciles, as its cache has it at the call.
///
/// ```
/// use quorate::controller::Object;
/// use std::time::Duration;
///
/// async fn probe(target: Object<String>) -> anyhow::Result<()> {
///     let Some(address) = target.value() else { return Ok(()) }; // The key was deleted.
///     println!("probing {address}");
///     target.again_after(Duration::from_secs(30));
///     Ok(())
/// }
/// ```
pub struct Object<T, C = Json> {
    key: Bytes,
    record: Option<Typed<T>>,
    records: TypedStore<T, C>,
    again_after: Arc<Mutex<Option<Duration>>>,
}

impl<T, C> Object<T, C> {
    /// Returns the key, without the prefix of the scope.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the key as text.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable) if the key is not valid UTF-8.
    pub fn key_str(&self) -> Result<&str> {
        decode_text(&self.key, format_args!("the key \"{}\"", self.key.escape_ascii()))
    }

    /// Returns the value, or `None` if the key does not exist.
    pub fn value(&self) -> Option<&T> {
        self.record.as_ref().map(|record| &record.value)
    }

    /// Returns the key with its revisions and its lease, or `None` if the key does not exist.
    pub fn kv(&self) -> Option<&KeyValue> {
        self.record.as_ref().map(|record| &record.kv)
    }

    /// Returns the handle that has created the cache, with the fence of the controller.
    ///
    /// To write other records under that fence, pass its [store](TypedStore::store) to
    /// [`fenced_by`](TypedStore::fenced_by).
    pub fn store(&self) -> &TypedStore<T, C> {
        &self.records
    }

    /// Asks for another call for this key, `delay` after the current call has returned `Ok`.
    ///
    /// The shortest delay counts. A change of the key causes a call earlier, which must ask again.
    /// The request exists only in memory, but a new controller calls its function for all keys.
    #[doc(alias("requeue", "RequeueAfter"))]
    pub fn again_after(&self, delay: Duration) {
        let mut asked = self.again_after.lock();
        *asked = Some(asked.map_or(delay, |earlier| earlier.min(delay)));
    }
}

/// The value is left out, because it can be secret.
impl<T, C> fmt::Debug for Object<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = format_args!("\"{}\"", self.key.escape_ascii());
        f.debug_struct("Object").field("key", &key).finish_non_exhaustive()
    }
}

/// Decodes `stored` and calls `work`. Returns the key, and how the call has ended.
pub(super) async fn call<T, C: Codec<T>, E: fmt::Display>(
    key: Bytes,
    stored: Result<Option<KeyValue>>,
    records: TypedStore<T, C>,
    work: impl AsyncFnOnce(Object<T, C>) -> Result<(), E>,
) -> (Bytes, CallEnd) {
    let again_after = Arc::<Mutex<Option<Duration>>>::default();
    // The codec and the error's `Display` are code of the application too, which can panic.
    let steps = pin!(Some(async {
        let record = stored.and_then(|kv| kv.map(|kv| records.decode(kv)).transpose());
        let record = record.map_err(|error| error.to_string())?;
        let object =
            Object { key: key.clone(), record, records, again_after: Arc::clone(&again_after) };
        // The alternate form of an `anyhow::Error` includes its causes.
        work(object).await.map_err(|error| format!("{error:#}"))
    }));
    let end = match Contained::new(steps).await {
        Ok(()) => CallEnd::Succeeded { again_after: *again_after.lock() },
        Err(failure) => CallEnd::Failed(failure.text(String::clone)),
    };
    (key.clone(), end)
}
