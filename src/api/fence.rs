//! Fences: a fenced handle can write only while a session holds a certain key, such as a lock.
//!
//! A fence is part of the [`Scope`](super::Scope) of a handle, so every derived handle has it.
//! `encode_command` adds it to the restriction of a command, which the state machine checks.
//!
//! A key that was created through a fenced handle is lost with that *outer* fence, although its own
//! session lives on. Its holder may still rely on a deadline, or may hang. So the key is treated as
//! if its session were no longer renewed: it stays until the deadline that the session has at that
//! moment, and the backend then releases it. The holder can release it earlier.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use crate::api::call::{BackgroundTask, Notice, PendingResponse, run_after};
use crate::api::retry::pause;
use crate::api::watch::Watcher;
use crate::api::{ReservedKey, SessionHold, SessionRef, Store, check_guards_allowed};
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::time::Instant;
use crate::base::waker_set::{WakerSet, WakerSlot};
use crate::error::{Error, Result};
use crate::mvcc::KeyValue;
use crate::requests::{HoldKind, Lookup, Request, Response};
use crate::state_machine::queue::JobKey;
use crate::state_machine::{CommandResponse, KeyIdentity, Rejection};

/// The maximum number of fences of a handle. Each one costs a lookup for every write.
const MAX_FENCES: usize = 16;

/// The pause after a backend had no room for the request or the watcher that monitors a key.
const MONITOR_PAUSE: Duration = Duration::from_millis(100);

/// Fails if a handle or a command would have too many fences.
pub(super) fn check_fence_count(count: usize) -> Result<()> {
    if count <= MAX_FENCES {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "too many nested guards: {count} (limit {MAX_FENCES}): acquire some of them through a \
         handle that is not fenced"
    )))
}

/// Runs `steps`, and fails as soon as `store` loses a fence.
///
/// The steps may wait for other clients.
pub(crate) async fn run_fenced<T>(
    store: &Store,
    steps: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut steps = pin!(steps);
    let mut fence = store.scope().fence().map(|fence| (fence, fence.lost()));
    poll_fn(|context| {
        if let Some((fence, lost)) = &mut fence
            && Pin::new(lost).poll(context).is_ready()
        {
            return Poll::Ready(Err(fence.lost_error()));
        }
        steps.as_mut().poll(context)
    })
    .await
}

/// A key that a session holds through its lease, such as a lock key. If the key is deleted and
/// created again, the new key does not count.
///
/// The holder can check without I/O whether the key is lost. On a node, the check reads the state
/// of the node. A client keeps a request pending, to which its member responds when the key is
/// gone.
pub(crate) struct Fence {
    /// The handle through which the key was created.
    pub(crate) store: Store,
    pub(crate) session_ref: SessionRef,
    /// The key without the prefix of `store`.
    pub(crate) key: Bytes,
    /// The key (including the prefix of `store`), and the key's create revision and lease.
    pub(super) identity: KeyIdentity,
    /// Whether the key is known to be gone, or will be deleted. Never becomes false again.
    is_removed: AtomicBool,
    state: Mutex<FenceState>,
    /// On a client, the request that completes when the key is gone. `None` on a node, and if the
    /// holder watches the key.
    lookup: Option<Mutex<KeyLookup>>,
    /// Whether the holder watches the key itself, and reports its loss with `mark_removed`.
    is_watched_by_holder: bool,
}

#[derive(Default)]
struct FenceState {
    /// The tasks to wake when `is_removed` becomes true, or when the response to `lookup` arrives.
    /// Most claims of jobs end before a task waits for them, and never need the set.
    removal_wakers: Option<Arc<WakerSet>>,
    /// Keeps the session open while a caller or a promise relies on the key.
    hold: Option<SessionHold>,
    /// The latest deadline that `valid_until` has returned to the holder.
    promised_until: Instant,
    /// Whether the release is scheduled, because the work was dropped or the outer fence is lost.
    is_promise_final: bool,
}

/// The request with which a client waits until its key is gone.
enum KeyLookup {
    /// See [`Fence::unmonitored`].
    NotStarted,
    Pending(PendingResponse),
    /// The member has responded that the key is gone.
    KeyGone,
    /// The request has failed. The client can no longer detect a loss, so the key counts as lost.
    Failed(Error),
}

