//! The gossip protocol that spreads new cluster keys during a rotation, and tells each node which keys the others have.
//! Nothing here touches the network or the disk.
//!
//! Each node keeps a table with the [`HeldKeys`] of every member, and sends the changed rows to its neighbours. It
//! sends a key to each neighbour that is among the key's recipients and lacks the key. So both the rows and the keys
//! also reach members without a direct link.

use std::collections::BTreeMap;

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::codec::decode_serde;
use serde::{Deserialize, Serialize};

use super::key::{KeyGeneration, KeyId};
use super::keyring::{Keyring, NEXT_MAX};
use crate::net::LinkId;
use crate::secret;

/// The first byte of a message about keys. A message of the engine begins with its format version.
const MESSAGE_TAG: u8 = 0xff;
/// The engine knows at most this many peers.
const ROWS_MAX: usize = 4_096;
/// Key numbers have a limit: the seconds since 1970, plus this margin. A higher number is forged. Without a limit, a
/// forger could use up all numbers. The limit grows every second, so the next rotation can exceed any forged number.
const NUMBERS_AHEAD_MAX: u64 = 1_000;

/// The ids of the cluster keys that one node has on its disk: the key in use, and the newest one. Nodes gossip these
/// ids, so that a rotation can tell who has received its key and who has switched to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldKeys {
    pub current: KeyId,
    /// The newest of its next keys, or the current key.
    pub newest: KeyId,
}

impl HeldKeys {
    pub fn of(ring: &Keyring) -> Option<Self> {
        Some(Self { current: ring.current.as_ref()?.id(), newest: ring.keys().last()?.id() })
    }

    /// The higher of the two key numbers. In a forged row, `current` can be higher than `newest`.
    fn number_max(&self) -> u64 {
        self.current.number.max(self.newest.number)
    }

    /// True if the node has this key, or already uses a newer one.
    pub fn has(&self, key: KeyId) -> bool {
        self.newest == key || self.current >= key
    }
}

/// A message of the gossip about cluster keys: changed rows of the table of who has which key, or a key itself.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum KeyMessage {
    Holdings(Vec<(NodeId, HeldKeys)>),
    Key(KeyGeneration),
}

impl KeyMessage {
    pub fn is_key_message(bytes: &[u8]) -> bool {
        bytes.first() == Some(&MESSAGE_TAG)
    }

    pub fn encode(&self) -> Vec<u8> {
        [&[MESSAGE_TAG], secret::encode(self).as_slice()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let is_bounded = |message: &Self| !matches!(message, Self::Key(key) if key.recipients.len() > ROWS_MAX);
        decode_serde(bytes.strip_prefix(&[MESSAGE_TAG])?).ok().filter(is_bounded)
    }
}

/// One node's state in the gossip about cluster keys: who has which key, what was sent on each link, and the keys that
/// have just arrived.
#[derive(Debug, Default)]
pub(super) struct KeyGossip {
    /// Each holding, with the value of `changes` after its last change.
    table: BTreeMap<NodeId, (HeldKeys, u64)>,
    changes: u64,
    sent: BTreeMap<LinkId, SentOnLink>,
    /// Keys that have arrived, but may not be on the disk yet. In ascending order.
    received: Vec<KeyGeneration>,
}

/// What the gossip about cluster keys has already sent to one peer, so that it sends nothing twice: the table of who
/// has which key, up to this value of `KeyGossip::changes`, and these keys.
#[derive(Debug, Default)]
struct SentOnLink {
    changes: u64,
    keys: Vec<KeyId>,
}

impl KeyGossip {
    pub fn held_keys(&self, node: &NodeId) -> Option<HeldKeys> {
        self.table.get(node).map(|(holding, _)| *holding)
    }

    /// The highest key number that any node is known to have.
    pub fn number_max(&self) -> u64 {
        self.table.values().map(|(holding, _)| holding.number_max()).max().unwrap_or(0)
    }

    /// Merges a row into the table. A node only ever gets newer keys, so the higher ids win.
    pub fn merge_row(&mut self, node: NodeId, holding: HeldKeys) {
        let known = self.held_keys(&node);
        let old = known.unwrap_or_default();
        let merged = HeldKeys { current: old.current.max(holding.current), newest: old.newest.max(holding.newest) };
        if known != Some(merged) && (known.is_some() || self.table.len() < ROWS_MAX) {
            self.changes += 1;
            self.table.insert(node, (merged, self.changes));
        }
    }

