//! The replica: one member of the cluster as a state machine without I/O.
//!
//! A [`RaftReplica`] has one identity. Its node (`cluster/lifecycle/`) builds it once, and drops it
//! when the node heals or halts. The [`ServingState`] outlives the replica. It contains the data
//! that callers read, and their pending requests.
//!
//! | component | task |
//! |---|---|
//! | `inbound` | checks the envelopes from other members |
//! | `writes` | accepts new writes, and forwards or proposes the pending writes |
//! | `reads` | runs the read rounds for linearizable reads |
//! | `apply` | applies committed entries |
//! | `client_responses` | keeps the whole responses to the latest writes of clients |
//! | `lease_clock` | advances the replicated clock of the leases |
//! | `outage` | notices the periods in which no lease can be renewed |
//! | `snapshots` | takes snapshots, and transfers them between members |
//! | `value_reads` | reads values that are not in memory |
//! | `repair` | scrubs the history files, and repairs them |
//! | `loss_timer` | adapts the timeouts of `snapshots` and `repair` to the speed of a link |
//! | `state_checks` | compares the state with other members |
//! | `log_cache` | discards applied entries from memory |
//! | `retention` | compacts automatically |
//! | `leadership` | transfers the leadership |
//! | `crashes` | acts on the evidence that another member has crashed |
//! | `disk` | tracks slow and full disks |
//! | `sync_timer` | measures the syncs of the log |
//!
//! The replica also owns the components of two sibling modules: `cluster/consensus/` drives the
//! `raft` crate, and `cluster/members/` admits this node and changes the members.
//!
//! Each component owns its state. All components write their outputs into one queue in the shared
//! [`Context`], which also contains the settings, the time, the role and the peers. Work that spans
//! several components is done by a handler struct, which borrows only the components that it needs.
//! `RaftReplica` passes inputs and results from one component or handler to another.
//!
//! Invariants:
//! * A write gets its response only after the entry was applied and published on this member. An
//!   entry is applied only when it is durable on this member and on a quorum.
//! * A message that promises durability (a vote or an acknowledgement) leaves only after
//!   `DiskInput::Persisted` has confirmed the log write on which the promise depends.
//! * An error means that the node must halt. Invalid envelopes cause no error: they are dropped and
//!   counted.

mod apply;
mod client_responses;
pub(super) mod context;
pub(super) mod crashes;
pub(super) mod disk;
mod inbound;
#[cfg(any(test, feature = "internals"))]
pub mod inspect;
mod leadership;
mod lease_clock;
mod liveness;
mod log_cache;
mod loss_timer;
mod outage;
pub(super) mod peers;
mod reads;
mod repair;
mod replica;
mod retention;
mod serving_state;
mod settings;
pub mod snapshots;
pub(super) mod state_checks;
mod step_window;
mod sync_timer;
mod value_reads;
mod wall_time;
mod writes;

#[cfg(any(test, feature = "internals"))]
pub use self::context::CoreCounters;
pub use self::context::{Context, DueWork, MemberIdentity};
pub use self::leadership::successor;
pub use self::peers::Peers;
pub use self::replica::{RaftReplica, StoredLog};
pub use self::retention::{GarbageCollector, HistoryLimit, RetentionPolicy};
pub use self::serving_state::ServingState;
pub use self::settings::ReplicationSettings;
#[cfg(test)]
pub use self::settings::test_settings;
pub use self::snapshots::LaggingSnapshot;
pub use self::value_reads::MAX_VALUE_READS;
