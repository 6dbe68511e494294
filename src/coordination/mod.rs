//! The types that coordinate processes: sessions, locks, elections, barriers and queues.
//!
//! ```text
//!   session                               a lease that the node renews until the session ends
//!   wait_queue                            a key for each holder and each waiting caller
//!   lock, rwlock, semaphore, election     wait queues with different rules
//!   barrier                               a key, or a wait queue that all participants enter
//!   queue                                 items that each go to one consumer
//! ```
//!
//! These types are built on the requests of `api/`. A lock, for example, is a key that is attached
//! to the lease of a session, and a caller that waits for the lock watches the keys before its own.
//! A call therefore consists of several requests, one after the other (`api/call.rs`).

mod barrier;
mod election;
mod guard;
mod lock;
mod queue;
mod rwlock;
mod semaphore;
mod session;
#[cfg(test)]
mod tests;
pub(crate) mod wait_queue;

pub use barrier::{Barrier, BarrierGuard, DoubleBarrier};
pub use election::{Election, Leader, Leadership, Observed, Observer, WorkError};
pub use guard::LockGuard;
pub use lock::Lock;
pub use queue::{
    Ack, AckResponse, ClaimedItem, Enqueue, EnqueueResponse, PriorityQueue, Queue, QueueItem,
};
#[cfg(feature = "serde")]
pub use queue::{TypedClaim, TypedItem, TypedPriorityQueue, TypedQueue};
pub use rwlock::RwLock;
pub use semaphore::Semaphore;
pub use session::{OpenMethod, OpenSession, Session};
pub(in crate::coordination) use session::{SessionRef, map_missing_lease, session_lease};
pub use wait_queue::{Contender, Contenders, LeasedKey};
