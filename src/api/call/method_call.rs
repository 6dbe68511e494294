//! A call that consists of one request and its response, such as a put or a get.
//!
//! A [`MethodCall`] allocates nothing but the channel for its response. Its states:
//!
//! ```text
//!            start: rejected, or the response is there at once
//!      New ────────────────────────────────────────────> Ended
//!       │ start: submitted                                ▲  │ polled again: an error
//!       ▼                                                 │  ▼
//!     Batching ───────── response, or the node is gone ───┤
//!       │ polled again, or dropped: run the event loop    │
//!       ▼                                                 │
//!     Waiting ────────── response, or the node is gone ───┘
//! ```
//!
//! A response that takes long to produce, such as a large range, adds the state `Stepping` before
//! `Ended`. Each poll then runs one step.
//!
//! If no other request is pending, a call submits its request and immediately runs the node's event
//! loop. Otherwise a future first lets the other tasks of its thread run, because they may submit
//! requests too: the future wakes itself and returns. The first future that is polled again and
//! still has no response runs the event loop for all of these requests. The whole batch needs only
//! one proposal, one append for each follower and one round of leader confirmation for all reads.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::steps::{Steps, StepsLeft};
use super::{CallContext, MAX_RESPONSE_DELAY, polled_after_completion};
use crate::api::Store;
use crate::api::encode::encode_command;
use crate::base::sync::oneshot::{Receiver, RecvError};
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::TypedCommand;
use crate::requests::{Request, Response, ResponseValue, SubmitMode, TypedRequest};

/// One kind of request: how it is submitted, and how the node's response is converted.
pub(crate) trait Method: Unpin {
    /// The response of the node.
    type BackendResponse: ResponseValue;
    /// The response that the caller receives.
    type Response;

    /// Checks the request, then submits it or returns a response at once. Called once.
    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>>;

    /// Converts the response of the node. Called at most once, after [`Method::start`].
    fn finish(
        &mut self,
        store: &Store,
        response: Self::BackendResponse,
    ) -> Result<Steps<Self::Response>>;
}

/// The store to which a request is submitted, and the timeout and mode of the submission.
pub(crate) struct SubmitContext<'a> {
    pub(crate) store: &'a Store,
    /// `None` for the `request_timeout` of the node.
    timeout: Option<Duration>,
    mode: SubmitMode,
    has_effect: &'a Cell<bool>,
}

/// The result of [`Method::start`].
pub(crate) enum Submitted<M: Method + ?Sized> {
    /// No request was needed. Holds the response, or the steps that produce it on the caller's
    /// thread.
    Ready(Steps<M::Response>),
    /// The backend has accepted the request, and sends its response to this receiver.
    Pending(Receiver<Result<Response>>),
}

/// A request and its state.
pub(crate) struct MethodCall<M: Method> {
    store: Store,
    /// `None` for the `request_timeout` of the node.
    timeout: Option<Duration>,
    method: M,
    state: MethodCallState<M::Response>,
    /// Whether the call has submitted a request that [can take effect](Request::has_effect).
    has_effect: bool,
    /// Whether the caller submits another request before it polls this call again.
    is_followed: bool,
}

enum MethodCallState<R> {
    New,
    /// Submitted, but this call has not yet run the event loop.
    Batching(Receiver<Result<Response>>),
    /// Submitted, and only waiting for the response. This call need not run the event loop.
    Waiting(Receiver<Result<Response>>),
    /// The remaining steps that produce the response for the caller.
    Stepping(StepsLeft<R>),
    Ended,
}

impl<M: Method> MethodCall<M> {
    pub(crate) fn new(store: &Store, method: M) -> Self {
        let state = MethodCallState::New;
        Self {
            store: store.clone(),
            timeout: None,
            method,
            state,
            has_effect: false,
            is_followed: false,
        }
    }

