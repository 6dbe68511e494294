//! The types that coordinate processes: locks, elections, barriers and queues.
//!
//! ```text
//!   wait_queue                            a key for each holder and each waiting caller
//!   lock, rwlock, semaphore, election     wait queues with different rules
//!   barrier                               a key, or a wait queue that all participants enter
//!   queue                                 items that each go to one consumer
//! ```
//!
//! These types are built on the requests of `api/`. A lock, for example, is a key that is attached
//! to the lease of a session, and a caller that waits for the lock watches the keys before its own.
//! A call therefore consists of several requests, one after the other (`api/call.rs`).
//!
//! This module uses nothing below `api/`, so every type works on a client as it does on a node.

mod barrier;
mod election;
mod guard;
mod lock;
mod queue;
mod rwlock;
mod semaphore;
#[cfg(test)]
mod tests;
mod wait_queue;

pub use barrier::{Barrier, BarrierGuard, DoubleBarrier};
pub use election::{Election, Leader, Leadership, Observed, Observer, WorkError};
pub use guard::LockGuard;
pub use lock::Lock;
pub use queue::{Ack, AckResponse, ClaimedItem, PriorityQueue, Queue};
#[cfg(feature = "serde")]
pub use queue::{TypedClaim, TypedItem, TypedPriorityQueue, TypedQueue};
pub use rwlock::RwLock;
pub use semaphore::Semaphore;
pub(crate) use wait_queue::is_entry_of_any_wait_queue;
pub use wait_queue::listing::ContenderKind;
pub(crate) use wait_queue::listing::list_contenders;
pub use wait_queue::{Contender, Contenders, LeasedKey};
