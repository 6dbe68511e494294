//! The fence keys of an inner tree node. A fence key is the lower bound for a child's keys.
//!
//! They are stored in one buffer, so a search reads few cache lines. Many small allocations could
//! also keep otherwise free memory pages in use.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::ops::Index;

use smallvec::SmallVec;

use super::leaf::{equal_heads, key_head};

/// The number of fence keys whose ends and heads are stored in the node itself.
///
/// An inner node has a few children too many just before it is split. After a large deletion,
/// each separate allocation of a node would keep a memory page of 4 KiB in use.
const INLINE_FENCES: usize = super::tree::INNER_CHILDREN + 4;

/// A non-empty list of fence keys in ascending order.
///
/// All fence keys except the first share a common prefix. A key's *head* is the eight bytes after
/// that prefix, and a search compares heads before it compares whole keys. The prefix ignores the
/// first fence key, because that key is empty in the root. Otherwise the root, which is searched
/// most often, would have no common prefix.
#[derive(Default)]
pub(super) struct FenceKeys {
    bytes: Vec<u8>,
    /// The end of each fence key in `bytes`.
    ends: SmallVec<usize, INLINE_FENCES>,
    /// The length of the common prefix of all fence keys except the first.
    prefix_len: usize,
    /// `heads[i]` is the head of fence key `i + 1`. In ascending order.
    heads: SmallVec<u64, INLINE_FENCES>,
}

/// Returns the length of the common prefix of `a` and `b`.
pub(in crate::mvcc) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns the shortest byte string that is greater than `left` and not greater than `right`.
pub(super) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    debug_assert!(left < right, "a separator lies between two ascending keys");
    &right[..=common_prefix_len(left, right)]
}

impl Index<usize> for FenceKeys {
    type Output = [u8];

    fn index(&self, at: usize) -> &[u8] {
        &self.bytes[self.start_of(at)..self.ends[at]]
    }
}

impl FenceKeys {
    pub(super) fn new<'a>(fences: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut list = Self::default();
        list.extend(fences);
        list.rebuild_heads();
        list
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&[u8]> {
        (at < self.len()).then(|| &self[at])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|at| &self[at])
    }

    fn start_of(&self, at: usize) -> usize {
        if at == 0 { 0 } else { self.ends[at - 1] }
    }

    /// Returns the common prefix of all fence keys except the first.
    fn prefix(&self) -> &[u8] {
        self.get(1).map_or(&[], |fence| &fence[..self.prefix_len])
    }

    /// Returns the index of the last fence key that is not greater than `key`, or 0.
    pub(super) fn find(&self, key: &[u8]) -> usize {
        let prefix = self.prefix();
        match key.get(..self.prefix_len).unwrap_or(key).cmp(prefix) {
            Less => return 0,
            Greater => return self.heads.len(),
            Equal => {}
        }
        // Only the whole keys tell the order of the fence keys that have the same head as `key`.
        let mut run = equal_heads(&self.heads, key_head(key, self.prefix_len));
        while !run.is_empty() {
            let middle = run.start.midpoint(run.end);
            if self[middle + 1] <= *key {
                run.start = middle + 1;
            } else {
                run.end = middle;
            }
        }
        run.start
    }

    pub(super) fn insert(&mut self, at: usize, fence: &[u8]) {
        self.ends.insert(at, self.start_of(at));
        self.replace(at, fence);
    }

    pub(super) fn replace(&mut self, at: usize, fence: &[u8]) {
        self.splice(at, fence);
        self.rebuild_heads();
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.splice(at, &[]);
        self.ends.remove(at);
        self.rebuild_heads();
    }

    /// Replaces the bytes of a fence key, and leaves the heads as they are.
    fn splice(&mut self, at: usize, fence: &[u8]) {
        let old = self.start_of(at)..self.ends[at];
        for end in &mut self.ends[at..] {
            *end = *end - old.len() + fence.len();
        }
        self.bytes.splice(old, fence.iter().copied());
    }

    /// Removes the fence keys from index `at` on and returns them.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let right = Self::new(self.iter().skip(at));
        self.bytes.truncate(self.start_of(at));
        self.ends.truncate(at);
        self.rebuild_heads();
        right
    }

    /// Appends `right`, the fence keys of this node's right neighbor.
    pub(super) fn append(&mut self, right: &Self) {
        self.extend(right.iter());
        self.rebuild_heads();
    }

    fn extend<'a>(&mut self, fences: impl IntoIterator<Item = &'a [u8]>) {
        for fence in fences {
            self.bytes.extend_from_slice(fence);
            self.ends.push(self.bytes.len());
        }
    }

    /// Recomputes `prefix_len` and `heads`.
    fn rebuild_heads(&mut self) {
        self.prefix_len =
            self.get(1).map_or(0, |first| common_prefix_len(first, &self[self.len() - 1]));
        let mut heads = std::mem::take(&mut self.heads);
        heads.clear();
        heads.extend(self.iter().skip(1).map(|fence| key_head(fence, self.prefix_len)));
        self.heads = heads;
    }
}

#[cfg(test)]
impl FenceKeys {
    /// Asserts the invariants of the fields.
    pub(super) fn verify(&self) {
        assert!(self.iter().is_sorted_by(|a, b| a < b), "fence keys ascend");
        assert_eq!(self.start_of(self.len()), self.bytes.len());
        let prefix = self.prefix();
        assert!(self.iter().skip(1).all(|fence| fence.starts_with(prefix)));
        let heads: Vec<_> =
            self.iter().skip(1).map(|fence| key_head(fence, self.prefix_len)).collect();
        assert_eq!(self.heads[..], heads[..]);
        assert!(heads.is_sorted(), "heads have the order of the fence keys");
    }
}
