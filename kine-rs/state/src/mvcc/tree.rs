//! An ordered map from byte keys to small records: a persistent B+tree with packed leaves and counts per subtree.
//!
//! Invariants: keys are unique and in byte order; every child carries the exact number of entries below it and a
//! summary that covers them (possibly a little too wide after removals elsewhere, never too narrow). `Clone` is O(1) and
//! the clone is frozen: the writer copies the path it changes (`Arc::make_mut`), readers keep what they hold. A node is checked
//! whenever its shape has changed, before any reader can see it (see `check`).
//!
//! A leaf is one run of bytes: the prefix all its keys share is stored once, then each entry as `varint(suffix length),
//! suffix, record`. A million Kubernetes keys fit in about 40 MB that way, and copying a leaf is two `memcpy`s.
//!
//! Called by `mvcc`; knows nothing of revisions or leases, and does no I/O.

mod branch;
mod build;
mod bulk;
mod check;
mod cursor;
mod leaf;
mod packed;

pub use build::Builder;
pub use cursor::Cursor;
pub use packed::{Malformed, PackedLeaf};

use crate::invariant::{enforce, enforce_in_tests};
use crate::threshold::Threshold;
use branch::Branch;
use bytes::Bytes;
use leaf::Leaf;
use std::fmt;
use std::sync::Arc;

/// Most entries of a leaf before it splits.
const LEAF_ENTRIES_MAX: Threshold = Threshold::new(64, 8);
/// A leaf of more bytes than this splits as soon as it has two entries (keys may be as long as a request).
const LEAF_BYTES_MAX: Threshold = Threshold::new(16 << 10, 512);
/// Most children of a branch before it splits. This is lower than the limit for a leaf, because copying a branch touches every
/// child.
const BRANCH_CHILDREN_MAX: Threshold = Threshold::new(24, 8);

/// An entry of a leaf, in packed form.
pub trait LeafValue: Clone {
    type Summary: Summary;
    /// Number of varints that `encode` writes.
    const VARINTS: usize;
    fn encode(&self, out: &mut Vec<u8>);
    /// Reads what `encode` wrote; `bytes` ends with the record.
    fn decode(bytes: &[u8]) -> Self;
    fn summary(&self) -> Self::Summary;
}

/// Summary of a subtree's records. A scan uses it to skip subtrees.
pub trait Summary: Copy + Default + PartialEq {
    fn merge(self, other: Self) -> Self;
}

impl Summary for () {
    fn merge(self, (): Self) {}
}

impl LeafValue for () {
    type Summary = ();
    const VARINTS: usize = 0;
    fn encode(&self, _: &mut Vec<u8>) {}
    fn decode(_: &[u8]) {}
    fn summary(&self) {}
}

pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub fn take_varint(bytes: &mut &[u8]) -> u64 {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[0];
        *bytes = &bytes[1..];
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return value;
        }
        shift += 7;
    }
}

/// A half-open range of keys; `end: None` is open ended.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    pub start: &'a [u8],
    pub end: Option<&'a [u8]>,
}

impl Span<'_> {
    pub const ALL: Span<'static> = Span { start: &[], end: None };

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start && self.end.is_none_or(|end| key < end)
    }

    fn is_empty(&self) -> bool {
        self.end.is_some_and(|end| end <= self.start)
    }
}

pub struct Tree<R: LeafValue> {
    root: Child<R>,
}

impl<R: LeafValue> Clone for Tree<R> {
    fn clone(&self) -> Self {
        Tree { root: self.root.clone() }
    }
}

impl<R: LeafValue + fmt::Debug> fmt::Debug for Tree<R> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = out.debug_map();
        let mut cursor = self.iter(Span::ALL);
        while let Some(record) = cursor.next() {
            map.entry(&Bytes::copy_from_slice(cursor.key()), &record);
        }
        map.finish()
    }
}

impl<R: LeafValue> Default for Tree<R> {
    fn default() -> Self {
        Tree {
            root: Child {
                node: Arc::new(Node::Leaf(Leaf::default())),
                count: 0,
                summary: R::Summary::default(),
            },
        }
    }
}