impl Fence {
    /// Creates a fence for `key`. `store` must already have seen the creation of the key.
    ///
    /// Fails if the handle has too many fences, or if a client has too many pending requests.
    pub(crate) fn new(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        create_revision: Revision,
    ) -> Result<Self> {
        let fence = Self::unmonitored(store, session_ref, key, create_revision)?;
        fence.monitor()?;
        Ok(fence)
    }

    /// Like [`new`](Self::new), but a client sends no request until [`monitor`](Self::monitor) or
    /// [`lost`](Self::lost) is called. Until then, it assumes that the key exists.
    pub(crate) fn unmonitored(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        create_revision: Revision,
    ) -> Result<Self> {
        let fence = Self::watched_by_holder(store, session_ref, key, create_revision)?;
        let lookup = store.needs_key_monitor().then(|| Mutex::new(KeyLookup::NotStarted));
        Ok(Self { lookup, is_watched_by_holder: false, ..fence })
    }

    /// Makes a client ask its member to report the loss of the key, unless it has asked already.
    pub(crate) fn monitor(&self) -> Result<()> {
        let Some(lookup) = &self.lookup else { return Ok(()) };
        if self.is_removed() || !matches!(*lookup.lock(), KeyLookup::NotStarted) {
            return Ok(());
        }
        // Submit without the lock, because that can run wakers.
        let request = Request::lookup(Lookup::AwaitKeyGone(self.identity.clone()));
        let response = self.store.start(request, Duration::MAX)?;
        let mut lookup = lookup.lock();
        if matches!(*lookup, KeyLookup::NotStarted) {
            *lookup = KeyLookup::Pending(response);
        }
        Ok(())
    }

    /// Creates a fence that costs no request and no watcher.
    ///
    /// The holder must call [`mark_removed`](Self::mark_removed) when the key is gone.
    pub(crate) fn watched_by_holder(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        create_revision: Revision,
    ) -> Result<Self> {
        check_fence_count(store.scope().fences().count() + 1)?;
        let identity = KeyIdentity {
            key: store.scope().full_key(key.clone())?,
            create_revision,
            lease: session_ref.lease(),
        };
        Ok(Self {
            store: store.clone(),
            session_ref,
            key,
            identity,
            is_removed: AtomicBool::new(false),
            state: Mutex::default(),
            lookup: None,
            is_watched_by_holder: true,
        })
    }

    /// Records that the key is gone. The caller must hold no lock: see [`WakerSet::wake`].
    pub(crate) fn mark_removed(&self) {
        let mut state = self.state.lock();
        self.is_removed.store(true, Ordering::SeqCst);
        let wakers = state.removal_wakers.take();
        let hold = state.hold.take();
        drop(state);
        if let Some(wakers) = wakers {
            wakers.wake();
        }
        drop(hold);
    }

    /// Records that the outer fence is lost. The caller must hold no lock.
    ///
    /// No stop waits for the guard any more, but the key keeps its session open until its release.
    fn mark_outer_lost(&self) {
        let mut state = self.state.lock();
        self.is_removed.store(true, Ordering::SeqCst);
        state.is_promise_final = true;
        let wakers = state.removal_wakers.take();
        let hold = state.hold.take();
        if hold.is_some() {
            state.hold = Some(SessionHold::of(self.session_ref.clone(), HoldKind::Promise));
        }
        drop(state);
        if let Some(wakers) = wakers {
            wakers.wake();
        }
        drop(hold);
    }

    /// Makes the key keep its session open, because a direct call returns it to its caller.
    ///
    /// Fails if the session has ended, or if the guards of the backend were asked to finish.
    pub(crate) fn hold_for_caller(&self) -> Result<()> {
        self.set_hold(&mut self.state.lock(), HoldKind::Guard);
        // Check after the hold is counted. A concurrent stop or close then either sees the hold, or
        // is seen here.
        check_guards_allowed(&self.store)?;
        if self.session_ref.is_lost() { Err(self.lost_error()) } else { Ok(()) }
    }

