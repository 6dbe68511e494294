//! Reads that bypass the event loop. Here a handle behaves differently on a node and on a client.
//!
//! On a node, the caller's task reads the published state, so even a large read adds no work to the
//! event loop. A client sends a request, which its member runs with the functions of this file.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::call::{Call, CallContext, Method, Steps, SubmitContext, Submitted};
use super::chunks::read_chunk;
use super::read_query::{Read, ReadQuery, read_in_steps};
use super::{Scope, Store, Watch, Watcher};
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::base::vec_map::{VecMap, VecSet};
use crate::error::{Error, Result};
use crate::mvcc::{KeyRange, KeyValue, MvccReader, RangePage, ReservedKeys, RevisionPin};
use crate::requests::{
    ChunkPage, ChunkQuery, Freshness, LocalData, MAX_NAMED_LEASES, Request, Response,
    ResponseValue, read, wait,
};
use crate::state_machine::txn::TxnCommandResponse;
use crate::state_machine::{KeyIdentity, QueueSummary};

/// The most requests that a loop sends together.
const MAX_BATCH_REQUESTS: usize = 128;

/// The most bytes in these requests, so that the last one does not time out on a slow link.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// A loop takes at most this part of the pending requests of a node, and of their bytes.
const BATCH_DIVISOR: usize = 8;

impl<Q: ReadQuery> Method for Read<Q> {
    /// The response to the lookup of a client, or to the wait of a node.
    type BackendResponse = Response;
    type Response = Q::Response;
    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let store = context.store;
        self.query.prepare(store)?;
        self.deadline = context.deadline();
        let Some(local) = store.backend().local() else {
            return context.submit(self.query.to_lookup(self.freshness).into());
        };
        if is_fresh(local, &self.freshness)? {
            let reader = check_reached(local.reader()?, &self.freshness)?;
            return self.query.run(store, reader, self.deadline).map(Submitted::Ready);
        }
        context.submit(wait_request(&self.freshness))
    }

    fn finish(&mut self, store: &Store, response: Response) -> Result<Steps<Q::Response>> {
        let Some(local) = store.backend().local() else {
            return self.query.convert(
                store,
                ResponseValue::from_response(response)?,
                self.deadline,
            );
        };
        let reader = check_reached(local.response_reader()?, &self.freshness)?;
        self.query.run(store, reader, self.deadline)
    }
}

impl Store {
    /// Starts a read-only transaction on a node, and returns the remaining steps.
    ///
    /// This does not check whether the handle may read the keys: the caller must do that.
    pub(crate) async fn look_up_keys(
        &self,
        read::Keys { txn, freshness }: read::Keys,
        timeout: Duration,
    ) -> Result<Steps<TxnCommandResponse>> {
        let reader = self.fresh_reader(freshness, timeout).await?;
        read_in_steps(self, reader, &txn, None, |_, response| response)
    }

    /// Starts to read a chunk on a node. `pin` is the pin of the previous chunk, if there is one.
    /// Afterwards it is the pin for the next chunk, or `None` after the last one.
    pub(crate) async fn look_up_chunk(
        &self,
        query: &ChunkQuery,
        freshness: Freshness,
        timeout: Duration,
        pin: &mut Option<RevisionPin>,
    ) -> Result<Steps<ChunkPage>> {
        let reader = self.fresh_reader(freshness, timeout).await?;
        let pinned = pin.take().map_or_else(|| reader.pin(query.at), Ok)?;
        let (page, missing) = read_chunk(reader, &pinned, query, ReservedKeys::Included)?;
        *pin = page.more.then_some(pinned);
        Ok(self.finish_read(page, missing, None, |_, page| page))
    }

    /// Waits until the node's state satisfies `freshness`, and returns the node's reader.
    async fn fresh_reader(&self, freshness: Freshness, timeout: Duration) -> Result<&MvccReader> {
        if !is_fresh(self.local_data(), &freshness)? {
            self.submit(wait_request(&freshness), timeout).await?;
        }
        check_reached(self.reader()?, &freshness)
    }

