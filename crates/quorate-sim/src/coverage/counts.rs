//! The counters of faults and rare paths.

use std::collections::BTreeMap;

use super::RarePath;
use crate::faults::Fault;

/// How often each fault occurred and each rare path was reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoverageCounts {
    pub(crate) faults: BTreeMap<Fault, u64>,
    pub paths: BTreeMap<RarePath, u64>,
}

impl CoverageCounts {
    pub(super) fn hit(&mut self, path: RarePath) {
        *self.paths.entry(path).or_default() += 1;
    }

    /// Counts `path` once for each increment of a counter from `before` to `now`.
    pub(super) fn add(&mut self, path: RarePath, before: u64, now: u64) {
        if now > before {
            *self.paths.entry(path).or_default() += now - before;
        }
    }
}
