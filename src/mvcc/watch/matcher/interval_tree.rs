//! An interval tree, which finds all intervals that contain a key.
//!
//! ```text
//!               ["d", "f")  ..z                 an interval, followed by the largest end
//!              /                  \             in the subtree of its node
//!   ["a", "c")  ..z          ["k", "p")  ..p
//!              \
//!         ["b", "z")  ..z
//! ```
//!
//! The nodes are ordered by (start, end). A search for a key skips all intervals that start after
//! the key, and all subtrees whose largest end is not after the key. It descends once to the last
//! interval that starts at or before the key, and enters other subtrees only if they contain a
//! match. Its cost grows with the depth of the tree and the number of matches.
//!
//! The tree is an AVL tree. A B-tree would be denser, but there are few intervals compared to
//! single keys, and the standard library's B-tree cannot store the largest end of a subtree. A
//! treap would need less code, but a client that can guess its priorities and choose the ranges can
//! turn it into a linked list.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::{iter, mem};

use bytes::Bytes;

use crate::mvcc::KeyRange;

/// The end of an interval. The order of the variants matters: `Unbounded` is after every key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum IntervalEnd<B> {
    /// The first key after the interval.
    Excluded(B),
    Unbounded,
}

impl<B: AsRef<[u8]>> IntervalEnd<B> {
    fn as_deref(&self) -> IntervalEnd<&[u8]> {
        match self {
            Self::Excluded(end) => IntervalEnd::Excluded(end.as_ref()),
            Self::Unbounded => IntervalEnd::Unbounded,
        }
    }

    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Excluded(end) => end.as_ref() > key,
            Self::Unbounded => true,
        }
    }
}

/// The start and the end of an interval, by which the nodes are ordered.
type IntervalSortKey<'a> = (&'a [u8], IntervalEnd<&'a [u8]>);

fn sort_key(range: &KeyRange) -> IntervalSortKey<'_> {
    (range.start(), range.end().map_or(IntervalEnd::Unbounded, IntervalEnd::Excluded))
}

/// A map from intervals, bounded or not, to values. Ranges of a single key are stored elsewhere.
pub(super) struct IntervalTree<T> {
    root: Subtree<T>,
    /// The number of intervals.
    len: usize,
}

impl<T> Default for IntervalTree<T> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<T> IntervalTree<T> {
    /// Returns the value of exactly this range, or inserts one that `make` creates.
    pub(super) fn entry(&mut self, range: &KeyRange, make: impl FnOnce() -> T) -> &T {
        match self.root {
            Some(ref mut root) => {
                let is_new = root.insert(range, make);
                self.len += usize::from(is_new);
                // A rotation may have moved the node, so search for it after the insertion.
                &root.nearest(&sort_key(range)).value
            }
            None => {
                let root = self.root.insert(IntervalNode::leaf(range, make));
                self.len += 1;
                &root.value
            }
        }
    }

    /// Removes the entry of exactly this range and returns its value.
    pub(super) fn remove(&mut self, range: &KeyRange) -> Option<T> {
        let value = remove(&mut self.root, &sort_key(range))?;
        self.len -= 1;
        Some(value)
    }

    /// Returns the value of exactly this range.
    #[cfg(test)]
    pub(super) fn get(&self, range: &KeyRange) -> Option<&T> {
        let sort_key = sort_key(range);
        let node = self.root.as_ref()?.nearest(&sort_key);
        node.side_of(&sort_key).is_none().then_some(&node.value)
    }

    /// Calls `visit` with the value of every interval that contains the key, in node order.
    pub(super) fn for_each_match<'a>(&'a self, key: &[u8], visit: &mut impl FnMut(&'a T)) {
        visit_candidates(self.root.as_deref(), key, &mut |node| {
            if node.contains(key) {
                visit(&node.value);
            }
        });
    }

    /// Returns every value, in node order.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        let mut next = self.root.as_deref();
        let mut ancestors = Vec::new();
        iter::from_fn(move || {
            while let Some(node) = next {
                ancestors.push(node);
                next = node.left.as_deref();
            }
            let node = ancestors.pop()?;
            next = node.right.as_deref();
            Some(&node.value)
        })
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.len
    }
}

type Subtree<T> = Option<Box<IntervalNode<T>>>;

