//! Tests of the program, with real processes.

mod authority;
mod availability;
mod backups;
mod certificates;
mod cluster;
mod directories;
mod harness;
mod http;
mod membership;
#[cfg(target_os = "linux")]
mod memory;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod names;
mod openssl;
mod peer_urls;
mod restrictions;
mod scenarios;
mod shares;
mod single;
mod snapshots;
mod sockets;
mod tls;
mod users;
