//! A call with several steps that also has options.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::{Call, polled_after_completion};
use crate::error::Result;

type MakeCall<O, T> = Box<dyn FnOnce(O) -> Call<T> + Send>;

/// Collects options, and creates a [`Call`] from them when it is first polled.
pub(crate) struct LazyCall<O, T> {
    /// `None` after the call was created.
    unstarted: Option<UnstartedCall<O, T>>,
    timeout: Option<Duration>,
    call: Option<Call<T>>,
}

/// The options so far, and the function that creates the call from them.
struct UnstartedCall<O, T> {
    options: O,
    make: MakeCall<O, T>,
}

impl<O, T> LazyCall<O, T> {
    pub(crate) fn new(options: O, make: impl FnOnce(O) -> Call<T> + Send + 'static) -> Self {
        let unstarted = UnstartedCall { options, make: Box::new(make) };
        Self { unstarted: Some(unstarted), timeout: None, call: None }
    }

    pub(crate) fn change_options(&mut self, change: impl FnOnce(&mut O)) {
        if let Some(unstarted) = &mut self.unstarted {
            change(&mut unstarted.options);
        }
    }

    /// Returns a call with the same options and timeout, which `make` creates. If this call has
    /// started, it is dropped, and the new call fails.
    pub(crate) fn remake<U>(
        self,
        make: impl FnOnce(O) -> Call<U> + Send + 'static,
    ) -> LazyCall<O, U>
    where
        O: 'static,
        U: 'static,
    {
        let remake =
            |UnstartedCall { options, .. }| UnstartedCall { options, make: Box::new(make) };
        LazyCall { unstarted: self.unstarted.map(remake), timeout: self.timeout, call: None }
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(timeout);
    }

    pub(crate) fn wait(&mut self) -> Result<T> {
        self.start();
        self.call.take().ok_or_else(polled_after_completion)?.wait()
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<T>> {
        self.start();
        let call = self.call.as_mut().ok_or_else(polled_after_completion)?;
        Pin::new(call).poll(context)
    }

    /// Creates the call, unless it was created before.
    fn start(&mut self) {
        if let Some(UnstartedCall { options, make }) = self.unstarted.take() {
            self.call = Some(Call { timeout: self.timeout, ..make(options) });
        }
    }
}

impl<O: fmt::Debug, T> fmt::Debug for LazyCall<O, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = self.unstarted.as_ref().map(|unstarted| &unstarted.options);
        f.debug_struct("LazyCall").field("options", &options).finish_non_exhaustive()
    }
}
