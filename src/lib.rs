//! An embedded, replicated and durable key-value store with etcd's data model.
//!
//! Your own processes are the members of the cluster, so there is no server to run. Each member
//! has all data in a directory on disk, and the keys and the newest values in memory. A write
//! completes when a majority of the voters has synced it, so three members continue to work when
//! one of them fails.
//!
//! A [`Node`] is a running member, and a [`Store`] is a handle to the data. The members exchange
//! messages through a [`Transport`]: this crate opens no sockets. For members in several processes,
//! use the crate `quorate-tcp`, which connects them over TCP with TLS, or your own transport.
//!
//! ```
//! use quorate::{Config, LocalNetwork, Node};
//! use std::time::Duration;
//!
//! # fn main() -> quorate::Result<()> {
//! # let temporary = tempfile::tempdir().unwrap();
//! # let dir = temporary.path().join("solo");
//! // A cluster with one member, which immediately becomes the Raft leader.
//! let config = Config::new("solo", dir).bootstrap_if_all_empty(true);
//! let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
//!
//! let store = node.store();
//! let first = store.put("color", "green").wait()?.header.revision;
//! store.put("color", "blue").wait()?;
//!
//! let new = store.get("color").wait()?.kv.unwrap();
//! let old = store.get("color").at(first).wait()?.kv.unwrap();
//! assert_eq!(new.value(), b"blue");
//! assert_eq!(old.value(), b"green");
//! node.close(Duration::from_secs(5)).wait()
//! # }
//! ```
//!
//! Every call of a store is a future, which you can await on any async runtime. Without a runtime,
//! call `wait` as above, which blocks the thread.
//!
//! # Locks and elections
//!
//! Locks and leaderships belong to a [`Session`], which the node renews in the background. If the
//! process fails, the session expires and others can take over. Use the guard to write the data
//! that the lock protects, because its transactions commit only while the lock is held.
//!
//! ```
//! # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
//! use std::time::Duration;
//!
//! let guard = store.lock("stock").acquire().timeout(Duration::from_secs(10)).wait()?;
//! guard.store().put("shoes", "41").wait()?;
//! assert!(guard.release().wait()?);
//!
//! let lead = store.election("cron").lead("solo", async |leadership| {
//!     leadership.store().put("cron/last", "backup").await.map(drop)
//! });
//! lead.wait()?;
//! assert_eq!(store.get("cron/last").wait()?.kv.unwrap().value(), b"backup");
//! # Ok::<(), quorate::Error>(())
//! ```
//!
//! # API by task
//!
//! The [`guides`] explain how to run a cluster, and what the calls guarantee.
//!
//! **Run a cluster**
//!
//! - Open a member: [`Node::open`], [`Config::seeds`]; begin a cluster: [`Node::bootstrap`]
//! - Run all members in one process: [`LocalNetwork`], which can also inject faults
//! - Connect members in several processes: the crate `quorate-tcp`; your own transport:
//!   [`Transport`], [`Lane`], [`Inbox`]
//! - Wait for a Raft leader, and in a new cluster for a majority of the voters:
//!   [`Node::wait_ready`]
//! - Answer a readiness probe: [`Node::check_readiness`]
//! - Put the log on a separate disk: [`Config::wal_dir`]
//! - Monitor a member: [`Node::status`], [`Status`]; wait for its failure: [`Node::halted`]
//! - Check that members have the same data: [`Node::hash`], [`Store::hash`]
//! - Transfer the Raft leadership to another member: [`Node::transfer_leader`]
//! - Back up the data, and start a new cluster from a backup: [`Node::backup`], [`Backup::read`],
//!   [`Node::bootstrap_from`]
//! - Use another file system: [`Config::vfs`], [`Vfs`], [`VfsFile`]; the default is [`Disk`]
//! - Close a member: [`Node::close`]
//!
//! **Change the members**
//!
//! - List or watch them: [`Node::members`], [`Members::list`](members::Members::list),
//!   [`Members::watch`](members::Members::watch)
//! - Let replicas join, move and heal automatically: [`Config::autopilot`], [`Status::healings`]
//! - Shrink the cluster: [`Node::leave`], [`Config::remove_after`], [`Config::voters`]
//! - Add, replace or remove a member by hand: [`Members::invite`](members::Members::invite),
//!   [`Members::replace`](members::Members::replace), [`Members::remove`](members::Members::remove)
//! - Restart members without losing the quorum: [`Members::may_stop`](members::Members::may_stop)
//! - Find out what is wrong: [`Status::obstacle`], [`Node::alarms`], [`alarm`]
//!
//! [Operations](guides::operations) has the planned tasks, and [recovery](guides::recovery) the
//! steps after a failure.
//!
//! **Write**
//!
//! - Put a key: [`Store::put`]; also return the previous value:
//!   [`Put::prev_value`](kv::Put::prev_value)
//! - Write a key that expires: [`Put::ttl`](kv::Put::ttl); only a new key:
//!   [`Put::if_absent`](kv::Put::if_absent)
//! - Delete a key or a range: [`Store::delete`]; also return the values:
//!   [`Delete::prev_values`](kv::Delete::prev_values)
//! - Delete a large range while other writes continue: [`Delete::in_parts`](kv::Delete::in_parts)
//! - Compare and write atomically: [`Store::txn`], [`Compare`], [`Op`]
//! - Read, compute and write atomically, with retries after conflicts: [`Store::transact`]
//! - Find out how large a write or a transaction may be: [`Store::limits`]
//!
//! **Read**
//!
//! - Read a key: [`Store::get`]
//! - Read a range: [`Store::range`], [`KeyRange::prefix`],
//!   [`RangeRead::limit`](kv::RangeRead::limit)
//! - Sort and filter: [`RangeRead::sort_by`](kv::RangeRead::sort_by),
//!   [`RangeRead::order`](kv::RangeRead::order),
//!   [`RangeRead::min_mod_revision`](kv::RangeRead::min_mod_revision)
//! - Read keys without values: [`RangeRead::keys_only`](kv::RangeRead::keys_only); count them:
//!   [`RangeRead::count_only`](kv::RangeRead::count_only)
//! - Read a range that is too large for one response: [`Store::chunks`]
//! - Read a range page by page, also across processes: [`RangeRead::after`](kv::RangeRead::after)
//! - Read an old revision: [`Get::at`](kv::Get::at), [`RangeRead::at`](kv::RangeRead::at)
//! - Discard old revisions: [`Store::compact`], [`Config::retain_revisions`],
//!   [`Config::retain_time`]; keep them: [`Config::retain_bytes`], [`Config::retain_all`]
//!
//! Reads return the newest data, which requires a Raft leader. A read can also accept the data of
//! its own member, which may be older:
//!
//! - Accept data of any age: [`Get::serializable`](kv::Get::serializable)
//! - Accept data up to a maximum age: [`Get::max_staleness`](kv::Get::max_staleness)
//! - Accept data at a known revision or later, to see another process's write:
//!   [`Get::at_least`](kv::Get::at_least)
//!
//! **Watch for changes**
//!
//! - Receive every change of a range, in order: [`Store::watch`], [`Watcher`](watch::Watcher),
//!   [`Watch::prev_values`](watch::Watch::prev_values)
//! - Resume after the last received change: [`WatchBatch::revision`](watch::WatchBatch::revision),
//!   [`Watch::from_revision`](watch::Watch::from_revision)
//! - Read a range, and receive every change after that: [`Watch::list`](watch::Watch::list)
//! - Receive the changes of many watchers in one place: [`Store::watch_set`],
//!   [`WatchSet`](watch::WatchSet)
//! - Handle the end of a watcher: [`WatchEnd`](watch::WatchEnd),
//!   [`WatchCompacted::relist`](watch::WatchCompacted::relist)
//! - Keep an up-to-date copy of a range: [`Store::cache`],
//!   [`Cache::on_change`](watch::Cache::on_change), [`Cache::run`](watch::Cache::run),
//!   [`Cache::wait_for`](watch::Cache::wait_for)
//!
//! **Coordinate processes**
//!
//! - Delete keys when their owner fails: [`Store::session`], [`Store::grant`]
//! - Lock: [`Store::lock`], [`LockGuard::store`](lock::LockGuard::store),
//!   [`LockGuard::token`](lock::LockGuard::token)
//! - Find out why a lock is not granted: [`Lock::contenders`](lock::Lock::contenders)
//! - Allow several readers or one writer: [`Store::rw_lock`]; up to `n` holders:
//!   [`Store::semaphore`]
//! - Elect a leader: [`Store::election`], [`Election::lead`](election::Election::lead),
//!   [`Election::observe`](election::Election::observe)
//! - Keep a role across losses, observe it, and stop gracefully: [`RoleLoop`](role::RoleLoop),
//!   [`Lock::hold`](lock::Lock::hold)
//! - Distribute jobs: [`Store::queue`], [`Queue::enqueue`](queue::Queue::enqueue),
//!   [`Queue::work`](queue::Queue::work); find the dead ones: [`Queue::list`](queue::Queue::list)
//! - Enqueue a job every hour, or by a cron pattern: [`Store::schedules`]
//! - Find running processes: [`Store::group`]; divide work among them: [`Store::shards`]
//! - Wait for an event: [`Store::barrier`]; start and finish together: [`Store::double_barrier`]
//!
//! First read [locks](guides::locks), [leaders and roles](guides::leaders_and_roles) and
//! [jobs](guides::jobs). They explain what these calls guarantee after a crash or a pause.
//!
//! **Share a store**
//!
//! - Restrict a handle to the keys with a prefix: [`Store::scoped`]
//! - Allow a handle only some keys: [`Store::restricted`], [`Access`]
//! - Use the store from a process that is not a member: [`client`], [`Node::client_server`]
//! - Store Rust types as values: `Store::typed`, with the feature `serde`
//! - Update, index and reconcile such values: see
//!   [records and controllers](guides::records_and_controllers)
//!
//! **Handle errors**
//!
//! All calls return the same error type, [`Error`]. Its [`kind`](Error::kind) tells what to do: see
//! the [table of errors](guides::errors).
//!
//! - Set a timeout: [`Put::timeout`](kv::Put::timeout), [`Config::request_timeout`]
//! - Find out whether a failed write may have been applied: [`Error::outcome`], [`WriteOutcome`]
//! - Retry later: [`Error::is_transient`]
//! - Delete data to free space: [`ErrorKind::NoSpace`]
//! - Close the node and open it again: [`ErrorKind::Halted`]
//! - Alert an operator: [`Error::is_corrupt`], [`ErrorKind::Foreign`],
//!   [`Error::is_unsupported_format`]
//!
//! # Terms
//!
//! A *revision* counts the changes of the whole store, a *version* counts the changes of one key,
//! and an *index* is a position in the replicated log. Each kind of number has its own type:
//! [`Revision`], [`Index`], [`Term`], [`NodeId`], [`ClusterId`], [`LeaseId`].
//!
//! # Features
//!
//! - `serde`: [`Config`] implements `Deserialize`. Ids such as [`Revision`] implement `Serialize`
//!   and `Deserialize`. Responses, events and all descriptions of a state, such as [`Status`] and
//!   [`JobInfo`](queue::JobInfo), implement `Serialize`, unless they contain a watcher or its
//!   end. In JSON, a key or a value is a string if it is UTF-8, and a list of bytes otherwise.
//!   `Store::typed` stores Rust types as values. Its events decode their values on demand, so
//!   serialize their `value()`.
//! - `cron`: [schedules](guides::schedules) can have a cron pattern and a time zone.
//! - `metrics`: each node publishes [metrics](Node#metrics) for an operator.
//! - `test-util`: `LocalCluster::open(3)` starts a throwaway cluster for a test, which can stop,
//!   crash, restart, wipe and add members. `Queue::skip_delay` skips the backoff of a job.
//!
//! The crate `quorate-sim` simulates whole clusters with faults, also for your tests.
//!
//! # Stability
//!
//! All that this documentation shows follows semantic versioning, and the same holds for
//! `quorate-tcp` and `quorate-sim`. Items with `#[doc(hidden)]`, and all that the feature
//! `internals` adds, exist for the companion crates. They can change in any release.
//!
//! The texts of errors, obstacles and alarms can change too, and so can the JSON of the dashboard.
//! Serialized types can gain fields.
//!
//! # Building
//!
//! The dependency `raft` runs `protoc` when it is built. It contains one for Linux with glibc,
//! Windows, and macOS on Intel processors. Elsewhere, `PROTOC` must name a `protoc` of version 3.1
//! to 3.21, unless you use a [patch](guides::running_a_cluster#building).
//!
//! # Source code
//!
//! Each folder of the source is a layer, and uses only the layers below it.
//!
//! ```text
//!   testing          `LocalCluster`, and the simulated disk
//!   admin            shows and manages a running cluster; reads a stopped member
//!   node             a running member: its threads and its event loop
//!   client           a client, and the member's side of its link
//!   coordination     locks, elections, queues, schedules and shards
//!   api              `Store`, and a builder for each request
//!   cluster          what a member decides, without I/O:
//!     lifecycle        bootstrap, joining and healing
//!     the replica      two folders that use each other:
//!       replication      writes, reads, snapshots and repair
//!       members          changes of the members, and the autopilot
//!     consensus        wraps the raft crate
//!   requests         requests and responses; repeats writes and renews leases
//!   state_machine    applies the log entries
//!   storage          the log, the snapshots and the history files on disk
//!   mvcc             keys, revisions, history and watchers
//!   base             ids, time, encodings, and the interface to the disk
//! ```
// The only exception is in `base/vfs/mapped.rs`.
#![deny(unsafe_code)]
#![cfg_attr(
    feature = "internals",
    allow(
        missing_docs,
        missing_debug_implementations,
        clippy::missing_errors_doc,
        clippy::missing_panics_doc,
        clippy::new_ret_no_self,
        clippy::new_without_default,
        clippy::return_self_not_must_use,
        rustdoc::private_intra_doc_links,
        reason = "the internal items are not documented for users"
    )
)]

