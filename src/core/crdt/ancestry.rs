//! Finds the *base* for a three-way merge: the latest common ancestor of the concurrent values (*siblings*) of a
//! register. For this purpose, each written value carries a bounded record of its ancestors. The answer depends on the
//! siblings alone, and never on what other members have. It can be "unknown", but it is never a guess.
//!
//! - A *version* is one written value. It descends from the values that it replaces. A removal has no value, so the
//!   next write descends from nothing, whether or not the tombstone still exists.
//! - The *depth* of a version is 1 + the highest depth that it replaces.
//! - A *chain* is a series of versions of one replica, in which each descends from the one before. A replica usually
//!   has one chain in a register. It starts another if a removal took away its last version.
//!
//! An entry stores the last version of each chain among its ancestors. If two siblings name the same chain, both
//! descend from the lower of the two versions. The deepest such version is the base.
//!
//! ```text
//! entry     kind u8 | own version | origin u64 | merged u64 | dropped u64 | ancestor version…
//! version   chain u64 | depth u64 | length of the value u32 (0 = gone) | value
//! ```
//!
//! Numbers are little-endian. [`Value::decode`](super::Value::decode) returns the value of the own version.

use std::cmp::Reverse;
use std::collections::BTreeMap;

pub use folkmoot_base::conflict::NoBase;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::creation::strip_creation_ids;
use super::live::LiveEntry;
use super::value::VALUE_BYTES_MAX;
use crate::clock::ReplicaId;

/// The kind byte of a value with its ancestry. [`strip_ancestry`](super::value) defines the other kind bytes.
pub(super) const BASED: u8 = 8;
/// An entry names this many ancestors, in 640 bytes. So a base survives this many restarts or writers on one side.
pub const ANCESTORS_MAX: usize = 32;
/// An entry keeps the values of this many ancestors. So it is at most five times as large as its value.
pub const VALUES_MAX: usize = 4;
/// A replica remembers at least this many of its chains, and at most twice as many. They take half a megabyte.
const TIPS_KEPT: usize = 16 << 10;
const ENTRY_HEADER: usize = 25;
const VERSION_HEADER: usize = 20;

/// The value of an entry, without its ancestry.
pub fn strip_ancestry(bytes: &[u8]) -> &[u8] {
    own_version(bytes).map_or(strip_creation_ids(bytes), |(own, _)| own.value)
}

/// True if the bytes of an entry have an ancestry.
pub fn has_ancestry(bytes: &[u8]) -> bool {
    own_version(bytes).is_some()
}

/// Wraps a value and further bytes. It has the form of a version with the depth 0, which no real version has.
pub(super) fn encode_envelope(value: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut bytes = vec![BASED];
    RegisterVersion { chain: 0, depth: 0, value }.write(&mut bytes);
    bytes.extend_from_slice(rest);
    bytes
}

/// The inverse of [`encode_envelope`].
pub(super) fn decode_envelope(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = strip_creation_ids(bytes).strip_prefix(&[BASED])?;
    Some((RegisterVersion::read(&mut rest).filter(|own| own.depth == 0)?.value, rest))
}

/// The encoded base of two or more siblings. Every pair of them must have this base.
pub fn merge_base<'a>(siblings: &[LiveEntry<'a>]) -> Result<&'a [u8], NoBase> {
    let siblings: Vec<Ancestry<'a>> = siblings.iter().map(Ancestry::of).collect();
    let origin = common_origin(&siblings).ok_or(NoBase::NotRecorded)?;
    let versions = by_chain(&siblings);
    // The second version of a chain is the deepest one that two siblings share.
    let shared = versions.chunk_by(|a, b| a.chain == b.chain).filter_map(|chain| Some((chain.get(1)?.depth, chain)));
    let (depth, chain) = shared.max_by_key(|(depth, _)| *depth).unwrap_or_default();
    if siblings.iter().any(|sibling| sibling.dropped > depth) {
        return Err(NoBase::Forgotten);
    }
    if chain.is_empty() {
        return Err(if origin == 0 { NoBase::Independent } else { NoBase::NotRecorded });
    }
    let descendants = chain.iter().filter(|version| version.depth >= depth).count();
    // Two siblings that have both merged since can share further versions, which the deepest one does not include.
    if descendants < siblings.len() || siblings.iter().filter(|sibling| sibling.merged > depth).count() > 1 {
        return Err(NoBase::Ambiguous);
    }
    let kept = chain.iter().find(|version| version.depth == depth && !version.value.is_empty());
    kept.map(|version| version.value).ok_or(NoBase::Forgotten)
}

/// Remembers the newest version (the *tip*) of each chain that this replica has written lately, as a depth for each
/// chain id. A *chain* is a series of one replica's writes to a register, in which each descends from the one before. A
/// write that descends from a tip continues that chain, which keeps the stored list of ancestors short. If a chain is
/// forgotten here, the replica starts another one, as after a restart.
#[derive(Clone, Debug, Default)]
pub struct ChainTips {
    recent: BTreeMap<u64, u64>,
    older: BTreeMap<u64, u64>,
}