impl<R: LeafValue> Tree<R> {
    /// Builds a tree from entries in strictly ascending key order, in one pass.
    pub fn from_sorted<K: AsRef<[u8]>>(entries: impl Iterator<Item = (K, R)>) -> Self {
        let mut builder = Builder::default();
        for (key, record) in entries {
            builder.push(key.as_ref(), &record);
        }
        builder.finish()
    }

    pub fn len(&self) -> u64 {
        self.root.count
    }

    pub fn is_empty(&self) -> bool {
        self.root.count == 0
    }

    pub fn get(&self, key: &[u8]) -> Option<R> {
        let mut node = &*self.root.node;
        loop {
            match node {
                Node::Branch(branch) => node = &branch.children[branch.child_of(key)].node,
                Node::Leaf(leaf) => return leaf.search(key).ok().map(|at| leaf.record(at)),
            }
        }
    }

    /// Inserts or replaces the record of `key`, and returns the previous record.
    pub fn insert(&mut self, key: &[u8], record: &R) -> Option<R> {
        let (old, split) = self.root.insert(key, record);
        if let Some((separator, right)) = split {
            let left = std::mem::replace(&mut self.root, Child::empty());
            self.root = Child::of(Node::Branch(Branch::pair(left, &separator, right)));
        }
        old
    }

    pub fn remove(&mut self, key: &[u8]) -> Option<R> {
        self.get(key)?;
        let old = self.root.remove(key);
        self.collapse_root();
        old
    }

    /// Removes the entries for which `unwanted` is true, starting at key `from`. Searches only subtrees that `may_contain` allows.
    /// After `visits_max` entries, it stops at the end of the leaf. Returns the key to continue from, or `None` at the end.
    pub fn extract(
        &mut self,
        from: &[u8],
        visits_max: usize,
        may_contain: &dyn Fn(&R::Summary) -> bool,
        unwanted: &dyn Fn(&R) -> bool,
    ) -> Option<Vec<u8>> {
        if !may_contain(&self.root.summary) {
            return None;
        }
        let mut extraction = Extraction { visits_left: visits_max, may_contain, unwanted };
        let next = self.root.extract(from, &mut extraction);
        self.collapse_root();
        next
    }

    /// Number of entries in the range, in O(log n).
    pub fn count(&self, span: Span) -> u64 {
        if span.is_empty() {
            return 0;
        }
        let upto_end = span.end.map_or(self.root.count, |end| self.rank(end));
        upto_end - self.rank(span.start)
    }

    /// Number of entries in the range that satisfy `wanted`. Searches only subtrees that `may_contain` allows.
    pub fn count_where(
        &self,
        span: Span,
        may_contain: impl Fn(&R::Summary) -> bool,
        wanted: impl Fn(&R) -> bool,
    ) -> u64 {
        let mut cursor = self.scan(span, may_contain);
        let mut count = 0;
        while let Some(record) = cursor.next() {
            count += u64::from(wanted(&record));
        }
        count
    }

    pub fn iter<'a>(&'a self, span: Span<'a>) -> Cursor<'a, R, impl Fn(&R::Summary) -> bool> {
        self.scan(span, |_| true)
    }

