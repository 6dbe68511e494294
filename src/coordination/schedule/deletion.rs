//! Deleting a schedule, and the marker by which a runner tells a deleted schedule from a new one.
//!
//! A program can create and delete a schedule for each of its customers, so the markers need a
//! bound. A checksum of the name chooses one of a fixed number of keys, and the value is the key of
//! the deleted record. A later deletion can overwrite a marker, which costs only a warning.

use bytes::Bytes;

use super::declarer::delete_author;
use super::{end_of_records, record_key};
use crate::api::call::CallContext;
use crate::api::{Compare, KeyRange, Op};
use crate::base::codec::checksum;
use crate::error::{ErrorKind, Result};

/// The maximum number of markers in a scope.
const MAX_MARKERS: u32 = 1024;

/// Deletes the keys of a schedule, and leaves a marker. Returns whether there was a record.
pub(super) async fn delete_record(context: &CallContext, name: &str) -> Result<bool> {
    let key = &record_key(name)?;
    let deletions = || (Op::delete(KeyRange::key(key)), delete_author(name));
    let delete = || context.store.txn().when(Compare::exists(key)).then(deletions());
    let response = match context.run(delete().then(Op::put(marker_key(key), key))).await {
        // A full store must still let its users free space.
        Err(error) if error.kind() == ErrorKind::NoSpace => context.run(delete()).await?,
        result => result?,
    };
    Ok(response.succeeded())
}

/// Returns whether a marker shows that a record with this key was deleted.
pub(super) async fn was_deleted(context: &CallContext, key: &Bytes) -> Result<bool> {
    match context.run(context.store.get(marker_key(key))).await {
        Ok(found) => Ok(found.kv.is_some_and(|marker| marker.value() == key)),
        // A corrupt marker must not prevent a declaration.
        Err(error) if error.is_corrupt() => Ok(true),
        Err(error) => Err(error),
    }
}

fn marker_key(record_key: &[u8]) -> Vec<u8> {
    let slot = checksum(0, record_key) % MAX_MARKERS;
    [end_of_records(), format!("deleted-{slot}").into_bytes()].concat()
}
