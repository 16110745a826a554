//! Compares two trees, and skips the subtrees that they share.

use std::collections::BTreeSet;

use super::node::Node;
use super::{Row, Tree};

impl<R: Row> Tree<R> {
    /// Calls `each` in key order with the rows that this tree and `other` have for a key. It omits the rows of shared nodes,
    /// so the cost depends on the number of writes since one tree was cloned from the other. The two rows may still be equal.
    pub(crate) fn compare(&self, other: &Self, mut each: impl FnMut(Option<&R>, Option<&R>)) {
        let [mut ours, mut theirs] = [self, other].map(Level::root);
        while ours.height.max(theirs.height) > 0 {
            let height = ours.height.max(theirs.height);
            Level::drop_shared(&mut ours, &mut theirs);
            for level in [&mut ours, &mut theirs] {
                if level.height == height {
                    level.descend();
                }
            }
        }
        Level::drop_shared(&mut ours, &mut theirs);
        let (mut ours, mut theirs) = (ours.rows().peekable(), theirs.rows().peekable());
        loop {
            let key = match (ours.peek().copied(), theirs.peek().copied()) {
                (Some(one), Some(other)) => one.key().min(other.key()),
                (Some(only), None) | (None, Some(only)) => only.key(),
                (None, None) => return,
            };
            each(
                ours.next_if(|row| row.key() == key),
                theirs.next_if(|row| row.key() == key),
            );
        }
    }
}

/// Some nodes of one tree in key order, all at the same distance from the leaves.
struct Level<'a, R> {
    nodes: Vec<&'a Node<R>>,
    height: usize,
}

impl<'a, R: Row> Level<'a, R> {
    fn root(tree: &'a Tree<R>) -> Self {
        let root = tree.root().map(|root| &root.node);
        let first_child = |node: &&'a Node<R>| match *node {
            Node::Inner(inner) => inner.children.first().map(|child| &child.node),
            Node::Leaf(_) => None,
        };
        Self {
            nodes: root.into_iter().collect(),
            height: std::iter::successors(root, first_child).skip(1).count(),
        }
    }

    fn drop_shared(one: &mut Self, other: &mut Self) {
        let address = |node: &Node<R>| match node {
            Node::Leaf(leaf) => leaf.as_ptr().addr(),
            Node::Inner(inner) => inner.as_ptr().addr(),
        };
        let [in_one, in_other] = [&*one, &*other].map(|level| {
            level
                .nodes
                .iter()
                .map(|node| address(node))
                .collect::<BTreeSet<_>>()
        });
        one.nodes.retain(|node| !in_other.contains(&address(node)));
        other.nodes.retain(|node| !in_one.contains(&address(node)));
    }

    fn descend(&mut self) {
        let children = self.nodes.iter().flat_map(|node| match node {
            Node::Inner(inner) => &inner.children[..],
            Node::Leaf(_) => &[],
        });
        self.nodes = children.map(|child| &child.node).collect();
        self.height -= 1;
    }

    fn rows(self) -> impl Iterator<Item = &'a R> {
        self.nodes.into_iter().flat_map(|node| match node {
            Node::Leaf(leaf) => leaf.rows(),
            Node::Inner(_) => &[],
        })
    }
}
