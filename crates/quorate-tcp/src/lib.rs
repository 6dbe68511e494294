//! The transport of [`quorate`] clusters over TCP, with mutual TLS.
//!
//! Most services need only a `Replica`, which opens a node with all its ports, and stops it on a
//! signal. The [tutorial](quorate::guides::tutorial) uses one.
//!
//! To use its parts instead, read the certificates, bind a port, and open the node:
//!
//! ```no_run
//! use quorate::{Config, Node};
//! use quorate_tcp::{TcpTransport, Tls};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::new("a", "data/a").address("a.example:7000").seeds(["all.example:7000"]);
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
//! - **Members** can join, move and leave. The transport follows the list of its node. A new
//!   replica needs only a certificate of the same authority, so **that authority must sign no
//!   clients**.
//! - **Seeds** are addresses too. A seed can be a name with one IP address for each replica, or
//!   with one of each IP version. It is resolved for each message, which goes to all its addresses.
//! - **Addresses** are host names or IP addresses with a port. A name is resolved for each new
//!   connection, so a member can move to another IP address. An address can also be a URL with a
//!   port, whose path is ignored. No scheme turns TLS off, and a transport without TLS does not
//!   connect to an `https` URL. Of a list with commas, each entry is tried in turn, until one leads
//!   to the right member.
//! - **Name servers** may be slow or dead. Until a lookup succeeds, the transport uses the last
//!   known addresses, and the IP address from which the member has last connected.
//! - **Lanes**: heartbeats and votes have their own connections, and do not wait for log entries
//!   and snapshots.
//! - **Limits**: if a member is slow or unreachable, up to about 73 MiB are queued for it, or four
//!   times `max_message_bytes` if that is more. More envelopes are dropped, and the node sends them
//!   again later. The same holds for more than 256 messages of the search.
//! - **Runtime**: the transport has its own tokio runtime, so a busy application cannot delay
//!   heartbeats and renewals. [`with_runtime`] selects another one.
//! - **Diagnostics**: the transport logs through `tracing` why it cannot reach a member, or rejects
//!   a connection. With the feature `metrics`, it publishes metrics.
//!   A [guide](quorate::guides::metrics) lists both.
//!
//! # Clients
//!
//! A client is a process that uses the store, and neither votes nor holds data. Each member calls
//! [`serve_clients`] with a second port and a [second authority](ClientPortTls), and the client
//! calls [`connect`]. A client needs only this crate, which re-exports [`quorate`].
//!
//! # Features
//!
//! | feature | adds |
//! |---|---|
//! | `replica` (default) | `Replica`, and the feature `http` |
//! | `http` | the probes and the dashboard |
//! | `metrics` | metrics, through the recorder of the application |
//! | `prometheus` | the setting `metrics`, with which a `Replica` serves all metrics itself |
//! | `aws-lc-rs` (default), `ring` | that provider of cryptography for rustls |
//!
//! A [`Tls`] uses the default provider of rustls, if the process has one at that time. Otherwise
//! it uses `aws-lc-rs`, or else `ring`. This crate never installs a default.
//!
//! **If your program uses rustls with `ring`**, as `kube` does, choose `ring` here too: set
//! `default-features = false` and `features = ["replica", "ring"]`. With both providers enabled,
//! rustls cannot choose a default, and panics in code that needs one until you install one.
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
//! After a loss, a member connects again, with pauses of up to half a second, or 8 seconds after
//! rejections. A connection from the other member ends a pause. Both sides notice within five
//! seconds that the other machine has vanished. A connection that has reached the wrong node ends
//! within half a second, and a node that has halted closes its port.
//!
//! Nodes also search: they send messages to seeds and to unreachable members, and the receivers
//! answer. Each of these messages has a short connection of its own, to the same port. The sender
//! accepts every certificate of the authority, because it does not know which node it will find.
//! The receiver checks the name or the address that the sender claims.

