//! Running work while a candidate leads.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;

use super::{Election, Leadership, WorkError};
use crate::api::call::wait_for_timer;
use crate::api::{IntoBytes, Store};
use crate::error::{Error, ErrorKind, Result};
use crate::time::Instant;

/// The pause between campaigns, so that immediate errors cause no busy loop.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(100);

/// The minimum time between two log events about the same kind of error.
const LOG_PAUSE: Duration = Duration::from_secs(60);

impl Election {
    /// Runs `work` whenever this candidate leads, until `work` ends by itself.
    ///
    /// This opens a [session](crate::Store::session) with the given TTL, campaigns with `value`,
    /// and then [runs](Leadership::run) `work`. If the leadership is lost, the future of `work` is
    /// dropped, and everything starts again with a new session. This continues for as long as the
    /// node runs, even if the cluster has no majority for hours.
    ///
    /// When `work` returns, the candidate resigns, and `lead` returns the result. The error type is
    /// the caller's own, such as `anyhow::Error`: see [`WorkError`]. However, a
    /// [transient](Error::is_transient) error of this crate counts as a loss. Requests in `work`
    /// can therefore simply use `?`. To end `lead` with such an error, return it inside `Ok`. The
    /// node logs these errors at the level `warn`, each kind at most once a minute.
    ///
    /// The compiler cannot infer the error type from `?` alone. Name it once: end the closure with
    /// `anyhow::Ok(())`, or write `async |leadership| -> anyhow::Result<()> { .. }`.
    ///
    /// `work` must be able to continue what an earlier leader has begun. Write shared data through
    /// [`store`](crate::lock::LockGuard::store). The closure can change what it has captured, and
    /// these changes last from one leadership to the next.
    ///
    /// To stop, drop the future. The candidate then resigns or withdraws in the background.
    ///
    /// # Errors
    ///
    /// - [`is_closed`](Error::is_closed) or [`is_halted`](Error::is_halted) when the node ends
    /// - [`is_invalid`](Error::is_invalid) if the name of the election is empty, the TTL is too
    ///   long or `value` is too large
    /// - [`is_overloaded`](Error::is_overloaded) if the node has too many pending timers
    /// - [`is_lost`](Error::is_lost) if the election was created through the store of a guard that
    ///   is lost
    /// - any other error of `work`
    ///
    /// ```no_run
    /// # async fn example(
    /// #     store: quorate::Store, mut files: tokio::sync::mpsc::Receiver<String>,
    /// #     stop: tokio::sync::oneshot::Receiver<()>,
    /// # ) -> anyhow::Result<()> {
    /// use std::time::Duration;
    ///
    /// let mut imported = 0;
    /// tokio::select! {
    ///     ended = store.election("import").lead(Duration::from_secs(10), "node 3", async |lead| {
    ///         while let Some(path) = files.recv().await {
    ///             lead.store().put(&path, std::fs::read(&path)?).await?;
    ///             imported += 1;
    ///         }
    ///         anyhow::Ok(())
    ///     }) => ended?,
    ///     _ = stop => {}
    /// }
    /// println!("{imported} files imported");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # In a spawned task
    ///
    /// If the future must be `Send`, write `async move`, and let the closure own what it captures.
    /// The compiler cannot prove `Send` for a closure that holds a reference, and reports that an
    /// implementation "is not general enough". [`Store`](crate::Store) and the other handles are
    /// cheap to clone, and the leadership has its [`store`](crate::lock::LockGuard::store). If the
    /// closure needs references, use [`lead_cloned`](Self::lead_cloned).
    ///
    /// ```no_run
    /// # fn example(store: quorate::Store, mut keys: tokio::sync::mpsc::Receiver<String>) {
    /// use std::time::Duration;
    ///
    /// tokio::spawn(store.election("audit").lead(Duration::from_secs(10), "a", async move |lead| {
    ///     while let Some(key) = keys.recv().await {
    ///         println!("{:?}", lead.store().get(key).await?.kv);
    ///     }
    ///     anyhow::Ok(())
    /// }));
    /// # }
    /// ```
    pub fn lead<T, E, K, V, F>(
        &self,
        ttl: Duration,
        value: V,
        mut work: F,
    ) -> impl Future<Output = Result<T, E>> + use<T, E, K, V, F>
    where
        E: WorkError<K>,
        V: IntoBytes,
        F: AsyncFnMut(&Leadership) -> Result<T, E>,
    {
        let mut candidate = Candidate::new(self, ttl, value);
        async move {
            loop {
                if let Some(result) = candidate.lead_once(&mut work).await.transpose() {
                    return result;
                }
            }
        }
    }

