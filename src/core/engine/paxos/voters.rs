//! The voters: the nodes that take part in consensus, and the rules for changing that set.
//!
//! The voters are a versioned set. A change goes through a joint version, in which a decision needs a majority of the
//! old set and a majority of the new set (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm",
//! 2014, section 6). Acceptors refuse questions that name an older version than they know. So once a majority of the
//! old set knows of the change, the old set can no longer decide alone. Before the change is complete, both sets accept
//! the value of every register.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use folkmoot_base::ParseError;
use serde::{Deserialize, Serialize};

use crate::clock::NodeId;
use crate::clock::id::{parse_error, parse_hex, write_hex};

/// The id of the storage in which a voter keeps its Paxos promises. A new store gets a new id, so that a node that has
/// lost its promises cannot pass for the voter that made them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StoreId(pub [u8; 16]);

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}

/// Reads 32 hex digits, as `Display` writes them.
impl FromStr for StoreId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_hex(text).map(Self).ok_or_else(|| parse_error(text, "id of an acceptor's store (32 hex digits)"))
    }
}

impl fmt::Debug for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0[..3])
    }
}

/// The identity of a voter: a node, and the store that holds its promises. A store that was rebuilt, restored or copied
/// may have forgotten promises. So with a new store, the node is a new voter, and the others must admit it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Voter {
    /// The id of the node.
    pub node: NodeId,
    /// Identifies the store that holds the promises of the node.
    pub store: StoreId,
}

/// The set of nodes that vote in consensus, with the version of this configuration. During a change, it holds both the
/// old and the new set (joint consensus).
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Voters {
    /// Starts at 1. A later version always wins.
    pub version: u64,
    /// Sorted, without duplicates.
    pub set: Vec<Voter>,
    /// The next set, during a change. Decisions then need majorities of both sets.
    pub next: Option<Vec<Voter>>,
}

/// The maximum number of voters. More voters make every decision slower and no safer.
pub const VOTERS_MAX: usize = 9;

/// The number of versions of the voters in one epoch. See [`Voters::floor`].
const EPOCH: u64 = 1 << 20;
/// A recovery skips this many versions, because nobody knows which numbers the lost voters used.
const RECOVERY: u64 = 1 << 44;

impl Voters {
    /// Starts a new epoch with one voter that decides alone. An operator requests this when a majority is lost for
    /// good. Decisions that only the lost voters know are forgotten. So new tokens and versions start above any number
    /// that the lost voters may have issued. See [`Voters::floor`].
    pub fn recovered_by(voter: Voter, known: Option<&Self>, wall_ms: u64) -> Self {
        Self::alone(voter, known.map_or(0, Self::floor).saturating_add(RECOVERY), wall_ms)
    }

    /// Like [`Voters::recovered_by`], for a checkpoint from the time `taken_ms` with tokens up to `token_max`. After a
    /// recovery, tokens can be above the floor that the wall clock gives. The restore keeps this distance, so a later
    /// restore still starts higher.
    pub fn restored_by(voter: Voter, token_max: u64, taken_ms: u64, wall_ms: u64) -> Self {
        // A checkpoint from the future means that a clock is wrong. Use this host's clock if it gives a floor above
        // `token_max`. The fixed step is only a fallback, because it gives the same tokens in every restore.
        let step = if floor_at(wall_ms) > token_max { 0 } else { RECOVERY };
        let since = floor_at(wall_ms).checked_sub(floor_at(taken_ms)).unwrap_or(step);
        Self::alone(voter, (token_max / EPOCH * EPOCH).saturating_add(EPOCH + since), wall_ms)
    }

    /// Uses the time, so that two starts from the same backup get different epochs.
    fn alone(voter: Voter, floor_min: u64, wall_ms: u64) -> Self {
        Self { version: floor_min.max(floor_at(wall_ms)).saturating_add(1), set: vec![voter], next: None }
    }

    /// The same voters in a new epoch. `round` is the highest ballot round so far. Returns `None` during a change of
    /// voters.
    pub fn in_new_epoch(&self, round: u64) -> Option<Self> {
        let floor = (self.version.max(round) / EPOCH + 1) * EPOCH;
        self.next.is_none().then(|| Self { version: floor + 1, ..self.clone() })
    }

    /// The lower bound of this epoch. All its ballots, tokens and field versions are above this number.
    pub fn floor(&self) -> u64 {
        self.version / EPOCH * EPOCH
    }

    /// The first voters: only the founder of the cluster.
    pub fn founded_by(voter: Voter) -> Self {
        Self { version: 1, set: vec![voter], next: None }
    }

    /// The voters of both sets, in order.
    pub fn all(&self) -> Vec<Voter> {
        let mut all: Vec<Voter> = self.set.iter().chain(self.next.iter().flatten()).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The nodes of all voters, in order.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.set.iter().chain(self.next.iter().flatten()).map(|voter| voter.node).collect()
    }

    /// True if `has` is true for a majority of the voters. During a change, both sets need such a majority.
    pub fn is_quorum(&self, has: impl Fn(&Voter) -> bool) -> bool {
        let majority = |set: &[Voter]| set.iter().filter(|voter| has(voter)).count() > set.len() / 2;
        majority(&self.set) && self.next.as_deref().is_none_or(majority)
    }

    /// True if the voter is in the current set or in the next one.
    pub fn contains(&self, voter: &Voter) -> bool {
        self.set.contains(voter) || self.next.as_ref().is_some_and(|next| next.contains(voter))
    }

