//! Finds the holders and the waiters of all wait queues, from their keys alone.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::{Contender, Sharing, entry_suffix};
use crate::api::{KeyValue, ReservedKey, ReservedKind, is_reader};
use crate::base::codec::impl_encode;

/// What a [`Contender`] holds or waits for, as far as its key shows that.
///
/// With [etcd's layout](crate::lock::Lock::etcd_layout), an election whose candidates have neither
/// a value nor a priority looks like a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ContenderKind {
    /// A lock.
    Lock,
    /// A read-write lock, for reading.
    Reader,
    /// A read-write lock, for writing.
    Writer,
    /// A semaphore with this number of permits.
    Semaphore(usize),
    /// The leadership of an election.
    Election,
    /// A place in a double barrier. Each participant counts as a holder.
    Barrier,
}

impl_encode!(enum ContenderKind {
    1: Lock, 2: Reader, 3: Writer, 4: Semaphore(permits), 5: Election, 6: Barrier
});

impl fmt::Display for ContenderKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Lock => "lock",
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Semaphore(_) => "semaphore",
            Self::Election => "election",
            Self::Barrier => "barrier",
        })
    }
}

/// Calls `visit` for each entry, in the order of names and then of tokens.
///
/// The arguments are the name of the wait queue, the kind, whether the entry is a holder, and the
/// contender.
pub(crate) fn list_contenders(
    entries: Vec<KeyValue>,
    visit: &mut dyn FnMut(&Bytes, ContenderKind, bool, Contender),
) {
    let mut queues: BTreeMap<(Bytes, Bytes), Vec<KeyValue>> = BTreeMap::new();
    for kv in entries {
        let Some((name, _)) = classify(&kv) else { continue };
        // Group by directory as well as by name, because the name is not unique. Queues of
        // different kinds can have the same name. So can queues in different scopes, because the
        // name includes the scope's prefix.
        let rest = ReservedKey::parse(kv.key()).map_or(kv.key().len(), |key| key.rest.len());
        let directory = Bytes::copy_from_slice(&kv.key()[..kv.key().len() - rest]);
        queues.entry((name, directory)).or_default().push(kv);
    }

    for ((name, _), mut entries) in queues {
        entries.sort_by_key(KeyValue::create_revision);
        let kinds: Vec<_> = entries.iter().filter_map(classify).map(|(_, kind)| kind).collect();
        let sharing = Sharing::of(entries[0].key()).expect("the entry is a contender");
        let holders = sharing.holders(entries.iter().map(KeyValue::key));
        for (nth, (kv, kind)) in entries.iter().zip(kinds).enumerate() {
            visit(&name, kind, nth < holders, Contender::new(kv));
        }
    }
}

/// Returns the name of the entry's queue and the kind of contender, or `None` if the key is not a
/// contender.
fn classify(kv: &KeyValue) -> Option<(Bytes, ContenderKind)> {
    let Some(key) = ReservedKey::parse(kv.key()) else {
        let name = &kv.key()[..kv.key().iter().rposition(|byte| *byte == b'/')?];
        let is_lock = entry_suffix(kv.key()).is_none() && kv.record().value_len() == 0;
        let kind = if is_lock { ContenderKind::Lock } else { ContenderKind::Election };
        return Some((Bytes::copy_from_slice(name), kind));
    };
    let kind = match key.kind {
        ReservedKind::Lock => ContenderKind::Lock,
        ReservedKind::RwLock if is_reader(kv.key()) => ContenderKind::Reader,
        ReservedKind::RwLock => ContenderKind::Writer,
        ReservedKind::Semaphore => ContenderKind::Semaphore(entry_suffix(kv.key())?.parse().ok()?),
        ReservedKind::Election => ContenderKind::Election,
        ReservedKind::DoubleBarrier => ContenderKind::Barrier,
        ReservedKind::Barrier
        | ReservedKind::Group
        | ReservedKind::Queue
        | ReservedKind::Schedule
        | ReservedKind::Shards => return None,
    };
    Some(([key.scope, &key.name].concat().into(), kind))
}