    /// Waits until this node, or the member of this client, has reached `revision`.
    pub(crate) async fn await_revision(&self, revision: Revision) -> Result<()> {
        // A response has often told a client already that its member has the revision.
        if self.info().revision >= revision {
            return Ok(());
        }
        if self.is_client() {
            return self.start(wait::Progress { revision }, Duration::MAX)?.await;
        }
        let store = self.with_scope(Scope::default());
        while store.info().revision < revision {
            // Watch all keys, because a change to any key can advance the store to `revision`.
            let watch = store.watch(KeyRange::all()).include_reserved();
            watch.wait_for_event(revision, |_| true).await?;
        }
        Ok(())
    }

    /// Waits until this node sees that `key` was deleted or detached from its lease.
    pub(crate) async fn await_key_gone(&self, key: KeyIdentity) -> Result<()> {
        let name = self.scope().strip_key(&key.key);
        loop {
            // Leave out the value, which may be corrupt or need a request to the node.
            let found = self.range(KeyRange::key(&name)).keys_only().serializable().await?;
            if !found.kvs.first().is_some_and(|kv| key.matches(kv)) {
                return Ok(());
            }

            let watch = self.watch(KeyRange::key(&name));
            let mut watcher = watch.from_revision(found.header.revision.next()).start()?;
            // Check every event, not only the newest state. A key that was detached from its lease
            // counts as gone, even if a later put has attached it again.
            while let Some(Ok(batch)) = watcher.next().await {
                if batch.events().iter().any(|event| !key.matches(event.kv())) {
                    return Ok(());
                }
            }
        }
    }

    /// Returns whether only a request can tell that a key is gone. A node reads the key directly.
    pub(crate) fn needs_key_monitor(&self) -> bool {
        self.is_client()
    }

    /// Returns whether each read is a request to another process.
    pub(crate) fn has_remote_reads(&self) -> bool {
        self.is_client()
    }

    /// Returns whether the backend limits how many calls may wait. A node only limits the requests
    /// that it has not processed yet.
    pub(super) fn limits_waits(&self) -> bool {
        self.is_client()
    }

    /// Returns how many reads one call may run together. A node refuses the requests beyond its
    /// limit, whereas a link makes them wait.
    pub(crate) fn max_concurrent_reads(&self) -> usize {
        if self.is_client() { usize::MAX } else { self.backend_limits().max_pending_requests / 2 }
    }

    /// Returns how many requests of up to `request_bytes` a loop sends together, so that they share
    /// round trips and syncs. The result is at least 1.
    ///
    /// On a node, they leave most of the room for requests to other callers. A link ensures that
    /// with backpressure.
    pub(crate) fn batch_len(&self, request_bytes: usize) -> usize {
        let mut requests = MAX_BATCH_REQUESTS;
        let mut bytes = MAX_BATCH_BYTES;
        if !self.is_client() {
            let limits = self.backend_limits();
            requests = requests.min(limits.max_pending_requests / BATCH_DIVISOR);
            bytes = bytes.min(limits.max_pending_bytes / BATCH_DIVISOR);
        }
        requests.min(bytes / request_bytes.max(1)).max(1)
    }

    /// Starts a watcher and reads its range. Returns `None` if that needs the network or the disk.
    pub(super) fn list_now(&self, watch: &Watch) -> Result<Option<(Watcher, RangePage)>> {
        let Some(local) = self.backend().local() else { return Ok(None) };
        let reader = local.reader()?;
        let watcher = watch.start()?;
        let mut page = reader.query(&watcher.list_query())?;
        let is_whole = matches!(reader.fill_cached(page.revision, &mut page), Ok(None));
        Ok(is_whole.then_some((watcher, page)))
    }

    /// Runs a call that makes only serializable reads, by polling it until it is ready.
    ///
    /// Returns `None` if such reads would wait: on a client, and on a node that has not joined.
    pub(crate) fn read_now<T>(&self, mut call: Call<T>) -> Option<Result<T>> {
        if !self.backend().local()?.has_joined() {
            return None;
        }
        let mut context = Context::from_waker(Waker::noop());
        loop {
            if let Poll::Ready(result) = Pin::new(&mut call).poll(&mut context) {
                return Some(result);
            }
        }
    }

