//! Tests of the program, with real processes.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test may panic, and uses files and threads"
)]

#[path = "program/availability.rs"]
mod availability;
#[path = "program/backups.rs"]
mod backups;
#[path = "program/certificates.rs"]
mod certificates;
#[path = "program/cluster.rs"]
mod cluster;
#[cfg(target_os = "linux")]
#[path = "program/memory.rs"]
mod memory;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[path = "program/names.rs"]
mod names;
#[path = "program/process.rs"]
mod process;
#[path = "program/single.rs"]
mod single;
