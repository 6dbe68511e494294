//! Selects the cases of a test, runs all of them, and reports the results together.

use std::fmt::Display;

use quorate::internals::sample;
use quorate_sim::Failure;

/// The result of a case.
pub(super) struct Row {
    figures: String,
    /// The requirements that the case has missed.
    misses: Vec<&'static str>,
}

impl Row {
    pub(super) fn new(figures: String) -> Self {
        Self { figures, misses: Vec::new() }
    }

    pub(super) fn require(mut self, name: &'static str, holds: bool) -> Self {
        if !holds {
            self.misses.push(name);
        }
        self
    }
}

/// Runs all `cases` at full effort, and otherwise one in `stride`.
///
/// Prints the cases that pass, and panics with a table of the others.
#[track_caller]
pub(super) fn check_cases<C: Display>(
    stride: usize,
    cases: impl IntoIterator<Item = C>,
    mut run: impl FnMut(&C) -> Result<Row, Failure>,
) {
    let cases: Vec<C> = match variable("QUORATE_TEST_CASE") {
        Some(text) => cases.into_iter().filter(|case| case.to_string().contains(&text)).collect(),
        None => sample(stride, cases).collect(),
    };
    let mut failed = Vec::new();
    for case in &cases {
        let name = case.to_string();
        match run(case) {
            Ok(Row { figures, misses }) if misses.is_empty() => println!("{name:<46} {figures}"),
            Ok(Row { figures, misses }) => {
                failed.push(format!("{name:<46} {figures}  MISSED: {}", misses.join(", ")));
            }
            Err(Failure { at, message, .. }) => {
                failed.push(format!("{name:<46} FAILED after {at:?}: {message}"));
            }
        }
    }
    let table = failed.join("\n");
    assert!(failed.is_empty(), "{} of {} cases fail:\n{table}", failed.len(), cases.len());
}

#[expect(clippy::disallowed_methods, reason = "a developer selects what a test runs and prints")]
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}