/// A node of the tree.
///
/// Functions that descend the tree may be recursive: the heights of a node's children differ by at
/// most one, so a tree of `n` nodes has fewer than `1.45 * log2(n + 2)` levels. A tree of a hundred
/// levels does not fit into memory.
struct IntervalNode<T> {
    start: Bytes,
    end: IntervalEnd<Bytes>,
    value: T,
    /// All nodes in this subtree are before this node.
    left: Subtree<T>,
    /// All nodes in this subtree are after this node.
    right: Subtree<T>,
    /// The largest `end` of this node and all of its descendants.
    max_end: IntervalEnd<Bytes>,
    /// The height of the taller child plus one.
    height: u8,
}

#[derive(Clone, Copy)]
enum ChildSide {
    Left,
    Right,
}

impl ChildSide {
    fn other(self) -> Self {
        match self {
            Self::Left => Self::Right,
            Self::Right => Self::Left,
        }
    }
}

impl<T> IntervalNode<T> {
    /// Creates a node without children. It shares the range's bytes.
    fn leaf(range: &KeyRange, make: impl FnOnce() -> T) -> Box<Self> {
        let (start, end) = range.to_wire();
        let end =
            if range.end().is_some() { IntervalEnd::Excluded(end) } else { IntervalEnd::Unbounded };
        let max_end = end.clone();
        let value = make();
        Box::new(Self { start, end, value, left: None, right: None, max_end, height: 1 })
    }

    /// Inserts a node for `range` unless the subtree has one. Returns whether a node was inserted.
    fn insert(self: &mut Box<Self>, range: &KeyRange, make: impl FnOnce() -> T) -> bool {
        let Some(side) = self.side_of(&sort_key(range)) else { return false };
        let is_new = match self.child_mut(side) {
            Some(child) => child.insert(range, make),
            vacant => {
                *vacant = Some(Self::leaf(range, make));
                true
            }
        };
        if is_new {
            self.balance();
        }
        is_new
    }

    /// Restores the balance, `height` and `max_end` after a node was added or removed below.
    fn balance(self: &mut Box<Self>) {
        let left = height(self.child(ChildSide::Left));
        let right = height(self.child(ChildSide::Right));
        let higher_side = match left.cmp(&right) {
            Greater => ChildSide::Left,
            Less | Equal => ChildSide::Right,
        };
        if left.abs_diff(right) < 2 {
            self.update();
            return;
        }
        if let Some(child) = self.child_mut(higher_side)
            && height(child.child(higher_side.other())) > height(child.child(higher_side))
        {
            // The inner grandchild is taller, so a single rotation would not balance the node.
            child.rotate(higher_side.other());
        }
        self.rotate(higher_side);
    }

    /// Rotates the subtree, so that the child on `side` becomes the parent of this node.
    fn rotate(self: &mut Box<Self>, side: ChildSide) {
        let mut node = self.child_mut(side).take().expect("the taller side has a child");
        mem::swap(self, &mut node);
        *node.child_mut(side) = self.child_mut(side.other()).take();
        node.update();
        *self.child_mut(side.other()) = Some(node);
        self.update();
    }

    /// Computes `height` and `max_end` from the children, whose own values must be correct.
    fn update(&mut self) {
        let left = self.left.as_deref();
        let right = self.right.as_deref();
        self.height = height(left).max(height(right)) + 1;
        let below = [left, right].into_iter().flatten().map(|node| &node.max_end);
        self.max_end = below.fold(&self.end, Ord::max).clone();
    }

    fn child_mut(&mut self, side: ChildSide) -> &mut Subtree<T> {
        match side {
            ChildSide::Left => &mut self.left,
            ChildSide::Right => &mut self.right,
        }
    }

    fn child(&self, side: ChildSide) -> Option<&Self> {
        match side {
            ChildSide::Left => self.left.as_deref(),
            ChildSide::Right => self.right.as_deref(),
        }
    }

    /// Returns the side on which to search for the sort key, or `None` if this node has that key.
    fn side_of(&self, sort_key: &IntervalSortKey<'_>) -> Option<ChildSide> {
        match sort_key.cmp(&(&self.start, self.end.as_deref())) {
            Less => Some(ChildSide::Left),
            Equal => None,
            Greater => Some(ChildSide::Right),
        }
    }

