//! Calls that block a thread while they run, as futures.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::base::sync::oneshot::{self, Receiver};
use crate::base::sync::thread::{self, JoinHandle};
use crate::error::{Error, Result};

use super::shared::panic_error;

/// A call that blocks a thread while it runs, such as opening or closing a node.
///
/// Await it on any async runtime: it then runs on a new thread, which starts with the first poll.
/// If the future is dropped after that, the call still continues to its end. Without a runtime,
/// [`wait`](Self::wait) runs it on the calling thread.
///
/// ```no_run
/// # async fn example(node: quorate::Node) -> quorate::Result<()> {
/// let made = node.backup("/backups/monday").await?;
/// println!("{} keys", made.keys);
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct BlockingCall<T>(BlockingCallState<T>);

enum BlockingCallState<T> {
    New(Box<dyn FnOnce() -> Result<T> + Send>),
    /// The thread that runs the call, and a channel that signals when the call has returned.
    Running(JoinHandle<Result<T>>, Receiver<()>),
    Ended,
}

impl<T: Send + 'static> BlockingCall<T> {
    pub(crate) fn new(run: impl FnOnce() -> Result<T> + Send + 'static) -> Self {
        Self(BlockingCallState::New(Box::new(run)))
    }

    /// Runs the call on the calling thread, and returns its result.
    ///
    /// Do not call this on a thread of an async runtime: await the call there.
    ///
    /// # Errors
    ///
    /// The errors of the method that returned this call.
    pub fn wait(self) -> Result<T> {
        match self.0 {
            BlockingCallState::New(run) => run(),
            BlockingCallState::Running(thread, _) => join(thread),
            BlockingCallState::Ended => Err(Error::invalid("future polled after completion")),
        }
    }
}

/// Runs a call on a new thread.
#[expect(clippy::disallowed_methods, reason = "joined when the call is awaited")]
fn start<T: Send + 'static>(
    run: Box<dyn FnOnce() -> Result<T> + Send>,
) -> Result<(JoinHandle<Result<T>>, Receiver<()>)> {
    let (end_signal, ended) = oneshot::channel();
    let thread = thread::Builder::new().name("quorate-call".to_owned()).spawn(move || {
        let result = run();
        // Sending fails only if the future was dropped, which is harmless. If `run` panics,
        // dropping `end_signal` wakes the future instead.
        let _ = end_signal.send(());
        result
    });
    let thread = thread.map_err(|error| Error::io("cannot start a thread", error))?;
    Ok((thread, ended))
}

fn join<T>(thread: JoinHandle<Result<T>>) -> Result<T> {
    thread.join().unwrap_or_else(|panic| Err(panic_error("a blocking call", &*panic)))
}

impl<T: Send + 'static> Future for BlockingCall<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let (thread, mut ended) = match std::mem::replace(&mut self.0, BlockingCallState::Ended) {
            BlockingCallState::New(run) => start(run)?,
            BlockingCallState::Running(thread, ended) => (thread, ended),
            BlockingCallState::Ended => {
                return Poll::Ready(Err(Error::invalid("future polled after completion")));
            }
        };
        if Pin::new(&mut ended).poll(context).is_pending() {
            self.0 = BlockingCallState::Running(thread, ended);
            return Poll::Pending;
        }
        Poll::Ready(join(thread))
    }
}

/// The future never pins its result, so it is `Unpin` for every `T`.
impl<T> Unpin for BlockingCall<T> {}

impl<T> fmt::Debug for BlockingCall<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingCall").finish_non_exhaustive()
    }
}
