//! Explains slow calls: what they have waited for, in a warning that is rate-limited.
//!
//! The log is one queue, so all pending writes of a node wait for the same thing: whatever the next
//! entry to apply waits for. A node therefore need not time each entry. It keeps a running total of
//! the time in each stage. A call's time in a stage is the total at the call's end minus the total
//! at its start.

use std::fmt;
use std::time::Duration;

use tracing::{Dispatch, Id};

use crate::base::ids::ClusterId;
use crate::base::time::{Instant, whole_millis};
use crate::requests::ResponseSender;

/// The shortest time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The number of stages that a [`StageClock`] measures. They precede the others in [`WaitStage`].
const LOG_STAGES: usize = 4;

/// What a call waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitStage {
    Disk,
    #[default]
    Quorum,
    Apply,
    /// A quorum has committed the next entry, but it has not reached this member.
    Lag,
    Queue,
    Snapshot,
}

impl fmt::Display for WaitStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "the disk",
            Self::Quorum => "a quorum",
            Self::Apply => "earlier entries to be applied",
            Self::Lag => "this member to catch up with the others",
            Self::Queue => "its turn in the queue",
            Self::Snapshot => "a snapshot of this member",
        })
    }
}

/// The time that a call has spent in each [`WaitStage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageTimes([Duration; LOG_STAGES + 2]);

impl StageTimes {
    /// Attributes to `stage` all the time after the call left the queue.
    ///
    /// Use this for a call that does not wait for the log. The measured stages describe the log, so
    /// they say nothing about such a call.
    pub fn outside_the_log(mut self, stage: WaitStage) -> Self {
        let admitted: Duration = self.0[..LOG_STAGES].iter_mut().map(std::mem::take).sum();
        self.0[stage as usize] += admitted;
        self
    }

    /// Attributes the time in the queue to a snapshot, for which the write has waited there.
    pub fn queued_for_snapshot(mut self) -> Self {
        self.0.swap(WaitStage::Queue as usize, WaitStage::Snapshot as usize);
        self
    }

    pub fn total(&self) -> Duration {
        self.0.iter().sum()
    }

    pub fn longest(&self) -> WaitStage {
        let stages = [
            WaitStage::Disk,
            WaitStage::Quorum,
            WaitStage::Apply,
            WaitStage::Lag,
            WaitStage::Queue,
            WaitStage::Snapshot,
        ];
        stages.into_iter().zip(self.0).max_by_key(|(_, time)| *time).expect("there are stages").0
    }
}

/// A reading of a [`StageClock`]: its total for each stage in milliseconds, wrapping on overflow.
#[derive(Clone, Copy, Debug, Default)]
pub struct StageMark([u32; LOG_STAGES]);

/// Sums up the time that the next entry to apply spends in each stage: waiting for the disk,
/// waiting for a quorum, waiting to reach this member, and waiting to be applied.
#[derive(Debug, Default)]
pub struct StageClock {
    /// The current stage, which has been in effect since `at`. It is never `WaitStage::Queue`.
    pub stage: WaitStage,
    at: Instant,
    sums: [Duration; LOG_STAGES],
    mark: StageMark,
}

impl StageClock {
    #[expect(clippy::cast_possible_truncation, reason = "a mark wraps around")]
    pub fn advance(&mut self, now: Instant) {
        let stage = self.stage as usize;
        self.sums[stage] += now.since(std::mem::replace(&mut self.at, now));
        self.mark.0[stage] = self.sums[stage].as_millis() as u32;
    }

    pub fn mark(&self) -> StageMark {
        self.mark
    }

    /// Returns the time per stage for a call that arrived at `received_at`. `start` is this clock's
    /// reading when the call left the queue.
    pub fn times(&self, received_at: Instant, start: StageMark) -> StageTimes {
        let [disk, quorum, apply, lag] = std::array::from_fn(|stage| {
            Duration::from_millis(self.mark.0[stage].wrapping_sub(start.0[stage]).into())
        });
        let queue = self.at.since(received_at).saturating_sub(disk + quorum + apply + lag);
        StageTimes([disk, quorum, apply, lag, queue, Duration::ZERO])
    }
}

