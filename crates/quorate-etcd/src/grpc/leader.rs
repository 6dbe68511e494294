//! The metadata `hasleader`, with which a client requires that its member has a leader.

use std::task::Poll;

use axum::http::HeaderMap;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use quorate::members::MemberState;
use quorate::watch::Watcher;
use quorate::{NodeId, Revision};
use tonic::{Request, Status};

use super::Services;
use super::error::status;

/// Returns the leader that clients see. An unopened cluster and a healing node have none.
#[must_use]
pub fn visible_leader(status: &quorate::Status) -> Option<NodeId> {
    match status.state {
        MemberState::Founding | MemberState::Healing => None,
        _ => status.raft.leader,
    }
}

/// Returns whether the client wants its call to fail if this member knows no leader.
pub(super) fn is_required(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// Ends a stream that requires a leader, after three election timeouts without one.
///
/// The guard holds a watcher that requires a leader and waits for a revision that never comes. So
/// the watcher yields nothing until it ends. It is `None` if the stream requires no leader.
pub(super) struct LeaderGuard(Option<Watcher>);

impl Services {
    /// Returns the guard for the responses to `request`.
    pub(super) fn leader_guard<T>(&self, request: &Request<T>) -> Result<LeaderGuard, Status> {
        if !is_required(request.metadata().as_ref()) {
            return Ok(LeaderGuard(None));
        }
        let never = Revision::new(i64::MAX.cast_unsigned());
        let watcher = self.store.watch("\0").from_revision(never).require_leader().start();
        Ok(LeaderGuard(Some(watcher.map_err(status)?)))
    }
}

impl LeaderGuard {
    /// Returns `responses`, with an error if the leader is lost while they have nothing to send.
    pub(super) fn wrap<T: 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        let mut responses = responses.boxed();
        let Some(mut watcher) = self.0 else { return responses };
        let guarded = stream::poll_fn(move |context| match responses.poll_next_unpin(context) {
            Poll::Pending => match watcher.poll_next_unpin(context) {
                Poll::Ready(Some(Err(end))) => Poll::Ready(Some(Err(status(end.into())))),
                _ => Poll::Pending,
            },
            ready @ Poll::Ready(_) => ready,
        });
        guarded.boxed()
    }
}