    /// Returns the node with this sort key, or else the node that would become its parent.
    fn nearest(&self, sort_key: &IntervalSortKey<'_>) -> &Self {
        let mut node = self;
        while let Some(side) = node.side_of(sort_key)
            && let Some(child) = node.child(side)
        {
            node = child;
        }
        node
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.end.is_after(key)
    }
}

fn height<T>(node: Option<&IntervalNode<T>>) -> u8 {
    node.map_or(0, |node| node.height)
}

/// Visits all intervals that contain the key, and a few others that the search cannot skip.
fn visit_candidates<'a, T>(
    mut next: Option<&'a IntervalNode<T>>,
    key: &[u8],
    visit: &mut impl FnMut(&'a IntervalNode<T>),
) {
    while let Some(node) = next
        && node.max_end.is_after(key)
    {
        visit_candidates(node.left.as_deref(), key, visit);
        visit(node);
        if node.start > key {
            break;
        }
        next = node.right.as_deref();
    }
}

fn remove<T>(subtree: &mut Subtree<T>, sort_key: &IntervalSortKey<'_>) -> Option<T> {
    let node = subtree.as_mut()?;
    let Some(side) = node.side_of(sort_key) else {
        let mut node = subtree.take()?;
        *subtree = join(node.left.take(), node.right.take());
        return Some(node.value);
    };
    let value = remove(node.child_mut(side), sort_key)?;
    node.balance();
    Some(value)
}

/// Joins the two subtrees of a removed node.
fn join<T>(left: Subtree<T>, mut right: Subtree<T>) -> Subtree<T> {
    let Some(mut first) = take_first(&mut right) else { return left };
    first.left = left;
    first.right = right;
    first.balance();
    Some(first)
}

fn take_first<T>(subtree: &mut Subtree<T>) -> Subtree<T> {
    let node = subtree.as_mut()?;
    if node.left.is_some() {
        let first = take_first(&mut node.left);
        node.balance();
        return first;
    }
    let mut first = subtree.take()?;
    *subtree = first.right.take();
    Some(first)
}

#[cfg(test)]
impl<T> IntervalTree<T> {
    /// The size of a node, without the bytes of its start and end.
    pub(super) const NODE_BYTES: usize = size_of::<IntervalNode<T>>();

    /// Asserts the invariants of the nodes. Returns the number of levels.
    pub(super) fn verify(&self) -> usize {
        let mut sort_keys = Vec::new();
        let levels = self.root.as_ref().map_or(0, |root| root.verify(&mut sort_keys));
        assert!(sort_keys.is_sorted_by(|a, b| a < b), "the nodes must be ordered and unique");
        assert_eq!(sort_keys.len(), self.len);
        levels
    }

    /// Returns the start and the end of the interval at the root.
    pub(super) fn root(&self) -> Option<(&[u8], Option<&[u8]>)> {
        let root = self.root.as_ref()?;
        let end = match root.end.as_deref() {
            IntervalEnd::Excluded(end) => Some(end),
            IntervalEnd::Unbounded => None,
        };
        Some((&root.start, end))
    }

    /// Returns how many nodes a search for the key visits.
    pub(super) fn count_visited(&self, key: &[u8]) -> usize {
        let mut visited = 0;
        visit_candidates(self.root.as_deref(), key, &mut |_| visited += 1);
        visited
    }
}

#[cfg(test)]
impl<T> IntervalNode<T> {
    fn verify<'a>(&'a self, sort_keys: &mut Vec<IntervalSortKey<'a>>) -> usize {
        let left = self.left.as_ref().map_or(0, |node| node.verify(sort_keys));
        sort_keys.push((&self.start, self.end.as_deref()));
        let right = self.right.as_ref().map_or(0, |node| node.verify(sort_keys));
        assert!(left.abs_diff(right) < 2, "unbalanced: {left} and {right} levels");
        let levels = left.max(right) + 1;
        assert_eq!(usize::from(self.height), levels);
        let below = [&self.left, &self.right].into_iter().flatten().map(|node| &node.max_end);
        assert!(below.chain([&self.end]).max() == Some(&self.max_end), "wrong largest end");
        levels
    }
}
