//! Runs the work of the application, so that its errors and its panics harm nothing else.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::base::application_code::{contain_panic, panic_text};

/// How work has failed.
pub(in crate::coordination) enum WorkFailure<E> {
    Error(E),
    Panic(Box<dyn Any + Send>),
}

impl<E> WorkFailure<E> {
    /// Returns the text of the failure. `describe` returns the text of an error.
    pub(in crate::coordination) fn text(&self, describe: impl FnOnce(&E) -> String) -> String {
        match self {
            Self::Error(error) => describe(error),
            Self::Panic(panic) => panic_failure(&**panic),
        }
    }
}

/// Returns the text of a failure that is a panic.
pub(in crate::coordination) fn panic_failure(panic: &(dyn Any + Send)) -> String {
    format!("panicked: {}", panic_text(panic))
}

/// The future of some work. It catches the panics of the work, also those of its destructors.
pub(in crate::coordination) struct Contained<'a, F>(Pin<&'a mut Option<F>>);

impl<'a, F> Contained<'a, F> {
    /// `work` must be `Some`. The caller pins it, which saves an allocation for each job.
    pub(in crate::coordination) fn new(work: Pin<&'a mut Option<F>>) -> Self {
        Self(work)
    }
}

impl<F: Future<Output = Result<T, E>>, T, E> Future for Contained<'_, F> {
    type Output = Result<T, WorkFailure<E>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let work = self.0.as_mut().as_pin_mut().expect("only `drop` takes the work");
        match catch_unwind(AssertUnwindSafe(|| work.poll(context))) {
            Ok(polled) => polled.map_err(WorkFailure::Error),
            Err(panic) => Poll::Ready(Err(WorkFailure::Panic(panic))),
        }
    }
}

impl<F> Drop for Contained<'_, F> {
    fn drop(&mut self) {
        contain_panic("a destructor in the work of a role", || self.0.set(None));
    }
}
