//! Clients: the same [`Store`](crate::Store) in a process that is no member.
//!
//! ```text
//!   Store ─► client/ ── Link ══ a transport ══ Link ── server/ ─► Store, restricted ─► node
//!            agent                                     one for each client
//! ```
//!
//! A client uses one link at a time, to any member. It keeps everything that outlives a link: its
//! pending requests, the positions of its watchers, and the deadlines of its leases. A member
//! keeps only what the next member can do without. `frame.rs` lists what they send to each other.
//!
//! # Invariants
//!
//! - A write is applied at most once, through however many members the client sends it
//!   (`client/writes.rs`).
//! - The revisions that a client sees never fall: a member welcomes it only after it has reached
//!   the highest of them.
//! - A member checks every request against the access of the client, with the same code as a
//!   restricted handle. It trusts nothing that the client has checked.
//! - A member does work for a link only while the client takes the results, so a client that never
//!   reads costs bounded memory.

mod client;
mod frame;
mod link;
mod server;
mod stream;

#[cfg(any(test, feature = "internals"))]
pub use self::client::ClientTick;
pub use self::client::{Client, ClientHost};
#[cfg(any(test, feature = "internals"))]
pub use self::frame::{ClientFrame, LinkIdentity, MemberFrame, MemberMessage, RelayedWrite};
pub use self::link::{Connector, Link};
pub use self::server::ClientServer;
#[cfg(any(test, feature = "internals"))]
pub use self::stream::{ACKNOWLEDGE_ALL, LinkStream, MAX_WINDOW_BYTES, whole_frame};
