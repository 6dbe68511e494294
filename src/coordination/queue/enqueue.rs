//! Adding a job to a queue.

use std::borrow::Borrow;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::metadata::{self, JobMetadata};
use super::{Queue, millis, short_millis, ttl_millis};
use crate::api::call::{Method, MethodCall, Steps, SubmitContext, Submitted, impl_call};
use crate::api::txn::check_handle;
use crate::api::{EnqueueResponse, IntoBytes, Op, Store, Transaction};
use crate::base::schedule::JobTemplate;
use crate::base::wall_clock::wall_time;
use crate::error::{Error, Result};
use crate::requests::command;
use crate::state_machine::queue::{
    JobChange, JobCommand, KeyCondition, KeyTerms, NewJob, SCHEDULED_PREFIX,
};
use crate::state_machine::reserved::ReservedKey;
use crate::state_machine::txn::OpCommand;

const DEFAULT_ID_WINDOW: Duration = Duration::from_secs(300);

impl Queue {
    /// Adds a job: see [`Enqueue`].
    pub fn enqueue(&self, value: impl IntoBytes) -> Enqueue {
        self.enqueue_encoded(Ok(value.into_bytes()))
    }
}

impl<T> Queue<T> {
    /// Adds a job with a typed value, which is owned or borrowed: see [`Enqueue`].
    pub fn enqueue(&self, value: impl Borrow<T>) -> Enqueue {
        self.enqueue_encoded((self.encode)(value.borrow()))
    }
}

impl<T: ?Sized> Queue<T> {
    fn enqueue_encoded(&self, value: Result<Bytes>) -> Enqueue {
        let method = EnqueueMethod {
            queue: self.directory(),
            value,
            id: None,
            id_window: DEFAULT_ID_WINDOW,
            ordering_key: None,
            coalesces: false,
            schedule_terms: None,
            is_scheduled: false,
            outcome_ttl: None,
            metadata: JobMetadata::new(),
            job: NewJob::default(),
        };
        Enqueue { call: MethodCall::new(&self.store, method) }
    }
}

/// A request that adds a job to a queue, created by [`Queue::enqueue`].
///
/// The request is a single write. When it completes, a majority of the voters has the job on disk.
/// If it is dropped after it was polled, the job may still be added, once.
///
/// It can also be an operation of a transaction, so that the job is added together with other
/// changes. The jobs of one transaction keep their order.
///
/// # Errors
///
/// - [`Overloaded`](crate::ErrorKind::Overloaded) if the queue has its [`max_len`](Self::max_len)
/// - [`is_invalid`](Error::is_invalid) if the value cannot be encoded, or an option is out of range
/// - the errors of [`Put`](crate::kv::Put)
///
/// After an error whose outcome is [`Unknown`](crate::WriteOutcome::Unknown), the job may have been
/// added. With an [`id`](Self::id), it is safe to repeat the request.
///
/// At the quota, the request fails with `NoSpace` even if the job is a duplicate or would replace a
/// waiting job. So that error does not prove that the job is missing from the queue.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let jobs = store.queue("mail");
/// let job = jobs.enqueue("ada@example.com").await?;
/// jobs.cancel(job.id).await?;
///
/// let welcome = jobs.enqueue("grace@example.com").id("welcome/18");
/// store.txn().then((store.put("users/18", "Grace"), welcome)).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Jobs from a SQL transaction
///
/// An enqueue cannot join a transaction of another database. Insert a row into an *outbox* table in
/// that transaction instead, and let a relay turn the rows into jobs. The relay stores its
/// *cursor*, the id of the last relayed row, in the same write as the jobs. So each row becomes
/// exactly one job, even with crashes and several relays:
///
/// ```no_run
/// // Runs `SELECT id, payload FROM outbox WHERE id > $1 ORDER BY id LIMIT 100`.
/// async fn rows_after(id: u64) -> anyhow::Result<Vec<(u64, String)>> {
///     Ok(Vec::new())
/// }
///
/// // Relays the next rows. Call this in a loop.
/// async fn relay(store: &quorate::Store) -> anyhow::Result<()> {
///     let (cursor, version) = match store.get("outbox-cursor").await?.kv {
///         Some(kv) => (kv.value_str()?.parse()?, kv.version()),
///         None => (0, 0),
///     };
///     let rows = rows_after(cursor).await?;
///     let Some((last, _)) = rows.last() else { return Ok(()) };
///
///     let is_unchanged = quorate::Compare::version("outbox-cursor").equals(version);
///     let advance = store.put("outbox-cursor", last.to_string());
///     let mut txn = store.txn().when(is_unchanged).then(advance);
///     for (_, payload) in rows {
///         txn = txn.then(store.queue("mail").enqueue(payload));
///     }
///     // If another relay was faster, this changes nothing.
///     txn.await?;
///     Ok(())
/// }
/// ```
///
/// **The row ids must rise in commit order**, or the cursor skips a row that commits late. A SQL
/// sequence does not guarantee that order, so take each id from a counter row that the same
/// transaction updates. You can delete the rows up to the stored cursor.
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Enqueue {
    call: MethodCall<EnqueueMethod>,
}

