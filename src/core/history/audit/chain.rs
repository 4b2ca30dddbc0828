//! The hash chain that makes a node's audit log tamper-evident. Each record contains the hash of the previous one.
//!
//! [`AuditHashChain::append`] returns a row to store and moves the head. Call [`AuditHashChain::mark_durable`] once the
//! row is durable. Only stored records are signed, so a crash that loses the newest rows does not contradict a signed
//! head. A process starts with [`AuditHashChain::load`], or with [`AuditHashChain::resume`], which does not read every
//! row. Then it calls [`AuditHashChain::append_started`].

use std::collections::VecDeque;

use serde_json::json;

use super::Kind;
use super::detail::INCARNATION;
use super::finding::Report;
use super::hash::{Hash, HashDomain, genesis};
use super::record::{AuditEntry, RecordRef};
use super::retention::Base;
use super::row::{AuditRow, BASE_KEY, INDEX_MAX, key_of};
use super::signed_head::{SignFn, SignedHead, VerifySignatureFn};
use super::verifier::ChainVerifier;
use crate::clock::{Incarnation, NodeId};

/// The head is signed after `SIGNING_RECORDS` new records. It is also signed after `SIGNING_MS`, if there is any new
/// record. An attacker can change the records that follow the last signed head. Signing more often leaves fewer such
/// records, but each signed head takes 150 bytes.
pub const SIGNING_RECORDS: u64 = 256;
/// The time after which new records are due to be signed, in milliseconds.
pub const SIGNING_MS: u64 = 60_000;

/// The chain remembers the hash of each record that is not on disk yet. This is the maximum number of such hashes
/// (2.6 MB). Above the limit, the chain forgets the oldest hashes. Signed heads may then be late, but no record is
/// lost.
const UNSTORED_MAX: usize = 65_536;

/// The index and the hash of the newest record of an audit chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The position of the record in its chain.
    pub index: u64,
    /// The hash of the record, which also covers all earlier ones.
    pub hash: Hash,
}

/// The writing end of a node's hash-chained audit log. It links each new record to the previous one, and tracks which
/// records are durable and signed. The caller stores the records.
#[derive(Clone, Debug)]
pub struct AuditHashChain {
    node: NodeId,
    /// The signed head of the last removed record. `None` if no records were removed.
    base: Option<Base>,
    head: Option<Head>,
    /// The newest record that is durable.
    durable: Option<Head>,
    /// The records after `durable`, the oldest first.
    unstored: VecDeque<Head>,
    /// The index and the time of the newest signed head.
    last_signed: Option<(u64, u64)>,
}

/// The result of appending a record to the audit chain: the new head, and the row that the caller must store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendedRecord {
    /// The new end of the chain.
    pub head: Head,
    /// The record as the caller must store it.
    pub row: AuditRow,
}

/// The changes to the store that remove the oldest records from an audit chain. Such a removal is called *pruning*. The
/// caller must first store the new rows, and then remove the old keys. The two steps need not be atomic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainPruning {
    /// The new start of the chain.
    pub base: Base,
    /// That start as the caller must store it.
    pub base_row: AuditRow,
    /// The record about this pruning.
    pub record: AppendedRecord,
    /// The index of the first record to remove.
    pub first: u64,
    /// The index of the last record to remove.
    pub last: u64,
}

impl ChainPruning {
    /// Keys to remove.
    pub fn keys_to_remove(&self) -> impl Iterator<Item = [u8; 8]> + use<> {
        (self.first..=self.last).map(key_of)
    }
}

/// The reason why old records cannot be removed from the audit chain up to a given signed head. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChainPruneError {
    /// Another node signed the head.
    #[error("the head was not signed by this node: use one of its own signed heads")]
    Foreign,
    /// The records up to this index were already removed.
    #[error("the records up to {0} were already removed")]
    Gone(u64),
    /// The record with this index is not on the disk yet.
    #[error("record {0} is not on the disk yet: wait, or use an older signed head")]
    Ahead(u64),
    /// The record with this index differs from its signed head.
    #[error("the stored record {0} differs from what was signed: run `folkmoot timeline verify` before a cut")]
    Contradicted(u64),
}

