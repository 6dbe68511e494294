//! Adding a job to a queue.

use std::time::Duration;

use bytes::Bytes;

use super::{JobTemplate, Queue, millis, short_millis};
use crate::api::call::{Method, MethodCall, Steps, SubmitContext, Submitted, impl_call};
use crate::api::kv::write_error;
use crate::api::txn::check_handle;
use crate::api::{EnqueueResponse, IntoBytes, Op, Store, Transaction};
use crate::error::{Error, Result};
use crate::state_machine::queue::{JobChange, JobCommand, NewJob};
use crate::state_machine::reserved::ReservedKey;
use crate::state_machine::{Command, CommandResponse};

const DEFAULT_ID_WINDOW: Duration = Duration::from_secs(300);

impl Queue {
    /// Adds a job: see [`Enqueue`].
    pub fn enqueue(&self, value: impl IntoBytes) -> Enqueue {
        self.enqueue_encoded(Ok(value.into_bytes()))
    }
}

impl<T> Queue<T> {
    /// Adds a job with a typed value: see [`Enqueue`].
    pub fn enqueue(&self, value: &T) -> Enqueue {
        self.enqueue_encoded((self.encode)(value))
    }
}

impl<T: ?Sized> Queue<T> {
    fn enqueue_encoded(&self, value: Result<Bytes>) -> Enqueue {
        let method = EnqueueMethod {
            queue: self.directory(),
            value,
            id: None,
            id_window: DEFAULT_ID_WINDOW,
            job: NewJob::default(),
        };
        Enqueue { call: MethodCall::new(&self.store, method) }
    }
}

/// A request that adds a job to a queue, created by [`Queue::enqueue`].
///
/// The request is a single write. When it completes, a majority of the members has the job on disk.
/// If it is dropped after it was polled, the job may still be added, once.
///
/// It can also be an operation of a transaction, so that the job is added together with other
/// changes. The jobs of one transaction keep their order.
///
/// # Errors
///
/// - [`is_overloaded`](Error::is_overloaded) if the queue has its [`max_len`](Self::max_len)
/// - [`is_invalid`](Error::is_invalid) if the value cannot be encoded, or an option is out of range
/// - the errors of [`Put`](crate::kv::Put)
///
/// After an error that [`is_unknown`](Error::is_unknown), the job may have been added. With an
/// [`id`](Self::id), it is safe to repeat the request.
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
    /// The priority, the delay and the maximum length. `command` fills in the other fields.
    job: NewJob,
}

impl Enqueue {
    /// Sets the id of the job, which makes the request idempotent.
    ///
    /// If the queue has a job with this id, or had one within its [`id_window`](Self::id_window),
    /// the request changes nothing and reports a [duplicate](EnqueueResponse::is_duplicate).
    ///
    /// An id has 1 to 256 bytes, and does not begin with "~". By default the cluster generates an
    /// id, which is never used again.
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
    /// The cluster measures the delay, and counts no time while it has no majority. To run a job at
    /// a time of day, use a [schedule](crate::schedule::Schedules).
    pub fn delay(mut self, delay: Duration) -> Self {
        self.call.method_mut().job.delay = millis(delay);
        self
    }

    /// Sets the priority. Ready jobs with a lower number are claimed first. The default is 0.
    pub fn priority(mut self, priority: u16) -> Self {
        self.call.method_mut().job.priority = priority;
        self
    }

    /// Refuses the job if the queue already has this [length](super::JobCounts::len).
    ///
    /// A transaction that contains the request then changes nothing. A duplicate is never refused.
    /// By default, only the quota limits a queue.
    pub fn max_len(mut self, jobs: u64) -> Self {
        self.call.method_mut().job.max_len = Some(jobs);
        self
    }

    /// Converts this request to a schedule's job template. The queue must be in the scope of
    /// `store`.
    pub(in crate::coordination) fn to_template(&self, store: &Store) -> Result<JobTemplate> {
        // Each run of the schedule is a transaction of `store`.
        check_handle(self.call.store(), store)?;
        let method = self.call.method();
        if method.id.is_some() || method.id_window != DEFAULT_ID_WINDOW {
            return Err(Error::invalid("the job has an id or an id window: remove that option"));
        }
        let directory = method.command()?.queue;
        let queue = ReservedKey::parse(&directory).expect("`command` has checked it").name;
        if store.queue(&queue).directory()? != directory {
            return Err(Error::invalid("the queue is not in the scope of the schedules"));
        }
        let value = method.value.as_ref().map_err(Error::duplicate)?.clone();
        let NewJob { priority, delay, max_len, .. } = method.job;
        Ok(JobTemplate { queue, value, priority, delay, max_len })
    }
}

impl EnqueueMethod {
    fn command(&self) -> Result<JobCommand> {
        let queue = self.queue.as_ref().map_err(Error::duplicate)?.clone();
        let value = self.value.as_ref().map_err(Error::duplicate)?.clone();
        if self.id.as_ref().is_some_and(Bytes::is_empty) {
            return Err(Error::invalid("the id of a job is empty: an id has at least one byte"));
        }
        let id_window = short_millis("id window", self.id_window)?;
        let id = self.id.clone();
        let job = NewJob { id: id.unwrap_or_default(), value, id_window, ..self.job.clone() };
        let command = JobCommand { queue, change: JobChange::Enqueue(job) };
        command.check()?;
        Ok(command)
    }
}

impl Method for EnqueueMethod {
    type BackendResponse = CommandResponse;
    type Response = EnqueueResponse;

    const IS_WRITE: bool = true;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.write(&Command::Job(self.command()?))
    }

    fn finish(
        &mut self,
        store: &Store,
        response: CommandResponse,
    ) -> Result<Steps<EnqueueResponse>> {
        let CommandResponse::Job(outcome) = response else {
            return Err(write_error("enqueue", response));
        };
        let id = self.id.as_deref().unwrap_or_default();
        Ok(Steps::Done(EnqueueResponse::new(store, id, outcome)))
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
    pub fn enqueue(&mut self, request: Enqueue) -> Result<()> {
        self.add_enqueue(&request.into())
    }
}
