//! Puts that keep a part of the stored value: the fields that a type does not know.
//!
//! Such a put first reads its key, and merges the two values on the caller's thread. The read is
//! linearizable: a member that lags would bring back old fields, even under a condition on the
//! newest revision. The read and the put are not atomic. A lock or a condition that protects the
//! caller's own read protects this one too.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::call::StepsLeft;
use super::{Scope, Store};
use crate::error::{Error, ErrorKind, Result};

/// The number of keys that one request reads concurrently.
const CONCURRENT_READS: usize = 32;

/// Returns the value to write under `key`, if `new` is to replace `stored`.
pub(crate) type Merge = fn(key: &[u8], stored: &[u8], new: Bytes) -> Result<Bytes>;

/// A put whose value is not merged yet.
pub(super) struct UnmergedPut {
    pub(super) store: Store,
    /// The key, without the prefix of `store`.
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) merge: Merge,
}

/// The merged value of each put, or the reason why its merge is ambiguous.
pub(super) type MergedValues = Vec<Result<Bytes>>;

/// Reads the keys of `puts` and merges their values. `timeout` applies to each read.
pub(super) fn merge_values(
    puts: Vec<UnmergedPut>,
    timeout: Option<Duration>,
) -> Box<StepsLeft<MergedValues>> {
    Box::new(StepsLeft::new(async move {
        let mut values = Vec::with_capacity(puts.len());
        for chunk in puts.chunks(CONCURRENT_READS) {
            let stored = try_join_all(chunk.iter().map(|put| put.read_stored(timeout))).await?;
            values.extend(chunk.iter().zip(stored).map(|(put, stored)| match stored {
                Some(stored) => (put.merge)(&put.key, &stored, put.value.clone()),
                None => Ok(put.value.clone()),
            }));
        }
        Ok(values)
    }))
}

/// Blocks the thread until `poll` has merged the values. Nothing is written until then.
pub(super) fn wait_for_merge<T>(
    store: &Store,
    timeout: Option<Duration>,
    poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Result<T> {
    store.block_on(timeout, poll).ok_or_else(|| {
        if timeout.is_some() && store.backend().check_running().is_ok() {
            Error::new(ErrorKind::Timeout, "the stored value was not read before the deadline")
        } else {
            store.shutdown_error()
        }
    })
}

impl UnmergedPut {
    async fn read_stored(&self, timeout: Option<Duration>) -> Result<Option<Bytes>> {
        // The handle of the put may lack the access of the handle of the typed read.
        let scope = self.store.scope();
        let reader = self.store.with_scope(Scope::default().with_holder(scope.holder()));
        let mut get = reader.get(scope.full_key(self.key.clone())?);
        if let Some(timeout) = timeout {
            get = get.timeout(timeout);
        }
        match get.await {
            Ok(response) => Ok(response.kv.map(|kv| kv.value_bytes())),
            // A client that may only write the key has not read it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
            Err(error) => Err(error),
        }
    }
}
