//! Reads of a key or a range.

#[cfg(test)]
mod tests;

use std::mem;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use super::cursor::{Cursor, Page, PagedQuery};
use super::read_query::{Read, ReadQuery, impl_freshness_options, read_in_steps};
use super::response::{GetResponse, Header, RangeResponse};
use super::txn::{Op, OpKind};
use crate::api::Store;
use crate::api::call::{MethodCall, Steps, faulty_response, impl_call};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::Result;
use crate::mvcc::{KeyRange, MvccReader, Order, Query, RangePage, SortBy};
use crate::requests::{Freshness, read};
use crate::state_machine::txn::{OpCommand, OpCommandResponse, TxnCommand, TxnCommandResponse};

/// Reads one key. Created by [`Store::get`].
///
/// By default the read is linearizable: it sees every write that any member has acknowledged before
/// the read began. [`serializable`](Self::serializable), [`at_least`](Self::at_least) and
/// [`max_staleness`](Self::max_staleness) allow older data.
///
/// # Errors
///
/// - [`is_invalid`](crate::Error::is_invalid) for an empty key.
/// - [`is_compacted`](crate::Error::is_compacted) or
///   [`FutureRevision`](crate::ErrorKind::FutureRevision) if the requested revision cannot be
///   read.
/// - [`Overloaded`](crate::ErrorKind::Overloaded) if too many requests are pending, or
///   [`Timeout`](crate::ErrorKind::Timeout) if the Raft leader does not respond in time. Reads that
///   need neither the leader nor a value from the disk do not fail with these errors.
/// - [`is_corrupt`](crate::Error::is_corrupt) if no member has a value any more, or
///   [`Io`](crate::ErrorKind::Io) if none could supply it before the timeout. The error names the
///   key.
/// - [`Closed`](crate::ErrorKind::Closed) or [`Halted`](crate::ErrorKind::Halted) if the node
///   has shut down.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("color", "green").await?;
///
/// assert_eq!(store.get("color").await?.kv.unwrap().value(), b"green");
/// assert_eq!(store.get("size").await?.kv, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Get {
    pub(in crate::api) call: MethodCall<Read<GetQuery>>,
}

impl_call!(Get -> GetResponse);

#[derive(Clone, Debug)]
pub(crate) struct GetQuery {
    pub(super) key: Bytes,
    /// `None` for the newest revision.
    pub(super) at: Option<Revision>,
}

impl GetQuery {
    pub(crate) fn new(key: Bytes) -> Self {
        Self { key, at: None }
    }
}

impl Get {
    /// Reads the state at `revision`. Revision 0 means the newest state.
    ///
    /// The read fails with [`is_compacted`](crate::Error::is_compacted) if the revision has been
    /// compacted, and with [`FutureRevision`](crate::ErrorKind::FutureRevision) if it does not
    /// exist yet.
    pub fn at(mut self, revision: Revision) -> Self {
        self.call.method_mut().query.at = Some(revision).filter(|revision| revision.get() > 0);
        self
    }

    /// Reads the state of this member as it is, without a request to the Raft leader.
    ///
    /// The state may be old, but it is consistent. This also works if there is no Raft leader.
    ///
    /// A node that starts with an empty directory has no state to show. There, the read waits
    /// within its timeout until the node has bootstrapped a cluster, or has joined one and received
    /// its data.
    pub fn serializable(mut self) -> Self {
        self.call.method_mut().freshness.serializable = true;
        self
    }

    /// Accepts the state of this member if it has reached `revision`.
    ///
    /// Use this to read at least the data that another process has written or seen. If this member
    /// has reached the revision, the read sends no request to the Raft leader. Otherwise it waits
    /// like a linearizable read. It fails with
    /// [`FutureRevision`](crate::ErrorKind::FutureRevision) if no member has reached the
    /// revision yet. 0 means no bound.
    ///
    /// If [`max_staleness`](Self::max_staleness) is set too, both conditions must hold.
    /// [`serializable`](Self::serializable) has no effect if one of the two is set.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// // The read sees this write, whichever member has executed it.
    /// let written = store.put("color", "green").await?.header.revision;
    /// let read = store.get("color").at_least(written).await?;
    /// assert_eq!(read.kv.unwrap().value(), b"green");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn at_least(mut self, revision: Revision) -> Self {
        self.call.method_mut().freshness.at_least = revision;
        self
    }

    /// Accepts the state of this member if it is at most `age` old.
    ///
    /// The state then contains every write that any member has acknowledged more than `age` before
    /// the read. If this member knows that its state is recent enough, the read sends no request to
    /// the Raft leader. Otherwise it waits like a linearizable read, and the member remembers how
    /// recent its state is. A member with frequent reads therefore contacts the leader only once
    /// per `age`.
    ///
    /// If the member is disconnected from the majority, these reads fail once `age` has passed,
    /// while [`serializable`](Self::serializable) reads still work.
    ///
    /// The age is measured with the clock of this member. It counts from the time just before the
    /// request to the voters that confirmed the state. A slow network therefore never makes a
    /// state appear more recent than it is. On Linux, the clock does not advance while the machine
    /// is suspended, or while its virtual machine is paused.
    pub fn max_staleness(mut self, age: Duration) -> Self {
        self.call.method_mut().freshness.max_staleness = Some(age);
        self
    }
}

