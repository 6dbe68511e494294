//! Fences: a fenced handle can write only while a session holds a certain key, such as a lock.
//!
//! A fence is part of the [`Scope`](super::Scope) of a handle, so every derived handle has it.
//! `encode_command` adds it to the restriction of a command, which the state machine checks.
//!
//! A key that was created through a fenced handle is lost with that *outer* fence, although its own
//! session lives on. Its holder may still rely on a deadline, or may hang. So the key is treated as
//! if its session were no longer renewed: it stays until the deadline that the session has at that
//! moment, and the backend then releases it. The holder can release it earlier.

mod life_cycle;

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use self::life_cycle::KeyLife;
pub(crate) use self::life_cycle::{EndCause, KeyDeparture};
use crate::api::call::{BackgroundTask, Notice, PendingResponse};
use crate::api::retry::pause;
use crate::api::watch::Watcher;
use crate::api::{ReservedKey, SessionRef, StopSource, Store};
use crate::base::ids::Revision;
use crate::base::sync::atomic::AtomicBool;
use crate::base::sync::{Mutex, OnceLock};
use crate::base::waker_set::{WakerSet, WakerSlot};
use crate::error::{Error, Result};
use crate::mvcc::KeyValue;
use crate::requests::{HolderId, Response, wait};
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
    life: Mutex<KeyLife>,
    monitor: KeyMonitor,
    /// Empty until a caller or the work of a loop receives the key.
    pub(super) stop: OnceLock<StopSource>,
    /// Whether a stop has ended a loop that was made through the fenced handle.
    pub(super) has_stopped_loop: AtomicBool,
}

/// How this process learns that a key is gone.
enum KeyMonitor {
    /// A node reads its own state.
    LocalState,
    /// A client asks its member.
    Lookup(Mutex<KeyLookup>),
    /// The holder watches the key itself, and calls [`Fence::mark_gone`].
    Holder,
}

