//! Checks a client's lookups against its access rights and the size limits, and runs them.

use std::time::Duration;

use super::ServedClient;
use crate::base::time::{Instant, timeouts};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyRange, RevisionPin};
use crate::requests::{
    ChangeWait, ChunkPage, ChunkQuery, HashResult, KeyHash, Lookup, MAX_NAMED_LEASES,
    MAX_RESPONSE_BYTES, Request, Response, read, wait,
};
use crate::requests::{LeaseInfo, LeaseState};
use crate::state_machine::queue::check_directory;
use crate::state_machine::txn::{OpCommand, OpCommandResponse, TxnCommand, TxnCommandResponse};
use crate::state_machine::{LeaseKeys, TurnQuery, queue_directory};

/// The maximum size of the keys and values in a chunk, and also of their metadata.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// The maximum size of a key's metadata in a frame.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The most keys that all reads of one request may return together. This bounds the memory of a
/// response before its size is known.
const MAX_RESPONSE_KEYS: usize = MAX_RESPONSE_BYTES / 32;

/// The maximum number of [`KeptPin`]s of a link.
const MAX_KEPT_PINS: usize = 16;

/// Keeps the revision of a range readable until the client requests its next chunk.
///
/// A budget makes the chunks smaller and the history shorter, so a compaction would otherwise end
/// the listings of many clients that start together.
pub(super) struct KeptPin {
    pin: RevisionPin,
    /// When the client requested the last chunk.
    since: Instant,
}

impl ServedClient {
    pub(super) async fn look_up(&self, lookup: Lookup, timeout: Duration) -> Result<Response> {
        let scope = self.store.scope();
        match lookup {
            Lookup::Keys(request) => self.read_keys(request, timeout).await.map(Response::Keys),
            Lookup::Chunk(request) => self.read_chunk(request, timeout).await.map(Response::Chunk),
            Lookup::CurrentTurn(request) => {
                self.check_wait_queue(&request.query)?;
                self.forward(request, timeout).await
            }
            Lookup::Lease(request) => self.inspect(self.read_lease(request, timeout)).await,
            Lookup::Leases(mut request) => {
                request.filter.owner = scope.lease_filter().owner;
                self.inspect(self.store.submit(request, timeout)).await
            }
            Lookup::Attributes(request) => {
                scope.check_maintenance("read attributes")?;
                self.inspect(self.store.submit(request, timeout)).await
            }
            Lookup::Hash(request) => self.inspect(self.hash(request)).await,
            Lookup::ClientNames(mut request) => {
                request.keys.truncate(MAX_NAMED_LEASES);
                request.keys.iter().try_for_each(|key| scope.check_read_key(key))?;
                self.inspect(self.store.submit(request, timeout)).await
            }
            Lookup::Outdated(mut request) => {
                request.names_clients &= scope.readable().is_all();
                request.caller = Some(self.identity());
                self.forward(request, timeout).await
            }
            Lookup::MemberNames(request) => self.inspect(self.store.submit(request, timeout)).await,
            Lookup::Clock(request) => self.inspect(self.store.submit(request, timeout)).await,
        }
    }

    /// Waits for an event. A wait does not take `scan_lock`, which would block the long reads.
    pub(super) async fn wait_for(&self, event: ChangeWait) -> Result<Response> {
        let scope = self.store.scope();
        match event {
            ChangeWait::Progress(wait::Progress { revision }) => {
                Box::pin(self.store.await_revision(revision)).await.map(|()| Response::Done)
            }
            // `self.store` is restricted, so it checks the access to the key.
            ChangeWait::KeyGone(wait::KeyGone { key }) => {
                Box::pin(self.store.await_key_gone(key)).await.map(|()| Response::Done)
            }
            ChangeWait::Job(request) => {
                check_directory(&request.queue)?;
                scope.check_read(&KeyRange::prefix(&request.queue))?;
                self.forward(request, Duration::MAX).await
            }
            ChangeWait::NextTurn(request) => {
                self.check_wait_queue(&request.query)?;
                self.forward(request, Duration::MAX).await
            }
            ChangeWait::KeyTurn(request) => {
                let client = self.name.clone();
                self.forward(wait::KeyTurn { client, ..request }, Duration::MAX).await
            }
            ChangeWait::ClaimEnd(request) => {
                let filter = scope.lease_filter();
                self.forward(wait::ClaimEnd { filter, ..request }, Duration::MAX).await
            }
            ChangeWait::HandOver(request) => Box::pin(self.await_hand_over(request)).await,
        }
    }

