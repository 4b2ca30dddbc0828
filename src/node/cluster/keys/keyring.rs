//! The keyring of a node: its current cluster key, the keys of unfinished rotations, and the retired keys. The node
//! stores the keyring in the file `cluster.keys` of its data directory.

use folkmoot_core::clock::ClusterId;
use folkmoot_core::document::codec::decode_serde;
use serde::{Deserialize, Serialize};

use super::join::JoinTarget;
use super::key::{KeyGeneration, KeyId};
use crate::net::NetworkKeys;
use crate::secret::{self, Secret};
use crate::store::{DataDir, DataDirError};

/// Each interrupted rotation leaves one next key, until a later rotation succeeds.
pub(super) const NEXT_MAX: usize = 4;
/// Retired keys let this node tell a peer that its key is old. A peer that missed more rotations than this gets no such
/// notice. Each retired key adds about 1 µs to the refusal of a connection.
const RETIRED_MAX: usize = 32;

/// The cluster keys of a node, and the cluster that they belong to. This is the content of the file `cluster.keys`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Keyring {
    /// The CA seed of a node without a cluster key.
    own_ca_seed: Secret,
    pub current: Option<KeyGeneration>,
    /// The keys of rotations that have not ended, in ascending order. All are newer than `current`.
    pub next: Vec<KeyGeneration>,
    /// The keys that were replaced, the oldest first.
    retired: Vec<Secret>,
    /// The public part of the last join string.
    pub target: Option<JoinTarget>,
    /// The cluster of this node. The store also has this id, but the store can be damaged or be in memory.
    pub cluster: Option<ClusterId>,
}

impl Keyring {
    pub fn new() -> Self {
        let next = Vec::new();
        let retired = Vec::new();
        Self { own_ca_seed: Secret::random(), current: None, next, retired, target: None, cluster: None }
    }

    pub fn load(dir: &DataDir) -> Result<Option<Self>, DataDirError> {
        dir.read_cluster_keys(|body| decode_serde(body).ok())
    }

    pub fn save(&self, dir: &DataDir) -> Result<(), DataDirError> {
        dir.save_cluster_keys(&secret::encode(self))
    }

    pub fn ca_seed(&self) -> Secret {
        self.current.as_ref().map_or(&self.own_ca_seed, |key| &key.ca_seed).clone()
    }

    /// The current key, and then the next keys.
    pub fn keys(&self) -> impl Iterator<Item = &KeyGeneration> {
        self.current.iter().chain(&self.next)
    }

    pub fn has_retired(&self, key: &KeyGeneration) -> bool {
        self.retired.contains(&key.secret)
    }

    pub fn network_keys(&self) -> Option<NetworkKeys> {
        let next = self.next.iter().map(|key| key.secret.clone()).collect();
        Some(NetworkKeys { current: self.current.as_ref()?.secret.clone(), next, retired: self.retired.clone() })
    }

    /// Takes the key that the operator gave at the start, unless it is older than the current key.
    pub fn adopt(&mut self, key: KeyGeneration) {
        let is_known = |current: &KeyGeneration| current.number > key.number || current.secret == key.secret;
        if self.current.as_ref().is_some_and(is_known) || self.retired.contains(&key.secret) {
            return;
        }
        // Keep the stored copy of a next key, because only that copy names the recipients.
        let key = self.next.iter().find(|next| next.id() == key.id()).cloned().unwrap_or(key);
        // The operator corrects a wrong key with another key of the same number. That is not a rotation.
        self.current.take_if(|current| current.number == key.number);
        self.replace_current(key);
    }

    /// True if the key is newer than the current key, and this node has never had it.
    pub fn is_new_key(&self, key: &KeyGeneration) -> bool {
        let is_newer = self.current.as_ref().is_some_and(|current| current.id() < key.id());
        is_newer && !self.retired.contains(&key.secret) && self.next.iter().all(|next| next.id() != key.id())
    }

    /// Adds the key of a rotation. The node accepts the key from now on, but does not use it yet.
    pub fn add_next(&mut self, key: KeyGeneration) {
        if !self.is_new_key(&key) {
            return;
        }
        self.next.insert(self.next.partition_point(|next| next.id() < key.id()), key);
        if self.next.len() > NEXT_MAX {
            let oldest = self.next.remove(0);
            self.retire(&oldest);
        }
    }

    /// Makes one of the next keys the current key, and retires all older keys.
    pub fn switch_to(&mut self, id: KeyId) {
        if let Some(key) = self.next.iter().find(|key| key.id() == id) {
            self.replace_current(key.clone());
        }
    }

    fn replace_current(&mut self, key: KeyGeneration) {
        let older: Vec<KeyGeneration> = self.next.extract_if(.., |next| next.id() <= key.id()).collect();
        for old in self.current.take().iter().chain(&older).filter(|old| old.secret != key.secret) {
            self.retire(old);
        }
        self.current = Some(key);
    }

    fn retire(&mut self, key: &KeyGeneration) {
        self.retired.push(key.secret.clone());
        if self.retired.len() > RETIRED_MAX {
            self.retired.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> KeyGeneration {
        KeyGeneration { number, ..KeyGeneration::generate(Secret::default()) }
    }

    fn ring(current: &KeyGeneration) -> Keyring {
        Keyring { current: Some(current.clone()), ..Keyring::new() }
    }

    #[test]
    fn a_given_key_replaces_the_current_key_unless_it_is_older() {
        let old = key(1);
        let stored = key(2);
        let corrected = key(2);
        let new = key(3);
        let mut ring = ring(&stored);
        for (given, expected) in [(&old, &stored), (&corrected, &corrected), (&new, &new), (&corrected, &new)] {
            ring.adopt(given.clone());
            assert_eq!(ring.current.as_ref(), Some(expected));
        }
        assert_eq!(ring.retired, [corrected.secret]);
    }

    #[test]
    fn two_keys_with_one_number_end_with_the_same_winner_in_any_order() {
        let first = key(1);
        let a = key(2);
        let b = key(2);
        let winner = |order: [&KeyGeneration; 2]| {
            let mut ring = ring(&first);
            for key in order {
                ring.add_next(key.clone());
                ring.switch_to(key.id());
            }
            (ring.current, ring.next)
        };
        assert_eq!(winner([&a, &b]), winner([&b, &a]));
    }

    #[test]
    fn a_switch_retires_the_keys_of_interrupted_rotations_and_both_lists_are_bounded() {
        let mut ring = ring(&key(1));
        let keys: Vec<KeyGeneration> = (2..100).map(key).collect();
        keys.iter().for_each(|key| ring.add_next(key.clone()));
        assert_eq!((ring.next.len(), ring.retired.len()), (NEXT_MAX, RETIRED_MAX));
        ring.switch_to(keys[96].id());
        assert_eq!(ring.keys().collect::<Vec<_>>(), [&keys[96], &keys[97]]);
        assert!(ring.retired.contains(&keys[95].secret) && !ring.retired.contains(&keys[96].secret));
    }
}