impl_call!(Enqueue -> EnqueueResponse);

#[derive(Debug)]
struct EnqueueMethod {
    /// The directory of the queue, with the prefix of the scope.
    queue: Result<Bytes>,
    /// The encoded value.
    value: Result<Bytes>,
    id: Option<Bytes>,
    id_window: Duration,
    ordering_key: Option<Bytes>,
    coalesces: bool,
    /// The ordering key of a schedule's run. Only such a job can coalesce and have an id.
    schedule_terms: Option<Box<KeyTerms>>,
    /// Whether the job is a run of a schedule.
    is_scheduled: bool,
    outcome_ttl: Option<Duration>,
    metadata: JobMetadata,
    /// The priority, the delay, the start time and the maximum length. `command` fills in the other
    /// fields.
    job: NewJob,
}

impl Enqueue {
    /// Sets the id of the job, which makes the request idempotent.
    ///
    /// If the queue has a job with this id, or had one within its [`id_window`](Self::id_window),
    /// the request changes nothing and reports a [duplicate](crate::queue::EnqueueStatus).
    /// A dead job keeps its id until it is deleted.
    ///
    /// An id stands for one piece of work. To run work again after each change of an object, use
    /// [`coalesce`](Self::coalesce): with an id, the later changes would be dropped as duplicates.
    ///
    /// An id has 1 to 256 bytes, and does not begin with "~" or "schedule/". By default the cluster
    /// generates an id, which is never used again.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.call.method_mut().id = Some(id.into().into());
        self
    }

    /// Sets how long the [`id`](Self::id) stays in use after the job is done.
    ///
    /// The default is 5 minutes, and the maximum 49 days. The ids count towards the quota.
    pub fn id_window(mut self, window: Duration) -> Self {
        self.call.method_mut().id_window = window;
        self
    }

    /// Prevents workers from claiming the job before `delay` has passed.
    ///
    /// The cluster measures the delay, and counts no time while it has no majority. A delayed
    /// job holds up the later jobs of its [ordering key](Self::ordering_key).
    pub fn delay(mut self, delay: Duration) -> Self {
        let job = &mut self.call.method_mut().job;
        job.delay = millis(delay);
        job.start_time = None;
        self
    }

    /// Prevents workers from claiming the job before `time`, in place of a delay.
    ///
    /// The job becomes ready when this process's clock would show `time`, or when the clocks of the
    /// Raft leader and of another member show it. So an outage does not postpone the job: if its
    /// time has passed meanwhile, it is ready when the cluster returns. A time in the past means no
    /// delay. For repeated runs, use a [schedule](crate::schedule::Schedules).
    ///
    /// While the cluster has [format](crate::Format) 1, this only sets the delay.
    pub fn at(self, time: impl Into<SystemTime>) -> Self {
        self.starting_at(time.into(), wall_time())
    }

    /// Like [`at`](Self::at), if the wall clock shows `now`.
    pub(crate) fn starting_at(self, time: SystemTime, now: SystemTime) -> Self {
        let mut request = self.delay(time.duration_since(now).unwrap_or_default());
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        request.call.method_mut().job.start_time = Some(millis(since_epoch));
        request
    }

    /// Lets the jobs with this key run one at a time, in the order of their enqueues.
    ///
    /// The first job of a key holds back the others until it is done, dead or cancelled, also
    /// during its delay and its backoff, and whatever their priorities. The next job then goes to
    /// the end of the queue, so the keys take turns. A key has 1 to 256 bytes, and does not begin
    /// with "schedule/".
    ///
    /// The work of a claim that was lost may still run when the next job starts. Its writes through
    /// [`Job::store`](super::Job::store) fail, and other systems can compare
    /// [tokens](super::Job::token).
    pub fn ordering_key(mut self, key: impl IntoBytes) -> Self {
        self.call.method_mut().ordering_key = Some(key.into_bytes());
        self
    }

    /// Replaces the job that waits at the end of the [ordering key](Self::ordering_key), if that
    /// job coalesces too.
    ///
    /// So at most one job of the key runs and one waits, and the last value always runs last. The
    /// job has a new id, value and metadata. It keeps the position and the failed attempts of the
    /// replaced job, and has the more urgent of the two priorities. It has the delay that ends
    /// first, but a job that has failed waits as long as before. A job with [`at`](Self::at) never
    /// runs before its own time.
    ///
    /// A key keeps only its newest coalescing dead letter. The request needs an ordering key, and
    /// can have neither an [`id`](Self::id) nor [`keep_outcome`](Self::keep_outcome).
    ///
    /// ```no_run
    /// # async fn example(syncs: quorate::queue::Queue, spec: String) -> quorate::Result<()> {
    /// syncs.enqueue(spec).ordering_key("user/7").coalesce().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn coalesce(mut self) -> Self {
        self.call.method_mut().coalesces = true;
        self
    }

    /// Keeps the [outcome](Queue::outcome) of the job for `ttl` after the job has ended.
    ///
    /// `ttl` is above zero and at most 49 days. It must cover the time that a waiting caller needs
    /// to read the outcome. Outcomes count towards the quota.
    pub fn keep_outcome(mut self, ttl: Duration) -> Self {
        self.call.method_mut().outcome_ttl = Some(ttl);
        self
    }

    /// Adds a pair to the [metadata](super::Job::metadata), such as the context of a trace.
    ///
    /// A second text for a name replaces the first. All names and texts together have at most 1,024
    /// bytes.
    pub fn metadata(mut self, name: impl Into<String>, text: impl Into<String>) -> Self {
        self.call.method_mut().metadata.insert(name.into(), text.into());
        self
    }

    /// Sets the priority. Ready jobs with a lower number are claimed first.
    ///
    /// The default is 0, so a negative priority makes a job more urgent than the others.
    pub fn priority(mut self, priority: i16) -> Self {
        self.call.method_mut().job.priority = priority;
        self
    }

    /// Refuses the job if the queue already has this [length](super::JobCounts::len).
    ///
    /// A transaction that contains the request then changes nothing. A duplicate or a replacement
    /// is never refused. By default, only the quota limits a queue.
    pub fn max_len(mut self, jobs: u64) -> Self {
        self.call.method_mut().job.max_len = Some(jobs);
        self
    }

    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn with_key_terms(mut self, terms: KeyTerms) -> Self {
        self.call.method_mut().schedule_terms = Some(Box::new(terms));
        self
    }

    /// Returns the request for one run of a schedule. `id` can be reused once the job is done.
    pub(in crate::coordination) fn from_template(
        store: &Store,
        template: &JobTemplate,
        id: String,
        terms: Option<KeyTerms>,
    ) -> Self {
        let JobTemplate { queue, value, metadata, priority, delay, max_len } = template.clone();
        // An id window would keep the cluster's clock running, which costs log entries.
        let mut request = store.queue(queue).enqueue(value).id(id).id_window(Duration::ZERO);
        let method = request.call.method_mut();
        method.metadata = metadata;
        method.schedule_terms = terms.map(Box::new);
        method.is_scheduled = true;
        method.job = NewJob { priority, delay, max_len, ..NewJob::default() };
        request
    }

    /// Converts this request to a schedule's job template. The queue must be in the scope of
    /// `store`.
    pub(in crate::coordination) fn to_template(&self, store: &Store) -> Result<JobTemplate> {
        let method = self.call.method();
        method.check_repeatable()?;
        let command = method.command()?;
        let directory = command.queue.clone();
        // Each run of the schedule is a transaction of `store`.
        check_handle(self.call.store(), store, &OpCommand::Job(command))?;
        let queue = ReservedKey::parse(&directory).expect("`command` has checked it").name;
        if store.queue(&queue).directory()? != directory {
            return Err(Error::invalid("the queue is not in the scope of the schedules"));
        }
        let value = method.value.as_ref().map_err(Error::clone)?.clone();
        let NewJob { priority, delay, max_len, .. } = method.job;
        Ok(JobTemplate {
            queue,
            value,
            metadata: method.metadata.clone(),
            priority,
            delay,
            max_len,
        })
    }
}

