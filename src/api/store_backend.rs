//! The internal methods through which a `Store` reaches its backend, a node or a client.

use std::fmt::Write;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::call::{MethodCall, PendingResponse, block_on};
use super::{Scope, Store};
use crate::base::ids::{LeaseId, Revision};
use crate::base::lock_record::LockEvent;
use crate::base::replaced_schedules::ReplacedSchedule;
use crate::base::role_records::RoleRecord;
use crate::base::sync::oneshot::Receiver;
use crate::base::time::Instant;
use crate::error::{Error, Result};
use crate::requests::{
    Backend, BackendInfo, HolderId, Limits, Request, Response, Submission, SubmitMode,
    TypedRequest, shutdown_error,
};

/// The length of three numbers in hexadecimal, two hyphens, and the 0 that marks a client.
const MAX_NAME_BYTES: usize = 3 * 16 + 3;

impl Store {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Self {
        Self { backend, scope: Scope::default() }
    }

    /// Returns a handle to the same backend with another scope.
    pub(in crate::api) fn with_scope(&self, scope: Scope) -> Self {
        Self { backend: Arc::clone(&self.backend), scope }
    }

    /// Returns this handle without its fences.
    ///
    /// Releasing a lock uses an unfenced handle, because the release must work after a fence is
    /// lost. A call's internal reads are unfenced too, because a fence turns a read-only
    /// transaction into a write.
    pub(crate) fn unfenced(&self) -> Self {
        self.with_scope(self.scope.with_fence(None))
    }

    /// Returns this handle with the fences of `holder`, which may have none.
    pub(crate) fn with_fences_of(&self, holder: &Self) -> Result<Self> {
        if !self.shares_backend_with(holder) {
            return Err(Error::invalid("the holder belongs to another node or client"));
        }
        if !holder.scope.has_fences_of(&self.scope) {
            return Err(Error::invalid(
                "the handle has a fence that the holder lacks: acquire the inner guard through the \
                 store of the outer one",
            ));
        }
        let fenced = self.scope.with_fence(holder.scope.fence().cloned());
        Ok(self.with_scope(fenced.with_holder(holder.scope.holder())))
    }

    /// Returns this handle without its fences. Its requests may use the reserve of `holder`.
    pub(crate) fn for_holder(&self, holder: HolderId) -> Self {
        self.with_scope(self.scope.with_fence(None).with_holder(Some(holder)))
    }

    /// Returns this handle with the reserve of the role that has `token`.
    pub(crate) fn for_role(&self, token: Revision) -> Self {
        self.with_scope(self.scope.with_holder(Some(HolderId::Role(token))))
    }

    /// Returns a submission with the share and the holder of this handle, and its receiver.
    pub(super) fn submission(
        &self,
        request: impl Into<Request>,
        timeout: Duration,
    ) -> (Submission, Receiver<Result<Response>>) {
        let (mut submission, receiver) = Submission::new(request, timeout);
        submission.share = self.scope.share();
        submission.response.holder = self.scope.holder();
        (submission, receiver)
    }

    /// Returns whether both handles use the same node or client.
    pub(crate) fn shares_backend_with(&self, other: &Self) -> bool {
        std::ptr::addr_eq(Arc::as_ptr(&self.backend), Arc::as_ptr(&other.backend))
    }

    pub(in crate::api) fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn clone_backend(&self) -> Arc<dyn Backend> {
        Arc::clone(self.backend())
    }

