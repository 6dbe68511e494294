//! Keeps a node or a client out of wait queues while its responses arrive late.
//!
//! If only the way back is slow, an entry commits immediately, but its caller learns of its turn
//! seconds later. The lock is unused for that time, and a few such callers deny it to all others.
//!
//! The writes of wait queues measure their round trips, so a healthy backend sends nothing extra.
//! After a slow write, a linearizable read decides. That read needs no sync, so it is fast if the
//! cause was an election or the disks of the whole cluster.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::Store;
use super::call::{BackgroundTask, CallContext};
use super::fence::run_fenced;
use super::retry::pause;
use crate::base::application_code::log_event;
use crate::base::sync::oneshot;
use crate::base::time::{Instant, timeouts};
use crate::error::{Error, ErrorKind, Result};
use crate::requests::Request;

/// Waits until the backend is fast enough to enter a wait queue within the timeout of the call.
pub(crate) async fn wait_while_lagging(context: &CallContext) -> Result<()> {
    loop {
        match check_not_lagging(context).await {
            Err(error) if error.kind() == ErrorKind::Timeout => {}
            result => return result,
        }
    }
}

/// Like [`wait_while_lagging`], but fails after the timeout of one request.
pub(crate) async fn check_not_lagging(context: &CallContext) -> Result<()> {
    let store = &context.store;
    let mut waited = Duration::ZERO;
    while let Some(lag) = describe_lag(store, context.remaining()) {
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

/// Records the duration of a linearizable read, and warns if it shows a lag.
async fn measure_read(store: &Store, timeout: Duration) -> Result<()> {
    let started_at = store.now();
    let read = store.start(Request::Read, timeout)?;
    let (sender, receiver) = oneshot::channel();
    let handle = store.unfenced();
    // The backend notes the time, because a caller that is rarely polled would never seem fast.
    let _task = BackgroundTask::spawn(store, async move {
        let result = read.await.map(drop);
        record_round_trip(&handle, started_at, result.is_ok());
        // The caller may have given up.
        let _ = sender.send(result);
    });
    // A backend that has ended runs no task, but it ends all pauses.
    let backend_end = pin!(pause(store, Duration::MAX));
    match select(receiver.into_future(), backend_end).await {
        Either::Left((Ok(result), _)) => result?,
        Either::Left((Err(_), _)) | Either::Right(_) => return Err(store.shutdown_error()),
    }

    if let Some(cause) = describe_lag(store, Duration::MAX)
        && store.backend().lease_releases().lag_log.allows(store.now())
    {
        let cluster = store.info().cluster;
        log_event(move || tracing::warn!(%cluster, %cause, "requests for locks have to wait"));
    }
    Ok(())
}

/// Describes the lag, if the backend is too slow for a call that has the time `available`.
pub(super) fn describe_lag(store: &Store, available: Duration) -> Option<String> {
    let round_trip = *store.backend().lease_releases().round_trip.lock();
    let election = store.limits().election_timeout;
    let limit =
        available.clamp(timeouts::MIN_LOCK_LAG.of(election), timeouts::LOCK_LAG.of(election));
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
    let mut round_trip = store.backend().lease_releases().round_trip.lock();
    *round_trip = if has_response { took } else { took.max(*round_trip) };
}
