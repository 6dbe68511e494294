//! The client: a [`Backend`] without data, which sends all requests to a member.
//!
//! [`ClientState`] makes all decisions, and performs no I/O. Three kinds of threads change it under
//! one lock: callers, the transport, and the host, which keeps the time. Responses are sent and
//! wakers are called after the lock is released.

mod balancer;
mod connection;
mod cursor;
mod lookups;
mod origin;
mod outage;
mod state;
mod watchers;
mod writes;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use self::balancer::ProbeLink;
use self::outage::ClientOutage;
use self::state::{ClientState, ClientWakeups, NewLink};
use super::Link;
use super::frame::{ClientFrame, MAX_MEMBER_FRAME_BYTES, MemberFrame};
use super::link::{LinkEnd, LinkFailure};
use super::stream::LinkStream;
use crate::api::call::BackgroundTask;
use crate::api::{Call, Store, state_version};
use crate::base::application_code::panic_text;
use crate::base::codec::Malformed;
use crate::base::role_records::RoleRecords;
use crate::base::sync::{Mutex, OnceLock};
use crate::base::time::Instant;
use crate::config::parse_version_setting;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::WatchSource;
use crate::requests::{
    Backend, BackendInfo, CallerState, ConnectionState, Limits, LocalData, Scheduler, Submission,
    SubmitMode, read,
};
use crate::transport::Lane;

/// The default timeout of [`connect`](crate::client::connect).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The environment that runs a client's timers: a thread in production, or the simulator.
pub trait ClientHost: Scheduler {
    /// Makes the host call [`Client::tick`] soon.
    fn wake(&self);
}

/// The result of `Client::tick`: what the host must do next.
#[derive(Debug)]
pub struct ClientTick {
    /// A new link that the host must pass to the connector, if one is due.
    pub link: Option<Link>,
    /// The time of the next tick, or `None` if the client has ended.
    pub wake_at: Option<Instant>,
}

/// The state of a client, shared by its handles, its links and its host.
pub struct Client {
    host: Arc<dyn ClientHost>,
    state: Mutex<ClientState>,
    caller_state: CallerState,
    pub(super) roles: RoleRecords,
    /// Why the client has ended.
    end: OnceLock<Error>,
    /// States the version of the application. Its future refers to the client until that ends.
    version_task: OnceLock<BackgroundTask>,
}

/// The backend of the handles. When the last handle is dropped, the client closes.
struct ClientHandle(Arc<Client>);

/// The client's end of a link.
struct ClientLink {
    client: Arc<Client>,
    number: u64,
    stream: LinkStream,
    progress: LinkProgress,
}

/// What a link has passed to its transport.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkProgress {
    Nothing,
    Hello,
    Goodbye,
}

impl Client {
    /// Creates a client and its first handle. `id` is the client's random id, and `token` the
    /// `cluster_token` that its members must have.
    pub fn create(host: Arc<dyn ClientHost>, id: u64, token: &str) -> (Arc<Self>, Store) {
        let state = ClientState::new(host.now(), id, token);
        let caller_state = CallerState::new(&state.writes.leases.holders);
        let client = Arc::new(Self {
            host,
            state: Mutex::new(state),
            caller_state,
            roles: RoleRecords::default(),
            end: OnceLock::new(),
            version_task: OnceLock::new(),
        });
        (Arc::clone(&client), Store::new(Arc::new(ClientHandle(client))))
    }

    /// Returns a call that first runs `start`, and then waits until a member serves the client.
    ///
    /// With the `version` of an application, it also waits until the cluster has recorded that.
    pub fn connect(
        self: Arc<Self>,
        store: &Store,
        version: Option<String>,
        start: impl FnOnce() -> Result<()> + Send + 'static,
    ) -> Call<Store> {
        let connect = Call::new(store, async move |context| {
            let version = version.as_deref().map(parse_version_setting).transpose()?;
            let deadline = self.host.now().after(context.request_timeout());
            start()?;
            context.submit(read::Joined).await?;
            if let Some(version) = version {
                // A clone of `store` would keep the client open after the caller's last handle.
                let own = Store::new(Arc::new(ClientHandle(Arc::clone(&self))));
                let task = state_version(own, &version, deadline.since(self.host.now())).await?;
                self.version_task.get_or_init(|| task);
            }
            Ok(context.store)
        });
        connect.timeout(CONNECT_TIMEOUT)
    }