impl ReadQuery for GetQuery {
    type Lookup = read::Keys;
    type Response = GetResponse;

    fn prepare(&mut self, store: &Store) -> Result<()> {
        self.key = store.scope().full_key(mem::take(&mut self.key))?;
        store.scope().check_read_key(&self.key)
    }

    fn to_lookup(&self, freshness: Freshness) -> read::Keys {
        range_lookup(Query { at: self.at, ..Query::new(KeyRange::key(&self.key)) }, freshness)
    }

    fn convert(
        &mut self,
        store: &Store,
        response: TxnCommandResponse,
        _: Option<Instant>,
    ) -> Result<Steps<GetResponse>> {
        let (revision, page) = single_range(response)?;
        Ok(Steps::Done(get_response(store, revision, page)))
    }

    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        deadline: Option<Instant>,
    ) -> Result<Steps<GetResponse>> {
        let (read_revision, kv, missing) = loop {
            let (revision, mut kv) = reader.get(&self.key, self.at)?;
            // `fill_cached` fails if garbage collection has just freed the revision. The next
            // attempt then reads a newer revision, or fails if the caller asked for the freed
            // revision with `at`.
            if let Ok(missing) = reader.fill_cached(revision, &mut kv) {
                break (revision, kv, missing);
            }
        };
        let header = Header::new(store, read_revision);
        let current_revision = self.at.map_or(read_revision, |_| reader.revision());
        Ok(store.finish_read(kv, missing, deadline, move |store, kv| GetResponse {
            header,
            kv: kv.map(|kv| store.scope().strip_kv(kv)),
            current_revision,
        }))
    }
}

impl From<Get> for Op {
    fn from(get: Get) -> Self {
        Self::of_request(&get.call, |read| Ok(OpKind::Get(read.query.clone())))
    }
}

/// Reads the keys of a range. Created by [`Store::range`].
///
/// The response is a consistent snapshot, however many keys it contains. The keys are in ascending
/// order by default. The whole response is held in memory. If the range may be large, set a
/// [`limit`](Self::limit) and read it in [pages](Self::after), or use [`Store::chunks`].
///
/// The read skips the keys of locks, queues and similar types: see
/// [`include_reserved`](Self::include_reserved).
///
/// The read runs on the caller's thread. Its future lets other tasks run after every few thousand
/// keys, and dropping it ends the read.
///
/// The options take effect in this order, regardless of the order in which they are set: select the
/// keys of the range at the revision, filter them, sort them, apply the limit, remove the values.
///
/// # Errors
///
/// The errors of [`Get`], and [`TooLarge`](crate::ErrorKind::TooLarge) if the response needs
/// more than 1 GiB of values from the disk.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// for key in ["jobs/1", "jobs/2", "jobs/3"] {
///     store.put(key, "sweep").await?;
/// }
///
/// let mut keys = 0;
/// let mut cursor = None;
/// loop {
///     let page = store.range(quorate::KeyRange::prefix("jobs/")).limit(2).after(cursor).await?;
///     keys += page.kvs.len();
///     cursor = page.next;
///     if cursor.is_none() {
///         break;
///     }
/// }
/// assert_eq!(keys, 3);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// With several options:
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::{Order, SortBy};
///
/// let seen = store.put("size", "41").await?.header.revision;
/// store.put("color", "green").await?;
///
/// let newest = store.range(..).sort_by(SortBy::CreateRevision).order(Order::Descending).limit(1);
/// assert_eq!(newest.keys_only().await?.kvs[0].key(), b"color");
/// assert_eq!(store.range(..).count_only().await?.count, 2);
///
/// // The keys that were created after the revision `seen`, and those that have not changed since.
/// let new = store.range(..).min_create_revision(seen.next()).await?;
/// assert_eq!(new.kvs[0].key(), b"color");
/// let unchanged = store.range(..).max_mod_revision(seen).await?;
/// assert_eq!(unchanged.kvs[0].key(), b"size");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct RangeRead {
    call: RangeCall,
}