impl ChainTips {
    /// Call this with the bytes of each entry that this replica writes.
    pub fn record(&mut self, bytes: &[u8]) {
        let Some((own, _)) = own_version(bytes) else { return };
        if self.recent.len() >= TIPS_KEPT {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(own.chain, own.depth);
    }

    fn has(&self, version: &RegisterVersion<'_>) -> bool {
        self.recent.get(&version.chain).or_else(|| self.older.get(&version.chain)) == Some(&version.depth)
    }
}

/// What a writer needs to know about its transaction in order to store a register's new value together with its
/// ancestors, from which a later three-way merge finds its base. It also derives ids that are unique to the
/// transaction.
#[derive(Clone, Copy, Debug)]
pub struct Versioning<'a> {
    /// The newest version of each chain that this replica has written lately.
    pub tips: &'a ChainTips,
    /// The first seq of the transaction.
    pub next_seq: u64,
    /// The name of the document that is written.
    pub document: &'a str,
}

impl Versioning<'_> {
    /// An id for something that `me` creates in this cell. No other transaction gets the same one.
    pub fn new_id(&self, me: ReplicaId, cell: &[u8]) -> u64 {
        chain_id(me, self.next_seq, &[self.document.as_bytes(), cell])
    }

    /// The entry with which `me` replaces the entries `replaced` by `value`, in the cell with the key `cell`.
    pub fn encode_entry(&self, me: ReplicaId, cell: &[u8], replaced: &[LiveEntry<'_>], value: &[u8]) -> Vec<u8> {
        let new_chain = self.new_id(me, cell);
        let parents: Vec<Ancestry<'_>> = replaced.iter().map(Ancestry::of).collect();
        // An earlier entry of this transaction has no final dot yet. Without an ancestry, nothing else names it.
        let is_nameless =
            |it: &LiveEntry<'_>| it.replica == me && it.dot.seq() >= self.next_seq && !has_ancestry(it.value);
        let Some(origin) = common_origin(&parents).filter(|_| !replaced.iter().any(is_nameless)) else {
            return Ancestry::unrecorded(new_chain, value).encode();
        };
        let mut ancestors = by_chain(&parents);
        ancestors.dedup_by_key(|version| version.chain);
        ancestors.sort_by_key(|version| Reverse(version.depth));
        // An own entry that is still live is always the last version of its chain.
        let live = replaced.iter().zip(&parents).find(|(entry, _)| entry.replica == me).map(|(_, parent)| &parent.own);
        let tip = live.or_else(|| ancestors.iter().find(|version| self.tips.has(version)));
        let chain = tip.map_or(new_chain, |tip| tip.chain);
        ancestors.retain(|version| version.chain != chain);

        let highest = |of: fn(&Ancestry<'_>) -> u64| parents.iter().map(of).max().unwrap_or(0);
        let depth = highest(|parent| parent.own.depth).saturating_add(1);
        let merged = if parents.len() > 1 { depth } else { highest(|parent| parent.merged) };
        let dropped = highest(|parent| parent.dropped).max(ancestors.get(ANCESTORS_MAX).map_or(0, |it| it.depth));
        ancestors.truncate(ANCESTORS_MAX);
        Ancestry { own: RegisterVersion { chain, depth, value }, origin, merged, dropped, ancestors }.encode()
    }

    /// Like [`Versioning::encode_entry`], if the field had another type or a default until now. The entries `replaced`
    /// showed the value `old` together. They count as one version, which is the same for all writers that saw them.
    pub fn encode_converted_entry(
        &self,
        me: ReplicaId,
        cell: &[u8],
        replaced: &[LiveEntry<'_>],
        old: &[u8],
        value: &[u8],
    ) -> Vec<u8> {
        let ids = replaced.iter().map(|entry| chain_id(entry.replica, entry.dot.seq(), &[]));
        let chain = xxh3_64_with_seed(old, ids.fold(0, u64::wrapping_add));
        // A default has no ancestors that could be missing.
        let origin = if replaced.is_empty() { 0 } else { chain };
        let own = RegisterVersion { chain: self.new_id(me, cell), depth: 2, value };
        let ancestors = vec![RegisterVersion { chain, depth: 1, value: old }];
        Ancestry { own, origin, merged: 0, dropped: 0, ancestors }.encode()
    }
}

/// For the planted bug `StableBase`: rewrites an entry so that its base is the last value that every member has.
pub fn with_stable_base(bytes: &[u8], replaced: &LiveEntry<'_>, is_stable: bool) -> Option<Vec<u8>> {
    let own = own_version(bytes)?.0;
    let old = Ancestry::of(replaced);
    let value = old.ancestors.first().filter(|_| !is_stable).unwrap_or(&old.own).value;
    let ancestors = vec![RegisterVersion { chain: xxh3_64_with_seed(value, 0), depth: 1, value }];
    Some(Ancestry { own, origin: 0, merged: 0, dropped: 0, ancestors }.encode())
}

/// One value in the history of a register, kept to find the common ancestor for a three-way merge. It is identified by
/// its *chain* (a series of one replica's writes, each descending from the one before) and its depth in the history.
#[derive(Clone, Copy, Debug)]
struct RegisterVersion<'a> {
    chain: u64,
    depth: u64,
    /// Empty if the value is gone.
    value: &'a [u8],
}

impl<'a> RegisterVersion<'a> {
    fn read(rest: &mut &'a [u8]) -> Option<Self> {
        let chain = read_u64(rest)?;
        let depth = read_u64(rest)?;
        let len = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
        let value = rest.split_off(..len as usize)?;
        (value.first() != Some(&BASED)).then_some(Self { chain, depth, value })
    }

    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend([self.chain, self.depth].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend((self.value.len() as u32).to_le_bytes());
        bytes.extend_from_slice(self.value);
    }
}

/// A decoded value of a register, together with its record of the earlier values that it descends from. Comparing the
/// records of concurrent values gives their common ancestor, which a three-way merge needs.
#[derive(Debug)]
struct Ancestry<'a> {
    own: RegisterVersion<'a>,
    /// The chain of the ancestor whose own ancestors were not recorded, or 0. Entries with different origins can share
    /// versions that neither of them names.
    origin: u64,
    /// The depth of the last version that replaced several siblings, or 0.
    merged: u64,
    /// The highest depth that did not fit into `ancestors`, or 0.
    dropped: u64,
    /// The last version of each other chain, the deepest first.
    ancestors: Vec<RegisterVersion<'a>>,
}