    /// Removes and returns the key's hold on its session. The caller keeps the hold while it
    /// releases the key, so that the lease is not revoked before that write.
    pub(crate) fn take_hold(&self) -> Option<SessionHold> {
        self.state.lock().hold.take()
    }

    /// Records that the holder may rely on the key until `deadline`, and returns that time.
    ///
    /// If the release is already scheduled, the result is no later than that release.
    pub(super) fn promise(&self, deadline: Instant) -> Instant {
        if self.outer().is_some_and(|outer| outer.is_removed()) {
            self.mark_outer_lost();
        }
        let mut state = self.state.lock();
        if !state.is_promise_final && !self.session_ref.managed_lease.is_tied {
            state.promised_until = state.promised_until.max(deadline);
            self.set_hold(&mut state, HoldKind::Promise);
        }
        if state.is_promise_final { deadline.min(state.promised_until) } else { deadline }
    }

    /// Gives the key a hold, unless it has one or is removed.
    fn set_hold(&self, state: &mut FenceState, kind: HoldKind) {
        if !self.is_removed() {
            state.hold.get_or_insert_with(|| SessionHold::of(self.session_ref.clone(), kind));
        }
    }

    /// Forgets the deadlines that were promised to the work of a loop, because it has returned.
    pub(crate) fn forget_promise(&self) {
        let mut state = self.state.lock();
        state.promised_until = Instant::default();
        let hold = state.hold.take();
        drop(state);
        drop(hold);
    }

    /// Marks the key as lost, because its work is dropped. A step of that work may still run on
    /// another thread, and rely on a result of `valid_until`.
    ///
    /// If such a deadline is in the future, the session stays open until then, and the caller must
    /// release the key through the returned [`PromisedKey`]. Otherwise the caller releases the key
    /// as usual.
    pub(crate) fn on_work_dropped(&self) -> Option<PromisedKey> {
        // Take a new hold first, so that a concurrent close never finds the key without one.
        let hold = SessionHold::of(self.session_ref.clone(), HoldKind::Promise);
        let mut state = self.state.lock();
        state.is_promise_final = true;
        let until = state.promised_until;
        drop(state);
        self.mark_removed();
        (until > self.store.now()).then_some(PromisedKey { hold, until })
    }

    fn removal_wakers(&self) -> Arc<WakerSet> {
        Arc::clone(self.state.lock().removal_wakers.get_or_insert_default())
    }

    fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::SeqCst)
    }

    /// Returns the fencing token, which is the create revision of the key.
    pub(crate) fn token(&self) -> Revision {
        self.identity.create_revision
    }

    /// Returns whether `kv`, a version of the key, has this fence's create revision and lease.
    pub(crate) fn matches(&self, kv: &KeyValue) -> bool {
        self.identity.matches(kv)
    }

    /// Returns whether the key is lost: it is gone, or its session or an outer fence has ended.
    ///
    /// The session check is exact. The key check uses a member's state, which may be out of date.
    pub(crate) fn is_lost(&self) -> bool {
        if self.is_removed() {
            return true;
        }
        if self.session_ref.is_lost() {
            // This also gives up the hold, so that no stop waits for a lost guard.
            self.mark_removed();
            return true;
        }
        if self.outer().is_some_and(|outer| outer.is_lost()) {
            self.mark_outer_lost();
            return true;
        }
        !self.key_exists()
    }

    /// Returns whether the key exists, as far as this process knows.
    ///
    /// If the key does not exist, records the loss.
    fn key_exists(&self) -> bool {
        if self.store.check_open().is_err() {
            return false;
        }
        let exists = match &self.lookup {
            Some(lookup) => lookup.lock().is_pending(|| self.removal_wakers()),
            None if self.is_watched_by_holder => true,
            None => {
                let Ok(reader) = self.store.reader() else { return false };
                let found = reader.get(&self.identity.key, None);
                found.is_ok_and(|(_, kv)| kv.is_some_and(|kv| self.matches(&kv)))
            }
        };
        if !exists {
            self.mark_removed();
        }
        exists
    }

    /// Returns the time until which the key is certain to exist, unless another client removes it.
    ///
    /// This needs no I/O. After the key is lost, the returned time is never in the future. The
    /// result is a promise: see [`on_work_dropped`](Self::on_work_dropped).
    pub(crate) fn valid_until(&self) -> std::time::Instant {
        let deadline = self.session_ref.managed_lease.deadline();
        let deadline = if self.is_removed() { deadline } else { self.promise(deadline) };
        let own = self.session_ref.valid_until(deadline, || self.is_lost());
        self.outer().map_or(own, |outer| own.min(outer.valid_until()))
    }

    /// Returns the error with which operations fail after the key is lost.
    pub(crate) fn lost_error(&self) -> Error {
        if let Err(error) = self.store.scope().check_fences() {
            return error;
        }

        if let Some((job, _)) = JobKey::parse(&self.key) {
            let id = job.id.escape_ascii();
            let token = self.token();
            return self.session_ref.lost_error(format!(
                "the claim of job \"{id}\" with token {token} has ended: the job is finished or \
                 cancelled, its time limit has passed, or its session has ended"
            ));
        }

        let name = if let Some(reserved) = ReservedKey::parse(&self.key) {
            reserved.name
        } else {
            let last_slash = self.key.iter().rposition(|byte| *byte == b'/');
            self.key.slice(..last_slash.unwrap_or(self.key.len()))
        };
        let name = name.escape_ascii();
        let failure = self.lookup.as_ref().and_then(|lookup| lookup.lock().failure());
        let cause = if self.session_ref.is_lost() {
            "its session has ended: acquire it again".to_owned()
        } else if let Some(failure) = failure {
            format!("its key cannot be watched ({failure}): acquire it again")
        } else {
            format!("its key with token {} is gone: acquire it again", self.token())
        };
        self.session_ref.lost_error(format!("\"{name}\" is no longer held, because {cause}"))
    }

    /// Returns a future that completes when the key may be gone.
    ///
    /// The key must have existed at `revision`.
    pub(crate) fn changed_after(self: &Arc<Self>, revision: Revision) -> Result<FenceChanged> {
        let removal_waker = WakerSlot::new(&self.removal_wakers());
        let watcher = if self.lookup.is_none() && !self.is_watched_by_holder {
            Some(self.store.watch(self.key.clone()).from_revision(revision.next()).start()?)
        } else {
            None
        };
        Ok(FenceChanged {
            fence: Arc::clone(self),
            removal_waker,
            watcher,
            outer_lost: self.outer().map(Self::lost),
        })
    }

    /// Returns a future that completes when the key is lost.
    pub(crate) fn lost(self: &Arc<Self>) -> Notice {
        let fence = Arc::clone(self);
        Notice::new(&self.store, async move {
            let until_lost = async {
                loop {
                    // `is_lost` sees this revision or a newer one, and the wait below covers all
                    // later revisions. So no change is missed.
                    let revision = fence.store.info().revision;
                    if fence.is_lost() {
                        return Ok(());
                    }
                    if fence.monitor().is_err() {
                        pause(&fence.store, MONITOR_PAUSE).await?;
                        continue;
                    }
                    // Ignore an error from the wait, because the next iteration checks the key
                    // again.
                    let _ = fence.changed_after(revision)?.await;
                }
            };
            // An error means that the session has ended or that the key cannot be watched. The key
            // counts as lost in both cases.
            let _ = fence.session_ref.run(until_lost).await;
        })
    }

    /// Lets the backend run `steps` once the key is lost, unless the result is dropped first.
    pub(crate) fn after_loss(
        self: &Arc<Self>,
        steps: impl Future<Output = ()> + Send + 'static,
    ) -> BackgroundTask {
        let fence = Arc::clone(self);
        BackgroundTask::spawn(&self.store, async move {
            loop {
                fence.lost().await;
                // The wait also ends if the key cannot be watched or read. Only a recorded loss is
                // final, and keeps the inner fences from promising later deadlines.
                if fence.is_lost() && fence.is_removed() {
                    return steps.await;
                }
                if pause(&fence.store, MONITOR_PAUSE).await.is_err() {
                    return;
                }
            }
        })
    }

    /// Lets the backend release a key of `session_ref` that was created under this fence.
    ///
    /// `release` runs at the deadline that the session has when this fence is lost. It does not run
    /// if the session ends or the result is dropped first.
    pub(crate) fn release_after_loss(
        self: &Arc<Self>,
        session_ref: SessionRef,
        release: impl FnOnce() + Send + 'static,
    ) -> BackgroundTask {
        self.after_loss(async move {
            let until_deadline = pause(&session_ref.store, session_ref.remaining());
            if session_ref.run(until_deadline).await.is_ok() {
                release();
            }
        })
    }

    /// Returns a handle whose writes commit only while the key is held.
    pub(crate) fn fenced_store(self: &Arc<Self>) -> Store {
        self.store.with_scope(self.store.scope().with_fence(Some(Arc::clone(self))))
    }

    /// Returns the enclosing fence, if the key was created through a handle that was already
    /// fenced.
    pub(crate) fn outer(&self) -> Option<&Arc<Self>> {
        self.store.scope().fence()
    }

    /// Fails if the cluster has rejected a write because of this fence.
    ///
    /// In that case, also records that the key is lost.
    pub(super) fn check_response(&self, response: &Response) -> Result<()> {
        match response {
            Response::Applied(CommandResponse::Rejected(Rejection::FenceLost(token)))
                if *token == self.token() =>
            {
                self.mark_removed();
                Err(self.lost_error())
            }
            _ => Ok(()),
        }
    }
}