mod address;
mod address_check;
mod clients;
mod codec;
mod connection_limit;
mod counters;
#[cfg(feature = "credentials")]
mod dev_folder;
mod dial;
mod endpoint;
mod frames;
#[cfg(feature = "http")]
pub mod http;
mod incoming;
mod loan;
mod logging;
#[cfg(feature = "metrics")]
mod metrics_publisher;
mod outgoing;
mod queue;
#[cfg(feature = "replica")]
mod replica;
mod resolver;
mod runtime;
mod scoped_task;
mod search;
mod socket;
#[cfg(any(test, feature = "test-util"))]
mod test_kit;
#[cfg(test)]
mod tests;
mod tls;
mod transport;

#[doc(hidden)]
pub use clients::administer;
pub use clients::{
    ClientListener, Connect, connect, connect_from_env, connect_without_tls, serve_clients,
    serve_clients_without_tls,
};
pub use quorate;
#[cfg(feature = "replica")]
pub use replica::{ReadinessHold, Replica, ReplicaSettings, Roles, Task};
pub use runtime::with_runtime;
pub use tls::{ClientPortTls, Tls};
pub use transport::TcpTransport;

/// Items for `quorate-etcd` and `quorate-cli`, such as TLS and the labels in files of credentials.
///
/// They change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::address_check::AddressCheck;
    pub use crate::clients::ClientAdmission;
    #[cfg(feature = "credentials")]
    pub use crate::dev_folder::DevFolder;
    pub use crate::logging::LogRateLimit;
    pub use crate::resolver::HostResolver;
    pub use crate::runtime::{close_node, run_blocking};
    pub use crate::socket::{Socket, SocketListener};
    #[cfg(any(test, feature = "test-util"))]
    pub use crate::test_kit::{
        ProcessCluster, ProcessOutput, ProcessSignal, TestAuthority, TestProcess, eventually,
        reserve_address, reserve_port, wait_until, with_growing_timeout,
    };
    #[cfg(all(feature = "credentials", any(feature = "aws-lc-rs", feature = "ring")))]
    pub use crate::tls::authorities::{
        AUTHORITIES_FILE, Authorities, Authority, encode_sections, own_certificate,
        parse_client_name,
    };
    pub use crate::tls::{
        ANY_MEMBER, AllowedNames, CLIENTS_AUTHORITY, MEMBERS, MEMBERS_AUTHORITY, MemberNameCheck,
        OPERATOR, PeerCertificate, TlsContext, TlsOptions, client_credentials, find_key,
        parse_sections, wait_for_distrust,
    };
    pub use crate::transport::{PeerListener, mixed_transport};
}

/// Compiles the programs in `docs/` that use this crate as tests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../../README.md")]
    struct Readme;
    #[doc = include_str!("../../../docs/tutorial.md")]
    struct Tutorial;
    #[doc = include_str!("../../../docs/guides/clients.md")]
    struct Clients;
    #[doc = include_str!("../../../docs/guides/data-model.md")]
    struct DataModel;
    #[doc = include_str!("../../../docs/guides/groups-and-shards.md")]
    struct GroupsAndShards;
    #[doc = include_str!("../../../docs/guides/jobs.md")]
    struct Jobs;
    #[doc = include_str!("../../../docs/guides/leaders-and-roles.md")]
    struct LeadersAndRoles;
    #[doc = include_str!("../../../docs/guides/locks.md")]
    struct Locks;
    #[doc = include_str!("../../../docs/guides/records-and-controllers.md")]
    struct RecordsAndControllers;
    #[doc = include_str!("../../../docs/guides/rollouts.md")]
    struct Rollouts;
    #[doc = include_str!("../../../docs/guides/schedules.md")]
    struct Schedules;
    #[doc = include_str!("../../../docs/guides/testing-your-service.md")]
    struct TestingYourService;
    #[doc = include_str!("../../../docs/reference/metrics.md")]
    struct Metrics;
    #[doc = include_str!("../../../docs/guides/watch.md")]
    struct Watch;
}
