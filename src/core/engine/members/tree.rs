//! Chooses the route of a batch in a cluster that is too large for a full mesh.
//!
//! Members form *groups*: one for each region, or several for a large region. Within a group, all nodes are linked to
//! each other. Between two groups, two pairs of *gateways* are linked. A hash chooses the gateways. A batch takes this
//! route:
//!
//! ```text
//! origin ──▶ everyone of its group ──▶ (gateways) the gateways of every other group ──▶ everyone of theirs
//! ```
//!
//! So a batch takes three hops, and only one of them is between groups. It reaches each node about twice. Every pair of
//! groups has its own gateways, which spreads the load. A node looks at the sender of a batch to choose the next hops,
//! so the nodes need not agree on one tree. If their views of the members differ, they forward a little too much or too
//! little. The receivers pull what they missed.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::clock::NodeId;

/// The number of gateway pairs between two groups.
const GATEWAYS: usize = 2;
/// A gateway tries this many members of lost groups: those of about four groups.
const SEARCHED_MAX: usize = 128;

/// Identifies a relay group, a set of fully connected members within one region, by the region and the group's number
/// in it.
type GroupName = (String, usize);

/// The overlay along which batches are relayed in a cluster that is too large for a full mesh, as one node sees it. It
/// holds the group of each member, and this node's neighbours: its own group, and gateways of other groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelayTree {
    groups: BTreeMap<NodeId, GroupName>,
    own: GroupName,
    group_peers: Vec<NodeId>,
    /// The gateways of other groups that this node is linked to, if it is a gateway itself.
    remote_gateways: Vec<NodeId>,
    /// The members of each group in which all members are down, if this node is a gateway to that group.
    lost: Vec<NodeId>,
}

impl RelayTree {
    /// Builds the tree around `me` from all `members` and their regions, in groups of about `size`. `is_down`: true for
    /// members that are known to be down. Other members replace them as gateways.
    pub fn new<'a>(
        me: NodeId,
        members: impl IntoIterator<Item = (NodeId, &'a str)>,
        size: usize,
        is_down: impl Fn(&NodeId) -> bool,
    ) -> Self {
        let mut regions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for (node, region) in members {
            regions.entry(region).or_default().push(node);
        }
        let mut tree = Self::default();
        let mut groups: BTreeMap<GroupName, Vec<NodeId>> = BTreeMap::new();
        for (region, nodes) in regions {
            let count = nodes.len().div_ceil(size.max(1));
            for node in nodes {
                let name = (region.to_owned(), group_of(&node, count));
                groups.entry(name.clone()).or_default().push(node);
                tree.groups.insert(node, name);
            }
        }
        let Some(own) = tree.groups.get(&me).cloned() else { return tree };
        tree.group_peers = groups[&own].iter().copied().filter(|mate| *mate != me).collect();
        for (other, nodes) in groups.iter().filter(|(name, _)| **name != own) {
            let pair = pair_hash(&own, other);
            let ours = gateways(pair, &groups[&own], |mate| *mate != me && is_down(mate));
            if ours.contains(&Some(me)) {
                let pairs = ours.into_iter().zip(gateways(pair, nodes, &is_down));
                tree.remote_gateways
                    .extend(pairs.filter(|(ours, _)| *ours == Some(me)).filter_map(|(_, theirs)| theirs));
                if nodes.iter().all(&is_down) {
                    tree.lost.extend(nodes);
                }
            }
        }
        tree.remote_gateways.sort_unstable();
        tree.remote_gateways.dedup();
        tree.own = own;
        tree
    }

    /// Also wants links to the members of lost groups. Without a voter, nobody tells a gateway which of them are on its
    /// side of a partition. The gateways of those groups search too, so both ends want a link.
    pub fn link_to_lost_groups(&mut self) {
        self.remote_gateways.extend(self.lost.iter().take(SEARCHED_MAX));
        self.remote_gateways.sort_unstable();
        self.remote_gateways.dedup();
    }

    /// True if `node` is in the group of this node.
    pub fn is_in_own_group(&self, node: &NodeId) -> bool {
        self.groups.get(node) == Some(&self.own)
    }

    /// The members that this node must be linked to.
    pub fn neighbours(&self) -> BTreeSet<NodeId> {
        self.group_peers.iter().chain(&self.remote_gateways).copied().collect()
    }

    pub fn is_neighbour(&self, node: &NodeId) -> bool {
        self.is_in_own_group(node) || self.remote_gateways.contains(node)
    }

    /// The nodes that this node forwards a batch to. `from` is the sender of the batch, or `None` if this node wrote
    /// it.
    pub fn next_hops(&self, from: Option<&NodeId>, origin: &NodeId) -> Vec<NodeId> {
        match from {
            None => self.group_peers.iter().chain(&self.remote_gateways).copied().collect(),
            // A node of this group wrote the batch. Gateways forward it to other groups.
            Some(from) if self.is_in_own_group(from) && from == origin => self.remote_gateways.clone(),
            // A gateway of this group received the batch, and has sent it to the whole group.
            Some(from) if self.is_in_own_group(from) => Vec::new(),
            Some(from) => self.group_peers.iter().copied().filter(|mate| mate != from && mate != origin).collect(),
        }
    }

    /// Returns true if the tree contains `node`.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.groups.contains_key(node)
    }
}

