//! The tests that need hidden items of the simulator: scenarios, golden scripts and single parts.
#![allow(clippy::unwrap_used, reason = "the helpers of tests may panic too")]
#![expect(clippy::print_stdout, reason = "the sweeps print their tables and traces")]

mod parts;
mod scenarios;
mod script;
