//! The loop that calls a function for each record of a cache, and again after each change.
//!
//! A controller keeps all its state in memory, and writes nothing itself. It needs no durable
//! queue, because a new controller begins with all keys.
//!
//! | file | content |
//! |---|---|
//! | `object.rs` | the argument of the function |
//! | `queue.rs` | which keys are running, due or waiting |
//! | `run.rs` | the loop, which takes keys from the caches and from that queue |

mod object;
mod queue;
mod run;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;

pub use self::object::Object;
use self::queue::Backoff;
use crate::api::call::{PollMonitor, polled_after_completion};
use crate::api::{Cache, Codec, IntoBytes, KeyRange, KeyValue, Store, TypedCache};
use crate::base::sync::Mutex;
use crate::coordination::role::{EndOnDrop, RoleControl, RoleHandle};
use crate::error::{Error, Result};

/// The kind of a controller in the log, in alarms and in metrics.
const KIND: &str = "controller";

/// The default of [`Controller::concurrency`]. Concurrent writes share their syncs.
const DEFAULT_CONCURRENCY: usize = 16;

const DEFAULT_BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(100), max: Duration::from_secs(60) };

/// A future that calls a function for each record of a cache, and again after each change.
///
/// Created by [`TypedCache::reconcile`]. Set its options, then await it or call
/// [`wait`](Self::wait). Options have no effect after the first poll.
///
/// The controller first lets its caches [catch up](Cache::catch_up), and then calls the function
/// for each key. It calls the function again after the key has changed or was deleted, after a
/// failure, [after a delay](Object::again_after), and after a change that [wakes](Self::watches)
/// the key.
///
/// - Calls for one key never overlap. All changes during a call cause one further call, which
///   waits for the [backoff](Self::backoff) if the call has failed.
/// - The function always receives the last state of a key, also after a compaction. It may not
///   receive the states before that.
/// - A key that was deleted before the controller started causes no call, unless it is woken. A
///   key that is created and deleted again can also go unnoticed, if the controller lags by a
///   compaction or by more than 4 MiB of such keys.
/// - The function's own writes are changes too. So it must write only if something is wrong, as
///   [`update`](crate::typed::TypedStore::update) does. A function that succeeds, and writes a
///   counter or the time in each call, never rests.
/// - The cache of a [client](crate::client) lags by a round trip, so a call may not see the write
///   of the previous call yet. Another call follows when that write arrives.
///
/// The controller itself writes nothing to the log. It has an entry in memory for each key that has
/// changed, has failed or waits.
///
/// With a fenced handle, the controller [stops with its work](crate::role::RoleLoop#nested-loops):
/// it starts no further call, and returns `Ok` when the running calls have ended. If the fence is
/// lost, it drops them.
///
/// # Errors
///
/// The [errors that end loops](crate::role#errors). An error or a panic of the function affects
/// only its key, and so does a value that cannot be decoded. The controller logs the failure, and
/// tries the key again after a [backoff](Self::backoff), which a later change ends. Three failures
/// within five minutes are an [alarm](crate::alarm::AlarmKind::RoleFailing).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let sizes = store.scoped("sizes/").typed::<u32>();
/// sizes.put("web", 700).await?;
/// let cache = sizes.cache(..).await?;
///
/// let (stop, mut stopped) = tokio::sync::mpsc::unbounded_channel();
/// let lead = store.election("limiter").lead("host-1", async |leader| {
///     let limit = cache.reconcile(leader.store(), async |size| {
///         match size.value() {
///             Some(101..) => drop(size.store().update(size.key(), |size| *size = 100).await?),
///             // This is the call for the write above. A service would keep running.
///             _ => stop.send(())?,
///         }
///         anyhow::Ok(())
///     });
///     limit.await
/// });
/// lead.until(stopped.recv()).await?;
/// assert_eq!(sizes.get("web").await?.unwrap().value, 100);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
#[doc(alias("Reconciler", "workqueue"))]
pub struct Controller<F> {
    store: Store,
    control: Arc<RoleControl>,
    /// They are shared with `steps`, because the caller sets them after that future is created.
    options: Arc<Mutex<ControllerOptions>>,
    /// `None` after the controller has completed.
    steps: Option<Pin<Box<F>>>,
}

struct ControllerOptions {
    concurrency: usize,
    backoff: Backoff,
    watched: Vec<(Cache, KeysToWake)>,
}

/// Returns the keys that a version of a watched key wakes.
type KeysToWake = Box<dyn FnMut(&KeyValue) -> Result<Vec<Bytes>> + Send>;

impl Default for ControllerOptions {
    fn default() -> Self {
        Self { concurrency: DEFAULT_CONCURRENCY, backoff: DEFAULT_BACKOFF, watched: Vec::new() }
    }
}

impl ControllerOptions {
    fn check(&self) -> Result<()> {
        if self.concurrency == 0 {
            return Err(Error::invalid("the concurrency of a controller is 0 (minimum 1)"));
        }
        let Backoff { first, max } = self.backoff;
        if first.is_zero() || first > max {
            return Err(Error::invalid(format!(
                "the first backoff of a controller is {first:?}: it must be above zero, and at \
                 most the maximum of {max:?}"
            )));
        }
        Ok(())
    }
}

