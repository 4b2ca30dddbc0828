//! Holds this node's audit log in memory, and appends records to its hash chain. The disk stores the same rows.
//!
//! The number of records and their total size are limited. [`retain`](super::retain) removes the oldest records. If too
//! many records wait for the disk, new records are dropped. A later record reports how many were dropped.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value as Json, json};

use super::conflict_limiter::ConflictRecordLimiter;
use super::counts::AuditCounts;
use super::imported_chains::{ChainImportError, ImportedChains};
use super::recorded_conflicts::{self, RecordedConflicts};
use super::rows::AuditWriteBuffer;
use super::signed_heads::{self, SignedHeads};
use super::timeline::RoutineEventLimiter;
use super::tokens::RecordedTokens;
use super::turnover::TurnoverLimiter;
use crate::engine::conflicts::DocumentReader;
use crate::engine::disk::salvage::StoreLoss;
use crate::engine::keys::NodeKeys;
use crate::engine::members::Membership;
use crate::engine::outbox::Outbox;
use crate::engine::rows::persist::{StoreTree, StoreWrite, WriteBatch};
use crate::engine::{Limits, Mutant, Now};
use crate::history::audit::chain::AppendedRecord;
use crate::history::audit::row::{own_key_range, split_imported};
use crate::history::audit::{
    AuditEntry, AuditHashChain, AuditIndex, Imported, Kind, RecordRef, Report, SignedHead, VerifySignatureFn, verify,
};

/// The maximum size of all records. [`Limits::audit_records`] limits their number.
pub const BYTES_MAX: usize = 32 << 20;
/// The maximum number of records that may wait for the disk. Further records are counted and dropped.
pub const UNSTORED_MAX: u64 = 8_192;
/// The number of new records after which the node signs its head, even if it does not publish it. It needs these
/// signatures because it can delete old records only up to a signed head.
const MARK_RECORDS: u64 = 4_096;

/// The audit log of this node.
#[derive(Debug)]
pub struct Audit {
    pub(super) keys: Arc<dyn NodeKeys>,
    pub(super) chain: AuditHashChain,
    /// This node's id as text. Most records name it, and base58 is slow to print.
    pub(super) actor: String,
    /// This node's own rows by key, including the base row.
    pub(super) records: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) bytes: usize,
    pub(super) index: AuditIndex,
    pub(super) at_start: Report,
    pub(super) signed_heads: SignedHeads,
    pub(super) imported_chains: ImportedChains,
    pub(super) recorded_conflicts: RecordedConflicts,
    pub(super) tokens: RecordedTokens,
    pub(super) conflict_limiter: ConflictRecordLimiter,
    pub(super) turnover_limiter: TurnoverLimiter,
    pub(super) event_limiter: RoutineEventLimiter,
    pub(super) counts: AuditCounts,
    /// False until startup is complete. Events during startup are not recorded, because they are already in the store.
    pub(super) is_recording: bool,
    /// The previous process may have left some changes unrecorded. True once this process has recorded them.
    pub(super) has_recorded_missed: bool,
    /// The earliest time to publish the next signed head, on the monotonic clock.
    pub(super) due_ms: u64,
    /// The newest signed head that this node wrote to its member document. Other nodes may not have received it yet.
    pub(super) published: Option<SignedHead>,
    /// The newest signed head, if it is not published yet.
    pub(super) unpublished_head: Option<SignedHead>,
    /// The index of the newest record that makes a signed head due. `None` once a signed head covers it.
    pub(super) awaits_signed_head: Option<u64>,
    /// The index of the newest record that has a signed head. An earlier process may have signed it.
    signed: u64,
    /// The newest index that is known to be on disk. `None` if there is none.
    stored: Option<u64>,
    left_out: u64,
    /// The time of the next check for records that are too old, on the monotonic clock.
    pub(super) next_age_check_ms: u64,
    /// The time of the first such check.
    pub(super) first_age_check_ms: Option<u64>,
    pub(super) rows: AuditWriteBuffer,
}

/// What the replica lends to the audit for one call. The audit only reads the documents and the members, and uses the
/// outbox to ask for a commit of its records.
pub(in crate::engine) struct AuditContext<'a> {
    pub now: Now,
    pub documents: DocumentReader<'a>,
    pub membership: &'a Membership,
    pub out: &'a mut Outbox,
}

