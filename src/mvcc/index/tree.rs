//! The tree above the leaves. It finds the leaf of a key and counts the live keys below each node.
//!
//! ```text
//!   root        ""         "k"                  fence keys, each with a LiveCount
//!             /              \
//!   inner   "" "c" "f" ..     "k" "m" ..        up to 32 children
//!           |   |
//!   leaves [..][c .. e]                         up to 64 keys (leaf.rs)
//! ```
//!
//! The *fence key* of a node is the lower bound of its keys.
//!
//! To count the live keys of a range, the tree adds up the stored counts ([`LiveCount`]) of the
//! children inside the range. It visits only the nodes at the two ends of the range, so the cost
//! grows with the depth of the tree. If a child's stored count includes changes that are newer than
//! the revision being read, the tree cannot use the count and visits that child too. Reserved keys
//! are counted separately, so a count without them costs the same.
//!
//! A walk, which reads the leaves of a range in order, skips nodes without live keys. Locks and
//! queues create and delete keys all the time: their deleted keys do not slow down a walk, even
//! before they are compacted.

mod build;

use std::ops::{ControlFlow, Range};

use parking_lot::RwLock;

use super::fence_keys::{FenceKeys, common_prefix_len, separator};
use super::leaf::{LEAF_SLOTS, Leaf, LivenessChange};
use super::live_count::LiveCount;
use crate::base::ids::Revision;
use crate::mvcc::ReservedKeys;
use crate::mvcc::query::Order;

/// The maximum number of children of an inner node.
///
/// Leaves are stored inside the node, so with more children a split would move too much memory.
pub(super) const INNER_CHILDREN: usize = 32;

/// An inner node with at most this many children is merged with a neighbor, if both fit into one.
const SPARSE_CHILDREN: usize = INNER_CHILDREN / 4;

/// When a node's vector of leaves is full, its capacity grows by this many leaves.
///
/// Doubling the capacity would leave about a third of it unused.
const GROWTH_LEAVES: usize = INNER_CHILDREN / 8;

/// If a neighbor has at least this many free slots, a full leaf moves keys there and is not split.
///
/// This keeps the leaves fuller. With splits alone, almost ordered inserts leave them half empty.
const MIN_FREE_SLOTS: usize = LEAF_SLOTS / 8;

/// If a compaction reduces a leaf to this many keys or fewer, it is merged with a neighbor.
pub(super) const SPARSE_SLOTS: usize = LEAF_SLOTS / 2;

/// The maximum number of keys in a merged leaf. It leaves room for a few inserts before a split.
const MAX_MERGED_SLOTS: usize = LEAF_SLOTS * 7 / 8;

/// The maximum number of children in a merged inner node.
const MAX_MERGED_CHILDREN: usize = INNER_CHILDREN * 3 / 4;

/// The number of leaves that a walk reads before it releases the tree lock.
///
/// This limits how long the writer waits for the lock when it must split a leaf.
const LEAVES_PER_LOCK: usize = 8;

/// The lower bound of a node. The node's own keys are greater than or equal to it, and all keys of
/// earlier nodes are smaller.
pub(super) type FenceKey = Box<[u8]>;

/// The callbacks of a walk, which traverses the tree's leaves in a key range.
pub(in crate::mvcc) trait Visitor {
    /// Visits a leaf. `slots` are the slots inside the range of the walk.
    fn visit_leaf(&mut self, leaf: &Leaf, slots: Range<usize>) -> ControlFlow<()>;

    /// Visits a node that lies completely inside the range of the walk.
    ///
    /// Returns true if the visitor needs only the count. Otherwise the walk visits the leaves.
    fn visit_node(&mut self, _: &LiveCount) -> bool {
        false
    }
}

impl<F: FnMut(&Leaf, Range<usize>) -> ControlFlow<()>> Visitor for F {
    fn visit_leaf(&mut self, leaf: &Leaf, slots: Range<usize>) -> ControlFlow<()> {
        self(leaf, slots)
    }
}

/// The part of a walk that runs without releasing the tree lock.
pub(super) struct Walk<'a, V> {
    /// The first key of the range.
    start: &'a [u8],
    /// The first key after the range, or `None` if the range has no end.
    end: Option<&'a [u8]>,
    /// Whether the keys are visited in descending order.
    backward: bool,
    /// The revision to read. Nodes without live keys at this revision are skipped.
    at: Revision,
    /// The number of leaves to read before the tree lock is released.
    leaves_left: usize,
    visitor: &'a mut V,
}