impl AuditHashChain {
    /// The empty chain of a new node.
    pub fn new(node: NodeId) -> Self {
        Self { node, base: None, head: None, durable: None, unstored: VecDeque::new(), last_signed: None }
    }

    /// Loads a whole chain and reports any damage. `rows` must be sorted by key. Even a damaged chain accepts new
    /// records after its last row, so that an attacker cannot stop the audit by damaging it. `seen` is called with
    /// every readable record.
    pub fn load<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        node: NodeId,
        rows: impl IntoIterator<Item = (K, V)>,
        check: VerifySignatureFn<'_>,
        mut seen: impl FnMut(&RecordRef<'_>),
    ) -> (Self, Report) {
        let mut walk = ChainVerifier::new(node, &[], check);
        for (key, bytes) in rows {
            if let Some(record) = walk.check_row(key.as_ref(), bytes.as_ref()) {
                seen(&record);
            }
        }
        let base = walk.base();
        let head = walk.head();
        (Self::at(node, base, head), walk.finish())
    }

    /// Opens a chain from its base and its last row only. This is enough for a normal start. `base` is the value at
    /// [`BASE_KEY`], and `last` is the last row of [`own_key_range`](super::row::own_key_range).
    pub fn resume(
        node: NodeId,
        base: Option<&[u8]>,
        last: Option<(&[u8], &[u8])>,
        check: VerifySignatureFn<'_>,
    ) -> (Self, Report) {
        let base = base.map(|bytes| (BASE_KEY, bytes));
        let last = last.filter(|(key, _)| *key != BASE_KEY);
        // The rows between the base and the last row are not read. So the walk must not report them as missing.
        let mut walk = ChainVerifier::starting_anywhere(node, check);
        for (key, bytes) in base.into_iter().chain(last) {
            walk.check_row(key, bytes);
        }
        (Self::at(node, walk.base(), walk.head()), walk.finish())
    }

    fn at(node: NodeId, base: Option<Base>, head: Option<Head>) -> Self {
        let last_signed = base.map(|base| (base.signed_head.index, base.signed_head.at_ms));
        Self { base, head, durable: head, last_signed, ..Self::new(node) }
    }

    /// The node that wrote the chain.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The start of the chain, if older records were removed.
    pub fn base(&self) -> Option<&Base> {
        self.base.as_ref()
    }

    /// Returns the newest record. If all records were removed, returns the last removed record.
    pub fn head(&self) -> Option<Head> {
        self.head
    }

    /// Returns the index of the oldest stored record, and the index that the next record will get.
    pub fn index_range(&self) -> (u64, u64) {
        let first = self.base.map_or(0, |base| base.signed_head.index + 1);
        (first, self.head.map_or(first, |head| head.index + 1))
    }

    /// Appends a record. The caller must store the row, and call [`AuditHashChain::mark_durable`] once it is durable.
    pub fn append(&mut self, entry: &AuditEntry) -> AppendedRecord {
        // No real chain reaches `INDEX_MAX`. If one did, its last record would be overwritten, and `verify` would
        // report that.
        let index = self.index_range().1.min(INDEX_MAX);
        let previous = self.head.map_or_else(|| genesis(&self.node), |head| head.hash);
        let (bytes, hash) = entry.encode(index, &previous);
        let head = Head { index, hash };
        self.head = Some(head);
        if self.unstored.len() == UNSTORED_MAX {
            self.unstored.pop_front();
        }
        self.unstored.push_back(head);
        AppendedRecord { head, row: AuditRow { key: key_of(index).to_vec(), bytes } }
    }

    /// Appends the record of a process start.
    pub fn append_started(&mut self, incarnation: &Incarnation, at_ms: u64) -> AppendedRecord {
        let detail = json!({ INCARNATION: hex::encode(incarnation.0), "resumed_at": self.index_range().1 });
        self.append(&AuditEntry::new(Kind::Started, self.node.to_string(), at_ms).detail(detail))
    }