impl_call!(RangeRead -> RangeResponse);
impl_freshness_options!(RangeRead);

impl RangeRead {
    pub(super) fn new(store: &Store, range: KeyRange) -> Self {
        let query = RangeQuery { asked: PagedQuery::new(range), prepared: None };
        Self { call: RangeCall(MethodCall::new(store, Read::new(query))) }
    }

    fn query(&mut self) -> &mut Query {
        &mut self.call.method_mut().query.asked.query
    }

    /// Reads the state at `revision`, like [`Get::at`].
    pub fn at(mut self, revision: Revision) -> Self {
        self.query().at = Some(revision).filter(|revision| revision.get() > 0);
        self
    }

    /// Returns at most `keys` keys. 0 means no limit.
    ///
    /// The response contains the first keys in the requested order that pass the filters.
    pub fn limit(mut self, keys: usize) -> Self {
        self.query().limit = keys;
        self
    }

    /// Reads the page after a [`Cursor`], or the first page for `None`.
    ///
    /// Pass the [`next`](RangeResponse::next) of the previous page, and repeat the range and the
    /// options. All pages then show the revision of the first one, so no key is missed or repeated.
    /// With the opposite [`order`](Self::order), the read returns the keys before the cursor.
    ///
    /// The header of each page has that revision. To receive the later changes,
    /// [watch](crate::watch::Watch::from_revision) the range from `header.revision.next()` on.
    ///
    /// A member that has reached that revision needs no request to the Raft leader. The
    /// [`count`](RangeResponse::count) covers only the keys after the cursor.
    ///
    /// The read fails with [`is_compacted`](crate::Error::is_compacted) if the cursor has expired.
    /// It fails with [`is_invalid`](crate::Error::is_invalid) if the cursor was altered, or belongs
    /// to another range, scope or cluster, and together with [`sort_by`](Self::sort_by).
    pub fn after(mut self, cursor: impl Into<Option<Cursor>>) -> Self {
        let read = self.call.method_mut();
        read.query.asked.page = match cursor.into() {
            Some(cursor) => {
                read.freshness.at_least = read.freshness.at_least.max(cursor.revision);
                Page::After(cursor)
            }
            None => Page::First,
        };
        self
    }

    /// Sorts the response by a property other than the key, such as the version.
    ///
    /// Keys with the same value of this property are in ascending order, even if the
    /// [`order`](Self::order) is descending. The read examines all keys of the range, regardless of
    /// the `limit` option.
    pub fn sort_by(mut self, by: SortBy) -> Self {
        self.query().sort = by;
        self
    }

    /// Sets the direction of the sort. The default is ascending.
    pub fn order(mut self, order: Order) -> Self {
        self.query().order = order;
        self
    }

    /// Leaves out keys that were last written before `revision`. 0 means no bound.
    ///
    /// The count in the response still includes all keys of the range, as with the other filters.
    pub fn min_mod_revision(mut self, revision: Revision) -> Self {
        self.query().mod_revision.min = revision;
        self
    }

    /// Leaves out keys that were last written after `revision`. 0 means no bound.
    pub fn max_mod_revision(mut self, revision: Revision) -> Self {
        self.query().mod_revision.max = revision;
        self
    }

    /// Leaves out keys that were created before `revision`. 0 means no bound.
    pub fn min_create_revision(mut self, revision: Revision) -> Self {
        self.query().create_revision.min = revision;
        self
    }

    /// Leaves out keys that were created after `revision`. 0 means no bound.
    pub fn max_create_revision(mut self, revision: Revision) -> Self {
        self.query().create_revision.max = revision;
        self
    }

    /// Returns the keys without their values. Revisions, versions and leases are still returned.
    pub fn keys_only(mut self) -> Self {
        self.query().keys_only = true;
        self
    }

    /// Also returns and counts the [reserved](crate::KeyValue::is_reserved) keys of the range.
    ///
    /// Locks, elections, queues and similar types keep their state in such keys. By default, a read
    /// skips them, unless its range starts at a reserved key. The option is for tools that show the
    /// whole store. Do not write or delete the keys that it adds.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let guard = store.lock("stock").acquire().wait()?;
    /// assert_eq!(store.range(..).wait()?.count, 0);
    /// assert_eq!(store.range(..).include_reserved().wait()?.kvs[0].key(), guard.key());
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn include_reserved(mut self) -> Self {
        self.query().skips_reserved = false;
        self
    }

    /// Returns only the number of keys in the range, regardless of the limit and the filters.
    pub fn count_only(mut self) -> Self {
        self.query().count_only = true;
        self
    }
}

