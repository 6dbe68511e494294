//! The faults of disks: slow and failing operations, and corrupt files.

use std::path::Path;
use std::time::Duration;

use super::context::Context;
use super::events::{ActiveFault, SimEvent};
use super::fault_state::FaultState;
use super::machines::Machines;
use crate::disk::Plan;
use crate::faults::Fault;
use crate::node::{HISTORY, SimNode};

/// The maximum number of disk operations before an injected failure occurs.
const MAX_OPS_BEFORE_FAILURE: u64 = 40;

/// The maximum free space of a disk that becomes full, in bytes.
const MAX_FREE_BYTES: u64 = 64 << 10;

const SECTOR_BYTES: usize = 512;

/// After a failed read, a member cannot read its values for up to this many election timeouts.
const MAX_UNREADABLE_ELECTIONS: u32 = 3;

/// Slows, fails and corrupts disks.
///
/// A method that begins a fault returns a description for the event log.
pub(crate) struct DiskFaultHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) faults: &'a FaultState,
}

impl DiskFaultHandler<'_> {
    /// Begins a [`Fault::SlowDisk`] or a [`Fault::StalledDisk`].
    pub(super) fn slow(&mut self, fault: Fault, position: usize, duration: Duration) -> String {
        let delay = self.cx.rng.duration(Duration::from_millis(1), Duration::from_millis(100));
        if fault == Fault::StalledDisk {
            self.stall(position, duration);
            return self.machines.name(position);
        }
        self.machines[position].disk_delay = delay;
        self.cx.schedule(duration, SimEvent::EndFault(ActiveFault::SlowDisk(position)));
        format!("{} delayed by {delay:?}", self.machines.name(position))
    }

    /// Stalls a disk, so that it completes no operation for `duration`.
    pub(crate) fn stall(&mut self, position: usize, duration: Duration) {
        let node = &mut self.machines[position];
        node.stalled_until = node.stalled_until.max(self.cx.after(duration));
    }

    /// Begins a [`Fault::FailedWrite`], a [`Fault::FailedRead`] or a [`Fault::FullDisk`].
    pub(super) fn fail(&mut self, fault: Fault, position: usize, duration: Duration) -> String {
        let disk_ops = self.cx.rng.below(MAX_OPS_BEFORE_FAILURE);
        let fails_sync = self.cx.rng.chance(500_000);
        let node = &mut self.machines[position];
        node.has_io_faults = true;
        match fault {
            Fault::FailedWrite if fails_sync => node.disk.fail_sync(disk_ops / 4),
            Fault::FailedWrite => node.disk.plan(Plan::FailAt(disk_ops)),
            Fault::FailedRead => {
                node.may_fail_reads = true;
                node.disk.fail_read(disk_ops);
                let longest = node.settings.election_timeout * MAX_UNREADABLE_ELECTIONS;
                let span = self.cx.rng.duration(Duration::ZERO, longest);
                node.unreadable_until = self.cx.after(span);
            }
            _ => {
                let free_bytes = disk_ops * MAX_FREE_BYTES / MAX_OPS_BEFORE_FAILURE;
                node.disk.set_capacity(Some(node.disk.used() + free_bytes));
                self.cx.schedule(duration, SimEvent::EndFault(ActiveFault::FullDisk(position)));
            }
        }
        node.name.clone()
    }

    /// Flips a bit in a random file of a member. Returns `None` if no file may be corrupt now.
    pub(super) fn flip_random_bit(&mut self, fault: Fault, position: usize) -> Option<String> {
        if self.faults.is_bootstrapping {
            return None;
        }
        let node = &self.machines[position];
        let is_repairable = self.are_others_intact(node);
        if fault == Fault::BitRot && !node.is_corrupt && !is_repairable {
            return None;
        }
        // Corruption a history file only if the other members can repair it. A member with such
        // corruption still opens, so the checkers expect it to serve the corrupt value.
        let may_corrupt = |path: &Path| is_repairable || path.extension() != Some(HISTORY.as_ref());
        let (path, offset) = node.disk.corrupt_among(&mut self.cx.rng, may_corrupt)?;
        Some(format!("{} at byte {offset} of {}", node.name, path.display()))
    }

    /// Corrupts a random history file of a member. Returns `None` if no file may be corrupt now.
    pub(super) fn corrupt_history(&mut self, position: usize) -> Option<String> {
        if self.faults.is_bootstrapping || !self.are_others_intact(&self.machines[position]) {
            return None;
        }
        let rng = &mut self.cx.rng;
        let node = &mut self.machines[position];
        let path = rng.pick(&node.files(HISTORY))?.clone();
        // Most of a small file is padding, so choose among the bytes that are not zero.
        let draw_offset = |bytes: &[u8]| {
            let used: Vec<usize> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
            rng.pick(&used).copied()
        };
        let offset = node.disk.look(&path, draw_offset).ok()??;

        let (corruption, result) = match rng.below(10) {
            0 => {
                node.disk.delete(&path);
                ("removed", Ok(()))
            }
            1 => ("truncated", node.disk.edit(&path, |bytes| bytes.truncate(offset))),
            2 | 3 => {
                node.has_io_faults = true;
                ("unreadable", node.disk.fail_byte(&path, offset as u64))
            }
            4..7 => {
                let zero_sector = |bytes: &mut Vec<u8>| {
                    let mut sectors = bytes.chunks_mut(SECTOR_BYTES);
                    if let Some(sector) = sectors.nth(offset / SECTOR_BYTES) {
                        sector.fill(0);
                    }
                };
                ("zeroed", node.disk.edit(&path, zero_sector))
            }
            _ => ("flipped", node.disk.edit(&path, |bytes| bytes[offset] ^= 1 << rng.below(8))),
        };
        result.expect("the file exists");
        Some(format!("{}: {} {corruption} at byte {offset}", node.name, path.display()))
    }

    /// Returns whether the intact disks of the other members form a quorum.
    fn are_others_intact(&self, node: &SimNode) -> bool {
        self.machines.has_quorum_of(|other| !other.is_corrupt && other.id != node.id)
    }
}
