//! The due times of a cron pattern in a time zone. Only this file uses `croner` and `jiff`.

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{Cron, JobType};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::error::{Error, Result};

const MAX_TEXT_BYTES: usize = 512;

/// The name of each field of a pattern with seconds, and the number of its values.
const FIELDS: [(&str, u16); 6] =
    [("second", 60), ("minute", 60), ("hour", 24), ("day", 31), ("month", 12), ("weekday", 7)];

pub(crate) struct CronTimes {
    cron: Cron,
    zone: TimeZone,
}

impl CronTimes {
    pub(crate) fn new(pattern: &str, zone: &str) -> Result<Self> {
        check_len(zone)?;
        let cron = parse(pattern)?;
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
    pub(crate) fn next_after(&self, time: u64) -> Option<u64> {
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

/// Fails for a pattern that is invalid, or that runs at other times than it seems to.
pub(crate) fn check_pattern(pattern: &str) -> Result<()> {
    check_len(pattern)?;
    let fields = Vec::from_iter(pattern.split_whitespace());
    let mut problem = find_blank_in_field(&fields);
    if problem.is_none() {
        parse(pattern)?;
        problem = find_unused_step(&fields);
    }
    problem.map_or(Ok(()), |problem| {
        Err(Error::invalid(format!("the cron pattern {pattern:?} {problem}")))
    })
}

/// Fails for a valid pattern to which cron programs give different meanings.
pub(crate) fn check_unambiguous(pattern: &str) -> Result<()> {
    let fields = Vec::from_iter(pattern.split_whitespace());
    // A nickname such as `@daily` has no fields.
    let [time @ .., days, months, weekdays] = &fields[..] else { return Ok(()) };
    let rewritten =
        |days: &str, weekdays: &str| format!("{} {days} {months} {weekdays}", time.join(" "));
    let problem = if let Some(closed) = close_open_steps(weekdays) {
        format!(
            "a step of weekdays without an end can include Sunday or not: write {:?}, or list the \
             weekdays",
            rewritten(days, &closed)
        )
    } else if let Some([days, weekdays]) = require_both_days(days, weekdays) {
        format!(
            "with a step after a star, a day must match both the day and the weekday, or only one \
             of them: write {:?} for both, or a range instead of the star for one",
            rewritten(&days, &weekdays)
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("the cron pattern {pattern:?} is ambiguous, because {problem}")))
}

/// Returns the field of weekdays with an end for each step such as `1/2`, if it has such a step.
fn close_open_steps(weekdays: &str) -> Option<String> {
    let close = |item: &str| {
        let (start, step) = item.split_once('/')?;
        let end = match start.trim_start_matches('+') {
            "" | "*" | "?" => return None,
            range if range.contains('-') => return None,
            "7" => "7",
            name if name.starts_with(char::is_alphabetic) => "SAT",
            _ => "6",
        };
        Some(format!("{start}-{end}/{step}"))
    };
    let items = weekdays.split(',').map(|item| close(item).unwrap_or_else(|| item.to_owned()));
    Some(Vec::from_iter(items).join(",")).filter(|closed| closed != weekdays)
}

/// Returns the days and the weekdays with the meaning that they have in cron, if that differs.
///
/// In cron, a day must match both fields if one of them begins with a star. In `croner`, that is
/// so only for a star without a step, or with `+` before the weekdays.
fn require_both_days(days: &str, weekdays: &str) -> Option<[String; 2]> {
    let fields = [days, weekdays].map(|field| field.replace('?', "*"));
    let is_star = |field: &String| field.split(',').next() == Some("*");
    let has_step = |field: &String| field.starts_with("*/") || field.starts_with('/');
    if weekdays.starts_with('+') || fields.iter().any(is_star) || !fields.iter().any(has_step) {
        return None;
    }
    match fields.map(|field| field == "*/1") {
        // Each day matches in both meanings.
        [true, true] => None,
        [true, false] => Some(["*".to_owned(), weekdays.to_owned()]),
        [false, true] => Some([days.to_owned(), "*".to_owned()]),
        [false, false] => Some([days.to_owned(), format!("+{weekdays}")]),
    }
}

/// Describes a blank next to an operator, if it is clear what was meant.
///
/// `croner` accepts a step as a field of its own, so that such a blank shifts the earlier fields.
/// It refuses the other cases, but does not name the blank.
fn find_blank_in_field(fields: &[&str]) -> Option<String> {
    let spaced = fields.join(" ");
    let joined = [",", "-", "/"].into_iter().fold(spaced.clone(), |text, operator| {
        text.replace(&format!(" {operator}"), operator).replace(&format!("{operator} "), operator)
    });
    // If a step cannot belong to the previous field, it lacks its star.
    let starred = spaced.replace(" /", " */");
    let meant =
        [joined, starred].into_iter().find(|text| *text != spaced && parse(text).is_ok())?;
    Some(format!("has a blank next to a comma, a hyphen or a slash: write {meant:?}"))
}

/// Describes a step that selects a single value, and so is not the time between two runs.
fn find_unused_step(fields: &[&str]) -> Option<String> {
    let omitted = FIELDS.len().saturating_sub(fields.len());
    (omitted..).zip(fields).find_map(|(position, field)| {
        field.split(',').find_map(|item| {
            let step: u16 = item.split_once('/')?.1.split('#').next()?.parse().ok()?;
            let (name, count) = FIELDS[position];
            // A step of the size of its field is exact: `*/60` runs every 60 minutes.
            let value = only_value(position, item).filter(|_| step != 1 && step != count)?;
            Some(format!(
                "has a step that is too large: {item:?} matches only the {name} {value}; write \
                 \"{value}\" for that, a smaller step, or use Schedule::every for an interval"
            ))
        })
    })
}

/// Returns the value that `item` matches in the field at `position`, unless it matches several.
fn only_value(position: usize, item: &str) -> Option<u16> {
    let mut fields = ["*"; FIELDS.len()];
    fields[position] = item;
    let all = parse(&fields.join(" ")).ok()?.pattern;
    let components = [all.seconds, all.minutes, all.hours, all.days, all.months, all.days_of_week];
    match components[position].values()[..] {
        [value] => Some(value),
        _ => None,
    }
}

fn parse(pattern: &str) -> Result<Cron> {
    check_len(pattern)?;
    // Disallow years, because a pattern with a year would stop matching after that year.
    let parser = CronParser::builder().year(Year::Disallowed);
    // Accept steps such as `0/5`, which the schedules of Kubernetes and GitLab use.
    let parser = parser.sloppy_ranges(true);
    let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(pattern);
    cron.map_err(|error| {
        Error::invalid(format!("the cron pattern {pattern:?} is invalid: {error}"))
    })
}

fn check_len(text: &str) -> Result<()> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(Error::invalid(format!(
            "the pattern or the zone is too long: {} bytes (limit {MAX_TEXT_BYTES})",
            text.len()
        )));
    }
    Ok(())
}