    /// The voters that have this node id, whatever their store id is.
    pub fn with_node(&self, node: &NodeId) -> impl Iterator<Item = &Voter> {
        self.set.iter().chain(self.next.iter().flatten()).filter(move |voter| voter.node == *node)
    }

    /// True if these voters are well-formed. Use it to check voters from another node.
    pub fn is_well_formed(&self) -> bool {
        let set = |set: &Vec<Voter>| {
            !set.is_empty() && set.len() <= VOTERS_MAX && set.windows(2).all(|pair| pair[0] < pair[1])
        };
        self.version > 0 && self.version < u64::MAX && set(&self.set) && self.next.iter().all(set)
    }

    /// Begins a change to `set`. Returns `None` if another change is running, if `set` equals the current set, or if
    /// its size is invalid.
    pub fn begin(&self, mut set: Vec<Voter>) -> Option<Self> {
        set.sort_unstable();
        set.dedup();
        let may_begin = self.next.is_none() && (1..=VOTERS_MAX).contains(&set.len()) && set != self.set;
        may_begin.then(|| Self { version: self.version + 1, set: self.set.clone(), next: Some(set) })
    }

    /// The last step of a change. `None` if there is no change.
    pub fn complete(&self) -> Option<Self> {
        Some(Self { version: self.version + 1, set: self.next.clone()?, next: None })
    }
}

/// The seconds since 1970 × 2^21. No cluster uses tokens that fast. The upper limit keeps tokens exact in JavaScript.
fn floor_at(wall_ms: u64) -> u64 {
    (wall_ms / 1_000).min(u32::MAX.into()) << 21
}

#[cfg(test)]
mod tests {
    use super::super::samples::voter;
    use super::*;

    #[test]
    fn a_recovery_gives_higher_tokens_than_the_one_before() {
        let backup = Voters::founded_by(voter(1));
        let now_ms = 1_800_000_000_000;
        let first = Voters::recovered_by(voter(1), Some(&backup), now_ms);
        let from_same_backup = Voters::recovered_by(voter(1), Some(&backup), now_ms + 1_000);
        assert!(from_same_backup.floor() >= first.floor() + EPOCH);
        let with_wrong_clock = Voters::recovered_by(voter(1), Some(&first), 0);
        assert!(with_wrong_clock.floor() >= first.floor() + RECOVERY);
        assert!(Voters::recovered_by(voter(1), None, u64::MAX).version < 1 << 53);
    }

    #[test]
    fn a_later_restore_gives_higher_tokens_even_if_they_are_ahead_of_the_time() {
        let taken_ms = 1_800_000_000_000;
        let floor = |token_max, wall_ms| Voters::restored_by(voter(1), token_max, taken_ms, wall_ms).floor();
        assert_eq!(floor(7, taken_ms + 5_000), 1_800_000_005 << 21);
        let ahead = floor_at(taken_ms) + RECOVERY + 7;
        assert!(ahead < floor(ahead, taken_ms) && floor(ahead, taken_ms) < floor(ahead, taken_ms + 1_000));
        assert!(floor(ahead, 0) > ahead + RECOVERY, "the clock is wrong");
        let usual = floor_at(taken_ms - 9_000);
        assert!(floor(usual, taken_ms - 5_000) < floor(usual, taken_ms - 4_000), "the writer's clock was ahead");
    }

    fn voters(set: &[u8], next: Option<&[u8]>) -> Voters {
        let of = |set: &[u8]| set.iter().map(|n| voter(*n)).collect::<Vec<_>>();
        Voters { version: 1, set: of(set), next: next.map(of) }
    }

    #[test]
    fn a_quorum_is_a_majority_and_needs_both_sets_during_a_change() {
        let has = |names: &'static [u8]| move |voter: &Voter| names.contains(&voter.node.0[0]);
        assert!(voters(&[1], None).is_quorum(has(&[1])));
        assert!(!voters(&[1, 2], None).is_quorum(has(&[1])), "half is no majority");
        assert!(voters(&[1, 2, 3], None).is_quorum(has(&[1, 3])));
        let changing = voters(&[1, 2, 3], Some(&[3, 4, 5]));
        assert!(!changing.is_quorum(has(&[1, 2])), "a majority of the old set only");
        assert!(!changing.is_quorum(has(&[3, 4])), "a majority of the new set only");
        assert!(changing.is_quorum(has(&[1, 3, 4])));
        assert_eq!(changing.all().len(), 5);
    }

    #[test]
    fn a_node_with_a_new_store_is_a_new_voter() {
        let rebuilt = Voter { store: StoreId([9; 16]), ..voter(1) };
        assert!(!voters(&[1, 2, 3], None).contains(&rebuilt));
        assert_eq!(voters(&[1, 2, 3], None).with_node(&rebuilt.node).collect::<Vec<_>>(), [&voter(1)]);
    }

    #[test]
    fn one_change_ends_before_the_next_begins() {
        let first = voters(&[1], None);
        let joint = first.begin(vec![voter(2), voter(1)]).unwrap();
        assert_eq!((joint.version, joint.next.as_deref()), (2, Some(&[voter(1), voter(2)][..])));
        assert_eq!(joint.begin(vec![voter(3)]), None, "a change is under way");
        let done = joint.complete().unwrap();
        assert_eq!((done.version, done.set.len(), done.complete()), (3, 2, None));
        assert_eq!(done.begin(done.set.clone()), None, "the same set");
        assert_eq!(done.begin(Vec::new()), None, "an empty set");
    }
}
