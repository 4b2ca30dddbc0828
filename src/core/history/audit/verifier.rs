//! Checks the rows of a chain against its signed heads, in a single pass. The rows must be sorted by key.
//!
//! A signed head proves its record. The record's `previous` hash proves the one before it, and so on, back to the base
//! or to the first broken link. So the verifier remembers where the current unbroken *run* of records started. Each
//! matching signed head proves the whole run up to its record.

use super::Kind;
use super::chain::{Head, invalid_row_hash};
use super::finding::{FINDINGS_MAX, Finding, Report, Span};
use super::hash::{Hash, genesis};
use super::record::RecordRef;
use super::retention::Base;
use super::row::{BASE_KEY, index_of};
use super::signed_head::{SignedHead, VerifySignatureFn};
use crate::clock::NodeId;

/// Verifies an audit chain in a single pass. It takes the stored rows one by one, checks their hashes and the signed
/// heads, and returns a report of all damage at the end.
pub struct ChainVerifier<'a> {
    node: NodeId,
    check: VerifySignatureFn<'a>,
    /// The verified signed heads, sorted by index. No index occurs twice. `signed_head_at` points to the next one to
    /// check.
    signed_heads: Vec<SignedHead>,
    signed_head_at: usize,
    base: Option<Base>,
    head: Option<Head>,
    /// The index that should come next.
    expected: u64,
    /// True if the first record may have any index, because the rows before it are not read.
    anywhere: bool,
    /// The hash that the next record must refer to. `None` after a gap or a broken row, because the hash is unknown
    /// there.
    link: Option<Hash>,
    /// The first index of the current unbroken run.
    run: u64,
    /// The last record that matched its signed head.
    matched: Option<u64>,
    /// The first process start after the record `matched`.
    started: Option<u64>,
    report: Report,
}

impl std::fmt::Debug for ChainVerifier<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Walk").field("node", &self.node).field("report", &self.report).finish_non_exhaustive()
    }
}

impl<'a> ChainVerifier<'a> {
    pub fn new(node: NodeId, signed_heads: &[SignedHead], check: VerifySignatureFn<'a>) -> Self {
        let mut walk = Self {
            node,
            check,
            signed_heads: Vec::new(),
            signed_head_at: 0,
            base: None,
            head: None,
            expected: 0,
            anywhere: false,
            link: Some(genesis(&node)),
            run: 0,
            matched: None,
            started: None,
            report: Report::default(),
        };
        walk.take_signed_heads(signed_heads);
        walk
    }

    /// Creates a walk that may start at any record. Earlier records are not reported as missing.
    pub(super) fn starting_anywhere(node: NodeId, check: VerifySignatureFn<'a>) -> Self {
        Self { anywhere: true, ..Self::new(node, &[], check) }
    }

    fn take_signed_heads(&mut self, signed_heads: &[SignedHead]) {
        let mut sorted = signed_heads.to_vec();
        sorted.sort_by_key(|signed_head| (signed_head.index, signed_head.hash, signed_head.at_ms));
        for signed_head in sorted {
            if signed_head.node != self.node || !signed_head.verify(self.check) {
                self.report.note(Finding::RefusedAnchor { index: signed_head.index });
                continue;
            }
            match self.signed_heads.last().filter(|last| last.index == signed_head.index) {
                None => self.signed_heads.push(signed_head),
                Some(last) if last.hash == signed_head.hash => {}
                Some(_) => self.report.note(Finding::Forked { index: signed_head.index }),
            }
        }
    }

    /// The base, if there is a valid one.
    pub fn base(&self) -> Option<Base> {
        self.base
    }

    /// The last row that was checked so far. Before the first record, this is the base.
    pub fn head(&self) -> Option<Head> {
        self.head
    }

