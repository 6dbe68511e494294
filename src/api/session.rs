//! Sessions: leases that the node or the client renews until they are closed.
//!
//! After a [`Session`] is closed, dropped, orphaned or lost, it no longer renews its lease.

#[cfg(test)]
mod tests;

use std::fmt;
use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::api::{Fence, SessionHold, Store};
use bytes::Bytes;

use crate::api::call::{
    Call, CallContext, Method, MethodCall, Notice, Steps, SubmitContext, Submitted, impl_call,
};
use crate::api::encode::encode_command;
use crate::api::lease::{effective_ttl, renew_command};
use crate::api::retry::pause;
use crate::base::ids::{LeaseId, Revision};
use crate::base::waker_set::WakerSlot;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::Grant;
use crate::requests::{
    self, HoldKind, LeaseOpening, ManagedLease, UnclaimedLease, WaiterKey, closing_error, write,
};

/// How often a caller checks for the renewal of a session that is about to expire. Polling in this
/// rare case saves waking all tasks of the session at every renewal.
const RENEWAL_CHECK_PAUSE: Duration = Duration::from_millis(20);

/// A request that opens a [`Session`], created by [`Store::session`](crate::Store::session).
///
/// The request grants a lease, which the node or the client then renews with its own timers. A
/// session needs no thread and no task, so ten thousand of them are cheap.
///
/// A session survives the election of a new Raft leader. For this, the TTL is raised to the
/// minimum, which is 4 s by default: see
/// [`Config::election_timeout`](crate::Config::election_timeout). On a client, the minimum is six
/// election timeouts, because it may also have to find another member. [`Session::ttl`] returns the
/// effective TTL.
///
/// If the grant takes more than two thirds of the TTL, for example during an election, the request
/// grants another lease within its timeout.
///
/// If the request is dropped before it is polled, nothing happens. If it is dropped later, the
/// session is closed in the background.
///
/// # Errors
///
/// The errors of [`Grant`](crate::lease::Grant), or the errors of
/// [`Store::keep_alive`](crate::Store::keep_alive) if the session [adopts](OpenSession::lease) a
/// lease. Also [`Overloaded`](ErrorKind::Overloaded) if this node already keeps 131,072
/// leases alive.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use std::time::Duration;
///
/// let session = store.session(Duration::from_secs(10)).await?;
/// assert_eq!(session.ttl(), Duration::from_secs(10));
/// assert_eq!(store.leases().await?.leases, [session.lease()]);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct OpenSession {
    pub(in crate::api) call: MethodCall<OpenMethod>,
}

impl_call!(OpenSession -> Session);

#[derive(Debug)]
pub(crate) struct OpenMethod {
    ttl: Duration,
    /// The existing lease to adopt. `None` to grant a new lease.
    adopted: Option<LeaseId>,
    /// The id for a new lease to which the caller attaches a key before it has the response.
    chosen: Option<LeaseId>,
    /// Whether the lease is tied to this process: see [`OpenSession::end_on_crash`].
    is_tied: bool,
    /// The call's deadline. It is set when the call starts.
    deadline: crate::base::time::Instant,
}

impl OpenMethod {
    pub(crate) fn new(ttl: Duration) -> Self {
        let deadline = crate::base::time::Instant::default();
        Self { ttl, adopted: None, chosen: None, is_tied: false, deadline }
    }
}

impl OpenSession {
    /// Adopts an existing lease instead of granting a new one.
    ///
    /// The lease keeps the TTL that it was granted with. Closing the session revokes the lease. If
    /// the TTL is below the minimum TTL for sessions, the session may be lost when the cluster
    /// elects a new Raft leader. If a client adopts a lease that belongs to another client name, it
    /// needs [`administration`](crate::Access::administration) to close the session.
    ///
    /// Adopt a lease only if the process that used it before has certainly ended. If that process
    /// is only paused, both processes hold the locks that were acquired with the lease, and the
    /// cluster cannot distinguish them.
    ///
    /// The session also keeps alive the keys that the old process left in wait queues. So if the
    /// old process held or waited for a lock, a new request for that lock never completes. Delete
    /// the old key first, or revoke the lease instead of adopting it.
    ///
    /// The request fails with [`is_invalid`](crate::Error::is_invalid) if the lease [ends on a
    /// crash](Self::end_on_crash).
    pub fn lease(mut self, id: LeaseId) -> Self {
        self.call.method_mut().adopted = Some(id);
        self
    }