#[doc(hidden)]
pub mod admin;
mod api;
mod base;
pub mod client;
mod cluster;
mod config;
mod coordination;
mod error;
#[allow(rustdoc::redundant_explicit_links, reason = "one list of targets serves all guides")]
pub mod guides;
mod mvcc;
mod node;
mod requests;
mod state_machine;
mod storage;
mod testing;
mod transport;

pub use api::{Access, Call, Compare, Header, Notice, Op, Session, Store, StoreLimits};
#[doc(hidden)]
pub use base::escaped::Escaped;
pub use base::format::{Format, FormatRange, FormatRise};
pub use base::ids::{ClusterId, Index, LeaseId, NodeId, Revision, Term, WatchId};
#[doc(hidden)]
pub use base::label_value::label_value;
pub use base::status::{
    CheckStatus, DiskStatus, RaftRole, RaftStatus, Status, StoreStatus, TrafficStatus,
};
pub use base::vfs::{Disk, OpenMode, Vfs, VfsFile, VfsLock};
pub use bytes::Bytes;
pub use config::Config;
pub use error::{Error, ErrorKind, Result, WriteOutcome};
pub use mvcc::{Event, EventKind, IntoBytes, KeyRange, KeyValue, Order, SortBy};
#[doc(hidden)]
pub use node::TimeoutSuspension;
pub use node::{
    Backup, BlockingCall, Halted, LinkCounts, LinkFaults, LocalEndpoint, LocalNetwork, Node,
    Outage, StateHash,
};
#[cfg(any(test, feature = "internals"))]
#[doc(hidden)]
pub use testing::internals;
#[cfg(feature = "test-util")]
pub use testing::{LocalCluster, check_transport};
pub use transport::{Inbox, Lane, Peer, Transport};

