//! The timeout of a call that waits for other clients.
//!
//! Such a call can block other callers, for example with its entry in a wait queue. Its caller may
//! keep the call without polling it, for example across a `select!`. So the thread of the backend
//! drops the steps of the call at the deadline, which runs their cleanup.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::{PendingResponse, StepFuture};
use crate::api::Store;
use crate::api::lag::describe_lag;
use crate::base::application_code::contain_panics;
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::ConnectionState::{Reconnecting, Refused};
use crate::requests::{Submission, SubmitMode, wait};

/// Describes the callers that a call has waited for.
pub(super) type Obstacle = Box<dyn Fn(Option<Revision>) -> String + Send + Sync>;

/// The timeout of a whole call, and what its error says.
pub(super) struct CallTimeout {
    pub(super) store: Store,
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    pub(super) goal: &'static str,
    pub(super) obstacle: Option<Obstacle>,
    /// The token of the caller's entry, while it waits in a wait queue. 0 in a backlog.
    pub(super) queued_token: Mutex<Option<Revision>>,
    /// What the steps of the call have last found in their way.
    pub(super) noted_obstacle: Mutex<Option<String>>,
}

impl CallTimeout {
    pub(super) fn error(&self) -> Error {
        let noted = self.noted_obstacle.lock().as_ref().map_or_default(|text| format!(" {text}"));
        let text = format!("the deadline passed before {}{noted}", self.goal);
        let state = self.store.connection_state();
        if let Reconnecting { reason, .. } | Refused { reason, .. } = state {
            let text = format!("{text}: there is no contact with a quorum: {reason}");
            return Error::new(ErrorKind::Timeout, text);
        }
        let Some(obstacle) = &self.obstacle else { return Error::new(ErrorKind::Timeout, text) };
        let token = *self.queued_token.lock();
        let obstacle = obstacle(token);
        let lag = describe_lag(&self.store, Duration::ZERO);
        // A lagging backend misses its turns, which fills its backlog although the lock is free.
        if token.is_some_and(|token| token != Revision::default() || lag.is_none()) {
            return Error::contended(format!("{text}: {obstacle}"));
        }
        let cause =
            lag.unwrap_or_else(|| format!("the cluster has not responded in time; {obstacle}"));
        Error::new(ErrorKind::Timeout, format!("{text}: {cause}"))
    }
}

/// Returns steps that fail at the deadline of `limit`, whether or not they are polled.
pub(super) fn enforce_timeout<T: 'static>(
    steps: StepFuture<T>,
    limit: Arc<CallTimeout>,
) -> Result<StepFuture<T>> {
    let store = &limit.store;
    // Do not run the event loop for the timer alone, because the first step usually runs it.
    let (submission, receiver) = Submission::new(wait::Timer, limit.timeout);
    store.backend().submit(submission, SubmitMode::Batched)?;
    let timer = PendingResponse::new(receiver);
    let state = TimedState {
        running: Some(RunningSteps { steps, timer }),
        has_fired: false,
        error: None,
        caller: None,
    };
    let shared = Arc::new(TimedShared { limit, state: Mutex::new(state) });
    Ok(Box::pin(TimedSteps { shared, stage: TimerStage::New }))
}

struct TimedSteps<T> {
    shared: Arc<TimedShared<T>>,
    stage: TimerStage,
}

/// The progress of the timer's request, which is batched like any other request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimerStage {
    New,
    Batching,
    Started,
}

/// What the caller shares with the thread of the backend. It is the waker of the timer.
struct TimedShared<T> {
    limit: Arc<CallTimeout>,
    state: Mutex<TimedState<T>>,
}

struct TimedState<T> {
    /// `None` while a thread polls it, and after the call has ended.
    running: Option<RunningSteps<T>>,
    /// Whether the timer has fired while `running` was taken. The thread that has taken it must
    /// then poll the timer again.
    has_fired: bool,
    /// The result, if the thread of the backend has ended the call.
    error: Option<Error>,
    caller: Option<Waker>,
}

struct RunningSteps<T> {
    steps: StepFuture<T>,
    timer: PendingResponse<()>,
}

impl<T: 'static> TimedShared<T> {
    /// Stores the steps for the next poll. If the timer has expired, drops them and returns the
    /// error instead.
    fn suspend(self: &Arc<Self>, mut running: RunningSteps<T>) -> Option<Error> {
        let waker = Waker::from(Arc::clone(self));
        loop {
            let timer = Pin::new(&mut running.timer).poll(&mut Context::from_waker(&waker));
            if let Poll::Ready(expired) = timer {
                return Some(expired.err().unwrap_or_else(|| self.limit.error()));
            }
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.has_fired) {
                state.running = Some(running);
                return None;
            }
        }
    }

    fn expire(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.has_fired = true;
        let Some(running) = state.running.take() else { return };
        drop(state);
        let error = self.suspend(running);

        let mut state = self.state.lock();
        state.error = error;
        let caller = state.caller.take();
        drop(state);
        contain_panics("a waker", caller, Waker::wake);
    }
}

impl<T: 'static> Wake for TimedShared<T> {
    fn wake(self: Arc<Self>) {
        let backend = Arc::clone(self.limit.store.backend());
        // A backend that has ended runs no task, and accepts no request from the cleanup either.
        if backend.check_open().is_err() {
            self.expire();
        } else {
            backend.defer(Box::new(move || self.expire()));
        }
    }
}

impl<T: 'static> Future for TimedSteps<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let Self { shared, stage } = &mut *self;
        let caller = context.waker().clone();
        let mut state = shared.state.lock();
        let previous = state.caller.replace(caller);
        let error = state.error.take();
        let running = state.running.take();
        drop(state);
        drop(previous);
        if let Some(error) = error {
            return Poll::Ready(Err(error));
        }
        let Some(mut running) = running else { return Poll::Pending };

        let store = &shared.limit.store;
        if *stage != TimerStage::New && store.now() >= shared.limit.deadline {
            return Poll::Ready(Err(shared.limit.error()));
        }
        if let ready @ Poll::Ready(_) = running.steps.as_mut().poll(context) {
            return ready;
        }
        *stage = match *stage {
            TimerStage::New if store.backend().is_busy() => {
                context.waker().wake_by_ref();
                TimerStage::Batching
            }
            TimerStage::New | TimerStage::Batching => {
                store.backend().process_submitted();
                TimerStage::Started
            }
            TimerStage::Started => TimerStage::Started,
        };
        shared.suspend(running).map_or(Poll::Pending, |error| Poll::Ready(Err(error)))
    }
}

impl<T> Drop for TimedSteps<T> {
    fn drop(&mut self) {
        // The timer refers to `shared` through its waker, so the steps must be dropped here.
        let running = self.shared.state.lock().running.take();
        drop(running);
    }
}
