//! The start times of jobs, which are times of the wall clock.
//!
//! A job with a start time has a delay too: the span until that time, as its producer saw it. The
//! delay normally ends the wait. The lease clock omits most of an outage, so the job also becomes
//! ready when an entry states that its time has come (`cluster/replication/wall_time.rs`).

use bytes::BytesMut;

use super::{JobStep, NO_LEASE};
use crate::base::codec::Encode;
use crate::state_machine::queue::record::{JobKey, JobPart, JobRecord, JobState, StartRecord};

impl JobStep<'_, '_> {
    /// Ends the waits for all start times up to `wall_time`, until the step is full.
    pub(in crate::state_machine) fn handle_start_times(&mut self, wall_time: u64) {
        while !self.step.is_full()
            && let Some((_, key)) = self.index.first_start().filter(|(time, _)| *time <= wall_time)
        {
            let key = Vec::from(key);
            let (job, _) = JobKey::parse(&key).expect("the index has only the keys of jobs");
            let until = self.take_start(job).expect("the index has only live keys").backoff_until;
            if let Some(record) = self.take(job, JobState::Delayed) {
                self.wait(job, JobRecord { until, ..record });
            } else if let Some(record) = self.get(job, JobState::Blocked) {
                self.put_record(job, JobState::Blocked, &JobRecord { until, ..record }, NO_LEASE);
            }
        }
    }

    /// Makes `record`, which belongs to the job `older`, the record of the job that replaces it.
    ///
    /// A start time belongs to its value: that of the older job ends, and the newer job keeps its
    /// own.
    pub(super) fn coalesce(
        &mut self,
        older: JobKey<'_>,
        record: &mut JobRecord,
        newer_id: &[u8],
        newer: &JobRecord,
    ) {
        let has_failed = record.attempts > 0;
        if let Some(start) = self.take_start(older)
            && has_failed
        {
            record.until = start.backoff_until;
        }
        record.coalesce(newer);

        let job = JobKey { id: newer_id, ..older };
        let Some(start) = self.start_of(job) else { return };
        let backoff_until = if has_failed { record.until } else { 0 };
        record.until = newer.until.max(backoff_until);
        if backoff_until != start.backoff_until {
            self.put_start(job, StartRecord { backoff_until, ..start });
        }
    }

    pub(super) fn put_start(&mut self, job: JobKey<'_>, start: StartRecord) {
        let mut bytes = BytesMut::new();
        start.encode_to(&mut bytes);
        self.put_indexed(&job.buffered(JobPart::Start), &bytes, NO_LEASE);
    }

    /// Deletes and returns the start time of a job, if it has one.
    pub(super) fn take_start(&mut self, job: JobKey<'_>) -> Option<StartRecord> {
        let start = self.start_of(job)?;
        self.delete(&job.buffered(JobPart::Start));
        Some(start)
    }

    fn start_of(&self, job: JobKey<'_>) -> Option<StartRecord> {
        // Most stores have no start time, and then need no lookup.
        self.index.first_start()?;
        self.step.view().get(&job.buffered(JobPart::Start)).as_ref().map(StartRecord::of)
    }
}