impl<'a, V: Visitor> Walk<'a, V> {
    pub(super) fn new(
        start: &'a [u8],
        end: Option<&'a [u8]>,
        order: Order,
        at: Revision,
        visitor: &'a mut V,
    ) -> Self {
        let backward = order == Order::Descending;
        Self { start, end, backward, at, leaves_left: LEAVES_PER_LOCK, visitor }
    }
}

/// The reason why a walk stops.
pub(super) enum WalkStop {
    /// The visitor needs no more keys.
    Done,
    /// The tree lock must be released. The walk then continues at this fence key.
    Pause(FenceKey),
}

/// Returns the number of keys in the leaf that are smaller than `key`.
fn lower_bound(leaf: &Leaf, key: &[u8]) -> usize {
    leaf.find(key).unwrap_or_else(|index| index)
}

/// Updates two neighboring leaves after their boundary has moved. Returns their live key counts.
///
/// The fence keys (lower bounds) are `first` for `left`, `fence` for `right`, and `next` for the
/// leaf after `right`. `last_change` is the last revision that created or deleted a key in either
/// leaf.
fn set_fence(
    left: &mut Leaf,
    right: &mut Leaf,
    first: &[u8],
    fence: &[u8],
    next: Option<&[u8]>,
    last_change: u64,
) -> (LiveCount, LiveCount) {
    left.set_prefix_len(common_prefix_len(first, fence));
    right.set_prefix_len(next.map_or(0, |next| common_prefix_len(fence, next)));
    // `last_change` covers both leaves, and the exact value for each leaf is unknown. Use an upper
    // bound: the smaller of `last_change` and the leaf's newest revision.
    let count = |leaf: &Leaf| {
        LiveCount::new(leaf.count_live_now(), last_change.min(leaf.newest_revision().get()))
    };
    (count(left), count(right))
}

/// The inner nodes and the leaves. All leaves have the same depth.
pub(in crate::mvcc) struct KeyTree {
    /// A counter that increases whenever the tree's whole content is replaced. If it has changed
    /// while a walk was not holding the tree lock, the walk must start again.
    pub(in crate::mvcc) epoch: u64,
    root: InnerNode,
}

/// An inner node of the tree.
#[derive(Default)]
struct InnerNode {
    /// One fence key per child. The first key equals the fence key that the parent has for this
    /// node. At the left edge of the tree, the first key is empty, so that every key has a leaf.
    fences: FenceKeys,
    /// One count per child.
    counts: Vec<LiveCount>,
    children: Children,
}

enum Children {
    InnerNodes(Vec<InnerNode>),
    /// All leaves in one allocation. Separate allocations would keep memory pages in use, even when
    /// everything around them is freed.
    Leaves(Vec<RwLock<Leaf>>),
}

impl Default for Children {
    fn default() -> Self {
        Self::Leaves(Vec::new())
    }
}

impl Default for KeyTree {
    fn default() -> Self {
        let children = Children::Leaves(vec![RwLock::new(Leaf::new())]);
        let fences = FenceKeys::new([b"".as_slice()]);
        let counts = vec![LiveCount::default()];
        Self { epoch: 0, root: InnerNode { fences, counts, children } }
    }
}

impl KeyTree {
    /// Returns the leaf whose fence keys enclose `key`.
    pub(super) fn leaf_of(&self, key: &[u8]) -> &RwLock<Leaf> {
        let mut inner = &self.root;
        loop {
            let at = inner.fences.find(key);
            match &inner.children {
                Children::InnerNodes(nodes) => inner = &nodes[at],
                Children::Leaves(leaves) => return &leaves[at],
            }
        }
    }

    /// Calls `write` with the leaf of `key`.
    ///
    /// If `write` returns a change, adds it to the counts of the leaf and of all nodes above it.
    pub(super) fn update_leaf<T>(
        &self,
        key: &[u8],
        write: impl FnOnce(&RwLock<Leaf>) -> (T, Option<LivenessChange>),
    ) -> T {
        let (result, _) = self.root.update_leaf(key, write);
        result
    }

    /// Continues a walk until it ends or must release the tree lock.
    pub(super) fn visit<V: Visitor>(&self, walk: &mut Walk<'_, V>) -> ControlFlow<WalkStop> {
        self.root.visit(None, walk)
    }

    /// Splits the leaf of `key` to make room for that key.
    pub(in crate::mvcc) fn split(&mut self, key: &[u8]) {
        if let Some(right) = self.root.split(key, None) {
            let left = std::mem::take(&mut self.root);
            self.root = InnerNode::above(vec![left, right]);
        }
    }