    /// Lets the first poll only submit the request, so that the caller's next request joins its
    /// batch, and both need only one sync.
    pub(crate) fn sharing_next_commit(mut self) -> Self {
        self.is_followed = true;
        self
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    pub(crate) fn method(&self) -> &M {
        &self.method
    }

    pub(crate) fn method_mut(&mut self) -> &mut M {
        &mut self.method
    }

    /// Returns whether the request was neither polled nor waited for.
    pub(crate) fn is_new(&self) -> bool {
        matches!(self.state, MethodCallState::New)
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(timeout);
    }

    /// Blocks until the call completes.
    ///
    /// A call with its own timeout does not write the log on its thread, because the disk could
    /// block the thread beyond the timeout. Such a call returns after its timeout even if the node
    /// never responds.
    pub(crate) fn wait(&mut self) -> Result<M::Response> {
        if self.timeout.is_some() || !matches!(self.state, MethodCallState::New) {
            let store = self.store.clone();
            let limit = self.timeout.map(|timeout| timeout.saturating_add(MAX_RESPONSE_DELAY));
            return store.block_on(limit, |context| self.poll(context)).unwrap_or_else(|| {
                // Dropping the receiver tells the backend that this call no longer waits.
                drop(self.take_receiver());
                let error = if self.timeout.is_some() && store.backend().check_running().is_ok() {
                    Error::new(ErrorKind::Timeout, "the node did not respond before the deadline")
                } else {
                    store.shutdown_error()
                };
                Err(self.mark_unknown(error))
            });
        }
        match self.start_blocking()? {
            Submitted::Ready(steps) => steps.wait(&self.store),
            Submitted::Pending(receiver) => self.finish(receiver.recv())?.wait(&self.store),
        }
    }

    /// Completes the call as a step of a [`Call`](super::Call).
    pub(crate) async fn complete(&mut self, context: &CallContext) -> Result<M::Response> {
        self.timeout = Some(context.request_timeout());
        if context.runs_log_io {
            match self.start_blocking()? {
                Submitted::Ready(steps) => return steps.wait(&self.store),
                Submitted::Pending(receiver) => {
                    self.state = MethodCallState::Waiting(receiver);
                }
            }
        }
        poll_fn(|context| self.poll(context)).await
    }

    /// Takes the receiver of the response, if the request is pending.
    ///
    /// This is for code that handles the response after the caller has dropped the call.
    pub(crate) fn take_receiver(&mut self) -> Option<Receiver<Result<Response>>> {
        match std::mem::replace(&mut self.state, MethodCallState::Ended) {
            MethodCallState::Batching(receiver) => {
                self.store.backend().process_submitted();
                Some(receiver)
            }
            MethodCallState::Waiting(receiver) => Some(receiver),
            MethodCallState::New | MethodCallState::Stepping(_) | MethodCallState::Ended => None,
        }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<M::Response>> {
        if matches!(self.state, MethodCallState::New) {
            let mode = if self.is_followed || self.store.backend().is_busy() {
                SubmitMode::Batched
            } else {
                SubmitMode::Async
            };
            match self.start(mode) {
                Ok(Submitted::Pending(receiver)) if mode == SubmitMode::Batched => {
                    self.state = MethodCallState::Batching(receiver);
                    context.waker().wake_by_ref();
                }
                Ok(Submitted::Pending(receiver)) => {
                    self.state = MethodCallState::Waiting(receiver);
                }
                Ok(Submitted::Ready(steps)) => return self.poll_steps(steps, context),
                Err(error) => return Poll::Ready(Err(error)),
            }
            return self.poll_receiver(context);
        }

        let result = self.poll_receiver(context);
        if !matches!(self.state, MethodCallState::Batching(_)) {
            return result;
        }

        // No response has arrived yet, so run the event loop (in `take_receiver`) for all requests
        // submitted so far. A call that already has its response returns above and does not run the
        // loop. Its caller can then add another request to the same batch.
        if let Some(receiver) = self.take_receiver() {
            self.state = MethodCallState::Waiting(receiver);
        }
        self.poll_receiver(context)
    }

    fn poll_receiver(&mut self, context: &mut Context<'_>) -> Poll<Result<M::Response>> {
        let (MethodCallState::Batching(receiver) | MethodCallState::Waiting(receiver)) =
            &mut self.state
        else {
            return match std::mem::replace(&mut self.state, MethodCallState::Ended) {
                MethodCallState::Stepping(steps) => self.poll_steps(Steps::Left(steps), context),
                _ => Poll::Ready(Err(self.mark_unknown(polled_after_completion()))),
            };
        };
        let Poll::Ready(result) = Pin::new(receiver).poll(context) else { return Poll::Pending };
        self.state = MethodCallState::Ended;
        let steps = self.finish(result)?;
        self.poll_steps(steps, context)
    }

    fn poll_steps(
        &mut self,
        steps: Steps<M::Response>,
        context: &mut Context<'_>,
    ) -> Poll<Result<M::Response>> {
        let mut steps = match steps {
            Steps::Done(response) => return Poll::Ready(Ok(response)),
            Steps::Left(steps) => steps,
        };
        let result = steps.poll(context);
        if result.is_pending() {
            self.state = MethodCallState::Stepping(steps);
        }
        result
    }

    /// Submits the request, and writes the log on this thread until the response has arrived.
    fn start_blocking(&mut self) -> Result<Submitted<M>> {
        let submitted = self.start(SubmitMode::Blocking)?;
        if let Submitted::Pending(receiver) = &submitted {
            self.store.backend().run_log_io(&mut || receiver.has_message() || receiver.is_closed());
            if !receiver.has_message() {
                self.store.backend().check_running().map_err(|error| self.mark_unknown(error))?;
            }
        }
        Ok(submitted)
    }

    fn start(&mut self, mode: SubmitMode) -> Result<Submitted<M>> {
        self.state = MethodCallState::Ended;
        let Self { store, timeout, method, has_effect, .. } = self;
        let has_effect = Cell::from_mut(has_effect);
        method.start(&SubmitContext { store, timeout: *timeout, mode, has_effect })
    }

    /// Marks the outcome as unknown, if the submitted request can take effect.
    fn mark_unknown(&self, error: Error) -> Error {
        if self.has_effect { error.with_unknown_outcome() } else { error }
    }

    fn finish(
        &mut self,
        result: Result<Result<Response>, RecvError>,
    ) -> Result<Steps<M::Response>> {
        match result {
            Ok(response) => {
                let response = response?;
                for fence in self.store.scope().fences() {
                    fence.check_response(&response)?;
                }
                self.method.finish(&self.store, ResponseValue::from_response(response)?)
            }
            Err(RecvError) => {
                let error =
                    Error::new(ErrorKind::Closed, "the node was closed before it responded");
                Err(self.mark_unknown(error))
            }
        }
    }
}

impl<M: Method> Drop for MethodCall<M> {
    fn drop(&mut self) {
        // In this state, the submitted requests may rely on this call to run the event loop. Run it
        // now, so that they are not left waiting.
        if matches!(self.state, MethodCallState::Batching(_)) {
            self.store.backend().process_submitted();
        }
    }
}

impl<M: Method + fmt::Debug> fmt::Debug for MethodCall<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            MethodCallState::New => "new",
            MethodCallState::Batching(_) | MethodCallState::Waiting(_) => "waiting",
            MethodCallState::Stepping(_) => "reading",
            MethodCallState::Ended => "ended",
        };
        f.debug_struct("MethodCall")
            .field("method", &self.method)
            .field("timeout", &self.timeout)
            .field("state", &format_args!("{state}"))
            .finish_non_exhaustive()
    }
}

