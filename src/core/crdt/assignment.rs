//! Sets and removes a [counter], without counting an increment twice.
//!
//! An *assignment* is an entry of the field's register. It has the assigned value, and a copy of each share that its
//! writer saw. It leaves the shares alone. The count is the value of the winning assignment, plus the growth of each
//! share since then. A plain integer is an assignment that saw no share.
//!
//! A removal takes the shares away, but a concurrent increment brings its whole share back. So a removal also leaves
//! copies of the shares, and only the growth since then counts. This follows Weidner and Almeida, "An oblivious
//! observed-reset embeddable replicated counter", 2022. Their messages arrive in causal order. Ours do not, so the
//! copies stay until no concurrent increment can arrive.
//!
//! ```text
//! assignment   an envelope (see `based`) with the integer `value - sum of the copies` | copy…
//! copy         node u64 | writer u64 | version u64 | net i128
//! ```

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::kind::FieldKind;
use super::live::Live;
use super::value::Value;
use super::{based, counter};
use crate::clock::ReplicaId;

const SHARE_BYTES: usize = 40;
/// An assignment leaves only shares below this size. So they can grow over the whole range of the counter.
const NET_MAX: i128 = 1 << 62;

/// A share of a counter, or a copy of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// A hash of the node. A later start of the node can take the share over.
    node: u64,
    /// A hash of the replica and of the counter's type.
    writer: u64,
    /// Orders the shares of one writer: `2 * seq + 1`.
    version: u64,
    net: i128,
}

impl Share {
    pub fn of(kind: FieldKind, entry: &Live<'_>) -> Self {
        let version = 2 * entry.dot.seq() + 1;
        Self { version, net: counter::net(entry.value), ..Self::new(kind, entry.replica, 0) }
    }

    /// The empty share with which `me` starts in the transaction that begins at `next_seq`.
    pub fn new(kind: FieldKind, me: ReplicaId, next_seq: u64) -> Self {
        let writer = xxh3_64_with_seed(&me.to_bytes(), kind.tag().into());
        Self { node: xxh3_64(&me.node.0), writer, version: 2 * next_seq, net: 0 }
    }

    /// A copy for the transaction of `me` that begins at `next_seq`. Its own entries have no final seq yet.
    pub fn copy(kind: FieldKind, entry: &Live<'_>, me: ReplicaId, next_seq: u64) -> Self {
        let share = Self::of(kind, entry);
        if entry.replica == me { Self { version: share.version.min(2 * next_seq), ..share } } else { share }
    }

    pub fn has_writer_of(&self, other: &Self) -> bool {
        self.writer == other.writer
    }
}

/// A value that was written to a counter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    pub value: i128,
    pub seen: Vec<Share>,
}

impl Assignment {
    /// Reads an entry of a register. `None` if it is no integer.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if let Some(assignment) = Self::decode_envelope(bytes) {
            return Some(assignment);
        }
        let value = match Value::decode(bytes).ok()? {
            Value::Int(int) => int.into(),
            Value::Count { up, down } => i128::from(up) - i128::from(down),
            Value::Json(text) => text.parse::<u64>().ok()?.into(),
            _ => return None,
        };
        Some(Self { value, seen: Vec::new() })
    }

    pub(super) fn decode_envelope(bytes: &[u8]) -> Option<Self> {
        let (offset, copies) = based::open_envelope(bytes)?;
        let Ok(Value::Int(offset)) = Value::decode(offset) else { return None };
        let seen = decode_shares(copies)?;
        Some(Self { value: i128::from(offset) + sum(&seen), seen })
    }

    /// `None` if the numbers are so large that the shares must start again.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let is_small = self.seen.iter().map(|share| share.net).chain([self.value]).all(|net| net.abs() < NET_MAX);
        let offset = i64::try_from(self.value - sum(&self.seen)).ok().filter(|_| is_small)?;
        Some(based::envelope(&Value::Int(offset).encode(), &encode_shares(&self.seen)))
    }

    /// The count if this assignment wins. `removed` has the copies that removals have left.
    pub fn count(&self, live: &[Share], removed: &[Share]) -> i128 {
        let known = newest(removed.iter().chain(&self.seen));
        let growth = |share: &Share| match known.get(&share.writer) {
            Some(copy) if copy.version > share.version => 0,
            Some(copy) => share.net - copy.net,
            None => share.net,
        };
        self.value + live.iter().map(growth).sum::<i128>() - self.inherited(live, removed)
    }

    /// The sum of the seen shares that are now a part of another share of their node: see `engine::inheritance`.
    fn inherited(&self, live: &[Share], removed: &[Share]) -> i128 {
        let writers: BTreeSet<u64> = live.iter().map(|share| share.writer).collect();
        let has_node = |shares: &[Share], node| shares.iter().any(|share| share.node == node);
        let gone = self.seen.iter().filter(|copy| !writers.contains(&copy.writer));
        gone.filter(|copy| has_node(live, copy.node) && !has_node(removed, copy.node)).map(|copy| copy.net).sum()
    }
}

