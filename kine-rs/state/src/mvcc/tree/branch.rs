//! A branch: children in key order, and the separators by which a key finds its child.

use super::{BRANCH_CHILDREN_MAX, Child, LEAF_BYTES_MAX, LEAF_ENTRIES_MAX, LeafValue, Node};

/// Children in key order. The separator before child `i` is greater than every key of child `i - 1`, and less than or equal to
/// every key of child `i`.
pub(super) struct Branch<R: LeafValue> {
    pub(super) children: Vec<Child<R>>,
    pub(super) separators: Vec<u8>,
    /// End of each separator in `separators`. There is one separator fewer than there are children.
    pub(super) ends: Vec<u32>,
}

impl<R: LeafValue> Clone for Branch<R> {
    fn clone(&self) -> Self {
        Branch {
            children: self.children.clone(),
            separators: self.separators.clone(),
            ends: self.ends.clone(),
        }
    }
}

impl<R: LeafValue> Branch<R> {
    pub(super) fn pair(left: Child<R>, separator: &[u8], right: Child<R>) -> Self {
        Branch {
            children: vec![left, right],
            separators: separator.to_vec(),
            ends: vec![separator.len() as u32],
        }
    }

    pub(super) fn separator(&self, at: usize) -> &[u8] {
        let start = if at == 0 { 0 } else { self.ends[at - 1] as usize };
        &self.separators[start..self.ends[at] as usize]
    }

    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.ends.len());
        while low < high {
            let middle = (low + high) / 2;
            if self.separator(middle) <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Inserts `child` at `at > 0` with the separator that stands before it.
    pub(super) fn insert_child(&mut self, at: usize, separator: &[u8], child: Child<R>) {
        let start = if at == 1 { 0 } else { self.ends[at - 2] as usize };
        self.separators.splice(start..start, separator.iter().copied());
        self.ends.insert(at - 1, start as u32);
        for end in &mut self.ends[at - 1..] {
            *end += separator.len() as u32;
        }
        self.children.insert(at, child);
    }

    /// Removes the separator between children `at` and `at + 1`.
    fn remove_separator(&mut self, at: usize) {
        let length = self.separator(at).len();
        let start = self.ends[at] as usize - length;
        self.separators.drain(start..start + length);
        self.ends.remove(at);
        for end in &mut self.ends[at..] {
            *end -= length as u32;
        }
    }

    pub(super) fn split_if_full(&mut self) -> Option<(Vec<u8>, Branch<R>)> {
        if !BRANCH_CHILDREN_MAX.is_exceeded(self.children.len()) {
            return None;
        }
        let middle = self.children.len() / 2;
        let separator = self.separator(middle - 1).to_vec();
        let base = self.ends[middle - 1];
        let right = Branch {
            children: self.children.split_off(middle),
            separators: self.separators[base as usize..].to_vec(),
            ends: self.ends[middle..].iter().map(|end| end - base).collect(),
        };
        self.ends.truncate(middle - 1);
        self.separators.truncate(base as usize - separator.len());
        Some((separator, right))
    }

    /// Rebalances after removals from any number of children. Empty children are removed first, because a branch without
    /// children can't be merged.
    pub(super) fn rebalance_all(&mut self) {
        for at in (0..self.children.len()).rev() {
            if self.children[at].count == 0 {
                self.remove_child(at);
            }
        }
        for at in (0..self.children.len()).rev() {
            self.rebalance(at);
        }
    }

    fn remove_child(&mut self, at: usize) {
        self.children.remove(at);
        if !self.ends.is_empty() {
            self.remove_separator(at.saturating_sub(1));
        }
    }

    /// Drops child `at` if it is empty, or merges it with a neighbour if it is small. No other child may be empty.
    pub(super) fn rebalance(&mut self, at: usize) {
        if self.children[at].count == 0 {
            return self.remove_child(at);
        }
        if !self.children[at].node.is_small() || self.children.len() < 2 {
            return;
        }
        let left = if at + 1 < self.children.len() { at } else { at - 1 };
        let merged = match (&*self.children[left].node, &*self.children[left + 1].node) {
            (Node::Leaf(a), Node::Leaf(b))
                if a.len() + b.len() <= LEAF_ENTRIES_MAX.get()
                    && a.bytes.len() + b.bytes.len() <= LEAF_BYTES_MAX.get() =>
            {
                Node::Leaf(a.concat(b))
            }
            (Node::Branch(a), Node::Branch(b))
                if a.children.len() + b.children.len() <= BRANCH_CHILDREN_MAX.get() =>
            {
                let mut merged = a.clone();
                merged.separators.extend_from_slice(self.separator(left));
                merged.ends.push(merged.separators.len() as u32);
                let base = merged.separators.len() as u32;
                merged.separators.extend_from_slice(&b.separators);
                merged.ends.extend(b.ends.iter().map(|end| end + base));
                merged.children.extend(b.children.iter().cloned());
                Node::Branch(merged)
            }
            _ => return,
        };
        self.children[left] = Child::of(merged);
        self.remove_child(left + 1);
    }
}
