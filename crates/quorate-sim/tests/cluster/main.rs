//! Tests of the simulator through its public API.

mod guide;
mod log_events;
mod runs;
mod schedule_versions;
mod scheduler;
