//! Looks for schedules that make no jobs, for the alarm and the log.
//!
//! Members search, and not runners, because a common cause is that no runner is left. The search
//! runs in the event loop, so each step examines a limited number of schedules.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use bytes::Bytes;

use super::job_reports::shown_name;
use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;
use crate::base::log_limit::LogLimit;
use crate::base::schedule::{ScheduleOutline, is_overdue};
use crate::base::time::{Instant, whole_millis};
use crate::cluster::lifecycle::Core;
use crate::mvcc::RangeSet;
use crate::state_machine::StateMachine;
use crate::state_machine::queue::{JobState, SCHEDULED_PREFIX};
use crate::state_machine::reserved::{ReservedKey, ReservedKind};

/// The time between two steps of the search.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The number of schedules that one step examines.
const VISITED_SCHEDULES: usize = 1024;

/// The number of cron patterns that one step evaluates. Each version of a record needs this once.
const EVALUATED_PATTERNS: usize = 32;

/// The number of schedules whose changes are logged in a minute.
const LOGGED_SCHEDULES: u32 = 10;

pub(super) struct ScheduleReports {
    next_search: Instant,
    /// The key at which the search continues.
    resume_at: Bytes,
    /// The keys of the schedules that make no jobs.
    stalled: BTreeMap<Bytes, ScheduleStall>,
    log: LogLimit,
}

/// Why a schedule makes no jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduleStall {
    /// The last job is claimed. `queue` is the directory of its queue.
    JobRunning {
        queue: Bytes,
    },
    /// The next run waits for the last job, which no worker has claimed.
    JobWaiting {
        queue: Bytes,
    },
    /// No runner is left, or the runners cannot enqueue the job.
    Unhandled,
    /// The runners skip each run, because they cannot enqueue its job in time.
    Skipping,
    Unreadable,
}

impl fmt::Display for ScheduleStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::JobRunning { .. } => "its last job is still running",
            Self::JobWaiting { .. } => "its last job is still waiting",
            Self::Unhandled => "no runner has enqueued its overdue run",
            Self::Skipping => "its latest runs were skipped",
            Self::Unreadable => "its record is unreadable",
        })
    }
}

impl ScheduleReports {
    pub(super) fn new() -> Self {
        Self {
            next_search: Instant::default(),
            resume_at: Bytes::new(),
            stalled: BTreeMap::new(),
            log: LogLimit::with_burst(LOGGED_SCHEDULES),
        }
    }

    pub(super) fn end_iteration(
        &mut self,
        now: Instant,
        read_wall_clock: impl FnOnce() -> Duration,
        core: &Core,
    ) {
        // Without a connection, the records of this member may be out of date.
        if now >= self.next_search && core.is_connected() {
            self.next_search = now.after(SEARCH_INTERVAL);
            self.search(now, whole_millis(read_wall_clock()), core);
        }
    }

    fn search(&mut self, now: Instant, wall_time: u64, core: &Core) {
        let start = std::mem::take(&mut self.resume_at);
        let schedules = core.machine().schedules().by_key.range(start.clone()..);
        let mut found = BTreeMap::new();
        let mut patterns = 0;
        let mut end = Unbounded;
        for (visited, (key, outline)) in schedules.enumerate() {
            if visited == VISITED_SCHEDULES || patterns == EVALUATED_PATTERNS {
                self.resume_at = key.clone();
                end = Excluded(key.clone());
                break;
            }
            let stall = match outline {
                None => Some(ScheduleStall::Unreadable),
                Some(outline) if outline.is_paused => None,
                Some(outline) => {
                    patterns += usize::from(outline.needs_calendar());
                    find_stall(core.machine(), wall_time, key, outline)
                }
            };
            found.extend(stall.map(|stall| (key.clone(), stall)));
        }

        let before = self.stalled.range((Included(start), end)).map(|(key, _)| key);
        for key in Vec::from_iter(before.filter(|key| !found.contains_key(*key)).cloned()) {
            self.stalled.remove(&key);
            self.report(now, core, key, None);
        }
        for (key, stall) in found {
            let previous = self.stalled.insert(key.clone(), stall.clone());
            if previous.is_none() {
                self.report(now, core, key, Some(stall));
            }
        }
    }

    fn report(&self, now: Instant, core: &Core, key: Bytes, stall: Option<ScheduleStall>) {
        let Some(hidden) = self.log.admit(now) else { return };
        let cluster = core.address().cluster;
        let member = core.name().to_owned();
        log_event(move || {
            let schedule = shown_name(&key);
            if let Some(reason) = stall {
                tracing::warn!(
                    %cluster, member, schedule, reason = %Escaped(&reason), hidden,
                    "a schedule makes no jobs"
                );
            } else {
                tracing::info!(
                    %cluster, member, schedule, hidden, "a schedule is not stalled any more"
                );
            }
        });
    }

    /// Returns the readable schedules that make no jobs, without visiting those of other tenants.
    pub(super) fn stalled<'a>(
        &'a self,
        readable: &'a RangeSet,
    ) -> impl Iterator<Item = (&'a Bytes, &'a ScheduleStall)> {
        readable.ranges().filter(|range| range.single().is_none()).flat_map(|range| {
            let end = range.end().map_or(Unbounded, Excluded);
            self.stalled.range::<[u8], _>((Included(range.start()), end))
        })
    }
}

/// Returns why a schedule that is not paused makes no jobs, or `None` if it is on time.
fn find_stall(
    machine: &StateMachine,
    wall_time: u64,
    key: &[u8],
    outline: &ScheduleOutline,
) -> Option<ScheduleStall> {
    let missing = outline.missing_runs();
    let is_late = |due: Option<u64>| due.is_some_and(|due| is_overdue(due, wall_time));
    let is_unhandled = is_late(missing.unhandled);
    let is_waiting = is_unhandled && outline.waits_for_jobs();
    let is_skipping = missing.keeps_skipping;
    if (is_waiting || is_skipping || is_late(missing.skipped))
        && let Some((queue, state)) = find_unfinished_job(machine, key, outline)
    {
        if state == JobState::Claimed {
            return Some(ScheduleStall::JobRunning { queue });
        }
        if is_waiting {
            return Some(ScheduleStall::JobWaiting { queue });
        }
    }
    if is_unhandled {
        return Some(ScheduleStall::Unhandled);
    }
    is_skipping.then_some(ScheduleStall::Skipping)
}

/// Returns the directory of the queue, and the state of the job that holds the ordering key.
///
/// That need not be the record's last job: it can be from a deleted schedule with the same name.
fn find_unfinished_job(
    machine: &StateMachine,
    key: &[u8],
    outline: &ScheduleOutline,
) -> Option<(Bytes, JobState)> {
    let key = ReservedKey::parse(key)?;
    let directory = ReservedKind::Queue.directory(&outline.queue).ok()?;
    let queue = Bytes::from([key.scope, &directory].concat());
    let ordering_key = Bytes::from([SCHEDULED_PREFIX.as_bytes(), &key.name].concat());
    let state = machine.jobs().state_of_oldest(&queue, &ordering_key)?;
    Some((queue, state))
}
