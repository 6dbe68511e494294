//! Tracks which random faults can occur now, and the lasting effects of earlier faults.

use crate::faults::{Fault, Faults};

/// The state of the random faults.
pub(crate) struct FaultState {
    /// The kinds of faults, and their rates.
    pub(super) rates: Faults,
    /// Whether random faults occur.
    pub(crate) is_enabled: bool,
    /// A counter that increases whenever `rates` is replaced. Faults that were scheduled in an
    /// earlier generation are ignored.
    pub(super) generation: u64,
    /// The latest arrival time of any message that was sent while faults were enabled.
    pub(crate) delayed_until: u64,
    /// Whether the random faults that end a process are suspended.
    pub(crate) suspends_crashes: bool,
    /// Whether the faults have ever included false reports that a member is gone.
    pub(crate) had_false_crashes: bool,
    /// Whether a run is still bootstrapping its cluster.
    ///
    /// No bit rot is injected during that time, because a corrupt member would need an operator if
    /// its cluster never opens.
    pub(crate) is_bootstrapping: bool,
}

impl FaultState {
    /// Creates the state of a simulation in which no faults occur yet.
    pub(super) fn new(rates: Faults) -> Self {
        Self {
            rates,
            is_enabled: false,
            generation: 0,
            delayed_until: 0,
            suspends_crashes: false,
            had_false_crashes: false,
            is_bootstrapping: false,
        }
    }

    /// Enables random faults with new rates, and invalidates the faults that are scheduled.
    pub(super) fn enable(&mut self, rates: Faults) {
        self.is_enabled = true;
        self.generation += 1;
        self.had_false_crashes |= rates.has(Fault::FalseCrash);
        self.rates = rates;
    }

    pub(super) fn disable(&mut self) {
        self.is_enabled = false;
        self.rates = Faults::none();
    }

    /// Records that a message will arrive at the time `at`, which a fault may have delayed.
    pub(super) fn record_arrival(&mut self, at: u64) {
        if self.is_enabled {
            self.delayed_until = self.delayed_until.max(at);
        }
    }

    /// Returns whether a fault of this kind may end a process now.
    pub(super) fn may_crash(&self, fault: Fault) -> bool {
        self.is_enabled && !self.suspends_crashes && self.rates.has(fault)
    }
}
