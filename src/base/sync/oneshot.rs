//! A channel for one message, which a thread can wait for or a task can await.
//!
//! It uses a mutex and a condition variable, because no crate fits. Version 0.2.1 of `oneshot` can
//! use memory after freeing it, so `deny.toml` bans it. The receiver of `futures-channel` cannot
//! block, or report a message without taking it. A blocking call needs both, because it writes the
//! log until its response arrives.

use std::cell::Cell;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::{Condvar, Mutex};

#[cfg(test)]
mod tests;

/// Returns the two sides of a new channel.
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let state = Mutex::new(ChannelState { message: None, waker: None, is_closed: false });
    let channel = Arc::new(Channel { state, closed: Condvar::new() });
    (Sender(Arc::clone(&channel)), Receiver(channel, PhantomData))
}

#[derive(Debug)]
struct Channel<T> {
    state: Mutex<ChannelState<T>>,
    closed: Condvar,
}

/// The state that both sides share.
///
/// Unlock before waking or dropping the waker, because the waker may poll or drop the receiver.
#[derive(Debug)]
struct ChannelState<T> {
    message: Option<T>,
    waker: Option<Waker>,
    /// Whether the message was sent, or either side was dropped.
    is_closed: bool,
}

/// The sender was dropped without a message, or the message was already received.
#[derive(Debug, PartialEq, Eq)]
pub struct RecvError;

/// Sends the message. Dropping the sender wakes the receiver.
#[derive(Debug)]
pub struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    /// Sends `message`, or returns it if the receiver was dropped.
    pub fn send(self, message: T) -> Result<(), T> {
        let mut state = self.0.state.lock();
        if state.is_closed {
            return Err(message);
        }
        // Dropping `self` wakes the receiver.
        state.message = Some(message);
        state.is_closed = true;
        Ok(())
    }

    /// Returns whether the receiver was dropped.
    pub fn is_closed(&self) -> bool {
        self.0.state.lock().is_closed
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        let waker = state.waker.take();
        drop(state);
        self.0.closed.notify_all();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Receives the message, by blocking or as a future.
///
/// The marker removes `Sync`. Otherwise the public futures that hold a receiver would become
/// `Sync`, and the API would have to keep that promise.
#[derive(Debug)]
pub struct Receiver<T>(Arc<Channel<T>>, PhantomData<Cell<()>>);

impl<T> Receiver<T> {
    pub fn has_message(&self) -> bool {
        self.0.state.lock().message.is_some()
    }

    /// Returns whether there is no message, and none can arrive.
    pub fn is_closed(&self) -> bool {
        let state = self.0.state.lock();
        state.is_closed && state.message.is_none()
    }

    /// Blocks until the message arrives, or the sender is dropped.
    pub fn recv(self) -> Result<T, RecvError> {
        let mut state = self.0.state.lock();
        self.0.closed.wait_while(&mut state, |state| !state.is_closed);
        state.message.take().ok_or(RecvError)
    }

    /// Blocks like `recv`, but at most for `timeout`. Returns `None` if no message arrives.
    pub fn recv_timeout(&self, timeout: Duration) -> Option<T> {
        let mut state = self.0.state.lock();
        self.0.closed.wait_while_for(&mut state, |state| !state.is_closed, timeout);
        state.message.take()
    }
}

impl<T> Future for Receiver<T> {
    type Output = Result<T, RecvError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.0.state.lock();
        if state.is_closed {
            return Poll::Ready(state.message.take().ok_or(RecvError));
        }
        let _previous = state.waker.replace(context.waker().clone());
        drop(state);
        Poll::Pending
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        let _unused = (state.message.take(), state.waker.take());
        drop(state);
    }
}
