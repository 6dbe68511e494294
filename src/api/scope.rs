//! Scoped handles, which can access only the keys with a given prefix.
//!
//! A scoped handle adds its prefix to every key that the caller passes, and removes it from every
//! key that it returns. Only this module does that. Every request builder obtains its keys and
//! ranges from its [`Scope`], and therefore cannot reach any other key. The key that equals the
//! prefix is not reachable.

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::api::{Access, Fence};
use crate::error::{Error, Result};
use crate::mvcc::{Event, KeyRange, KeyValue, RangeSet};
use crate::requests::HolderId;
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::txn::TxnCommand;
use crate::state_machine::{Command, Restriction};

/// The key prefix of a handle, its access and its fence.
///
/// It is only as large as a pointer, because a `WatchSet` stores one for each of its watchers.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// `None` for the whole store without restrictions.
    bounds: Option<Arc<ScopeBounds>>,
}

#[derive(Clone, Default, PartialEq, Eq)]
struct ScopeBounds {
    prefix: Bytes,
    /// `None` if the handle is not restricted. The keys of the ranges in `Access` include `prefix`.
    access: Option<Arc<Access>>,
    /// The name that [`Store::with_share`](crate::Store::with_share) has set. A busy node gives
    /// the writes of each name an equal share.
    share: Option<Bytes>,
    /// The innermost fence. [`Fence::outer`] returns the next fence.
    fence: Option<Arc<Fence>>,
    /// The holder whose reserve the requests may use. It stays if the fences are removed, because
    /// the call of a holder can also make requests without them.
    holder: Option<HolderId>,
}

impl Scope {
    /// Returns a copy of this scope, modified by `change`.
    fn with(&self, change: impl FnOnce(&mut ScopeBounds)) -> Self {
        let mut bounds = self.bounds.as_deref().cloned().unwrap_or_default();
        change(&mut bounds);
        Self { bounds: (bounds != ScopeBounds::default()).then(|| Arc::new(bounds)) }
    }

    pub(super) fn with_fence(&self, fence: Option<Arc<Fence>>) -> Self {
        if self.fence() == fence.as_ref() {
            return self.clone();
        }
        self.with(|bounds| {
            bounds.holder = fence.as_deref().map(Fence::holder_id).or(bounds.holder);
            bounds.fence = fence;
        })
    }

    pub(super) fn with_holder(&self, holder: Option<HolderId>) -> Self {
        self.with(|bounds| bounds.holder = holder)
    }

    pub(super) fn holder(&self) -> Option<HolderId> {
        self.bounds.as_ref()?.holder
    }

    pub(crate) fn fence(&self) -> Option<&Arc<Fence>> {
        self.bounds.as_ref()?.fence.as_ref()
    }

    /// Returns all fences, the innermost first.
    pub(super) fn fences(&self) -> impl Iterator<Item = &Arc<Fence>> {
        std::iter::successors(self.fence(), |fence| fence.outer())
    }

    /// Returns whether this scope has all fences of `other`.
    pub(super) fn has_fences_of(&self, other: &Self) -> bool {
        other.fence().is_none_or(|innermost| self.fences().any(|fence| fence == innermost))
    }

    /// Fails if this process knows that a fence is lost.
    pub(crate) fn check_fences(&self) -> Result<()> {
        // `is_lost` also checks the outer fences.
        match self.fence() {
            Some(fence) if fence.is_lost() => Err(fence.lost_error()),
            _ => Ok(()),
        }
    }

    pub(super) fn with_share(&self, name: Bytes) -> Self {
        self.with(|bounds| bounds.share = Some(name))
    }

    pub(super) fn share(&self) -> Option<Bytes> {
        self.bounds.as_ref()?.share.clone()
    }

    /// Returns a narrower scope: its prefix is this scope's prefix followed by `prefix`.
    pub(crate) fn nested(&self, prefix: Bytes) -> Self {
        self.with(|bounds| bounds.prefix = self.add_prefix(prefix))
    }

    /// Returns a scope that allows only what both this scope and `access` allow.
    ///
    /// The ranges of `access` do not include the prefix of this scope.
    pub(crate) fn restricted(&self, access: Access) -> Self {
        let access = access.add_prefix(&self.lease_scope());
        let access = match self.access() {
            Some(outer) => outer.narrowed(&access),
            None => access,
        };
        self.with(|bounds| bounds.access = Some(Arc::new(access)))
    }

    /// Returns whether the scope is the whole store.
    pub(crate) fn is_whole_store(&self) -> bool {
        self.own_prefix().is_none()
    }

    pub(super) fn access(&self) -> Option<&Arc<Access>> {
        self.bounds.as_ref()?.access.as_ref()
    }

    /// Returns the access in encoded form, so that it can be part of a map's key.
    pub(super) fn encoded_access(&self) -> Bytes {
        self.access().map_or_default(|access| access.encode())
    }

    /// Fails unless the handle may read `full_range`, whose keys must already include the prefix.
    pub(crate) fn check_read(&self, full_range: &KeyRange) -> Result<()> {
        self.access().map_or(Ok(()), |access| access.check_read(full_range))
    }

    /// Like [`check_read`](Self::check_read), for one key.
    pub(crate) fn check_read_key(&self, full_key: &Bytes) -> Result<()> {
        self.access().map_or(Ok(()), |access| access.check_read(&KeyRange::key(full_key)))
    }

    /// Fails unless the handle may run the transaction.
    pub(crate) fn check_txn(&self, txn: &TxnCommand) -> Result<()> {
        self.access().map_or(Ok(()), |access| access.check_txn(txn))
    }

