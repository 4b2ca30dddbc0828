//! An in-memory index for queries over the audit. It stores a *digest* of each record: its time, its kind, and hashes
//! of its names. Queries use the digests to skip most records that do not match.
//!
//! A digest takes at most 40 bytes, so a million digests take at most 40 MB. Every query scans all digests, whatever
//! its conditions are. Scanning a million digests takes about 8 ms. An ordered map would take as much memory, but would
//! support only one condition. Names are stored as 32-bit hashes. If a digest matches, the record itself is read and
//! checked.

use std::collections::VecDeque;

use xxhash_rust::xxh3::xxh3_64;

use super::Kind;
use super::record::RecordRef;

/// The default for the maximum number of digests (up to 40 MB). Older records have no digest, so queries read them.
pub const INDEX_RECORDS_MAX: usize = 1 << 20;

/// The maximum length of a gap that is filled with placeholder digests. A longer gap clears the index.
const GAP_MAX: u64 = 4_096;

/// The conditions of an audit query, with names hashed as in the index, so that they can be compared with the digest of
/// each record. `None` means no condition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DigestFilter {
    pub conflict: Option<u32>,
    pub document: Option<u32>,
    pub collection: Option<u32>,
    pub field: Option<u32>,
    pub actor: Option<u32>,
    /// A bit for each kind that matches. 0 means all kinds.
    pub kinds: u16,
    pub from_ms: Option<u64>,
    pub until_ms: Option<u64>,
}

/// The hash of a name. It is never 0, because 0 means that the record has no such name.
pub(super) fn hash_name(text: &str) -> u32 {
    (xxh3_64(text.as_bytes()) as u32).max(1)
}

pub(super) fn kind_bit(kind: Kind) -> u16 {
    1 << (kind.code() - 1)
}

/// What the index keeps of one audit record: its time, its kind, and hashes of its names.
#[derive(Clone, Copy, Debug)]
struct RecordDigest {
    at_ms: u64,
    conflict: u32,
    document: u32,
    collection: u32,
    field: u32,
    actor: u32,
    /// 0 if nothing is known about this record.
    kind: u16,
}

impl RecordDigest {
    const UNKNOWN: Self = Self { at_ms: 0, conflict: 0, document: 0, collection: 0, field: 0, actor: 0, kind: 0 };

    fn of(record: &RecordRef<'_>) -> Self {
        let optional = |text: Option<&str>| text.map_or(0, hash_name);
        Self {
            at_ms: record.at_ms,
            conflict: optional(record.conflict),
            document: optional(record.document),
            collection: optional(record.collection()),
            field: optional(record.field),
            actor: hash_name(record.actor),
            kind: kind_bit(record.kind),
        }
    }

    fn may_match(&self, probe: &DigestFilter) -> bool {
        let same = |asked: Option<u32>, is: u32| asked.is_none_or(|asked| asked == is);
        self.kind == 0
            || (same(probe.document, self.document)
                && same(probe.conflict, self.conflict)
                && same(probe.collection, self.collection)
                && same(probe.field, self.field)
                && same(probe.actor, self.actor)
                && (probe.kinds == 0 || probe.kinds & self.kind != 0)
                && probe.from_ms.is_none_or(|from| self.at_ms >= from)
                && probe.until_ms.is_none_or(|until| self.at_ms < until))
    }
}

/// An in-memory index that lets a query skip most audit records without reading them. It holds a small digest of each
/// of the newest records, without a gap.
#[derive(Clone, Debug)]
pub struct AuditIndex {
    /// The index of the record that belongs to the first digest.
    first: u64,
    digests: VecDeque<RecordDigest>,
    records_max: usize,
}

impl Default for AuditIndex {
    fn default() -> Self {
        Self::new(INDEX_RECORDS_MAX)
    }
}

impl AuditIndex {
    /// Creates an index that keeps the digests of the newest `records_max` records.
    pub fn new(records_max: usize) -> Self {
        Self { first: 0, digests: VecDeque::new(), records_max: records_max.max(1) }
    }

