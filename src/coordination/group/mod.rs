//! Groups: processes register under a name, and others list and watch them.
//!
//! Each process name has its own subdirectory, and a registration is a wait queue entry
//! (`wait_queue/`) in it. A process that restarts therefore neither waits for its old key nor
//! overwrites it. If a name has several keys, the newest key counts.

mod join;
mod list;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use futures_util::TryFutureExt;

pub use self::join::GroupValue;
use self::join::JoinLoop;
pub use self::list::{GroupMembers, GroupMembersIter};
use super::call_session::CallSession;
use super::guard::LockGuard;
use super::mirror::{Directory, DirectoryMirror, DirectoryView};
use super::name::ObjectName;
use super::role::{RoleLoop, Tenure, TenureError, keep_role};
use super::wait_queue::{
    EntryOptions, EntryRequest, WaitQueue, is_entry_of_any_wait_queue, is_wait_queue_entry,
};
use crate::api::call::Call;
use crate::api::retry::LoopMonitor;
use crate::api::watch::{
    Next, Pull, PullResult, RangeContents, WatchEnd, WatchEndState, WatchIter, impl_stream,
};
use crate::api::{
    KeyRange, KeyValue, ReservedKind, Store, decode_text, escape_name, unescape_name,
};
use crate::base::ids::Revision;
use crate::error::{Error, Result};

/// A group of running processes, each with a name and a value such as its address.
///
/// Created by [`Store::group`](crate::Store::group). A `Group` is cheap to clone, and is not itself
/// a member. The members of a group are unrelated to the members of the cluster.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let workers = store.group("workers");
/// tokio::spawn(workers.join("worker-7", "10.0.0.7:8000"));
/// for member in &workers.members().await? {
///     println!("{} is at {}", member.name, member.value_str()?);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[doc(alias("service discovery", "Endpoints"))]
pub struct Group {
    store: Store,
    name: ObjectName,
}

/// A member of a [`Group`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupMember {
    /// The name with which the member has joined.
    pub name: String,
    /// The latest value that the member has published.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub value: Bytes,
    /// The revision of the registration. It increases whenever the member registers again.
    pub joined_at: Revision,
}

impl GroupMember {
    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable) if the value is not valid UTF-8.
    pub fn value_str(&self) -> Result<&str> {
        decode_text(&self.value, format_args!("the value of the member {:?}", self.name))
    }
}

impl Group {
    pub(crate) fn new(store: &Store, name: Bytes) -> Self {
        Self { store: store.clone(), name: ObjectName::new(ReservedKind::Group, name) }
    }

    /// Registers a member, and registers it again after every loss of its session.
    ///
    /// The member stays in the group until the loop is [stopped](RoleLoop::until) or dropped. After
    /// a crash, it stays for one [TTL](RoleLoop::ttl). If several processes join with one name, the
    /// group shows the newest registration. So a process that restarts replaces itself immediately.
    /// If the new process leaves before the old session has expired, the old value reappears.
    ///
    /// The member stays in the list through an outage of the cluster, if it has contact again
    /// within a few seconds after the quorum has returned. The loop keeps its old registration
    /// until the new one exists, and its pauses do not grow while it cannot open a session. A TTL
    /// below the default can be too short for this, because the start of an outage may count.
    ///
    /// `value` is text or bytes. To change the value later, pass a [`GroupValue`].
    ///
    /// The loop has the errors of a [`RoleLoop`]. An empty `name` is invalid.
    pub fn join<V: Into<GroupValue>>(
        &self,
        name: &str,
        value: V,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<V>> {
        let join = JoinLoop::new(self.clone(), name.to_owned(), value.into());
        let first_entry = {
            let join = Arc::clone(&join);
            move || join.first_entry()
        };
        let role = keep_role(&self.store, "group", &self.name, (), move |tenure| {
            Arc::clone(&join).serve(tenure).map_err(TenureError::Role)
        });
        role.bridge_losses().entering(first_entry)
    }

    /// Returns the members in the order of their names. The read is linearizable.
    ///
    /// A member whose value is corrupt is left out, here and by [`watch`](Self::watch).
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the name of the group is empty. Otherwise the
    /// errors of [`ListAndWatch`](crate::watch::ListAndWatch).
    pub fn members(&self) -> Call<GroupMembers> {
        let directory = self.name.directory();
        Call::new(&self.store, async move |context| {
            let view = GroupView { prefix: directory? };
            let watch = context.store.watch(KeyRange::prefix(view.prefix.clone()));
            view.derive(&Directory::new(&RangeContents::read(&context, watch).await?))
        })
    }

    /// Watches the members from now on.
    ///
    /// # Errors
    ///
    /// The errors of [`members`](Self::members).
    pub fn watch(&self) -> Call<GroupWatcher> {
        let label = format!("watcher of the group {}", self.name.escape_ascii());
        let monitor = LoopMonitor::of_reader(&self.store, label);
        let directory = self.name.directory();
        Call::new(&self.store, async move |context| {
            let view = GroupView { prefix: directory? };
            let mirror = DirectoryMirror::open(&context, view.prefix.clone(), &monitor).await?;
            Ok(GroupWatcher { view, mirror, last: None, end_state: WatchEndState::default() })
        })
    }
}

/// Creates a call that registers `name` in a directory, with the session of `tenure`.
pub(super) fn register(
    store: &Store,
    tenure: &Tenure,
    directory: &[u8],
    name: &str,
    options: EntryOptions,
) -> Result<Call<LockGuard>> {
    let request = EntryRequest::new(registrations(store, directory, name)?, options);
    let session = CallSession::outer(&tenure.session_ref, None);
    Ok(Call::new(store, async move |context| {
        Ok(request.enter(session, &context.for_retries()).await?.guard)
    }))
}

/// Returns the queue of the registrations with this name. Fails if the name is empty.
fn registrations(store: &Store, directory: &[u8], name: &str) -> Result<WaitQueue> {
    if name.is_empty() {
        return Err(Error::invalid("the name of the process is empty: give each one its own name"));
    }
    Ok(WaitQueue { store: store.clone(), directory: subdirectory(directory, name) })
}

/// Returns the common prefix of the registrations of `name`.
fn subdirectory(directory: &[u8], name: &str) -> Bytes {
    [directory, &escape_name(name.as_bytes()), b"/"].concat().into()
}

/// Returns the newest registration of each name.
pub(super) fn newest_by_name<'a>(
    kvs: impl Iterator<Item = &'a KeyValue>,
) -> BTreeMap<Bytes, &'a KeyValue> {
    let mut newest = BTreeMap::new();
    for kv in kvs.filter(|kv| is_entry_of_any_wait_queue(kv)) {
        let known = newest.entry(registered_name(kv.key())).or_insert(kv);
        if known.create_revision() < kv.create_revision() {
            *known = kv;
        }
    }
    newest
}

