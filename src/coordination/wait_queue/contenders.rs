//! Listing the holders and the waiters of a wait queue.

use std::fmt;

use bytes::Bytes;

use super::backlog::decode_backlog;
use super::view::WaitQueueReader;
use super::{ReadMode, Selection, Sharing};
use crate::api::call::{Call, CallContext};
use crate::api::{KeyValue, QueueSummary, Store, client_names, entry_member, member_names};
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::coordination::name::ObjectName;
use crate::error::Result;

/// The maximum number of holders that a message lists by name.
const MAX_NAMED_HOLDERS: usize = 3;

/// The callers that hold a lock, a permit or a leadership, and those that wait for it.
///
/// Returned by [`Lock::contenders`](crate::lock::Lock::contenders), and by the methods with the
/// same name of read-write locks, semaphores and elections.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let guard = store.lock("stock").acquire().await?;
///
/// let contenders = store.lock("stock").contenders().await?;
/// assert_eq!(contenders.holders[0].token, guard.token());
/// assert!(contenders.waiters.is_empty());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Contenders {
    /// The holders, in the order of their requests.
    pub holders: Vec<Contender>,
    /// The callers that wait, in the order of their requests.
    pub waiters: Vec<Contender>,
}

/// A holder or a waiter: see [`Contenders`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Contender {
    /// The member at which the caller has opened its session. `None` if the caller runs on a
    /// client. Also `None` if the caller renews its lease itself, as a client of etcd does.
    pub member: Option<NodeId>,
    /// The name of `member`. `None` if `member` is `None`, or if the member was removed.
    pub member_name: Option<String>,
    /// If the caller is a [client](crate::client), the name under which a member has accepted it.
    pub client: Option<String>,
    /// The lease. The callers of one process usually share it, so [revoking](crate::Store::revoke)
    /// it takes all their locks away. To remove only this caller, delete its `key`.
    pub lease: LeaseId,
    /// The fencing token: the revision at which the caller entered the wait queue.
    pub token: Revision,
    /// The key in the wait queue, without the prefix of the store handle.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub key: Bytes,
    /// The value of a candidate in an election. For a lock it is empty, or the
    /// [`backlog`](Self::backlog) in decimal digits.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub value: Bytes,
}

impl_encode!(struct Contender { member, member_name, client, lease, token, key, value });

/// A query for the holders and the waiters of the lock `name`.
#[derive(Clone)]
pub(in crate::coordination) struct ContenderQuery {
    store: Store,
    name: ObjectName,
    sharing: Sharing,
}

impl ContenderQuery {
    pub(in crate::coordination) fn new(store: &Store, name: &ObjectName, sharing: Sharing) -> Self {
        Self { store: store.clone(), name: name.clone(), sharing }
    }

    /// Creates a call that reads the holders and the waiters linearizably.
    pub(in crate::coordination) fn call(self) -> Call<Contenders> {
        Call::new(&self.store.clone(), async move |context| self.read(&context).await)
    }

    /// Adds the current holders to the timeout error of `call`. `lease` is the waiting caller's
    /// lease, if it has chosen one.
    pub(in crate::coordination) fn explain<T>(
        self,
        call: Call<T>,
        lease: Option<LeaseId>,
    ) -> Call<T> {
        call.explain_timeout(move |token| self.describe(lease, token))
    }

    pub(in crate::coordination) fn store(&self) -> &Store {
        &self.store
    }

    pub(in crate::coordination) fn has_etcd_layout(&self) -> bool {
        self.name.has_etcd_layout
    }

    async fn read(&self, context: &CallContext) -> Result<Contenders> {
        let directories = match self.sharing {
            Sharing::Permits(_) => vec![self.name.directory()?],
            Sharing::ReadWrite => vec![self.name.key("read/")?, self.name.key("write/")?],
        };
        let queries: Vec<_> =
            directories.iter().map(|directory| (directory, Selection::All)).collect();
        let mode = ReadMode::Linearizable(context);
        let view =
            WaitQueueReader { store: &self.store, own_key: None, mode }.read(&queries).await?;
        let mut entries = view.entries.concat();
        // The directories may have been read at different revisions. Keep only the entries that
        // existed at the revision of the first read. Otherwise the list could include a writer but
        // miss an earlier reader.
        entries.retain(|kv| kv.create_revision() <= view.revision);
        entries.sort_by_key(KeyValue::create_revision);

        let mut holders = name_contenders(&entries, context).await?;
        let waiters = holders.split_off(self.sharing.holders(entries.iter().map(KeyValue::key)));
        Ok(Contenders { holders, waiters })
    }

