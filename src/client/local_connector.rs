//! A connector for a client in the process of its members, with functions that inject faults.

use std::fmt;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::sync::channel::{self, Receiver, Sender};
use crate::base::sync::{Mutex, thread};
use crate::client::{Connector, Link};

/// Connects a client to members in the same process. Clones refer to the same connector.
///
/// It is meant for tests and examples. Each link has one thread, which ends with the link.
///
/// ```no_run
/// # async fn example(node: quorate::Node) -> quorate::Result<()> {
/// use quorate::Access;
/// use quorate::client::{LocalConnector, connect};
///
/// let server = node.client_server();
/// let connector = LocalConnector::new(move || server.accept("worker", Access::all()));
/// let store = connect(connector.clone()).await?;
/// connector.cut();
/// store.put("color", "green").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct LocalConnector {
    accept: Arc<dyn Fn() -> Link + Send + Sync>,
    links: Arc<Mutex<Vec<Weak<LocalLinkControl>>>>,
    application_version: Option<String>,
}

/// The faults injected into one link, and the handle that wakes the link's thread.
struct LocalLinkControl {
    is_cut: AtomicBool,
    is_muted: AtomicBool,
    signal: Sender<()>,
}

impl LocalConnector {
    /// Creates a connector for one client. `accept` returns the member's end of each new link.
    pub fn new(accept: impl Fn() -> Link + Send + Sync + 'static) -> Self {
        Self { accept: Arc::new(accept), links: Arc::default(), application_version: None }
    }

    /// Sets the [version](Connector::application_version) that the client states.
    #[must_use]
    pub fn application_version(self, version: impl Into<String>) -> Self {
        Self { application_version: Some(version.into()), ..self }
    }

    /// Ends the current link, like a connection that is reset. The client opens another one.
    pub fn cut(&self) {
        for link in self.links.lock().iter().filter_map(Weak::upgrade) {
            link.is_cut.store(true, Ordering::SeqCst);
            link.wake();
        }
    }

    /// Discards all further bytes from the member on the current link. Requests still arrive.
    ///
    /// The client opens another link after an election timeout.
    pub fn mute(&self) {
        for link in self.links.lock().iter().filter_map(Weak::upgrade) {
            link.is_muted.store(true, Ordering::SeqCst);
        }
    }
}

impl Connector for LocalConnector {
    #[expect(clippy::disallowed_methods, reason = "the thread ends with its link")]
    fn open(&self, client: Link) {
        let member = (self.accept)();
        let (signal, woken) = channel::bounded(1);
        let control = Arc::new(LocalLinkControl {
            is_cut: AtomicBool::new(false),
            is_muted: AtomicBool::new(false),
            signal,
        });

        let mut links = self.links.lock();
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&control));
        drop(links);

        let thread = thread::Builder::new().name("local-link".to_owned());
        // If the thread cannot be started, both ends are dropped, and the client tries again.
        let _ = thread.spawn(move || control.carry(client, member, &woken));
    }

    fn application_version(&self) -> Option<&str> {
        self.application_version.as_deref()
    }
}

impl LocalLinkControl {
    /// Copies bytes between `client` and `member` until the link ends, is cut or is idle.
    fn carry(self: Arc<Self>, mut client: Link, mut member: Link, woken: &Receiver<()>) {
        let waker = Waker::from(Arc::clone(&self));
        let context = &mut Context::from_waker(&waker);
        while !self.is_cut.load(Ordering::SeqCst) {
            let was_reading = member.wants_input();
            let request = if was_reading {
                client.poll_output(context)
            } else {
                client.poll_closed(context).map(|()| None)
            };
            match &request {
                Poll::Ready(Some(bytes)) => member.receive(bytes),
                Poll::Ready(None) => break,
                Poll::Pending => {}
            }

            let response = if client.wants_input() {
                member.poll_output(context)
            } else {
                member.poll_closed(context).map(|()| None)
            };
            match response {
                Poll::Ready(Some(_)) if self.is_muted.load(Ordering::SeqCst) => {}
                Poll::Ready(Some(bytes)) => client.receive(&bytes),
                Poll::Ready(None) => return,
                Poll::Pending if request.is_pending() && was_reading == member.wants_input() => {
                    let Ok(()) = woken.recv_timeout(member.idle_timeout()) else { return };
                }
                Poll::Pending => {}
            }
        }
        member.report_closed();
    }
}

impl Wake for LocalLinkControl {
    fn wake(self: Arc<Self>) {
        // A failure means that a signal is already pending, or that the link has ended.
        let _ = self.signal.try_send(());
    }
}

impl fmt::Debug for LocalConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalConnector").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::client::{LinkEnd, LinkFailure};

    /// An end that neither reads nor writes nor closes, and reports what happens to it.
    struct BlockedEnd(Sender<&'static str>);

    impl LinkEnd for BlockedEnd {
        fn receive(&mut self, _: &[u8]) {}

        fn wants_input(&self) -> bool {
            false
        }

        fn poll_output(&mut self, _: &mut Context<'_>) -> Poll<Option<Bytes>> {
            Poll::Pending
        }

        fn poll_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
            Poll::Pending
        }

        fn election_timeout(&self) -> Duration {
            Duration::from_millis(1)
        }

        fn fail(&mut self, _: LinkFailure) {}

        fn report_closed(&mut self) {
            self.0.try_send("reported").unwrap();
        }
    }

    impl Drop for BlockedEnd {
        fn drop(&mut self) {
            self.0.try_send("dropped").unwrap();
        }
    }

    #[test]
    fn an_idle_link_ends_without_evidence_of_a_crash() {
        let (sender, events) = channel::bounded(3);
        let client = Link::new(BlockedEnd(sender.clone()));
        LocalConnector::new(move || Link::new(BlockedEnd(sender.clone()))).open(client);
        for _ in 0..2 {
            assert_eq!(events.recv_timeout(Duration::from_secs(30)).ok(), Some("dropped"));
        }
    }
}