impl EnqueueMethod {
    fn command(&self) -> Result<JobCommand> {
        let queue = self.queue.as_ref().map_err(Error::clone)?.clone();
        let value = self.value.as_ref().map_err(Error::clone)?;
        let (value, metadata_bytes) = metadata::join(&self.metadata, value)?;
        if self.id.as_ref().is_some_and(Bytes::is_empty) {
            return Err(Error::invalid("the id of a job is empty: an id has at least one byte"));
        }
        let job = NewJob {
            id: self.id.clone().unwrap_or_default(),
            value,
            metadata_bytes,
            id_window: short_millis("id window", self.id_window)?,
            ordering: self.key_terms()?.map(Box::new).or_else(|| self.schedule_terms.clone()),
            outcome_ttl: self.outcome_ttl.map(|ttl| ttl_millis("outcome", ttl)).transpose()?,
            ..self.job
        };
        if job.has_scheduled_name() && !self.is_scheduled {
            return Err(Error::invalid(format!(
                "only a schedule can use an id or an ordering key that begins with \
                 {SCHEDULED_PREFIX:?}: choose another name"
            )));
        }
        let command = JobCommand { queue, change: JobChange::Enqueue(job) };
        command.check()?;
        Ok(command)
    }

    /// Fails if the request has an option that a [`JobTemplate`] does not carry.
    fn check_repeatable(&self) -> Result<()> {
        // The pattern names every field, so that a new option needs a decision.
        let Self {
            id,
            id_window,
            ordering_key,
            coalesces,
            outcome_ttl,
            queue: _,
            value: _,
            schedule_terms: _,
            is_scheduled: _,
            metadata: _,
            job,
        } = self;
        let text = if id.is_some() || *id_window != DEFAULT_ID_WINDOW {
            "the job has an id or an id window: remove that option"
        } else if ordering_key.is_some() || *coalesces {
            "the schedule orders and replaces its runs itself: remove ordering_key and coalesce"
        } else if job.start_time.is_some() {
            "the job has a fixed time, which cannot apply to every run: replace at with delay"
        } else if outcome_ttl.is_some() {
            "no caller receives the receipt of a run: remove keep_outcome"
        } else {
            return Ok(());
        };
        Err(Error::invalid(text))
    }

