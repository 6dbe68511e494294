//! The lookups of clients, as calls on their restricted handles.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;

use super::ServedClient;
use crate::api::await_revision;
use crate::api::call::{FromResponse, MethodCall, PlainMethod};
use crate::api::chunks::read_chunk;
use crate::api::kv::MIN_RELAYED_TXN_OPS;
use crate::api::operation::{ReadQuery, is_fresh};
use crate::backend::{
    ChunkPage, ChunkQuery, Freshness, KeyHash, KeyIdentity, Lookup, MAX_RESPONSE_BYTES, Request,
    Response,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::LeaseId;
use crate::managed_lease::{LeaseInfo, LeaseState};
use crate::membership::MemberList;
use crate::mvcc::{KeyRange, MvccReader, STEP_KEYS};
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::queue::TakeCommand;
use crate::state_machine::txn::{OpCommand, OpCommandResponse, TxnCommand, TxnCommandResponse};
use crate::state_machine::{Command, LeaseKeys};
use crate::vec_map::VecMap;

/// The maximum size of the keys and values in a chunk.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// The number of keys that all reads of one request may return. It bounds the memory of a response
/// before its size is known.
const MAX_RESPONSE_KEYS: usize = MAX_RESPONSE_BYTES / 32;

impl ServedClient {
    pub(super) async fn look_up(
        &self,
        id: u64,
        lookup: Lookup,
        timeout: Duration,
    ) -> Result<Response> {
        let store = &self.store;
        match lookup {
            Lookup::Keys { txn, freshness } => {
                self.read_keys(txn, freshness, timeout).await.map(Response::Keys)
            }
            Lookup::Chunk { query, freshness } => {
                self.read_chunk(query, freshness, timeout).await.map(Response::Chunk)
            }
            // The futures of the rare lookups would make that of every read large.
            Lookup::AwaitRevision(revision) => {
                Box::pin(await_revision(store, revision)).await.map(|()| Response::Done)
            }
            Lookup::AwaitKeyGone(key) => {
                Box::pin(self.await_key_gone(key)).await.map(|()| Response::Done)
            }
            Lookup::AwaitItem(queue) => {
                Box::pin(self.await_item(id, queue)).await.map(Response::Item)
            }
            other => Box::pin(self.scan_turn.run(self.inspect(other, timeout))).await,
        }
    }

    /// Runs a lookup that copies a part of the state.
    async fn inspect(&self, lookup: Lookup, timeout: Duration) -> Result<Response> {
        let store = &self.store;
        Ok(match lookup {
            Lookup::Lease { lease, filter, with_keys } => {
                Response::Lease(self.read_lease(lease, filter.scope, with_keys, timeout).await?)
            }
            Lookup::Leases { filter, after } => {
                let filter = LeaseFilter { owner: store.scope().lease_filter().owner, ..filter };
                self.submit(Request::lookup(Lookup::Leases { filter, after }), timeout).await?
            }
            Lookup::Attributes(range) => {
                store.scope().check_maintenance("read attributes")?;
                self.submit(Request::lookup(Lookup::Attributes(range)), timeout).await?
            }
            Lookup::Hash(at) => {
                let hashed = store.hash().at(at.unwrap_or_default()).await?;
                let (current, value) = (hashed.header.revision, hashed.hash);
                Response::Hash(KeyHash {
                    current,
                    value,
                    revision: hashed.revision,
                    compacted: hashed.compacted,
                })
            }
            Lookup::MemberNames => {
                let list: MemberList = self.submit(Request::ListMembers, timeout).await?;
                let names = list.members.into_iter().map(|member| (member.id, member.name));
                Response::MemberNames(names.collect::<VecMap<_, _>>())
            }
            other => unreachable!("`look_up` handles {other:?}"),
        })
    }

    pub(super) async fn submit<R: FromResponse>(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<R> {
        let mut call = MethodCall::new(&self.store, PlainMethod::<R, false>::new(request));
        call.set_timeout(timeout);
        poll_fn(|context| call.poll(context)).await
    }

    /// Returns the reader of this member when its state is recent enough.
    async fn fresh_reader(&self, freshness: Freshness, timeout: Duration) -> Result<&MvccReader> {
        if !is_fresh(self.server.backend.local().expect("a node serves clients"), &freshness)? {
            self.submit::<()>(Request::Read, timeout).await?;
        }
        let reader = self.store.local_reader()?.expect("a node serves clients");
        let current = reader.revision();
        if current < freshness.at_least {
            return Err(Error::future_revision(freshness.at_least, current));
        }
        Ok(reader)
    }

    async fn read_keys(
        &self,
        mut txn: TxnCommand,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<TxnCommandResponse> {
        let (store, limits) = (&self.store, self.store.limits());
        if !txn.is_read_only() {
            return Err(Error::invalid("the transaction of a lookup is not read-only"));
        }
        txn.check(limits.max_txn_ops.max(MIN_RELAYED_TXN_OPS), 0)?;
        txn.prepare(store)?;
        let max_keys = limit_pages(&mut txn);
        let steps = txn.run(store, self.fresh_reader(freshness, timeout).await?, None)?;
        let response = self.scan_turn.complete(steps).await?;
        check_pages(&response, max_keys)?;
        store.check_response_size(|| response.data_bytes())?;
        Ok(response)
    }

    async fn read_chunk(
        &self,
        mut query: ChunkQuery,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<ChunkPage> {
        query.range.check()?;
        self.store.scope().check_read(&query.range)?;
        if query.after.as_ref().is_some_and(|after| !query.range.contains(after)) {
            return Err(Error::invalid("a chunk begins outside of its range"));
        }
        query.max_keys = query.max_keys.clamp(1, STEP_KEYS);
        query.max_bytes = query.max_bytes.min(MAX_CHUNK_BYTES);
        let reader = self.fresh_reader(freshness, timeout).await?;
        let (page, missing) = read_chunk(reader, &reader.pin(query.at)?, &query)?;
        self.scan_turn.complete(self.store.finish_read(page, missing, None, |_, page| page)).await
    }

    async fn read_lease(
        &self,
        lease: LeaseId,
        scope: Bytes,
        with_keys: bool,
        timeout: Duration,
    ) -> Result<LeaseState> {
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

    async fn await_key_gone(&self, key: KeyIdentity) -> Result<()> {
        loop {
            let found = self.store.get(&key.key).serializable().await?;
            if !found.kv.is_some_and(|kv| key.matches(&kv)) {
                return Ok(());
            }
            let watch = self.store.watch(KeyRange::key(&key.key));
            let mut watcher = watch.from_revision(found.header.revision.next()).start()?;
            // The key can be attached to its lease again, but a loss is permanent.
            let mut is_gone = false;
            while !is_gone && let Some(Ok(batch)) = watcher.next().await {
                is_gone = batch.events().iter().any(|event| !key.matches(event.kv()));
            }
            if is_gone {
                return Ok(());
            }
        }
    }

    async fn await_item(&self, id: u64, queue: Bytes) -> Result<Bytes> {
        let name = queue.strip_suffix(b"/").filter(|name| !name.is_empty());
        let name = queue.slice(
            ..name
                .ok_or_else(|| {
                    Error::invalid("the directory of a queue must be a name followed by \"/\"")
                })?
                .len(),
        );
        let take = Command::Take(TakeCommand { queue, hint: Bytes::new(), claim: None });
        self.store.scope().check_command(&take)?;
        self.server.reservations.reserve(self, id, name).await
    }
}

/// Limits the reads of a transaction to one key more than each may return. Returns that maximum.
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
