//! The space that is set aside for the errors of jobs.
//!
//! A failure must be recorded even if the store is full, and the state machine records some
//! failures itself, without a check of the quota. So each job counts toward the quota from the
//! start as if it had an error with a short reason. Its real error then takes the place of that
//! *allowance*. Otherwise the errors of a full queue would take the reserve that locks need. An
//! outcome has an allowance too, for its copy of the error or for a short result.
//!
//! The list of the workers that have failed a job does not count toward the quota, like the index.
//! It is smaller than the job. An allowance for it would overfill the stores of format 1.

use super::SHORT_REASON_BYTES;
use super::record::{FailureRecord, JobPart};
use crate::mvcc::Record;

/// The allowances of all jobs, in bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ErrorAllowance {
    granted: usize,
    used: usize,
    /// The size of the lists of failures.
    exempt: usize,
}

impl ErrorAllowance {
    /// Counts a key of a job that has become live.
    pub(super) fn add(&mut self, part: JobPart, key: &[u8], value_len: usize) {
        let Self { granted, used, exempt } = Self::of_key(part, key, value_len);
        self.granted += granted;
        self.used += used;
        self.exempt += exempt;
    }

    /// Reverses [`add`](Self::add).
    pub(super) fn remove(&mut self, part: JobPart, key: &[u8], value_len: usize) {
        let Self { granted, used, exempt } = Self::of_key(part, key, value_len);
        self.granted = self.granted.checked_sub(granted).expect("the key was counted");
        self.used = self.used.checked_sub(used).expect("the key was counted");
        self.exempt = self.exempt.checked_sub(exempt).expect("the key was counted");
    }

    pub(super) fn has_jobs(&self) -> bool {
        self.granted > 0
    }

    /// Returns the bytes that no error has taken yet, minus those that do not count.
    pub(super) fn unused(&self) -> isize {
        // A converted backup can contain errors and failures without their jobs.
        let unused = self.granted.saturating_sub(self.used);
        unused.cast_signed() - self.exempt.min(self.granted).cast_signed()
    }

    fn of_key(part: JobPart, key: &[u8], value_len: usize) -> Self {
        // The keys of a job's value and of its error have about the same length.
        let error_bytes = |reason_len| Record::size_of(key.len(), reason_len);
        match part {
            JobPart::Value | JobPart::Outcome => {
                Self { granted: error_bytes(SHORT_REASON_BYTES), ..Self::default() }
            }
            JobPart::Error | JobPart::Result => {
                Self { used: error_bytes(value_len.min(SHORT_REASON_BYTES)), ..Self::default() }
            }
            JobPart::Failures => {
                let exempt = error_bytes(value_len.min(FailureRecord::MAX_BYTES));
                Self { exempt, ..Self::default() }
            }
            JobPart::State(_)
            | JobPart::Start
            | JobPart::Pause
            | JobPart::Worker
            | JobPart::Slots
            | JobPart::Reservation => Self::default(),
        }
    }
}
