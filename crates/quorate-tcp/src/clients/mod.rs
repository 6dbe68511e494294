//! Clients: processes that use the store of a cluster, and are not members.
//!
//! The library implements the protocol. This module carries the bytes of its links.
//!
//! | file | content |
//! |---|---|
//! | `connect.rs` | the client: chooses an address, and connects |
//! | `listener.rs` | the member: binds the port, and returns its handle |
//! | `port.rs` | the member: accepts and authenticates connections |
//! | `handshakes.rs` | the member: limits the threads of handshakes, and orders them |
//! | `admission.rs` | the member: counts, limits and closes the connections of each name |
//! | `pump.rs` | both: moves bytes between a link and its connection |

mod admission;
mod connect;
mod handshakes;
mod listener;
mod port;
mod pump;

pub use self::admission::ClientAdmission;
pub use self::connect::{Connect, administer, connect, connect_from_env, connect_without_tls};
#[cfg(feature = "http")]
pub(crate) use self::listener::bind;
pub use self::listener::{ClientListener, serve_clients, serve_clients_without_tls};
#[cfg(feature = "metrics")]
pub(crate) use self::port::ClientPort;