impl<'a> Ancestry<'a> {
    fn of(entry: &LiveEntry<'a>) -> Self {
        let unrecorded =
            || Self::unrecorded(chain_id(entry.replica, entry.dot.seq(), &[]), strip_ancestry(entry.value));
        Self::decode(entry.value).unwrap_or_else(unrecorded)
    }

    fn unrecorded(chain: u64, value: &'a [u8]) -> Self {
        Self {
            own: RegisterVersion { chain, depth: 1, value },
            origin: chain,
            merged: 0,
            dropped: 0,
            ancestors: Vec::new(),
        }
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (own, mut rest) = own_version(bytes)?;
        let origin = read_u64(&mut rest)?;
        let merged = read_u64(&mut rest)?;
        let dropped = read_u64(&mut rest)?;
        let mut ancestors = Vec::new();
        while !rest.is_empty() && ancestors.len() < ANCESTORS_MAX {
            ancestors.push(RegisterVersion::read(&mut rest)?);
        }
        rest.is_empty().then_some(Self { own, origin, merged, dropped, ancestors })
    }

    /// Leaves out what does not fit into an entry: first the values of ancestors, then the whole ancestry.
    fn encode(&self) -> Vec<u8> {
        let needed = ENTRY_HEADER + VERSION_HEADER * (1 + self.ancestors.len()) + self.own.value.len();
        let Some(mut room) = VALUE_BYTES_MAX.checked_sub(needed) else { return self.own.value.to_vec() };
        let mut bytes = Vec::with_capacity(needed);
        bytes.push(BASED);
        self.own.write(&mut bytes);
        bytes.extend([self.origin, self.merged, self.dropped].into_iter().flat_map(u64::to_le_bytes));
        for (n, ancestor) in self.ancestors.iter().enumerate() {
            let value = if n < VALUES_MAX && ancestor.value.len() <= room { ancestor.value } else { &[] };
            room -= value.len();
            RegisterVersion { value, ..*ancestor }.write(&mut bytes);
        }
        bytes
    }
}

fn own_version(bytes: &[u8]) -> Option<(RegisterVersion<'_>, &[u8])> {
    let mut rest = strip_creation_ids(bytes).strip_prefix(&[BASED])?;
    Some((RegisterVersion::read(&mut rest).filter(|own| own.depth > 0 && !own.value.is_empty())?, rest))
}

fn read_u64(rest: &mut &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?))
}

/// Derives the id of a chain. The id is the same on every node, because it contains no slot.
fn chain_id(author: ReplicaId, seq: u64, place: &[&[u8]]) -> u64 {
    place.iter().fold(xxh3_64_with_seed(&author.to_bytes(), seq), |hash, part| xxh3_64_with_seed(part, hash))
}

fn common_origin(entries: &[Ancestry<'_>]) -> Option<u64> {
    let origin = entries.first().map_or(0, |first| first.origin);
    entries.iter().all(|entry| entry.origin == origin).then_some(origin)
}

/// All versions that the entries name. Within a chain, the deepest is first, and a kept value precedes a gone one.
fn by_chain<'a>(entries: &[Ancestry<'a>]) -> Vec<RegisterVersion<'a>> {
    let mut versions: Vec<_> = entries.iter().flat_map(|it| it.ancestors.iter().chain([&it.own])).copied().collect();
    versions.sort_by_key(|version| (version.chain, Reverse((version.depth, version.value))));
    versions
}

#[cfg(test)]
mod tests;