/// Alarms, which say what needs the attention of an operator: see the [list](guides::alarms).
///
/// ```no_run
/// # fn example(node: quorate::Node) {
/// for alarm in node.alarms() {
///     println!("{}: {}", alarm.problem, alarm.remedy);
/// }
/// # }
/// ```
pub mod alarm {
    pub use crate::base::alarm::{Alarm, AlarmKind, AlarmSource};
}

/// Reads and checks settings as people type them. This is for the companion crates, and can change.
#[doc(hidden)]
pub mod config_text {
    #[cfg(feature = "serde")]
    pub use crate::config::file::{
        deserialize_duration, deserialize_flag, parse_duration, parse_flag, parse_number,
        parse_size,
    };
    pub use crate::config::mistyped::{check_name, check_path, check_token};
}

/// The content of a [`Backup`], for programs that convert it from or to another format.
///
/// ```no_run
/// # fn example(node: quorate::Node) -> quorate::Result<()> {
/// let reader = node.backup_reader().wait()?;
/// let public = reader.versions().filter(|version| {
///     !version.as_ref().is_ok_and(|version| version.key.starts_with(b"secrets/"))
/// });
/// quorate::Backup::write("without-secrets", reader.head(), public)?;
/// # Ok(())
/// # }
/// ```
#[doc(hidden)]
pub mod backup {
    pub use crate::node::BackupReader;
    pub use crate::state_machine::{BackupHead, BackupLease, BackupVersion};
}

