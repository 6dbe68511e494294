//! Listing the holders and the waiters of a wait queue.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::{WaitQueue, directory};
use crate::api::Store;
use crate::api::call::Call;
use crate::error::{Error, Result};
use crate::ids::{LeaseId, NodeId, Revision};
use crate::mvcc::KeyValue;

/// The maximum number of holders that a text names.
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
#[non_exhaustive]
pub struct Contenders {
    /// The holders, in the order of their requests.
    pub holders: Vec<Contender>,
    /// The callers that wait, in the order of their requests.
    pub waiters: Vec<Contender>,
}

/// A holder or a waiter: see [`Contenders`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contender {
    /// The member at which the caller has opened its session. `None` for a caller that renews its
    /// lease itself, such as a client of etcd.
    pub member: Option<NodeId>,
    /// The name of that member. `None` if there is no member, or if it was removed.
    pub member_name: Option<String>,
    /// The lease. [Revoking](crate::Store::revoke) it removes the caller.
    pub lease: LeaseId,
    /// The fencing token: the revision at which the caller entered the wait queue.
    pub token: Revision,
    /// The key in the wait queue, without the prefix of the store handle.
    pub key: Bytes,
    /// The value of a candidate in an election. Empty for a lock.
    pub value: Bytes,
}

/// Which entries of a wait queue are its holders.
#[derive(Clone, Copy, Debug)]
pub(in crate::coordination) enum Sharing {
    /// The first entries, up to this number.
    Permits(usize),
    /// The first entry if it is a writer, and otherwise all readers before the first writer.
    ReadWrite,
}

/// Reads the holders and the waiters of the lock with a name.
#[derive(Clone)]
pub(in crate::coordination) struct ContenderQuery {
    store: Store,
    name: Bytes,
    sharing: Sharing,
}

impl ContenderQuery {
    pub(in crate::coordination) fn new(store: &Store, name: &Bytes, sharing: Sharing) -> Self {
        Self { store: store.clone(), name: name.clone(), sharing }
    }

    /// Creates a call that reads them linearizably.
    pub(in crate::coordination) fn call(self) -> Call<Contenders> {
        Call::new(&self.store.clone(), async move |context| {
            WaitQueue::new(&self.store, &self.name)?.catch_up(&context).await?;
            self.read()
        })
    }

    /// Makes the timeout error of a call that waits with `lease` name the holders.
    pub(in crate::coordination) fn explain<T>(self, call: Call<T>, lease: LeaseId) -> Call<T> {
        call.explain_timeout(move || self.describe(lease))
    }

    /// Reads them from the state of this member.
    fn read(&self) -> Result<Contenders> {
        let (parent, revision) = (directory(&self.name)?, self.store.node().reader()?.revision());
        let entries = |child: &[u8]| {
            let directory = Bytes::from([&parent[..], child].concat());
            let queue = WaitQueue { store: self.store.clone(), directory };
            let (_, mut entries) = queue.inspect(|view| view.older(&queue.directory))?;
            // Otherwise a writer could be listed without a reader that has entered before it.
            entries.retain(|kv| kv.create_revision() <= revision);
            Ok::<_, Error>(entries)
        };
        let (mut entries, holders) = match self.sharing {
            Sharing::Permits(permits) => (entries(b"")?, permits),
            Sharing::ReadWrite => {
                let (readers, writers) = (entries(b"read/")?, entries(b"write/")?);
                let writer = writers.first().map(KeyValue::create_revision);
                let is_before = |kv: &&KeyValue| writer.is_none_or(|at| kv.create_revision() < at);
                let holders = readers.iter().take_while(is_before).count().max(1);
                ([readers, writers].concat(), holders)
            }
        };
        entries.sort_by_key(KeyValue::create_revision);
        // Each name takes the lock of the node once, however many waiters its member has.
        let mut names = BTreeMap::new();
        let mut name_of = |member| {
            names.entry(member).or_insert_with(|| self.store.node().member_name(member)).clone()
        };
        let mut all = entries.iter().map(|kv| Contender::new(kv, &mut name_of));
        Ok(Contenders { holders: all.by_ref().take(holders).collect(), waiters: all.collect() })
    }

    fn describe(&self, lease: LeaseId) -> String {
        let name = self.name.escape_ascii();
        let Contenders { holders, waiters } = self.read().unwrap_or_default();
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
    fn new(kv: &KeyValue, name_of: impl FnOnce(NodeId) -> Option<String>) -> Self {
        // The name of an entry is its lease, optionally followed by "-" and its member.
        let name = kv.key().rsplit(|byte| *byte == b'/').next().expect("a split has a part");
        let member = std::str::from_utf8(name).ok().and_then(|name| name.split('-').nth(1));
        let member = member.and_then(|member| member.parse().ok());
        Self {
            member,
            member_name: member.and_then(name_of),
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
            (None, None) => f.write_str("a client")?,
        }
        write!(f, " (lease {}, token {})", self.lease, self.token)
    }
}
