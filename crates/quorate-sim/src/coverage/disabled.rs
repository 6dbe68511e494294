//! A stand-in for `Coverage` that counts nothing. It is used without the feature `selftest`, where
//! no run reports coverage.

use super::RarePath;
use crate::checker::MemberEvent;
use crate::faults::Fault;
use quorate::NodeId;
use quorate::internals::WalStats;

/// Ignores all observations.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Coverage;

#[expect(clippy::unused_self, reason = "the methods have the signatures of the real coverage")]
impl Coverage {
    pub(crate) fn add_member(&mut self, _id: NodeId) {}

    pub(crate) fn count_fault(&mut self, _fault: Fault) {}

    pub(crate) fn hit(&mut self, _path: RarePath) {}

    pub(crate) fn on_event(&mut self, _now: u64, _event: &MemberEvent<'_>) {}

    pub(crate) fn on_envelope(&mut self, _from: usize, _to: usize, _envelope: &bytes::Bytes) {}

    pub(crate) fn on_log_written(&mut self, _position: usize, _stats: WalStats) {}

    pub(crate) fn set_overdue(&mut self, _position: usize, _is_overdue: bool) {}

    pub(crate) fn set_disk_full(&mut self, _position: usize, _is_full: bool) {}
}
