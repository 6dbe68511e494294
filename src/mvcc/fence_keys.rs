//! The fence keys of an inner tree node. A fence key is the lower bound for a child's keys.
//!
//! They are stored in one buffer, so a search reads few cache lines. Many small allocations could
//! also keep otherwise free memory pages in use.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::ops::Index;

use smallvec::SmallVec;

use super::leaf::key_head;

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
    ends: SmallVec<[usize; INLINE_FENCES]>,
    /// The length of the common prefix of all fence keys except the first.
    prefix_len: usize,
    /// `heads[i]` is the head of fence key `i + 1`. In ascending order.
    heads: SmallVec<[u64; INLINE_FENCES]>,
}

/// Returns the length of the common prefix of `a` and `b`.
pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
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
        let head = key_head(key, self.prefix_len);
        let mut at = self.heads.partition_point(|&other| other < head);
        // This loop usually runs at most once. Few heads are equal, because a fence key ends at the
        // first byte that differs from the previous key.
        while self.heads.get(at).is_some_and(|&other| other == head) && self[at + 1] <= *key {
            at += 1;
        }
        at
    }

    pub(super) fn insert(&mut self, at: usize, fence: &[u8]) {
        let right = self.split_off(at);
        self.extend([fence]);
        self.append(&right);
    }

    pub(super) fn remove(&mut self, at: usize) {
        let mut right = self.split_off(at);
        let right = right.split_off(1);
        self.append(&right);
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
