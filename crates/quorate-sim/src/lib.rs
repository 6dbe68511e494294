//! A deterministic simulator of quorate clusters, for tests of programs that use them.
//!
//! The simulator runs the real replica, log, snapshots and handles. One queue of events replaces
//! the threads, the clock, the disk and the network.
//!
//! A [`Seed`] determines everything that happens in a [`Cluster`]. Each member runs on a simulated
//! machine, and programs access it through the real [`Store`](quorate::Store) handle. Programs run
//! as tasks in the cluster, and use its [`Clock`] to sleep. A test can inject single faults
//! ([`Cluster::isolate`], [`Cluster::crash`], [`Cluster::cut_power`]), or random faults at the
//! rates that [`Faults`] specifies.
//! Replicas can also [bootstrap](Cluster::bootstrap) the cluster, [join](Cluster::join) or
//! [leave](Cluster::leave) it, [move](Cluster::move_to) and [lose their disks](Cluster::wipe).
//! A program that is not a member [connects](Cluster::connect) as a client.
//!
//! ```
//! use quorate_sim::{Builder, Fault, Faults, Seed};
//! use std::time::Duration;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let often = Duration::from_secs(2);
//! let short = Duration::from_millis(300);
//! for seed in 0..3 {
//!     let faults = Faults::none().loss(20_000).with(Fault::PowerLoss, often, short..often);
//!     let cluster = Builder::new(Seed::new(seed)).faults(faults).build()?;
//!     let inside = cluster.clone();
//!     let clock = cluster.clock();
//!     cluster.spawn(async move {
//!         // The program under test increments a counter, and retries failed writes. When a member
//!         // ends, its handles are closed, as in a process that crashes.
//!         let mut count = 0;
//!         while count < 100 {
//!             let Ok(store) = inside.store("a") else {
//!                 clock.sleep(Duration::from_millis(50)).await;
//!                 continue;
//!             };
//!             if store.put("count", count.to_string()).await.is_ok() {
//!                 count += 1;
//!             }
//!             clock.sleep(Duration::from_millis(50)).await;
//!         }
//!     });
//!     let done = cluster.run_until(Duration::from_secs(120), |cluster| cluster.tasks() == 0)?;
//!     assert!(done);
//!     cluster.settle()?;
//!     let store = cluster.store("b")?;
//!     let count = cluster.block_on(async move { store.get("count").await })??.kv;
//!     assert_eq!(count.unwrap().value(), b"99");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The test `scheduler` of this package is a complete example. It also shows that such a test
//! detects an incorrect program.
//!
//! # Guarantees
//!
//! - **The same seed and the same binary always result in the same run**, event for event, in any
//!   process. [`Cluster::trace_hash`] is a hash of all events. This requires that the tasks depend
//!   only on the simulation: they must not use other clocks, threads or maps in random order.
//! - **Simulated time costs nothing.** An hour without events passes immediately.
//! - **Checkers verify the library all the time**: each term has at most one leader, logs do not
//!   contradict each other, members at the same index have the same state, acknowledged writes are
//!   on the disks of a quorum, and queues do not exceed their limits. A violation results in a
//!   [`Failure`] with the last events and the command that repeats the run. Your own checkers
//!   report violations with [`Cluster::fail`]. A task that panics is a failure too.
//! - **A simulated disk loses only data that a real disk may lose**: see [`MemoryDisk`].
//!
//! The items on this page are the whole public API. The hidden items and the feature
//! `selftest` serve the tests of quorate itself, and semantic versioning does not cover them.
//!
//! # Layers
//!
//! Each module uses only the modules listed below it.
//!
//! ```text
//!   the tests of quorate (only with the feature `selftest`)
//!     selftest            random clients and changes of the members
//!     control             runs a cluster step by step, for scripts and fuzz targets
//!   the public API
//!     cluster             the handle to a cluster, and its builder
//!     clock               the time for the tasks of a user
//!   the simulation
//!     transport           the threads of clients, and what carries their links
//!     simulation          runs the world and the tasks in turn
//!     world               the machines, the clients and the queue of events; injects faults
//!   the observers
//!     check               the checkers and the reference model
//!     coverage            counts faults and rare code paths
//!     checker             the interface through which checkers observe members
//!     history             the calls of clients and their results
//!   the simulated parts
//!     node, backend       a member on its machine, and its interface to handles
//!     client              the process of a client, and its connections
//!     trace, failure      the event log, and the report of a violation
//!     network, disk, local_clock, tasks, faults, rng
//! ```
//!
//! # Limitations
//!
//! - The threads of [`Node`](quorate::Node) are not simulated. The members take turns: one
//!   iteration of one event loop runs at a time. Other tests in the repository
//!   control the threads, or run whole nodes with real disks.
//! - Processor time is not simulated: an iteration of the event loop takes no time.