    /// Drops the rows of nodes that are not members, if the table is full. Until then they stay, because such a node
    /// can still become a member, and nobody sends its row again.
    pub fn make_room(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        if self.table.len() >= ROWS_MAX {
            self.table.retain(|node, _| is_member(node));
        }
    }

    /// Drops the rows of nodes that can never be members again. Each new link would carry them.
    pub fn remove_forgotten(&mut self, is_forgotten: impl Fn(&NodeId) -> bool) {
        self.table.retain(|node, _| !is_forgotten(node));
    }

    pub fn on_message(&mut self, message: KeyMessage, wall_ms: u64) {
        let is_forged = |number: u64| number > wall_ms / 1_000 + NUMBERS_AHEAD_MAX;
        match message {
            KeyMessage::Holdings(mut rows) => {
                rows.retain(|(_, holding)| !is_forged(holding.number_max()));
                rows.into_iter().for_each(|(node, holding)| self.merge_row(node, holding));
            }
            KeyMessage::Key(key) if is_forged(key.number) => {}
            KeyMessage::Key(key) => {
                if let Err(at) = self.received.binary_search_by_key(&key.id(), KeyGeneration::id) {
                    self.received.insert(at, key);
                }
                if self.received.len() > NEXT_MAX {
                    self.received.remove(0);
                }
            }
        }
    }

    /// Adds the received keys to `ring`. Switches to a next key if any node already uses it.
    pub fn apply_to_keyring(&self, ring: &mut Keyring) {
        self.received.iter().for_each(|key| ring.add_next(key.clone()));
        let is_used = |id: &KeyId| self.table.values().any(|(holding, _)| holding.current == *id);
        if let Some(id) = ring.next.iter().rev().map(KeyGeneration::id).find(is_used) {
            ring.switch_to(id);
        }
    }

