//! The public handle to the data of a cluster.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::api::call::MethodCall;
use crate::api::read_completion::submit_deferred;
use crate::api::read_query::Read;
use crate::api::{
    Access, Attributes, CacheBuilder, CacheCall, Call, ChunkedRead, ChunksQuery, Compact,
    CompactMethod, Delete, DeleteMethod, Get, GetQuery, Grant, GrantMethod, HashMethod, HashRead,
    Header, KeepAliveResponse, LeasesResponse, OpenMethod, OpenSession, Put, RangeRead,
    RevokeResponse, Scope, TimeToLive, TimeToLiveMethod, Transact, Transaction, Txn, Watch,
    WatchSet, keep_alive, leases, revoke,
};
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{IntoBytes, KeyRange};
use crate::requests::{Backend, ConnectionState, control};

/// A handle to the data of a cluster, created by [`Node::store`](crate::Node::store), or for a
/// process that is not a member by [`connect`](crate::client::connect).
///
/// The handle reads and writes through one member. It is cheap to clone, and any thread can use it.
/// A request does nothing until it is awaited, on any async runtime, or until its `wait` method is
/// called. After the node is closed, requests fail with [`Closed`](ErrorKind::Closed).
///
/// Keys and values are bytes. Text and bytes can be passed borrowed or owned: see [`IntoBytes`].
///
/// ```
/// # let temporary = tempfile::tempdir().unwrap(); let dir = temporary.path();
/// use quorate::{Config, LocalNetwork, Node};
///
/// // A cluster with one member. The members of a larger cluster set `seeds`.
/// let config = Config::new("a", dir).bootstrap_if_all_empty(true);
/// let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
///
/// let store = node.store();
/// store.put("color", "green").wait()?;
/// assert_eq!(store.get("color").wait()?.kv.unwrap().value(), b"green");
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone)]
#[doc(alias("KV", "KvClient"))]
pub struct Store {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) scope: Scope,
}

impl Store {
    /// Returns a handle to the keys that start with `prefix`. It omits the prefix from all keys.
    ///
    /// The handle works like a separate store. It never reads, changes or returns anything outside
    /// the prefix, and a range without an end covers the rest of the prefix. The key that equals
    /// the prefix is not accessible, because it would be empty without the prefix. In a nested
    /// handle, the prefixes are joined. An empty prefix does not restrict the handle.
    ///
    /// The keys with the prefix are the *scope* of the handle. A lease that is granted through the
    /// handle can be attached only to keys of its scope. The handle can list, inspect, renew, adopt
    /// and revoke only leases of its own scope and of scopes nested in it. It can also use a lease
    /// of an enclosing scope to put keys, and a session of an enclosing scope to hold locks.
    ///
    /// Revisions count the changes of the whole store, so they also increase with writes outside
    /// the prefix. Lease ids are unique in the whole store, so an id that is [set](Grant::id)
    /// explicitly may already be in use. Requests that concern the whole store, such as
    /// [`compact`](Self::compact), fail with [`is_invalid`](crate::Error::is_invalid). The prefix
    /// counts towards `max_request_bytes`.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let tenant = store.scoped("tenant-a/");
    /// let jobs = tenant.scoped("jobs/");
    /// jobs.put("7", "sweep the yard").await?;
    ///
    /// assert_eq!(tenant.range(..).await?.kvs[0].key(), b"jobs/7");
    /// assert_eq!(store.range(..).await?.kvs[0].key(), b"tenant-a/jobs/7");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[must_use]
    #[doc(alias = "namespace")]
    pub fn scoped(&self, prefix: impl IntoBytes) -> Self {
        self.with_scope(self.scope.nested(prefix.into_bytes()))
    }

    /// Returns a handle that can make only the requests that `access` allows.
    ///
    /// The keys of `access` are relative to this handle, without the prefix of its scope.
    /// Restricting a restricted handle never widens it. Locks, queues and all else that the new
    /// handle creates have its access.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// use quorate::{Access, KeyRange};
    ///
    /// let plugin = store.restricted(Access::none().read(KeyRange::prefix("config/")));
    /// let error = plugin.put("config/color", "red").wait().unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::PermissionDenied);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    #[must_use]
    pub fn restricted(&self, access: Access) -> Self {
        self.with_scope(self.scope.restricted(access))
    }