/// A key whose work was dropped before the deadline that was promised to it.
#[must_use = "the key must be released at the deadline"]
pub(crate) struct PromisedKey {
    hold: SessionHold,
    until: Instant,
}

impl PromisedKey {
    /// Runs `release` at the deadline. If the backend ends first, the lease is left to expire.
    pub(crate) fn release_at_deadline(self, release: impl FnOnce() + Send + 'static) {
        let Self { hold, until } = self;
        let store = hold.store.clone();
        run_after(&store, until.since(store.now()), move || {
            release();
            drop(hold);
        });
    }
}

impl PartialEq for Fence {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Fence {}

impl fmt::Debug for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fence")
            .field("key", &format_args!("\"{}\"", self.key.escape_ascii()))
            .field("create_revision", &self.identity.create_revision)
            .field("lease", &self.identity.lease)
            // Do not call `self.is_lost()`: it can record a loss and wake tasks, which formatting
            // must not do.
            .field("is_lost", &(self.is_removed() || self.session_ref.is_lost()))
            .finish_non_exhaustive()
    }
}

impl KeyLookup {
    /// Returns whether the request has no response yet. If so, the response will wake `wakers`.
    fn is_pending(&mut self, wakers: impl FnOnce() -> Arc<WakerSet>) -> bool {
        let Self::Pending(response) = self else { return matches!(self, Self::NotStarted) };
        let waker = Waker::from(wakers());
        let Poll::Ready(result) = Pin::new(response).poll(&mut Context::from_waker(&waker)) else {
            return true;
        };
        *self = match result {
            Ok(_) => Self::KeyGone,
            Err(error) => Self::Failed(error),
        };
        false
    }

    fn failure(&self) -> Option<String> {
        match self {
            Self::Failed(error) => Some(error.to_string()),
            Self::NotStarted | Self::Pending(_) | Self::KeyGone => None,
        }
    }
}

/// A future that completes when the key of a [`Fence`] may be gone.
///
/// It does not detect the end of the session. Callers await it inside [`SessionRef::run`], which
/// does.
pub(crate) struct FenceChanged {
    fence: Arc<Fence>,
    removal_waker: WakerSlot,
    /// `None` on a client, and if the holder watches the key.
    watcher: Option<Watcher>,
    /// Completes when the outer fence is lost. `None` if there is no outer fence.
    outer_lost: Option<Notice>,
}

impl Future for FenceChanged {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { fence, removal_waker, watcher, outer_lost } = self.get_mut();
        if let Some(outer_lost) = outer_lost
            && Pin::new(outer_lost).poll(context).is_ready()
        {
            fence.mark_outer_lost();
        }
        // Set the waker first. Otherwise the key could be lost unnoticed after the check.
        removal_waker.set(context.waker());
        match watcher {
            _ if fence.is_removed() => Poll::Ready(Ok(())),
            Some(watcher) => watcher.poll_event(context, &|event| !fence.matches(event.kv())),
            None if fence.key_exists() => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }
}