    /// Like [`lead`](Self::lead), but runs a clone of `work` in each leadership.
    ///
    /// Use this in a spawned task if the closure must hold shared references, such as `&self`.
    ///
    /// # Errors
    ///
    /// The errors of [`lead`](Self::lead).
    pub fn lead_cloned<T, E, K, V, F>(
        &self,
        ttl: Duration,
        value: V,
        work: F,
    ) -> impl Future<Output = Result<T, E>> + use<T, E, K, V, F>
    where
        E: WorkError<K>,
        V: IntoBytes,
        F: AsyncFnOnce(&Leadership) -> Result<T, E> + Clone,
    {
        let mut candidate = Candidate::new(self, ttl, value);
        async move {
            loop {
                if let Some(result) = candidate.lead_once(work.clone()).await.transpose() {
                    return result;
                }
            }
        }
    }

    /// Like [`lead`](Self::lead), but blocks and runs `work` on this thread.
    ///
    /// A thread cannot be stopped from outside. So `work` must check
    /// [`is_lost`](crate::lock::LockGuard::is_lost) before each step.
    ///
    /// # Errors
    ///
    /// The errors of [`lead`](Self::lead).
    ///
    /// ```no_run
    /// # fn example(store: quorate::Store) -> quorate::Result<()> {
    /// use std::time::Duration;
    ///
    /// let cron = store.election("cron");
    /// cron.lead_blocking(Duration::from_secs(10), "node 3", |leadership| {
    ///     while !leadership.is_lost() {
    ///         leadership.store().put("last-job", "backup").wait()?;
    ///     }
    ///     Ok(())
    /// })
    /// # }
    /// ```
    pub fn lead_blocking<T, E: WorkError<K>, K>(
        &self,
        ttl: Duration,
        value: impl IntoBytes,
        mut work: impl FnMut(&Leadership) -> Result<T, E>,
    ) -> Result<T, E> {
        let lead = async |leadership: &Leadership| work(leadership);
        run_blocking(&self.store, self.lead(ttl, value, lead))
    }
}

/// A candidate that campaigns again after every loss.
struct Candidate {
    election: Election,
    ttl: Duration,
    value: Bytes,
    /// The kind and the time of the last error that was logged.
    logged: Option<(ErrorKind, Instant)>,
}

impl Candidate {
    fn new(election: &Election, ttl: Duration, value: impl IntoBytes) -> Self {
        Self { election: election.clone(), ttl, value: value.into_bytes(), logged: None }
    }

    /// Campaigns and runs `work`. After a transient error, pauses and returns `None`.
    async fn lead_once<T, E: WorkError<K>, K>(
        &mut self,
        work: impl AsyncFnOnce(&Leadership) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let result = async {
            let session = self.election.store.session(self.ttl).await?;
            let leadership = self.election.campaign(&session, self.value.clone()).await?;
            leadership.run(work).await
        };
        match result.await {
            Ok(Ok(value)) => return Ok(Some(value)),
            Ok(Err(failure)) => match failure.store_error().filter(|error| error.is_transient()) {
                Some(error) => self.log_error(error),
                None => return Err(failure),
            },
            Err(error) if error.is_transient() => self.log_error(&error),
            Err(error) => return Err(error.into()),
        }
        // No campaign through a handle with a lost fence can succeed.
        self.election.store.scope().check_fences()?;
        wait_for_timer(&self.election.store, CAMPAIGN_PAUSE).await?;
        Ok(None)
    }

