//! How a worker on a client learns that one of its claims has ended.
//!
//! A client cannot read its member's state, and a pending request for each running job would soon
//! reach the limit of its waits. So the worker watches its claims together. One request waits until
//! any claim of its lease ends (`requests/waits.rs`), and the worker then reads the keys
//! of that lease. While no claim ends, running jobs cost nothing.
//!
//! The thread of the client runs these requests, because the work may block the worker's task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::api::call::BackgroundTask;
use crate::api::retry::{is_fatal, pause};
use crate::api::{Fence, Store, run_unless};
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::Mutex;
use crate::base::waker_set::WakerSet;
use crate::error::{ErrorKind, Result};
use crate::requests::wait;
use crate::state_machine::lease::LeaseFilter;

/// The pause after a read, for each key that it has returned. This limits the traffic of a large
/// worker whose jobs end all the time.
const PAUSE_PER_KEY: Duration = Duration::from_micros(100);

/// The pause after a read has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Reports the end of each added claim to its fence.
pub(super) struct ClaimWatch {
    claims: Arc<WatchedClaims>,
    _task: BackgroundTask,
}

#[derive(Default)]
struct WatchedClaims {
    state: Mutex<WatchedClaimsState>,
    /// Woken when `held_at` is set for a new claim.
    wakers: Arc<WakerSet>,
}

#[derive(Default)]
struct WatchedClaimsState {
    /// The fences by their keys.
    fences: BTreeMap<Bytes, Arc<Fence>>,
    /// Each claim with a token up to this revision was held at this revision. `None` if there is
    /// no claim.
    held_at: Option<Revision>,
}

impl ClaimWatch {
    pub(super) fn start(store: &Store, lease: LeaseId) -> Self {
        let claims = Arc::<WatchedClaims>::default();
        let task = Arc::clone(&claims).follow(store.unfenced(), lease);
        // The task fails only when the client ends, and all fences are lost then.
        Self { claims, _task: BackgroundTask::spawn(store, async { drop(task.await) }) }
    }

    pub(super) fn add(&self, fence: &Arc<Fence>) {
        let mut state = self.claims.state.lock();
        let mut ended = state.fences.insert(fence.key.clone(), Arc::clone(fence));
        // If the worker has claimed a job again, the older of the two claims has ended.
        if let Some(newer) = ended.take_if(|other| other.token() > fence.token()) {
            ended = state.fences.insert(newer.key.clone(), newer);
        }
        let is_earliest = state.held_at.is_none_or(|at| fence.token() < at);
        if is_earliest {
            state.held_at = Some(fence.token());
        }
        drop(state);

        if let Some(ended) = ended {
            ended.mark_gone();
        }
        if is_earliest {
            WakerSet::wake(&self.claims.wakers);
        }
    }

    /// Ends an earlier claim on the job of `fence`. A read of the keys would take it for this one.
    pub(super) fn end_earlier(&self, fence: &Fence) {
        let mut state = self.claims.state.lock();
        let is_earlier = |other: &Arc<Fence>| other.token() < fence.token();
        if !state.fences.get(&fence.key).is_some_and(is_earlier) {
            return;
        }
        let ended = state.fences.remove(&fence.key).expect("the claim was just found");
        drop(state);
        ended.mark_gone();
    }

    pub(super) fn remove(&self, fence: &Arc<Fence>) {
        let mut state = self.claims.state.lock();
        if state.fences.get(&fence.key) == Some(fence) {
            state.fences.remove(&fence.key);
        }
        if state.fences.is_empty() {
            state.held_at = None;
        }
    }
}

impl WatchedClaims {
    async fn follow(self: Arc<Self>, store: Store, lease: LeaseId) -> Result<()> {
        loop {
            let after = self.next_revision(None).await;
            let ended = async {
                let filter = LeaseFilter::default();
                let request = wait::ClaimEnd { lease, filter, after };
                store.start(request, Duration::MAX)?.await
            };
            // The request does not cover a claim with an earlier token, so replace it for one.
            let Ok(ended) = run_unless(self.next_revision(Some(after)), ended).await else {
                continue;
            };
            if self.state.lock().fences.is_empty() {
                continue;
            }

            // Read the keys after an error too. A client without room for the request then polls.
            let least = if ended.is_ok() { Duration::ZERO } else { RETRY_PAUSE };
            let span = match store.time_to_live(lease).keys().await {
                Ok(found) => {
                    self.keep_only(&found.keys, found.header.revision);
                    PAUSE_PER_KEY * u32::try_from(found.keys.len()).unwrap_or(u32::MAX)
                }
                // The list shrinks when jobs end, and the fences protect the store until then.
                Err(error) if error.kind() == ErrorKind::TooLarge => RETRY_PAUSE,
                // The client can no longer detect a loss, so the claims count as lost.
                Err(error) if is_fatal(error.kind()) => {
                    self.keep_only(&[], Revision::new(u64::MAX));
                    RETRY_PAUSE
                }
                Err(_) => RETRY_PAUSE,
            };
            pause(&store, span.max(least)).await?;
        }
    }

    /// Waits until there is a claim, and `held_at` differs from `known`.
    async fn next_revision(&self, known: Option<Revision>) -> Revision {
        self.wakers.wait_for(|| self.state.lock().held_at.filter(|at| Some(*at) != known)).await
    }

    /// Ends the claims that are missing from `keys`, the sorted keys of the lease at `revision`.
    fn keep_only(&self, keys: &[Bytes], revision: Revision) {
        let mut ended = Vec::new();
        let mut state = self.state.lock();
        state.fences.retain(|key, fence| {
            let is_held = fence.token() > revision || keys.binary_search(key).is_ok();
            ended.extend((!is_held).then(|| Arc::clone(fence)));
            is_held
        });
        state.held_at = (!state.fences.is_empty()).then_some(revision);
        drop(state);
        for fence in ended {
            fence.mark_gone();
        }
    }
}
