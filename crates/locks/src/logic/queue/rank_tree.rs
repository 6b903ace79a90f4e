//! The waiters of one key in rank order. Insertion, removal and position all take O(log n).
//! This is a treap in an arena, where each node stores the size of its subtree.

use std::cmp::Ordering;

use lockgate_core::domain::CallId;
use lockgate_core::locks::rank::WaiterRank;

const NO_NODE_INDEX: u32 = u32::MAX;

#[derive(Debug)]
struct RankNode {
    rank: WaiterRank,
    call: CallId,
    /// Pseudo-random, to keep the treap balanced. The sequence is deterministic.
    treap_priority: u64,
    subtree_size: u32,
    left: u32,
    right: u32,
}

#[derive(Debug)]
pub struct RankTree {
    nodes: Vec<RankNode>,
    free_indexes: Vec<u32>,
    root: u32,
    seed: u64,
}

impl Default for RankTree {
    fn default() -> Self {
        RankTree { nodes: Vec::new(), free_indexes: Vec::new(), root: NO_NODE_INDEX, seed: 0 }
    }
}

impl RankTree {
    pub fn len(&self) -> usize {
        self.subtree_size(self.root) as usize
    }

    pub fn is_empty(&self) -> bool {
        self.root == NO_NODE_INDEX
    }

    /// Adds a waiter. Ranks are unique.
    pub fn insert(&mut self, rank: WaiterRank, call: CallId) {
        let (before, after) = self.split(self.root, rank, false);
        let new = self.new_node(rank, call);
        let left = self.merge(before, new);
        self.root = self.merge(left, after);
    }

    /// Removes a waiter; `false` if none has that rank.
    pub fn remove(&mut self, rank: WaiterRank) -> bool {
        let (before, rest) = self.split(self.root, rank, false);
        let (found, after) = self.split(rest, rank, true);
        self.root = self.merge(before, after);
        let was_present = found != NO_NODE_INDEX;
        if was_present {
            self.free_indexes.push(found);
        }
        if self.root == NO_NODE_INDEX {
            // Free the arena once the queue is empty, because it may have grown large.
            *self = RankTree::default();
        }
        was_present
    }

    /// The waiter at the zero-based index `before` in rank order.
    pub fn nth(&self, before: usize) -> Option<(WaiterRank, CallId)> {
        let mut at = self.node(self.root)?;
        let mut before = before;
        loop {
            let left = self.subtree_size(at.left) as usize;
            at = match before.cmp(&left) {
                Ordering::Less => self.node(at.left)?,
                Ordering::Equal => return Some((at.rank, at.call)),
                Ordering::Greater => {
                    before -= left + 1;
                    self.node(at.right)?
                }
            };
        }
    }

    pub fn count_before(&self, rank: WaiterRank) -> usize {
        let mut at = self.root;
        let mut before = 0;
        while let Some(node) = self.node(at) {
            if node.rank < rank {
                before += 1 + self.subtree_size(node.left) as usize;
                at = node.right;
            } else {
                at = node.left;
            }
        }
        before
    }

    /// All waiters, best first.
    pub fn in_order(&self) -> Vec<CallId> {
        (0..).map_while(|before| Some(self.nth(before)?.1)).collect()
    }

    fn node(&self, at: u32) -> Option<&RankNode> {
        self.nodes.get(at as usize)
    }

    fn subtree_size(&self, at: u32) -> u32 {
        self.node(at).map_or(0, |node| node.subtree_size)
    }

    fn update_subtree_size(&mut self, at: u32) {
        let count =
            1 + self.subtree_size(self.nodes[at as usize].left) + self.subtree_size(self.nodes[at as usize].right);
        self.nodes[at as usize].subtree_size = count;
    }

