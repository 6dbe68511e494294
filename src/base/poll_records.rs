//! Which loops of a node or a client are waiting to be polled, for the alarm about them.
//!
//! Work may block the thread of its own loop, so the time between two polls says nothing. A loop
//! has a problem only if it was woken and its task does not poll it. That also covers a role that
//! was granted while its loop did not run, and it costs an idle loop no timer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::alarm::{Alarm, AlarmKind};
use super::role_records::shorten;
use super::sync::Mutex;
use super::time::Instant;

/// How long a woken loop can wait for its poll without an alarm. A busy executor needs much less.
const MAX_POLL_DELAY: Duration = Duration::from_secs(10);

/// The records of all loops that have not ended.
#[derive(Default)]
pub struct PollRecords(Mutex<NumberedRecords>);

#[derive(Default)]
struct NumberedRecords {
    records: BTreeMap<u64, Arc<PollRecord>>,
    last_number: u64,
}

impl PollRecords {
    /// Adds the record of a loop. The caller must [remove](Self::remove) it when the loop ends.
    pub(crate) fn add(&self, kind: &'static str, name: &[u8], directory: &[u8]) -> Arc<PollRecord> {
        let mut all = self.0.lock();
        all.last_number += 1;
        let record = Arc::new(PollRecord {
            number: all.last_number,
            kind,
            name: shorten(name).escape_ascii().to_string(),
            directory: directory.to_vec(),
            state: Mutex::new(PollState::Idle),
        });
        all.records.insert(record.number, Arc::clone(&record));
        record
    }

    pub(crate) fn remove(&self, record: &PollRecord) {
        self.0.lock().records.remove(&record.number);
    }

    /// Returns the alarms about the loops whose keys are readable.
    pub(super) fn alarms(&self, now: Instant, is_readable: impl Fn(&[u8]) -> bool) -> Vec<Alarm> {
        let all = self.0.lock();
        let overdue = all.records.values().filter(|record| record.is_overdue(now));
        let readable = overdue.filter(|record| is_readable(&record.directory));
        readable.map(|record| record.alarm()).collect()
    }
}

/// The record of one loop.
pub(crate) struct PollRecord {
    number: u64,
    /// The kind of the loop, such as "election".
    kind: &'static str,
    /// The scope and the name of the loop. Empty for a runner of schedules without a scope.
    name: String,
    /// The prefix of the loop's keys. Only a client that may read it sees the alarm.
    directory: Vec<u8>,
    state: Mutex<PollState>,
}

#[derive(Clone, Copy)]
enum PollState {
    /// The loop has not started, or it waits for an event.
    Idle,
    /// The loop has been waiting for a poll since this time.
    Woken(Instant),
    Polling,
    /// The wait for the next poll begins when the current one returns.
    WokenWhilePolling,
}

impl PollRecord {
    pub(crate) fn on_woken(&self, now: impl FnOnce() -> Instant) {
        let mut state = self.state.lock();
        *state = match *state {
            PollState::Idle => PollState::Woken(now()),
            PollState::Woken(since) => PollState::Woken(since),
            PollState::Polling | PollState::WokenWhilePolling => PollState::WokenWhilePolling,
        };
    }

    pub(crate) fn on_poll_began(&self) {
        *self.state.lock() = PollState::Polling;
    }

    pub(crate) fn on_poll_ended(&self, now: impl FnOnce() -> Instant) {
        let mut state = self.state.lock();
        let is_woken = matches!(*state, PollState::WokenWhilePolling);
        *state = if is_woken { PollState::Woken(now()) } else { PollState::Idle };
    }

    fn is_overdue(&self, now: Instant) -> bool {
        matches!(*self.state.lock(), PollState::Woken(since) if now >= since.after(MAX_POLL_DELAY))
    }

    fn alarm(&self) -> Alarm {
        let Self { kind, name, .. } = self;
        let label = if name.is_empty() { (*kind).to_owned() } else { format!("{kind} \"{name}\"") };
        let problem = format!(
            "the {label} is not polled: its loop was woken at least {MAX_POLL_DELAY:?} ago, and \
             has not run"
        );
        let remedy = "other work probably blocks its task, such as another role of the same \
                      `Replica::run`: move blocking work to its own thread, for example with \
                      `spawn_blocking`, and await the result";
        Alarm::new(AlarmKind::RoleStalled, problem, remedy)
    }
}
