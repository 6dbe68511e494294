//! Scales the amount of work that all randomized tests in this repository do.

use std::env::{self, VarError};

/// The environment variable that sets which percentage of its full workload each test runs.
const VARIABLE: &str = "QUORATE_TEST_EFFORT";

const DEFAULT_PERCENT: u64 = 5;

/// Scales `full` by the test effort. `full` is the number of seeds, cases or rounds that a
/// randomized test runs at full effort.
///
/// The result is at least 1. Panics if `QUORATE_TEST_EFFORT` is not a positive integer.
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

/// Returns whether the tests run all of their cases.
pub fn is_full_effort() -> bool {
    repetitions(100_u64) >= 100
}

/// Returns all `cases` at full effort, and otherwise one in `stride`, beginning with the first.
pub fn sample<I: IntoIterator>(stride: usize, cases: I) -> impl Iterator<Item = I::Item> {
    cases.into_iter().step_by(if is_full_effort() { 1 } else { stride })
}

/// Returns the settings for a property test that runs `full` cases at 100% effort.
///
/// The cases in `proptest-regressions/`, which once failed, run at any effort.
#[cfg(test)]
pub(crate) fn proptest_cases(full: u32) -> proptest::test_runner::Config {
    proptest::test_runner::Config::with_cases(repetitions(full))
}