    /// The messages that are due on `links`. `ring` must be on the disk.
    pub fn poll_messages(&mut self, ring: &Keyring, links: &[(NodeId, LinkId)]) -> Vec<(NodeId, LinkId, KeyMessage)> {
        // Drop the keys that the ring refuses. Otherwise they would fill the list, and keep later keys out.
        self.received.retain(|key| ring.is_new_key(key));
        let keys: Vec<(KeyId, &KeyGeneration)> = ring.keys().map(|key| (key.id(), key)).collect();
        let mut before = std::mem::take(&mut self.sent);
        let mut due = Vec::new();
        for &(peer, link) in links {
            let mut sent = before.remove(&link).unwrap_or_default();
            let since = std::mem::replace(&mut sent.changes, self.changes);
            if since < self.changes {
                let changed = self.table.iter().filter(|(_, (_, changed))| *changed > since);
                due.push((peer, link, KeyMessage::Holdings(changed.map(|(node, row)| (*node, row.0)).collect())));
            }
            sent.keys.retain(|id| keys.iter().any(|(held, _)| held == id));
            for (id, key) in &keys {
                let lacks = self.held_keys(&peer).is_some_and(|holding| !holding.has(*id));
                if lacks && key.has_recipient(&peer) && !sent.keys.contains(id) {
                    sent.keys.push(*id);
                    due.push((peer, link, KeyMessage::Key((*key).clone())));
                }
            }
            self.sent.insert(link, sent);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::codec::encode_serde;

    use super::*;
    use crate::secret::Secret;

    /// Nodes in a row. Each has links only with its two neighbours.
    struct Row(Vec<(Keyring, KeyGossip)>);

    const NOW_MS: u64 = 1_800_000_000_000;

    fn id(index: usize) -> NodeId {
        NodeId([index as u8; 32])
    }

    impl Row {
        fn new(nodes: usize) -> Self {
            let mut ring = Keyring::new();
            ring.adopt(KeyGeneration::generate(Secret::default()));
            Self((0..nodes).map(|_| (ring.clone(), KeyGossip::default())).collect())
        }

        fn settle(&mut self) {
            while (0..self.0.len()).filter(|index| self.step(*index)).count() > 0 {}
        }

        /// Returns true if the node has sent a message.
        fn step(&mut self, index: usize) -> bool {
            let near = (0..self.0.len()).filter(|other| other.abs_diff(index) == 1);
            let links: Vec<_> = near.map(|other| (id(other), LinkId(other as u64))).collect();
            let (ring, gossip) = &mut self.0[index];
            gossip.apply_to_keyring(ring);
            gossip.merge_row(id(index), HeldKeys::of(ring).unwrap());
            let due = gossip.poll_messages(ring, &links);
            for (_, link, message) in &due {
                self.0[link.0 as usize].1.on_message(KeyMessage::decode(&message.encode()).unwrap(), NOW_MS);
            }
            !due.is_empty()
        }

        fn offer(&mut self, recipients: usize) -> KeyId {
            let number = self.0[0].1.number_max().max(1) + 1;
            let key = KeyGeneration {
                number,
                recipients: (0..recipients).map(id).collect(),
                ..KeyGeneration::generate(Secret::default())
            };
            self.0[0].0.add_next(key.clone());
            self.settle();
            key.id()
        }

        fn numbers(&self) -> Vec<(u64, u64)> {
            let holdings = self.0.iter().filter_map(|(ring, _)| HeldKeys::of(ring));
            holdings.map(|holding| (holding.current.number, holding.newest.number)).collect()
        }
    }

    #[test]
    fn the_bytes_of_protocol_1_stay() {
        let secret = Secret::new(&[3; 32]);
        let ca_seed = Secret::new(&[4; 32]);
        let key = KeyMessage::Key(KeyGeneration { number: 2, secret, ca_seed, recipients: vec![id(5)] });
        assert_eq!(key.encode(), [&[255, 1, 2][..], &[3; 32], &[4; 32], &[1], &[5; 32]].concat());
        let mut holding = HeldKeys::default();
        holding.current.number = 6;
        holding.newest.number = 7;
        let holdings = KeyMessage::Holdings(vec![(id(5), holding)]);
        assert_eq!(holdings.encode(), [&[255, 0, 1][..], &[5; 32], &[6], &[0; 8], &[7], &[0; 8]].concat());
    }

    #[test]
    fn a_key_reaches_distant_recipients_and_nobody_else() {
        let mut row = Row::new(41);
        let key = row.offer(40);
        assert_eq!(row.numbers(), [vec![(1, 2); 40], vec![(1, 1)]].concat());
        assert!(row.0[0].1.held_keys(&id(39)).unwrap().has(key), "the first node learns who has the key");
        row.0[0].0.switch_to(key);
        row.settle();
        assert_eq!(row.numbers(), [vec![(2, 2); 40], vec![(1, 1)]].concat());
    }

    #[test]
    fn a_forged_key_number_does_not_use_up_the_numbers() {
        let mut row = Row::new(2);
        row.0[1].0.adopt(KeyGeneration {
            number: u64::MAX,
            recipients: vec![id(0)],
            ..KeyGeneration::generate(Secret::default())
        });
        row.settle();
        assert_eq!((row.0[0].1.number_max(), row.numbers()[0]), (1, (1, 1)));
    }

    #[test]
    fn no_forged_message_blocks_a_later_rotation() {
        let old = KeyGeneration::generate(Secret::default());
        let highest = (NOW_MS - 1_000) / 1_000 + NUMBERS_AHEAD_MAX;
        let forged = |number| KeyGeneration { number, ..old.clone() };
        let row_of = |current, newest| KeyMessage::Holdings(vec![(id(1), HeldKeys { current, newest })]);
        for messages in [
            vec![row_of(KeyId::default(), forged(highest).id())],
            vec![row_of(forged(500).id(), KeyId::default())],
            (500..).take(NEXT_MAX).map(|number| KeyMessage::Key(forged(number))).collect(),
        ] {
            let mut row = Row::new(3);
            let current = KeyGeneration { number: 2, ..KeyGeneration::generate(Secret::default()) };
            for (ring, _) in &mut row.0 {
                ring.current = Some(old.clone());
                ring.adopt(current.clone());
            }
            messages.into_iter().for_each(|message| row.0[2].1.on_message(message, NOW_MS - 1_000));
            row.settle();
            let key = row.offer(3);
            row.0[0].0.switch_to(key);
            row.settle();
            assert_eq!(row.numbers(), [(key.number, key.number); 3]);
        }
    }

    #[test]
    fn a_rotation_ends_even_if_all_nodes_restart_after_the_first_switch() {
        let mut row = Row::new(3);
        let key = row.offer(3);
        row.0[0].0.switch_to(key);
        for (ring, gossip) in &mut row.0 {
            *ring = decode_serde(&encode_serde(ring)).unwrap();
            *gossip = KeyGossip::default();
        }
        row.settle();
        assert_eq!(row.numbers(), [(2, 2); 3]);
    }
}