    /// Merges the leaf of `key` with a neighbor, if both fit into one leaf with some room left.
    pub(super) fn merge_sparse(&mut self, key: &[u8]) {
        self.root.merge_sparse(key, None);
        while let Children::InnerNodes(nodes) = &mut self.root.children
            && nodes.len() == 1
            && let Some(only) = nodes.pop()
        {
            self.root = only;
        }
    }
}

impl InnerNode {
    /// Creates the parent of consecutive nodes.
    fn above(nodes: Vec<Self>) -> Self {
        let fences = FenceKeys::new(nodes.iter().map(Self::first_fence));
        let counts = nodes.iter().map(|node| LiveCount::sum(&node.counts)).collect();
        Self { fences, counts, children: Children::InnerNodes(nodes) }
    }

    fn first_fence(&self) -> &[u8] {
        &self.fences[0]
    }

    /// Returns the index of the last child that can have keys before `end`.
    ///
    /// `end` must be greater than this node's first fence key.
    fn child_before(&self, end: &[u8]) -> usize {
        let at = self.fences.find(end);
        at - usize::from(self.fences[at] >= *end)
    }

    fn update_leaf<T, W>(&self, key: &[u8], write: W) -> (T, Option<LivenessChange>)
    where
        W: FnOnce(&RwLock<Leaf>) -> (T, Option<LivenessChange>),
    {
        let at = self.fences.find(key);
        let (result, change) = match &self.children {
            Children::InnerNodes(nodes) => nodes[at].update_leaf(key, write),
            Children::Leaves(leaves) => write(&leaves[at]),
        };
        if let Some(change) = change {
            self.counts[at].apply(change);
        }
        (result, change)
    }

