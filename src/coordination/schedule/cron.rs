//! The due times of a cron pattern in a time zone. Only this file uses `croner` and `jiff`.

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{Cron, JobType};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::error::{Error, Result};

const MAX_TEXT_BYTES: usize = 512;

pub(super) struct CronTimes {
    cron: Cron,
    zone: TimeZone,
}

impl CronTimes {
    pub(super) fn new(pattern: &str, zone: &str) -> Result<Self> {
        let len = pattern.len().max(zone.len());
        if len > MAX_TEXT_BYTES {
            return Err(Error::invalid(format!(
                "the pattern or the zone is too long: {len} bytes (limit {MAX_TEXT_BYTES})"
            )));
        }
        // Disallow years, because a pattern with a year would stop matching after that year.
        let parser = CronParser::builder().year(Year::Disallowed);
        // Accept steps such as `0/5`, which the schedules of Kubernetes and GitLab use.
        let parser = parser.sloppy_ranges(true);
        let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(pattern);
        let cron = cron.map_err(|error| {
            Error::invalid(format!("the cron pattern {pattern:?} is invalid: {error}"))
        })?;
        // Use the time zone rules that are compiled in, so that the due times do not depend on the
        // host.
        let found = TimeZoneDatabase::bundled().get(zone).ok().filter(|zone| !zone.is_unknown());
        let zone = found.ok_or_else(|| {
            Error::invalid(format!(
                "the time zone {zone:?} is unknown: use a name such as \"Europe/Berlin\""
            ))
        })?;
        Ok(Self { cron, zone })
    }

    /// Returns the first due time that is later than `time`.
    pub(super) fn next_after(&self, time: u64) -> Option<u64> {
        let after = Timestamp::from_second(i64::try_from(time / 1000).ok()?).ok()?;
        let next = self.search(after, self.zone.clone(), false)?;
        let next = self.find_matching_gap(after, next).unwrap_or(next);
        u64::try_from(next.as_millisecond()).ok().filter(|next| *next > time)
    }

    /// Finds a due time between `after` and `before` that a forward clock change skips. This
    /// happens at the start of daylight saving time. Returns the time of the first such change,
    /// which is when the skipped run is due instead.
    ///
    /// This is needed because `croner` drops such a run if the clock jumps to a day that the
    /// pattern does not match, as happens in Greenland.
    fn find_matching_gap(&self, after: Timestamp, before: Timestamp) -> Option<Timestamp> {
        if self.cron.determine_job_type() != JobType::FixedTime {
            return None;
        }
        let mut offset = self.zone.to_offset(after);
        for change in self.zone.following(after).take_while(|change| change.timestamp() < before) {
            let at = change.timestamp();
            let old_offset = std::mem::replace(&mut offset, change.offset());
            let gap = offset.duration_since(old_offset);
            // Find the next match as if the clock had not changed. If it is within `gap`, the
            // change skips it.
            let next = self.search(at, TimeZone::fixed(old_offset), true);
            if next.is_some_and(|next| next.duration_since(at) < gap) {
                return Some(at);
            }
        }
        None
    }

    fn search(&self, from: Timestamp, zone: TimeZone, is_inclusive: bool) -> Option<Timestamp> {
        let found = self.cron.find_next_occurrence(&from.to_zoned_datetime(zone), is_inclusive);
        Some(found.ok()?.timestamp())
    }
}
