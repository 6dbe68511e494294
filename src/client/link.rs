//! The interface between the library and the transport of clients.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use crate::base::application_code::panic_text;
use crate::base::time::timeouts;
use crate::config::ANY_TOKEN;

/// Connects the links of a client to members. The crate `quorate-tcp` has one for TCP with TLS.
///
/// The client drops the connector when it has ended.
///
/// ```no_run
/// use quorate::client::{Connector, Link};
///
/// struct Dialer;
///
/// impl Connector for Dialer {
///     fn open(&self, link: Link) {
///         let members = ["a.internal:7001", "b.internal:7001", "c.internal:7001"];
///         let address = members[link.position() % members.len()];
///         std::thread::spawn(move || match std::net::TcpStream::connect(address) {
///             Ok(stream) => carry(link, stream),
///             Err(error) => link.fail(error),
///         });
///     }
/// }
/// # fn carry(_: Link, _: std::net::TcpStream) {}
/// ```
pub trait Connector: Send + Sync + 'static {
    /// Connects a link to the member at the link's [position](Link::position). It must not block.
    ///
    /// The client calls this whenever it has given up its previous link. If that happens often, the
    /// client pauses between the calls. From time to time, it also opens a short-lived second link,
    /// to look for a member with fewer clients.
    fn open(&self, link: Link);

    /// Returns the [token](crate::Config::cluster_token) of the cluster that the client wants.
    ///
    /// A member with another token refuses the client, which then tries the next member. By
    /// default, this returns "*", which matches every token.
    fn cluster_token(&self) -> &str {
        ANY_TOKEN
    }

    /// Returns the [version of the application](crate::Config::application_version) in this client.
    ///
    /// The client keeps a session that states the version for
    /// [`Store::wait_for_version`](crate::Store::wait_for_version), so use the version numbers of
    /// the members. By default, this returns `None`: the client then counts as the oldest while it
    /// has a session.
    fn application_version(&self) -> Option<&str> {
        None
    }
}

/// The library's end of a byte stream between a client and a member.
///
/// A transport carries the bytes in both directions, in order and unchanged. It must authenticate
/// both ends: a member believes the name of the client, and a client believes every response. The
/// same code can serve both ends. Dropping the link ends it.
///
/// ```no_run
/// # fn read(_: &mut std::task::Context<'_>) -> std::task::Poll<Vec<u8>> { unimplemented!() }
/// # fn write(_: quorate::Bytes) {}
/// use std::task::{Context, Poll, ready};
///
/// /// Carries a link over a stream whose writes never block.
/// fn poll_link(link: &mut quorate::client::Link, context: &mut Context<'_>) -> Poll<()> {
///     loop {
///         while let Poll::Ready(output) = link.poll_output(context) {
///             let Some(bytes) = output else { return Poll::Ready(()) };
///             write(bytes);
///         }
///         if !link.wants_input() {
///             return Poll::Pending;
///         }
///         link.receive(&ready!(read(context)));
///     }
/// }
/// ```
pub struct Link {
    /// The client's or the member's side of the link. `None` after that side has panicked.
    end: Option<Box<dyn LinkEnd>>,
    position: usize,
}

/// The client's or the member's side of a link. [`Link`] documents the methods.
pub(crate) trait LinkEnd: Send {
    fn receive(&mut self, bytes: &[u8]);
    fn wants_input(&self) -> bool;
    fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>>;
    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()>;
    fn election_timeout(&self) -> Duration;
    fn fail(&mut self, failure: LinkFailure);
    fn report_closed(&mut self) {}

    fn take_goodbye(&mut self) -> Option<Bytes> {
        None
    }

    /// Returns the `LinkEnd` that takes over the link from `self`, if any. Called after
    /// `poll_output`.
    fn take_successor(&mut self) -> Option<Box<dyn LinkEnd>> {
        None
    }
}

/// Why a link has ended.
pub(crate) struct LinkFailure {
    pub(crate) reason: String,
    /// Whether the failure is a refusal: a new link to the same member would fail for the same
    /// reason.
    pub(crate) is_refusal: bool,
}

impl LinkFailure {
    pub(crate) fn temporary(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), is_refusal: false }
    }
}

