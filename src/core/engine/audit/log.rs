//! The audit's chain in memory. The disk stores the same rows.
//!
//! The number of records and their total size are limited. [`retain`](super::retain) removes the oldest records. If too
//! many records wait for the disk, new records are dropped. A later record reports how many were dropped.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::anchors::{self, Anchors};
use super::counts::Counts;
use super::damage::Loss;
use super::flood::Flood;
use super::imported_chains::{ChainImportError, ImportedChains};
use super::recorded_conflicts::{self, RecordedConflicts};
use super::rows::Rows;
use super::tokens::RecordedTokens;
use crate::clock::NodeId;
use crate::engine::{Mutant, Now, Replica};
use crate::history::audit::chain::Appended;
use crate::history::audit::row::{own_range, split_imported};
use crate::history::audit::{Anchor, Chain, Check, Entry, Imported, Index, Kind, RecordRef, Report, verify};

/// The maximum number of records to keep in memory and on disk. At 500 bytes each, they take about 32 MB. [`BYTES_MAX`]
/// limits their total size.
pub const RECORDS_MAX: usize = 65_536;
pub const BYTES_MAX: usize = 32 << 20;
/// The maximum number of records that may wait for the disk. Further records are counted and dropped.
pub const UNSTORED_MAX: u64 = 8_192;
/// The number of new records after which the node signs an anchor, even if it does not publish the anchor. The node
/// needs these anchors because it can delete old records only up to an anchor.
const MARK_RECORDS: u64 = 4_096;

/// The audit log of this node.
#[derive(Debug)]
pub struct Audit {
    pub(super) chain: Chain,
    /// This node's own rows by key, including the base row.
    pub(super) records: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) bytes: usize,
    pub(super) index: Index,
    pub(super) at_start: Report,
    pub(super) anchors: Anchors,
    pub(super) imported_chains: ImportedChains,
    pub(super) recorded_conflicts: RecordedConflicts,
    pub(super) tokens: RecordedTokens,
    pub(super) flood: Flood,
    pub(in crate::engine) counts: Counts,
    /// False until startup is complete. Events during startup are not recorded, because they are already in the store.
    pub(super) awake: bool,
    /// The previous process may have left some changes unrecorded. True once this process has recorded them.
    pub(super) recalled: bool,
    /// The earliest time to publish the next anchor, on the monotonic clock.
    pub(super) due_ms: u64,
    /// The newest anchor that this node wrote to its member document. Other nodes may not have received it yet.
    pub(in crate::engine) published: Option<Anchor>,
    /// The newest signed anchor, if it is not published yet.
    pub(super) marked: Option<Anchor>,
    /// The index of the newest record that has an anchor. An earlier process may have signed this anchor.
    signed: u64,
    /// The newest index that is known to be on disk. `None` if there is none.
    stored: Option<u64>,
    left_out: u64,
    /// The time of the next check for records that are too old, on the monotonic clock.
    pub(super) aged_ms: u64,
    pub(in crate::engine) rows: Rows,
}

impl Audit {
    /// Loads the rows of the tree. Reports damage, but never fails.
    pub(in crate::engine) fn load(node: NodeId, held: BTreeMap<Vec<u8>, Vec<u8>>, check: Check<'_>) -> Self {
        let (first, end) = own_range();
        let (mut records, mut imported) = (BTreeMap::new(), BTreeMap::new());
        let (mut anchors, mut recorded_conflicts) = (Anchors::default(), RecordedConflicts::default());
        for (key, row) in held {
            if key >= first && key < end {
                records.insert(key, row);
            } else if anchors::is_key(&key) {
                // Ignore an anchor that does not decode. It proves nothing.
                let _ = anchors.load(&row);
            } else if recorded_conflicts::is_key(&key) {
                // If a row does not decode, its conflict is recorded again.
                let _ = recorded_conflicts.load(&key, &row);
            } else if split_imported(&key).is_some() {
                imported.insert(key, row);
            }
        }
        let mut index = Index::new(RECORDS_MAX);
        let (mut chain, _) = Chain::load(node, &records, check, |record| index.insert(record));
        let own: Vec<Anchor> = anchors.of(&node).copied().collect();
        let at_start = verify(node, &records, &own, check);
        own.iter().for_each(|anchor| chain.anchored(anchor));
        Self {
            stored: chain.head().map(|head| head.index),
            signed: own.last().map_or(0, |anchor| anchor.index).min(chain.head().map_or(0, |head| head.index)),
            marked: None,
            bytes: records.values().map(Vec::len).sum(),
            imported_chains: ImportedChains::load(node, imported, check),
            recorded_conflicts,
            chain,
            records,
            index,
            at_start,
            anchors,
            tokens: RecordedTokens::new(),
            flood: Flood::default(),
            counts: Counts::default(),
            awake: false,
            recalled: false,
            due_ms: 0,
            published: None,
            left_out: 0,
            aged_ms: 0,
            rows: Rows::default(),
        }
    }

    /// The chain that this node writes.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// The signed ends of chains that this node knows.
    pub fn anchors(&self) -> &Anchors {
        &self.anchors
    }

