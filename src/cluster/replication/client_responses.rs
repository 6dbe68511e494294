//! The whole responses to the latest writes of clients.
//!
//! A client's dedup window records the responses to its latest writes, but without keys and values,
//! because the window is replicated state. A client that loses its connection still needs that
//! data: the jobs that it has claimed, the previous values of its keys, or the reads of its
//! transaction. The client may repeat the write on any member, so each member keeps the whole
//! responses in memory. If a member lacks a response, the client receives only the part in the
//! dedup window.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::ids::Index;
use crate::base::time::Instant;
use crate::config::BufferBudget;
use crate::mvcc::KeyValues;
use crate::state_machine::{ClientWrite, CommandResponse};

/// The maximum size of all responses together. The oldest ones are discarded first.
pub const MAX_CLIENT_RESPONSES_BYTES: usize = 64 << 20;

/// The size of the largest response that is kept.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// How long a response is kept if its client sends no further write.
const MAX_AGE: Duration = Duration::from_secs(600);

/// The memory that a response takes in addition to its data.
const OVERHEAD_BYTES: usize = 256;

/// The additional memory for each key in a response.
const KEY_OVERHEAD_BYTES: usize = 96;

/// The responses that clients may still ask for. See the module documentation.
#[derive(Debug)]
pub struct ClientResponses {
    /// The limit of `bytes`. A single response may exceed it.
    max_bytes: usize,
    /// The responses, keyed by the write's origin and sequence number.
    by_write: BTreeMap<(Index, u64), KeptResponse>,
    /// The keys of `by_write`, oldest first. Each is stored under the index of the log entry that
    /// completed the write.
    by_age: BTreeMap<Index, (Index, u64)>,
    /// The size of all responses together.
    bytes: usize,
}

#[derive(Debug)]
struct KeptResponse {
    /// The response, with copies of its records. Some of them can be stubs.
    ///
    /// The records are copied because a reference to an original would keep its whole page of
    /// records in memory.
    response: CommandResponse,
    /// The allocated size, with the overhead.
    bytes: usize,
    /// The index of the entry that completed the write.
    completed_by: Index,
    kept_at: Instant,
}

impl ClientResponses {
    pub fn new(budget: BufferBudget) -> Self {
        let max_bytes = budget.buffer_bytes().clamp(MAX_RESPONSE_BYTES, MAX_CLIENT_RESPONSES_BYTES);
        Self { max_bytes, by_write: BTreeMap::new(), by_age: BTreeMap::new(), bytes: 0 }
    }

    /// Keeps the response to a write if it has data, and discards the acknowledged responses.
    ///
    /// The client has acknowledged all responses with a sequence number below `write.watermark`.
    /// `index` is the log entry that produced `response`. Returns the number of bytes that were
    /// copied.
    pub fn on_applied(
        &mut self,
        now: Instant,
        index: Index,
        write: &ClientWrite,
        response: &CommandResponse,
    ) -> usize {
        let acknowledged = (write.origin, 0)..(write.origin, write.watermark);
        while let Some((&key, _)) = self.by_write.range(acknowledged.clone()).next() {
            self.remove(key);
        }

        let has_data = match response {
            CommandResponse::Put { .. }
            | CommandResponse::ExtendedPut { .. }
            | CommandResponse::Deleted { .. }
            | CommandResponse::Txn(_) => true,
            CommandResponse::Claimed(claimed) => !claimed.is_empty(),
            _ => false,
        };
        if !write.returns_data || !has_data {
            return 0;
        }
        let size = response.data_bytes();
        if size > MAX_RESPONSE_BYTES {
            return 0;
        }

        let mut response = response.clone();
        let mut bytes = size + OVERHEAD_BYTES;
        response.for_each_kv(&mut |kv| {
            *kv = kv.detached();
            bytes += KEY_OVERHEAD_BYTES;
        });
        let key = (write.origin, write.sequence);
        // A faulty client can open an evicted origin again, and reuse its sequence numbers.
        if self.by_write.contains_key(&key) {
            self.remove(key);
        }
        let max_bytes = self.max_bytes;
        self.remove_oldest_while(|all_bytes, _| all_bytes + bytes > max_bytes);
        let kept = KeptResponse { response, bytes, completed_by: index, kept_at: now };
        self.by_write.insert(key, kept);
        self.by_age.insert(index, key);
        self.bytes += bytes;
        size
    }

    /// Replaces a kept response with its complete form, after the missing values were read.
    pub fn replace(&mut self, write: &ClientWrite, response: CommandResponse) {
        if let Some(kept) = self.by_write.get_mut(&(write.origin, write.sequence)) {
            kept.response = response;
        }
    }

    /// Discards the responses that are too old.
    pub fn expire(&mut self, now: Instant) {
        self.remove_oldest_while(|_, oldest| now.since(oldest.kept_at) >= MAX_AGE);
    }

    /// Returns the whole response to a write, if this member has it.
    pub fn get(&self, write: &ClientWrite) -> Option<CommandResponse> {
        Some(self.by_write.get(&(write.origin, write.sequence))?.response.clone())
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Discards the oldest response for as long as `must_go(total_bytes, oldest)` returns true.
    fn remove_oldest_while(&mut self, must_go: impl Fn(usize, &KeptResponse) -> bool) {
        while let Some((_, &key)) = self.by_age.first_key_value()
            && must_go(self.bytes, &self.by_write[&key])
        {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: (Index, u64)) {
        let kept = self.by_write.remove(&key).expect("the caller has found the response");
        self.by_age.remove(&kept.completed_by);
        self.bytes -= kept.bytes;
    }
}

#[cfg(test)]
mod tests;