/// Returns the name of the process to which a registration belongs.
pub(crate) fn registered_name(key: &[u8]) -> Bytes {
    unescape_name(key.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default())
}

/// Reads the members of a group from its keys.
#[derive(Debug)]
struct GroupView {
    prefix: Bytes,
}

impl GroupView {
    fn find_member(&self, directory: &Directory, name: &str) -> Option<GroupMember> {
        let prefix = subdirectory(&self.prefix, name);
        let registrations = directory.below(&prefix).filter(|kv| is_wait_queue_entry(&prefix, kv));
        let newest = registrations.max_by_key(|kv| kv.create_revision())?;
        directory.is_readable(newest).then(|| GroupMember {
            name: name.to_owned(),
            value: Bytes::copy_from_slice(newest.value()),
            joined_at: newest.create_revision(),
        })
    }
}

impl DirectoryView for GroupView {
    type State = GroupMembers;

    fn derive(&self, directory: &Directory) -> Result<GroupMembers> {
        let mut members = GroupMembers::default();
        self.patch(directory, &mut members, directory.below(&self.prefix).map(KeyValue::key))?;
        Ok(members)
    }

    fn patch<'a>(
        &self,
        directory: &Directory,
        members: &mut GroupMembers,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<bool> {
        let names: BTreeSet<Bytes> = keys.map(registered_name).collect();
        let mut has_changed = false;
        for name in names.iter().filter_map(|name| str::from_utf8(name).ok()) {
            has_changed |= members.set(name, self.find_member(directory, name));
        }
        Ok(has_changed)
    }
}

/// A stream of the members of a group, returned by [`Group::watch`].
///
/// Each item lists all members. The first item is available immediately, and another one follows
/// after changes. A slow reader skips to the newest list. The stream ends only with an
/// [error that ends loops](crate::role#errors).
///
/// ```no_run
/// # fn example(store: quorate::Store) -> quorate::Result<()> {
/// for members in store.group("workers").watch().wait()? {
///     println!("{} workers", members?.len());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a watcher ends when it is dropped"]
pub struct GroupWatcher {
    view: GroupView,
    mirror: DirectoryMirror,
    last: Option<GroupMembers>,
    end_state: WatchEndState,
}

impl GroupWatcher {
    /// Returns a future for the next list. The future yields `None` after the watcher has ended.
    ///
    /// Await the future, or block with [`wait`](Next::wait). Dropping it loses no item.
    #[expect(clippy::should_implement_trait, reason = "returns a future, as for streams")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }
}

impl Pull for GroupWatcher {
    type Item = GroupMembers;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<Self::Item> {
        self.mirror.pull_state(waker, &mut self.last, &self.view)
    }

    fn store(&self) -> &Store {
        self.mirror.store()
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

impl_stream!(GroupWatcher, GroupMembers);