    /// Walks the range in order, skipping subtrees that `may_contain` rules out.
    pub fn scan<'a, F: Fn(&R::Summary) -> bool>(
        &'a self,
        span: Span<'a>,
        may_contain: F,
    ) -> Cursor<'a, R, F> {
        let mut cursor =
            Cursor { stack: Vec::new(), leaf: None, end: span.end, key: Vec::new(), may_contain };
        if !span.is_empty() && (cursor.may_contain)(&self.root.summary) {
            cursor.seek(&self.root.node, span.start);
        }
        cursor
    }

    /// Returns the entry at position `before` in key order, counted from 0.
    pub fn nth(&self, mut before: u64) -> Option<(Vec<u8>, R)> {
        if before >= self.root.count {
            return None;
        }
        let mut node = &*self.root.node;
        loop {
            match node {
                Node::Branch(branch) => {
                    let within = branch.children.iter().find(|child| {
                        let is_here = before < child.count;
                        before -= if is_here { 0 } else { child.count };
                        is_here
                    });
                    node = &within.expect("counts are exact").node;
                }
                Node::Leaf(leaf) => return Some((leaf.key(before as usize), leaf.record(before as usize))),
            }
        }
    }

    /// Number of entries whose keys are less than `key`.
    fn rank(&self, key: &[u8]) -> u64 {
        let mut node = &*self.root.node;
        let mut before = 0;
        loop {
            match node {
                Node::Branch(branch) => {
                    let at = branch.child_of(key);
                    before += branch.children[..at].iter().map(|child| child.count).sum::<u64>();
                    node = &branch.children[at].node;
                }
                Node::Leaf(leaf) => return before + leaf.search(key).unwrap_or_else(|at| at) as u64,
            }
        }
    }

    fn collapse_root(&mut self) {
        while let Node::Branch(branch) = &*self.root.node {
            match branch.children.as_slice() {
                [] => self.root = Child::empty(),
                [only] => self.root = only.clone(),
                _ => return,
            }
        }
    }
}

struct Child<R: LeafValue> {
    node: Arc<Node<R>>,
    count: u64,
    summary: R::Summary,
}

impl<R: LeafValue> Clone for Child<R> {
    fn clone(&self) -> Self {
        Child { node: self.node.clone(), count: self.count, summary: self.summary }
    }
}

type Split<R> = Option<(Vec<u8>, Child<R>)>;

impl<R: LeafValue> Child<R> {
    fn empty() -> Self {
        Child { node: Arc::new(Node::Leaf(Leaf::default())), count: 0, summary: R::Summary::default() }
    }

    fn of(node: Node<R>) -> Self {
        let (count, summary) = node.measure();
        enforce(node.check_order());
        Child { node: Arc::new(node), count, summary }
    }

    /// Recomputes the count and the summary from the node's own entries or children.
    fn measure(&mut self) {
        (self.count, self.summary) = self.node.measure();
    }

    /// Checks a node after a change. `width` is its number of children before the change. Outside of tests, the check runs only
    /// if the number of children has changed.
    fn check_changed(&self, width: usize) {
        if self.node.width() == width {
            enforce_in_tests(|| self.check());
        } else {
            enforce(self.check());
        }
    }

    fn insert(&mut self, key: &[u8], record: &R) -> (Option<R>, Split<R>) {
        let width = self.node.width();
        let (old, split) = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                let old = leaf.insert(key, record);
                let split = leaf
                    .split_if_full(key)
                    .map(|(separator, right)| (separator, Child::of(Node::Leaf(right))));
                (old, split)
            }
            Node::Branch(branch) => {
                let at = branch.child_of(key);
                let (old, split) = branch.children[at].insert(key, record);
                if let Some((separator, right)) = split {
                    branch.insert_child(at + 1, &separator, right);
                }
                let split = branch
                    .split_if_full()
                    .map(|(separator, right)| (separator, Child::of(Node::Branch(right))));
                (old, split)
            }
        };
        if split.is_some() {
            self.measure();
        } else {
            self.count += u64::from(old.is_none());
            self.summary =
                if self.count == 1 { record.summary() } else { self.summary.merge(record.summary()) };
        }
        self.check_changed(width);
        (old, split)
    }

    fn remove(&mut self, key: &[u8]) -> Option<R> {
        let width = self.node.width();
        let old = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => leaf.remove(key),
            Node::Branch(branch) => {
                let at = branch.child_of(key);
                let old = branch.children[at].remove(key);
                branch.rebalance(at);
                old
            }
        };
        self.measure();
        self.check_changed(width);
        old
    }

    fn extract(&mut self, from: &[u8], extraction: &mut Extraction<R>) -> Option<Vec<u8>> {
        let width = self.node.width();
        let next = match &*self.node {
            Node::Leaf(_) => self.extract_from_leaf(from, extraction),
            Node::Branch(_) => self.extract_from_branch(from, extraction),
        };
        self.measure();
        self.check_changed(width);
        next
    }

    fn extract_from_leaf(&mut self, from: &[u8], extraction: &mut Extraction<R>) -> Option<Vec<u8>> {
        let Node::Leaf(leaf) = &*self.node else { unreachable!("the caller has looked") };
        let start = leaf.search(from).unwrap_or_else(|at| at);
        let kept: Vec<usize> =
            (0..leaf.len()).filter(|&at| at < start || !(extraction.unwanted)(&leaf.record(at))).collect();
        extraction.visits_left = extraction.visits_left.saturating_sub(leaf.len() - start);
        let next = (extraction.visits_left == 0 && leaf.len() > 0).then(|| {
            let mut after_last = leaf.key(leaf.len() - 1);
            after_last.push(0);
            after_last
        });
        if kept.len() < leaf.len() {
            self.node = Arc::new(Node::Leaf(leaf.rebuild(kept.into_iter())));
        }
        next
    }

    fn extract_from_branch(&mut self, from: &[u8], extraction: &mut Extraction<R>) -> Option<Vec<u8>> {
        let Node::Branch(branch) = Arc::make_mut(&mut self.node) else {
            unreachable!("the caller has looked")
        };
        let first = branch.child_of(from);
        let mut next = None;
        for (at, child) in branch.children.iter_mut().enumerate().skip(first) {
            if (extraction.may_contain)(&child.summary) {
                next = child.extract(if at == first { from } else { &[] }, extraction);
            }
            if next.is_some() {
                break;
            }
        }
        branch.rebalance_all();
        next
    }
}