    /// Runs the time-driven work that is due, such as expiring deadlines and opening links.
    ///
    /// `read_wall_clock` returns the time since the Unix epoch.
    pub fn tick(self: &Arc<Self>, read_wall_clock: impl FnOnce() -> Duration) -> ClientTick {
        let Some((link, wake_at)) = self.update(|state| state.tick(read_wall_clock)) else {
            return ClientTick { link: None, wake_at: None };
        };
        let link = link.map(|NewLink { number, position, is_probe }| {
            let client = Arc::clone(self);
            if is_probe {
                Link::new(ProbeLink::new(client, number)).at(position)
            } else {
                let stream = LinkStream::default();
                let progress = LinkProgress::Nothing;
                Link::new(ClientLink { client, number, stream, progress }).at(position)
            }
        });
        ClientTick { link, wake_at: Some(wake_at) }
    }

    /// Ends the client at once and without cleanup, as if its process had died.
    #[cfg(any(test, feature = "internals"))]
    pub fn abort(&self) {
        self.update(|state| state.cx.end = Some(Error::closed()));
    }

    /// Runs `change` under the lock, then delivers the resulting wakeups without the lock.
    ///
    /// Returns `None` if the client had already ended, or if `change` panics, which ends the
    /// client.
    fn update<T>(&self, change: impl FnOnce(&mut ClientState) -> T) -> Option<T> {
        let mut state = self.state.lock();
        if self.end.get().is_some() {
            return None;
        }

        state.cx.now = state.cx.now.max(self.host.now());
        let result = catch_unwind(AssertUnwindSafe(|| change(&mut state)));
        if let Err(panic) = &result {
            let text = format!("panic in the client: {}", panic_text(&**panic));
            state.cx.end = Some(Error::new(ErrorKind::Halted, text));
        }
        if let Some(end) = state.cx.end.take() {
            // Set `self.end` before shutting down, so that the tasks woken by the shutdown see that
            // the client has ended.
            state.shut_down(self.end.get_or_init(|| end));
        }

        let wakes_host = state.must_wake_host() || self.end.get().is_some();
        let wakeups: ClientWakeups = state.take_wakeups();
        drop(state);
        wakeups.send();
        if wakes_host {
            self.host.wake();
        }
        result.ok()
    }

    /// Fails with the reason if the client has ended.
    pub fn check_open(&self) -> Result<()> {
        self.end.get().map_or(Ok(()), |end| Err(end.clone()))
    }

    pub fn connection_state(&self) -> ConnectionState {
        let state = self.state.lock();
        let cx = &state.cx;
        let now = self.host.now();
        // An outage lasts until a quorum has confirmed the client's new member. During the outage's
        // first election timeout, however, report `Connected` as soon as that member has welcomed
        // the client.
        let is_reported = |outage: &&ClientOutage| {
            cx.obstacle.is_some() || now.since(outage.since) >= cx.limits.election_timeout
        };

        let Some(outage) = state.connection.outage.as_ref().filter(is_reported) else {
            return ConnectionState::Connected;
        };
        let since = self.host.system_time(outage.since);
        match outage.refusal.clone() {
            Some(reason) => ConnectionState::Refused { since, reason },
            None => ConnectionState::Reconnecting { since, reason: ClientOutage::reason(cx) },
        }
    }

    #[cfg(feature = "metrics")]
    pub(super) fn cluster(&self) -> crate::base::ids::ClusterId {
        self.state.lock().cx.info.cluster
    }

    fn election_timeout(&self) -> Duration {
        self.state.lock().cx.limits.election_timeout
    }

    /// Returns why the client has ended. Call this after [`update`](Self::update) returned `None`.
    fn end_error(&self) -> Error {
        self.check_open().expect_err("the client has ended")
    }
}

impl Backend for ClientHandle {
    fn submit(&self, submission: Submission, _: SubmitMode) -> Result<()> {
        // If the submission is rejected, it stays in this `Option` and is dropped after the lock is
        // released. Dropping it can wake its caller.
        let mut submission = Some(submission);
        self.0
            .update(|state| state.submit(&mut submission))
            .unwrap_or_else(|| Err(self.0.end_error()))
    }

    fn local(&self) -> Option<&dyn LocalData> {
        None
    }

    fn watches(&self) -> &dyn WatchSource {
        &self.0
    }

    fn caller_state(&self) -> &CallerState {
        &self.0.caller_state
    }

    fn roles(&self) -> &RoleRecords {
        &self.0.roles
    }

