//! Tracks the consumers, on this node or on its clients, that wait for a job to become ready.
//!
//! A new job wakes only the consumer that has waited longest. So each member sends one claim for
//! the job, instead of one claim per consumer. The woken consumer may never claim the job, for
//! example because its process is paused. Therefore, if the same job is at the front of a queue at
//! two consecutive checks, all consumers of that queue are woken.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::base::time::Instant;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::ResponseSender;
use crate::state_machine::queue::JobIndex;

/// The maximum total size of all waiters. The last waiter that is accepted may take the total above
/// this limit.
const MAX_BYTES: usize = 64 << 20;

/// The bytes that each waiter counts toward `MAX_BYTES`, in addition to its queue's key prefix.
const WAITER_BYTES: usize = 256;

const CHECKS_PER_ELECTION_TIMEOUT: u32 = 10;

/// The waiting consumers of all queues. See the module documentation.
pub(super) struct JobWaiters {
    queues: BTreeMap<Bytes, WaitedQueue>,
    bytes: usize,
    check_interval: Duration,
    next_check: Instant,
}

#[derive(Default)]
struct WaitedQueue {
    waiters: VecDeque<ResponseSender>,
    /// The id of the first ready job at the last check.
    first_ready: Option<Vec<u8>>,
}

impl JobWaiters {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let check_interval = election_timeout / CHECKS_PER_ELECTION_TIMEOUT;
        Self { queues: BTreeMap::new(), bytes: 0, check_interval, next_check: Instant::default() }
    }

    pub(super) fn add(&mut self, queue: &[u8], waiter: ResponseSender) {
        self.bytes += WAITER_BYTES + queue.len();
        self.queues.entry(Bytes::copy_from_slice(queue)).or_default().waiters.push_back(waiter);
    }

    /// Removes and returns the consumers that should claim a job now.
    pub(super) fn take_woken(&mut self, now: Instant, jobs: &mut JobIndex) -> Vec<ResponseSender> {
        let mut woken = Vec::new();
        for (name, arrivals) in jobs.take_arrivals() {
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            let before = queue.waiters.len();
            let count = arrivals.min(jobs.claimable_count(&name));
            let next = std::iter::from_fn(|| queue.waiters.pop_front());
            woken.extend(next.filter(|waiter| !waiter.is_closed()).take(count));
            self.bytes -= (before - queue.waiters.len()) * (WAITER_BYTES + name.len());
        }
        if now >= self.next_check {
            self.next_check = now.after(self.check_interval);
            self.check(jobs, &mut woken);
        }
        woken
    }

    /// Wakes all consumers of each stalled queue, and forgets consumers that have stopped waiting.
    ///
    /// A queue is stalled if its first ready job is the same as at the previous check.
    fn check(&mut self, jobs: &JobIndex, woken: &mut Vec<ResponseSender>) {
        self.bytes = 0;
        self.queues.retain(|name, queue| {
            let first = jobs.first_claimable(name);
            if first.is_some() && first == queue.first_ready.as_deref() {
                woken.extend(queue.waiters.drain(..));
            }
            queue.first_ready = first.map(Vec::from);
            queue.waiters.retain(|waiter| !waiter.is_closed());
            self.bytes += queue.waiters.len() * (WAITER_BYTES + name.len());
            !queue.waiters.is_empty()
        });
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        self.bytes = 0;
        std::mem::take(&mut self.queues).into_values().flat_map(|queue| queue.waiters)
    }

    /// Fails if no further consumer can wait.
    pub(super) fn check_room(&self) -> Result<()> {
        if self.bytes < MAX_BYTES {
            return Ok(());
        }
        let bytes = self.bytes;
        let text = format!("too many consumers wait for jobs: {bytes} bytes (limit {MAX_BYTES})");
        Err(Error::new(ErrorKind::Overloaded, text))
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn size(&self) -> BoundedSize {
        BoundedSize::new("bytes of waiting consumers", self.bytes, 2 * MAX_BYTES)
    }
}
