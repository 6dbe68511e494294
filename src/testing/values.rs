//! Short constructors for the values in unit tests.

use std::time::Duration;

use crate::base::ids::Revision;
use crate::base::time::Instant;

pub(crate) fn rev(revision: u64) -> Revision {
    Revision::new(revision)
}

pub(crate) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}