    /// Ends the session as soon as the cluster sees that this process is gone.
    ///
    /// When a process dies, its kernel closes its connections and refuses new ones. Its locks, jobs
    /// and shards are then free long before the TTL has passed:
    ///
    /// - On a member, the session ends when a majority of the voters
    ///   [has that evidence](crate::Inbox::report_gone), or when the member has started again.
    /// - On a client, it ends a third of an election timeout after the client's side has closed its
    ///   connection, unless the cluster has recorded a new connection by then. The failure of its
    ///   member does not end the session. The client no longer moves to balance the members.
    ///
    /// Without that evidence, the session still lasts for its TTL:
    ///
    /// - The process is paused, or its machine vanishes.
    /// - The process dies while the cluster has no quorum, or a client dies with its member.
    /// - A forked child keeps the sockets of the dead process.
    /// - A proxy, such as the sidecar of a service mesh, accepts connections for the dead process.
    ///
    /// haproxy, nginx, Traefik, Envoy, socat, stunnel and systemd-socket-proxyd all hide a crash in
    /// this way. If such a proxy stops, the healthy process behind it appears to have crashed. So
    /// exclude quorate's ports from the proxy, or do not use this option.
    ///
    /// **A firewall or a proxy can fake the evidence, so the session can end at any time while this
    /// process runs.** [Fenced writes](crate::lock::LockGuard::store) and tokens stay safe. But
    /// [`Session::valid_until`] and the same method of guards never return a time in the future.
    /// Do not use this option if only the deadline keeps two holders from acting at the same time.
    ///
    /// The option is part of the lease, which cannot be [adopted](Self::lease).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let session = store.session(std::time::Duration::from_secs(10)).end_on_crash().await?;
    /// let guard = store.lock("stock").acquire().session(&session).await?;
    ///
    /// // Fenced writes work, but the guard promises no time.
    /// guard.store().put("shoes", "41").await?;
    /// assert!(guard.valid_until() <= std::time::Instant::now());
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn end_on_crash(mut self) -> Self {
        self.call.method_mut().is_tied = true;
        self
    }

    /// Grants the lease with this id, in the same commit as the caller's next write.
    ///
    /// If that grant is too late, the session has another lease.
    pub(super) fn with_chosen_lease(mut self, id: LeaseId) -> Self {
        self.call.method_mut().chosen = Some(id);
        Self { call: self.call.sharing_next_commit() }
    }
}

impl Method for OpenMethod {
    type BackendResponse = UnclaimedLease;
    type Response = Session;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let store = context.store;
        self.deadline = store.now().after(context.effective_timeout());
        let adopted = self.adopted;
        let is_tied = self.is_tied;
        let scope = store.scope().lease_scope();
        let mut renewal_advance = Duration::ZERO;
        let command = match adopted {
            Some(_) if is_tied => {
                return Err(Error::invalid("end_on_crash needs a new lease, not an adopted one"));
            }
            Some(lease) => encode_command(store, renew_command(store, lease))?.command,
            None => {
                let min_ttl = store.backend_limits().min_session_ttl;
                let ttl = effective_ttl(self.ttl, min_ttl)?;
                renewal_advance = requests::renewal_advance(Duration::from_millis(ttl), min_ttl);
                let has_process = is_tied || store.backend_limits().ends_sessions_with_boot;
                let process = has_process.then(|| store.info().client.unwrap_or(0));
                let lease = self.chosen.unwrap_or_default();
                encode_command(store, Grant { lease, ttl, scope: scope.clone(), process })?.command
            }
        };
        let may_have_key = self.chosen.is_some();
        let opening =
            LeaseOpening { command, adopted, scope, is_tied, may_have_key, renewal_advance };
        context.submit(write::OpenLease { opening: Box::new(opening) })
    }

    fn finish(&mut self, store: &Store, unclaimed: UnclaimedLease) -> Result<Steps<Session>> {
        let session_ref = SessionRef { store: store.unfenced(), managed_lease: unclaimed.claim() };
        if let Some(lease) = self.adopted
            && session_ref.managed_lease.is_tied
        {
            session_ref.end();
            return Err(Error::invalid(format!(
                "lease {lease} ends with the process that granted it, and cannot be adopted: open \
                 a new session"
            )));
        }

        let hold = SessionHold::of(session_ref.clone(), HoldKind::Handle);
        let session = Session { session_ref, _hold: Some(hold), fence: None };
        // The TTL started when the request was made, and the request may have waited a long time
        // for a leader. If less than a third of the TTL is left, drop this session and open a new
        // session.
        if self.adopted.is_none() && session.session_ref.remaining() < session.ttl() / 3 {
            let timeout = self.deadline.since(store.now());
            let mut again = store.session(self.ttl).timeout(timeout);
            again.call.method_mut().is_tied = self.is_tied;
            return Ok(Steps::of(again.into_future()));
        }
        session.session_ref.managed_lease.hand_over(store.info().cluster);
        Ok(Steps::Done(session))
    }
}