    /// Passes a checked request to the node, and returns its response as it is.
    pub(super) fn forward(
        &self,
        request: impl Into<Request>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response>> {
        self.store.submit(request.into(), timeout)
    }

    /// Runs a lookup that copies a part of the state.
    ///
    /// The future of these rare lookups is boxed. It would otherwise enlarge that of every read.
    fn inspect<T: Into<Response>>(
        &self,
        lookup: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<Response>> {
        Box::pin(async move { self.scan_lock.run(lookup).await.map(T::into) })
    }

    fn check_wait_queue(&self, query: &TurnQuery) -> Result<()> {
        self.store.scope().check_read(&KeyRange::prefix(queue_directory(&query.key)))
    }

    async fn hash(&self, read::Hash { at }: read::Hash) -> Result<HashResult> {
        let hashed = self.store.hash().at(at.unwrap_or_default()).await?;
        Ok(HashResult::Done(KeyHash {
            current: hashed.header.revision,
            value: hashed.hash,
            revision: hashed.revision,
            compacted: hashed.compacted,
        }))
    }

    /// Returns until when a response may wait for room. Without a budget, it never waits.
    fn deadline(&self, timeout: Duration) -> Option<Instant> {
        self.server.buffers().is_set().then(|| self.store.now().after(timeout))
    }

    async fn read_chunk(
        &self,
        read::Chunk { query, freshness }: read::Chunk,
        timeout: Duration,
    ) -> Result<ChunkPage> {
        let query = self.limit_chunk(query)?;
        let deadline = self.deadline(timeout);
        let is_continued =
            |kept: &mut KeptPin| query.after.is_some() && query.at == Some(kept.pin.revision());
        let kept = self.pins.lock().extract_if(.., is_continued).next();
        let mut pin = kept.map(|kept| kept.pin);
        let steps = self.store.look_up_chunk(&query, freshness, timeout, &mut pin).await?;
        if let Some(pin) = pin.filter(|_| self.server.buffers().is_set()) {
            let since = self.store.now();
            let mut pins = self.pins.lock();
            pins.insert(0, KeptPin { pin, since });
            pins.truncate(MAX_KEPT_PINS);
        }
        self.finish(steps, deadline).await
    }

    /// Releases the pins of the ranges that the client has abandoned.
    pub(super) fn expire_pins(&self, now: Instant, election_timeout: Duration) {
        self.pins.lock().retain(|kept| now.since(kept.since) < timeouts::PIN.of(election_timeout));
    }

    async fn read_keys(
        &self,
        read::Keys { mut txn, freshness }: read::Keys,
        timeout: Duration,
    ) -> Result<TxnCommandResponse> {
        let store = &self.store;
        let limits = self.store.backend_limits();
        if !txn.is_read_only() {
            return Err(Error::invalid("the transaction of a lookup is not read-only"));
        }
        txn.check(limits.max_txn_ops, 0)?;
        store.scope().check_txn(&txn)?;

        let max_keys = limit_pages(&mut txn);
        let deadline = self.deadline(timeout);
        let steps = store.look_up_keys(read::Keys { txn, freshness }, timeout).await?;
        let response = self.finish(steps, deadline).await?;
        check_pages(&response, max_keys)?;
        store.check_response_size(|| response.data_bytes())?;
        Ok(response)
    }

    fn limit_chunk(&self, mut query: ChunkQuery) -> Result<ChunkQuery> {
        query.range.check()?;
        self.store.scope().check_read(&query.range)?;
        if query.after.as_ref().is_some_and(|after| !query.range.contains(after)) {
            return Err(Error::invalid("a chunk begins outside of its range"));
        }
        let max_bytes = MAX_CHUNK_BYTES.min(self.server.part_bytes());
        query.max_keys = query.max_keys.clamp(1, max_bytes / KEY_OVERHEAD_BYTES);
        query.max_bytes = query.max_bytes.min(max_bytes);
        Ok(query)
    }

    async fn read_lease(
        &self,
        read::Lease { lease, filter, with_keys }: read::Lease,
        timeout: Duration,
    ) -> Result<LeaseState> {
        let scope = filter.scope;
        let request = self.store.scoped(&scope).time_to_live(lease).timeout(timeout);
        let found = if with_keys { request.keys() } else { request }.await?;
        let bytes = found.keys.iter().map(|key| scope.len() + key.len() + size_of::<u32>()).sum();
        self.store.check_response_size(|| bytes)?;
        let keys = found.keys.iter().map(|key| [&scope[..], key].concat().into()).collect();
        let info = found.granted.zip(found.remaining);
        let info =
            info.map(|(granted_ttl, remaining_ttl)| LeaseInfo { granted_ttl, remaining_ttl });
        Ok(LeaseState { revision: found.header.revision, info, keys: LeaseKeys::Listed(keys) })
    }
}

/// Splits [`MAX_RESPONSE_KEYS`] evenly among `txn`'s range reads. Returns the keys allowed per
/// read.
///
/// Unless a read already has a lower limit, its limit is set to one more than the allowed number.
/// [`check_pages`] can then tell from the extra key that the result was too large.
pub(super) fn limit_pages(txn: &mut TxnCommand) -> usize {
    fn visit(txn: &mut TxnCommand, on_limit: &mut impl FnMut(&mut usize)) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match op {
                OpCommand::Range(query) if query.range.single().is_none() => {
                    on_limit(&mut query.limit);
                }
                OpCommand::Txn(nested) => visit(nested, on_limit),
                _ => {}
            }
        }
    }

    let mut ranges = 0;
    visit(txn, &mut |_| ranges += 1);
    let max_keys = (MAX_RESPONSE_KEYS / usize::max(ranges, 1)).max(1);
    visit(txn, &mut |limit| {
        if *limit == 0 || *limit > max_keys {
            *limit = max_keys + 1;
        }
    });
    max_keys
}

/// Fails if a read has reached the limit that [`limit_pages`] has set.
pub(super) fn check_pages(response: &TxnCommandResponse, max_keys: usize) -> Result<()> {
    response.responses.iter().try_for_each(|response| match response {
        OpCommandResponse::Txn(nested) => check_pages(nested, max_keys),
        OpCommandResponse::Range { page, .. } if page.kvs.len() > max_keys => {
            let text = format!(
                "a read returns too many keys for a client (limit {max_keys}): set a limit, or \
                 read the range in chunks"
            );
            Err(Error::new(ErrorKind::TooLarge, text))
        }
        _ => Ok(()),
    })
}