    /// Call this when all records up to `index` are durable.
    pub fn mark_durable(&mut self, index: u64) {
        while let Some(head) = self.unstored.front().filter(|head| head.index <= index) {
            self.durable = Some(*head);
            self.unstored.pop_front();
        }
    }

    /// Returns true if a signed head is due.
    pub fn is_signing_due(&self, now_ms: u64) -> bool {
        let Some(durable) = self.durable else { return false };
        match self.last_signed {
            None => true,
            Some((index, _)) if durable.index <= index => false,
            Some((index, at_ms)) => {
                durable.index - index >= SIGNING_RECORDS || now_ms >= at_ms.saturating_add(SIGNING_MS)
            }
        }
    }

    /// Signs the newest stored record. Returns `None` if it is already signed, or if nothing is stored.
    pub fn sign_head(&mut self, at_ms: u64, sign: SignFn<'_>) -> Option<SignedHead> {
        let durable = self.durable?;
        if self.last_signed.is_some_and(|(index, _)| durable.index <= index) {
            return None;
        }
        self.last_signed = Some((durable.index, at_ms));
        Some(SignedHead::sign(self.node, durable.index, durable.hash, at_ms, sign))
    }

    /// Registers a head that this node signed before it restarted.
    pub fn mark_signed(&mut self, signed_head: &SignedHead) {
        let newer = self.last_signed.is_none_or(|(index, _)| index < signed_head.index);
        if signed_head.node == self.node && newer && self.head.is_some_and(|head| signed_head.index <= head.index) {
            self.last_signed = Some((signed_head.index, signed_head.at_ms));
        }
    }

    /// Removes the records up to `signed_head`. `row` is the stored row of the signed record. If it contradicts the
    /// signed head, nothing is removed.
    pub fn prune(
        &mut self,
        signed_head: &SignedHead,
        row: &[u8],
        by: &str,
        at_ms: u64,
        sign: SignFn<'_>,
        check: VerifySignatureFn<'_>,
    ) -> Result<ChainPruning, ChainPruneError> {
        if signed_head.node != self.node || !signed_head.verify(check) {
            return Err(ChainPruneError::Foreign);
        }
        let first = self.index_range().0;
        if signed_head.index < first {
            return Err(ChainPruneError::Gone(first.saturating_sub(1)));
        }
        if self.durable.is_none_or(|durable| durable.index < signed_head.index) {
            return Err(ChainPruneError::Ahead(signed_head.index));
        }
        let kept = RecordRef::decode(row).ok().filter(|record| record.index == signed_head.index);
        if kept.is_none_or(|record| record.compute_hash() != signed_head.hash) {
            return Err(ChainPruneError::Contradicted(signed_head.index));
        }
        let base = Base::sign(*signed_head, at_ms, sign);
        self.base = Some(base);
        let detail = json!({ "first": first, "last": signed_head.index });
        let record = self.append(&AuditEntry::new(Kind::Retained, by, at_ms).detail(detail));
        let base_row = AuditRow { key: BASE_KEY.to_vec(), bytes: base.encode() };
        Ok(ChainPruning { base, base_row, record, first, last: signed_head.index })
    }
}

/// Hashes a row that is not a valid record. If this row is the last one, the next record refers to this hash.
pub(super) fn invalid_row_hash(bytes: &[u8]) -> Hash {
    HashDomain::InvalidRow.hash(bytes)
}

#[cfg(test)]
mod tests {
    use super::super::Record;
    use super::super::test_chain::{TestChain, check, entry};
    use super::*;

    #[test]
    fn a_loaded_chain_continues_after_its_last_row() {
        let world = TestChain::with(5);
        let (loaded, report) = AuditHashChain::load(world.node(), &world.rows, &check, |_| {});
        assert!(report.is_whole(), "{report:?}");
        let last = world.rows.last_key_value().map(|(key, bytes)| (&key[..], &bytes[..]));
        let (resumed, report) = AuditHashChain::resume(world.node(), None, last, &check);
        assert!(report.is_whole(), "{report:?}");
        for chain in [&loaded, &resumed] {
            assert_eq!((chain.head(), chain.index_range()), (world.chain.head(), (0, 5)));
        }
    }

