//! The cuts and delays that hold, and what they mean for the links of each node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_contract::Block;

use super::fault::Fault;

/// The cuts and delays that hold now.
///
/// A cut that does not mention a [guest](super::Guest) treats it like its host. So no guest bridges a cut, however late
/// it joins.
#[derive(Debug, Clone, Default)]
pub struct Links {
    cuts: Vec<Cut>,
    delays: BTreeMap<usize, Duration>,
    /// The host of each guest. It can be an earlier guest.
    hosts: BTreeMap<usize, usize>,
    /// True if a guest is as slow as its host.
    pub(super) guests_share_delays: bool,
}

#[derive(Debug, Clone)]
struct Cut {
    /// The directions `(from, to)`.
    pairs: BTreeSet<(usize, usize)>,
    mentioned: BTreeSet<usize>,
}

impl Links {
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts
            .iter()
            .any(|cut| cut.pairs.contains(&(self.stand_in(from, &cut.mentioned), self.stand_in(to, &cut.mentioned))))
    }

    /// The directions `(from, to)` that the cuts mention.
    pub fn cuts(&self) -> BTreeSet<(usize, usize)> {
        self.cuts.iter().flat_map(|cut| &cut.pairs).copied().collect()
    }

    /// True if [`Fault::Mend`] of these directions would end a cut for each of them.
    pub fn can_mend(&self, pairs: &[(usize, usize)]) -> bool {
        let cut = self.cuts();
        self.find_cut(pairs).is_some() || pairs.iter().all(|pair| cut.contains(pair))
    }

    /// Zero unless the node is slow.
    pub fn delay(&self, node: usize) -> Duration {
        let node = if self.guests_share_delays { self.host_of(node) } else { node };
        self.delays.get(&node).copied().unwrap_or_default()
    }

    /// The node whose side `node` shares in a cut that mentions these nodes. It is `node` itself, except for a guest
    /// that is not mentioned.
    pub fn stand_in(&self, mut node: usize, mentioned: &BTreeSet<usize>) -> usize {
        while !mentioned.contains(&node)
            && let Some(host) = self.hosts.get(&node)
        {
            node = *host;
        }
        node
    }

    /// The driver's own node through which a guest came. For such a node, it is the node itself.
    pub fn host_of(&self, node: usize) -> usize {
        self.stand_in(node, &BTreeSet::new())
    }

    pub(super) fn add_guest(&mut self, guest: usize, host: usize) {
        self.hosts.insert(guest, host);
    }

    pub(super) fn has_cuts(&self) -> bool {
        !self.cuts.is_empty()
    }

    pub(super) fn record(&mut self, fault: &Fault) {
        match fault {
            Fault::Cut(pairs) => {
                let pairs: BTreeSet<_> = pairs.iter().copied().filter(|(from, to)| from != to).collect();
                let mentioned = pairs.iter().flat_map(|(from, to)| [*from, *to]).collect();
                self.cuts.push(Cut { pairs, mentioned });
            }
            Fault::Mend(pairs) => self.mend(pairs),
            Fault::Slow(node, delay) => _ = self.delays.insert(*node, *delay),
            Fault::Heal => {
                self.cuts.clear();
                self.delays.clear();
            }
            _ => {}
        }
        self.cuts.retain(|cut| !cut.pairs.is_empty());
    }

    fn mend(&mut self, pairs: &[(usize, usize)]) {
        if let Some(index) = self.find_cut(pairs) {
            self.cuts.remove(index);
            return;
        }
        for pair in pairs {
            if let Some(cut) = self.cuts.iter_mut().find(|cut| cut.pairs.contains(pair)) {
                cut.pairs.remove(pair);
            }
        }
    }

    /// The cut that has exactly these directions, apart from those of guests that it does not mention.
    fn find_cut(&self, pairs: &[(usize, usize)]) -> Option<usize> {
        let fits = |cut: &Cut| {
            let counts = |node: usize| self.stand_in(node, &cut.mentioned) == node;
            let counted = pairs.iter().copied().filter(|(from, to)| counts(*from) && counts(*to));
            counted.collect::<BTreeSet<_>>() == cut.pairs
        };
        let fitting = self.cuts.iter().enumerate().filter(|(_, cut)| fits(cut));
        fitting.max_by_key(|(_, cut)| cut.pairs.len()).map(|(index, _)| index)
    }

    /// The faults that the node `here` carries out. `ids` has the id of each node that has ever run. With `has_packets`,
    /// the network carries out the cuts between the driver's own nodes.
    pub(super) fn block(&self, here: usize, ids: &BTreeMap<usize, String>, has_packets: bool) -> Block {
        let mut block = Block::default();
        for (there, id) in ids.iter().filter(|(there, _)| **there != here) {
            let is_up_to_nodes = !has_packets || self.hosts.contains_key(&here) || self.hosts.contains_key(there);
            match (is_up_to_nodes && self.is_cut(*there, here), self.is_cut(here, *there)) {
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
        json!([0, 1, 2].map(|node| links.block(node, &ids, false)))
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

    #[test]
    fn a_guest_shares_the_side_of_its_host_unless_the_cut_mentions_it() {
        let mut links = Links::default();
        links.add_guest(2, 0);
        links.record(&Fault::partition(&[vec![0], vec![1, 2]]));
        links.add_guest(3, 0);
        links.add_guest(4, 2);
        assert_eq!([1, 2, 3, 4].map(|node| links.is_cut(0, node)), [true, true, false, true]);
        assert_eq!([0, 1, 2, 4].map(|node| links.is_cut(node, 3)), [false, true, true, true]);

        // The end of a cut of one node names all others, also the guests that have come since.
        links.record(&Fault::Mend(Fault::directions_between(&[vec![0], vec![1, 2, 3, 4]])));
        assert!(!links.has_cuts());
    }
}