    /// Adds the next record. A record that is not newer than the last one is ignored.
    pub fn insert(&mut self, record: &RecordRef<'_>) {
        let next = self.end();
        match record.index.checked_sub(next) {
            _ if self.digests.is_empty() => self.first = record.index,
            None => return,
            Some(gap) if gap <= GAP_MAX => (0..gap).for_each(|_| self.push(RecordDigest::UNKNOWN)),
            Some(_) => {
                self.digests.clear();
                self.first = record.index;
            }
        }
        self.push(RecordDigest::of(record));
    }

    fn push(&mut self, digest: RecordDigest) {
        if self.digests.len() == self.records_max {
            self.digests.pop_front();
            self.first += 1;
        }
        self.digests.push_back(digest);
    }

    /// Removes the digests before `first`. Call this after old records were removed from the chain.
    pub fn prune_before(&mut self, first: u64) {
        let gone = first.saturating_sub(self.first).min(self.digests.len() as u64);
        self.digests.drain(..gone as usize);
        self.first += gone;
    }

    /// The number of indexed records.
    pub fn len(&self) -> usize {
        self.digests.len()
    }

    /// True if nothing is indexed.
    pub fn is_empty(&self) -> bool {
        self.digests.is_empty()
    }

    /// The index after the last digest.
    fn end(&self) -> u64 {
        self.first + self.digests.len() as u64
    }

    /// Returns the first record in `from..until` that may match. Searches backwards if `newest_first` is true. A record
    /// without a digest always counts as a possible match.
    pub(super) fn next_candidate(
        &self,
        from: u64,
        until: u64,
        newest_first: bool,
        probe: &DigestFilter,
    ) -> Option<u64> {
        let may = |index: u64| {
            let digest = index.checked_sub(self.first).and_then(|place| self.digests.get(place as usize));
            digest.is_none_or(|digest| digest.may_match(probe))
        };
        let mut range = from..until;
        if newest_first { range.rfind(|index| may(*index)) } else { range.find(|index| may(*index)) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::AuditEntry;
    use super::*;

    fn insert(index: &mut AuditIndex, at: u64, document: &str) {
        let (row, _) = AuditEntry::new(Kind::Resolved, "a", at).document(document).encode(at, &[0; 32]);
        index.insert(&RecordRef::decode(&row).unwrap());
    }

    fn found(index: &AuditIndex, until: u64, document: &str) -> Vec<u64> {
        let probe = DigestFilter { document: Some(hash_name(document)), ..DigestFilter::default() };
        let next = |from: &u64| index.next_candidate(from + 1, until, false, &probe);
        std::iter::successors(index.next_candidate(0, until, false, &probe), next).collect()
    }

    #[test]
    fn the_index_filters_only_records_that_have_a_digest() {
        let mut index = AuditIndex::new(4);
        (0..8).for_each(|at| insert(&mut index, at, if at % 2 == 0 { "vms/a" } else { "vms/b" }));
        assert_eq!(found(&index, 9, "vms/a"), [0, 1, 2, 3, 4, 6, 8], "0 to 3 were pushed out, 8 is not there yet");
        index.prune_before(6);
        assert_eq!((index.len(), index.first), (2, 6));
    }

    #[test]
    fn a_small_gap_may_match_and_a_huge_gap_restarts_the_index() {
        let mut index = AuditIndex::default();
        insert(&mut index, 3, "vms/a");
        insert(&mut index, 6, "vms/b");
        insert(&mut index, 5, "vms/a");
        assert_eq!((index.first, found(&index, 7, "vms/a")), (3, vec![0, 1, 2, 3, 4, 5]));
        insert(&mut index, 1 << 50, "vms/b");
        assert_eq!((index.len(), index.first), (1, 1 << 50));
    }

    #[test]
    fn a_digest_takes_40_bytes() {
        assert!(std::mem::size_of::<RecordDigest>() <= 40);
    }
}
