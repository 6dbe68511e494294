//! Finds the holders and the waiters of all wait queues, from their keys alone.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::{Contender, Sharing, entry_suffix};
use crate::api::KeyValue;

/// What a [`Contender`] holds or waits for, as far as its key shows that.
///
/// An election whose candidates have neither a value nor a priority looks like a lock. A lock whose
/// name ends with `/read` or `/write` looks like a read-write lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// Visits entries by name and token, each with its name, its kind and whether it is a holder.
pub(crate) fn list_contenders(
    entries: Vec<KeyValue>,
    visit: &mut dyn FnMut(&Bytes, ContenderKind, bool, Contender),
) {
    // A lock and a read-write lock can have the same name.
    let mut queues: BTreeMap<(Bytes, bool), Vec<KeyValue>> = BTreeMap::new();
    for kv in entries {
        let Some((name, kind)) = classify(&kv) else { continue };
        let is_read_write = matches!(kind, ContenderKind::Reader | ContenderKind::Writer);
        queues.entry((name, is_read_write)).or_default().push(kv);
    }
    for ((name, _), mut entries) in queues {
        entries.sort_by_key(KeyValue::create_revision);
        let kinds: Vec<_> = entries.iter().filter_map(classify).map(|(_, kind)| kind).collect();
        let sharing = match kinds[0] {
            ContenderKind::Reader | ContenderKind::Writer => Sharing::ReadWrite,
            ContenderKind::Semaphore(permits) => Sharing::Permits(permits),
            ContenderKind::Barrier => Sharing::Permits(entries.len()),
            ContenderKind::Lock | ContenderKind::Election => Sharing::Permits(1),
        };
        let holders = sharing.holders(&entries, &[&name[..], b"/read/"].concat());
        for (nth, (kv, kind)) in entries.iter().zip(kinds).enumerate() {
            visit(&name, kind, nth < holders, Contender::new(kv));
        }
    }
}

/// Returns the name and the kind of an entry, or `None` if its key has no directory.
fn classify(kv: &KeyValue) -> Option<(Bytes, ContenderKind)> {
    let directory = &kv.key()[..kv.key().iter().rposition(|byte| *byte == b'/')?];
    let parent = |child: &[u8], kind| Some((directory.strip_suffix(child)?, kind));
    let suffix = entry_suffix(kv);
    let (name, kind) = match suffix.map(str::parse) {
        Some(Ok(permits)) => parent(b"/waiters", ContenderKind::Barrier)
            .unwrap_or((directory, ContenderKind::Semaphore(permits))),
        None if kv.value().is_empty() => parent(b"/read", ContenderKind::Reader)
            .or_else(|| parent(b"/write", ContenderKind::Writer))
            .unwrap_or((directory, ContenderKind::Lock)),
        _ => (directory, ContenderKind::Election),
    };
    Some((Bytes::copy_from_slice(name), kind))
}
