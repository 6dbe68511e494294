//! A running node: its threads, its clock and the state that they share.
//!
//! `driver/` defines what an iteration of the event loop does and what is written. This module
//! decides on which thread that happens, and when. `docs/internals/threads.md` describes the
//! threads, the locks and the limits of the queues.
//!
//! Invariants:
//! * One thread runs the event loop at a time, one thread writes the log at a time, and no thread
//!   waits for the disk while it runs the event loop.
//! * The driver lock protects the replica. It is not held while wakers, the transport and `tracing`
//!   subscribers are called. The transport is called with the event-loop lock, for which only the
//!   node thread waits. A panic in the called code is caught and logged.
//! * After a failure the node is *halted*: all waiting callers receive an error, and the node
//!   processes and writes nothing more. The process continues.

mod alarms;
mod backend;
mod backup;
mod backup_reader;
mod backup_state;
mod blocking_call;
pub(crate) mod closing;
pub(crate) mod driver;
mod halted;
mod handle;
mod local_network;
mod log_queue;
#[cfg(feature = "metrics")]
mod metrics_publisher;
mod node_ref;
mod opaque;
mod receiver;
mod shared;
mod snapshot_pace;
mod status;
mod threads;
mod value_readers;

pub(crate) use self::alarms::obstacle_of;
pub use self::backup::Backup;
pub use self::backup_reader::BackupReader;
pub use self::blocking_call::BlockingCall;
pub use self::halted::Halted;
pub use self::handle::{Node, TimeoutSuspension};
pub use self::local_network::{LinkCounts, LinkFaults, LocalEndpoint, LocalNetwork, Outage};
pub(crate) use self::node_ref::NodeRef;
pub use self::status::StateHash;
