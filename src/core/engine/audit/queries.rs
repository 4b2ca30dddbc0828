//! Read-only access to the audit: pages of records, conflict statistics, exports and verification.

use std::collections::BTreeSet;

pub use folkmoot_base::audit::Verified;

use super::log::Audit;
use crate::clock::NodeId;
use crate::history::audit::export::ExportError;
use crate::history::audit::pattern_finder::Patterns;
use crate::history::audit::row::{index_of, key_of};
use crate::history::audit::{
    AuditIndex, Page, PatternFinder, Query, RecordRef, Report, SignedHead, VerifySignatureFn, Window, export, verify,
    verify_copy,
};

impl Audit {
    /// Returns the ids of this node and of all nodes whose chains were imported.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.imported_chains.archive().chains().keys().copied().chain([self.chain.node()]).collect()
    }

    /// The indexes of the oldest and the newest stored record.
    pub fn bounds(&self) -> Option<(u64, u64)> {
        let mut indexes = self.records.keys().filter_map(|key| index_of(key));
        let first = indexes.next()?;
        Some((first, indexes.next_back().unwrap_or(first)))
    }

    /// The size of the kept records.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the half-open range of record indexes in the chain of `node`. `None` if the chain is not stored here.
    fn span_of(&self, node: &NodeId) -> Option<(u64, u64)> {
        match *node == self.chain.node() {
            true => Some(self.chain.index_range()),
            false => self.imported_chains.archive().chains().get(node).map(|chain| chain.index_range()),
        }
    }

    /// Returns a page of records from the chain of `node`. `None` if the chain is not stored here.
    pub fn page(&self, node: &NodeId, query: &Query) -> Option<Page> {
        let span = self.span_of(node)?;
        match *node == self.chain.node() {
            true => Some(query.page(span, &self.index, &|index| self.records.get(&key_of(index)[..]).cloned())),
            false => Some(query.page(span, &AuditIndex::new(1), &|index| self.imported_chains.row(node, index))),
        }
    }

    /// Finds frequent and recurring conflicts in this node's own records.
    pub fn patterns(&self, window: Window) -> Patterns {
        let mut survey = PatternFinder::new(window);
        let readable = self.records.values().filter_map(|row| RecordRef::decode(row).ok());
        readable.filter(RecordRef::has_valid_hash).for_each(|record| survey.add(&record));
        survey.finish()
    }

    /// Exports the chain and the stored signed heads of `node` as JSON lines.
    pub fn export(&self, node: &NodeId) -> Option<Result<Vec<String>, ExportError>> {
        self.span_of(node)?;
        let signed_heads: Vec<SignedHead> = self.signed_heads.of(node).copied().collect();
        Some(match *node == self.chain.node() {
            true => export(*node, &self.records, &signed_heads).collect(),
            false => export(*node, self.imported_chains.chain(node), &signed_heads).collect(),
        })
    }

    /// Verifies the chain of `node`. Returns `None` if the chain is not stored here.
    pub fn verify(&self, node: &NodeId) -> Option<Verified> {
        let check: VerifySignatureFn<'_> = &|node, message, signature| self.keys.verify(node, message, signature);
        self.span_of(node)?;
        let signed_heads: Vec<SignedHead> = self.signed_heads.of(node).copied().collect();
        let own = *node == self.chain.node();
        let now = match own {
            true => verify(*node, &self.records, &signed_heads, check),
            // The node may have continued its chain after the export.
            false => verify_copy(*node, self.imported_chains.chain(node), &signed_heads, check),
        };
        let at_start = own.then(|| self.at_start.clone());
        let whole = now.is_whole() && at_start.as_ref().is_none_or(Report::is_whole);
        Some(Verified { node: node.to_string(), whole, at_start, now })
    }
}
