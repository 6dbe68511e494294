//! The types that coordinate processes: locks, elections, barriers and queues.
//!
//! ```text
//!   wait_queue                            a key for each holder and each waiting caller
//!   lock, rwlock, semaphore, election     wait queues with different rules
//!   barrier                               a key, or a wait queue that all participants enter
//!   queue                                 jobs that each go to one worker
//!   schedule                              records that enqueue a job for each due time
//!   group, shards                         registered processes, and the work that they share
//!   controller                            a function for each record of a cache that changes
//!   role                                  the loop that acquires again after every loss
//! ```
//!
//! These types are built on the requests of `api/`. A lock, for example, is a key that is attached
//! to the lease of a session, and a caller that waits for the lock asks its member for its
//! turn. A call therefore consists of several requests, one after the other (`api/call.rs`).
//!
//! This module reaches the store only through a `Store`, so every type works on a client as it does
//! on a node.

mod acquire;
mod barrier;
mod call_session;
#[cfg(feature = "serde")]
mod controller;
mod election;
mod group;
mod guard;
mod lock;
mod mirror;
mod name;
mod queue;
mod release;
mod role;
mod rwlock;
mod schedule;
mod semaphore;
mod shards;
#[cfg(test)]
mod tests;
mod wait_queue;

pub use acquire::Acquire;
pub use barrier::{Barrier, BarrierGuard, DoubleBarrier};
#[cfg(feature = "serde")]
pub use controller::{Controller, Object};
pub use election::{Election, Leader, Leadership, Observed, Observer};
pub(crate) use group::registered_name;
pub use group::{Group, GroupMember, GroupMembers, GroupMembersIter, GroupValue, GroupWatcher};
pub use guard::LockGuard;
pub use lock::Lock;
pub use queue::{
    Ack, Claim, Enqueue, Job, JobCounts, JobInfo, ListJobs, Outcome, Queue, Receipt, WorkerOptions,
};
pub use release::Release;
pub use role::{HolderOptions, OnFailure, RoleHandle, RoleLoop, RoleStatus};
pub use rwlock::RwLock;
#[cfg(any(test, feature = "internals"))]
pub(crate) use schedule::without_jumps;
pub use schedule::{
    MissedRuns, Schedule, ScheduleInfo, ScheduleRunner, ScheduleSummary, Schedules,
};
pub use semaphore::Semaphore;
pub use shards::{OwnerWatcher, Shard, ShardOptions, ShardOwner, Shards};
pub(crate) use wait_queue::is_entry_of_any_wait_queue;
pub use wait_queue::listing::ContenderKind;
pub(crate) use wait_queue::listing::list_contenders;
pub use wait_queue::{Contender, Contenders, LeasedKey};

use crate::api::{IntoBytes, Store};

/// Locks, elections, barriers and queues.
impl Store {
    /// Returns a queue of jobs whose values are bytes: see [`Queue`].
    #[must_use]
    pub fn queue(&self, name: impl IntoBytes) -> Queue {
        Queue::new(self, name.into_bytes())
    }

    /// Returns the [`Schedules`] of this scope. A schedule enqueues jobs at set times.
    #[must_use]
    pub fn schedules(&self) -> Schedules {
        Schedules::new(self)
    }

    /// Returns a lock that has one holder at a time: see [`Lock`].
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let guard = store.lock("report").acquire().await?;
    /// assert!(store.lock("report").try_acquire().await?.is_none());
    ///
    /// guard.release().await?;
    /// assert!(store.lock("report").try_acquire().await?.is_some());
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn lock(&self, name: impl IntoBytes) -> Lock {
        Lock::new(self, name.into_bytes())
    }

    /// Returns a lock for several readers or one writer at a time: see [`RwLock`].
    #[must_use]
    pub fn rw_lock(&self, name: impl IntoBytes) -> RwLock {
        RwLock::new(self, name.into_bytes())
    }

    /// Returns a lock that up to `permits` callers can hold at a time.
    ///
    /// See [`Semaphore`].
    #[must_use]
    pub fn semaphore(&self, name: impl IntoBytes, permits: usize) -> Semaphore {
        Semaphore::new(self, name.into_bytes(), permits)
    }

    /// Returns a barrier, which blocks callers until it is released.
    ///
    /// See [`Barrier`].
    #[must_use]
    pub fn barrier(&self, name: impl IntoBytes) -> Barrier {
        Barrier::new(self, name.into_bytes())
    }

    /// Returns a barrier that `count` participants enter together and leave together.
    ///
    /// See [`DoubleBarrier`].
    #[must_use]
    pub fn double_barrier(&self, name: impl IntoBytes, count: usize) -> DoubleBarrier {
        DoubleBarrier::new(self, name.into_bytes(), count)
    }

    /// Returns a group, in which processes register and find each other: see [`Group`].
    pub fn group(&self, name: impl IntoBytes) -> Group {
        Group::new(self, name.into_bytes())
    }

    /// Returns `count` shards, which are spread over the running workers: see [`Shards`].
    pub fn shards(&self, name: impl IntoBytes, count: usize) -> Shards {
        Shards::new(self, name.into_bytes(), count)
    }

    /// Returns an election, which has one leader at a time: see [`Election`].
    pub fn election(&self, name: impl IntoBytes) -> Election {
        Election::new(self, name.into_bytes())
    }
}
