//! Updates of one key by a synchronous function. The waiting calls of a process commit together.
//!
//! Each call runs its function on its own task, on the result of the previous call in the chain
//! (`update/chain.rs`), and submits its own entry through its own handle. The entry is conditional
//! on the value that the function has seen. So safety never depends on the chain, which only makes
//! the conditions likely to hold: entries may be lost, rejected or reordered.
//!
//! A call that gains nothing from a chain runs as an ordinary call of `transact`.

mod chain;
mod entry;
mod link;
mod round;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::chain::{Chain, Entered};
use self::entry::{UpdateEntry, Verdict};
use super::{Isolation, Transact, TransactOptions, TransactResponse, conflict_error, transact};
use crate::api::Store;
use crate::api::lease::effective_ttl;
use crate::api::response::{GetResponse, Header};
use crate::api::retry::{MIN_PAUSE, pause};
use crate::base::sync::Mutex;
use crate::error::{Error, ErrorKind, Result};

/// What an update does if its key does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum IfMissing {
    /// The function writes nothing.
    Skip,
    Create,
    CreateWithTtl(Duration),
}

/// What the function of an update has made of a value.
pub(in crate::api) struct Change<V> {
    /// The new bytes, or `None` to leave the key as it is.
    pub(in crate::api) write: Option<Bytes>,
    pub(in crate::api) result: V,
}

/// Creates a request that changes `key` with `change`, which receives the value of the key.
pub(in crate::api) fn update<F, V, E>(
    store: &Store,
    key: Bytes,
    if_missing: IfMissing,
    change: F,
) -> Transact<impl Future<Output = Result<TransactResponse<V>, E>> + use<F, V, E>>
where
    F: FnOnce(Option<&Bytes>) -> Result<Change<V>, E> + Clone,
    E: From<Error>,
{
    let options = TransactOptions::shared();
    let call = UpdateCall { store: store.clone(), key, if_missing, options: Arc::clone(&options) };
    // A refusal needs the same confirmation as a result without a write.
    let change = move |stored: Option<&Bytes>| match change(stored) {
        Ok(Change { write, result }) => Change { write, result: Ok(result) },
        Err(error) => Change { write: None, result: Err(error) },
    };
    let attempts = async move {
        let TransactResponse { header, value, attempts } = call.run(change).await?;
        Ok(TransactResponse { header, value: value?, attempts })
    };
    Transact { store: store.clone(), options, attempts: Some(Box::pin(attempts)) }
}

struct UpdateCall {
    store: Store,
    /// Lacks the prefix of the handle.
    key: Bytes,
    if_missing: IfMissing,
    options: Arc<Mutex<TransactOptions>>,
}

impl UpdateCall {
    async fn run<F, V>(&self, change: F) -> Result<TransactResponse<V>>
    where
        F: FnOnce(Option<&Bytes>) -> Change<V> + Clone,
    {
        let store = &self.store;
        let full_key = self.check()?;
        let TransactOptions { max_attempts, timeout, .. } = *self.options.lock();
        let max_attempts = max_attempts.max(1);
        let mut chain = Chain::of(store, &full_key);
        let mut lost_at = None;
        let mut attempts = 0;
        while attempts < max_attempts {
            let read = match chain.attend(chain.enter(store, &self.key, timeout)).await? {
                Entered::Alone(read) => read,
                Entered::Tail(place, seen) => {
                    attempts += 1;
                    let Change { write, result } = change.clone()(seen.value.as_ref());
                    let entry = UpdateEntry { call: self, full_key: &full_key, seen, write };
                    match chain
                        .attend(entry.confirm(place, lost_at, attempts == max_attempts))
                        .await
                    {
                        Ok(Verdict::Confirmed(revision)) => {
                            let header = Header::new(store, revision);
                            return Ok(TransactResponse { header, value: result, attempts });
                        }
                        Ok(Verdict::Lost(revision)) => {
                            lost_at = Some(revision);
                            continue;
                        }
                        Err(error) => {
                            self.pause_if_expired(error).await?;
                            continue;
                        }
                        Ok(Verdict::Oversized) => None,
                    }
                }
            };

            drop(chain);
            match self.transact(read, change.clone(), max_attempts - attempts).await {
                Ok(TransactResponse { header, value: Some(value), attempts: further }) => {
                    return Ok(TransactResponse { header, value, attempts: attempts + further });
                }
                // The function has not run in the last attempt.
                Ok(missing) => attempts += missing.attempts - 1,
                Err(error) if error.kind() == ErrorKind::Conflict => break,
                Err(error) => {
                    attempts += 1;
                    self.pause_if_expired(error).await?;
                }
            }
            // The shared chain could send the call back again and again.
            chain = Chain::new(store, &full_key);
        }
        Err(conflict_error(max_attempts))
    }

    /// Checks the call before it can see a value of its chain. Returns the key with its prefix.
    fn check(&self) -> Result<Bytes> {
        self.store.check_open()?;
        if let IfMissing::CreateWithTtl(ttl) = self.if_missing {
            effective_ttl(ttl, Duration::ZERO)?;
        }
        let full_key = self.store.scope().full_key(self.key.clone())?;
        self.store.scope().check_read_key(&full_key)?;
        Ok(full_key)
    }

    /// Runs the update outside of a chain. The result is `None` if only a put can create the key.
    fn transact<F, V>(
        &self,
        read: Option<GetResponse>,
        change: F,
        max_attempts: u32,
    ) -> Transact<impl Future<Output = Result<TransactResponse<Option<V>>>> + use<F, V>>
    where
        F: FnOnce(Option<&Bytes>) -> Change<V> + Clone,
    {
        let key = self.key.clone();
        let needs_lease = matches!(self.if_missing, IfMissing::CreateWithTtl(_));
        let read = Arc::new(Mutex::new(read));
        let call = transact(&self.store, async move |tx| {
            // A client need not request the value again for the first attempt.
            let read = read.lock().take();
            if let Some(read) = read
                && tx.revision.set(read.header.revision).is_ok()
            {
                let full_key = tx.store.scope().add_prefix(key.clone());
                tx.state.lock().fetched.insert(&full_key, read.kv.as_ref());
            }
            let stored = tx.get(key.clone()).await?;
            if stored.is_none() && needs_lease {
                return Ok(None);
            }
            let Change { write, result } = change(stored.as_ref());
            match write {
                Some(value) if stored.is_some() => tx.put_keeping_lease(key, value).await?,
                Some(value) => tx.put(key, value)?,
                None => {}
            }
            Ok(Some(result))
        });
        let options = *self.options.lock();
        let isolation = Isolation::default();
        *call.options.lock() =
            TransactOptions { isolation, max_attempts, fences_reads: false, ..options };
        call
    }

    /// Returns `error`, unless the key only awaits its deletion, and the call can then create it.
    async fn pause_if_expired(&self, error: Error) -> Result<()> {
        if error.kind() != ErrorKind::LeaseNotFound || self.if_missing == IfMissing::Skip {
            return Err(error);
        }
        pause(&self.store, MIN_PAUSE).await
    }
}
