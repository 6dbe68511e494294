//! The tests that need hidden items of the simulator: scenarios, golden scripts and single parts.
#![allow(clippy::unwrap_used, reason = "the helpers of tests may panic too")]

mod parts;
mod scenarios;
mod script;
