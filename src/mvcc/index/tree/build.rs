//! Building a tree from all of its keys at once, without a search and a split for each key.

use std::iter::Peekable;

use parking_lot::RwLock;

use super::super::leaf::RestoredKey;
use super::{
    Children, FenceKey, FenceKeys, INNER_CHILDREN, InnerNode, KeyTree, LEAF_SLOTS, Leaf, LiveCount,
    common_prefix_len, separator,
};

/// The number of keys in a new leaf. It leaves room for a few inserts before a split.
const BUILT_KEYS: usize = LEAF_SLOTS * 7 / 8;

/// The number of children of a new inner node.
const BUILT_CHILDREN: usize = INNER_CHILDREN * 7 / 8;

impl KeyTree {
    /// Builds a tree from keys in ascending order.
    pub(in crate::mvcc) fn from_sorted(keys: impl Iterator<Item = RestoredKey>) -> Self {
        let mut keys = keys.fuse().peekable();
        let mut nodes = Vec::new();
        let mut fence = FenceKey::default();
        while keys.peek().is_some() {
            let (node, next_fence) = InnerNode::from_sorted(fence, &mut keys);
            nodes.push(node);
            fence = next_fence;
        }
        while nodes.len() > 1 {
            let mut children = nodes.into_iter().peekable();
            nodes = Vec::new();
            while children.peek().is_some() {
                nodes.push(InnerNode::above(children.by_ref().take(BUILT_CHILDREN).collect()));
            }
        }
        nodes.pop().map_or_else(Self::default, |root| Self { epoch: 0, root })
    }
}

impl InnerNode {
    /// Fills the leaves of one node. Returns the node, and the fence key of the node after it.
    fn from_sorted<I>(fence: FenceKey, keys: &mut Peekable<I>) -> (Self, FenceKey)
    where
        I: Iterator<Item = RestoredKey>,
    {
        let mut fences = Vec::new();
        let mut next_fence = fence;
        let mut counts = Vec::new();
        let mut leaves = Vec::with_capacity(BUILT_CHILDREN);
        while leaves.len() < BUILT_CHILDREN && keys.peek().is_some() {
            let own: Vec<RestoredKey> = keys.by_ref().take(BUILT_KEYS).collect();
            let last = own[own.len() - 1].newest().key();
            let next = keys.peek().map(|next| FenceKey::from(separator(last, next.newest().key())));
            let fence = std::mem::replace(&mut next_fence, next.unwrap_or_default());
            // The last leaf has no upper fence key, and `next_fence` is then empty.
            let leaf = Leaf::from_keys(common_prefix_len(&fence, &next_fence), own);
            counts.push(LiveCount::new(leaf.count_live_now(), leaf.last_change()));
            leaves.push(RwLock::new(leaf));
            fences.push(fence);
        }
        leaves.shrink_to_fit();
        let fences = FenceKeys::new(fences.iter().map(|fence| &**fence));
        (Self { fences, counts, children: Children::Leaves(leaves) }, next_fence)
    }
}