/// Barriers, which hold back processes until a condition is met.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let guard = store.double_barrier("import", 3).enter().await?;
/// println!("three processes have entered");
/// guard.leave().await?;
/// # Ok(())
/// # }
/// ```
pub mod barrier {
    pub use crate::coordination::{Barrier, BarrierGuard, DoubleBarrier};
}

/// Controllers, which reconcile each record of a cache: see the
/// [guide](guides::records_and_controllers).
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let sizes = store.scoped("sizes/").typed::<u32>().cache(..).await?;
/// let lead = store.election("limiter").lead("host-1", async |leader| {
///     let limit = sizes.reconcile(leader.store(), async |size| {
///         size.store().update(size.key(), |size| *size = 100.min(*size)).await.map(drop)
///     });
///     limit.await
/// });
/// lead.await
/// # }
/// ```
#[cfg(feature = "serde")]
pub mod controller {
    pub use crate::coordination::{Controller, Object};
}

/// Leader elections among the processes of an application.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// let election = store.election("scheduler");
/// let leadership = election.campaign("host-1").wait()?;
///
/// let leader = election.leader().wait()?.unwrap();
/// assert_eq!(leader.value, "host-1");
/// assert_eq!(leader.token, leadership.token());
/// # Ok::<(), quorate::Error>(())
/// ```
pub mod election {
    pub use crate::coordination::{Election, Leader, Leadership, Observed, Observer};
}

