//! Tests of the public API with real nodes, directories, threads and clocks.
//!
//! The tests contain no sleeps. They wait for a call to complete, or for a simulated disk fault.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test may panic, and uses threads, files and clocks"
)]

#[path = "api/attributes.rs"]
mod attributes;
#[path = "api/backups.rs"]
mod backups;
#[path = "api/basics.rs"]
mod basics;
#[path = "api/closing.rs"]
mod closing;
#[path = "api/cluster.rs"]
mod cluster;
#[path = "api/contenders.rs"]
mod contenders;
#[path = "api/directories.rs"]
mod directories;
#[path = "api/dropped_calls.rs"]
mod dropped_calls;
#[path = "api/envelopes.rs"]
mod envelopes;
#[path = "api/executors.rs"]
mod executors;
#[path = "api/failover.rs"]
mod failover;
#[path = "api/faults.rs"]
mod faults;
#[path = "api/first_programs.rs"]
mod first_programs;
#[path = "api/full_disks.rs"]
mod full_disks;
#[path = "api/halting.rs"]
mod halting;
#[path = "api/hanging.rs"]
mod hanging;
#[path = "api/history.rs"]
mod history;
#[path = "api/invalid_requests.rs"]
mod invalid_requests;
#[path = "api/large_requests.rs"]
mod large_requests;
#[path = "api/leased_locks.rs"]
mod leased_locks;
#[path = "api/leases.rs"]
mod leases;
#[path = "api/lifecycle.rs"]
mod lifecycle;
#[path = "api/locks.rs"]
mod locks;
#[path = "api/log_events.rs"]
mod log_events;
#[path = "api/lost_data.rs"]
mod lost_data;
#[path = "api/members.rs"]
mod members;
#[path = "api/message_sizes.rs"]
mod message_sizes;
#[path = "api/operations.rs"]
mod operations;
#[path = "api/readiness.rs"]
mod readiness;
#[path = "api/refused_changes.rs"]
mod refused_changes;
#[path = "api/routed.rs"]
mod routed;
#[path = "api/startup.rs"]
mod startup;
#[path = "api/supervision.rs"]
mod supervision;
#[path = "api/transactions.rs"]
mod transactions;
#[cfg(feature = "serde")]
#[path = "api/typed_values.rs"]
mod typed_values;
#[path = "api/unnamed_members.rs"]
mod unnamed_members;
#[path = "api/watch.rs"]
mod watch;
