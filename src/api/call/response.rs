//! A future for one response.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::base::sync::Mutex;
use crate::base::sync::oneshot::{Receiver, RecvError};
use crate::error::{Error, Result};
use crate::requests::{Response, ResponseValue};

/// The response to a submitted request: see [`Store::start`](crate::Store::start).
pub(crate) struct PendingResponse<T> {
    /// The mutex exists only to make the future `Sync`. It is never contended.
    receiver: Mutex<Receiver<Result<Response>>>,
    value: PhantomData<fn() -> T>,
}

impl<T> PendingResponse<T> {
    pub(in crate::api) fn new(receiver: Receiver<Result<Response>>) -> Self {
        Self { receiver: Mutex::new(receiver), value: PhantomData }
    }
}

impl<T: ResponseValue> Future for PendingResponse<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let result = Pin::new(&mut *self.receiver.lock()).poll(context);
        result.map(|result| T::from_response(result.map_err(|RecvError| Error::closed())??))
    }
}
