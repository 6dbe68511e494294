//! Checkers. Each checker verifies some guarantees, independently of the code that provides them.
//!
//! Some checkers inspect a member after each event ([`Checker`]), and compare it with the other
//! members, with its own earlier states and with its disk:
//!
//! ```text
//!   log.rs          the guarantees of Raft: logs, terms and votes, in memory and on the disks
//!   members.rs      the rules for changing the members of a cluster
//!   lifecycle.rs    when a node may bootstrap a cluster, search, heal, and replace its files
//!   state.rs        members that have applied the same entries have the same state (INV-11)
//!   only_copies.rs  no member overwrites a write that its cluster has lost
//!   formats.rs      when the format rises, and that nothing uses a format before that
//!   bounds.rs       nothing grows without limit
//!   repeats.rs      a leader sends few entries again
//!   clusters.rs     gives each cluster its own checkers, because a run can have several
//! ```
//!
//! The others check what clients observe. All members apply the same log entries in the same order,
//! so `replay` executes them on the reference model (`model`), and compares all responses with it.
//! Watchers (`watch`), locks and other users of wait queues (`lock`), observers of
//! elections (`election`), job queues (`jobs`), barriers (`barrier`) and updates (`updates`) are
//! compared with the same model. The deadline of a lease is compared with the time on its holder's
//! clock when the first member ended the lease (`lease`).
//!
//! # Example
//!
//! Three members. `D` is a sync, `>` an iteration of the event loop, `|` the end of a boot:
//!
//! ```text
//!   1   > leads term 2, has 5     D 5     > commits 5
//!   2          > has 5     D 5  > |                        must open with 5
//!   3                 > has 5               > commits 5
//!                                           ▲
//!                 log.rs: 5 is on the disks of 1 and 2, two of three; 3 may still lose it, but all
//!                 later leaders must have it
//!                 replay.rs: 5 is the next command of the model
//! ```
//!
//! # Invariants
//!
//! - The checkers see every cause before its effect. They inspect a member when it opens, before
//!   the first iteration of its event loop, and then after each iteration, before any output leaves
//!   the member. They inspect the member's disk after each sync, before the member is notified.
//! - The checkers run after every iteration of every member in every simulation. So the cost of a
//!   check depends on what has changed, not on the size of the state.
//! - A reported violation is never a false alarm.
//! - Checkers are deterministic: the same run produces the same text.
//!
//! # Not in this module
//!
//! Only the format of messages, and their repeats, are checked. A member may wrongly send a message
//! before the data that the message promises is synced. The checkers detect the effect: a commit or
//! a vote that is not on the disks of a quorum. The run itself checks that the cluster makes
//! progress.

#[cfg(feature = "selftest")]
mod announcements;
#[cfg(feature = "selftest")]
pub mod barrier;
mod bounds;
mod clusters;
#[cfg(feature = "selftest")]
pub mod election;
mod formats;
#[cfg(feature = "selftest")]
pub mod jobs;
#[cfg(feature = "selftest")]
pub mod lease;
mod lifecycle;
#[cfg(feature = "selftest")]
pub mod lock;
mod log;
mod members;
#[cfg(feature = "selftest")]
pub mod model;
mod only_copies;
mod repeats;
#[cfg(feature = "selftest")]
pub mod replay;
#[cfg(feature = "selftest")]
pub mod schedules;
#[cfg(feature = "selftest")]
pub(crate) mod shards;
mod state;
pub mod term_log;
#[cfg(feature = "selftest")]
pub mod updates;
pub mod vote;
pub mod voters;
#[cfg(feature = "selftest")]
pub mod watch;

use self::bounds::BoundsChecker;
use self::clusters::PerCluster;
use self::formats::FormatChecker;
use self::lifecycle::LifecycleChecker;
use self::log::LogChecker;
use self::members::MembersChecker;
use self::only_copies::OnlyCopyChecker;
use self::repeats::RepeatChecker;
use self::state::StateChecker;
use crate::checker::Checker;

/// Returns the checkers that observe members. Every simulated cluster has them.
pub(super) fn protocol_checkers() -> Vec<Box<dyn Checker>> {
    vec![
        Box::new(LifecycleChecker::default()),
        Box::new(PerCluster::<LogChecker>::default()),
        Box::new(PerCluster::<MembersChecker>::default()),
        Box::new(PerCluster::<StateChecker>::default()),
        Box::new(PerCluster::<OnlyCopyChecker>::default()),
        Box::new(BoundsChecker::default()),
        Box::new(RepeatChecker::default()),
        Box::new(FormatChecker::default()),
    ]
}
