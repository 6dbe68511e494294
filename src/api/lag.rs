//! Keeps a node or a client out of wait queues while its responses arrive late.
//!
//! If only the way back is slow, an entry commits immediately, but its caller learns of its turn
//! seconds later. The lock is unused for that time, and a few such callers deny it to all others.
//! So a *slow* backend leaves gaps between its entries, and a *lagging* one does not enter at all.
//!
//! The writes of wait queues measure their round trips, so a healthy backend sends nothing extra.
//! After a slow write, a linearizable read decides. That read needs no sync, so it is fast if the
//! cause was an election or the disks of the whole cluster.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};

use super::Store;
use super::call::{BackgroundTask, CallContext};
use super::fence::run_fenced;
use super::retry::pause;
use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;
use crate::base::sync::oneshot;
use crate::base::time::{Instant, timeouts};
use crate::error::{Error, ErrorKind, Result};
use crate::requests::read;

/// Waits until the backend is fast enough to enter a wait queue within the timeout of the call.
///
/// Fails after the timeout of one request. `permits` is the number of holders that the queue in
/// `directory` allows. It is `None` if such entries never wait for each other.
pub(crate) async fn check_not_lagging(
    context: &CallContext,
    directory: &Bytes,
    permits: Option<usize>,
) -> Result<()> {
    let store = &context.store;
    let mut waited = Duration::ZERO;
    while let Err(lag) = admit(context, directory, permits) {
        let timeout = context.request_timeout().saturating_sub(waited);
        if timeout.is_zero() {
            let text =
                format!("the deadline passed before the caller could enter the queue: {lag}");
            return Err(Error::new(ErrorKind::Timeout, text));
        }
        let started_at = store.now();
        let read = Box::pin(run_fenced(store, measure_read(store, timeout))).await;
        waited += store.now().since(started_at);
        match read {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Timeout => waited = Duration::MAX,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Lets a request enter its queue now, or returns why it must wait.
fn admit(context: &CallContext, directory: &Bytes, permits: Option<usize>) -> Result<(), String> {
    let store = &context.store;
    if !is_slow(store) {
        return Ok(());
    }
    if let Some(lag) = describe_lag(store, context.remaining()) {
        return Err(lag);
    }
    let Some(permits) = permits else { return Ok(()) };

    // Each entry wastes a permit for one round trip, so this gap leaves half of the time to others.
    let state = &store.backend().caller_state().lag;
    let gap = state.lock().round_trip * 2 / u32::try_from(permits).unwrap_or(u32::MAX);
    let directory = store.scope().add_prefix(directory.clone());
    let now = store.now();
    let is_admitted = state.lock().admit(now, directory, gap);
    if is_admitted {
        return Ok(());
    }
    Err(format!("this node or client is slow, so it enters a queue only once in {gap:.1?}"))
}

/// Returns whether the backend needs an admission to enter a wait queue.
pub(super) fn is_slow(store: &Store) -> bool {
    let round_trip = store.backend().caller_state().lag.lock().round_trip;
    round_trip > timeouts::SLOW_ROUND_TRIP.of(store.backend_limits().election_timeout)
}

/// Records the duration of a linearizable read, and warns if it shows a lag.
async fn measure_read(store: &Store, timeout: Duration) -> Result<()> {
    let started_at = store.now();
    let barrier = store.start(read::Barrier, timeout)?;
    let (sender, receiver) = oneshot::channel();
    let handle = store.unfenced();
    // The backend notes the time, because a caller that is rarely polled would never seem fast.
    let _task = BackgroundTask::spawn(store, async move {
        let result = barrier.await;
        record_round_trip(&handle, started_at, result.is_ok());
        // The caller may have given up.
        let _ = sender.send(result);
    });
    // A backend that has ended runs no task, but it ends all pauses.
    let backend_end = pin!(pause(store, Duration::MAX));
    match select(receiver, backend_end).await {
        Either::Left((Ok(result), _)) => result?,
        Either::Left((Err(_), _)) | Either::Right(_) => return Err(store.shutdown_error()),
    }

    let Some(cause) = describe_lag(store, Duration::MAX) else { return Ok(()) };
    let now = store.now();
    let may_log = store.backend().caller_state().lag.lock().log.allows(now);
    if may_log {
        let cluster = store.info().cluster;
        log_event(move || {
            tracing::warn!(%cluster, cause = %Escaped(&cause), "requests for locks have to wait");
        });
    }
    Ok(())
}

/// Describes the lag, if the backend is too slow for a call that has the time `available`.
pub(super) fn describe_lag(store: &Store, available: Duration) -> Option<String> {
    let round_trip = store.backend().caller_state().lag.lock().round_trip;
    let election = store.backend_limits().election_timeout;
    let limit = available.clamp(timeouts::SLOW_ROUND_TRIP.of(election), election);
    (round_trip > limit).then(|| {
        format!(
            "this node or client lags: its last request took {round_trip:.1?} (limit \
             {limit:.1?}): check its links and its load"
        )
    })
}

/// Records the duration of a request. Without a response, that duration is only a lower bound.
pub(super) fn record_round_trip(store: &Store, started_at: Instant, has_response: bool) {
    let took = store.now().since(started_at);
    let mut lag = store.backend().caller_state().lag.lock();
    lag.round_trip = if has_response { took } else { took.max(lag.round_trip) };
}
