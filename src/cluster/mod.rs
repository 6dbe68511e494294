//! What a member decides, as a state machine without I/O, threads or clocks.
//!
//! | module | task |
//! |---|---|
//! | `lifecycle/` | the [`Core`](lifecycle::Core): searches for a cluster, runs a replica, heals |
//! | `replication/` | the replica: writes, reads, snapshots, repair and compaction |
//! | `members/` | admits this member, and changes the members; contains the autopilot |
//! | `consensus/` | drives the `raft` crate |
//!
//! Read `io.rs` first: it lists the inputs that a node passes to the core, and the outputs that the
//! node executes. `envelope.rs` has the messages between members.

pub mod consensus;
pub mod envelope;
pub mod io;
pub mod lifecycle;
pub mod members;
pub mod replication;