/// A lease that is renewed in the background, created by [`Store::session`](crate::Store::session).
///
/// Keys that are attached to the [`lease`](Self::lease) stay until the session is closed, dropped
/// or lost. A session is lost if it was not renewed in time, or if its lease was revoked. A lost
/// session never becomes valid again.
///
/// Before [`valid_until`](Self::valid_until), no other client can acquire a lock that this session
/// holds. This deadline passes before the cluster ends the lease, even if this process was
/// frozen, but not always if its machine was suspended or its virtual machine was paused. Check it
/// before every step that requires the session.
///
/// A session is cheap to clone. It stays open while a clone exists, and while a guard, a leadership
/// or a job that was acquired with it is held. After that, the lease is revoked in the background.
/// [`close`](Self::close) and [`orphan`](Self::orphan) end the session for all of them. An
/// unexpected loss is a [log event](crate::guides::metrics).
///
/// Locks, elections, double barriers and queues need no session of your own.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// use std::time::Duration;
///
/// let session = store.session(Duration::from_secs(10)).wait()?;
/// store.put("workers/7", "here").lease(session.lease()).wait()?;
/// assert!(!session.is_lost());
///
/// session.close().wait()?;
/// assert_eq!(store.get("workers/7").wait()?.kv, None);
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone)]
#[must_use = "if unused, the session is closed immediately"]
#[doc(alias("Lease", "KeepAlive"))]
pub struct Session {
    session_ref: SessionRef,
    /// `None` if this handle does not keep the session open.
    _hold: Option<SessionHold>,
    /// The leader's key, if this handle comes from a `Leadership`. Each deadline that the handle
    /// returns is also a promise for that key.
    fence: Option<Arc<Fence>>,
}

impl Session {
    /// Returns the id of the lease, for [`Put::lease`](crate::kv::Put::lease).
    pub fn lease(&self) -> LeaseId {
        self.session_ref.managed_lease.lease()
    }

    /// Returns the TTL that the lease was granted with.
    pub fn ttl(&self) -> Duration {
        self.session_ref.ttl()
    }

    /// Returns the deadline: until then the session is valid, even if it is not renewed again.
    ///
    /// The time is computed without I/O, from the clock of this process. The TTL counts from just
    /// before the last renewal was sent. A thousandth of the TTL and one millisecond are
    /// subtracted, because clocks run at different speeds. After the session has ended, this
    /// returns the time at which it ended.
    ///
    /// The lease can end before the deadline in two cases: another client
    /// [revokes](crate::Store::revoke) it, or another session that shares the lease is closed (see
    /// [`OpenSession::lease`]). This session then ends as soon as its node learns that the lease is
    /// gone. A client learns that at its next renewal.
    ///
    /// A session that [ends on a crash](OpenSession::end_on_crash) has no such guarantee. For it,
    /// this never returns a time in the future.
    ///
    /// On Linux, the clock does not advance while the machine is suspended, and it can also miss
    /// the time for which a virtual machine is paused. So after a suspend or such a pause, the
    /// deadline can be in the future although the lease has expired. Fenced writes still fail.
    pub fn valid_until(&self) -> Instant {
        self.session_ref.valid_until(self.deadline(), || self.is_lost())
    }

    /// Returns the time until [`valid_until`](Self::valid_until), or zero if the session has ended.
    pub fn remaining(&self) -> Duration {
        let deadline = self.deadline();
        let has_passed = self.session_ref.managed_lease.is_tied || self.is_lost();
        if has_passed { Duration::ZERO } else { deadline.since(self.session_ref.store.now()) }
    }

    /// Returns the deadline for the caller, which may rely on it from now on.
    fn deadline(&self) -> crate::base::time::Instant {
        let deadline = self.session_ref.managed_lease.deadline();
        self.fence.as_ref().map_or(deadline, |fence| fence.promise(deadline))
    }

    /// Returns whether the session has ended. Everything that was acquired with it is then lost.
    pub fn is_lost(&self) -> bool {
        self.session_ref.is_lost()
    }

    /// Waits until the session ends.
    ///
    /// The session ends when its deadline passes, when the node learns that the lease is gone, or
    /// when the node ends. A client learns of a revocation by others at its next renewal.
    pub fn lost(&self) -> Notice {
        self.session_ref.lost()
    }

