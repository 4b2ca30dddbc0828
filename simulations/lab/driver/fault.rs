//! The faults, and what they mean for each link.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use folkmoot_contract::{Block, DELAY_MS_MAX};
use folkmoot_terminal::exit::Error;

use crate::processes::HostNetwork;

/// Begins or ends a fault. A fault that does not fit the state of its node, such as `Kill` of a node that is off, does
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// For each `(from, to)`, no message of `from` arrives at `to`. This also holds for a node that starts later.
    Cut(Vec<(usize, usize)>),
    /// Ends one `Cut` of these directions. A direction stays cut while another `Cut` has it.
    Mend(Vec<(usize, usize)>),
    /// Ends all cuts, delays and pauses. It starts no node.
    Heal,
    /// Delays each message to and from a node. Zero ends the delay. Between two slow nodes, the delays add up.
    Slow(usize, Duration),
    /// SIGKILL.
    Kill(usize),
    /// SIGTERM.
    Stop(usize),
    /// Starts a node that is off or has ended, with its earlier ports and data.
    Start(usize),
    /// SIGSTOP.
    Pause(usize),
    /// SIGCONT.
    Resume(usize),
    /// Sets the wall clock of a running node ahead by so many milliseconds, until the next `Clock` or the next start.
    Clock(usize, i64),
}

impl Fault {
    /// Cuts each group from the other groups. A node that is in no group keeps all its links.
    pub fn partition<G: AsRef<[usize]>>(groups: &[G]) -> Self {
        let members =
            groups.iter().enumerate().flat_map(|(group, nodes)| nodes.as_ref().iter().map(move |n| (group, *n)));
        let members: Vec<(usize, usize)> = members.collect();
        let pairs = members.iter().flat_map(|from| members.iter().map(move |to| (from, to)));
        Self::Cut(pairs.filter(|(from, to)| from.0 != to.0).map(|(from, to)| (from.1, to.1)).collect())
    }

    /// Cuts only the direction from the nodes in `from` to the nodes in `to`.
    pub fn one_way(from: &[usize], to: &[usize]) -> Self {
        Self::Cut(from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect())
    }

    /// Refuses a fault that a cluster of `count` nodes cannot have.
    pub(super) fn check(&self, count: usize) -> Result<(), Error> {
        let highest = match self {
            Self::Slow(_, delay) if *delay > DELAY_MAX => {
                return Err(Error::Usage(format!("a node can be slow by at most {} s", DELAY_MAX.as_secs())));
            }
            Self::Heal => None,
            Self::Cut(pairs) | Self::Mend(pairs) => pairs.iter().map(|(from, to)| *from.max(to)).max(),
            Self::Kill(node) | Self::Stop(node) | Self::Start(node) | Self::Pause(node) | Self::Resume(node) => {
                Some(*node)
            }
            Self::Slow(node, _) | Self::Clock(node, _) => Some(*node),
        };
        match highest.filter(|node| *node >= count) {
            Some(node) => Err(Error::Usage(format!("there is no {} among {count} nodes", super::node_name(node)))),
            None => Ok(()),
        }
    }
}

/// A link has two ends, and both can be slow.
const DELAY_MAX: Duration = Duration::from_millis(DELAY_MS_MAX / 2);

/// A network in which each node has its own namespace, and which can drop packets. It needs root.
pub trait Packets: Debug + Send + Sync {
    /// The namespace of each node.
    fn seats(&self) -> Vec<HostNetwork>;

    /// Drops the packets of exactly these directions `(from, to)`.
    fn set_cuts(&self, cuts: &BTreeSet<(usize, usize)>) -> Result<(), Error>;

    /// True if no other host can dial this one. No node joins through it.
    fn is_behind_nat(&self, host: usize) -> bool;
}

/// The cuts and delays that hold now.
#[derive(Debug, Clone, Default)]
pub struct Links {
    /// The number of cuts of each direction `(from, to)`.
    cuts: BTreeMap<(usize, usize), usize>,
    delays: BTreeMap<usize, Duration>,
}

impl Links {
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.contains_key(&(from, to))
    }

    /// The directions `(from, to)` that are cut.
    pub fn cuts(&self) -> BTreeSet<(usize, usize)> {
        self.cuts.keys().copied().collect()
    }

    /// Zero unless the node is slow.
    pub fn delay(&self, node: usize) -> Duration {
        self.delays.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn record(&mut self, fault: &Fault) {
        match fault {
            Fault::Cut(pairs) => {
                pairs.iter().filter(|(from, to)| from != to).for_each(|pair| *self.cuts.entry(*pair).or_default() += 1);
            }
            Fault::Mend(pairs) => {
                for pair in pairs {
                    if let Some(count @ 2..) = self.cuts.remove(pair) {
                        self.cuts.insert(*pair, count - 1);
                    }
                }
            }
            Fault::Slow(node, delay) => _ = self.delays.insert(*node, *delay),
            Fault::Heal => *self = Self::default(),
            _ => {}
        }
    }

    pub(super) fn without_cuts(&self) -> Self {
        Self { cuts: BTreeMap::new(), delays: self.delays.clone() }
    }

    /// The faults that the node `here` carries out. `ids` has the id of each node that has ever run.
    pub(super) fn block(&self, here: usize, ids: &BTreeMap<usize, String>) -> Block {
        let mut block = Block::default();
        for (there, id) in ids.iter().filter(|(there, _)| **there != here) {
            match (self.is_cut(*there, here), self.is_cut(here, *there)) {
                (true, true) => block.peers.push(id.clone()),
                (true, false) => block.muted.push(id.clone()),
                (false, _) => {}
            }
            let delay = self.delay(here) + self.delay(*there);
            block.delays_ms.extend((!delay.is_zero()).then(|| (id.clone(), delay.as_millis() as u64)));
        }
        block
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn blocks(faults: &[Fault]) -> serde_json::Value {
        let mut links = Links::default();
        let ids = ["a", "b", "c"].map(String::from).into_iter().enumerate().collect();
        faults.iter().for_each(|fault| links.record(fault));
        json!([0, 1, 2].map(|node| links.block(node, &ids)))
    }

    #[test]
    fn a_partition_blocks_at_both_ends_and_one_direction_mutes_at_the_receiver() {
        let parted = blocks(&[Fault::partition(&[vec![0], vec![1, 2]])]);
        assert_eq!(parted, json!([{"peers": ["b", "c"]}, {"peers": ["a"]}, {"peers": ["a"]}]));
        let one_way = blocks(&[Fault::one_way(&[0], &[1])]);
        assert_eq!(one_way, json!([{"peers": []}, {"peers": [], "muted": ["a"]}, {"peers": []}]));
    }

    #[test]
    fn a_direction_stays_cut_until_all_its_cuts_have_ended() {
        let cut = || Fault::Cut(vec![(0, 1)]);
        let mend = || Fault::Mend(vec![(0, 1)]);
        assert_eq!(blocks(&[cut(), cut(), mend()]), blocks(&[cut()]));
        assert_eq!(blocks(&[cut(), cut(), mend(), mend()]), blocks(&[]));
        assert_eq!(blocks(&[cut(), cut(), Fault::Heal]), blocks(&[]));
    }

    #[test]
    fn a_slow_node_delays_both_directions() {
        let slow = blocks(&[Fault::Slow(0, Duration::from_millis(200)), Fault::Slow(1, Duration::from_millis(30))]);
        let delays = [0, 1, 2].map(|node| &slow[node]["delays_ms"]);
        assert_eq!(json!(delays), json!([{"b": 230, "c": 200}, {"a": 230, "c": 30}, {"a": 200, "b": 30}]));
    }
}
