//! Listing the holders and the waiters of a wait queue.

use std::fmt;

use bytes::Bytes;

use super::view::WaitQueueReader;
use super::{ReadMode, Selection, Sharing};
use crate::api::call::{Call, CallContext};
use crate::api::{KeyValue, Store, client_names, member_names};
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
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let contenders = store.lock("stock").contenders().await?;
/// for holder in &contenders.holders {
///     println!("held by {holder}");
/// }
/// for waiter in &contenders.waiters {
///     println!("{:?} waits since revision {}", waiter.member_name, waiter.token);
/// }
/// # Ok(())
/// # }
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
    /// The lease. [Revoking](crate::Store::revoke) it removes the caller.
    pub lease: LeaseId,
    /// The fencing token: the revision at which the caller entered the wait queue.
    pub token: Revision,
    /// The key in the wait queue, without the prefix of the store handle.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub key: Bytes,
    /// The value of a candidate in an election. Empty for a lock.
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
        Call::new(&self.store.clone(), async move |context| {
            self.read(ReadMode::Linearizable(&context), &context).await
        })
    }

    /// Adds the current holders to the timeout error of `call`. `lease` is the waiting caller's
    /// lease.
    pub(in crate::coordination) fn explain<T>(self, call: Call<T>, lease: LeaseId) -> Call<T> {
        call.explain_timeout(move || self.describe(lease))
    }

    async fn read(&self, mode: ReadMode<'_>, context: &CallContext) -> Result<Contenders> {
        let directories = match self.sharing {
            Sharing::Permits(_) => vec![self.name.directory()?],
            Sharing::ReadWrite => vec![self.name.key("read/")?, self.name.key("write/")?],
        };
        let queries: Vec<_> =
            directories.iter().map(|directory| (directory, Selection::All)).collect();
        let view =
            WaitQueueReader { store: &self.store, own_key: None, mode }.read(&queries).await?;
        let mut entries = view.entries.concat();
        // The directories may have been read at different revisions. Keep only the entries that
        // existed at the revision of the first read. Otherwise the list could include a writer but
        // miss an earlier reader.
        entries.retain(|kv| kv.create_revision() <= view.revision);
        entries.sort_by_key(KeyValue::create_revision);

        let holders = self.sharing.holders(&entries);
        let mut holders_first: Vec<Contender> = entries.iter().map(Contender::new).collect();
        let members = holders_first.iter().filter_map(|contender| contender.member).collect();
        let names = member_names(context, members).await?;
        let clients = client_names(context, &entries).await?;
        for contender in &mut holders_first {
            contender.client = clients.get(&contender.lease).cloned();
            contender.member_name = contender.member.and_then(|id| names.get(&id).cloned());
        }
        let waiters = holders_first.split_off(holders);
        Ok(Contenders { holders: holders_first, waiters })
    }

    /// Describes the current holders, for a timeout error. `lease` is the waiting caller's lease.
    fn describe(&self, lease: LeaseId) -> String {
        let name = self.name.escape_ascii();
        let query = self.clone();
        let read = async move |context| query.read(ReadMode::Waiting, &context).await;
        let Some(contenders) = self.store.read_now(Call::new(&self.store, read)) else {
            return format!("call `contenders` to list the holders of \"{name}\"");
        };
        let Contenders { holders, waiters } = contenders.unwrap_or_default();
        if holders.is_empty() {
            return format!(
                "this member knows no holder of \"{name}\": check that it has a leader"
            );
        }

        let named = holders.iter().take(MAX_NAMED_HOLDERS).map(Contender::to_string);
        let mut text = format!("\"{name}\" is held by {}", named.collect::<Vec<_>>().join(", "));
        if holders.len() > MAX_NAMED_HOLDERS {
            text += &format!(" and {} more", holders.len() - MAX_NAMED_HOLDERS);
        }
        text += &format!("; waiting callers: {}", waiters.len());
        if holders.iter().chain(&waiters).filter(|other| other.lease == lease).count() > 1 {
            text += &format!("; this session already holds \"{name}\" or waits for it");
        }
        text
    }
}

impl Contender {
    pub(super) fn new(kv: &KeyValue) -> Self {
        // The last segment of an entry's key is the lease id, optionally followed by "-" and a
        // member id. An id that begins with "0" belongs to a client instead.
        let name = kv.key().rsplit(|byte| *byte == b'/').next().expect("a split has a part");
        let member = std::str::from_utf8(name).ok().and_then(|name| name.split('-').nth(1));
        let member = member.filter(|id| !id.starts_with('0')).and_then(|id| id.parse().ok());
        Self {
            member,
            member_name: None,
            client: None,
            lease: kv.lease(),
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
