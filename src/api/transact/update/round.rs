//! The rounds in which a chain commits.
//!
//! The first call of a round waits for the turn of the key, and reads the value. Then the calls
//! take the *tail* one at a time: each runs its function on it, and submits an entry whose value
//! becomes the tail. The round closes when no call waits, and ends when all its entries have
//! responses. The calls that have lost or arrived meanwhile form the next round.
//!
//! One entry of a round is the attempt of the whole chain in the queue of the key (`turn.rs`).
//! Without a turn it is the first entry, which must not pass the queue. With a turn it is the last
//! entry, which passes the turn on. Other processes then probably wait, so the next round has only
//! one entry: it takes a new place in the queue, and the other calls need not lose for that.
//!
//! A client needs one round trip to receive and use its turn, and another one for the read. So its
//! next round continues on the value that it has just written. If its callers call again
//! immediately, that round is still part of the turn.

use bytes::Bytes;

use crate::api::call::BackgroundTask;
use crate::api::response::GetResponse;
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::mvcc::KeyValue;

/// The size of the entries at which a round closes. It limits what a conflict can cost the log.
const MAX_ROUND_BYTES: usize = 256 << 10;

/// The size of an entry in addition to its keys and values. So a round has at most 1,024 entries.
const ENTRY_OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct Round {
    /// A call that still works for an earlier round changes nothing in this one.
    pub(super) number: u64,
    /// `None` until the value has been read.
    pub(super) tail: Option<SeenValue>,
    /// Whether a call holds the tail.
    pub(super) is_taken: bool,
    /// Whether the round accepts no further call.
    pub(super) is_closed: bool,
    /// When the read of the value has begun.
    pub(super) began_at: Instant,
    /// When a call has last taken the tail, submitted an entry, or received a response.
    pub(super) progress_at: Instant,
    /// Whether the chain was in the queue of its key when the round began.
    pub(super) has_turn: bool,
    /// Whether an entry is the attempt of the chain.
    pub(super) has_attempt: bool,
    /// These tasks wait for the responses whose callers have gone.
    pub(super) orphans: Vec<BackgroundTask>,
    follows_turn: bool,
    /// Whether most callers of a client have called again by the end of its last first round in a
    /// turn. Otherwise a second round would make the other processes wait for a few entries.
    is_refilled: bool,
    entries: usize,
    /// The number of entries without a response.
    pending: usize,
    bytes: usize,
    /// Whether the next round must read the value: an entry has failed, or the value is large.
    needs_read: bool,
    /// The latest write of the round that has committed.
    written: Option<SeenValue>,
}

/// The value on which a function runs.
#[derive(Clone)]
pub(super) struct SeenValue {
    /// `None` if the key does not exist.
    pub(super) value: Option<Bytes>,
    /// Whether the round has read the value. Otherwise an entry of the round is to write it.
    pub(super) is_stored: bool,
    /// The revision of the version that the round has read, or 0.
    pub(super) mod_revision: Revision,
    /// A revision at which the key had that version.
    pub(super) read_at: Revision,
}

impl SeenValue {
    pub(super) fn of(read: &GetResponse) -> Self {
        Self {
            value: read.kv.as_ref().map(KeyValue::value_bytes),
            is_stored: true,
            mod_revision: read.kv.as_ref().map_or_default(KeyValue::mod_revision),
            read_at: read.header.revision,
        }
    }
}

/// What a call adds to its round.
#[derive(Default)]
pub(super) struct RoundEntry {
    /// The new value, or `None` if the entry only confirms the tail.
    pub(super) write: Option<Bytes>,
    pub(super) key_bytes: usize,
    pub(super) is_large: bool,
    /// Whether the entry is a put with a TTL, which cannot be an attempt.
    pub(super) grants_lease: bool,
}

impl Round {
    /// Returns the round that replaces this one, although it is not complete.
    pub(super) fn replacement(&self) -> Self {
        Self { number: self.number + 1, ..Self::default() }
    }

    /// Returns the round after this complete one.
    pub(super) fn next(&self, waiting: usize, is_client: bool) -> Self {
        let continues = is_client && waiting > 0 && !self.needs_read;
        let tail = self.written.clone().filter(|_| continues);
        let is_refilled = continues && waiting > self.entries / 2 && self.entries > 1;
        Self {
            began_at: self.progress_at,
            has_turn: self.keeps_turn() && !self.has_attempt && tail.is_some(),
            follows_turn: self.has_turn,
            is_refilled: if self.begins_turn() { is_refilled } else { self.is_refilled },
            tail,
            ..self.replacement()
        }
    }

    /// Counts an entry while `waiting` calls want the tail. Returns whether it is the attempt.
    pub(super) fn add(&mut self, now: Instant, entry: &RoundEntry, waiting: usize) -> bool {
        let copied_bytes = entry.key_bytes + entry.write.as_ref().map_or(0, Bytes::len);
        self.bytes += ENTRY_OVERHEAD_BYTES + 2 * copied_bytes;
        self.entries += 1;
        self.pending += 1;
        self.progress_at = now;
        self.needs_read |= entry.is_large;
        self.is_closed |= waiting == 0
            || entry.is_large
            || entry.grants_lease
            || self.bytes >= MAX_ROUND_BYTES
            || (self.follows_turn && !self.has_turn);
        let is_due = !self.has_turn || (self.is_closed && !self.keeps_turn());
        let is_attempt = is_due && !self.has_attempt && !entry.grants_lease;
        self.has_attempt |= is_attempt;
        is_attempt
    }

    /// Makes the value of a submitted entry the tail.
    pub(super) fn extend(&mut self, entry: &RoundEntry) {
        if let (Some(tail), Some(value)) = (&mut self.tail, &entry.write) {
            tail.value = Some(value.clone());
            tail.is_stored = false;
        }
    }

    /// Records that the handle has refused an entry, so that no other entry depends on it.
    pub(super) fn on_refusal(&mut self) {
        self.pending -= 1;
    }

    /// Records the response to an entry. `committed_at` is `None` unless it has succeeded.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        entry: RoundEntry,
        committed_at: Option<Revision>,
    ) {
        self.pending -= 1;
        self.progress_at = now;
        self.is_closed |= committed_at.is_none() || self.pending == 0;
        self.needs_read |= committed_at.is_none();
        if let Some(revision) = committed_at
            && let value @ Some(_) = entry.write
            && self.written.as_ref().is_none_or(|written| written.read_at < revision)
        {
            self.written = Some(SeenValue {
                value,
                is_stored: true,
                mod_revision: revision,
                read_at: revision,
            });
        }
    }

    /// Returns whether no call can take the tail now.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_taken || self.is_closed
    }

    /// Returns whether the round waits for one of its calls.
    pub(super) fn is_active(&self) -> bool {
        self.is_taken || self.pending > 0
    }

    fn begins_turn(&self) -> bool {
        self.has_turn && !self.follows_turn
    }

    fn keeps_turn(&self) -> bool {
        self.begins_turn() && self.is_refilled
    }
}
