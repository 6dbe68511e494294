//! Runs scenarios that mostly wait, all at the same time.
//!
//! As separate tests, only a few would run at a time. A scenario blocks while it waits for a
//! process, so it needs a thread, and cannot be joined with the others as a future.

use std::any::type_name_of_val;
use std::thread::{self, JoinHandle};

use super::harness::RUNTIME;

/// The thread of a scenario, unless the scenario is skipped.
pub struct Scenario(Option<JoinHandle<()>>);

/// Starts a scenario in a thread that has the name of its function.
pub fn spawn(scenario: impl AsyncFnOnce() + Send + 'static) -> Scenario {
    let thread = thread::Builder::new().name(type_name_of_val(&scenario).to_owned());
    Scenario(Some(thread.spawn(move || RUNTIME.block_on(scenario())).unwrap()))
}

/// Like [`spawn`], but skips the scenario unless the tests run at full effort.
pub fn spawn_long(scenario: impl AsyncFnOnce() + Send + 'static) -> Scenario {
    if quorate::internals::is_full_effort() { spawn(scenario) } else { Scenario(None) }
}

/// Waits for all scenarios, and fails with the names of those that have failed.
pub fn join_scenarios(scenarios: impl IntoIterator<Item = Scenario>) {
    let mut failed = Vec::new();
    for handle in scenarios.into_iter().filter_map(|scenario| scenario.0) {
        let name = handle.thread().name().unwrap().to_owned();
        if handle.join().is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "these scenarios have failed: {failed:#?}");
}