impl Audit {
    /// Loads the rows of the tree. Reports damage, but never fails.
    pub(in crate::engine) fn load(keys: Arc<dyn NodeKeys>, held: BTreeMap<Vec<u8>, Vec<u8>>, limits: &Limits) -> Self {
        let node = keys.node();
        let check: VerifySignatureFn<'_> = &|node, message, signature| keys.verify(node, message, signature);
        let (first, end) = own_key_range();
        let mut records = BTreeMap::new();
        let mut imported = BTreeMap::new();
        let mut signed_heads = SignedHeads::new(limits.signed_heads);
        let mut recorded_conflicts = RecordedConflicts::default();
        for (key, row) in held {
            if key >= first && key < end {
                records.insert(key, row);
            } else if signed_heads::is_key(&key) {
                // Ignore a signed head that does not decode. It proves nothing.
                let _ = signed_heads.load(&row);
            } else if recorded_conflicts::is_key(&key) {
                // If a row does not decode, its conflict is recorded again.
                let _ = recorded_conflicts.load(&key, &row);
            } else if split_imported(&key).is_some() {
                imported.insert(key, row);
            }
        }
        let mut index = AuditIndex::new(limits.audit_records);
        let (mut chain, _) = AuditHashChain::load(node, &records, check, |record| index.insert(record));
        let own: Vec<SignedHead> = signed_heads.of(&node).copied().collect();
        let at_start = verify(node, &records, &own, check);
        own.iter().for_each(|signed_head| chain.mark_signed(signed_head));
        Self {
            stored: chain.head().map(|head| head.index),
            signed: own
                .last()
                .map_or(0, |signed_head| signed_head.index)
                .min(chain.head().map_or(0, |head| head.index)),
            unpublished_head: None,
            awaits_signed_head: None,
            bytes: records.values().map(Vec::len).sum(),
            imported_chains: ImportedChains::load(node, imported, check),
            recorded_conflicts,
            chain,
            actor: node.to_string(),
            records,
            index,
            at_start,
            signed_heads,
            tokens: RecordedTokens::new(),
            conflict_limiter: ConflictRecordLimiter::default(),
            turnover_limiter: TurnoverLimiter::default(),
            event_limiter: RoutineEventLimiter::default(),
            counts: AuditCounts::default(),
            is_recording: false,
            has_recorded_missed: false,
            due_ms: 0,
            published: None,
            left_out: 0,
            next_age_check_ms: 0,
            first_age_check_ms: None,
            rows: AuditWriteBuffer::default(),
            keys,
        }
    }

    /// The chain that this node writes.
    pub fn chain(&self) -> &AuditHashChain {
        &self.chain
    }

    /// The signed ends of chains that this node knows.
    pub fn signed_heads(&self) -> &SignedHeads {
        &self.signed_heads
    }

    /// Statistics since the process started.
    pub fn counts(&self) -> &AuditCounts {
        &self.counts
    }

    /// This node's own rows, sorted by key.
    pub fn records(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.records
    }

    pub(super) fn store_record(&mut self, appended: AppendedRecord, skipped: bool) {
        if let Ok(record) = RecordRef::decode(&appended.row.bytes) {
            self.index.insert(&record);
            self.counts.count_record(record.kind);
        }
        self.awaits_signed_head = Some(appended.head.index);
        self.bytes += appended.row.bytes.len();
        if !skipped {
            self.rows.put(appended.row.key.clone(), appended.row.bytes.clone());
        }
        self.records.insert(appended.row.key, appended.row.bytes);
    }

    /// Returns true if the disk is so far behind that new records are dropped.
    fn is_stuck(&self) -> bool {
        let (first, next) = self.chain.index_range();
        next.saturating_sub(self.stored.map_or(first, |stored| stored + 1)) >= UNSTORED_MAX
    }

    /// The index of the newest record. After the disk has stored the record, this index is passed to `on_stored`.
    pub(in crate::engine) fn head(&self) -> Option<u64> {
        self.chain.head().map(|head| head.index)
    }

    /// Adds the changed rows.
    pub(in crate::engine) fn take_rows(&mut self, rows: &mut WriteBatch) {
        rows.writes.extend(self.rows.take().into_iter().map(|(key, value)| StoreWrite {
            tree: StoreTree::Audit,
            key,
            value,
        }));
    }

    /// Imports the exported chain of another node.
    pub(in crate::engine) fn import(&mut self, text: &str, out: &mut Outbox) -> Result<Imported, ChainImportError> {
        let known: Vec<SignedHead> = self.signed_heads.iter().copied().collect();
        let check: VerifySignatureFn<'_> = &|node, message, signature| self.keys.verify(node, message, signature);
        let imported = self.imported_chains.import(text, &known, check, &mut self.rows)?;
        let own = self.chain.node();
        imported
            .signed_heads
            .iter()
            .for_each(|signed_head| self.signed_heads.insert(signed_head, signed_head.node == own, &mut self.rows));
        out.commit.request();
        Ok(imported)
    }

