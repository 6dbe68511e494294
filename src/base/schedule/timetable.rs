//! The due times of a schedule.

use std::time::Duration;
use std::{fmt, iter};

#[cfg(feature = "cron")]
use super::cron::CronTimes;
use crate::base::codec::impl_encode;
use crate::base::wall_clock::MAX_TIME;
use crate::error::{Error, Result};

/// The maximum number of due times that `Timetable::first_shared` compares, and that
/// `Timetable::count` counts for a cron pattern. The limit exists because each one costs a search.
const MAX_COUNT: usize = 10_000;

/// The stored form of a schedule's due times. Every build can decode it, even without the feature
/// `cron`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Timing {
    /// A fixed interval, in milliseconds.
    Every(u64),
    /// The pattern and the zone, as the user has written them.
    Cron { pattern: String, zone: String },
}

impl_encode!(enum Timing { 1: Every(interval), 2: Cron { pattern, zone } });

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Every(interval) => write!(f, "every {:?}", Duration::from_millis(*interval)),
            Self::Cron { pattern, zone } => write!(f, "{pattern:?} in {zone}"),
        }
    }
}

/// A [`Timing`] that this build can compute.
pub(crate) enum Timetable {
    /// A fixed interval in milliseconds, never 0.
    Every(u64),
    #[cfg(feature = "cron")]
    Cron(Box<CronTimes>),
}

impl Timetable {
    pub(crate) fn new(timing: &Timing) -> Result<Self> {
        match timing {
            Timing::Every(0) => Err(Error::invalid("the interval is zero (minimum 1 ms)")),
            Timing::Every(interval) => Ok(Self::Every(*interval)),
            #[cfg(feature = "cron")]
            Timing::Cron { pattern, zone } => Ok(Self::Cron(CronTimes::new(pattern, zone)?.into())),
            #[cfg(not(feature = "cron"))]
            Timing::Cron { .. } => Err(Error::invalid(format!(
                "cannot compute {timing}: build the program with the feature \"cron\" of quorate"
            ))),
        }
    }

    /// Returns the first due time that is later than `time`.
    pub(crate) fn next_after(&self, time: u64) -> Option<u64> {
        let next = match self {
            Self::Every(interval) => (time - time % interval).checked_add(*interval),
            #[cfg(feature = "cron")]
            Self::Cron(times) => times.next_after(time),
        };
        next.filter(|next| *next <= MAX_TIME)
    }

    /// Counts the due times in `(after, until]`. For a cron pattern, stops at `MAX_COUNT`.
    pub(crate) fn count(&self, after: u64, until: u64) -> u64 {
        match self {
            Self::Every(interval) => (until / interval).saturating_sub(after / interval),
            #[cfg(feature = "cron")]
            Self::Cron(_) => self.between(after, until).take(MAX_COUNT).count() as u64,
        }
    }

    /// Takes the last `runs` due times in `(after, until]`, and returns the oldest of them.
    ///
    /// This is a binary search, so it is fast even after a long outage.
    pub(crate) fn oldest_of_latest(&self, after: u64, until: u64, runs: usize) -> Option<u64> {
        // Search for the earliest time after which at most `runs` due times remain.
        let has_more = |after| self.between(after, until).nth(runs).is_some();
        let mut low = after;
        let mut high = if has_more(after) { until } else { after };
        while high - low > 1 {
            let middle = low.midpoint(high);
            if has_more(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        self.between(high, until).next()
    }

    /// Returns the first time in `(after, until]` that is also due under `other`.
    ///
    /// If the search reaches its limit, it returns the due time of `other` that it has reached. No
    /// shared time is earlier.
    pub(crate) fn first_shared(&self, other: &Self, after: u64, until: u64) -> Option<u64> {
        let mut candidate = other.between(after, until).next()?;
        for _ in 0..MAX_COUNT {
            let own = self.between(candidate - 1, until).next()?;
            if own == candidate {
                break;
            }
            candidate = other.between(own - 1, until).next()?;
        }
        Some(candidate)
    }

    fn between(&self, after: u64, until: u64) -> impl Iterator<Item = u64> {
        let all = iter::successors(self.next_after(after), |time| self.next_after(*time));
        all.take_while(move |time| *time <= until)
    }
}
