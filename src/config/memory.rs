//! The limits on memory, and how [`Config::memory_bytes`] lowers their defaults.

use super::Config;

/// The least [`Config::memory_bytes`].
pub(super) const MIN_MEMORY_BYTES: u64 = 8 << 20;

/// The budget that limits a history with a retention if [`Config::memory_bytes`] is not set.
///
/// The quota alone is too weak: a small version takes about three times its size in memory.
const DEFAULT_HISTORY_BUDGET_BYTES: u64 = 2 << 30;

/// The part of [`Config::memory_bytes`] that each buffer for other members and clients may take.
///
/// The parts add up to more than the budget, because different events fill them. Without a budget,
/// only the fixed limits of the buffers apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferBudget(pub Option<u64>);

impl BufferBudget {
    pub fn is_set(self) -> bool {
        self.0.is_some()
    }

    /// Returns the size of the log that a leader keeps for a member that catches up.
    ///
    /// `is_stuck` means that repeated snapshots have not reduced the member's lag.
    pub fn catch_up_bytes(self, is_stuck: bool) -> Option<u64> {
        self.0.map(|budget| if is_stuck { budget } else { budget / 2 })
    }

    /// Returns the size of the unacknowledged appends to all followers together.
    pub fn append_bytes(self) -> Option<u64> {
        self.0.map(|budget| budget / 8)
    }

    /// Returns the size of the frames that the links of all clients hold without waiting.
    pub fn link_bytes(self) -> usize {
        self.part(8)
    }

    /// Returns the limit of any other buffer.
    pub fn buffer_bytes(self) -> usize {
        self.part(4)
    }

    fn part(self, divisor: u64) -> usize {
        self.0.and_then(|budget| usize::try_from(budget / divisor).ok()).unwrap_or(usize::MAX)
    }
}

impl Config {
    /// Returns the [`memory_bytes`](Self::memory_bytes), if they are set.
    ///
    /// ```
    /// let config = quorate::Config::new("a", "data");
    /// assert_eq!(config.get_memory_bytes(), None);
    /// assert_eq!(config.memory_bytes(40 << 20).get_memory_bytes(), Some(40 << 20));
    /// ```
    pub fn get_memory_bytes(&self) -> Option<u64> {
        self.memory_bytes
    }

    /// Returns a setting, or else its default, lowered to the budget divided by `divisor`.
    fn within_budget(&self, setting: Option<u64>, default: u64, divisor: u64) -> u64 {
        let share = self.memory_bytes.map_or(default, |budget| budget / divisor);
        setting.unwrap_or(default.min(share))
    }

    pub(crate) fn buffer_budget(&self) -> BufferBudget {
        BufferBudget(self.test_buffer_bytes.or(self.memory_bytes))
    }

    /// Returns the limit of a queue of envelopes, or `usize::MAX` without a budget.
    ///
    /// It holds all pending writes of a member, and some further envelopes.
    pub(crate) fn envelope_queue_bytes(&self) -> usize {
        let least = self.effective_max_pending_bytes().saturating_add(4 * self.max_message_bytes);
        self.buffer_budget().buffer_bytes().max(least)
    }

    pub(crate) fn effective_value_memory_bytes(&self) -> u64 {
        self.within_budget(self.value_memory_bytes, 256 << 20, 4)
    }

    pub(crate) fn effective_snapshot_log_bytes(&self) -> u64 {
        self.within_budget(self.snapshot_log_bytes, 32 << 20, 8)
    }

    /// Returns the size of the unsaved values from which writes wait for the running snapshot.
    ///
    /// That snapshot saves about `snapshot_log_bytes`, and the writes may add as much meanwhile.
    pub(crate) fn throttle_bytes(&self) -> u64 {
        if self.memory_bytes.is_none() {
            return u64::MAX;
        }
        let two_snapshots = self.effective_snapshot_log_bytes().saturating_mul(2);
        two_snapshots.max(self.effective_value_memory_bytes())
    }

    /// Returns the size at which the history is compacted, or `None` if it has no such limit.
    pub(crate) fn max_history_bytes(&self) -> Option<u64> {
        let is_unlimited = self.retain_all || self.has_only_retention();
        (!is_unlimited).then(|| self.within_budget(self.retain_bytes, 64 << 20, 8))
    }

    /// Returns the budget, if it limits the history in place of a size.
    pub(crate) fn history_memory_bytes(&self) -> Option<u64> {
        self.has_only_retention().then(|| self.memory_bytes.unwrap_or(DEFAULT_HISTORY_BUDGET_BYTES))
    }

    /// Returns whether the user has set a time or a count. The default size must not override it.
    fn has_only_retention(&self) -> bool {
        self.retain_bytes.is_none()
            && (self.retain_time.is_some() || self.retain_revisions.is_some())
    }

    pub(crate) fn effective_max_watch_history_bytes(&self) -> u64 {
        self.within_budget(self.max_watch_history_bytes, 64 << 20, 8)
    }

    /// Returns the limit of the pending requests. A budget leaves room for two of the largest.
    pub(crate) fn effective_max_pending_bytes(&self) -> usize {
        const DEFAULT: usize = 64 << 20;
        let share =
            usize::try_from(self.within_budget(None, DEFAULT as u64, 16)).unwrap_or(DEFAULT);
        let least = self.effective_max_request_bytes().saturating_mul(2).min(DEFAULT);
        self.max_pending_bytes.unwrap_or(share.max(least))
    }
}