    /// Describes the current holders, for a timeout error. The cost does not depend on the number
    /// of waiters. `lease` is the lease of the waiting caller, if it has chosen one, and `token` is
    /// the token of its entry.
    pub(in crate::coordination) fn describe(
        &self,
        lease: Option<LeaseId>,
        token: Option<Revision>,
    ) -> String {
        let name = self.name.escape_ascii();
        let Some((summary, holders)) = self.first_holders() else {
            return format!("call `contenders` to list the holders of \"{name}\"");
        };
        if holders.is_empty() {
            return format!("this member knows no holder of \"{name}\"");
        }
        if holders.iter().any(|holder| Some(holder.token) == token) {
            return format!("\"{name}\" has become free too late for this call");
        }

        let named = Vec::from_iter(holders.iter().map(Contender::to_string));
        let mut text = format!("\"{name}\" is held by {}", named.join(", "));
        if summary.holders > named.len() {
            text += &format!(" and {} more", summary.holders - named.len());
        }
        text += &format!("; waiting callers: {}", summary.waiters);
        if holders.iter().any(|holder| Some(holder.lease) == lease) {
            text += &format!("; this session already holds \"{name}\"");
        }
        text
    }

    /// Returns what this node knows of the queue, and its oldest holders. `None` on a client.
    fn first_holders(&self) -> Option<(QueueSummary, Vec<Contender>)> {
        let directory = self.name.directory().ok()?;
        let (summary, entries) = self.store.queue_summary(directory, MAX_NAMED_HOLDERS)?;
        let name = async move |context| name_contenders(&entries, &context).await;
        Some((summary, self.store.read_now(Call::new(&self.store, name))?.ok()?))
    }
}

/// Returns the contender of each entry, with the name of its member or client.
async fn name_contenders(entries: &[KeyValue], context: &CallContext) -> Result<Vec<Contender>> {
    let mut contenders = Vec::from_iter(entries.iter().map(Contender::new));
    let members = contenders.iter().filter_map(|contender| contender.member).collect();
    let names = member_names(context, members).await?;
    let clients = client_names(context, entries).await?;
    for contender in &mut contenders {
        contender.client = clients.get(&contender.lease).cloned();
        contender.member_name = contender.member.and_then(|id| names.get(&id).cloned());
    }
    Ok(contenders)
}

impl Contender {
    /// Returns how many further callers were waiting in this caller's process when it entered.
    ///
    /// Such callers have no key in the queue. There are none unless the lock is
    /// [overloaded](crate::lock::Acquire#overload). The entries of one process count the same
    /// callers, so use only the newest one. The sum is an estimate, because a process that finds
    /// the queue too long has no entry for a while.
    ///
    /// ```
    /// # fn example(contenders: quorate::lock::Contenders) {
    /// let entries = contenders.holders.iter().chain(&contenders.waiters);
    /// let backlogs = entries.map(|entry| (entry.lease, entry.backlog()));
    /// let newest: std::collections::BTreeMap<_, _> = backlogs.collect();
    /// let waiting = contenders.waiters.len() + newest.values().sum::<usize>();
    /// # }
    /// ```
    #[must_use]
    pub fn backlog(&self) -> usize {
        decode_backlog(&self.key, &self.value)
    }

    pub(crate) fn new(kv: &KeyValue) -> Self {
        Self {
            member: entry_member(kv.key()),
            member_name: None,
            client: None,
            lease: kv.lease_or_zero(),
            token: kv.create_revision(),
            key: Bytes::copy_from_slice(kv.key()),
            value: Bytes::copy_from_slice(kv.value()),
        }
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.member_name, self.member) {
            (Some(name), _) => write!(f, "member \"{name}\"")?,
            (None, Some(member)) => write!(f, "the former member {member}")?,
            (None, None) => match &self.client {
                Some(name) => write!(f, "client \"{name}\"")?,
                None => f.write_str("a client")?,
            },
        }
        write!(f, " (lease {}, token {})", self.lease, self.token)
    }
}
