//! Checks of this repository that the compiler and Clippy do not offer.
//!
//! They limit the width of lines, and the modules that each module may use.
//! They also find forbidden items, dead links, outdated quotes and rules without a test.
//!
//! Every check is a function from a [`source::SourceTree`] to a list of errors. One test runs the
//! check on this repository. A second test runs it on an invalid example, to prove that the check
//! works. Every exception in a table has a reason, and an exception that is no longer needed is an
//! error.
#![allow(clippy::disallowed_methods, reason = "reads the files of the repository")]
#![allow(
    clippy::indexing_slicing,
    clippy::panic,
    clippy::string_slice,
    clippy::unwrap_used,
    reason = "a test may panic"
)]

mod dependencies;
mod errors;
mod log_events;
mod markdown;
mod pages;
mod paths;
mod quotes;
mod rustdoc;
mod simulator_layers;
mod source;
mod style;
mod syntax;
mod timeouts;

/// Asserts that a check found no errors. Prints all of them otherwise.
#[track_caller]
fn assert_no_errors(errors: &[String]) {
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

/// Asserts that a check found exactly one error, which contains `what`.
#[track_caller]
fn assert_error(errors: &[String], what: &str) {
    assert_eq!(errors.len(), 1, "expected one error that contains {what:?}: {errors:#?}");
    assert!(errors[0].contains(what), "expected {what:?} in {:?}", errors[0]);
}
