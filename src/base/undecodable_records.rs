//! The records that the indexes of a node or a client cannot read, for the alarm about them.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use super::alarm::{Alarm, AlarmKind, name_and_count_part};
use super::ids::Revision;
use super::label_value::label_value;
use super::role_records::shorten;
use super::sync::Mutex;

/// How many undecodable records an index reports. The alarms name fewer, and show the next ones
/// when these are repaired.
pub const MAX_REPORTED_RECORDS: usize = 64;

/// Each report counts for as long as its index holds it.
#[derive(Default)]
pub struct UndecodableRecords(Mutex<Vec<Weak<[UndecodableRecord]>>>);

pub struct UndecodableRecord {
    /// The key, with the prefix of its scope.
    pub key: Vec<u8>,
    pub mod_revision: Revision,
}

impl UndecodableRecords {
    /// Notes some records of an index, until the result is dropped.
    #[cfg(feature = "serde")]
    pub fn add(&self, records: Vec<UndecodableRecord>) -> Arc<[UndecodableRecord]> {
        let report = Arc::from(records);
        let mut reports = self.0.lock();
        reports.retain(|report| report.strong_count() > 0);
        reports.push(Arc::downgrade(&report));
        report
    }

    /// Returns the alarms about the records that `is_shown` accepts.
    pub fn alarms(&self, is_shown: impl Fn(&UndecodableRecord) -> bool) -> Vec<Alarm> {
        let reports: Vec<Arc<_>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        // The indexes of one cache report the same records.
        let mut keys = BTreeSet::new();
        for report in &reports {
            let shown = report.iter().filter(|record| is_shown(record));
            keys.extend(shown.map(|record| record.key.as_slice()));
        }
        let is_full = reports.iter().any(|report| report.len() == MAX_REPORTED_RECORDS);
        let remedy = "they appear here when these records are repaired";
        name_and_count_part(keys.into_iter(), is_full, alarm, remedy)
    }
}

/// The alarm omits the error, which may describe data that an operator's client may not read.
fn alarm(key: &[u8]) -> Alarm {
    let key = label_value(shorten(key)).replace('"', "\\\"");
    let problem = format!("an index cannot read the record \"{key}\"");
    let remedy = "its look-ups fail or skip the record: upgrade this process if a newer version \
                  has written it, and otherwise repair or delete it; the log has the cause";
    Alarm::new(AlarmKind::UndecodableRecord, problem, remedy)
}
