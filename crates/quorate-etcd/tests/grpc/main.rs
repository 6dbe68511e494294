//! Tests of the gRPC services, with nodes in this process and the generated clients.

#![allow(clippy::indexing_slicing, clippy::panic, clippy::unwrap_used, reason = "a test may panic")]

mod bad_input;
mod cluster;
mod coordination;
mod harness;
mod json;
mod kv;
mod maintenance;
mod metrics;
mod permissions;
mod users;
mod v2;
mod watch;