    pub(crate) fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Submits a request, batched with the requests of other tasks.
    pub(crate) async fn submit<R: TypedRequest>(
        &self,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response> {
        let mut call = MethodCall::plain(self, request);
        call.set_timeout(timeout);
        poll_fn(|context| call.poll(context)).await
    }

    /// Submits a request at once. If the request only waits for an event, dropping the returned
    /// future cancels it.
    pub(crate) fn start<R: TypedRequest>(
        &self,
        request: R,
        timeout: Duration,
    ) -> Result<PendingResponse<R::Response>> {
        let (submission, receiver) = self.submission(request, timeout);
        self.backend.submit(submission, SubmitMode::Async)?;
        Ok(PendingResponse::new(receiver))
    }

    /// Submits a request once, and calls `on_end` when it has any result.
    pub(crate) fn start_detached(
        &self,
        request: impl Into<Request>,
        timeout: Duration,
        on_end: impl FnOnce() + Send + 'static,
    ) {
        let (submission, receiver) = self.submission(request, timeout);
        // A refusal drops the sender, which is a result too.
        let _ = self.backend.submit(submission, SubmitMode::Async);
        super::call::on_response(self, receiver, move |_| on_end());
    }

    /// Blocks the thread until `poll` is ready: see [`block_on`].
    pub(crate) fn block_on<T>(
        &self,
        timeout: Option<Duration>,
        poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Option<T> {
        block_on(&*self.backend, timeout, poll)
    }

    /// Blocks the thread until `future` completes. Fails if the backend shuts down first.
    pub(crate) fn block_until_done<T, E: From<Error>>(
        &self,
        mut future: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Result<T, E> {
        let result = self.block_on(None, |context| future.as_mut().poll(context));
        result.unwrap_or_else(|| Err(self.shutdown_error().into()))
    }

    /// Fails after the node or the client has shut down.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.backend.check_open()
    }

    pub(crate) fn shutdown_error(&self) -> Error {
        shutdown_error(&*self.backend)
    }

    pub(crate) fn info(&self) -> BackendInfo {
        self.backend.info()
    }

    /// Returns the record of a role. `name` and `directory` lack the prefix of this handle.
    pub(crate) fn role_record(
        &self,
        kind: &'static str,
        name: &[u8],
        directory: &[u8],
    ) -> Arc<RoleRecord> {
        let prefix = self.scope.prefix();
        self.backend.roles().get(kind, &[prefix, name].concat(), &[prefix, directory].concat())
    }

    /// Notes that a stored schedule differs from a runner's, until the result is dropped.
    ///
    /// `name` and `key` lack the prefix of this handle.
    pub(crate) fn note_replaced_schedule(&self, name: &[u8], key: &[u8]) -> Arc<ReplacedSchedule> {
        let prefix = self.scope.prefix();
        let schedules = &self.backend.roles().replaced_schedules;
        schedules.add(self.now(), &[prefix, name].concat(), &[prefix, key].concat())
    }

    /// Counts an event in the metrics of locks. Without the metrics, `event` is not called.
    pub(crate) fn count_lock_event(&self, event: impl FnOnce() -> LockEvent) {
        self.backend.roles().locks.add(event);
    }

    pub(crate) fn backend_limits(&self) -> Limits {
        self.backend.limits()
    }

    pub(crate) fn now(&self) -> Instant {
        self.backend.now()
    }

    pub(crate) fn system_time(&self, at: Instant) -> std::time::Instant {
        self.backend.system_time(at)
    }

    /// Returns a tag that is higher than all earlier tags of this backend.
    pub(crate) fn unique_tag(&self) -> u64 {
        self.backend.caller_state().unique_number(self.info().revision.get())
    }

    /// Returns `directory`, followed by `<lease>-<member or client id>-<counter>` and `suffix`.
    ///
    /// The numbers are hexadecimal. The id of a client begins with 0, so it differs from all ids of
    /// members. The counter is never below the current revision, so after a restart it resumes from
    /// that revision.
    pub(crate) fn unique_key(&self, directory: &[u8], lease: LeaseId, suffix: &str) -> Bytes {
        let info = self.info();
        let number = self.backend.caller_state().unique_number(info.revision.get());
        let mut key = BytesMut::with_capacity(directory.len() + MAX_NAME_BYTES + suffix.len());
        key.extend_from_slice(directory);
        let written = match info.client {
            Some(client) => write!(key, "{lease}-0{client:x}-{number:x}{suffix}"),
            None => write!(key, "{lease}-{}-{number:x}{suffix}", info.member),
        };
        written.expect("the buffer can grow");
        key.freeze()
    }
}
