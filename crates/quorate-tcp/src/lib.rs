//! The transport of [`quorate`] clusters over TCP, with mutual TLS.
//!
//! Read the certificates, bind a port, and open the node with the transport:
//!
//! ```no_run
//! use quorate::{Config, Node};
//! use quorate_tcp::{TcpTransport, Tls};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let members = [("a", "a.example:7000"), ("b", "b.example:7000"), ("c", "c.example:7000")];
//! let config = Config::new("a", "data/a").initial_cluster(members);
//!
//! let tls = Tls::from_pem_files("tls/ca.pem", "tls/a.pem", "tls/a.key")?;
//! let transport = TcpTransport::bind("0.0.0.0:7000", tls)?;
//! let node = Node::open(config, transport).await?;
//! # Ok(())
//! # }
//! ```
//!
//! - **Certificates**: both sides of a connection need one, and it is valid only for the member
//!   whose name or address it contains. You can replace the files while the member runs. [`Tls`]
//!   describes what the holder of a certificate is trusted with.
//! - **Members** can join, move and leave. The transport follows the list of its node, and a new
//!   member needs only a certificate of the same authority. It can ask the others for its
//!   invitation: see [`request_invitation`].
//! - **Addresses** are host names or IP addresses with a port. A name is resolved for each new
//!   connection, so a member can move to another IP address. An address can also be a URL with a
//!   port, whose scheme and path are ignored. Of a list with commas, each entry is tried in turn,
//!   until one leads to the right member.
//! - **Name servers** may be slow or dead. Until a lookup succeeds, the transport uses the last
//!   known addresses, and the IP address from which the member has last connected.
//! - **Lanes**: heartbeats and votes have their own connections, and do not wait for log entries
//!   and snapshots.
//! - **Limits**: if a member is slow or unreachable, up to about 73 MiB are queued for it, or four
//!   times `max_message_bytes` if that is more. More envelopes are dropped, and the node sends them
//!   again later.
//! - **Runtime**: the transport uses the tokio runtime of the calling thread, or starts its own if
//!   there is none. See [`TcpTransport::bind`].
//! - **Diagnostics**: the transport logs through `tracing` why it cannot reach a member, or rejects
//!   a connection. With the feature `metrics`, it publishes metrics. The page `docs/metrics.md` of
//!   the repository lists both.
//!
//! # How it works
//!
//! Each member opens two connections to each other member, one for each lane. A connection carries
//! envelopes in one direction:
//!
//! ```text
//!   member a                                                      member b
//!   send(b, Urgent, ..) ─► queue ─► task ═══ TLS over TCP ═══► task ─► inbox.deliver(a, ..)
//!   send(b, Bulk, ..) ───► queue ─► task ═══ TLS over TCP ═══► task ─► inbox.deliver(a, ..)
//! ```
//!
//! After a loss, a member connects again, with pauses of up to half a second. A connection from
//! the other member ends a pause. Both sides notice within five seconds that the other machine has
//! vanished. A connection that has reached the wrong node ends within half a second, and a node
//! that has halted closes its port.

mod address;
mod codec;
mod counters;
mod dial;
mod endpoint;
mod frames;
mod incoming;
mod join;
mod logging;
#[cfg(feature = "metrics")]
mod metrics_publisher;
mod outgoing;
mod queue;
mod resolver;
mod scoped_task;
#[cfg(any(test, feature = "test-util"))]
mod test_authority;
#[cfg(test)]
mod tests;
mod tls;
mod transport;

pub use join::request_invitation;
pub use tls::Tls;
pub use transport::TcpTransport;

/// Items for `quorate-etcd`, whose clients need the TLS, name resolution and log limit of members.
///
/// They change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::logging::LogRateLimit;
    pub use crate::resolver::HostResolver;
    #[cfg(any(test, feature = "test-util"))]
    pub use crate::test_authority::TestAuthority;
    pub use crate::tls::{PeerCertificate, TlsContext, TlsOptions, wait_for_distrust};
}

/// Compiles the program in `docs/running-a-cluster.md` as a test.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/running-a-cluster.md")]
struct RunningACluster;
