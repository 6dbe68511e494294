//! A channel for the response to one request, and statistics of all responses in a run.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::monitor::Monitor;
use super::time;

/// The number of requests in a run, and of their responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResponseCounts {
    /// All requests.
    pub(crate) requests: usize,
    /// Requests with a response, even if the caller no longer waits for it.
    pub(crate) responded: usize,
    /// Requests whose sender was dropped without a response.
    pub(crate) dropped: usize,
}

thread_local! {
    static COUNT: Cell<ResponseCounts> = Cell::default();
}

pub(super) fn begin() {
    COUNT.set(ResponseCounts::default());
}

/// Returns the statistics of the current run.
pub(crate) fn count() -> ResponseCounts {
    COUNT.get()
}

#[derive(Debug)]
struct Slot<T> {
    message: Option<T>,
    /// Whether no message will arrive, because it was taken or the sender was dropped.
    closed: bool,
    /// Whether the receiver was dropped.
    is_receiver_dropped: bool,
    waker: Option<Waker>,
}

/// The sender of a response. The slot is `None` after the response was sent.
#[derive(Debug)]
pub(crate) struct Sender<T>(Option<Arc<Monitor<Slot<T>>>>);

#[derive(Debug)]
pub(crate) struct Receiver<T>(Arc<Monitor<Slot<T>>>);

pub(crate) struct SendError<T>(T);

#[derive(Debug)]
pub(crate) struct RecvError;

pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    COUNT.with(|count| {
        count.set(ResponseCounts { requests: count.get().requests + 1, ..count.get() })
    });
    let slot = Slot { message: None, closed: false, is_receiver_dropped: false, waker: None };
    let slot = Arc::new(Monitor::new(slot));
    (Sender(Some(Arc::clone(&slot))), Receiver(slot))
}

impl<T> Sender<T> {
    pub(crate) fn send(mut self, message: T) -> Result<(), SendError<T>> {
        COUNT.with(|count| {
            count.set(ResponseCounts { responded: count.get().responded + 1, ..count.get() })
        });
        let Some(slot) = self.0.take() else { return Err(SendError(message)) };
        let waker = slot.change(|slot| {
            if slot.is_receiver_dropped {
                return Err(SendError(message));
            }
            slot.message = Some(message);
            Ok(slot.waker.take())
        })?;
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok(())
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.as_ref().is_none_or(|slot| slot.read(|slot| slot.is_receiver_dropped))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let Some(slot) = self.0.take() else { return };
        COUNT.with(|count| {
            count.set(ResponseCounts { dropped: count.get().dropped + 1, ..count.get() })
        });
        let waker = slot.change(|slot| {
            slot.closed = true;
            slot.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Slot<T> {
    /// Returns the message, an error if the channel is closed, or `None` if the caller must wait.
    fn take(&mut self) -> Option<Result<T, RecvError>> {
        match self.message.take() {
            Some(message) => {
                self.closed = true;
                Some(Ok(message))
            }
            None => self.closed.then_some(Err(RecvError)),
        }
    }
}

impl<T> Receiver<T> {
    pub(crate) fn has_message(&self) -> bool {
        self.0.read(|slot| slot.message.is_some())
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.read(|slot| slot.closed)
    }

    #[expect(clippy::needless_pass_by_value, reason = "has the same signature as the original")]
    pub(crate) fn recv(self) -> Result<T, RecvError> {
        self.0.wait(Slot::take)
    }
}

impl<T: Send + 'static> Receiver<T> {
    pub(crate) fn recv_timeout(&self, span: Duration) -> Option<T> {
        self.0.wait_until(time::after(span), Slot::take)?.ok()
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let left = self.0.change(|slot| {
            slot.is_receiver_dropped = true;
            (slot.message.take(), slot.waker.take())
        });
        drop(left);
    }
}

impl<T> Future for Receiver<T> {
    type Output = Result<T, RecvError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let taken = self.0.change(|slot| {
            let taken = slot.take();
            let waker = taken.is_none().then(|| context.waker().clone());
            let old = std::mem::replace(&mut slot.waker, waker);
            (taken, old)
        });
        taken.0.map_or(Poll::Pending, Poll::Ready)
    }
}
