//! What a schedule needs from a queue: a job that can be stored, and enqueued many times.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::{Enqueue, Queue};
use crate::api::call::CallContext;
use crate::api::{Op, Store};
use crate::base::codec::{checksum, impl_encode};
use crate::error::Result;
use crate::state_machine::queue::{JobKey, JobPart, JobState};

/// An [`Enqueue`] without an id.
///
/// The template stores only the name of its queue. So the job always goes to a queue in the scope
/// of the handle that enqueues it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::coordination) struct JobTemplate {
    /// The name of the queue.
    pub(in crate::coordination) queue: Bytes,
    pub(in crate::coordination) value: Bytes,
    pub(super) priority: i16,
    /// The delay before the job becomes ready, in milliseconds.
    pub(super) delay: u64,
    pub(super) max_len: Option<u64>,
}

impl_encode!(struct JobTemplate { queue, value, priority, delay, max_len });

impl JobTemplate {
    /// Returns a request that enqueues one job. `id` can be reused as soon as the job is done.
    pub(in crate::coordination) fn to_request(&self, store: &Store, id: String) -> Enqueue {
        let request = store.queue(&self.queue).enqueue(&self.value).priority(self.priority);
        // Set the id window to zero, so that the id is not reserved after the job is done. A longer
        // window would keep the cluster's clock running, which costs log entries.
        let request =
            request.delay(Duration::from_millis(self.delay)).id(id).id_window(Duration::ZERO);
        match self.max_len {
            Some(max_len) => request.max_len(max_len),
            None => request,
        }
    }
}

/// Shows only the size and the checksum of the value, which may be large or secret.
impl fmt::Display for JobTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, value, priority, delay, max_len } = self;
        write!(f, "queue \"{}\", ", queue.escape_ascii())?;
        write!(f, "value of {} bytes with CRC {:08x}, ", value.len(), checksum(0, value))?;
        write!(f, "priority {priority}, delay {delay} ms")?;
        if let Some(max_len) = max_len {
            write!(f, ", max_len {max_len}")?;
        }
        Ok(())
    }
}

impl Queue {
    /// Returns whether a job is delayed, ready or claimed, with one linearizable read.
    pub(in crate::coordination) async fn is_unfinished(
        &self,
        context: &CallContext,
        id: &str,
    ) -> Result<bool> {
        let queue = self.store.scope().strip_key(&self.directory()?);
        let job = JobKey { queue: &queue, id: id.as_bytes() };
        let states = [JobState::Delayed, JobState::Ready, JobState::Claimed];
        let ops = states.map(|state| Op::get(job.of(JobPart::State(state))));
        // Drop the fences, because a transaction of a fenced handle is a write even if it only
        // reads.
        let read = context.run(self.store.unfenced().txn().then(ops)).await?;
        Ok((0..states.len()).any(|index| read.get(index).is_ok_and(|found| found.kv.is_some())))
    }
}