    #[test]
    fn each_start_names_its_incarnation_and_where_it_resumed() {
        let mut world = TestChain::with(3);
        world.start(9);
        let record = Record::decode(&world.rows[&key_of(3)[..]]).unwrap();
        assert_eq!(record.kind, Kind::Started);
        assert_eq!(record.detail, json!({ "incarnation": "09".repeat(16), "resumed_at": 3 }));
    }

    #[test]
    fn a_record_is_signed_only_once_and_only_after_it_is_stored() {
        let mut world = TestChain::new();
        let sign = world.signer.sign();
        assert_eq!(world.chain.sign_head(1, &sign), None);
        let first = world.chain.append(&entry(0));
        world.chain.append(&entry(1));
        assert_eq!(world.chain.sign_head(1, &sign), None, "not stored");
        world.chain.mark_durable(0);
        assert!(world.chain.is_signing_due(1));
        let signed_head = world.chain.sign_head(1, &sign).unwrap();
        assert_eq!((signed_head.index, signed_head.hash), (0, first.head.hash));
        assert_eq!(world.chain.sign_head(2, &sign), None);
        world.chain.mark_durable(1);
        assert!(!world.chain.is_signing_due(2) && world.chain.is_signing_due(1 + SIGNING_MS));
    }

    #[test]
    fn the_queue_of_unstored_records_is_bounded() {
        let mut chain = AuditHashChain::new(TestChain::new().node());
        for n in 0..UNSTORED_MAX as u64 + 10 {
            chain.append(&AuditEntry::new(Kind::Resolved, "a", n));
        }
        assert_eq!(chain.unstored.len(), UNSTORED_MAX);
        chain.mark_durable(5);
        assert_eq!(chain.durable, None, "forgotten, so not signed");
        chain.mark_durable(u64::MAX);
        assert_eq!(chain.durable, chain.head);
    }

    #[test]
    fn a_chain_continues_after_a_damaged_last_row_and_stays_verifiable() {
        let mut world = TestChain::with(4);
        world.rows.get_mut(&key_of(3)[..]).unwrap()[5] ^= 1;
        let (chain, report) = AuditHashChain::load(world.node(), &world.rows, &check, |_| {});
        assert_eq!(report.findings.len(), 1);
        world.chain = chain;
        world.append(entry(4));
        world.append(entry(5));
        let (chain, report) = AuditHashChain::load(world.node(), &world.rows, &check, |_| {});
        assert_eq!((chain.index_range(), report.findings.len()), ((0, 6), 1), "{report:?}");
    }

    #[test]
    fn a_cut_at_an_invalid_signed_head_is_refused() {
        let mut world = TestChain::with(6);
        let signed_head = world.sign_head();
        let row = world.rows[&key_of(5)[..]].clone();
        let sign = world.signer.sign();
        let mallory = super::super::test_chain::Signer::new(9);
        let forged = SignedHead::sign(world.node(), 5, signed_head.hash, 0, &mallory.sign());
        let cut = |chain: &mut AuditHashChain, signed_head: &SignedHead, row: &[u8]| {
            chain.prune(signed_head, row, "operator", 9, &sign, &check)
        };
        assert_eq!(cut(&mut world.chain, &forged, &row), Err(ChainPruneError::Foreign));
        let ahead = SignedHead::sign(world.node(), 6, signed_head.hash, 0, &sign);
        assert_eq!(cut(&mut world.chain, &ahead, &row), Err(ChainPruneError::Ahead(6)));
        let other = world.rows[&key_of(4)[..]].clone();
        assert_eq!(cut(&mut world.chain, &signed_head, &other), Err(ChainPruneError::Contradicted(5)));
        let done = cut(&mut world.chain, &signed_head, &row).unwrap();
        assert_eq!((done.first, done.last, done.record.head.index), (0, 5, 6));
        assert_eq!(cut(&mut world.chain, &signed_head, &row), Err(ChainPruneError::Gone(5)));
    }
}
