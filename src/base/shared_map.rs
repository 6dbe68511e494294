//! [`SharedMap`], an ordered map whose clones share their entries.
//!
//! The existing crates do not suit the table of leases. `immutable-chunkmap` makes a grant much
//! slower. `imbl` needs too much memory for each lease, and `deny.toml` does not allow its license.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Bound;

use triomphe::Arc;

/// The maximum number of entries in a chunk.
const CHUNK_ENTRIES: usize = 64;

/// A full chunk grows by this many entries. Doubling would leave a quarter of the memory unused.
const GROWTH_ENTRIES: usize = 4;

/// An ordered map that is compact and cheap to clone.
///
/// The entries are in sorted chunks. A clone copies one reference per chunk, and the next change of
/// a shared chunk copies that chunk. Keys and values must therefore be cheap to clone too. The list
/// of chunks is flat, which suits up to a few million entries.
#[derive(Clone)]
pub struct SharedMap<K, V> {
    /// In order of their keys. No chunk is empty. The deletion of a lease removes its keys from the
    /// front, which would take quadratic time with a `Vec`.
    chunks: VecDeque<Chunk<K, V>>,
    len: usize,
}

#[derive(Clone)]
struct Chunk<K, V> {
    /// Above all keys of the earlier chunks, and at most the first key of this one.
    bound: K,
    entries: Arc<Vec<(K, V)>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { chunks: VecDeque::new(), len: 0 }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Adds an entry, unless the key exists. Returns whether the entry was added.
    pub fn insert(&mut self, key: K, value: V) -> bool {
        if self.chunks.is_empty() {
            self.chunks.reserve_exact(1);
            self.chunks.push_back(Chunk { bound: key.clone(), entries: Arc::default() });
        }
        let (chunk, Err(position)) = self.search(&key) else { return false };
        if chunk == 0 && position == 0 {
            self.chunks[0].bound = key.clone();
        }
        let entries = Arc::make_mut(&mut self.chunks[chunk].entries);
        if entries.len() == entries.capacity() {
            entries.reserve_exact(GROWTH_ENTRIES);
        }
        entries.insert(position, (key, value));
        self.len += 1;

        if entries.len() > CHUNK_ENTRIES {
            let upper = entries.split_off(CHUNK_ENTRIES / 2);
            entries.shrink_to_fit();
            let bound = upper[0].0.clone();
            self.chunks.insert(chunk + 1, Chunk { bound, entries: Arc::new(upper) });
        }
        true
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (chunk, position) = self.search(key);
        let position = position.ok()?;
        let entries = Arc::make_mut(&mut self.chunks[chunk].entries);
        let (_, value) = entries.remove(position);
        self.len -= 1;
        if entries.capacity() > entries.len() + 4 * GROWTH_ENTRIES {
            entries.shrink_to_fit();
        }

        if entries.is_empty() {
            self.chunks.remove(chunk);
        } else {
            self.merge_if_sparse(chunk);
            self.merge_if_sparse(chunk.saturating_sub(1));
        }
        if self.chunks.capacity() > 4 * self.chunks.len() + 4 {
            self.chunks.shrink_to(2 * self.chunks.len());
        }
        Some(value)
    }

    /// Appends the next chunk to the chunk at `lower`, if both fill half a chunk at most.
    fn merge_if_sparse(&mut self, lower: usize) {
        let Some(next) = self.chunks.get(lower + 1) else { return };
        if self.chunks[lower].entries.len() + next.entries.len() <= CHUNK_ENTRIES / 2 {
            let next = self.chunks.remove(lower + 1).expect("the next chunk exists");
            let upper = Arc::unwrap_or_clone(next.entries);
            let entries = Arc::make_mut(&mut self.chunks[lower].entries);
            entries.reserve_exact(upper.len());
            entries.extend(upper);
        }
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, position) = self.search(key);
        let position = position.ok()?;
        Some(&mut Arc::make_mut(&mut self.chunks[chunk].entries)[position].1)
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        let (chunk, position) = self.search(key);
        let position = position.ok()?;
        Some(&self.chunks[chunk].entries[position].1)
    }

    /// Returns the entries from `start` on, in order.
    pub fn iter_from<Q: Ord + ?Sized>(
        &self,
        start: Bound<&Q>,
    ) -> impl Iterator<Item = &(K, V)> + use<'_, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let (chunk, skipped) = match start {
            Bound::Included(key) | Bound::Excluded(key) => match self.search(key) {
                (chunk, Ok(found)) if matches!(start, Bound::Excluded(_)) => (chunk, found + 1),
                (chunk, Ok(position) | Err(position)) => (chunk, position),
            },
            Bound::Unbounded => (0, 0),
        };
        self.chunks.range(chunk..).flat_map(|chunk| chunk.entries.iter()).skip(skipped)
    }

    /// Returns the chunk for `key`, and the result of a binary search in that chunk.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let end = self.chunks.partition_point(|chunk| chunk.bound.borrow() <= key);
        let Some(chunk) = end.checked_sub(1) else { return (0, Err(0)) };
        (chunk, self.chunks[chunk].entries.binary_search_by(|(own, _)| own.borrow().cmp(key)))
    }
}

impl<K, V> SharedMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the entries in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &(K, V)> + DoubleEndedIterator {
        Counted { items: self.chunks.iter().flat_map(|chunk| chunk.entries.iter()), len: self.len }
    }

    pub fn keys(&self) -> impl ExactSizeIterator<Item = &K> + DoubleEndedIterator {
        self.iter().map(|(key, _)| key)
    }
}

/// Maps with equal entries are equal, however these are divided into chunks.
impl<K: PartialEq, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(key, value)| (key, value))).finish()
    }
}

/// An iterator, and the exact number of its remaining items.
pub struct Counted<I> {
    pub items: I,
    pub len: usize,
}

impl<I: Iterator> Iterator for Counted<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.len = self.len.checked_sub(1)?;
        self.items.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<I: DoubleEndedIterator> DoubleEndedIterator for Counted<I> {
    fn next_back(&mut self) -> Option<I::Item> {
        self.len = self.len.checked_sub(1)?;
        self.items.next_back()
    }
}

impl<I: Iterator> ExactSizeIterator for Counted<I> {}

#[cfg(test)]
mod tests;
