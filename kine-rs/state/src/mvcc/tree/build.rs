//! Building a tree from sorted entries, or leaves, in one pass.

use super::leaf::{Leaf, common};
use super::{BRANCH_CHILDREN_MAX, Branch, Child, LEAF_BYTES_MAX, LEAF_ENTRIES_MAX, LeafValue, Node, Tree};
use crate::invariant::{enforce, ensure};

/// Nodes of one level in key order, each with the separator before it. The separator of the first node is not used.
pub(super) type Level<R> = Vec<(Vec<u8>, Child<R>)>;

/// Builds the packed leaves left to right, then the levels above them.
pub struct Builder<R: LeafValue> {
    /// Finished leaves, each with the separator before it.
    leaves: Level<R>,
    /// Keys and records of the leaf being filled, one after the other. `ends` has the end of each key and of each record.
    bytes: Vec<u8>,
    ends: Vec<(usize, usize)>,
    /// The last key of the last finished leaf.
    last: Vec<u8>,
}

impl<R: LeafValue> Default for Builder<R> {
    fn default() -> Self {
        Builder { leaves: Vec::new(), bytes: Vec::new(), ends: Vec::new(), last: Vec::new() }
    }
}

impl<R: LeafValue> Builder<R> {
    pub(super) fn push(&mut self, key: &[u8], record: &R) {
        // Leave an eighth of each leaf free. Otherwise the first insert into any leaf after a restart would split that leaf.
        if self.ends.len() == LEAF_ENTRIES_MAX.get() * 7 / 8
            || self.bytes.len() > LEAF_BYTES_MAX.get() * 7 / 8
        {
            self.close_leaf();
        }
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        record.encode(&mut self.bytes);
        self.ends.push((key_end, self.bytes.len()));
    }

    fn close_leaf(&mut self) {
        let Some(last_at) = self.ends.len().checked_sub(1) else { return };
        let entry = |at: usize| {
            let start = if at == 0 { 0 } else { self.ends[at - 1].1 };
            let (key_end, end) = self.ends[at];
            (&self.bytes[start..key_end], &self.bytes[key_end..end])
        };
        let (first, last) = (entry(0).0, entry(last_at).0);
        let shared = common(first, last);
        let mut leaf = Leaf { prefix: first[..shared].to_vec(), ..Leaf::default() };
        leaf.bytes.reserve_exact(self.bytes.len());
        leaf.starts.reserve_exact(self.ends.len());
        for at in 0..=last_at {
            let (key, record) = entry(at);
            leaf.push(&key[shared..], record);
        }
        leaf.bytes.shrink_to_fit();
        let (first, last) = (first.to_vec(), last.to_vec());
        let in_order = self.leaf(&first, last, Child::of(Node::Leaf(leaf)));
        enforce(ensure(in_order, "the leaves of the index must be in ascending order"));
        self.bytes.clear();
        self.ends.clear();
    }

    /// Appends a finished leaf whose keys range from `first` to `last`. Returns false if these keys do not sort after all earlier keys.
    pub(super) fn leaf(&mut self, first: &[u8], last: Vec<u8>, child: Child<R>) -> bool {
        let separator = if self.leaves.is_empty() {
            Vec::new()
        } else if *self.last < *first {
            first[..common(&self.last, first) + 1].to_vec()
        } else {
            return false;
        };
        self.leaves.push((separator, child));
        self.last = last;
        true
    }

    pub(super) fn into_leaves(mut self) -> Level<R> {
        self.close_leaf();
        self.leaves
    }

    pub fn finish(self) -> Tree<R> {
        Tree::of_level(self.into_leaves())
    }
}

impl<R: LeafValue> Tree<R> {
    /// Builds the levels above these nodes.
    pub(super) fn of_level(mut level: Level<R>) -> Self {
        while level.len() > 1 {
            level = level_above(level, BRANCH_CHILDREN_MAX.get() * 7 / 8);
        }
        Tree { root: level.pop().map_or_else(Child::empty, |(_, root)| root) }
    }
}

/// Puts nodes into branches of `width` children; the last may have fewer.
pub(super) fn level_above<R: LeafValue>(level: Level<R>, width: usize) -> Level<R> {
    let (mut above, mut nodes) = (Level::new(), level.into_iter());
    while let Some((separator, first)) = nodes.next() {
        let mut branch = Branch { children: vec![first], separators: Vec::new(), ends: Vec::new() };
        for (separator, child) in nodes.by_ref().take(width - 1) {
            branch.insert_child(branch.children.len(), &separator, child);
        }
        above.push((separator, Child::of(Node::Branch(branch))));
    }
    above
}