    fn log_error(&mut self, error: &Error) {
        let now = self.election.store.now();
        if self.logged.is_none_or(|(kind, at)| kind != error.kind() || now.since(at) >= LOG_PAUSE) {
            self.logged = Some((error.kind(), now));
            let election = self.election.name.escape_ascii();
            tracing::warn!(%election, %error, "an election continues after an error");
        }
    }
}

/// Blocks the thread until `steps` complete.
fn run_blocking<T, E: From<Error>>(
    store: &Store,
    steps: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut steps = pin!(steps);
    store
        .block_on(None, |context| steps.as_mut().poll(context))
        .unwrap_or_else(|| Err(store.shutdown_error().into()))
}

impl Leadership {
    /// Runs `work` while this candidate leads, then resigns.
    ///
    /// To campaign again after a loss, use [`Election::lead`] instead.
    ///
    /// If the leadership is lost, the future of `work` is dropped and `run` returns immediately.
    /// Any remaining key is deleted in the background. If the leader is
    /// [outranked](Self::outranked), the future of `work` is dropped as well, and the leader
    /// resigns.
    ///
    /// A future can only be dropped at an `await`, so the code up to the next `await` still runs,
    /// even if another candidate leads by then. Therefore write shared data through
    /// [`store`](crate::lock::LockGuard::store).
    ///
    /// If the future of `run` is dropped, the leader resigns in the background.
    ///
    /// # Errors
    ///
    /// [`is_lost`](crate::Error::is_lost) if the future of `work` was dropped, or if the leadership
    /// was lost by the time `work` completed. The result of `work` is then discarded, even if it is
    /// an error that the loss caused.
    ///
    /// If the leadership was lost because the node has ended, the error is
    /// [`is_closed`](crate::Error::is_closed) or [`is_halted`](crate::Error::is_halted) instead.
    ///
    /// ```no_run
    /// # async fn example(leadership: quorate::election::Leadership) -> quorate::Result<()> {
    /// let done = leadership
    ///     .run(async |lead| lead.store().put("last-job", "backup").await)
    ///     .await?;
    /// println!("written at revision {}", done?.header.revision);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<T>(self, work: impl AsyncFnOnce(&Self) -> T) -> Result<T> {
        let output = {
            let (mut work, mut over) = (pin!(work(&self)), pin!(self.outranked()));
            poll_fn(|context| {
                // Check before polling the work, which must not continue after a known loss.
                if over.as_mut().poll(context).is_ready() {
                    return Poll::Ready(None);
                }
                work.as_mut().poll(context).map(Some)
            })
            .await
        };
        let (lost, error) = (self.is_lost(), self.guard.entry().lost_error());
        if !lost {
            // If this fails, the node deletes the key in the background.
            drop(self.resign().await);
        }
        output.filter(|_| !lost).ok_or(error)
    }

    /// Like [`run`](Self::run), but blocks and runs `work` on this thread.
    ///
    /// A thread cannot be stopped from outside. So `work` must check
    /// [`is_lost`](crate::lock::LockGuard::is_lost) before each step. If candidates have
    /// priorities, it should also check [`outranked`](Self::outranked) from time to time.
    ///
    /// # Errors
    ///
    /// [`is_lost`](crate::Error::is_lost) if the leadership was lost before `work` ended. Another
    /// leader may then have done the same work, except for writes in transactions of this one.
    pub fn run_blocking<T>(self, work: impl FnOnce(&Self) -> T) -> Result<T> {
        let store = self.queue.store.clone();
        run_blocking(&store, self.run(async |lead: &Self| work(lead)))
    }
}
