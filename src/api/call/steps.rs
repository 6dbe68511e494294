//! Long work on the caller's thread, split into steps so that other tasks can run in between.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use crate::api::Store;
use crate::base::sync::Mutex;
use crate::error::Result;

type BoxedSteps<R> = Pin<Box<dyn Future<Output = Result<R>> + Send>>;

/// A response, or the steps that produce it.
pub(crate) enum Steps<R> {
    Done(R),
    Left(StepsLeft<R>),
}

/// A future that runs the remaining steps.
pub(crate) struct StepsLeft<R> {
    /// The mutex exists only to make calls `Sync`. It is never contended.
    steps: Mutex<BoxedSteps<R>>,
    /// The size of the keys and values in the response, if it is known already.
    pub(crate) response_bytes: Option<usize>,
}

impl<R> Steps<R> {
    /// Wraps a future that calls [`yield_now`] between its steps.
    pub(crate) fn of(steps: impl Future<Output = Result<R>> + Send + 'static) -> Self {
        Self::Left(StepsLeft::new(steps))
    }

    /// Returns a future that runs all steps that are left.
    pub(crate) async fn complete(self) -> Result<R> {
        match self {
            Self::Done(response) => Ok(response),
            Self::Left(mut steps) => poll_fn(|context| steps.poll(context)).await,
        }
    }

    /// Runs all steps that are left, without letting other tasks run.
    pub(crate) fn wait(self, store: &Store) -> Result<R> {
        match self {
            Self::Done(response) => Ok(response),
            left @ Self::Left(_) => store.block_until_done(pin!(left.complete())),
        }
    }
}

impl<R> StepsLeft<R> {
    pub(crate) fn new(steps: impl Future<Output = Result<R>> + Send + 'static) -> Self {
        Self { steps: Mutex::new(Box::pin(steps)), response_bytes: None }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<R>> {
        self.steps.lock().as_mut().poll(context)
    }
}

/// Lets the other tasks of this thread run.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
