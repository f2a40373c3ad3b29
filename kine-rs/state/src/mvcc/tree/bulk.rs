//! Changes of many keys at once. Each node on the keys' paths is rebuilt and summarized once, instead of once for each key.

use super::build::{Level, level_above};
use super::{BRANCH_CHILDREN_MAX, Branch, Builder, Child, LeafValue, Node, Tree};
use crate::invariant::enforce;
use std::sync::Arc;

impl<R: LeafValue> Tree<R> {
    /// Removes `keys`, which must be in strictly ascending order. Returns the record that each key had.
    pub fn remove_all(&mut self, keys: &[impl AsRef<[u8]>]) -> Vec<Option<R>> {
        let mut removed = Vec::with_capacity(keys.len());
        if !keys.is_empty() {
            self.root.remove_all(keys, &mut removed);
            self.collapse_root();
        }
        removed
    }

    /// Inserts or replaces `entries`, whose keys must be in strictly ascending order.
    pub fn insert_all(&mut self, entries: &[(impl AsRef<[u8]>, R)]) {
        if !entries.is_empty() {
            *self = Tree::of_level(self.root.with_all(entries));
        }
    }
}

impl<R: LeafValue> Branch<R> {
    /// Counts the leading items that belong to child `at`. No item may belong to an earlier child.
    fn share<T>(&self, at: usize, items: &[T], key: impl Fn(&T) -> &[u8]) -> usize {
        match at < self.ends.len() {
            true => items.partition_point(|item| key(item) < self.separator(at)),
            false => items.len(),
        }
    }
}

impl<R: LeafValue> Child<R> {
    fn remove_all(&mut self, mut keys: &[impl AsRef<[u8]>], removed: &mut Vec<Option<R>>) {
        if let Node::Leaf(leaf) = &*self.node {
            let mut is_kept = vec![true; leaf.len()];
            let mut next = 0;
            for key in keys {
                // The key is usually in the entry after the last removed entry. Checking that entry first saves a search.
                let is_next = next < leaf.len()
                    && key.as_ref().strip_prefix(&leaf.prefix[..]) == Some(leaf.entry(next).0);
                let at = if is_next { Some(next) } else { leaf.search(key.as_ref()).ok() };
                removed.push(at.map(|at| {
                    (is_kept[at], next) = (false, at + 1);
                    leaf.record(at)
                }));
            }
            *self = Child::of(Node::Leaf(leaf.rebuild((0..leaf.len()).filter(|&at| is_kept[at]))));
            return;
        }
        let Node::Branch(branch) = Arc::make_mut(&mut self.node) else { unreachable!("it is no leaf") };
        while let Some(first) = keys.first() {
            let at = branch.child_of(first.as_ref());
            let (own, later) = keys.split_at(branch.share(at, keys, AsRef::as_ref));
            branch.children[at].remove_all(own, removed);
            keys = later;
        }
        branch.rebalance_all();
        self.measure();
        enforce(self.check());
    }

    /// Returns the nodes that replace this node when `entries` are inserted into it.
    fn with_all(&self, mut entries: &[(impl AsRef<[u8]>, R)]) -> Level<R> {
        let branch = match &*self.node {
            Node::Branch(branch) => branch,
            Node::Leaf(leaf) => {
                let (mut merged, mut new) = (Builder::default(), entries.iter().peekable());
                for at in 0..leaf.len() {
                    let (key, mut is_replaced) = (leaf.key(at), false);
                    while let Some((next, record)) = new.next_if(|(next, _)| next.as_ref() <= &key[..]) {
                        merged.push(next.as_ref(), record);
                        is_replaced = next.as_ref() == key;
                    }
                    if !is_replaced {
                        merged.push(&key, &leaf.record(at));
                    }
                }
                new.for_each(|(key, record)| merged.push(key.as_ref(), record));
                return merged.into_leaves();
            }
        };
        let mut children = Level::new();
        for (at, child) in branch.children.iter().enumerate() {
            let (own, later) = entries.split_at(branch.share(at, entries, |(key, _)| key.as_ref()));
            let first = children.len();
            match own.is_empty() {
                true => children.push((Vec::new(), child.clone())),
                false => children.extend(child.with_all(own)),
            }
            children[first].0 = at.checked_sub(1).map_or_else(Vec::new, |at| branch.separator(at).to_vec());
            entries = later;
        }
        let branches = children.len().div_ceil(BRANCH_CHILDREN_MAX.get());
        let width = children.len().div_ceil(branches);
        level_above(children, width)
    }
}