/// The request with which a client waits until its key is gone.
enum KeyLookup {
    /// See [`Fence::unmonitored`].
    NotStarted,
    Pending(PendingResponse<()>),
    /// The member has responded that the key is gone, or the request has failed.
    Ended(EndCause),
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
        let monitor = if store.needs_key_monitor() {
            KeyMonitor::Lookup(Mutex::new(KeyLookup::NotStarted))
        } else {
            KeyMonitor::LocalState
        };
        Ok(Self { monitor, ..fence })
    }

    /// Makes a client ask its member to report the loss of the key, unless it has asked already.
    pub(crate) fn monitor(&self) -> Result<()> {
        let KeyMonitor::Lookup(lookup) = &self.monitor else { return Ok(()) };
        if self.has_ended() || !matches!(*lookup.lock(), KeyLookup::NotStarted) {
            return Ok(());
        }
        // Submit without the lock, because that can run wakers.
        let request = wait::KeyGone { key: self.identity.clone() };
        let response = self.store.start(request, Duration::MAX)?;
        let mut lookup = lookup.lock();
        if matches!(*lookup, KeyLookup::NotStarted) {
            *lookup = KeyLookup::Pending(response);
        }
        Ok(())
    }

    /// Creates a fence that costs no request and no watcher.
    ///
    /// The holder must call [`mark_gone`](Self::mark_gone) when the key is gone.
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
            life: Mutex::default(),
            monitor: KeyMonitor::Holder,
            stop: OnceLock::new(),
            has_stopped_loop: AtomicBool::new(false),
        })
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
        if self.has_ended() {
            return true;
        }
        if self.session_ref.is_lost() {
            // This also gives up the hold, so that no stop waits for a lost guard.
            self.mark_lost(EndCause::SessionEnded);
            return true;
        }
        if self.outer().is_some_and(|outer| outer.is_lost()) {
            self.mark_lost(EndCause::OuterLost);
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
        let loss = match &self.monitor {
            KeyMonitor::Lookup(lookup) => lookup.lock().loss(|| self.end_wakers()),
            KeyMonitor::Holder => None,
            KeyMonitor::LocalState => {
                let Ok(reader) = self.store.reader() else { return false };
                let found = reader.get(&self.identity.key, None);
                let exists = found.is_ok_and(|(_, kv)| kv.is_some_and(|kv| self.matches(&kv)));
                (!exists).then(|| self.cause_of_absence())
            }
        };
        let Some(cause) = loss else { return true };
        self.mark_lost(cause);
        false
    }

    /// Returns the time until which the key is certain to exist, unless another client removes it.
    ///
    /// This needs no I/O. After the key is lost, the returned time is never in the future. The
    /// result is a promise: see [`on_work_dropped`](Self::on_work_dropped).
    pub(crate) fn valid_until(&self) -> std::time::Instant {
        let deadline = self.session_ref.managed_lease.deadline();
        let deadline = if self.has_ended() { deadline } else { self.promise(deadline) };
        let own = self.session_ref.valid_until(deadline, || self.is_lost());
        self.outer().map_or(own, |outer| own.min(outer.valid_until()))
    }

    /// Returns the error with which operations fail after the key is lost.
    pub(crate) fn lost_error(&self) -> Error {
        if let Err(error) = self.store.scope().check_fences() {
            return error;
        }

        let job = JobKey::parse(&self.key);
        let token = self.token();
        let session_end = self.session_ref.is_lost().then_some(EndCause::SessionEnded);
        let cause = match self.end_cause().or(session_end) {
            Some(EndCause::Released | EndCause::Resigned | EndCause::Abandoned) => {
                "this process has given it up".into()
            }
            Some(EndCause::WorkDropped) => "its work was dropped".into(),
            Some(EndCause::KeyGone) if job.is_some() => {
                "the job is finished or cancelled, or its time limit has passed".into()
            }
            Some(EndCause::KeyGone) => format!("its key with token {token} is gone"),
            Some(EndCause::SessionEnded) => "its session has ended".into(),
            Some(EndCause::OuterLost) => "an outer guard is lost".into(),
            Some(EndCause::Unwatched(error)) => format!("its key cannot be watched ({error})"),
            None => "its key cannot be read".into(),
        };

        if let Some((job, _)) = job {
            let id = job.id.escape_ascii();
            let text = format!("the claim of job \"{id}\" with token {token} has ended: {cause}");
            return self.session_ref.lost_error(text);
        }
        let name = if let Some(reserved) = ReservedKey::parse(&self.key) {
            reserved.name
        } else {
            let last_slash = self.key.iter().rposition(|byte| *byte == b'/');
            self.key.slice(..last_slash.unwrap_or(self.key.len()))
        };
        let name = name.escape_ascii();
        let text = format!("\"{name}\" is no longer held, because {cause}: acquire it again");
        self.session_ref.lost_error(text)
    }

    /// Returns a future that completes when the key may be gone.
    ///
    /// The key must have existed at `revision`.
    pub(crate) fn changed_after(self: &Arc<Self>, revision: Revision) -> Result<FenceChanged> {
        let end_waker = WakerSlot::new(&self.end_wakers());
        let watcher = if matches!(self.monitor, KeyMonitor::LocalState) {
            Some(self.store.watch(self.key.clone()).from_revision(revision.next()).start()?)
        } else {
            None
        };
        Ok(FenceChanged {
            fence: Arc::clone(self),
            end_waker,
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
                if fence.is_lost() && fence.has_ended() {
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

    /// Returns a handle without fences, for the requests with which the holder gives up the key.
    pub(crate) fn holder_store(&self) -> Store {
        self.store.for_holder(self.holder_id())
    }

    pub(super) fn holder_id(&self) -> HolderId {
        HolderId::Guard(self.token())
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
                self.mark_gone();
                Err(self.lost_error())
            }
            _ => Ok(()),
        }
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
            .field("is_lost", &(self.has_ended() || self.session_ref.is_lost()))
            .finish_non_exhaustive()
    }
}

impl KeyLookup {
    /// Returns why the key is lost. If the request has no response yet, that will wake `wakers`.
    fn loss(&mut self, wakers: impl FnOnce() -> Arc<WakerSet>) -> Option<EndCause> {
        if let Self::Pending(response) = self {
            let waker = Waker::from(wakers());
            match Pin::new(response).poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(Ok(())) => *self = Self::Ended(EndCause::KeyGone),
                Poll::Ready(Err(error)) => *self = Self::Ended(EndCause::Unwatched(error)),
                Poll::Pending => {}
            }
        }
        match self {
            Self::Ended(cause) => Some(cause.clone()),
            Self::NotStarted | Self::Pending(_) => None,
        }
    }
}

/// A future that completes when the key of a [`Fence`] may be gone.
///
/// It does not detect the end of the session. Callers await it inside [`SessionRef::run`], which
/// does.
pub(crate) struct FenceChanged {
    fence: Arc<Fence>,
    end_waker: WakerSlot,
    /// `None` on a client, and if the holder watches the key.
    watcher: Option<Watcher>,
    /// Completes when the outer fence is lost. `None` if there is no outer fence.
    outer_lost: Option<Notice>,
}

impl Future for FenceChanged {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { fence, end_waker, watcher, outer_lost } = self.get_mut();
        if let Some(outer_lost) = outer_lost
            && Pin::new(outer_lost).poll(context).is_ready()
        {
            fence.mark_lost(EndCause::OuterLost);
        }
        // Set the waker first. Otherwise the key could be lost unnoticed after the check.
        end_waker.set(context.waker());
        match watcher {
            _ if fence.has_ended() => Poll::Ready(Ok(())),
            Some(watcher) => watcher.poll_event(context, &|event| !fence.matches(event.kv())),
            None if fence.key_exists() => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }
}
