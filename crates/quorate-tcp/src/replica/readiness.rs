//! The reasons for which an application keeps `/ready` failing.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate::alarm::{Alarm, AlarmKind, AlarmSource};
use quorate::{Escaped, Node, Store};

/// The maximum number of characters that a hold keeps of its reason.
const MAX_REASON_CHARS: usize = 200;

/// The maximum number of reasons in the body of `/ready`, and in the alarm.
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
        let mut list = self.holds.0.lock();
        list.reasons.remove(&self.number);
        if list.reasons.is_empty() {
            list.store.set_serving(true);
        }
        list.update_alarm();
    }
}

impl fmt::Debug for ReadinessHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = self.holds.0.lock().reasons.get(&self.number).cloned().unwrap_or_default();
        f.debug_struct("ReadinessHold").field("reason", &reason).finish()
    }
}

/// The holds of one replica. Clones share them.
#[derive(Clone)]
pub(super) struct ReadinessHolds(Arc<Mutex<HoldList>>);

struct HoldList {
    /// The reason of each hold, the oldest first.
    reasons: BTreeMap<u64, String>,
    /// Shows the reasons in the dashboard, the CLI and the metrics.
    alarm: AlarmSource,
    /// Learns of the holds, so that a release that never serves does not raise the format.
    store: Store,
}

impl ReadinessHolds {
    pub(super) fn new(node: &Node) -> Self {
        let list =
            HoldList { reasons: BTreeMap::new(), alarm: node.alarm_source(), store: node.store() };
        Self(Arc::new(Mutex::new(list)))
    }

    pub(super) fn add(&self, reason: &dyn Display) -> ReadinessHold {
        let reason = reason.to_string().trim().chars().take(MAX_REASON_CHARS).collect();
        let mut list = self.0.lock();
        let number = list.reasons.last_key_value().map_or(0, |(last, _)| last + 1);
        list.reasons.insert(number, reason);
        if list.reasons.len() == 1 {
            list.store.set_serving(false);
        }
        list.update_alarm();
        ReadinessHold { holds: self.clone(), number }
    }

    /// Returns the body of `/ready` with a line for each reason, or `None` without a hold.
    pub(super) fn describe(&self) -> Option<String> {
        let list = self.0.lock();
        let shown = list.reasons.values().take(MAX_SHOWN_REASONS);
        let lines = shown.map(|reason| format!("not ready: {}\n", Escaped(reason)));
        (!list.reasons.is_empty()).then(|| lines.collect())
    }
}

impl HoldList {
    fn update_alarm(&self) {
        let mut shown = Vec::from_iter(self.reasons.values().take(MAX_SHOWN_REASONS).cloned());
        if self.reasons.len() > shown.len() {
            shown.push(format!("and {} more", self.reasons.len() - shown.len()));
        }
        let problem = format!("the application is not ready: {}", shown.join("; "));
        let remedy = "`/ready` fails until the application ends its hold, so a rollout waits; if \
                      this lasts, read the log of this replica";
        let alarm = Alarm::new(AlarmKind::ReadinessHeld, problem, remedy);
        self.alarm.set((!shown.is_empty()).then_some(alarm));
    }
}