    /// Statistics since the process started.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// The chains that were loaded from exports.
    pub fn imported_chains(&self) -> &ImportedChains {
        &self.imported_chains
    }

    /// This node's own rows, sorted by key.
    pub fn records(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.records
    }

    pub(super) fn keep(&mut self, appended: Appended, skipped: bool) {
        if let Ok(record) = RecordRef::decode(&appended.row.bytes) {
            self.index.insert(&record);
            self.counts.record(record.kind);
        }
        self.bytes += appended.row.bytes.len();
        if !skipped {
            self.rows.put(appended.row.key.clone(), appended.row.bytes.clone());
        }
        self.records.insert(appended.row.key, appended.row.bytes);
    }

    /// Returns true if the disk is so far behind that new records are dropped.
    fn is_stuck(&self) -> bool {
        let (first, next) = self.chain.span();
        next.saturating_sub(self.stored.map_or(first, |stored| stored + 1)) >= UNSTORED_MAX
    }

    /// The index of the newest record. After the disk has stored the record, this index is passed to `on_audit_stored`.
    pub(in crate::engine) fn head(&self) -> Option<u64> {
        self.chain.head().map(|head| head.index)
    }
}

impl Replica {
    /// The audit log of this node.
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Imports the exported chain of another node.
    pub fn import_audit(&mut self, text: &str, now: Now) -> Result<Imported, ChainImportError> {
        let (keys, audit) = (self.keys.clone(), &mut self.audit);
        let known: Vec<Anchor> = audit.anchors.iter().copied().collect();
        let check: Check<'_> = &|node, message, signature| keys.verify(node, message, signature);
        let imported = audit.imported_chains.import(text, &known, check, &mut audit.rows)?;
        let own = audit.chain.node();
        imported.anchors.iter().for_each(|anchor| audit.anchors.hold(anchor, anchor.node == own, &mut audit.rows));
        self.persistence.touch();
        self.settle(now);
        Ok(imported)
    }

    /// Appends a record, unless the disk is far behind.
    pub(in crate::engine) fn record(&mut self, entry: Entry) {
        if !self.audit.awake {
            return;
        }
        if self.audit.is_stuck() {
            self.audit.left_out += 1;
            return;
        }
        let left_out = std::mem::take(&mut self.audit.left_out);
        if left_out > 0 {
            let detail = json!({ "alarm": "audit_left_out", "records": left_out, "why": "the disk took nothing" });
            self.append(&Entry::new(Kind::Damage, self.id.node.to_string(), entry.at_ms).detail(detail));
        }
        self.append(&entry);
    }

    fn append(&mut self, entry: &Entry) {
        let appended = self.audit.chain.append(entry);
        let skipped = self.config.hooks.planted(Mutant::AuditSkips) && appended.head.index % 5 == 4;
        self.audit.keep(appended, skipped);
        self.persistence.touch();
    }

    /// Starts recording at the end of startup. `loss` describes a damaged store, if there was one.
    pub(in crate::engine) fn wake_audit(&mut self, loss: Option<Loss>, now: Now) {
        self.audit.awake = true;
        self.recall_tokens();
        let started = self.audit.chain.start(&self.config.incarnation, now.wall_ms);
        self.audit.keep(started, false);
        self.persistence.touch();
        if self.config.rebuilt {
            self.record_loss(loss.unwrap_or_default(), now);
        }
        self.end_conflicts_without_rules(now);
        self.recall_within(now);
        self.plan_anchor(now);
    }

    /// Called when the disk has stored all records up to `index`.
    pub(in crate::engine) fn on_audit_stored(&mut self, index: u64, now: Now) {
        self.audit.chain.stored(index);
        self.audit.stored = self.audit.stored.max(Some(index));
        if index >= self.audit.signed + MARK_RECORDS {
            self.mark_head(now);
        }
        self.retain_if_full(now);
    }

    /// Called on every tick. If nothing is due, it only makes a few comparisons.
    pub(in crate::engine) fn tick_audit(&mut self, now: Now) {
        self.recall_within(now);
        self.close_flood(now);
        self.retain_if_old(now);
    }

    /// Signs the newest stored record, without publishing the anchor.
    pub(super) fn mark_head(&mut self, now: Now) -> Option<Anchor> {
        let keys = self.keys.clone();
        let anchor = self.audit.chain.anchor(now.wall_ms, &|message| keys.sign(message))?;
        self.audit.anchors.hold(&anchor, true, &mut self.audit.rows);
        (self.audit.signed, self.audit.marked) = (anchor.index, Some(anchor));
        self.persistence.touch();
        Some(anchor)
    }
}

/// Returns `value`, or only its beginning if it is long. This keeps records small, even if the document is large.
pub(super) fn brief(value: &Json) -> Json {
    const SHOWN_BYTES_MAX: usize = 1 << 10;
    const START_BYTES: usize = 256;
    let text = value.to_string();
    match text.len() <= SHOWN_BYTES_MAX {
        true => value.clone(),
        false => json!({ "bytes": text.len(), "start": text[..text.floor_char_boundary(START_BYTES)] }),
    }
}
