//! The request that confirms the value which an update has seen, and writes the new one.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;

use super::chain::ChainPlace;
use super::link::ChainLink;
use super::round::{RoundEntry, SeenValue};
use super::{IfMissing, UpdateCall};
use crate::api::call::BuiltRequest;
use crate::api::kv::ExpiringPut;
use crate::api::response::PutResponse;
use crate::api::transact::commit;
use crate::api::txn::TxnRequest;
use crate::base::ids::Revision;
use crate::error::{ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::requests::Freshness;
use crate::state_machine::Attempt;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, PutCommand, TxnCommand,
    TxnCommandResponse,
};

/// One run of the function of an update.
pub(super) struct UpdateEntry<'a> {
    pub(super) call: &'a UpdateCall,
    pub(super) full_key: &'a Bytes,
    pub(super) seen: SeenValue,
    pub(super) write: Option<Bytes>,
}

/// How an attempt in a chain has ended.
pub(super) enum Verdict {
    /// The revision of the write, or a revision at which the key had the value.
    Confirmed(Revision),
    /// The condition was false at this revision.
    Lost(Revision),
    /// The entry was refused, perhaps only because its condition contains a value.
    Oversized,
}

impl UpdateEntry<'_> {
    /// Submits the entry, and waits for its outcome. `lost_at` is the call's latest conflict.
    pub(super) async fn confirm(
        self,
        place: ChainPlace<'_>,
        lost_at: Option<Revision>,
        is_last_attempt: bool,
    ) -> Result<Verdict> {
        let SeenValue { is_stored, read_at, .. } = self.seen;
        if self.write.is_none() {
            self.call.store.scope().check_fences()?;
        }
        let response = if self.write.is_some() || !is_stored {
            self.submit(place, is_last_attempt).await
        } else if lost_at.is_some_and(|lost_at| lost_at <= read_at) {
            // That revision was the newest one at some time during the call.
            return Ok(Verdict::Confirmed(read_at));
        } else {
            self.check(place).await
        };
        match response {
            Ok(response) if response.succeeded => Ok(Verdict::Confirmed(response.revision)),
            Ok(response) => Ok(Verdict::Lost(response.revision)),
            Err(error) if error.kind() == ErrorKind::TooLarge && !is_stored && !is_last_attempt => {
                Ok(Verdict::Oversized)
            }
            Err(error) => Err(error),
        }
    }

    /// Confirms a stored value with a linearizable read, for which the chain does not wait.
    async fn check(&self, place: ChainPlace<'_>) -> Result<TxnCommandResponse> {
        let round = place.round;
        drop(place);
        let options = *self.call.options.lock();
        let txn = Ok(self.command(None));
        let store = self.call.store.unfenced();
        let request = TxnRequest::new(&store, txn, Freshness::default(), options.timeout);
        let response = commit(request, &self.call.options).await?;
        if !response.succeeded {
            round.close();
        }
        Ok(response)
    }

    async fn submit(
        &self,
        place: ChainPlace<'_>,
        is_last_attempt: bool,
    ) -> Result<TxnCommandResponse> {
        let options = *self.call.options.lock();
        let ttl = match self.call.if_missing {
            IfMissing::CreateWithTtl(ttl) if self.seen.value.is_none() => Some(ttl),
            _ => None,
        };
        let entry = RoundEntry {
            write: self.write.clone(),
            key_bytes: self.full_key.len(),
            is_large: self.write.as_ref().is_some_and(|value| place.round.chain.is_large(value)),
            grants_lease: ttl.is_some(),
        };
        let request = |attempt: Option<Attempt>| {
            let store = &self.call.store;
            if let (Some(ttl), Some(value)) = (ttl, &self.write) {
                let put = store.put(self.call.key.clone(), value.clone()).if_absent().ttl(ttl);
                return EntryRequest::Create(match options.timeout {
                    Some(timeout) => put.with_timeout(timeout),
                    None => put,
                });
            }
            let store = if self.write.is_some() { store } else { &store.unfenced() };
            let mut request = TxnRequest::logged(store, self.command(attempt), options.timeout);
            if let Some(attempt) = attempt {
                request.set_attempt(|| attempt);
            }
            EntryRequest::Txn(request)
        };
        let mut link = ChainLink::new(place, entry, is_last_attempt, request);
        if options.is_blocking && link.is_last {
            return link.wait();
        }
        poll_fn(|context| link.poll(context)).await
    }

    fn command(&self, attempt: Option<Attempt>) -> TxnCommand {
        let compare = |operator, target| CompareCondition {
            range: KeyRange::key(self.full_key),
            operator,
            target,
        };
        let revision = CompareTarget::ModRevision(self.seen.mod_revision);
        let compares = match &self.seen.value {
            Some(value) if !self.seen.is_stored => {
                let value = compare(CompareOperator::Equal, CompareTarget::Value(value.clone()));
                // The members find the queues of an attempt in its conditions on revisions.
                let queue = attempt.map(|_| compare(CompareOperator::Greater, revision));
                [value].into_iter().chain(queue).collect()
            }
            _ => vec![compare(CompareOperator::Equal, revision)],
        };
        let put = self.write.clone().map(|value| PutCommand {
            ignore_lease: self.seen.value.is_some(),
            ..PutCommand::new(self.full_key.clone(), value)
        });
        TxnCommand { compares, success: Vec::from_iter(put.map(OpCommand::Put)), failure: vec![] }
    }
}

/// The write of an update. A transaction cannot grant a lease, so a put creates a key with a TTL.
pub(super) enum EntryRequest {
    Txn(TxnRequest),
    Create(ExpiringPut),
}

impl EntryRequest {
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnCommandResponse>> {
        match self {
            Self::Txn(request) => request.poll(context),
            Self::Create(put) => Pin::new(put).poll(context).map_ok(|put| as_txn(&put)),
        }
    }

    pub(super) fn wait(self) -> Result<TxnCommandResponse> {
        match self {
            Self::Txn(mut request) => request.wait(),
            Self::Create(put) => put.wait().map(|put| as_txn(&put)),
        }
    }
}

fn as_txn(put: &PutResponse) -> TxnCommandResponse {
    TxnCommandResponse { revision: put.header.revision, succeeded: put.written, responses: vec![] }
}
