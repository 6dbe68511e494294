//! Handles the gRPC metadata `hasleader`. A client sets it to make its call fail if the member
//! knows no leader.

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
        MemberState::Bootstrapping | MemberState::Healing => None,
        _ => status.raft.leader,
    }
}

/// Returns whether the client wants its call to fail if this member knows no leader.
pub(super) fn is_required(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// Ends a stream that requires a leader, once the member has had no leader for three election
/// timeouts.
///
/// The guard detects this with a dummy watcher, which also requires a leader. That watcher starts
/// at an unreachable revision, so it yields nothing but its final error. The field is `None` if the
/// stream requires no leader.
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
    /// Wraps `responses` so that the stream fails if the leader is lost. Responses that are ready
    /// are sent before the error.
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
