//! [`AttachedKeys`], the keys of one lease.

use std::ops::Bound;

use triomphe::Arc;

use crate::base::shared_map::{Counted, SharedMap};

type Key = Arc<[u8]>;

/// An ordered set of keys that is cheap to clone. A single key needs no collection.
///
/// Two variants take only the two words of a key. A third variant would need another word.
#[derive(Clone, Debug)]
pub(super) enum AttachedKeys {
    One(Key),
    /// No key, or at least two.
    Other(Option<Box<SharedMap<Key, ()>>>),
}

impl Default for AttachedKeys {
    fn default() -> Self {
        Self::Other(None)
    }
}

impl AttachedKeys {
    /// Adds a key. Returns whether the key is new.
    pub(super) fn insert(&mut self, key: &[u8]) -> bool {
        match self {
            Self::Other(Some(keys)) => return keys.insert(key.into(), ()),
            Self::One(own) if **own == *key => return false,
            Self::One(own) => {
                let mut keys = SharedMap::default();
                keys.insert(own.clone(), ());
                keys.insert(key.into(), ());
                *self = Self::Other(Some(Box::new(keys)));
            }
            Self::Other(None) => *self = Self::One(key.into()),
        }
        true
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        match self {
            Self::One(own) if **own == *key => *self = Self::default(),
            Self::Other(Some(keys)) => {
                keys.remove(key);
                if keys.len() == 1 {
                    let last = keys.keys().next().expect("one key is left").clone();
                    *self = Self::One(last);
                }
            }
            Self::One(_) | Self::Other(None) => {}
        }
    }

    pub(super) fn pop_first(&mut self) -> Option<Key> {
        let first = match self {
            Self::One(key) => key.clone(),
            Self::Other(keys) => keys.as_ref()?.keys().next()?.clone(),
        };
        self.remove(&first);
        Some(first)
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Other(keys) => keys.as_ref().map_or(0, |keys| keys.len()),
        }
    }

    /// Returns the first key that is not below `start`.
    pub(super) fn first_from(&self, start: &[u8]) -> Option<&[u8]> {
        match self {
            Self::One(key) => Some(&**key).filter(|key| *key >= start),
            Self::Other(keys) => {
                keys.as_ref()?.iter_from(Bound::Included(start)).next().map(|(key, ())| &**key)
            }
        }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + DoubleEndedIterator {
        let (one, several) = match self {
            Self::One(key) => (Some(key), None),
            Self::Other(keys) => (None, keys.as_deref()),
        };
        let keys = one.into_iter().chain(several.into_iter().flat_map(SharedMap::keys));
        Counted { items: keys.map(|key| &**key), len: self.len() }
    }
}

impl PartialEq for AttachedKeys {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for AttachedKeys {}