    fn new_node(&mut self, rank: WaiterRank, call: CallId) -> u32 {
        // Generate the node's treap priority with the splitmix64 algorithm.
        self.seed = self.seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut weight = self.seed;
        weight = (weight ^ (weight >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        weight = (weight ^ (weight >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        let node = RankNode {
            rank,
            call,
            treap_priority: weight ^ (weight >> 31),
            subtree_size: 1,
            left: NO_NODE_INDEX,
            right: NO_NODE_INDEX,
        };
        if let Some(at) = self.free_indexes.pop() {
            self.nodes[at as usize] = node;
            return at;
        }
        // Most keys have one waiter, and a first `push` would make room for four.
        self.nodes.reserve_exact(usize::from(self.nodes.is_empty()));
        self.nodes.push(node);
        (self.nodes.len() - 1) as u32
    }

    /// Splits a subtree into the nodes before `rank` and the rest. With `inclusive`, `rank` itself goes into the first part.
    fn split(&mut self, at: u32, rank: WaiterRank, inclusive: bool) -> (u32, u32) {
        let Some(node) = self.node(at) else { return (NO_NODE_INDEX, NO_NODE_INDEX) };
        if node.rank < rank || (inclusive && node.rank == rank) {
            let (middle, after) = self.split(node.right, rank, inclusive);
            self.nodes[at as usize].right = middle;
            self.update_subtree_size(at);
            (at, after)
        } else {
            let (before, middle) = self.split(node.left, rank, inclusive);
            self.nodes[at as usize].left = middle;
            self.update_subtree_size(at);
            (before, at)
        }
    }

    fn merge(&mut self, before: u32, after: u32) -> u32 {
        let (Some(left), Some(right)) = (self.node(before), self.node(after)) else {
            return if before == NO_NODE_INDEX { after } else { before };
        };
        if left.treap_priority > right.treap_priority {
            let middle = self.merge(left.right, after);
            self.nodes[before as usize].right = middle;
            self.update_subtree_size(before);
            before
        } else {
            let middle = self.merge(before, right.left);
            self.nodes[after as usize].left = middle;
            self.update_subtree_size(after);
            after
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_core::domain::PriorityLevel;
    use lockgate_core::locks::rank::QueuePosition;

    fn rank(number: u64) -> WaiterRank {
        WaiterRank::new(PriorityLevel::Normal, QueuePosition { arrival_us: number, first_call_id: CallId(number) }, 0)
    }

    #[test]
    fn keeps_order_and_counts_like_a_sorted_list() {
        let mut tree = RankTree::default();
        let mut list = Vec::<u64>::new();
        let mut rng = 7u64;
        for _ in 0..4000 {
            rng = rng.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let number = (rng >> 33) % 500;
            match list.binary_search(&number) {
                Ok(at) => {
                    assert_eq!(tree.count_before(rank(number)), at);
                    assert!(tree.remove(rank(number)));
                    list.remove(at);
                }
                Err(at) => {
                    assert!(!tree.remove(rank(number)));
                    tree.insert(rank(number), CallId(number));
                    list.insert(at, number);
                }
            }
            assert_eq!(tree.len(), list.len());
            for before in [0, 1, list.len() / 2, list.len()] {
                assert_eq!(tree.nth(before).map(|(_, call)| call.0), list.get(before).copied());
            }
        }
        assert_eq!(tree.in_order().iter().map(|call| call.0).collect::<Vec<_>>(), list);
    }

    #[test]
    fn sorted_insertions_keep_the_tree_shallow() {
        let mut tree = RankTree::default();
        for number in 0..10_000 {
            tree.insert(rank(number), CallId(number));
        }
        fn depth(tree: &RankTree, at: u32) -> usize {
            tree.node(at).map_or(0, |node| 1 + depth(tree, node.left).max(depth(tree, node.right)))
        }
        assert!(depth(&tree, tree.root) < 50, "{}", depth(&tree, tree.root));
        for number in 0..10_000 {
            assert!(tree.remove(rank(number)));
        }
        assert!(tree.is_empty() && tree.nodes.capacity() == 0, "an empty tree holds no memory");
    }
}