impl<T, C: Codec<T>> TypedCache<T, C> {
    /// Calls `work` for each record, and again after each change: see [`Controller`].
    ///
    /// Pass the store of a leadership or a guard as `holder`. The [handle](Object::store) that the
    /// work receives then has its fence, and the controller stops with its role. With a handle that
    /// has no fence, the controller runs until it is dropped or [stopped](RoleHandle::stop).
    ///
    /// Create the cache outside the work of `lead`. Every replica then keeps its cache current, so
    /// a new leader starts immediately.
    ///
    /// The work is an async closure, like [that of a role](crate::role::RoleLoop#the-work). The
    /// controller fails with [`is_invalid`](Error::is_invalid) if `holder` belongs to another node
    /// or client than the cache.
    pub fn reconcile<W, E>(
        &self,
        holder: &Store,
        work: W,
    ) -> Controller<impl Future<Output = Result<()>> + use<T, C, W, E>>
    where
        W: AsyncFnOnce(Object<T, C>) -> Result<(), E> + Clone,
        E: fmt::Display,
    {
        let store = self.store().store();
        let range = self.key_range();
        let name = if *range == KeyRange::all() { b"*" } else { range.start() };
        let record = store.role_record(KIND, name, range.start());
        let polls = PollMonitor::new(store, KIND, name, range.start());
        let label = format!("{KIND} {}", record.name);
        let control = Arc::new(RoleControl::new(holder, label, polls));

        let options = Arc::<Mutex<ControllerOptions>>::default();
        let setup = run::Setup {
            running: EndOnDrop(Arc::clone(&control)),
            record,
            options: Arc::clone(&options),
            cache: Cache::clone(self),
        };
        let records = store.with_fences_of(holder).map(|fenced| self.store().with_store(fenced));
        let steps = Some(Box::pin(run::run(setup, records, work)));
        Controller { store: holder.clone(), control, options, steps }
    }
}

impl<F: Future<Output = Result<()>>> Controller<F> {
    /// Sets how many calls run concurrently, for different keys. The default is 16, the minimum 1.
    ///
    /// All calls share the task of the controller.
    pub fn concurrency(self, calls: usize) -> Self {
        self.options.lock().concurrency = calls;
        self
    }

    /// Sets the delay before a key is tried again after a failure.
    ///
    /// The delay starts at `first`, and doubles with each further failure of that key up to `max`.
    /// The defaults are 100 ms and one minute. `first` must be above zero, and at most `max`.
    ///
    /// A change of the key ends the delay, unless it arrives during the failed call or within
    /// `first` after it. So a function can record its failure in the key.
    pub fn backoff(self, first: Duration, max: Duration) -> Self {
        self.options.lock().backoff = Backoff { first, max };
        self
    }

    /// Wakes keys of the controller when a key of the cache `other` changes.
    ///
    /// `keys_to_wake` receives each key of `other` at the start, and then the versions before and
    /// after each change. The controller calls its function for the keys that it returns, even if
    /// they do not exist, and ignores keys outside its range. An [index](TypedCache::index) often
    /// finds these keys.
    ///
    /// The controller wakes all its keys instead if `keys_to_wake` fails or panics, or if more than
    /// 4 MiB of the versions in `other` have been replaced before it could look at them.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// // Deletes a status when its object is gone, even if no controller ran at that time.
    /// let objects = store.scoped("objects/").typed::<String>().cache(..).await?;
    /// let statuses = store.scoped("statuses/");
    /// let clean_up = objects.reconcile(&store, async |object| {
    ///     if object.value().is_none() {
    ///         statuses.delete(object.key()).await?;
    ///     }
    ///     anyhow::Ok(())
    /// });
    /// clean_up.watches(&statuses.cache(..).await?, |status| Ok([status.key().to_vec()])).await
    /// # }
    /// ```
    #[doc(alias = "owns")]
    pub fn watches<I: IntoIterator<Item: IntoBytes>>(
        self,
        other: &Cache,
        mut keys_to_wake: impl FnMut(&KeyValue) -> Result<I> + Send + 'static,
    ) -> Self {
        let keys_to_wake: KeysToWake = Box::new(move |kv| {
            Ok(keys_to_wake(kv)?.into_iter().map(IntoBytes::into_bytes).collect())
        });
        self.options.lock().watched.push((other.clone(), keys_to_wake));
        self
    }

    /// Returns a handle with which other tasks see the errors of the controller, or stop it.
    ///
    /// A controller has no role of its own. So its status never shows a role as held, and it cannot
    /// resign. After a stop, it waits for the running calls without a limit.
    pub fn handle(&self) -> RoleHandle {
        RoleHandle::new(Arc::clone(&self.control))
    }

    /// Runs the controller on this thread, and blocks until it ends.
    ///
    /// Do not use this on a thread of an async runtime: await the controller there.
    ///
    /// # Errors
    ///
    /// The errors that are listed in the documentation of this type.
    pub fn wait(mut self) -> Result<()> {
        self.store.clone().block_until_done(Pin::new(&mut self))
    }
}

impl<F: Future<Output = Result<()>>> Future for Controller<F> {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { control, steps: Some(steps), .. } = &mut *self else {
            return Poll::Ready(Err(polled_after_completion()));
        };
        let result = ready!(control.polls.poll(context, |context| steps.as_mut().poll(context)));
        self.steps = None;
        Poll::Ready(result)
    }
}

impl<F> fmt::Debug for Controller<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.control.monitor.label;
        f.debug_struct("Controller").field("name", name).finish_non_exhaustive()
    }
}
