//! The responses to requests.

use std::time::Duration;

use bytes::Bytes;

use crate::api::{Cursor, Store};
use crate::base::ids::{ClusterId, LeaseId, NodeId, Revision, Term};
use crate::mvcc::KeyValue;
use crate::state_machine::queue::{JobEffect, JobResponse, JobState, generated_id, receipt};

/// The member that has responded, and the revision and term of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Header {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The member that has responded.
    pub member: NodeId,
    /// The Raft term of the member when it responded.
    pub term: Term,
    /// For a write, the revision that it created, or the current revision if it changed nothing.
    /// For a read of keys, the revision that it shows, which is an older one with `at` or a cursor.
    /// So a watcher that starts at the next revision misses no change.
    pub revision: Revision,
}

impl Header {
    pub(crate) fn new(store: &Store, revision: Revision) -> Self {
        let info = store.info();
        Self { cluster: info.cluster, member: info.member, term: info.term, revision }
    }
}

/// The response to a [`Put`](crate::kv::Put).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PutResponse {
    /// The member that has responded. The revision is the revision of the put, or the current one
    /// if nothing was written.
    pub header: Header,
    /// The previous key and value, if the key existed and
    /// [`Put::prev_value`](crate::kv::Put::prev_value) was set.
    pub prev_kv: Option<KeyValue>,
    /// False if [`Put::if_absent`](crate::kv::Put::if_absent) was set and the key existed.
    pub written: bool,
    /// The lease that was granted for [`Put::ttl`](crate::kv::Put::ttl).
    pub lease: Option<LeaseId>,
}

impl PutResponse {
    pub(super) fn new(store: &Store, revision: Revision, prev: Option<KeyValue>) -> Self {
        let prev_kv = prev.map(|kv| store.scope().strip_kv(kv));
        Self { header: Header::new(store, revision), prev_kv, written: true, lease: None }
    }
}

/// The response to a [`Get`](crate::kv::Get).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GetResponse {
    /// The member that has responded, and the revision that was read.
    pub header: Header,
    /// The key and its value, or `None` if the key does not exist at the revision that was read.
    pub kv: Option<KeyValue>,
    /// The newest revision of the member, which etcd has in its header.
    pub current_revision: Revision,
}

impl GetResponse {
    /// Returns whether the key exists.
    pub fn is_some(&self) -> bool {
        self.kv.is_some()
    }

    /// Returns whether the key does not exist.
    pub fn is_none(&self) -> bool {
        self.kv.is_none()
    }
}

/// The response to a [`RangeRead`](crate::kv::RangeRead).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct RangeResponse {
    /// The member that has responded, and the revision of the keys. All pages have the same one.
    pub header: Header,
    /// The keys and their values, all at one revision, in the requested order. The default order is
    /// ascending. Empty with [`RangeRead::count_only`](crate::kv::RangeRead::count_only).
    pub kvs: Vec<KeyValue>,
    /// Whether the limit has cut off some keys.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit and the filters. Reserved keys that
    /// the read [skips](crate::kv::RangeRead::include_reserved) do not count.
    pub count: u64,
    /// The cursor for the [next page](crate::kv::RangeRead::after). `None` after the last page, and
    /// if the read is not sorted by key.
    pub next: Option<Cursor>,
    /// The newest revision of the member, which etcd has in its header.
    pub current_revision: Revision,
}

impl IntoIterator for RangeResponse {
    type Item = KeyValue;
    type IntoIter = std::vec::IntoIter<KeyValue>;

    fn into_iter(self) -> Self::IntoIter {
        self.kvs.into_iter()
    }
}

/// The response to a [`Delete`](crate::kv::Delete).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct DeleteResponse {
    /// The member that has responded. The revision is the revision of the deletion, or the current
    /// one if nothing was deleted.
    pub header: Header,
    /// The number of deleted keys.
    pub deleted: u64,
    /// The deleted keys and their values, in ascending order of the keys. Empty unless
    /// [`Delete::prev_values`](crate::kv::Delete::prev_values) was set.
    pub prev_kvs: Vec<KeyValue>,
}

impl DeleteResponse {
    pub(super) fn new(
        store: &Store,
        revision: Revision,
        deleted: u64,
        prev: Vec<KeyValue>,
    ) -> Self {
        let prev_kvs = store.scope().strip_kvs(prev);
        Self { header: Header::new(store, revision), deleted, prev_kvs }
    }
}

