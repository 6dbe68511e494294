//! What the roles of one node or client have done, for its alarms and its metrics.
//!
//! A record outlives its loop, because counters must not restart and an alarm must stay visible.
//! All loops with the same kind and name share a record.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::alarm::{Alarm, AlarmKind, name_and_count};
use super::label_value::label_value;
use super::lock_record::LockRecord;
use super::poll_records::PollRecords;
use super::replaced_schedules::ReplacedSchedules;
use super::sync::Mutex;
use super::time::Instant;
use super::undecodable_records::UndecodableRecords;

/// The number of names of each kind that have their own record. Further names share one record.
const MAX_NAMES: usize = 50;

/// The maximum length of the name and of the directory that a record keeps.
const MAX_NAME_BYTES: usize = 256;

/// How long a failure or a stall counts for the alarms.
const ALARM_AGE: Duration = Duration::from_secs(300);

/// This many recent failures raise an alarm.
const ALARM_FAILURES: usize = 3;

/// The records of all roles of a node or a client.
#[derive(Default)]
pub struct RoleRecords {
    /// The records of the loops, by kind and by name.
    loops: Mutex<BTreeMap<&'static str, BTreeMap<String, Arc<RoleRecord>>>>,
    /// The locks that callers acquire without a loop.
    pub locks: LockRecord,
    /// The polls of each running loop.
    pub polls: PollRecords,
    pub replaced_schedules: ReplacedSchedules,
    pub undecodable_records: UndecodableRecords,
}

/// The record of one role.
pub struct RoleRecord {
    /// The kind of the role, such as "election".
    pub kind: &'static str,
    /// The scope and the name of the role. Empty in the record that further names share.
    pub name: String,
    /// The prefix of the role's keys. Only a client that may read it sees the alarms of the role.
    directory: Vec<u8>,
    state: Mutex<RoleRecordState>,
}

#[derive(Default)]
struct RoleRecordState {
    counts: RoleCounts,
    /// The times of the last [`ALARM_FAILURES`] failures, oldest first.
    failed_at: VecDeque<Instant>,
    /// The number of stalls that have not ended.
    stalled: u64,
    stall_ended_at: Option<Instant>,
}

/// The numbers that the metrics show of a role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoleCounts {
    pub held: u64,
    pub gains: u64,
    pub failures: u64,
    pub stalls: u64,
}

impl RoleRecords {
    /// Returns the record of a role, and creates it if needed.
    pub fn get(&self, kind: &'static str, name: &[u8], directory: &[u8]) -> Arc<RoleRecord> {
        let mut name = label_value(shorten(name));
        let mut directory = shorten(directory).to_vec();
        let mut kinds = self.loops.lock();
        let records = kinds.entry(kind).or_default();
        if records.len() >= MAX_NAMES && !records.contains_key(&name) {
            name.clear();
            directory.clear();
        }
        let record = records.entry(name.clone()).or_insert_with(|| {
            Arc::new(RoleRecord { kind, name, directory, state: Mutex::default() })
        });
        Arc::clone(record)
    }

    pub fn all(&self) -> Vec<Arc<RoleRecord>> {
        self.loops.lock().values().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Returns the alarms about the roles whose keys are readable.
    pub fn alarms(&self, now: Instant, is_readable: impl Fn(&[u8]) -> bool) -> Vec<Alarm> {
        let mut records = self.all();
        records.retain(|record| is_readable(&record.directory));
        let failing = records.iter().filter_map(|record| record.failure_alarm(now));
        let stalled = records.iter().filter_map(|record| record.stall_alarm(now));
        let replaced = self.replaced_schedules.alarms(now, &is_readable);
        let stalled = stalled.chain(self.polls.alarms(now, is_readable));
        let remedy = "the log of this process names them";
        let lists =
            [Vec::from_iter(failing), Vec::from_iter(stalled), replaced].map(Vec::into_iter);
        lists.into_iter().flat_map(|alarms| name_and_count(alarms, |alarm| alarm, remedy)).collect()
    }
}

/// Returns the part of a name or a directory that a record keeps.
pub(super) fn shorten(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(MAX_NAME_BYTES)]
}

impl RoleRecord {
    pub fn on_gained(&self) {
        let counts = &mut self.state.lock().counts;
        counts.held += 1;
        counts.gains += 1;
    }

    pub fn on_ended(&self) {
        self.state.lock().counts.held -= 1;
    }