    /// Returns this handle with the fence of `holder`, the store of a guard, a leadership or a job.
    ///
    /// The new handle keeps the scope and the access of this one. Its writes commit only while the
    /// role is held, and its loops stop with the work of the role. Use it for a handle that was
    /// created before the role was gained, such as one in the state of a service.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if `holder` has no fence, belongs to another node or
    /// client, or lacks a fence that this handle has.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let tasks = store.scoped("tasks/");
    /// let leadership = store.election("scheduler").campaign("me").wait()?;
    /// let tasks = tasks.fenced_by(leadership.store())?;
    /// tasks.put("7", "running").wait()?;
    ///
    /// leadership.resign().wait()?;
    /// assert_eq!(tasks.put("7", "done").wait().unwrap_err().kind(), quorate::ErrorKind::Lost);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn fenced_by(&self, holder: &Self) -> Result<Self> {
        if holder.scope.fence().is_none() {
            let text = "the holder has no fence: pass the store of a guard, a leadership or a job";
            return Err(Error::invalid(text));
        }
        self.with_fences_of(holder)
    }

    /// Returns a handle whose writes get a share of their own when the node is busy.
    ///
    /// All names get equal shares of the cost of the writes, and so do the handles without a name
    /// together. Use this if one node serves several tenants. On a [client](crate::client), the
    /// names divide the one share that the member gives to the name of the client.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let import = store.with_share("import");
    /// import.put("archive/1", "old orders").await?;
    ///
    /// // Both handles have the same keys.
    /// assert_eq!(store.get("archive/1").await?.kv.unwrap().value(), b"old orders");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[must_use]
    pub fn with_share(&self, name: impl IntoBytes) -> Self {
        self.with_scope(self.scope.with_share(name.into_bytes()))
    }

    /// Returns a handle whose values have the type `T` and are stored as JSON.
    ///
    /// See [`TypedStore`](crate::typed::TypedStore).
    #[cfg(feature = "serde")]
    #[must_use]
    pub fn typed<T>(&self) -> crate::typed::TypedStore<T>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        self.typed_with(crate::typed::Json)
    }

    /// Returns a handle whose values have the type `T`, encoded by `codec`: see
    /// [`Codec`](crate::typed::Codec).
    #[cfg(feature = "serde")]
    #[must_use]
    pub fn typed_with<T, C: crate::typed::Codec<T>>(
        &self,
        codec: C,
    ) -> crate::typed::TypedStore<T, C> {
        crate::typed::TypedStore::new(self.clone(), codec)
    }

    /// Writes `value` under `key`: see [`Put`].
    #[doc(alias = "set")]
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Put {
        Put::new(self, key.into_bytes(), value.into_bytes())
    }

    /// Reads `key`: see [`Get`].
    pub fn get(&self, key: impl IntoBytes) -> Get {
        Get { call: MethodCall::new(self, Read::new(GetQuery::new(key.into_bytes()))) }
    }

    /// Reads the keys of `range`: see [`RangeRead`].
    #[doc(alias("list", "scan"))]
    pub fn range(&self, range: impl Into<KeyRange>) -> RangeRead {
        RangeRead::new(self, range.into())
    }

    /// Reads the keys of `range` in chunks, all at one revision: see [`ChunkedRead`].
    pub fn chunks(&self, range: impl Into<KeyRange>) -> ChunkedRead {
        ChunkedRead { call: MethodCall::new(self, Read::new(ChunksQuery::new(range.into()))) }
    }

    /// Deletes a key, or all keys of a range: see [`Delete`].
    #[doc(alias("DeleteRange", "del"))]
    pub fn delete(&self, range: impl Into<KeyRange>) -> Delete {
        Delete { call: MethodCall::new(self, DeleteMethod::new(range.into())) }
    }

    /// Runs one of two lists of operations atomically, depending on conditions: see [`Txn`].
    #[doc(alias("compare_and_swap", "CAS"))]
    pub fn txn(&self) -> Txn {
        Txn::new(self)
    }

    /// Runs a function as a transaction, and retries it after conflicts: see [`Transact`].
    #[doc(alias = "STM")]
    pub fn transact<F, T, E>(
        &self,
        body: F,
    ) -> Transact<impl Future<Output = Result<super::TransactResponse<T>, E>> + use<F, T, E>>
    where
        F: AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
        E: From<Error>,
    {
        super::transact::transact(self, body)
    }

    /// Creates a lease, which expires `ttl` after it was last renewed: see [`Grant`].
    ///
    /// When the lease expires, the keys that are attached to it are deleted.
    #[doc(alias = "LeaseGrant")]
    pub fn grant(&self, ttl: Duration) -> Grant {
        Grant { call: MethodCall::new(self, GrantMethod::new(ttl)) }
    }

    /// Ends a lease and deletes the keys that are attached to it.
    ///
    /// All keys are deleted at one revision, in ascending order. If there are none, no revision is
    /// created.
    ///
    /// # Errors
    ///
    /// [`LeaseNotFound`](ErrorKind::LeaseNotFound) if the lease does not exist or does
    /// not belong to the [scope](Self::scoped) of the handle, and the errors of [`Put`] that do not
    /// concern keys.
    #[doc(alias = "LeaseRevoke")]
    pub fn revoke(&self, lease: LeaseId) -> Call<RevokeResponse> {
        revoke(self, lease)
    }

    /// Renews a lease once, for its whole TTL.
    ///
    /// The renewal is replicated, so it survives a Raft leader change. Renewals that callers
    /// request through one member at about the same time share one log entry, unless they use a
    /// handle that is [scoped](Self::scoped) or [restricted](Self::restricted), or has a
    /// [share](Self::with_share).
    ///
    /// # Errors
    ///
    /// [`LeaseNotFound`](ErrorKind::LeaseNotFound) if the lease does not exist, if its
    /// TTL has passed, or if it does not belong to the scope of the handle. Otherwise the errors of
    /// [`Put`] that do not concern keys.
    #[doc(alias("KeepAlive", "LeaseKeepAlive", "KeepAliveOnce"))]
    pub fn keep_alive(&self, lease: LeaseId) -> Call<KeepAliveResponse> {
        keep_alive(self, lease)
    }

    /// Returns the remaining time of a lease, and optionally its keys: see [`TimeToLive`].
    #[doc(alias = "LeaseTimeToLive")]
    pub fn time_to_live(&self, lease: LeaseId) -> TimeToLive {
        TimeToLive { call: MethodCall::new(self, TimeToLiveMethod::new(lease)) }
    }

    /// Returns the ids of the leases that this member knows, the first to expire first.
    ///
    /// This contacts no other member. Through a [scoped](Self::scoped) handle, the response
    /// contains only the leases that were granted in that scope or in a scope nested in it.
    ///
    /// # Errors
    ///
    /// [`Overloaded`](ErrorKind::Overloaded), [`Closed`](ErrorKind::Closed) and
    /// [`Halted`](ErrorKind::Halted).
    #[doc(alias = "LeaseLeases")]
    pub fn leases(&self) -> Call<LeasesResponse> {
        leases(self)
    }

    /// Opens a session, which is a lease that the node renews: see [`Session`](crate::Session).
    #[doc(alias = "NewSession")]
    pub fn session(&self, ttl: Duration) -> OpenSession {
        OpenSession { call: MethodCall::new(self, OpenMethod::new(ttl)) }
    }

    /// Discards the versions that no read at `revision` or later needs: see [`Compact`].
    #[doc(alias = "Compaction")]
    pub fn compact(&self, revision: Revision) -> Compact {
        Compact { call: MethodCall::new(self, CompactMethod::new(revision)) }
    }

    /// Watches a key or a range for changes: see [`Watch`].
    ///
    /// Call [`start`](Watch::start) to receive the changes from now on, or [`list`](Watch::list) to
    /// read the range first.
    #[doc(alias = "subscribe")]
    pub fn watch(&self, range: impl Into<KeyRange>) -> Watch {
        Watch::new(self, range.into())
    }

    /// Returns an empty set of watchers that share one consumer: see [`WatchSet`].
    pub fn watch_set(&self) -> WatchSet {
        WatchSet::new(self)
    }

    /// Creates a copy of a range that stays up to date: see [`Cache`](crate::watch::Cache).
    pub fn cache(&self, range: impl Into<KeyRange>) -> CacheBuilder {
        CacheBuilder { call: CacheCall::new(self, range.into()) }
    }

    /// Hashes the data of this member, to compare it with other members: see [`HashRead`].
    #[doc(alias = "HashKV")]
    pub fn hash(&self) -> HashRead {
        HashRead { call: MethodCall::new(self, HashMethod::default()) }
    }

    /// Returns a handle to the replicated data that is not part of the keys: see [`Attributes`].
    #[must_use]
    #[doc(hidden)]
    pub fn attributes(&self) -> Attributes {
        Attributes::new(self)
    }

    /// Returns the header that a response of this member would have now.
    ///
    /// This makes no request and does not block, so the revision may be old.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let written = store.put("color", "green").wait()?.header.revision;
    /// assert_eq!(store.header()?.revision, written);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed) and [`Halted`](ErrorKind::Halted).
    pub fn header(&self) -> Result<Header> {
        self.backend.check_readable()?;
        Ok(Header::new(self, self.info().revision))
    }

    /// Returns whether this node or [client](crate::client) is in contact with its cluster.
    ///
    /// A loss of contact shows after one or two election timeouts. The result of a closed handle
    /// has no meaning.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// use quorate::client::ConnectionState;
    ///
    /// assert_eq!(store.connection_state(), ConnectionState::Connected);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn connection_state(&self) -> ConnectionState {
        self.backend.connection_state()
    }

    /// Ends the sessions of a [client](crate::client), and closes it for all its handles.
    ///
    /// Call this before the process exits, so that its waiting callers leave their queues and its
    /// leases are revoked. New requests fail with [`Closed`](ErrorKind::Closed). The call waits for
    /// pending writes and for the revocations. Dropping the last handle does the same in the
    /// background.
    ///
    /// Release all guards first. If a guard is still held, its work may be running, so its lease is
    /// left to expire with a warning, unless it has `end_on_crash`.
    ///
    /// # Errors
    ///
    /// - [`Timeout`](ErrorKind::Timeout) if this takes too long. The client is closed
    ///   nevertheless, and its sessions expire.
    /// - [`is_invalid`](Error::is_invalid) on the handle of a node, which
    ///   [`Node::close`](crate::Node::close) closes, and on a scoped, restricted or fenced handle.
    pub fn disconnect(&self) -> Call<()> {
        Call::new(self, async |context| {
            if !context.store.backend.can_disconnect() || context.store.scope != Scope::default() {
                let text = "only the handle that connect has returned, or a clone, can disconnect";
                return Err(Error::invalid(text));
            }
            match context.submit(control::EndSessions).await {
                Err(error) if error.kind() == ErrorKind::Closed => Ok(()),
                result => result,
            }
        })
    }

    /// States whether the application of this node does its work, which it does by default.
    ///
    /// Only such time counts toward the hour before the format rises. The call runs no other code,
    /// so the caller may hold a lock.
    #[doc(hidden)]
    pub fn set_serving(&self, is_serving: bool) {
        let request = control::SetServing { is_serving };
        // This fails only on a client or after the end of the node, and then no time counts.
        let _ = submit_deferred(&**self.backend(), request, Duration::MAX);
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let info = self.info();
        let mut store = f.debug_struct("Store");
        store.field("cluster", &info.cluster).field("member", &info.member);
        if !self.scope.is_whole_store() {
            store.field("scope", &self.scope);
        }
        if let Some(fence) = self.scope.fence() {
            store.field("fence", fence);
        }
        store.finish_non_exhaustive()
    }
}