    /// Fails unless the handle may propose the command.
    pub(crate) fn check_command(&self, command: &Command) -> Result<()> {
        self.access().map_or(Ok(()), |access| access.check_command(command))
    }

    /// Returns the conditions that the state machine checks before it applies a command of the
    /// handle. A lease is granted and renewed without the fences.
    pub(super) fn restriction(&self, command: &Command) -> Restriction {
        let mut restriction = self.access().map_or_default(|access| access.restriction(command));
        if !matches!(command, Command::Grant { .. } | Command::Renew { .. }) {
            restriction.fences.extend(self.fences().map(|fence| fence.identity.clone()));
        }
        restriction
    }

    /// Fails unless the handle may maintain the store. The error message says "may not", followed
    /// by `action`.
    pub(crate) fn check_maintenance(&self, action: &str) -> Result<()> {
        self.access().map_or(Ok(()), |access| access.check_maintenance(action))
    }

    pub(crate) fn check_administration(&self, action: &str) -> Result<()> {
        self.access().map_or(Ok(()), |access| access.check_administration(action))
    }

    /// Returns the key ranges that the handle's `Access` allows it to read. The keys of these
    /// ranges include the scope's prefix.
    pub(crate) fn readable(&self) -> RangeSet {
        self.access()
            .map_or_else(|| RangeSet::of(&KeyRange::all()), |access| access.readable.clone())
    }

    pub(crate) fn may_administer(&self) -> bool {
        self.check_administration("").is_ok()
    }

    /// Returns a filter that matches only the leases that the handle may list.
    pub(crate) fn lease_filter(&self) -> LeaseFilter {
        let scope = self.lease_scope();
        match self.access() {
            Some(access) => access.lease_filter(scope),
            None => LeaseFilter { scope, ..LeaseFilter::default() },
        }
    }

    /// Adds the prefix to a key. Fails if `key` is empty.
    pub(crate) fn full_key(&self, key: Bytes) -> Result<Bytes> {
        KeyRange::check_key(&key)?;
        Ok(self.add_prefix(key))
    }

    /// Adds the prefix to a range. The result contains no key outside of the scope.
    ///
    /// Fails if the range starts with an empty key.
    pub(crate) fn full_range(&self, range: KeyRange) -> Result<KeyRange> {
        range.check()?;
        Ok(match self.own_prefix() {
            Some(prefix) => range.add_prefix(prefix),
            None => range,
        })
    }

    /// Returns the prefix for the `scope` field of lease requests. It is empty for the whole store.
    pub(crate) fn lease_scope(&self) -> Bytes {
        self.own_prefix().cloned().unwrap_or_default()
    }

    /// Returns whether a lease of `scope` can be attached to every key in this scope.
    pub(crate) fn can_use_lease_of(&self, scope: &[u8]) -> bool {
        self.prefix().starts_with(scope)
    }

    /// Removes the prefix from a range of this scope.
    pub(crate) fn strip_range(&self, range: &KeyRange) -> KeyRange {
        match self.own_prefix() {
            Some(prefix) => range.strip_prefix(prefix),
            None => range.clone(),
        }
    }

    /// Removes the prefix from the key of a key-value pair.
    pub(crate) fn strip_kv(&self, kv: KeyValue) -> KeyValue {
        match self.own_prefix() {
            Some(prefix) => kv.without_prefix(prefix),
            None => kv,
        }
    }

    /// Removes the prefix from the keys of many key-value pairs.
    pub(crate) fn strip_kvs(&self, kvs: Vec<KeyValue>) -> Vec<KeyValue> {
        if self.is_whole_store() {
            return kvs;
        }
        kvs.into_iter().map(|kv| self.strip_kv(kv)).collect()
    }

    /// Removes the prefix from the keys of events.
    pub(crate) fn strip_events(&self, events: Vec<Event>) -> Vec<Event> {
        match self.own_prefix() {
            Some(prefix) => events.into_iter().map(|event| event.without_prefix(prefix)).collect(),
            None => events,
        }
    }

    /// Rejects an operation on the whole store if the handle is scoped.
    pub(crate) fn check_whole_store(&self, operation: &str) -> Result<()> {
        if self.is_whole_store() {
            return Ok(());
        }
        let text = format!("{operation} covers the whole store: not available on a scoped handle");
        Err(Error::invalid(text))
    }

    /// Returns the length of the prefix in bytes.
    pub(crate) fn prefix_len(&self) -> usize {
        self.prefix().len()
    }

    /// Removes the prefix from a key.
    pub(crate) fn strip_key(&self, key: &Bytes) -> Bytes {
        key.slice(self.prefix_len().min(key.len())..)
    }

    pub(super) fn add_prefix(&self, key: Bytes) -> Bytes {
        let Some(prefix) = self.own_prefix() else { return key };
        let mut joined = BytesMut::with_capacity(prefix.len() + key.len());
        joined.put_slice(prefix);
        joined.put_slice(&key);
        joined.freeze()
    }

    /// Returns the prefix, or `None` if it is empty.
    fn own_prefix(&self) -> Option<&Bytes> {
        self.bounds.as_ref().map(|bounds| &bounds.prefix).filter(|prefix| !prefix.is_empty())
    }

    pub(super) fn prefix(&self) -> &[u8] {
        self.own_prefix().map_or(&[], AsRef::as_ref)
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.prefix().escape_ascii())
    }
}