    /// Stops the renewals and leaves the lease to expire.
    ///
    /// The keys that are attached to the lease stay until then. Use this to hand the lease over to
    /// a session that [adopts](OpenSession::lease) it.
    pub fn orphan(self) {
        // Mark the session as ended, so that dropping it does not revoke the lease.
        self.session_ref.end();
    }

    /// Stops the renewals and revokes the lease.
    ///
    /// If the session is still valid, the keys that are attached to its lease are deleted when the
    /// call completes. If the session is already lost, the call completes immediately and contacts
    /// no other member. Its keys may then exist until the cluster ends the lease, which happens
    /// shortly after the deadline, or up to a TTL after an outage.
    ///
    /// Dropping the call before it is polled only drops this clone. If it is dropped later, the
    /// session is closed nevertheless.
    ///
    /// # Errors
    ///
    /// [`Overloaded`](ErrorKind::Overloaded), [`Timeout`](ErrorKind::Timeout),
    /// [`Unavailable`](ErrorKind::Unavailable), [`Closed`](ErrorKind::Closed) or
    /// [`Halted`](ErrorKind::Halted) if the node cannot complete the request. The session
    /// is closed nevertheless, and its lease expires unless the node can revoke it earlier.
    pub fn close(self) -> Call<()> {
        let store = self.session_ref.store.clone();
        Call::new(&store, async move |context| {
            // The call must own the hold too. Dropping it earlier would close the session in the
            // background, and the call would not wait for the revocation.
            let session = self;
            if !session.session_ref.end() {
                return Ok(());
            }
            let result = session.session_ref.revoke(&context).await;
            if result.is_err() {
                // Leave the revocation to the backend, as for a dropped session.
                session.session_ref.managed_lease.revoke_later();
            }
            result
        })
    }

    /// Returns the lease's state, which this session shares with the node.
    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn managed_lease(&self) -> &Arc<ManagedLease> {
        &self.session_ref.managed_lease
    }

    /// Returns a handle to the session of a leader's key. Dropping it does not end the session.
    pub(crate) fn of_fence(fence: &Arc<Fence>) -> Self {
        Self { session_ref: fence.session_ref.clone(), _hold: None, fence: Some(Arc::clone(fence)) }
    }

    pub(crate) fn session_ref(&self) -> &SessionRef {
        &self.session_ref
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("lease", &self.lease())
            .field("ttl", &self.ttl())
            .field("remaining", &self.session_ref.remaining())
            .finish_non_exhaustive()
    }
}

/// A reference to a session, for guards and pending requests. It can outlive the session.
#[derive(Clone)]
pub(crate) struct SessionRef {
    pub(super) store: Store,
    pub(super) managed_lease: Arc<ManagedLease>,
}

impl SessionRef {
    /// Fails if `store` cannot attach keys to the lease, because it has another backend or scope.
    pub(crate) fn check_usable_by(&self, store: &Store) -> Result<()> {
        if !store.shares_backend_with(&self.store) {
            return Err(Error::invalid("the session belongs to a different node than the store"));
        }
        if !store.scope().can_use_lease_of(self.managed_lease.scope()) {
            let text = "the session belongs to another scope: open it through this store handle";
            return Err(Error::invalid(text));
        }
        Ok(())
    }

    pub(crate) fn lease(&self) -> LeaseId {
        self.managed_lease.lease()
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.managed_lease.ttl()
    }

    /// Suspends the renewals, until a matching call of [`end_stall`](Self::end_stall).
    pub(crate) fn begin_stall(&self) {
        self.managed_lease.begin_stall();
    }

    pub(crate) fn end_stall(&self) {
        self.managed_lease.end_stall();
    }

    /// Returns the time until the work of this session must be asked to stop.
    pub(crate) fn until_warning(&self) -> Duration {
        self.remaining().saturating_sub(requests::warning_time(self.ttl()))
    }

    /// Waits while the session is about to expire. Fails if it ends instead of being renewed.
    pub(crate) async fn wait_for_renewal(&self) -> Result<()> {
        while self.until_warning().is_zero() {
            Box::pin(self.run(pause(&self.store, RENEWAL_CHECK_PAUSE))).await?;
        }
        Ok(())
    }

    /// Returns whether work that may be running relies on a key of this session.
    pub(crate) fn is_relied_on(&self) -> bool {
        self.managed_lease.is_relied_on()
    }

    /// Registers a key of `store` that is created after the revision `seen`, and may have to wait.
    pub(crate) fn waiter_key(&self, store: &Store, key: Bytes, seen: Revision) -> WaiterKey {
        WaiterKey::new(&self.managed_lease, store.scope().add_prefix(key), seen)
    }

