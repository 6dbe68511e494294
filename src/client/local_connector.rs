//! A connector for a client in the process of its members, with functions that inject faults.

use std::fmt;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::sync::{Mutex, Parker, Unparker, thread};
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
}

/// The faults injected into one link, and the handle that wakes the link's thread.
struct LocalLinkControl {
    is_cut: AtomicBool,
    is_muted: AtomicBool,
    unparker: Unparker,
}

impl LocalConnector {
    /// Creates a connector for one client. `accept` returns the member's end of each new link.
    pub fn new(accept: impl Fn() -> Link + Send + Sync + 'static) -> Self {
        Self { accept: Arc::new(accept), links: Arc::default() }
    }

    /// Ends the current link, like a connection that is reset. The client opens another one.
    pub fn cut(&self) {
        for link in self.links.lock().iter().filter_map(Weak::upgrade) {
            link.is_cut.store(true, Ordering::SeqCst);
            link.unparker.unpark();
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
        let parker = Parker::new();
        let control = Arc::new(LocalLinkControl {
            is_cut: AtomicBool::new(false),
            is_muted: AtomicBool::new(false),
            unparker: parker.unparker().clone(),
        });

        let mut links = self.links.lock();
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&control));
        drop(links);

        let thread = thread::Builder::new().name("local-link".to_owned());
        // If the thread cannot be started, both ends are dropped, and the client tries again.
        let _ = thread.spawn(move || control.carry(client, member, &parker));
    }
}

impl LocalLinkControl {
    /// Copies bytes between `client` and `member` until either ends the link, or the link is cut.
    fn carry(self: Arc<Self>, mut client: Link, mut member: Link, parker: &Parker) {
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
                    parker.park_timeout(member.idle_timeout());
                }
                Poll::Pending => {}
            }
        }
        member.report_closed();
    }
}

impl Wake for LocalLinkControl {
    fn wake(self: Arc<Self>) {
        self.unparker.unpark();
    }
}

impl fmt::Debug for LocalConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalConnector").finish_non_exhaustive()
    }
}