impl Link {
    pub(crate) fn new(end: impl LinkEnd + 'static) -> Self {
        Self { end: Some(Box::new(end)), position: 0 }
    }

    pub(super) fn at(self, position: usize) -> Self {
        Self { position, ..self }
    }

    /// Returns the position of the member to connect to. Use it as an index into the list of
    /// addresses, modulo the list's length.
    ///
    /// A client begins at a random position, and moves to the next one if a link fails. Behind a
    /// load balancer, a connector can ignore the position. On a member, the position is 0.
    pub fn position(&self) -> usize {
        self.position
    }

    /// Passes bytes from the other end, in pieces of any size.
    ///
    /// Call [`poll_output`](Self::poll_output) afterwards. Invalid bytes end the link.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.call(|end| end.receive(bytes));
    }

    /// Returns whether the transport should read. This bounds the memory of the link.
    ///
    /// Once the result is false, only [`poll_output`](Self::poll_output) can make it true again.
    pub fn wants_input(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.wants_input())
    }

    /// Does the work of the link, and returns the next bytes to write. `None` ends the stream.
    ///
    /// Call this only after the previous bytes are written, so that the link does no work for a
    /// peer that does not read. Continue to read meanwhile, and call
    /// [`poll_closed`](Self::poll_closed).
    pub fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        match self.call(|end| (end.poll_output(context), end.take_successor())) {
            Some((_, Some(successor))) => {
                self.end = Some(successor);
                self.poll_output(context)
            }
            Some((output, None)) => output,
            None => Poll::Ready(None),
        }
    }

    /// Waits until the library has given up the link.
    ///
    /// Call this instead of [`poll_output`](Self::poll_output) while the transport is connecting or
    /// waiting for a write. Polling also continues any work on this link that other clients are
    /// waiting for.
    pub fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.call(|end| end.poll_closed(context)).unwrap_or(Poll::Ready(()))
    }

    /// Returns how long the transport waits for a read or a write before it ends the link.
    ///
    /// This is ten election timeouts. A client sends two pings per election timeout.
    pub fn idle_timeout(&self) -> Duration {
        let timeout = |end: &dyn LinkEnd| timeouts::IDLE_LINK.of(end.election_timeout());
        self.end.as_deref().map_or(Duration::ZERO, timeout)
    }

    /// Reports that the other side has closed or reset the connection. End the link afterwards.
    ///
    /// After this report, a member ends the client's sessions that [end on a
    /// crash](crate::lease::OpenSession::end_on_crash), unless the client reconnects. Without the
    /// report, those sessions expire. Do not call this after a timeout, or if this side closes the
    /// connection.
    pub fn report_closed(&mut self) {
        self.call(|end| end.report_closed());
    }

    /// Returns the last bytes to write if the transport itself gives up a working connection.
    ///
    /// The bytes tell the member that the client has not [crashed](Self::report_closed), and
    /// contain no data. Write them after all previous output, and end the link. Returns `None` if
    /// the link needs no goodbye.
    pub fn take_goodbye(&mut self) -> Option<Bytes> {
        self.call(|end| end.take_goodbye()).flatten()
    }

    /// Ends the link. On a client, calls that time out include `reason` in their error.
    pub fn fail(mut self, reason: impl fmt::Display) {
        self.call(|end| end.fail(LinkFailure::temporary(reason)));
    }

    /// Like [`fail`](Self::fail), for a reason that recurs, such as a rejected certificate.
    ///
    /// If most links end in this way, the client is [refused](crate::client::ConnectionState).
    pub fn refuse(mut self, reason: impl fmt::Display) {
        self.call(|end| end.fail(LinkFailure { reason: reason.to_string(), is_refusal: true }));
    }

    /// Runs `method` on the `LinkEnd`. If `method` panics, only this link fails, and the call
    /// returns `None`.
    fn call<T>(&mut self, method: impl FnOnce(&mut dyn LinkEnd) -> T) -> Option<T> {
        let end = self.end.as_deref_mut()?;
        match catch_unwind(AssertUnwindSafe(|| method(end))) {
            Ok(result) => Some(result),
            Err(panic) => {
                let panic = panic_text(&*panic);
                tracing::error!(panic, "a panic has ended the link of a client");
                self.end = None;
                None
            }
        }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}
