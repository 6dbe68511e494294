//! A cluster member without threads: the parts that run the core (`cluster/lifecycle/`).
//!
//! ```text
//!   requests ──┐
//!   envelopes ─┼─► mailbox ─► Driver::run_once ─► outputs ─┬─► transport
//!   reports ───┘      ▲                                    ├─► LogStorage::write (the log)
//!                     │                                    └─► SnapshotWorker::run_job
//!                     └─────── reports of finished work ◄──────────┘
//! ```
//!
//! The other modules of `node/` run these parts with threads, a clock and a disk, and the crate
//! `quorate-sim` simulates all three. A node and the simulator only decide when to call these
//! parts, so the simulator tests the code that runs in production.
//!
//! Invariants:
//! * The event loop never waits for a disk. An iteration touches no file: it queues all slow work
//!   for other threads.
//! * A report means that work is complete: [`LogStorage::write`] returns after the disk has synced.
//! * Every request that the mailbox accepts gets exactly one response, at the latest when the node
//!   shuts down.
//!
//! This module starts no threads and reads no clock. The event loop holds locks only for short
//! queue operations.

mod directory;
mod disk_io;
mod event_loop;
mod flood_pause;
mod held_requests;
mod holder_reports;
mod job_reports;
mod job_wake_ups;
mod lookups;
mod mailbox;
mod member_gate;
mod open;
#[cfg(feature = "metrics")]
pub(super) mod queue_samples;
mod recovery;
mod responses;
mod restore;
mod schedule_reports;
mod slow_requests;
mod waiters;
mod worker;

pub use self::directory::{VerifiedBackup, read_backup};
pub use self::disk_io::{LogStorage, MAX_SNAPSHOT_JOBS, snapshot_head, stuck_worker_error};
pub use self::event_loop::Driver;
pub(super) use self::job_reports::shown_name;
pub use self::mailbox::Mailbox;
pub use self::open::open;
#[cfg(any(test, feature = "internals"))]
pub use self::open::{OpenedMember, create};
pub(crate) use self::recovery::StateRecovery;
pub(super) use self::schedule_reports::ScheduleStall;
pub use self::worker::SnapshotWorker;
#[cfg(any(test, feature = "internals"))]
pub use self::{
    disk_io::snapshot_sections,
    restore::{restore_backup, restore_snapshot},
};
