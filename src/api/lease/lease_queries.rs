//! Requests that read leases.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::api::Store;
use crate::api::call::{
    Call, Method, MethodCall, Steps, SubmitContext, Submitted, impl_call, yield_now,
};
use crate::api::response::{Header, LeasesResponse, TimeToLiveResponse};
use crate::api::scope::Scope;
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::mvcc::{KeyRange, KeyValue, RevisionPin, STEP_KEYS};
use crate::requests::{LeaseState, read};
use crate::state_machine::LeaseKeys;
use crate::state_machine::lease::LeaseFilter;

/// A request for the remaining time of a lease, created by
/// [`Store::time_to_live`](crate::Store::time_to_live).
///
/// The response is linearizable. The remaining time follows the replicated lease clock of the
/// cluster, which advances only at intervals. The time since its last advance is measured with the
/// clock of this member.
///
/// It is not an error if the lease does not exist, or does not belong to the
/// [scope](crate::Store::scoped) of the handle. The response then contains no times and no keys.
///
/// # Errors
///
/// The errors of [`Get`](crate::kv::Get).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let id = store.grant(std::time::Duration::from_secs(60)).await?.id;
/// store.put("workers/7", "here").lease(id).await?;
///
/// let lease = store.time_to_live(id).keys().await?;
/// assert!(lease.remaining.is_some());
/// assert_eq!(lease.keys, ["workers/7"]);
///
/// store.revoke(id).await?;
/// assert_eq!(store.time_to_live(id).await?.remaining, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct TimeToLive {
    pub(in crate::api) call: MethodCall<TimeToLiveMethod>,
}

impl_call!(TimeToLive -> TimeToLiveResponse);

#[derive(Debug)]
pub(crate) struct TimeToLiveMethod {
    lease: LeaseId,
    keys: bool,
}

impl TimeToLiveMethod {
    pub(crate) fn new(lease: LeaseId) -> Self {
        Self { lease, keys: false }
    }
}

impl TimeToLive {
    /// Also requests the keys that are attached to the lease, in ascending order.
    ///
    /// If the lease has tens of thousands of keys, the caller's thread finds them by scanning the
    /// whole scope of the handle, as a [range read](crate::kv::RangeRead) does.
    pub fn keys(mut self) -> Self {
        self.call.method_mut().keys = true;
        self
    }
}

impl Method for TimeToLiveMethod {
    type BackendResponse = LeaseState;
    type Response = TimeToLiveResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let filter = LeaseFilter { keys: None, ..context.store.scope().lease_filter() };
        context.submit(read::Lease { lease: self.lease, filter, with_keys: self.keys })
    }

    fn finish(&mut self, store: &Store, state: LeaseState) -> Result<Steps<TimeToLiveResponse>> {
        let LeaseState { revision, info, keys } = state;
        let header = Header::new(store, revision);
        let id = self.lease;
        let scope = store.scope().clone();
        let granted = info.as_ref().map(|info| info.granted_ttl);
        let remaining = info.as_ref().map(|info| info.remaining_ttl);
        let respond = move |keys| TimeToLiveResponse { header, id, granted, remaining, keys };
        Ok(match keys {
            LeaseKeys::Listed(keys) => {
                let keys = keys.iter().map(|key| visible_key(&scope, key));
                Steps::Done(respond(keys.collect::<Result<_>>()?))
            }
            LeaseKeys::Pinned(pin) => {
                Steps::of(async move { search_keys(&pin, &scope, id).await.map(respond) })
            }
        })
    }
}

/// Removes the prefix from a key of a lease. Fails if the handle may not read the key.
fn visible_key(scope: &Scope, key: &Bytes) -> Result<Bytes> {
    if let Some(access) = scope.access()
        && !access.can_read(&KeyRange::key(key))
    {
        // The error must not reveal the key.
        return Err(access.denied("read all keys of the lease"));
    }
    Ok(scope.strip_key(key))
}

/// Searches the whole scope for the keys of a lease.
async fn search_keys(pin: &RevisionPin, scope: &Scope, lease: LeaseId) -> Result<Vec<Bytes>> {
    let range = scope.full_range(KeyRange::all())?;
    let mut keys = Vec::new();
    let mut last = None::<KeyValue>;
    loop {
        let mut chunk = pin.chunk(&range, last.as_ref().map(KeyValue::key), STEP_KEYS)?;
        let attached = chunk.iter().filter(|kv| kv.lease() == Some(lease));
        for kv in attached {
            keys.push(visible_key(scope, &Bytes::copy_from_slice(kv.key()))?);
        }
        last = chunk.pop();
        if last.is_none() {
            return Ok(keys);
        }
        yield_now().await;
    }
}

/// Creates a call that lists the leases known to this member.
pub(crate) fn leases(store: &Store) -> Call<LeasesResponse> {
    Call::new(store, async move |context| {
        let mut by_expiry = BTreeSet::new();
        let mut after = LeaseId::new(0);
        loop {
            let lookup = read::Leases { filter: context.store.scope().lease_filter(), after };
            let (revision, page) = context.submit(lookup).await?;
            by_expiry.extend(page.leases);
            let Some(last) = page.last else {
                let leases = by_expiry.into_iter().map(|(_, id)| id).collect();
                return Ok(LeasesResponse {
                    header: Header::new(&context.store, revision),
                    leases,
                });
            };
            after = last;
            yield_now().await;
        }
    })
}
