//! The reasons for which an application keeps `/ready` failing.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate::Escaped;

/// The maximum number of characters that a hold keeps of its reason.
const MAX_REASON_CHARS: usize = 200;

/// The maximum number of reasons in the body of `/ready`.
const MAX_SHOWN_REASONS: usize = 8;

/// Keeps `/ready` of a replica failing until it is dropped. Created by
/// [`Replica::hold_readiness`](crate::Replica::hold_readiness).
///
/// ```no_run
/// # async fn warm_up() {}
/// # fn example(replica: quorate_tcp::Replica) {
/// let hold = replica.hold_readiness("the cache is warming up");
/// tokio::spawn(async move {
///     warm_up().await;
///     drop(hold);
/// });
/// # }
/// ```
#[must_use = "if unused, the hold ends immediately"]
pub struct ReadinessHold {
    holds: ReadinessHolds,
    number: u64,
}

impl Drop for ReadinessHold {
    fn drop(&mut self) {
        self.holds.0.lock().remove(&self.number);
    }
}

impl fmt::Debug for ReadinessHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = self.holds.0.lock().get(&self.number).cloned().unwrap_or_default();
        f.debug_struct("ReadinessHold").field("reason", &reason).finish()
    }
}

/// The reason of each hold of one replica, the oldest first. Clones share the holds.
#[derive(Clone, Default)]
pub(super) struct ReadinessHolds(Arc<Mutex<BTreeMap<u64, String>>>);

impl ReadinessHolds {
    pub(super) fn add(&self, reason: &dyn Display) -> ReadinessHold {
        let reason = reason.to_string().trim().chars().take(MAX_REASON_CHARS).collect();
        let mut reasons = self.0.lock();
        let number = reasons.last_key_value().map_or(0, |(last, _)| last + 1);
        reasons.insert(number, reason);
        ReadinessHold { holds: self.clone(), number }
    }

    /// Returns the body of `/ready` with a line for each reason, or `None` without a hold.
    pub(super) fn describe(&self) -> Option<String> {
        let reasons = self.0.lock();
        let shown = reasons.values().take(MAX_SHOWN_REASONS);
        let lines = shown.map(|reason| format!("not ready: {}\n", Escaped(reason)));
        (!reasons.is_empty()).then(|| lines.collect())
    }
}