/// Groups, in which processes register and find each other: see the [guide](guides::discovery).
///
/// ```no_run
/// # async fn example(store: quorate::Store, shutdown: impl Future) -> quorate::Result<()> {
/// store.group("workers").join("worker-7", "10.0.0.7:8000").until(shutdown).await
/// # }
/// ```
pub mod group {
    pub use crate::coordination::{
        Group, GroupMember, GroupMembers, GroupMembersIter, GroupValue, GroupWatcher,
    };
}

/// Reads the directory of a stopped member, or a backup file, and changes neither.
///
/// An [`Inspector`](inspect::Inspector) describes and verifies the files, and lists the log. Its
/// [`StoredState`](inspect::StoredState) has the keys, and rescues them into a backup. All calls
/// block. The CLI `quorate` of the crate `quorate-cli` has a command for each of them.
///
/// ```no_run
/// # fn example() -> quorate::Result<()> {
/// use quorate::inspect::Inspector;
///
/// let inspector = Inspector::open("/var/lib/service/store")?;
/// inspector.verify(|corruption| println!("{corruption}"))?;
/// for key in inspector.state()?.keys(.., None)? {
///     println!("{:?} has {} bytes", key.key, key.value_bytes);
/// }
/// # Ok(())
/// # }
/// ```
#[doc(hidden)]
pub mod inspect {
    pub use crate::admin::stopped::{
        ContenderKind, Corruption, DirectoryStatus, HoldTime, InspectOptions, InspectProgress,
        Inspector, KeyDifference, LockEntry, LogEntry, PrefixUsage, Rescue, StateQuery, StateRow,
        StateStatus, StoredKey, StoredMember, StoredState, StoredStatus,
    };
}