    fn key_terms(&self) -> Result<Option<KeyTerms>> {
        let coalesces = self.coalesces;
        if coalesces && self.ordering_key.is_none() {
            return Err(Error::invalid("coalesce needs an ordering key: add ordering_key"));
        }
        if coalesces && self.id.is_some() {
            return Err(Error::invalid(
                "a coalescing job cannot have an id, which would drop later changes as \
                 duplicates: remove id",
            ));
        }
        let condition = KeyCondition::Any;
        Ok(self.ordering_key.clone().map(|key| KeyTerms { key, coalesces, condition }))
    }
}

impl Method for EnqueueMethod {
    type BackendResponse = command::Job;
    type Response = EnqueueResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.write(self.command()?)
    }

    fn finish(&mut self, store: &Store, response: command::Job) -> Result<Steps<EnqueueResponse>> {
        let id = self.id.as_deref().unwrap_or_default();
        Ok(Steps::Done(EnqueueResponse::new(store, id, response.0)))
    }
}

impl From<Enqueue> for Op {
    fn from(enqueue: Enqueue) -> Self {
        Self::of_job_request(&enqueue.call, EnqueueMethod::command)
    }
}

impl Transaction {
    /// Adds a job to a queue when the transaction commits.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let jobs = store.queue("jobs");
    /// let start = store.transact(async |tx| match tx.get("due").await? {
    ///     Some(job) => tx.delete("due").and_then(|()| tx.enqueue(jobs.enqueue(job))),
    ///     None => Ok(()),
    /// });
    /// start.await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if the request is invalid, or belongs to another node.
    pub fn enqueue(&self, request: Enqueue) -> Result<()> {
        self.add_enqueue(&request.into())
    }
}