    /// Visits the children that overlap the range of the walk.
    ///
    /// `next` is the fence key of the node after this one.
    fn visit<V: Visitor>(
        &self,
        next: Option<&[u8]>,
        walk: &mut Walk<'_, V>,
    ) -> ControlFlow<WalkStop> {
        let first = self.fences.find(walk.start);
        let last = walk.end.map_or(self.fences.len() - 1, |end| self.child_before(end));
        for nth in first..=last {
            let at = if walk.backward { first + last - nth } else { nth };
            let next_fence = self.fences.get(at + 1).or(next);
            let fence = &self.fences[at];
            let count = &self.counts[at];
            // Skip a child without live keys, so that uncompacted tombstones do not slow readers.
            if count.live_at(walk.at, ReservedKeys::Included) == Some(0) {
                continue;
            }

            // Only the first and the last child can extend beyond the range of the walk.
            let starts_inside = at > first || walk.start <= fence;
            let ends_inside = match (walk.end, next_fence) {
                _ if at < last => true,
                (Some(end), Some(next_fence)) => next_fence <= end,
                (Some(_), None) => false,
                (None, _) => true,
            };
            if starts_inside && ends_inside && walk.visitor.visit_node(count) {
                continue;
            }

            match &self.children {
                Children::InnerNodes(nodes) => nodes[at].visit(next_fence, walk)?,
                Children::Leaves(leaves) => {
                    walk.visit_leaf(&leaves[at].read(), starts_inside, ends_inside)?;
                    walk.pause(fence, next_fence)?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Makes room in the full leaf at index `at`, if a neighbor in this node has enough free slots.
    ///
    /// `next` is the fence key of the node after this one. Returns whether it made room.
    fn balance(&mut self, at: usize, next: Option<&[u8]>) -> bool {
        let Children::Leaves(leaves) = &mut self.children else { return false };
        let mut has_room = |at: usize| {
            let leaf = leaves.get_mut(at).map(RwLock::get_mut);
            leaf.is_some_and(|leaf| leaf.len() <= LEAF_SLOTS - MIN_FREE_SLOTS)
        };
        let left_at = if at > 0 && has_room(at - 1) {
            at - 1
        } else if has_room(at + 1) {
            at
        } else {
            return false;
        };
        let right_at = left_at + 1;

        let (left, right) = leaves.split_at_mut(right_at);
        let left = left[left_at].get_mut();
        let right = right[0].get_mut();
        left.balance(right);

        let last_change = LiveCount::sum(&self.counts[left_at..=right_at]).load().last_change;
        let fence = FenceKey::from(separator(left.last_key(), right.slot(0).key()));
        let next = self.fences.get(right_at + 1).or(next);
        let (left_count, right_count) =
            set_fence(left, right, &self.fences[left_at], &fence, next, last_change);
        self.counts[left_at] = left_count;
        self.counts[right_at] = right_count;
        self.fences.replace(right_at, &fence);
        true
    }

    /// Splits the leaf of `key`. `next` is the fence key of the node after this one.
    ///
    /// A leaf is not split if a neighbor can take some of its keys. If this node becomes too large,
    /// it is split as well, and its right part is returned.
    fn split(&mut self, key: &[u8], next: Option<&[u8]>) -> Option<Self> {
        let at = self.fences.find(key);
        let right_at = at + 1;
        if self.balance(at, next) {
            return None;
        }

        let next = self.fences.get(right_at).or(next);
        let (fence, left_count, right_count) = match &mut self.children {
            Children::InnerNodes(nodes) => {
                let inner = &mut nodes[at];
                let right = inner.split(key, next)?;
                let left_count = LiveCount::sum(&inner.counts);
                let right_count = LiveCount::sum(&right.counts);
                let fence = FenceKey::from(right.first_fence());
                nodes.insert(right_at, right);
                (fence, left_count, right_count)
            }
            Children::Leaves(leaves) => {
                let left = leaves[at].get_mut();
                assert!(left.is_full(), "only a full leaf is split");
                let mut right = left.split(lower_bound(left, key));
                let last_change = self.counts[at].load().last_change;
                let last = left.last_key();
                let fence = FenceKey::from(separator(last, right.first_key().unwrap_or(key)));
                let (left_count, right_count) =
                    set_fence(left, &mut right, &self.fences[at], &fence, next, last_change);
                if leaves.len() == leaves.capacity() {
                    leaves.reserve_exact(GROWTH_LEAVES);
                }
                leaves.insert(right_at, RwLock::new(right));
                (fence, left_count, right_count)
            }
        };
        self.fences.insert(right_at, &fence);
        self.counts[at] = left_count;
        self.counts.insert(right_at, right_count);

        let len = self.fences.len();
        if len <= INNER_CHILDREN {
            return None;
        }
        // If the new child is the last one, split off only that child, so that keys inserted in
        // ascending order fill each node completely.
        Some(self.split_off(if right_at + 1 == len { right_at } else { len / 2 }))
    }

    fn split_off(&mut self, middle: usize) -> Self {
        let children = match &mut self.children {
            Children::InnerNodes(nodes) => Children::InnerNodes(nodes.split_off(middle)),
            Children::Leaves(leaves) => Children::Leaves(leaves.split_off(middle)),
        };
        self.shrink_to_fit();
        let fences = self.fences.split_off(middle);
        let counts = self.counts.split_off(middle);
        Self { fences, counts, children }
    }

    /// Frees the spare capacity for leaves. A node that has lost a leaf usually loses more.
    fn shrink_to_fit(&mut self) {
        if let Children::Leaves(leaves) = &mut self.children {
            leaves.shrink_to_fit();
        }
    }

    /// Merges sparse nodes with a sibling along the path to `key`, from the leaf upwards.
    ///
    /// `next` is the fence key of the node after this one.
    fn merge_sparse(&mut self, key: &[u8], next: Option<&[u8]>) {
        let at = self.fences.find(key);
        if let Children::InnerNodes(nodes) = &mut self.children {
            nodes[at].merge_sparse(key, self.fences.get(at + 1).or(next));
        }
        for left in at.saturating_sub(1)..=at {
            if self.should_merge(left) {
                self.merge_pair(left, next);
                return;
            }
        }
    }

    /// Returns whether the child at index `left` should be merged with the one after it.
    fn should_merge(&self, left: usize) -> bool {
        let (sparse, max_merged) = match self.children {
            Children::InnerNodes(_) => (SPARSE_CHILDREN, MAX_MERGED_CHILDREN),
            Children::Leaves(_) => (SPARSE_SLOTS, MAX_MERGED_SLOTS),
        };
        let Some(left_len) = self.child_len(left) else { return false };
        let Some(right_len) = self.child_len(left + 1) else { return false };
        let smaller = left_len.min(right_len);
        smaller == 0 || (smaller <= sparse && left_len + right_len <= max_merged)
    }

    /// Returns the size of child `at`: the number of keys for a leaf, or the number of children for
    /// an inner node.
    ///
    /// Returns `None` if there is no such child.
    fn child_len(&self, at: usize) -> Option<usize> {
        match &self.children {
            Children::InnerNodes(nodes) => nodes.get(at).map(|inner| inner.fences.len()),
            Children::Leaves(leaves) => leaves.get(at).map(|leaf| leaf.read().len()),
        }
    }

    /// Merges child `left + 1` into child `left`.
    fn merge_pair(&mut self, left: usize, next: Option<&[u8]>) {
        let right = left + 1;
        let next = self.fences.get(right + 1).or(next);
        match &mut self.children {
            Children::InnerNodes(nodes) => {
                let right = nodes.remove(right);
                nodes[left].append(right);
            }
            Children::Leaves(leaves) => {
                let mut right = leaves.remove(right).into_inner();
                let fence = &self.fences[left];
                let left = leaves[left].get_mut();
                // All keys of both leaves are between `fence` and `next`, so they start with the
                // common prefix of these two.
                left.set_prefix_len(next.map_or(0, |next| common_prefix_len(fence, next)));
                left.merge(&mut right);
            }
        }
        self.fences.remove(right);
        let count = self.counts.remove(right);
        self.counts[left] = LiveCount::sum([&self.counts[left], &count]);
        self.shrink_to_fit();
    }

    /// Appends the children of `right`, the next node.
    fn append(&mut self, right: Self) {
        match (&mut self.children, right.children) {
            (Children::InnerNodes(ours), Children::InnerNodes(theirs)) => ours.extend(theirs),
            (Children::Leaves(ours), Children::Leaves(theirs)) => ours.extend(theirs),
            _ => unreachable!("all leaves have the same depth"),
        }
        self.fences.append(&right.fences);
        self.counts.extend(right.counts);
    }
}

impl<V: Visitor> Walk<'_, V> {
    /// Visits the keys of a leaf that are inside the range of the walk.
    ///
    /// `starts_inside` and `ends_inside` tell whether the leaf starts and ends inside the range.
    fn visit_leaf(
        &mut self,
        leaf: &Leaf,
        starts_inside: bool,
        ends_inside: bool,
    ) -> ControlFlow<WalkStop> {
        let first = if starts_inside { 0 } else { lower_bound(leaf, self.start) };
        let last = match self.end {
            Some(end) if !ends_inside => lower_bound(leaf, end),
            _ => leaf.len(),
        };
        match self.visitor.visit_leaf(leaf, first..last) {
            ControlFlow::Continue(()) => ControlFlow::Continue(()),
            ControlFlow::Break(()) => ControlFlow::Break(WalkStop::Done),
        }
    }

    /// Counts a visited leaf, and pauses the walk if it is time to release the tree lock.
    ///
    /// `fence` and `next` are the visited leaf's lower and upper bounds.
    fn pause(&mut self, fence: &[u8], next: Option<&[u8]>) -> ControlFlow<WalkStop> {
        self.leaves_left = self.leaves_left.saturating_sub(1);
        let next_fence = if self.backward { Some(fence) } else { next };
        match next_fence {
            Some(next_fence) if self.leaves_left == 0 => {
                ControlFlow::Break(WalkStop::Pause(Box::from(next_fence)))
            }
            _ => ControlFlow::Continue(()),
        }
    }
}

#[cfg(test)]
impl KeyTree {
    /// Asserts the invariants of the tree. Returns the number of leaves.
    pub(in crate::mvcc) fn verify(&self) -> usize {
        assert!(self.root.first_fence().is_empty(), "every key has a leaf");
        let depth = self.root.depth();
        let single = matches!(&self.root.children, Children::InnerNodes(nodes) if nodes.len() < 2);
        assert!(!single, "the root has more than one child");
        self.root.verify(None, depth)
    }
}

#[cfg(test)]
impl InnerNode {
    fn depth(&self) -> usize {
        match &self.children {
            Children::InnerNodes(nodes) => nodes[0].depth() + 1,
            Children::Leaves(_) => 0,
        }
    }

    fn verify(&self, next: Option<&[u8]>, depth: usize) -> usize {
        let fences = &self.fences;
        fences.verify();
        assert!((1..=INNER_CHILDREN).contains(&fences.len()));
        assert_eq!(self.counts.len(), fences.len());
        let mut leaves = 0;
        let mut children = 0;
        for (at, fence) in fences.iter().enumerate() {
            let next = fences.get(at + 1).or(next);
            let count = self.counts[at].load();
            match &self.children {
                Children::InnerNodes(nodes) => {
                    children = nodes.len();
                    assert_eq!(nodes[at].first_fence(), fence);
                    let below = LiveCount::sum(&nodes[at].counts).load();
                    assert_eq!(count, below, "a count is the sum of its children");
                    leaves += nodes[at].verify(next, depth - 1);
                }
                Children::Leaves(all) => {
                    children = all.len();
                    assert_eq!(depth, 0, "all leaves have the same depth");
                    let leaf = all[at].read();
                    leaf.verify(fence, next);
                    assert_eq!(count.live, leaf.count_live_now());
                    assert!(
                        count.last_change >= leaf.last_change(),
                        "no key was created or deleted after `last_change`"
                    );
                    leaves += 1;
                }
            }
        }
        assert_eq!(children, fences.len());
        leaves
    }
}

#[cfg(test)]
mod tests;