    /// The findings so far.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Checks the next row. Returns its record if it is intact and in the right place.
    pub fn check_row<'r>(&mut self, key: &[u8], bytes: &'r [u8]) -> Option<RecordRef<'r>> {
        if key == BASE_KEY {
            self.take_base(bytes);
            return None;
        }
        let Some(index) = index_of(key) else {
            let key = hex::encode(&key[..key.len().min(64)]);
            self.report.note(Finding::Foreign { key });
            return None;
        };
        self.report.records += 1;
        self.in_order(index).then(|| self.record(index, bytes)).flatten()
    }

    fn take_base(&mut self, bytes: &[u8]) {
        let error = match Base::decode(bytes) {
            Err(error) => error.to_string(),
            Ok(base) if base.signed_head.node != self.node => "it belongs to another node".to_owned(),
            Ok(base) if !base.verify(self.check) => "its signature is wrong".to_owned(),
            Ok(_) if self.report.records > 0 || self.base.is_some() => "it is not the first row".to_owned(),
            Ok(base) => return self.start_after(base),
        };
        self.report.note(Finding::BadBase { error });
    }

    fn start_after(&mut self, base: Base) {
        let SignedHead { index, hash, .. } = base.signed_head;
        self.base = Some(base);
        self.report.base = Some(index);
        self.head = Some(Head { index, hash });
        self.link = Some(hash);
        self.matched = Some(index);
        self.run = index + 1;
        self.expected = index + 1;
        while let Some(signed_head) =
            self.signed_heads.get(self.signed_head_at).filter(|signed_head| signed_head.index <= index)
        {
            match signed_head.index == index {
                false => self.report.anchors_before_base += 1,
                true if signed_head.hash == hash => self.report.anchors += 1,
                true => self.report.note(Finding::Forked { index }),
            }
            self.signed_head_at += 1;
        }
    }

    /// Returns true if `index` is at least the expected index. Reports skipped records as deleted.
    fn in_order(&mut self, index: u64) -> bool {
        if self.base.is_some_and(|base| index <= base.signed_head.index) {
            self.leftover(index);
            return false;
        }
        if std::mem::take(&mut self.anywhere) && index > self.expected {
            self.expected = index;
            self.link = None;
        }
        if index < self.expected {
            let duplicate = self.report.last == Some(index);
            // The record is in the wrong place, so it is not missing.
            self.report.findings.retain(|finding| *finding != Finding::Deleted { first: index, last: index });
            self.report.note(if duplicate { Finding::Duplicate { index } } else { Finding::OutOfOrder { index } });
            return false;
        }
        if index > self.expected {
            self.report.note(Finding::Deleted { first: self.expected, last: index - 1 });
            self.link = None;
        }
        true
    }

    fn leftover(&mut self, index: u64) {
        match self.report.findings.last_mut() {
            Some(Finding::Leftover { last, .. }) if *last + 1 == index => *last = index,
            _ => self.report.note(Finding::Leftover { first: index, last: index }),
        }
    }

    fn record<'r>(&mut self, index: u64, bytes: &'r [u8]) -> Option<RecordRef<'r>> {
        self.expected = index + 1;
        self.report.last = Some(index);
        let (record, hash) = match RecordRef::decode(bytes) {
            Err(error) => return self.broken(Finding::Unreadable { index, error: error.to_string() }, index, bytes),
            Ok(record) => (record, record.compute_hash()),
        };
        if hash != record.hash {
            return self.broken(Finding::Edited { index }, index, bytes);
        }
        if record.index != index {
            return self.broken(Finding::Misplaced { index, holds: record.index }, index, bytes);
        }
        if self.link.is_some_and(|link| link != record.previous) {
            self.report.note(Finding::Unlinked { index });
            self.link = None;
        }
        if self.link.is_none() {
            self.run = index;
        }
        self.head = Some(Head { index, hash });
        self.link = Some(hash);
        if record.kind == Kind::Started && self.started.is_none() {
            self.started = Some(index);
        }
        self.check_signed_head(index, &hash);
        Some(record)
    }

    /// Reports a row that has no valid record. The `previous` hash of the next record cannot be checked.
    fn broken<T>(&mut self, finding: Finding, index: u64, bytes: &[u8]) -> Option<T> {
        self.report.note(finding);
        self.head = Some(Head { index, hash: invalid_row_hash(bytes) });
        self.link = None;
        None
    }

    fn check_signed_head(&mut self, index: u64, hash: &Hash) {
        // Skip the signed heads of missing or broken rows. These rows already have their own findings.
        while self.signed_heads.get(self.signed_head_at).is_some_and(|signed_head| signed_head.index < index) {
            self.signed_head_at += 1;
        }
        let Some(signed_head) =
            self.signed_heads.get(self.signed_head_at).filter(|signed_head| signed_head.index == index)
        else {
            return;
        };
        self.signed_head_at += 1;
        if signed_head.hash == *hash {
            self.report.anchors += 1;
            self.prove(index);
            self.matched = Some(index);
            self.started = None;
        } else {
            let after = self.matched;
            let started = self.started;
            self.report.note(Finding::Rewritten { after, anchored: index, started });
        }
    }

    fn prove(&mut self, last: u64) {
        let span = Span { first: self.run, last };
        let proven = &mut self.report.proven;
        if proven.last().is_some_and(|before| before.first == self.run) {
            proven.pop();
        }
        // A new span starts only after a finding, so spans have the same limit as findings.
        if proven.len() < FINDINGS_MAX {
            proven.push(span);
        }
    }

    /// Finishes the check of a node's own chain, which must reach every signed head.
    pub fn finish(mut self) -> Report {
        if let Some(signed) = self.signed_index_past_end() {
            self.report_truncated(signed);
        }
        self.report
    }

    /// Finishes the check of a copy. The original chain may have grown, so signed heads of later records are not a
    /// fault. `own` is the index of the newest signed head in the copy itself. A copy that ends before this index was
    /// truncated.
    pub fn finish_copy(mut self, own: Option<u64>) -> Report {
        match self.signed_index_past_end() {
            Some(_) if own > self.last() => self.report_truncated(own.unwrap_or_default()),
            later => self.report.later = later,
        }
        self.report
    }

    /// The index of the last record, or of the last removed record if none is left.
    fn last(&self) -> Option<u64> {
        self.report.last.or(self.report.base)
    }

    /// Returns the index of the newest signed record, if the checked rows end before this record.
    fn signed_index_past_end(&self) -> Option<u64> {
        self.signed_heads.last().map(|signed_head| signed_head.index).filter(|signed| Some(*signed) > self.last())
    }

    fn report_truncated(&mut self, signed: u64) {
        let stored = self.last();
        let started = self.started;
        self.report.note(Finding::Truncated { stored, anchored: signed, started });
    }
}
