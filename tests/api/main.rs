//! Tests of the public API with real nodes, directories, threads and clocks.
//!
//! The tests contain no sleeps. They wait for a call to complete, or until a condition holds.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test may panic, and uses threads, files and clocks"
)]

mod access;
mod administration;
mod alarms;
mod attributes;
mod autopilot;
mod backup_contents;
mod backups;
mod basics;
mod bootstrap;
mod client_limits;
mod client_outages;
mod clients;
mod closing;
mod cluster;
mod contenders;
mod cursors;
mod directories;
mod dropped_calls;
mod envelopes;
mod executors;
mod extreme_settings;
mod failover;
mod faults;
mod fences;
mod first_code;
mod first_programs;
mod forged_frames;
mod format_rise;
mod full_disks;
mod halting;
mod hanging;
mod healing;
mod history;
mod indexes;
mod inspection;
mod invalid_requests;
mod job_operation;
mod jobs;
mod large_requests;
mod leased_locks;
mod leases;
mod leaving;
mod lifecycle;
mod local_cluster;
mod locks;
mod log_events;
mod loops;
mod lost_data;
mod members;
mod message_sizes;
mod misleading_errors;
mod names;
mod old_clients;
mod operations;
mod ordinary_code;
mod readiness;
mod recipes;
mod records;
mod refused_changes;
mod replicas;
mod reserved_keys;
mod schedules;
mod searching;
mod shards;
mod shared_pages;
mod slow_calls;
mod startup;
mod stored_files;
mod stored_jobs;
mod stored_retries;
mod supervision;
mod transactions;
mod type_changes;
mod typed_values;
mod typed_writes;
mod unknown_fields;
mod unnamed_members;
mod values_on_disk;
mod verification;
mod version_order;
mod versions;
mod via;
mod watch;
mod watch_options;
mod workers;
