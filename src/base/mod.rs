//! The building blocks of all other modules: plain types, encodings and small collections.
//!
//! Five modules wrap what the operating system provides: `clock`, `random`, `sync`, `vfs` and
//! `wall_clock`. The core uses no clock, no random numbers and no files.

pub mod alarm;
pub mod application_code;
pub mod application_version;
pub mod cli_arguments;
pub mod clock;
pub mod codec;
pub mod deferred_tasks;
#[cfg(feature = "metrics")]
pub mod duration_histogram;
pub mod entry;
pub mod escaped;
pub mod format;
pub mod ids;
pub mod label_value;
pub mod latch;
pub mod lock_record;
pub mod log_limit;
pub mod members;
mod park;
pub mod poll_records;
pub mod random;
pub mod replaced_schedules;
#[cfg(feature = "metrics")]
pub mod role_metrics;
pub mod role_records;
pub mod schedule;
pub mod send_window;
pub mod shared_map;
pub mod status;
pub mod sweep;
pub mod sync;
#[cfg(feature = "serde")]
pub mod text_or_bytes;
pub mod time;
pub mod undecodable_records;
pub mod vec_map;
pub mod vfs;
pub mod waker_set;
pub mod wall_clock;
