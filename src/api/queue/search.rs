//! Finding an available item, so that a consumer writes only if it can expect one.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;

use super::shared_queue::SharedQueue;
use crate::api::call::FromResponse;
use crate::backend::{Lookup, Request};
use crate::error::Result;
use crate::ids::Revision;
use crate::managed_lease::ItemWait;
use crate::mvcc::{KeyValue, MvccView, Query, ReadError};
use crate::state_machine::queue::{ItemName, claim_key, claim_range, find_available, item_range};

/// The number of items that a client reads with one request.
const PAGE_KEYS: usize = 256;

impl SharedQueue {
    /// Returns the key of an available item. `None` is linearizable.
    ///
    /// `is_recent` is whether this member has applied all writes from before the consumer's call.
    /// It is true afterwards, because the consumer sends a request if there is an item.
    pub(super) async fn find_recent(&self, is_recent: &mut bool) -> Result<Option<Bytes>> {
        while self.store.is_client() {
            match self.find_remote().await {
                Err(error) if error.is_compacted() => {}
                result => return result,
            }
        }
        let (_, hint) = self.find_local(0)?;
        if std::mem::replace(is_recent, true) || hint.is_some() {
            return Ok(hint);
        }
        self.store.get(self.directory.clone()).await?;
        Ok(self.find_local(0)?.1)
    }

    /// Returns the key of the first available item in the state of this node, and its revision.
    ///
    /// Returns no key if all available items may be taken by the pending requests.
    pub(super) fn find_local(&self, pending_takes: usize) -> Result<(Revision, Option<Bytes>)> {
        let queue = &self.full_directory;
        self.store.check_open()?;
        self.store.scope().check_read(&item_range(queue))?;
        let reader = self.store.reader()?;
        reader.view(|view| {
            let is_sufficient = pending_takes == 0 || count_available(view, queue)? > pending_takes;
            let max = if is_sufficient { usize::MAX } else { 0 };
            let first = find_available(view, queue, b"", max, &mut 0)?;
            Ok((view.revision(), first.map(|kv| Bytes::copy_from_slice(kv.key()))))
        })
    }

    /// Returns the key of the first available item, with linearizable reads of one revision.
    async fn find_remote(&self) -> Result<Option<Bytes>> {
        let (store, queue, all) = (&self.store, &self.directory, self.item_range());
        let end = all.end().expect("the range of the items has an end");
        let items_from = |key: &[u8]| store.range(key..end).keys_only().limit(PAGE_KEYS);
        let claim_of = |item: &KeyValue| claim_key(queue, item.key());
        let mut items = items_from(all.start()).await?;
        let revision = items.header.revision;
        while let (Some(first), Some(last)) = (items.kvs.first(), items.kvs.last()) {
            let claims = store.range(claim_of(first)..[&claim_of(last)[..], b"\0"].concat().into());
            let claims = claims.keys_only().at(revision).serializable().await?.kvs;
            let found = items.kvs.iter().find(|item| {
                ItemName::parse(queue, item.key()).is_some()
                    && claims.binary_search_by_key(&&claim_of(item)[..], KeyValue::key).is_err()
            });
            if let Some(item) = found {
                return store.scope().full_key(Bytes::copy_from_slice(item.key())).map(Some);
            }
            if !items.more {
                break;
            }
            items = items_from(&[last.key(), b"\0"].concat()).at(revision).serializable().await?;
        }
        Ok(None)
    }

    /// Asks the member of a client for an item, or adopts the request of a dropped dequeue.
    pub(super) fn start_item_wait(&self) -> Result<ItemWait> {
        if let Some(adopted) = self.dequeues().adopt_wait(&self.full_directory) {
            return Ok(adopted);
        }
        let request = Request::lookup(Lookup::AwaitItem(self.full_directory.clone()));
        let mut response = self.store.start(request, Duration::MAX)?;
        Ok(ItemWait(Box::new(poll_fn(move |context| {
            Pin::new(&mut response).poll(context).map(|result| Bytes::from_response(result?))
        }))))
    }
}

/// Returns the number of items without a claim.
///
/// The result is inexact if the directory contains other keys, or claims on items that no longer
/// exist. It only serves to avoid needless requests while others are pending.
fn count_available(view: &MvccView<'_>, queue: &[u8]) -> Result<usize, ReadError> {
    let count = |range| -> Result<u64, ReadError> {
        Ok(view.query(&Query { count_only: true, ..Query::new(range) })?.count)
    };
    let available = count(item_range(queue))?.saturating_sub(count(claim_range(queue))?);
    Ok(usize::try_from(available).unwrap_or(usize::MAX))
}
