//! Work that a call does on the caller's thread, in steps between which other tasks can run.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use crate::error::Result;
use crate::sync::Mutex;

type BoxedSteps<R> = Pin<Box<dyn Future<Output = Result<R>> + Send>>;

/// A response, or the steps that produce it.
pub(crate) enum Steps<R> {
    Done(R),
    Left(StepsLeft<R>),
}

/// A future that waits for nothing but [`yield_now`].
///
/// The mutex is never contended. It keeps calls `Sync`.
pub(crate) struct StepsLeft<R>(Mutex<BoxedSteps<R>>);

impl<R> Steps<R> {
    /// Wraps a future that calls [`yield_now`] between its steps, and awaits nothing else.
    pub(crate) fn of(steps: impl Future<Output = Result<R>> + Send + 'static) -> Self {
        Self::Left(StepsLeft(Mutex::new(Box::pin(steps))))
    }

    /// Returns a future that runs all steps that are left.
    pub(crate) async fn complete(self) -> Result<R> {
        match self {
            Self::Done(response) => Ok(response),
            Self::Left(mut steps) => poll_fn(|context| steps.poll(context)).await,
        }
    }

    /// Runs all steps that are left, without letting other tasks run.
    pub(crate) fn wait(self) -> Result<R> {
        match self {
            Self::Done(response) => Ok(response),
            Self::Left(mut steps) => loop {
                if let Poll::Ready(result) = steps.poll(&mut Context::from_waker(Waker::noop())) {
                    return result;
                }
            },
        }
    }
}

impl<R> StepsLeft<R> {
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<R>> {
        self.0.lock().as_mut().poll(context)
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
