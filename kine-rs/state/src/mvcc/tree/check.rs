//! The invariants of a tree, node by node.

use super::leaf::Leaf;
use super::{BRANCH_CHILDREN_MAX, Branch, Child, LeafValue, Node, Summary, Tree};
use crate::invariant::{Broken, ensure};

impl<R: LeafValue> Tree<R> {
    /// Checks every node.
    pub fn check(&self) -> Result<(), Broken> {
        self.root.check_subtree()
    }

    /// Number of levels; 1 if the root is a leaf.
    pub fn height(&self) -> usize {
        self.root.node.height()
    }
}

impl<R: LeafValue> Child<R> {
    fn check_subtree(&self) -> Result<(), Broken> {
        self.check()?;
        match &*self.node {
            Node::Leaf(_) => Ok(()),
            Node::Branch(branch) => branch.children.iter().try_for_each(Child::check_subtree),
        }
    }

    /// Checks this node, given that the nodes below it are sound.
    pub(super) fn check(&self) -> Result<(), Broken> {
        self.node.check_order()?;
        let (count, summary) = self.node.measure();
        ensure(self.count == count, "a node of the index must store the correct number of its entries")?;
        ensure(
            self.summary.merge(summary) == self.summary,
            "the summary of a node of the index must cover its entries",
        )
    }
}

impl Leaf {
    fn check(&self) -> Result<(), Broken> {
        let ascend = (1..self.len()).all(|at| self.entry(at - 1).0 < self.entry(at).0);
        ensure(ascend, "the keys of a leaf of the index must be in ascending order")
    }
}

impl<R: LeafValue> Branch<R> {
    fn check(&self) -> Result<(), Broken> {
        let Branch { children, separators, ends } = self;
        // Extraction can empty a branch; its parent then drops it.
        let has_separators = ends.len() == children.len().saturating_sub(1)
            && ends.is_sorted()
            && ends.last().map_or(0, |end| *end as usize) == separators.len();
        ensure(has_separators, "a branch of the index must have one separator between adjacent children")?;
        ensure(children.len() <= BRANCH_CHILDREN_MAX.get(), "a full branch of the index must be split")?;
        ensure(
            children.iter().all(|child| child.count > 0),
            "a branch of the index must have no empty child",
        )?;
        for (at, pair) in children.windows(2).enumerate() {
            let (left, right) = (&pair[0].node, &pair[1].node);
            ensure(left.height() == right.height(), "all leaves of the index must be on the same level")?;
            let (before, after) = (left.edge(<[_]>::last), right.edge(<[_]>::first));
            let separator = self.separator(at);
            let separates = before.search(separator) == Err(before.len())
                && matches!(after.search(separator), Ok(0) | Err(0));
            ensure(separates, "a separator of the index must lie between the keys of its two children")?;
        }
        Ok(())
    }
}

impl<R: LeafValue> Node<R> {
    pub(super) fn check_order(&self) -> Result<(), Broken> {
        match self {
            Node::Leaf(leaf) => leaf.check(),
            Node::Branch(branch) => branch.check(),
        }
    }

    fn height(&self) -> usize {
        match self {
            Node::Leaf(_) => 1,
            Node::Branch(branch) => 1 + branch.children.first().map_or(0, |first| first.node.height()),
        }
    }

    /// The first or the last leaf of a node that has entries.
    fn edge(&self, pick: fn(&[Child<R>]) -> Option<&Child<R>>) -> &Leaf {
        match self {
            Node::Leaf(leaf) => leaf,
            Node::Branch(branch) => pick(&branch.children).expect("the node has entries").node.edge(pick),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn each_kind_of_damage_is_named() {
        let named = |damage: fn(&mut Branch<()>)| {
            let mut tree = Tree::from_sorted((0..5000u32).map(|n| (n.to_be_bytes(), ())));
            assert_eq!((tree.check(), tree.height()), (Ok(()), 3));
            let Node::Branch(root) = Arc::make_mut(&mut tree.root.node) else { panic!("three levels") };
            let Node::Branch(branch) = Arc::make_mut(&mut root.children[1].node) else {
                panic!("three levels")
            };
            damage(branch);
            tree.check().unwrap_err().0
        };
        assert!(named(|branch| branch.ends.insert(0, 0)).contains("one separator between"));
        assert!(named(|branch| branch.children.swap(3, 4)).contains("must lie between"));
        assert!(named(|branch| branch.children[2].count += 1).contains("number of its entries"));
        assert!(named(|branch| branch.children[2] = Child::empty()).contains("no empty child"));
        let unordered = |branch: &mut Branch<()>| {
            let Node::Leaf(leaf) = Arc::make_mut(&mut branch.children[2].node) else {
                panic!("three levels")
            };
            let entry = leaf.starts[5] as usize..leaf.starts[6] as usize;
            leaf.bytes.copy_within(entry, leaf.starts[6] as usize);
        };
        assert!(named(unordered).contains("keys of a leaf"));
    }
}
