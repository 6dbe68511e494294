//! The schedules whose stored definitions differ from those of a node's or a client's runners.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::alarm::{Alarm, AlarmKind};
use super::label_value::label_value;
use super::role_records::shorten;
use super::sync::Mutex;
use super::time::Instant;

/// How long the definitions can differ without an alarm. They always do during a deployment.
const DEPLOYMENT_TIME: Duration = Duration::from_secs(600);

/// Each entry counts for as long as its runner holds it.
#[derive(Default)]
pub struct ReplacedSchedules(Mutex<Vec<Weak<ReplacedSchedule>>>);

pub struct ReplacedSchedule {
    /// The scope and the name of the schedule.
    name: String,
    /// The key of the record. Only a client that may read it sees the alarm.
    key: Vec<u8>,
    since: Instant,
}

impl ReplacedSchedules {
    /// Notes a schedule until the result is dropped.
    pub fn add(&self, now: Instant, name: &[u8], key: &[u8]) -> Arc<ReplacedSchedule> {
        let name = label_value(shorten(name));
        let schedule = Arc::new(ReplacedSchedule { name, key: key.to_vec(), since: now });
        let mut all = self.0.lock();
        // Remove the dropped entries only before the list grows, so that adding stays cheap.
        if all.len() == all.capacity() {
            all.retain(|schedule| schedule.strong_count() > 0);
        }
        all.push(Arc::downgrade(&schedule));
        schedule
    }

    /// Returns the alarms about the schedules whose records are readable.
    pub fn alarms(&self, now: Instant, is_readable: impl Fn(&[u8]) -> bool) -> Vec<Alarm> {
        let all = self.0.lock();
        let lasting = all.iter().filter_map(Weak::upgrade).filter(|schedule| {
            now.since(schedule.since) >= DEPLOYMENT_TIME && is_readable(&schedule.key)
        });
        lasting.map(|schedule| schedule.alarm()).collect()
    }
}

impl ReplacedSchedule {
    fn alarm(&self) -> Alarm {
        let problem = format!(
            "the stored schedule \"{}\" differs from the definition of a runner in this process",
            self.name
        );
        let remedy = "restart this process to store its definition, or deploy the version that has \
                      the stored one";
        Alarm::new(AlarmKind::ScheduleReplaced, problem, remedy)
    }
}