/// Requests that read and write keys, and their responses. [`Store`] creates them.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("color", "green").await?;
/// let response = store.put("color", "blue").prev_value().await?;
/// assert_eq!(response.prev_kv.unwrap().value(), b"green");
///
/// let kvs = store.range("a".."d").limit(10).await?.kvs;
/// assert_eq!(kvs[0].value(), b"blue");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub mod kv {
    #[doc(hidden)]
    pub use crate::api::Attributes;
    pub use crate::api::{
        ChunkIter, ChunkedRead, Compact, CompactResponse, Cursor, Delete, DeleteResponse,
        ExpiringPut, Get, GetResponse, HashRead, HashResponse, NextChunk, Put, PutResponse,
        RangeChunks, RangeRead, RangeResponse,
    };
}

/// Leases, and the sessions that renew them. Keys with a lease are deleted when it ends.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// use std::time::Duration;
///
/// let session = store.session(Duration::from_secs(10)).wait()?;
/// store.put("members/a", "here").lease(session.lease()).wait()?;
///
/// // The key is deleted when the session is closed, or when this process ends.
/// session.close().wait()?;
/// assert_eq!(store.get("members/a").wait()?.kv, None);
/// # Ok::<(), quorate::Error>(())
/// ```
pub mod lease {
    pub use crate::api::OpenSession;
    pub use crate::api::{
        Grant, GrantResponse, KeepAliveResponse, LeasesResponse, RevokeResponse, TimeToLive,
        TimeToLiveResponse,
    };
}

/// Locks, read-write locks and semaphores, whose holders have fencing tokens.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let first = store.lock("report").acquire().await?;
/// let token = first.token();
/// first.release().await?;
///
/// let second = store.lock("report").acquire().await?;
/// assert!(second.token() > token);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub mod lock {
    pub use crate::api::LockRead;
    pub use crate::coordination::{
        Acquire, Contender, Contenders, LeasedKey, Lock, LockGuard, Release, RwLock, Semaphore,
    };
}

/// The members of a cluster, which can join, move and leave while it runs.
///
/// ```no_run
/// # async fn example(node: quorate::Node) -> quorate::Result<()> {
/// for member in node.members().list().await?.members {
///     println!("{} is a {} at {}", member.name, member.role, member.address);
/// }
/// # Ok(())
/// # }
/// ```
pub mod members {
    pub use crate::api::{Bootstrap, MemberWatcher, Members};
    pub use crate::base::members::{
        MemberInfo, MemberList, MemberRole, MemberState, PromotionDelay,
    };
}

/// Job queues, with delays, retries, time limits and dead letters.
///
/// ```no_run
/// # fn example(store: quorate::Store) -> quorate::Result<()> {
/// let jobs = store.queue("jobs");
/// jobs.enqueue("resize image 7").wait()?;
/// jobs.work(async |job| job.value_str().map(|text| println!("{text}"))).wait()
/// # }
/// ```
pub mod queue {
    pub use crate::api::{EnqueueResponse, EnqueueStatus};
    pub use crate::coordination::{
        Ack, Claim, Enqueue, Job, JobCounts, JobInfo, ListJobs, Outcome, Queue, Receipt,
        WorkerOptions,
    };
    pub use crate::state_machine::queue::JobState;
}