    pub fn on_failed(&self, now: Instant) {
        let mut state = self.state.lock();
        state.counts.failures += 1;
        if state.failed_at.len() == ALARM_FAILURES {
            state.failed_at.pop_front();
        }
        state.failed_at.push_back(now);
    }

    pub fn on_stalled(&self) {
        let mut state = self.state.lock();
        state.counts.stalls += 1;
        state.stalled += 1;
    }

    pub fn on_stall_ended(&self, now: Instant) {
        let mut state = self.state.lock();
        state.stalled -= 1;
        state.stall_ended_at = Some(now);
    }

    #[cfg(any(test, feature = "metrics"))]
    pub fn counts(&self) -> RoleCounts {
        self.state.lock().counts
    }

    /// The alarm omits the error, which may contain data that an operator's client may not read.
    fn failure_alarm(&self, now: Instant) -> Option<Alarm> {
        let state = self.state.lock();
        let recent = state.failed_at.iter().filter(|at| now.since(**at) < ALARM_AGE);
        (recent.count() == ALARM_FAILURES).then(|| {
            let problem = format!("the work of {} has failed repeatedly", self.describe());
            let remedy = "read the errors in the log of this process; the work is tried again";
            Alarm::new(AlarmKind::RoleFailing, problem, remedy)
        })
    }

    fn stall_alarm(&self, now: Instant) -> Option<Alarm> {
        let state = self.state.lock();
        let is_recent = state.stall_ended_at.is_some_and(|at| now.since(at) < ALARM_AGE);
        (state.stalled > 0 || is_recent).then(|| {
            let problem = format!("the work of {} has stalled", self.describe());
            let remedy = "find what the work waits for, and restart the process if a thread hangs";
            Alarm::new(AlarmKind::RoleStalled, problem, remedy)
        })
    }

    fn describe(&self) -> String {
        let kind = self.kind;
        // A label keeps its quotes, and `Alarm::new` escapes only what changes the layout.
        let name = self.name.replace('"', "\\\"");
        if name.is_empty() { format!("a further {kind}") } else { format!("the {kind} \"{name}\"") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default().after(Duration::from_secs(seconds))
    }

    fn kinds(records: &RoleRecords, seconds: u64) -> Vec<AlarmKind> {
        records.alarms(at(seconds), |_| true).iter().map(|alarm| alarm.kind).collect()
    }

    /// ALM-13
    #[test]
    fn three_failures_within_five_minutes_are_an_alarm() {
        let records = RoleRecords::default();
        let record = records.get("election", b"cron", b"key");
        for (seconds, is_raised) in [(0, false), (200, false), (300, false), (301, true)] {
            record.on_failed(at(seconds));
            assert_eq!(kinds(&records, seconds) == [AlarmKind::RoleFailing], is_raised);
        }
        assert_eq!(records.alarms(at(301), |directory| directory != b"key"), []);
        assert_eq!(kinds(&records, 499), [AlarmKind::RoleFailing]);
        assert_eq!(kinds(&records, 500), []);
    }

    /// ALM-13
    #[test]
    fn a_stall_is_an_alarm_until_five_minutes_after_its_end() {
        let records = RoleRecords::default();
        let record = records.get("lock", b"export", b"key");
        record.on_stalled();
        assert_eq!(kinds(&records, 1000), [AlarmKind::RoleStalled]);
        record.on_stall_ended(at(1000));
        assert_eq!(kinds(&records, 1299), [AlarmKind::RoleStalled]);
        assert_eq!(kinds(&records, 1300), []);
    }

    #[test]
    fn a_name_stays_between_its_quotes_and_on_its_line() {
        let records = RoleRecords::default();
        records.get("lock", "ü\" \\\"\u{2028}\u{202e}\n".as_bytes(), b"").on_stalled();
        assert_eq!(
            records.alarms(at(0), |_| true)[0].problem,
            r#"the work of the lock "ü\" \x5c\"\u{2028}\u{202e}\x0a" has stalled"#
        );
    }

    #[test]
    fn many_names_share_a_record_and_leave_room_for_other_kinds() {
        let records = RoleRecords::default();
        for number in 0..1000 {
            records.get("lock", format!("user {number}").as_bytes(), b"").on_gained();
        }
        assert_eq!(records.all().len(), MAX_NAMES + 1);
        assert_eq!(records.get("lock", b"user 0", b"").counts().held, 1);
        assert_eq!(records.get("lock", b"user 999", b"").counts().held, 950);
        assert_eq!(records.get("election", &[b'e'; 999], b"").name.len(), MAX_NAME_BYTES);
    }
}