/// Decides which slow calls are logged.
#[derive(Debug, Default)]
pub struct SlowCallLog {
    next_at: Instant,
    /// The number of slow calls since the last warning.
    suppressed: u64,
}

/// The warning about one slow call. Logging it runs the application's `tracing` subscriber.
pub struct SlowCall {
    span: Option<tracing::Span>,
    duration: Duration,
    suppressed: u64,
}

impl SlowCallLog {
    /// Returns whether a call that ends now is slow.
    pub fn is_slow(now: Instant, threshold: Duration, sender: &ResponseSender) -> bool {
        !threshold.is_zero() && now.since(sender.started_at) >= threshold
    }

    /// Counts a slow call. Returns a warning for it, unless the previous warning is too recent.
    pub fn record(&mut self, now: Instant, sender: &mut ResponseSender) -> Option<SlowCall> {
        if now < self.next_at {
            self.suppressed += 1;
            return None;
        }
        self.next_at = now.after(WARNING_INTERVAL);
        let span = sender.span.take().map(|span| *span);
        let duration = now.since(sender.started_at);
        Some(SlowCall { span, duration, suppressed: std::mem::take(&mut self.suppressed) })
    }
}

impl SlowCall {
    /// Logs the call in the span of its caller.
    ///
    /// A node passes the name of its member and the times of the call. A client passes `None`.
    pub fn log(self, cluster: ClusterId, details: Option<(String, StageTimes)>) {
        let Self { span, duration, suppressed } = self;
        let (member, stages) = details.unzip();
        let [disk_ms, quorum_ms, apply_ms, lag_ms, queue_ms, snapshot_ms] =
            std::array::from_fn(|stage| stages.map(|times| whole_millis(times.0[stage])));
        let warn = |parent: Option<Id>| {
            tracing::warn!(
                parent: parent, %cluster, member, total_ms = whole_millis(duration), queue_ms,
                disk_ms, quorum_ms, apply_ms, lag_ms, snapshot_ms, suppressed, "a call was slow"
            );
        };
        // Log through the span's own subscriber, because this thread may have a different
        // subscriber that does not know the span's id.
        let in_span = |(id, subscriber): (&Id, &Dispatch)| {
            tracing::dispatcher::with_default(subscriber, || warn(Some(id.clone())));
        };
        let logged = span.and_then(|span| span.with_subscriber(in_span));
        if logged.is_none() {
            warn(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::{Submission, read};

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    #[test]
    fn a_call_has_the_stages_of_its_own_time_also_when_the_sums_wrap() {
        for start in [100, u64::from(u32::MAX) - 10] {
            let mut clock = StageClock::default();
            clock.advance(at(start));
            let mark = clock.mark();
            for (stage, until) in [(WaitStage::Quorum, 30), (WaitStage::Disk, 830)] {
                clock.stage = stage;
                clock.advance(at(start + until));
            }
            let times = clock.times(at(start - 5), mark);
            assert_eq!(times, StageTimes([800, 30, 0, 0, 5, 0].map(Duration::from_millis)));
            assert_eq!(times.longest(), WaitStage::Disk);
            let lookup = times.outside_the_log(WaitStage::Queue);
            assert_eq!(lookup, StageTimes([0, 0, 0, 0, 835, 0].map(Duration::from_millis)));
        }
    }

    #[test]
    fn a_warning_counts_the_calls_since_the_previous_one() {
        let mut sender = Submission::new(read::Barrier, Duration::MAX).0.response;
        let mut log = SlowCallLog::default();
        let warnings = [1, 2, 9_000, 10_001].map(|ms| log.record(at(ms), &mut sender));
        assert_eq!(
            warnings.map(|warning| Some(warning?.suppressed)),
            [Some(0), None, None, Some(2)]
        );
    }
}
