//! The report of a failed simulation.

use std::fmt;
use std::time::Duration;

use crate::rng::Seed;

/// The maximum number of events that are printed.
const MAX_PRINTED_EVENTS: usize = 60;

/// The failure of a simulation, for example because a guarantee was violated.
///
/// To reproduce it, run the same program with the same seed.
#[derive(Clone)]
#[non_exhaustive]
pub struct Failure {
    /// The seed of the simulation.
    pub seed: Seed,
    /// The simulated time at which the failure was detected.
    pub at: Duration,
    /// A description of the failure, such as the violated guarantee.
    pub message: String,
    /// The last events, oldest first, each as one line.
    pub events: Vec<String>,
    /// The command that reproduces the failure, if [`Builder::replay`](crate::Builder::replay) has
    /// set one.
    pub replay: Option<String>,
}

impl Failure {
    /// Creates the failure of a simulation that could not start.
    #[cfg(feature = "selftest")]
    pub(super) fn before(seed: Seed, error: &quorate::Error) -> Self {
        Self { message: error.to_string(), ..Self::unknown(seed) }
    }

    pub(super) fn unknown(seed: Seed) -> Self {
        Self {
            seed,
            at: Duration::ZERO,
            message: "the simulation ended for an unknown reason".to_owned(),
            events: Vec::new(),
            replay: None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let skip = self.events.len().saturating_sub(MAX_PRINTED_EVENTS);
        for event in self.events.iter().skip(skip) {
            writeln!(f, "{event}")?;
        }
        writeln!(f, "seed {} failed after {:?}: {}", self.seed, self.at, self.message)?;
        match &self.replay {
            Some(command) => write!(f, "replay: {command}"),
            None => write!(f, "to reproduce it, use Seed::new({}) in the same program", self.seed),
        }
    }
}

/// Prints the same text as `Display`, so that a test that calls `unwrap` shows a readable report.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