mod backend;
#[doc(hidden)]
#[allow(
    missing_docs,
    missing_debug_implementations,
    clippy::len_without_is_empty,
    clippy::return_self_not_must_use,
    rustdoc::private_intra_doc_links,
    reason = "for the tests of this repository"
)]
pub mod check;
mod checker;
#[allow(missing_debug_implementations, reason = "for the tests of this repository")]
mod client;
mod clock;
mod cluster;
#[cfg(feature = "selftest")]
mod control;
mod coverage;
mod failure;
mod faults;
#[cfg(feature = "selftest")]
#[doc(hidden)]
#[allow(
    missing_docs,
    missing_debug_implementations,
    clippy::len_without_is_empty,
    clippy::return_self_not_must_use,
    rustdoc::private_intra_doc_links,
    reason = "for the tests of this repository"
)]
pub mod history;
#[doc(hidden)]
pub mod local_clock;
#[doc(hidden)]
pub mod network;
#[doc(hidden)]
#[allow(
    missing_debug_implementations,
    rustdoc::private_intra_doc_links,
    reason = "for the tests of this repository"
)]
pub mod node;
#[cfg(feature = "selftest")]
#[doc(hidden)]
#[allow(
    missing_debug_implementations,
    rustdoc::private_intra_doc_links,
    reason = "for the tests of this repository"
)]
pub mod selftest;
#[allow(missing_debug_implementations, reason = "for the tests of this repository")]
mod simulation;
#[allow(missing_debug_implementations, reason = "for the tests of this repository")]
mod tasks;
#[doc(hidden)]
pub mod trace;
mod transport;
#[doc(hidden)]
#[allow(
    missing_debug_implementations,
    rustdoc::private_intra_doc_links,
    reason = "for the tests of this repository"
)]
pub mod world;

use quorate::internals::disk;
#[doc(hidden)]
pub use quorate::internals::rng;

pub use clock::{Clock, Sleep};
pub use cluster::Cluster;
pub use cluster::builder::Builder;
#[doc(hidden)]
pub use cluster::builder::GENESIS_INDEX;
#[cfg(feature = "selftest")]
#[doc(hidden)]
pub use control::ControlledCluster;
#[doc(inline)]
pub use disk::MemoryDisk;
#[doc(hidden)]
pub use disk::Plan;
pub use failure::Failure;
pub use faults::{Fault, Faults, Profile};
#[doc(hidden)]
pub use network::HeldEnvelope;
/// ```
/// use quorate_sim::{Cluster, Seed};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let run = |seed| -> Result<u64, Box<dyn std::error::Error>> {
///     let cluster = Cluster::new(Seed::new(seed))?;
///     cluster.run_for(Duration::from_secs(5))?;
///     Ok(cluster.trace_hash())
/// };
/// assert_eq!(run(7)?, run(7)?);
/// assert_ne!(run(7)?, run(8)?);
/// # Ok(())
/// # }
/// ```
#[doc(inline)]
pub use rng::Seed;
