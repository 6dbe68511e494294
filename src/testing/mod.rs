//! Support for the tests of applications, of this crate, and of the simulator `quorate-sim`.
//!
//! The simulated disk is in this crate because the unit tests of `storage/` need a
//! [`Vfs`](crate::Vfs) from their own build of the crate. `quorate-sim` exports it.

#[cfg(any(test, feature = "internals"))]
pub mod effort;
#[cfg(any(test, feature = "internals"))]
pub mod internals;
#[cfg(feature = "test-util")]
mod local_cluster;
#[cfg(any(test, feature = "internals"))]
pub mod reload;
#[cfg(any(test, feature = "internals"))]
pub mod rng;
#[cfg(any(test, feature = "internals"))]
pub mod simulated_disk;
#[cfg(feature = "test-util")]
mod transport_check;
#[cfg(test)]
pub(crate) mod values;

#[cfg(feature = "test-util")]
pub use self::local_cluster::LocalCluster;
#[cfg(feature = "test-util")]
pub use self::transport_check::check_transport;