/// The response to an [`Enqueue`](crate::queue::Enqueue).
///
/// To let another process wait for the outcome, send it a [`Receipt`](crate::queue::Receipt).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct EnqueueResponse {
    /// The member that has responded. The revision is the revision of the new job. If the job is a
    /// duplicate, it is the current revision.
    pub header: Header,
    /// The id of the job. Either the caller chose it, or the cluster generated it.
    pub id: String,
    /// What the request has done.
    pub status: EnqueueStatus,
    /// The revision in the name of the job's outcome.
    #[cfg_attr(feature = "serde", serde(skip))]
    kept_since: Revision,
}

/// What an [`Enqueue`](crate::queue::Enqueue) has done.
///
/// ```no_run
/// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
/// use quorate::queue::{EnqueueStatus, JobState};
///
/// let job = jobs.enqueue("invoice").id("invoice/7").await?;
/// if job.status == EnqueueStatus::Duplicate(JobState::Dead) {
///     jobs.retry(job.id).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum EnqueueStatus {
    /// The queue has one job more.
    Added,
    /// The job has [replaced](crate::queue::Enqueue::coalesce) one that was waiting.
    Replaced,
    /// Nothing has changed, because a job in this state has the id.
    Duplicate(JobState),
}

impl EnqueueResponse {
    /// Creates the response.
    ///
    /// `id` is the job id from the command. If `id` is empty, the cluster has generated an id.
    pub(crate) fn new(store: &Store, id: &[u8], response: JobResponse) -> Self {
        let JobResponse { revision, position, effect } = response;
        let id = match id {
            [] => generated_id(revision, position),
            chosen => String::from_utf8_lossy(chosen).into_owned(),
        };
        let (status, kept_since) = match effect {
            // No outcome has the revision 0 in its name.
            JobEffect::Duplicate { state, kept_since } => {
                (EnqueueStatus::Duplicate(state), kept_since.unwrap_or_default())
            }
            JobEffect::Replaced => (EnqueueStatus::Replaced, revision),
            JobEffect::Changed | JobEffect::Unchanged => (EnqueueStatus::Added, revision),
        };
        Self { header: Header::new(store, revision), id, status, kept_since }
    }

    /// Returns the name of the outcome of the job that was added, or that has the id.
    pub(crate) fn outcome_name(&self) -> String {
        receipt(self.id.as_bytes(), self.kept_since)
    }
}

/// The response to a [`HashRead`](crate::kv::HashRead).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct HashResponse {
    /// The member that has responded, and its current revision.
    pub header: Header,
    /// The hash. Compare it only with a hash that has the same `revision` and `compacted`.
    pub hash: u32,
    /// The last revision that the hash covers.
    pub revision: Revision,
    /// The oldest readable revision, if the store has been compacted. The hash covers the data from
    /// this revision on.
    pub compacted: Option<Revision>,
}

/// The response to a [`Compact`](crate::kv::Compact).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct CompactResponse {
    /// The member that has responded, and the current revision. A compaction creates no revision.
    pub header: Header,
}

/// The response to a [`Grant`](crate::lease::Grant).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GrantResponse {
    /// The member that has responded, and the current revision. A grant creates no revision.
    pub header: Header,
    /// The id of the lease. Either the caller requested this id, or the cluster generated it.
    pub id: LeaseId,
    /// The effective TTL, which may be longer than the requested one.
    pub ttl: Duration,
}

/// The response to [`Store::revoke`](crate::Store::revoke).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct RevokeResponse {
    /// The member that has responded. The revision is the revision of the deletion of the attached
    /// keys, or the current one if there were none.
    pub header: Header,
}

/// The response to [`Store::keep_alive`](crate::Store::keep_alive).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct KeepAliveResponse {
    /// The member that has responded, and the current revision.
    pub header: Header,
    /// The TTL of the lease, which the renewal has restarted.
    pub ttl: Duration,
}

/// The response to a [`TimeToLive`](crate::lease::TimeToLive).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct TimeToLiveResponse {
    /// The member that has responded, and its current revision.
    pub header: Header,
    /// The id of the lease.
    pub id: LeaseId,
    /// The TTL with which the lease was granted. `None` if the lease does not exist.
    pub granted: Option<Duration>,
    /// The remaining time. Zero if the lease has expired but is not deleted yet. `None` if the
    /// lease does not exist.
    ///
    /// For a moment after an outage, this can be too low, because it ignores the lease's grace.
    pub remaining: Option<Duration>,
    /// The attached keys in ascending order. Empty unless
    /// [`TimeToLive::keys`](crate::lease::TimeToLive::keys) was set.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub keys: Vec<Bytes>,
}

/// The response to [`Store::leases`](crate::Store::leases).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LeasesResponse {
    /// The member that has responded, and its current revision.
    pub header: Header,
    /// The ids of all leases, in order of expiry.
    pub leases: Vec<LeaseId>,
}