/// State of one `Tree::extract` call: which entries to remove, and how many entries it may still look at.
struct Extraction<'a, R: LeafValue> {
    visits_left: usize,
    may_contain: &'a dyn Fn(&R::Summary) -> bool,
    unwanted: &'a dyn Fn(&R) -> bool,
}

enum Node<R: LeafValue> {
    Leaf(Leaf),
    Branch(Branch<R>),
}

impl<R: LeafValue> Clone for Node<R> {
    fn clone(&self) -> Self {
        match self {
            Node::Leaf(leaf) => Node::Leaf(leaf.clone()),
            Node::Branch(branch) => Node::Branch(branch.clone()),
        }
    }
}

impl<R: LeafValue> Node<R> {
    /// Number of entries below the node, and their summary.
    fn measure(&self) -> (u64, R::Summary) {
        match self {
            Node::Leaf(leaf) => (leaf.len() as u64, leaf.summary::<R>()),
            Node::Branch(branch) => branch
                .children
                .iter()
                .fold((0, R::Summary::default()), |(n, s), c| (n + c.count, s.merge(c.summary))),
        }
    }

    /// Number of children; 0 for a leaf.
    fn width(&self) -> usize {
        match self {
            Node::Leaf(_) => 0,
            Node::Branch(branch) => branch.children.len(),
        }
    }