/// Chooses a group by rendezvous hashing. When a group is added, a node either stays in its group or moves to the new
/// one.
fn group_of(node: &NodeId, count: usize) -> usize {
    (0..count).max_by_key(|group| xxh3_64_with_seed(&node.0, *group as u64)).unwrap_or(0)
}

/// A hash of two groups. Both sides compute the same one.
fn pair_hash(a: &GroupName, b: &GroupName) -> u64 {
    let hash = |name: &GroupName| xxh3_64_with_seed(name.0.as_bytes(), name.1 as u64);
    let (low, high) = if a < b { (hash(a), hash(b)) } else { (hash(b), hash(a)) };
    xxh3_64(&[low.to_le_bytes(), high.to_le_bytes()].concat())
}

/// The gateways of a group for one pair of groups. Both groups must compute the same ones. Otherwise one end of a link
/// closes it again and again.
fn gateways(pair: u64, group: &[NodeId], is_down: impl Fn(&NodeId) -> bool) -> [Option<NodeId>; GATEWAYS] {
    let mut ranked = group.to_vec();
    ranked.sort_by_cached_key(|node| (xxh3_64_with_seed(&node.0, pair), *node));
    std::array::from_fn(|place| {
        // Each gateway has its own substitutes. So the failure of one gateway does not move the other.
        let mut candidates = ranked.iter().skip(place).step_by(GATEWAYS).chain(&ranked);
        candidates.find(|node| !is_down(node)).or(ranked.first()).copied()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    fn node(n: usize) -> NodeId {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&(n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        id[8] = 1;
        NodeId(id)
    }

    fn trees(regions: &[&str], down: &BTreeSet<NodeId>) -> BTreeMap<NodeId, RelayTree> {
        let members: Vec<(NodeId, &str)> = regions.iter().enumerate().map(|(n, region)| (node(n), *region)).collect();
        let tree = |(id, _): &(NodeId, &str)| {
            (*id, RelayTree::new(*id, members.iter().copied(), 28, |node| down.contains(node)))
        };
        members.iter().map(tree).collect()
    }

    /// How often each node receives a batch of `origin`, and the largest number of hops.
    fn spread(
        trees: &BTreeMap<NodeId, RelayTree>,
        origin: NodeId,
        down: &BTreeSet<NodeId>,
    ) -> (BTreeMap<NodeId, usize>, usize) {
        let mut copies = BTreeMap::new();
        let mut hops_max = 0;
        let mut under_way: VecDeque<(Option<NodeId>, NodeId, usize)> = [(None, origin, 0)].into();
        while let Some((from, at, hops)) = under_way.pop_front() {
            if down.contains(&at) {
                continue;
            }
            if from.is_some() {
                let count = copies.entry(at).or_insert(0);
                *count += 1;
                if *count > 1 {
                    continue;
                }
                hops_max = hops_max.max(hops);
            }
            for to in trees[&at].next_hops(from.as_ref(), &origin) {
                under_way.push_back((Some(at), to, hops + 1));
            }
        }
        (copies, hops_max)
    }

    const REGIONS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

    #[test]
    #[ignore = "slow"]
    fn a_batch_reaches_a_thousand_nodes_in_three_hops_with_few_copies_and_links() {
        let regions: Vec<&str> = (0..1_000).map(|n| REGIONS[n % 12]).collect();
        let none = BTreeSet::new();
        let trees = trees(&regions, &none);
        for origin in [0, 1, 500, 999].map(node) {
            let (copies, hops) = spread(&trees, origin, &none);
            assert_eq!(copies.len(), 999);
            let mean = copies.values().sum::<usize>() as f64 / 999.0;
            assert!(mean <= 2.0 && hops <= 3, "{mean} copies, {hops} hops");
        }
        let links = trees.values().map(|tree| tree.neighbours().len());
        assert!(links.clone().max().unwrap() <= 64, "{:?}", links.max());
        for (me, tree) in &trees {
            for other in tree.neighbours() {
                assert!(trees[&other].neighbours().contains(me), "both ends want a link");
            }
        }
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn every_origin_reaches_all_nodes(regions in proptest::collection::vec(0usize..12, 1..300), origin: usize) {
            let regions: Vec<&str> = regions.iter().map(|region| if *region == 0 { "" } else { REGIONS[*region] }).collect();
            let none = BTreeSet::new();
            let trees = trees(&regions, &none);
            let origin = node(origin % regions.len());
            let (copies, hops) = spread(&trees, origin, &none);
            let reached = copies.keys().filter(|id| **id != origin).count();
            prop_assert_eq!(reached, regions.len() - 1);
            prop_assert!(hops <= 3);
        }

        #[test]
        #[ignore = "slow"]
        fn a_gateway_that_is_down_is_replaced(
            nodes in 40usize..200, down in proptest::collection::btree_set(1usize..200, 0..20),
        ) {
            let regions: Vec<&str> = (0..nodes).map(|n| REGIONS[n % 5]).collect();
            let down: BTreeSet<NodeId> = down.into_iter().filter(|n| *n < nodes).map(node).collect();
            let trees = trees(&regions, &down);
            let (copies, _) = spread(&trees, node(0), &down);
            let reached = copies.keys().filter(|id| **id != node(0)).count();
            prop_assert_eq!(reached, nodes - 1 - down.len());
            for (me, tree) in trees.iter().filter(|(me, _)| !down.contains(*me)) {
                for other in tree.neighbours().difference(&down) {
                    prop_assert!(trees[other].is_neighbour(me), "both ends want a link");
                }
            }
        }
    }
}
