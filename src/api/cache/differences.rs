//! Changes that are merged by key, for a consumer that may lag.

use std::collections::BTreeMap;
use std::mem;

use super::CacheChange;
use crate::mvcc::KeyValue;

/// The differences between two states of a range. They take at most the memory of both states.
#[derive(Default)]
pub(super) struct Differences {
    pub(super) by_key: BTreeMap<Vec<u8>, CacheChange>,
}

impl Differences {
    /// Merges a change into the earlier one of its key. Returns the version that this has skipped.
    pub(super) fn push(&mut self, change: CacheChange) -> Option<KeyValue> {
        let Some((key, earlier)) = self.by_key.remove_entry(change.key()) else {
            self.by_key.insert(change.key().to_vec(), change);
            return None;
        };
        let (prev, skipped) = match earlier {
            CacheChange::Put { prev, kv } => (prev, Some(kv)),
            CacheChange::Delete { prev, .. } => (Some(prev), None),
        };
        let merged = match change {
            CacheChange::Put { kv, .. } => Some(CacheChange::Put { kv, prev }),
            // A creation and a deletion cancel out.
            CacheChange::Delete { revision, .. } => {
                prev.map(|prev| CacheChange::Delete { prev, revision })
            }
        };
        self.by_key.extend(merged.map(|merged| (key, merged)));
        skipped
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = CacheChange> + use<> {
        mem::take(&mut self.by_key).into_values()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }
}
