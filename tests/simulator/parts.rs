//! Tests of single parts of the simulator.

mod local_clock;
mod network;
mod ordering_keys;
mod term_log;
mod vote;