/// The call of a [`RangeRead`]. It adds the advice for an expired cursor to the error.
#[derive(Debug)]
struct RangeCall(MethodCall<Read<RangeQuery>>);

impl RangeCall {
    fn method_mut(&mut self) -> &mut Read<RangeQuery> {
        self.0.method_mut()
    }

    fn set_timeout(&mut self, timeout: Duration) {
        self.0.set_timeout(timeout);
    }

    fn wait(&mut self) -> Result<RangeResponse> {
        self.0.wait().map_err(|error| self.0.method().query.asked.explain(error))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<RangeResponse>> {
        self.0.poll(context).map_err(|error| self.0.method().query.asked.explain(error))
    }
}

#[derive(Debug)]
struct RangeQuery {
    asked: PagedQuery,
    /// The query that a member runs. `None` before [`prepare`](ReadQuery::prepare).
    prepared: Option<Query>,
}

impl RangeQuery {
    fn prepared(&self) -> &Query {
        self.prepared.as_ref().expect("a read is prepared before it runs")
    }
}

impl ReadQuery for RangeQuery {
    type Lookup = read::Keys;
    type Response = RangeResponse;

    fn prepare(&mut self, store: &Store) -> Result<()> {
        let query = self.prepared.insert(self.asked.to_query(store)?);
        store.scope().check_read(&query.range)
    }

    fn to_lookup(&self, freshness: Freshness) -> read::Keys {
        range_lookup(self.prepared().clone(), freshness)
    }

    fn convert(
        &mut self,
        store: &Store,
        response: TxnCommandResponse,
        _: Option<Instant>,
    ) -> Result<Steps<RangeResponse>> {
        let (revision, page) = single_range(response)?;
        Ok(Steps::Done(range_response(store, &self.asked, revision, page)))
    }

    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        deadline: Option<Instant>,
    ) -> Result<Steps<RangeResponse>> {
        let current = self.prepared().at.map(|_| reader.revision());
        let asked = self.asked.clone();
        read_in_steps(store, reader, self.prepared(), deadline, move |store, page| {
            range_response(store, &asked, page.revision.max(current.unwrap_or_default()), page)
        })
    }
}

impl From<RangeRead> for Op {
    fn from(range: RangeRead) -> Self {
        Self::of_request(&range.call.0, |read| Ok(OpKind::Range(read.query.asked.clone())))
    }
}

pub(super) fn get_response(
    store: &Store,
    current_revision: Revision,
    mut page: RangePage,
) -> GetResponse {
    let kv = page.kvs.pop().map(|kv| store.scope().strip_kv(kv));
    GetResponse { header: Header::new(store, page.revision), kv, current_revision }
}

pub(super) fn range_response(
    store: &Store,
    asked: &PagedQuery,
    current_revision: Revision,
    page: RangePage,
) -> RangeResponse {
    let header = Header::new(store, page.revision);
    let next = asked.next_cursor(store, &page);
    let kvs = store.scope().strip_kvs(page.kvs);
    RangeResponse { header, kvs, more: page.more, count: page.count, next, current_revision }
}

/// Returns the request with which a client reads a range.
fn range_lookup(query: Query, freshness: Freshness) -> read::Keys {
    let txn = TxnCommand { success: vec![OpCommand::Range(query)], ..TxnCommand::default() };
    read::Keys { txn, freshness }
}

/// Returns the current revision and the page in the response to a [`range_lookup`].
fn single_range(mut response: TxnCommandResponse) -> Result<(Revision, RangePage)> {
    match response.responses.pop() {
        Some(OpCommandResponse::Range { revision, page }) => Ok((revision, page)),
        _ => Err(faulty_response("no range for the read of a range")),
    }
}

/// A transaction can run as a read only if it is [read-only](TxnCommand::is_read_only).
impl ReadQuery for TxnCommand {
    type Lookup = read::Keys;
    type Response = TxnCommandResponse;

    /// Checks the access, and changes nothing: the keys already have the prefix of the scope.
    fn prepare(&mut self, store: &Store) -> Result<()> {
        store.scope().check_txn(self)
    }

    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        deadline: Option<Instant>,
    ) -> Result<Steps<TxnCommandResponse>> {
        read_in_steps(store, reader, self, deadline, |_, response| response)
    }

    fn to_lookup(&self, freshness: Freshness) -> read::Keys {
        read::Keys { txn: self.clone(), freshness }
    }

    fn convert(
        &mut self,
        _: &Store,
        response: TxnCommandResponse,
        _: Option<Instant>,
    ) -> Result<Steps<TxnCommandResponse>> {
        Ok(Steps::Done(response))
    }
}
