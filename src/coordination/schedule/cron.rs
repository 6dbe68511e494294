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
        // With years, a valid pattern could later be one that never matches.
        let parser = CronParser::builder().year(Year::Disallowed);
        let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(pattern);
        let cron = cron.map_err(|error| {
            Error::invalid(format!("the cron pattern {pattern:?} is invalid: {error}"))
        })?;
        // The rules are part of the program, so the due times do not depend on its host.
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

    /// Returns the end of the first gap between two times in which a fixed time matches.
    ///
    /// `croner` drops such a run if the gap ends on a day that does not match, as in Greenland.
    fn find_matching_gap(&self, after: Timestamp, before: Timestamp) -> Option<Timestamp> {
        if self.cron.determine_job_type() != JobType::FixedTime {
            return None;
        }
        let mut offset = self.zone.to_offset(after);
        let mut changes = self.zone.following(after).take_while(|it| it.timestamp() < before);
        changes.find_map(|change| {
            let at = change.timestamp();
            let old = std::mem::replace(&mut offset, change.offset());
            let skipped = self.search(at, TimeZone::fixed(old), true)?;
            (skipped.duration_since(at) < offset.duration_since(old)).then_some(at)
        })
    }

    fn search(&self, from: Timestamp, zone: TimeZone, is_inclusive: bool) -> Option<Timestamp> {
        let found = self.cron.find_next_occurrence(&from.to_zoned_datetime(zone), is_inclusive);
        Some(found.ok()?.timestamp())
    }
}