    /// A small node is merged with a neighbour when both fit into one node.
    fn is_small(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.len() < LEAF_ENTRIES_MAX.get() / 4,
            Node::Branch(branch) => branch.children.len() < BRANCH_CHILDREN_MAX.get() / 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Number(u64);

    #[derive(Clone, Copy, Debug, Default, PartialEq)]
    struct Max(u64);

    impl Summary for Max {
        fn merge(self, other: Self) -> Self {
            Max(self.0.max(other.0))
        }
    }

    impl LeafValue for Number {
        type Summary = Max;
        const VARINTS: usize = 1;
        fn encode(&self, out: &mut Vec<u8>) {
            put_varint(out, self.0);
        }
        fn decode(mut bytes: &[u8]) -> Self {
            Number(take_varint(&mut bytes))
        }
        fn summary(&self) -> Max {
            Max(self.0)
        }
    }

    fn check(tree: &Tree<Number>, model: &BTreeMap<Vec<u8>, u64>) {
        assert_eq!(tree.len(), model.len() as u64);
        let mut cursor = tree.iter(Span::ALL);
        for (key, value) in model {
            assert_eq!(cursor.next(), Some(Number(*value)));
            assert_eq!(cursor.key(), key.as_slice());
        }
        assert_eq!(cursor.next(), None);
    }

    #[test]
    fn a_clone_does_not_change_with_the_original() {
        let mut tree = Tree::default();
        for n in 0..1000u64 {
            tree.insert(format!("/registry/pods/{n:05}").as_bytes(), &Number(n));
        }
        let frozen = tree.clone();
        for n in 0..1000u64 {
            tree.remove(format!("/registry/pods/{n:05}").as_bytes());
        }
        assert!(tree.is_empty());
        assert_eq!(frozen.len(), 1000);
        assert_eq!(frozen.get(b"/registry/pods/00999"), Some(Number(999)));
    }

    #[test]
    fn a_tree_built_in_one_pass_equals_one_built_by_inserts() {
        let keys: Vec<String> = (0..5000).map(|n| format!("/registry/{}/{n:06}", n % 7)).collect();
        let mut sorted: Vec<_> =
            keys.iter().enumerate().map(|(n, key)| (key.clone(), Number(n as u64))).collect();
        sorted.sort_by(|a, b| a.0.cmp(&b.0));
        let tree = Tree::from_sorted(sorted.iter().map(|(key, n)| (key.as_bytes(), *n)));
        let model = sorted.iter().map(|(key, n)| (key.as_bytes().to_vec(), n.0)).collect();
        check(&tree, &model);
    }

    #[test]
    fn the_last_entries_are_found_after_whole_branches_before_them_were_extracted() {
        let key = |n: u64| format!("/registry/pods/{n:05}").into_bytes();
        for gone in (1500..=4500).step_by(300) {
            let mut tree = Tree::default();
            for n in 0..gone + 100 {
                tree.insert(&key(n), &Number(n));
            }
            assert_eq!(tree.extract(&[], usize::MAX, &|_| true, &|n| n.0 < gone), None);
            for n in gone..gone + 100 {
                assert_eq!(tree.get(&key(n)), Some(Number(n)), "after {gone} were extracted");
            }
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(prop::sample::select(vec![0u8, b'a', b'b', 255]), 0..6),
            (0..400u32).prop_map(|n| format!("/registry/pods/ns-{}/pod-{n}", n % 5).into_bytes()),
        ]
    }

    #[derive(Clone, Debug)]
    enum Step {
        Insert(Vec<u8>, u64),
        Remove(Vec<u8>),
        ExtractBelow(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (key(), 0..1000u64).prop_map(|(key, n)| Step::Insert(key, n)),
            3 => key().prop_map(Step::Remove),
            1 => (0..300u64).prop_map(Step::ExtractBelow),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn behaves_like_an_ordered_map(steps in prop::collection::vec(step(), 1..800), from in key(), to in key()) {
            let (mut tree, mut model) = (Tree::default(), BTreeMap::new());
            for step in steps {
                match step {
                    Step::Insert(key, n) => {
                        prop_assert_eq!(tree.insert(&key, &Number(n)).map(|n| n.0), model.insert(key, n));
                    }
                    Step::Remove(key) => prop_assert_eq!(tree.remove(&key).map(|n| n.0), model.remove(&key)),
                    // Remove the values below the bound. A summary has only the maximum, so no subtree can be skipped.
                    Step::ExtractBelow(bound) => {
                        let mut next = Some(Vec::new());
                        while let Some(from) = next {
                            next = tree.extract(&from, 50, &|_| true, &|n| n.0 < bound);
                            prop_assert!(next.as_ref().is_none_or(|next| *next > from));
                        }
                        model.retain(|_, n| *n >= bound);
                    }
                }
            }
            check(&tree, &model);
            let inside: Vec<_> = model.iter().filter(|(k, _)| **k >= from && **k < to).collect();
            let span = Span { start: &from, end: Some(&to) };
            prop_assert_eq!(tree.count(span), inside.len() as u64);
            let mut cursor = tree.scan(span, |max| max.0 >= 500);
            let mut seen = Vec::new();
            while let Some(n) = cursor.next() {
                if n.0 >= 500 {
                    seen.push((cursor.key().to_vec(), n.0));
                }
            }
            let expected: Vec<_> = inside.into_iter().filter(|(_, n)| **n >= 500).map(|(k, n)| (k.clone(), *n)).collect();
            prop_assert_eq!(seen, expected);
        }
    }
}