    /// Describes a wait queue as this node knows it, and returns up to `max_holders` of its
    /// holders. The cost does not depend on the length of the queue.
    ///
    /// Returns `None` on a client, and if the handle may not read the queue.
    pub(crate) fn queue_summary(
        &self,
        directory: Bytes,
        max_holders: usize,
    ) -> Option<(QueueSummary, Vec<KeyValue>)> {
        let local = self.backend().local()?;
        let directory = self.scope().full_key(directory).ok()?;
        self.scope().check_read(&KeyRange::prefix(&directory)).ok()?;
        let summary = local.queue_summary(&directory, max_holders);
        let reader = local.reader().ok()?;
        let found = summary.first_holders.iter().filter_map(|key| reader.get(key, None).ok()?.1);
        let holders = found.map(|kv| self.scope().strip_kv(kv.without_value())).collect();
        Some((summary, holders))
    }

    /// Returns the node's reader. Must not be called on a client.
    pub(super) fn reader(&self) -> Result<&MvccReader> {
        self.local_data().reader()
    }

    /// Like [`reader`](Self::reader), but succeeds even if the node has closed during the read.
    pub(super) fn response_reader(&self) -> Result<&MvccReader> {
        self.local_data().response_reader()
    }

    fn local_data(&self) -> &dyn LocalData {
        self.backend().local().expect("only a node has direct reads")
    }

    /// Returns whether the handle belongs to a client, which has no state of its own to read.
    fn is_client(&self) -> bool {
        self.backend().local().is_none()
    }
}

/// Returns whether the state of a member can be read now, without a request to the leader.
fn is_fresh(local: &dyn LocalData, freshness: &Freshness) -> Result<bool> {
    if local.leads_alone() {
        return Ok(true);
    }
    if !has_bound(freshness) {
        return Ok(freshness.serializable && local.has_joined());
    }
    let has_reached = local.reader()?.revision() >= freshness.at_least;
    Ok(has_reached && freshness.max_staleness.is_none_or(|age| local.is_current_within(age)))
}

/// Returns the request that waits until a state that is not [fresh](is_fresh) can be read.
fn wait_request(freshness: &Freshness) -> Request {
    if freshness.serializable && !has_bound(freshness) {
        read::Joined.into()
    } else {
        read::Barrier.into()
    }
}

fn has_bound(freshness: &Freshness) -> bool {
    freshness.at_least.get() > 0 || freshness.max_staleness.is_some()
}

/// Returns `reader`, or an error if it has not reached the revision that `freshness` requires.
#[inline]
fn check_reached<'a>(reader: &'a MvccReader, freshness: &Freshness) -> Result<&'a MvccReader> {
    let current = reader.revision();
    if current < freshness.at_least {
        return Err(Error::future_revision(freshness.at_least, current));
    }
    Ok(reader)
}

/// Returns the names of `members`, as far as they are known.
///
/// A node reads its own state. A client asks its member, and may receive further names.
pub(crate) async fn member_names(
    context: &CallContext,
    members: VecSet<NodeId>,
) -> Result<VecMap<NodeId, String>> {
    if let Some(local) = context.store.backend().local() {
        return Ok(members
            .into_iter()
            .filter_map(|id| Some((id, local.member_name(id)?)))
            .collect());
    }
    if members.is_empty() {
        return Ok(VecMap::new());
    }
    context.submit(read::MemberNames).await
}

/// Returns the names of the clients that have granted the leases of these keys.
pub(crate) async fn client_names(
    context: &CallContext,
    kvs: &[KeyValue],
) -> Result<BTreeMap<LeaseId, String>> {
    let leased = Vec::from_iter(kvs.iter().filter(|kv| kv.lease().is_some()));
    if let Some(local) = context.store.backend().local() {
        return Ok(local.clients_of(&Vec::from_iter(leased.iter().filter_map(|kv| kv.lease()))));
    }

    // A client sends the keys to its member, in parts that fit into a request.
    let keys = Vec::from_iter(leased.iter().map(|kv| Bytes::copy_from_slice(kv.record().key())));
    let key_bytes = keys.iter().map(Bytes::len).max().unwrap_or(0) + size_of::<u64>();
    let fitting_keys = context.store.backend_limits().max_request_bytes / key_bytes;
    let part_keys = fitting_keys.clamp(1, MAX_NAMED_LEASES);
    let context = context.concurrent();
    let mut names = BTreeMap::new();
    for batch in keys.chunks(part_keys * context.store.batch_len(part_keys * key_bytes)) {
        let parts = batch.chunks(part_keys).map(|keys| read::ClientNames { keys: keys.to_vec() });
        let responses = try_join_all(parts.map(|part| context.submit(part))).await?;
        names.extend(responses.into_iter().flatten());
    }
    Ok(names)
}
