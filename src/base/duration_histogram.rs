//! A histogram of the durations of writes, log syncs, jobs or locks, for the metrics.

use std::time::Duration;

use crate::base::time::nanos;

/// The first bucket begins at 2^10 ns, about a microsecond. It also counts shorter durations.
const MIN_EXPONENT: u32 = 10;

/// The last bucket ends at 2^42 ns, more than an hour. It also counts longer durations.
const MAX_EXPONENT: u32 = 42;

/// There are 2^3 buckets between two powers of two. The error is therefore at most 7%.
const SUB_BUCKET_BITS: u32 = 3;

const BUCKETS: usize = ((MAX_EXPONENT - MIN_EXPONENT) as usize) << SUB_BUCKET_BITS;

/// Counts durations in buckets of growing width. Recording a duration is a single addition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DurationHistogram([u64; BUCKETS]);

impl Default for DurationHistogram {
    fn default() -> Self {
        Self([0; BUCKETS])
    }
}

impl DurationHistogram {
    pub(crate) fn record(&mut self, duration: Duration) {
        let nanos = nanos(duration).clamp(1 << MIN_EXPONENT, (1 << MAX_EXPONENT) - 1);
        let exponent = nanos.ilog2();
        let sub_bucket = (nanos >> (exponent - SUB_BUCKET_BITS)) & ((1 << SUB_BUCKET_BITS) - 1);
        let octave = u64::from(exponent - MIN_EXPONENT) << SUB_BUCKET_BITS;
        self.0[usize::try_from(octave + sub_bucket).expect("the duration is clamped")] += 1;
    }

    /// Returns the middle of each bucket that is not empty, with the number of durations in it.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (Duration, u64)> {
        let filled = self.0.iter().zip(0_u64..).filter(|(count, _)| **count > 0);
        filled.map(|(count, bucket)| {
            let exponent = (bucket >> SUB_BUCKET_BITS) + u64::from(MIN_EXPONENT - SUB_BUCKET_BITS);
            let sub_bucket = bucket & ((1 << SUB_BUCKET_BITS) - 1);
            let start = ((1 << SUB_BUCKET_BITS) + sub_bucket) << exponent;
            (Duration::from_nanos(start + (1 << exponent) / 2), *count)
        })
    }
}

#[cfg(test)]
mod tests;
