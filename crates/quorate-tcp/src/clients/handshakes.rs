//! Schedules the CPU work of TLS handshakes, and limits how many threads it occupies.
//!
//! When a member fails, all its clients connect to other members at once. Their handshakes must
//! leave threads free for heartbeats and for connected clients. A handshake in progress must also
//! take precedence over new handshakes: if all advanced together, all could time out.

use std::future::poll_fn;
use std::pin::pin;
use std::task::ready;

use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) struct HandshakeQueue {
    /// Admits new handshakes. Each holds a permit until its first poll, so that only a few new
    /// handshakes compete for `threads` with those in progress.
    turns: Semaphore,
    /// Limits how many handshakes are polled at once. A permit is held only during a poll, so a
    /// handshake that waits for its client delays no other.
    threads: Semaphore,
}

impl HandshakeQueue {
    pub(super) fn new(threads: usize) -> Self {
        Self { turns: Semaphore::new(threads), threads: Semaphore::new(threads) }
    }

    /// Waits until the handshakes that queued earlier have begun.
    pub(super) async fn acquire(&self) -> HandshakePermit<'_> {
        let permit = self.turns.acquire().await.expect("the semaphore is never closed");
        HandshakePermit { permit, threads: &self.threads }
    }
}

pub(super) struct HandshakePermit<'a> {
    permit: SemaphorePermit<'a>,
    threads: &'a Semaphore,
}

impl HandshakePermit<'_> {
    pub(super) async fn run<T>(self, handshake: impl Future<Output = T>) -> T {
        let threads = self.threads;
        let mut permit = Some(self.permit);
        let mut handshake = pin!(handshake);
        let mut thread = pin!(threads.acquire());
        poll_fn(|context| {
            let thread_permit = ready!(thread.as_mut().poll(context));
            let held = permit.take();
            thread.set(threads.acquire());
            let result = handshake.as_mut().poll(context);
            drop(thread_permit);
            drop(held);
            result
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_handshake_that_has_begun_overtakes_the_queue_and_an_idle_one_holds_nothing() {
        let queue = HandshakeQueue::new(1);
        let order = RefCell::new(Vec::new());
        let run = async |name, input: Option<oneshot::Receiver<()>>| {
            let handshake = async {
                if let Some(input) = input {
                    input.await.unwrap();
                }
                order.borrow_mut().push(name);
            };
            queue.acquire().await.run(handshake).await;
        };
        let (answer, input) = oneshot::channel();
        let mut begun = Box::pin(run("begun", Some(input)));
        assert!((&mut begun).now_or_never().is_none());

        let busy = queue.threads.try_acquire().unwrap();
        let mut new = join_all(["first", "second", "third"].map(|name| run(name, None)));
        assert!((&mut new).now_or_never().is_none());
        answer.send(()).unwrap();
        assert!((&mut begun).now_or_never().is_none() && order.borrow().is_empty());
        drop(busy);
        assert!((&mut new).now_or_never().is_none());
        assert!(begun.now_or_never().is_some() && new.now_or_never().is_some());
        assert_eq!(*order.borrow(), ["first", "begun", "second", "third"]);
    }
}
