//! Verifies that the tests of this repository detect each bug in `bugs/`.
//!
//! The library, the simulator, its scenarios and a fuzz target are compiled here as a single crate.
//! This way, the compiler generates code only for the functions that the tests use.
#![allow(warnings, clippy::all, reason = "other packages check the copied source")]

// The simulator and the fuzz target refer to the library and to the simulator by these names.
extern crate self as quorate;
extern crate self as quorate_sim;

include!(concat!(env!("OUT_DIR"), "/bugs/src/lib.rs"));
include!(concat!(env!("OUT_DIR"), "/bugs/tests/simulator/main.rs"));

pub use simulator::{check, history};

mod simulator {
    include!(concat!(env!("OUT_DIR"), "/bugs/crates/quorate-sim/src/lib.rs"));
}

#[path = "../../../../fuzz/harness/src"]
mod fuzzing {
    mod input;
    mod members;
    pub mod store;
}

mod detect;
mod seeds;

/// One test for each bug.
mod bugs {
    use super::detect::Bug;
    use super::scenarios;
    use super::simulator::{Fault, Profile::*};

    include!(concat!(env!("OUT_DIR"), "/bugs/tests.rs"));
}