    /// Revokes the lease of a session that has ended. Succeeds also if the lease is already gone.
    async fn revoke(&self, context: &CallContext) -> Result<()> {
        match context.write(self.managed_lease.id().revocation()).await {
            Err(error) if error.kind() == ErrorKind::LeaseNotFound => Ok(()),
            result => result.map(drop),
        }
    }

    /// Revokes the lease in the background if the session is lost. The lease may still exist then.
    pub(crate) fn revoke_if_lost(&self) {
        if self.is_lost() && !self.is_relied_on() {
            self.managed_lease.revoke_later();
        }
    }

    /// Ends the session. Returns whether it was valid until now.
    pub(super) fn end(&self) -> bool {
        let was_held = !self.is_lost();
        if was_held {
            self.managed_lease.expect_end();
        }
        self.mark_lost();
        was_held
    }

    /// Ends the session, because its lease is gone.
    pub(crate) fn mark_lost(&self) {
        self.managed_lease.release(self.store.now());
        self.managed_lease.announce_end();
    }

    /// Asks the cluster whether the lease is gone, and if so ends the session.
    ///
    /// A client would otherwise learn of a revocation only at its next renewal.
    pub(crate) async fn check_lease(&self) -> Result<()> {
        let found = self.run(self.store.time_to_live(self.lease()).timeout(self.ttl())).await?;
        if found.granted.is_none() {
            self.mark_lost();
        }
        Ok(())
    }

    /// Returns whether the session has ended.
    pub(crate) fn is_lost(&self) -> bool {
        self.managed_lease.has_ended(self.store.now())
    }

    pub(crate) fn lost(&self) -> Notice {
        let session_ref = self.clone();
        Notice::new(&self.store, async move {
            // `pending` never completes, so `run` returns only when the session ends. Its error is
            // expected.
            let _ = session_ref.run(pending::<Result<()>>()).await;
        })
    }

    /// Returns how long the session still lasts if it is not renewed.
    pub(crate) fn remaining(&self) -> Duration {
        let lease = &self.managed_lease;
        let now = self.store.now();
        if lease.has_ended(now) { Duration::ZERO } else { lease.deadline().since(now) }
    }

    /// Converts a `deadline` of the session for the caller. Until then, a key that is attached to
    /// its lease does not expire.
    ///
    /// `is_lost` reports whether that key is lost. If it is, or if the session was opened with
    /// `end_on_crash`, the returned time is never in the future.
    pub(super) fn valid_until(
        &self,
        deadline: crate::base::time::Instant,
        is_lost: impl FnOnce() -> bool,
    ) -> Instant {
        // Call `is_lost` before reading the clock. In the opposite order, the key could be lost
        // between the two steps, and the result would be earlier than the loss.
        let has_passed = self.managed_lease.is_tied || is_lost();
        let until = if has_passed { deadline.min(self.store.now()) } else { deadline };
        self.store.system_time(until)
    }

    /// Runs `steps` until they complete. Fails with `Lost` if the session ends first.
    pub(crate) async fn run<T>(&self, steps: impl Future<Output = Result<T>>) -> Result<T> {
        let mut steps = pin!(steps);
        let mut waker = WakerSlot::new(&self.managed_lease.wakers);
        poll_fn(|context| {
            // Set the waker first. Otherwise the session could end unnoticed after the check.
            waker.set(context.waker());
            if self.is_lost() {
                let text = "the session has ended: open a new session";
                return Poll::Ready(Err(self.lost_error(text.to_owned())));
            }
            steps.as_mut().poll(context)
        })
        .await
    }

    /// Returns a "lost" error with this text, or the shutdown error if the node is closing or
    /// halted.
    pub(crate) fn lost_error(&self, text: String) -> Error {
        match self.store.check_open() {
            Ok(()) if self.managed_lease.is_closed() => closing_error(),
            Ok(()) => Error::new(ErrorKind::Lost, text),
            Err(error) => error,
        }
    }
}

/// Returns the lease of a session. Fails if the session has ended or cannot be used with `store`.
pub(crate) fn session_lease(store: &Store, session: &Session) -> Result<LeaseId> {
    session.session_ref.check_usable_by(store)?;
    if session.is_lost() {
        return Err(ended_session_error());
    }
    Ok(session.lease())
}

/// Converts a "lease not found" error into a "session has ended" error.
///
/// Either this member or the cluster can detect that the session has ended. The caller receives the
/// same error in both cases.
pub(crate) fn map_missing_lease(error: Error) -> Error {
    if error.kind() == ErrorKind::LeaseNotFound { ended_session_error() } else { error }
}

fn ended_session_error() -> Error {
    Error::new(ErrorKind::Lost, "the session has ended: no key can be attached to its lease")
}