impl SubmitContext<'_> {
    /// Returns the deadline of the call, if it has a timeout of its own.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.timeout.map(|timeout| self.store.now().after(timeout))
    }

    /// Returns the timeout of the call, or else the default of the backend.
    pub(crate) fn effective_timeout(&self) -> Duration {
        self.timeout.unwrap_or_else(|| self.store.backend().default_timeout())
    }

    /// Submits a command.
    pub(crate) fn write<M: Method>(
        &self,
        command: impl TypedCommand<Response = M::BackendResponse>,
    ) -> Result<Submitted<M>> {
        self.submit(encode_command(self.store, command)?)
    }

    pub(crate) fn submit<M: Method>(
        &self,
        request: impl TypedRequest<Response = M::BackendResponse>,
    ) -> Result<Submitted<M>> {
        self.send(request.into()).map(Submitted::Pending)
    }

    fn send(&self, request: Request) -> Result<Receiver<Result<Response>>> {
        let has_effect = request.has_effect();
        let (submission, receiver) = self.store.submission(request, self.effective_timeout());
        self.store.backend().submit(submission, self.mode)?;
        self.has_effect.set(has_effect);
        Ok(receiver)
    }
}

/// A call whose response needs no conversion.
pub(crate) type PlainCall<T> = MethodCall<PlainMethod<T>>;

pub(crate) struct PlainMethod<T> {
    /// `None` after the request was submitted.
    request: Option<Request>,
    response: PhantomData<fn() -> T>,
}

impl<T: ResponseValue> PlainCall<T> {
    pub(crate) fn plain(store: &Store, request: impl TypedRequest<Response = T>) -> Self {
        Self::new(store, PlainMethod { request: Some(request.into()), response: PhantomData })
    }
}

impl<T: ResponseValue> Method for PlainMethod<T> {
    type BackendResponse = T;
    type Response = T;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let request = self.request.take().ok_or_else(polled_after_completion)?;
        context.send(request).map(Submitted::Pending)
    }

    fn finish(&mut self, _: &Store, response: T) -> Result<Steps<T>> {
        Ok(Steps::Done(response))
    }
}
