//! Tests of the program, with real processes.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test may panic, and uses files and threads"
)]

mod authority;
mod availability;
mod backups;
mod certificates;
mod cluster;
mod directories;
mod http;
mod membership;
#[cfg(target_os = "linux")]
mod memory;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod names;
mod peer_urls;
mod process;
mod restrictions;
mod single;
mod snapshots;
mod sockets;
mod users;