    fn info(&self) -> BackendInfo {
        self.0.state.lock().cx.info
    }

    fn limits(&self) -> Limits {
        self.0.state.lock().cx.limits
    }

    fn check_open(&self) -> Result<()> {
        self.0.check_open()
    }

    fn chooses_lease_ids(&self) -> bool {
        self.0.state.lock().cx.chooses_lease_ids
    }

    fn can_disconnect(&self) -> bool {
        true
    }

    fn connection_state(&self) -> ConnectionState {
        self.0.connection_state()
    }
}

impl Scheduler for ClientHandle {
    fn now(&self) -> Instant {
        self.0.host.now()
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        self.0.host.system_time(at)
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        self.0.host.park(is_woken, deadline)
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        self.0.host.defer(task);
    }

    fn run_log_io(&self, is_done: &mut dyn FnMut() -> bool) {
        self.0.host.run_log_io(is_done);
    }

    fn check_running(&self) -> Result<()> {
        self.0.host.check_running()
    }
}

impl Drop for ClientHandle {
    fn drop(&mut self) {
        self.0.update(ClientState::on_unused);
    }
}

impl ClientLink {
    /// Returns whether the member would take an unannounced end of this link for a crash.
    fn needs_goodbye(&self) -> bool {
        self.progress != LinkProgress::Nothing
            && self.client.check_open().is_ok()
            && self.client.state.lock().cx.has_tied_leases
    }

    /// Returns the output of a link that the client has given up.
    fn poll_end(&mut self) -> Poll<Option<Bytes>> {
        if !self.needs_goodbye() {
            return Poll::Ready(None);
        }
        // After the goodbye, the member or the idle timeout ends the link. A closed socket would
        // answer the member's next bytes with a reset, which can overtake a delayed goodbye.
        self.take_goodbye().map_or(Poll::Pending, |goodbye| Poll::Ready(Some(goodbye)))
    }

    /// Decodes the received frames and appends them to `frames`. Stops at the first malformed
    /// frame.
    fn decode_frames(&mut self, frames: &mut Vec<(Lane, MemberFrame)>) -> Result<(), Malformed> {
        for lane in [Lane::Bulk, Lane::Urgent] {
            while let Some(frame) = self.stream.next_frame(lane) {
                frames.push((lane, MemberFrame::decode(frame)?));
            }
        }
        Ok(())
    }
}

impl LinkEnd for ClientLink {
    fn receive(&mut self, bytes: &[u8]) {
        self.stream.receive(bytes, MAX_MEMBER_FRAME_BYTES);
        let mut frames = Vec::new();
        let decoded = self.decode_frames(&mut frames);
        self.client.update(|state| state.receive(self.number, frames));
        if let Err(cause) = decoded.and(self.stream.check()) {
            self.stream = LinkStream::default();
            let reason =
                format!("the peer is not a member, or uses another protocol version: {cause}");
            self.fail(LinkFailure { reason, is_refusal: true });
        }
    }

    fn wants_input(&self) -> bool {
        true
    }

    fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut waker = Some(context.waker().clone());
        let output = self
            .client
            .update(|state| state.poll_output(self.number, &mut self.stream, &mut waker));
        match output {
            None | Some(Poll::Ready(None)) => self.poll_end(),
            Some(output) => {
                self.progress = LinkProgress::Hello;
                output
            }
        }
    }

    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut waker = Some(context.waker().clone());
        let is_open =
            self.client.update(|state| state.connection.wait_closed(self.number, &mut waker));
        // A blocked transport must still write the goodbye. Its idle timeout limits the wait.
        if is_open == Some(true) || self.needs_goodbye() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn election_timeout(&self) -> Duration {
        self.client.election_timeout()
    }

    fn take_goodbye(&mut self) -> Option<Bytes> {
        if self.progress == LinkProgress::Goodbye || !self.needs_goodbye() {
            return None;
        }
        self.progress = LinkProgress::Goodbye;
        // A new stream leaves out the requests that are still unsent.
        let mut last = LinkStream::default();
        last.send(Lane::Urgent, &ClientFrame::Goodbye);
        last.take_output(self.client.host.now(), self.client.election_timeout())
    }

    fn fail(&mut self, failure: LinkFailure) {
        self.client.update(|state| state.fail_link(self.number, failure));
    }
}

impl Drop for ClientLink {
    fn drop(&mut self) {
        self.fail(LinkFailure::temporary("the connection was closed"));
    }
}
