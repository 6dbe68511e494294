//! Clients: the same [`Store`](crate::Store) in a process that neither votes nor holds the data.
//!
//! The crate `quorate-tcp` connects clients over TCP with TLS. The items of this module are for
//! other transports. A client has all calls of a store, within its [`Access`](crate::Access). When
//! its member fails, it continues on another one: each write is applied at most once and has its
//! response, revisions never go back, and watchers miss nothing. The
//! [guide](crate::guides::clients) lists what differs from a node.
//!
//! ```no_run
//! # async fn example(connector: impl quorate::client::Connector) -> quorate::Result<()> {
//! let store = quorate::client::connect(connector).await?;
//! store.queue("jobs").enqueue("resize image 7").await?;
//! store.disconnect().await
//! # }
//! ```
//!
//! # Repeated writes
//!
//! After a failover, a client repeats the writes that have no response yet. Such a write fails with
//! the outcome `Unknown` in two cases:
//!
//! - **The member lacks the response.** Every member keeps responses for ten minutes, in a buffer
//!   that all clients share: 64 MiB, or less with a memory budget. A member that has restarted or
//!   installed a snapshot may lack them. If the missing response contained previous values, reads
//!   or a job, the write fails, and the error says that it was applied.
//! - **The cluster has forgotten the client.** It remembers the writes of 4,096 clients. To make
//!   room for a new client, it forgets the client that has been idle longest. But if half of the
//!   remembered clients have the name of the new client, it forgets a client with that name.
//!
//! # Slow clients and busy members
//!
//! A member serves a client only while the client reads its responses, and closes a link on which
//! nothing has arrived for ten election timeouts. When clients together use half of
//! `max_pending_requests` or `max_pending_bytes`, each client may have only two requests pending at
//! that member (backpressure).

// This folder has both ends of a link.
//
// ```text
//   Store ─► backend/ ─ Link ══ a transport ══ Link ── server/ ─► Store, restricted ─► node
//            agent                                     one for each client
// ```
//
// A client uses one link at a time, to any member. The client keeps everything that must outlive a
// link: its pending requests, its watchers' positions, and its leases' deadlines. A member keeps
// nothing that the next member would need. `frame.rs` lists the messages that they exchange.
//
// Invariants:
// - A write is applied at most once, even if the client sends it through several members
//   (`backend/writes.rs`).
// - The revisions that a client sees never fall: a member welcomes a client only after the member
//   has reached the highest revision that the client has seen.
// - A member checks every request against the client's access rights, with the same code as a
//   restricted handle. It never relies on the client's own checks.
// - A member does work for a link only while the client reads the results, so a client that never
//   reads costs bounded memory.

pub(crate) mod backend;
pub(crate) mod frame;
mod link;
mod local_connector;
#[cfg(feature = "metrics")]
pub(crate) mod metrics_publisher;
mod server;
pub(crate) mod stream;
mod thread;

pub(crate) use self::backend::{Client, ClientHost};
pub(crate) use self::frame::{ClientFrame, MAX_MEMBER_FRAME_BYTES, MemberFrame, MemberMessage};
pub use self::link::{Connector, Link};
pub(crate) use self::link::{LinkEnd, LinkFailure};
pub use self::local_connector::LocalConnector;
pub use self::server::ClientServer;
pub(crate) use self::server::{AdminAcceptor, ConnectedClients, log_administration};
pub(crate) use self::stream::{LinkStream, MAX_WINDOW_BYTES};
pub use self::thread::connect;
pub use crate::requests::ConnectionState;
