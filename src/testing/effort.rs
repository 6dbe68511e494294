//! The effort of all randomized tests in this repository.

use std::env::{self, VarError};

/// The environment variable with the effort, in percent of the full amounts.
const VARIABLE: &str = "QUORATE_TEST_EFFORT";

const DEFAULT_PERCENT: u64 = 5;

/// Returns how many of its `full` number of seeds, cases or rounds a randomized test runs.
///
/// The result is at least 1. Panics if the variable is not a positive integer.
#[expect(clippy::disallowed_methods, reason = "only tests call it")]
pub fn repetitions<T: TryFrom<u64> + TryInto<u64>>(full: T) -> T {
    let percent = match env::var(VARIABLE) {
        Err(VarError::NotPresent) => Some(DEFAULT_PERCENT),
        text => text.ok().and_then(|text| text.parse().ok()).filter(|percent| *percent > 0),
    };
    let percent = percent.unwrap_or_else(|| panic!("{VARIABLE} must be a positive integer"));
    let scaled = full.try_into().ok().and_then(|full| full.checked_mul(percent));
    let scaled = scaled.and_then(|scaled| T::try_from(scaled.div_ceil(100).max(1)).ok());
    scaled.unwrap_or_else(|| panic!("{VARIABLE} is too large: {percent}"))
}

/// Returns the settings of a property test with a `full` number of cases.
///
/// The cases in `proptest-regressions/`, which once failed, run at any effort.
#[cfg(test)]
pub(crate) fn proptest_cases(full: u32) -> proptest::test_runner::Config {
    proptest::test_runner::Config::with_cases(repetitions(full))
}
