//! The source of the main package, compiled with locks, atomics and threads that a test schedules.
//!
//! ```text
//!   src/**                      compiled unchanged, except for these three files:
//!   src/lib.rs                  replaced by this file, which declares the same modules
//!   src/sync/mod.rs             replaced by sync/: the same names, implemented with shuttle
//!   src/node/clock.rs           replaced by clock.rs, a simulated clock
//! ```
//!
//! The main package therefore needs no feature, no `cfg` and no additional exports for these tests,
//! and they run the released code. Each function in [`scenario`] is a short test with one or two
//! nodes, in which threads interact at one point. `tests/threads.rs` runs it with thousands of
//! schedules.
//!
//! `docs/testing.md` describes what the tests cover, what they do not cover, and how to replay a
//! failure.
// The unit tests of the main package do not work with these threads.
#![cfg(not(test))]
#![allow(dead_code, reason = "the main package reports dead code")]
#![allow(unused_imports, reason = "the main package uses all exports")]
#![allow(
    clippy::disallowed_methods,
    clippy::wrong_self_convention,
    clippy::disallowed_types,
    reason = "the main package checks these rules, and this crate is not released"
)]

#[path = "../../../src/api/mod.rs"]
mod api;
#[path = "../../../src/application_code.rs"]
mod application_code;
#[path = "../../../src/codec.rs"]
mod codec;
#[path = "../../../src/config/mod.rs"]
mod config;
#[path = "../../../src/coordination/mod.rs"]
mod coordination;
#[path = "../../../src/entry.rs"]
mod entry;
#[path = "../../../src/error/mod.rs"]
mod error;
#[path = "../../../src/ids.rs"]
mod ids;
#[path = "../../../src/managed_lease/mod.rs"]
mod managed_lease;
#[path = "../../../src/membership/mod.rs"]
mod membership;
#[path = "../../../src/mvcc/mod.rs"]
mod mvcc;
#[path = "../../../src/replication/mod.rs"]
mod replication;
#[path = "../../../src/state_machine/mod.rs"]
mod state_machine;
#[path = "../../../src/storage/mod.rs"]
mod storage;
mod sync;
#[path = "../../../src/time.rs"]
mod time;
#[path = "../../../src/transport.rs"]
mod transport;
#[path = "../../../src/watch_hub/mod.rs"]
mod watch_hub;

#[path = "../../../src/node"]
mod node {
    mod backup;
    mod blocking_call;
    #[path = "../../testing/shuttle/src/clock.rs"]
    mod clock;
    pub(crate) mod driver;
    mod halted;
    mod handle;
    mod local_network;
    mod log_queue;
    pub(crate) mod node_api;
    #[path = "../../testing/shuttle/src/scenario/mod.rs"]
    pub mod scenario;
    mod shared;
    mod snapshot_pace;
    mod status;
    mod threads;

    pub use self::backup::Backup;
    pub use self::blocking_call::BlockingCall;
    pub use self::halted::Halted;
    pub use self::handle::Node;
    pub use self::local_network::{LinkCounts, LinkFaults, LocalEndpoint, LocalNetwork};
    pub use self::status::{Role, StateHash, Status};
}

pub use api::{
    Call, Compact, CompactResponse, Delete, DeleteResponse, Get, GetResponse, Header, Put,
    PutResponse, RangeChunks, RangeRead, RangeResponse, Store, WatchEnd, Watcher,
};
pub use config::{Config, InitialState};
pub use error::{Error, Result, WriteOutcome};
pub use ids::{ClusterId, Incarnation, Index, LeaseId, NodeId, Revision, Term};
pub use mvcc::{Event, EventKind, KeyRange, KeyValue, Order, SortBy};
pub use node::{
    Halted, LinkCounts, LinkFaults, LocalEndpoint, LocalNetwork, Node, Role, StateHash, Status,
    scenario,
};
pub use storage::vfs::{Disk, OpenMode, Vfs, VfsFile, VfsLock};
pub use transport::{Inbox, Lane, Peer, Transport};
