//! Tests of the gRPC services, with nodes in this process and the generated clients.

#![allow(clippy::indexing_slicing, clippy::panic, clippy::unwrap_used, reason = "a test may panic")]

#[path = "grpc/bad_input.rs"]
mod bad_input;
#[path = "grpc/cluster.rs"]
mod cluster;
#[path = "grpc/coordination.rs"]
mod coordination;
#[path = "grpc/harness.rs"]
mod harness;
#[path = "grpc/kv.rs"]
mod kv;
#[path = "grpc/maintenance.rs"]
mod maintenance;
#[path = "grpc/metrics.rs"]
mod metrics;
#[path = "grpc/watch.rs"]
mod watch;
