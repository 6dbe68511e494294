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
pub use self::frame::{ClientFrame, MAX_MEMBER_FRAME_BYTES, MemberFrame, MemberMessage};
#[cfg(any(test, feature = "internals"))]
pub use self::frame::{LinkIdentity, RelayedWrite};
pub use self::link::{Connector, Link};
pub(crate) use self::link::{LinkEnd, LinkFailure};
pub use self::server::ClientServer;
pub(crate) use self::server::{AdminAcceptor, log_administration};
#[cfg(any(test, feature = "internals"))]
pub use self::stream::{ACKNOWLEDGE_ALL, whole_frame};
pub use self::stream::{LinkStream, MAX_WINDOW_BYTES};
