//! The planned faults of a disk, and the counters of its operations and faults.

use std::io;

/// Determines which operations fail.
///
/// Only operations that change the disk count, such as create, write, sync, rename and remove. The
/// first operation after the plan was set has the number 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plan {
    /// No operation fails.
    #[default]
    Nothing,
    /// Only the operation with this number fails.
    FailAt(u64),
    /// The power fails during the operation with this number. This and all later operations fail.
    StopAt(u64),
}

/// The counters of a disk since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// All operations that change the disk: writes, syncs and changes of names.
    pub operations: u64,
    /// Operations that failed because of the [`Plan`].
    pub failed_operations: u64,
}

/// The effect of the planned faults on one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultEffect {
    /// No fault affects the operation.
    Passes,
    /// The operation fails. Later operations are not affected.
    Fails,
    /// The power fails during the operation.
    Stops,
    /// The power failed during an earlier operation.
    Off,
}

impl FaultEffect {
    pub(super) fn result(self) -> io::Result<()> {
        match self {
            Self::Passes => Ok(()),
            Self::Fails => Err(io::Error::other("injected")),
            Self::Stops | Self::Off => Err(io::Error::other("injected: the power is off")),
        }
    }
}

/// The planned faults of a disk.
#[derive(Clone, Debug, Default)]
pub(super) struct PlannedFaults {
    plan: Plan,
    /// The number of operations since the plan was set.
    operations: u64,
    /// Whether the plan has cut the power.
    is_off: bool,
    /// The number of syncs that succeed before one fails; `None` if none is to fail.
    pub(super) syncs_until_failure: Option<u64>,
    /// The number of reads that succeed before one fails; `None` if none is to fail.
    pub(super) reads_until_failure: Option<u64>,
    /// Whether all reads fail.
    pub(super) is_unreadable: bool,
    /// The maximum total size of all files in bytes; `None` for no limit.
    pub(super) capacity: Option<u64>,
}

impl PlannedFaults {
    pub(super) fn plan(&mut self, plan: Plan) {
        self.plan = plan;
        self.operations = 0;
        self.is_off = false;
    }

    /// Removes all planned faults and the capacity limit.
    pub(super) fn clear_faults(&mut self) {
        *self = Self { operations: self.operations, ..Self::default() };
    }

    /// Restores the power, and removes the plan if the plan had cut the power.
    pub(super) fn power_on(&mut self) {
        if self.is_off {
            self.plan(Plan::Nothing);
        }
    }

    /// Counts an operation that changes the disk, and returns the effect of the plan on it.
    pub(super) fn next_effect(&mut self) -> FaultEffect {
        let number = self.operations;
        self.operations += 1;
        if self.is_off {
            return FaultEffect::Off;
        }
        match self.plan {
            Plan::FailAt(at) if number == at => FaultEffect::Fails,
            Plan::StopAt(at) if number >= at => {
                self.is_off = true;
                FaultEffect::Stops
            }
            _ => FaultEffect::Passes,
        }
    }
}

/// Decrements `left`, the number of operations before a planned failure. Returns whether the
/// current operation must fail.
pub(super) fn count_down(left: &mut Option<u64>) -> bool {
    let is_due = *left == Some(0);
    *left = left.and_then(|count| count.checked_sub(1));
    is_due
}