    /// Appends a record, unless the disk is far behind.
    pub(super) fn record(&mut self, entry: AuditEntry, cx: &mut AuditContext<'_>) {
        if !self.is_recording {
            return;
        }
        // Keep the order of the events.
        self.record_incidents(cx);
        if self.is_stuck() {
            self.left_out += 1;
            return;
        }
        let left_out = std::mem::take(&mut self.left_out);
        if left_out > 0 {
            let detail = json!({ "alarm": "audit_left_out", "records": left_out, "why": "the disk took nothing" });
            self.append(&AuditEntry::new(Kind::Damage, self.chain.node().to_string(), entry.at_ms).detail(detail), cx);
        }
        self.append(&entry, cx);
    }

    /// Like [`Audit::record`], but makes no signed head due. The next signed head covers the record.
    pub(super) fn record_without_signing(&mut self, entry: AuditEntry, cx: &mut AuditContext<'_>) {
        self.record_incidents(cx);
        let awaits_signed_head = self.awaits_signed_head;
        let reports_damage = self.left_out > 0;
        self.record(entry, cx);
        if !reports_damage {
            self.awaits_signed_head = awaits_signed_head;
        }
    }

    fn append(&mut self, entry: &AuditEntry, cx: &mut AuditContext<'_>) {
        // All members record a conflict at the same moment, so a node's delay for its signed head begins only now.
        if self.awaits_signed_head.is_none() && self.unpublished_head.is_none() {
            self.due_ms = self.due_ms.max(cx.now.mono_ms());
        }
        let appended = self.chain.append(entry);
        let skipped = cx.documents.config.planted(Mutant::AuditSkips) && appended.head.index % 5 == 4;
        self.store_record(appended, skipped);
        cx.out.commit.request();
    }

    /// Starts recording at the end of startup. `loss` describes a damaged store, if there was one. `own_batches`
    /// were recovered from it.
    pub(in crate::engine) fn start_recording(
        &mut self,
        loss: Option<StoreLoss>,
        own_batches: usize,
        cx: &mut AuditContext<'_>,
    ) {
        cx.out.take_unaudited_incidents();
        self.is_recording = true;
        self.load_recorded_tokens(cx);
        let started = self.chain.append_started(&cx.documents.config.incarnation, cx.now.wall_ms);
        self.store_record(started, false);
        cx.out.commit.request();
        if cx.documents.config.rebuilt {
            self.record_loss(loss.unwrap_or_default(), own_batches, cx);
        }
        self.end_conflicts_without_rules(cx);
        self.record_missed_conflicts(cx);
        self.schedule_first_signed_head(cx);
    }

    /// Called when the disk has stored all records up to `index`.
    pub(in crate::engine) fn on_stored(&mut self, index: u64, cx: &mut AuditContext<'_>) {
        self.chain.mark_durable(index);
        self.stored = self.stored.max(Some(index));
        if index >= self.signed + MARK_RECORDS {
            self.sign_head(cx);
        }
        self.prune_if_full(cx);
    }

    /// Called on every tick. If nothing is due, it only makes a few comparisons.
    pub(in crate::engine) fn on_tick(&mut self, cx: &mut AuditContext<'_>) {
        self.record_incidents(cx);
        self.record_missed_conflicts(cx);
        self.record_due_summaries(cx);
        self.record_suppressed_events(cx);
        self.prune_if_old(cx);
    }

    /// Signs the newest stored record, without publishing the signature.
    pub(super) fn sign_head(&mut self, cx: &mut AuditContext<'_>) -> Option<SignedHead> {
        let signed_head = self.chain.sign_head(cx.now.wall_ms, &|message| self.keys.sign(message))?;
        self.signed_heads.insert(&signed_head, true, &mut self.rows);
        self.signed = signed_head.index;
        self.unpublished_head = Some(signed_head);
        self.awaits_signed_head.take_if(|index| *index <= signed_head.index);
        cx.out.commit.request();
        Some(signed_head)
    }
}

/// Returns `value`, or only its beginning if it is long. This keeps records small, even if the document is large.
pub(super) fn abbreviated(value: &Json) -> Json {
    const SHOWN_BYTES_MAX: usize = 1 << 10;
    const START_BYTES: usize = 256;
    let text = value.to_string();
    match text.len() <= SHOWN_BYTES_MAX {
        true => value.clone(),
        false => json!({ "bytes": text.len(), "start": text[..text.floor_char_boundary(START_BYTES)] }),
    }
}