/// True if no count depends on the copies in `removed`, now or after further increments.
pub fn are_needless(removed: &[Share], live: &[Share], assignments: &[Assignment]) -> bool {
    let seen: Vec<_> = assignments.iter().map(|assignment| newest(&assignment.seen)).collect();
    newest(removed).values().all(|copy| {
        let counts = copy.net != 0 && live.iter().any(|share| share.has_writer_of(copy));
        let is_outdated = |seen: &BTreeMap<u64, Share>| match seen.get(&copy.writer) {
            Some(own) => own.version > copy.version,
            None => !counts,
        };
        if seen.is_empty() { !counts } else { seen.iter().all(is_outdated) }
    })
}

/// The newest copy for each writer. Among equals, the last one wins.
pub fn newest<'a>(copies: impl IntoIterator<Item = &'a Share>) -> BTreeMap<u64, Share> {
    let mut newest = BTreeMap::new();
    for copy in copies {
        let kept = newest.entry(copy.writer).or_insert(*copy);
        if copy.version >= kept.version {
            *kept = *copy;
        }
    }
    newest
}

pub fn encode_shares<'a>(shares: impl IntoIterator<Item = &'a Share>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for share in shares {
        bytes.extend([share.node, share.writer, share.version].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(share.net.to_le_bytes());
    }
    bytes
}

pub fn decode_shares(bytes: &[u8]) -> Option<Vec<Share>> {
    let (shares, []) = bytes.as_chunks::<SHARE_BYTES>() else { return None };
    let decode = |bytes: &[u8; SHARE_BYTES]| {
        let word = |n: usize| Some(u64::from_le_bytes(*bytes[8 * n..].first_chunk()?));
        // A share has at most 64 bits. So no sum of copies overflows.
        let net = Some(i128::from_le_bytes(*bytes.last_chunk()?)).filter(|net| net.unsigned_abs() >> 64 == 0)?;
        Some(Share { node: word(0)?, writer: word(1)?, version: word(2)?, net })
    };
    shares.iter().map(decode).collect()
}

fn sum(shares: &[Share]) -> i128 {
    shares.iter().map(|share| share.net).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::live::entry;

    /// A share of the node 1, in its start number `start`.
    fn share(start: u8, seq: u64, net: i128) -> Share {
        let value = counter::share(net).encode();
        let mut entry = entry(1, seq, 1, &value);
        entry.replica.incarnation.0[0] = start;
        Share::of(FieldKind::PnCounter, &entry)
    }

    #[test]
    fn a_share_that_a_later_start_takes_over_does_not_count_as_growth() {
        let reset = Assignment { value: 0, seen: vec![share(1, 1, 100), share(2, 1, 5)] };
        assert_eq!(reset.count(&[share(1, 1, 100), share(2, 2, 7)], &[]), 2);
        assert_eq!(reset.count(&[share(2, 2, 107)], &[]), 2);
        // Here the first share is gone because it was removed.
        assert_eq!(reset.count(&[share(2, 2, 7)], &reset.seen), 2);
    }

    #[test]
    fn copies_are_needed_while_a_share_or_an_assignment_builds_on_them() {
        let removed = [share(1, 1, 100)];
        let assigned = |seen| [Assignment { value: 0, seen: vec![seen] }];
        assert!(are_needless(&removed, &[], &[]));
        assert!(!are_needless(&removed, &[share(1, 2, 104)], &[]));
        assert!(!are_needless(&removed, &[], &assigned(removed[0])));
        assert!(are_needless(&removed, &[share(1, 2, 104)], &assigned(share(1, 2, 104))));
    }

    #[test]
    fn readers_of_a_register_see_the_assigned_value() {
        let assignment = Assignment { value: 7, seen: vec![share(1, 1, 100)] };
        let bytes = assignment.encode().unwrap();
        assert_eq!(Value::decode(&bytes), Ok(Value::Int(7)));
        assert_eq!(Assignment::decode(&bytes), Some(assignment));
    }
}