/// The loop that keeps a role, such as a leadership or a lock.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let hold = store.lock("report").hold(async |guard| {
///     guard.store().put("report", "done").await?;
///     anyhow::Ok("sent")
/// });
/// assert_eq!(hold.await?, Some("sent"));
/// # anyhow::Ok(()) }).unwrap();
/// ```
///
/// # Errors
///
/// One rule applies to everything that runs until it is stopped: each [`RoleLoop`](role::RoleLoop),
/// the [runner of schedules](schedule::ScheduleRunner), a controller,
/// [`Cache::run`](watch::Cache::run), and the streams that follow an election, a group or shards.
/// Such a loop ends only for these causes:
///
/// | cause | result |
/// |---|---|
/// | The loop was stopped. | `Ok` |
/// | Its node or client has ended. | [`ErrorKind::Closed`], [`ErrorKind::Halted`] |
/// | The members refuse its client. | [`ErrorKind::Refused`] |
/// | It writes through the store of a guard that is lost. | [`ErrorKind::Lost`] |
/// | A right is missing. | [`ErrorKind::PermissionDenied`] |
/// | An argument is wrong. | [`ErrorKind::Invalid`], `TooLarge`, `Config`, `DuplicateKey` |
/// | The work of `lead` or `hold` returns `Ok`. | that result |
/// | Work fails in a loop that [ends on a failure](role::OnFailure::End). | its error |
///
/// After any other error of its requests, the loop pauses and tries again. The pause doubles from
/// 100 ms to 5 s. The loop logs the error at the level `warn`, at most once a minute, and a
/// [`RoleHandle`](role::RoleHandle) shows it as the [obstacle](role::RoleStatus::obstacle).
/// Pausing, stopping and releasing also work on a node or a client that is overloaded.
///
/// A corrupt record affects only itself: the other schedules, shards, members of a group and keys
/// of a cache continue. Likewise, an error of the work of a leader, a job or a shard, or of a
/// single schedule or object, ends no loop by default, even if its kind is in the table.
pub mod role {
    pub use crate::coordination::{HolderOptions, OnFailure, RoleHandle, RoleLoop, RoleStatus};
}

/// Schedules, which enqueue a job at each multiple of an interval or by a cron pattern.
///
/// ```no_run
/// # fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::schedule::Schedule;
/// use std::time::Duration;
///
/// let job = store.queue("jobs").enqueue("remove old files");
/// store.schedules().run([Schedule::every("clean-up", Duration::from_secs(600), job)]).wait()
/// # }
/// ```
pub mod schedule {
    pub use crate::coordination::{MissedRuns, Schedule, ScheduleInfo, ScheduleRunner, Schedules};
}

/// Shards, which divide work among processes: see the [guide](guides::groups_and_shards).
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let users = store.shards("users", 1024);
/// println!("{:?}", users.owner(users.shard_of("alice")).await?);
/// # Ok(())
/// # }
/// ```
pub mod shards {
    pub use crate::coordination::{OwnerWatcher, Shard, ShardOptions, ShardOwner, Shards};
}

/// Transactions: operations that take effect together, and only if all conditions hold.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::{Compare, Op};
///
/// let take = || store.txn().when(Compare::absent("name")).then(Op::put("name", "me"));
/// assert!(take().await?.succeeded());
/// assert!(!take().await?.succeeded());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub mod txn {
    pub use crate::api::{
        IntoOperand, IntoOps, Isolation, OpResponse, Operand, Transact, TransactResponse,
        Transaction, TransactionRange, Txn, TxnOp, TxnResponse,
    };
}

/// Values that are Rust types. [`Store::typed`] creates the handles.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// let ports = store.typed::<u16>();
/// ports.put("ports/web", 8080).wait()?;
/// assert_eq!(ports.get("ports/web").wait()?.unwrap().value, 8080);
/// # Ok::<(), quorate::Error>(())
/// ```
#[cfg(feature = "serde")]
pub mod typed {
    #[cfg(feature = "test-util")]
    pub use crate::api::check_type_change;
    pub use crate::api::{
        CacheIndex, Codec, CodecError, DecodeError, Json, Typed, TypedBatch, TypedCache,
        TypedEvent, TypedListing, TypedRangeResponse, TypedRead, TypedStore, TypedTransaction,
        TypedWatch, TypedWatcher,
    };
}

/// Watchers, which receive every change of a range, and caches, which keep a copy of it.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let mut watcher = store.watch(quorate::KeyRange::prefix("jobs/")).start()?;
/// store.put("jobs/7", "sweep the yard").await?;
///
/// let batch = watcher.next().await.unwrap()?;
/// assert_eq!(batch.events()[0].key(), b"jobs/7");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub mod watch {
    pub use crate::api::{
        Cache, CacheBuilder, CacheChange, CacheSubscription, ListAndWatch, Listing, Next, Watch,
        WatchBatch, WatchCanceller, WatchCompacted, WatchEnd, WatchIter, WatchSet, WatchUpdate,
        Watcher,
    };
}
