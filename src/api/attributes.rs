//! The public calls that read and write attributes.

use std::time::Duration;

use bytes::Bytes;

use super::call::{Call, CallContext};
use crate::api::Store;
use crate::error::Result;
use crate::mvcc::{IntoBytes, KeyRange};
use crate::requests::{read, wait};
use crate::state_machine::{AttributeChanges, check_attribute_changes};

/// A handle to the attributes: replicated data of the application that is not part of the keys.
///
/// Created by [`Store::attributes`]. Use attributes for what a service must know about itself, such
/// as its settings, while all keys belong to its users. An attribute is a key with a value, and has
/// no revision, history or lease. Reads and watchers of keys never see it, and the quota does not
/// apply. Backups contain the attributes. A [scoped](Store::scoped) handle adds its prefix.
///
/// A transaction can depend on attributes: see [`Compare::attribute`](crate::Compare::attribute).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::{Compare, Op};
///
/// store.attributes().put("frozen", "for the migration").await?;
///
/// let write = store.txn().when(Compare::no_attribute("frozen")).then(Op::put("color", "red"));
/// assert!(!write.await?.succeeded());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// # Errors
///
/// Reads fail like a [`Get`](crate::kv::Get), and writes like a [`Put`](crate::kv::Put). A write
/// also fails with [`is_invalid`](crate::Error::is_invalid) if the key has more than 1,024 bytes,
/// the value more than 64 KiB, or all attributes together more than 4 MiB. Each attribute counts 64
/// bytes more than its key and its value.
#[derive(Clone, Debug)]
pub struct Attributes {
    store: Store,
}

impl Attributes {
    pub(crate) fn new(store: &Store) -> Self {
        Self { store: store.clone() }
    }

    /// Returns the value of an attribute, or `None` if it does not exist. The read is linearizable.
    pub fn get(&self, key: impl IntoBytes) -> Call<Option<Bytes>> {
        let range = KeyRange::key(key);
        Call::new(&self.store, async move |context| {
            Ok(list(&context, range).await?.pop().map(|(_, value)| value))
        })
    }

    /// Returns the keys and values of the attributes with a prefix, in the order of their keys.
    ///
    /// The read is linearizable. The empty prefix selects all attributes.
    pub fn list(&self, prefix: impl IntoBytes) -> Call<Vec<(Bytes, Bytes)>> {
        let range = KeyRange::prefix(prefix);
        Call::new(&self.store, async move |context| list(&context, range).await)
    }

    /// Returns the attributes with a prefix from this member's own copy. The read needs no quorum.
    pub fn list_local(&self, prefix: impl IntoBytes) -> Call<Vec<(Bytes, Bytes)>> {
        let range = KeyRange::prefix(prefix);
        Call::new(&self.store, async move |context| list_local(&context, range).await)
    }

    /// Writes an attribute. The revision of the store does not change.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Call<()> {
        self.write([(key, Some(value))])
    }

    /// Deletes an attribute, and returns whether it existed.
    pub fn delete(&self, key: impl IntoBytes) -> Call<bool> {
        let key = key.into_bytes();
        Call::new(&self.store, async move |context| set(&context, vec![(key, None)]).await)
    }

    /// Writes several attributes atomically, and deletes those without a value.
    ///
    /// Either all changes are applied or none. The last change of a key counts. A write has up to
    /// 65,536 changes, within [`max_request_bytes`](crate::Config::max_request_bytes). With
    /// [`Access::only_while`](crate::Access::only_while), it is a compare-and-set.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.attributes().put("version", "1").await?;
    ///
    /// let at_version_1 = quorate::Access::all().only_while("version", Some("1".into()));
    /// let changes = [("version", Some("2")), ("old setting", None)];
    /// store.restricted(at_version_1).attributes().write(changes).await?;
    /// assert_eq!(store.attributes().get("version").await?.unwrap(), "2");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn write<K: IntoBytes, V: IntoBytes>(
        &self,
        changes: impl IntoIterator<Item = (K, Option<V>)>,
    ) -> Call<()> {
        let convert = |(key, value): (K, Option<V>)| (key.into_bytes(), value.map(V::into_bytes));
        let changes = changes.into_iter().map(convert).collect();
        Call::new(&self.store, async move |context| {
            set(&context, changes).await?;
            Ok(())
        })
    }
}

async fn list(context: &CallContext, range: KeyRange) -> Result<Vec<(Bytes, Bytes)>> {
    range.check()?;
    context.submit(read::Barrier).await?;
    list_local(context, range).await
}

async fn list_local(context: &CallContext, range: KeyRange) -> Result<Vec<(Bytes, Bytes)>> {
    let scope = context.store.scope();
    let range = scope.full_range(range)?;
    scope.check_maintenance("read attributes")?;
    let found = context.submit(read::Attributes { range }).await?;
    Ok(found.into_iter().map(|(key, value)| (scope.strip_key(&key), value)).collect())
}

/// Waits until the version number of the node's attributes exceeds `after`.
pub(crate) fn attributes_changed(store: &Store, after: u64) -> Call<()> {
    let changed = Call::new(store, async move |context| {
        context.store.start(wait::AttributesChange { after }, Duration::MAX)?.await
    });
    changed.waits_until("the attributes changed")
}

/// Writes and deletes attributes, and returns whether any of these attributes existed before.
async fn set(context: &CallContext, changes: Vec<(Bytes, Option<Bytes>)>) -> Result<bool> {
    let mut full_changes = AttributeChanges::new();
    for (key, value) in changes {
        full_changes.insert(context.store.scope().full_key(key)?, value);
    }
    check_attribute_changes(&full_changes)?;
    Ok(context.write(full_changes).await?.existed)
}
