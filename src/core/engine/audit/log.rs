//! Holds this node's audit log in memory, appends records to its hash chain, and removes the oldest ones. The disk
//! stores the same rows. If too many records wait for the disk, new records are dropped, and a later record reports how
//! many.
//!
//! The oldest records are removed if there are too many, if they take too much space, or if they are too old. Such a
//! removal is called a *cut*. A cut always ends at one of this node's own signed heads, so the remaining records can
//! still be verified. See [`retention`](crate::history::audit::retention).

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
use crate::history::audit::row::{BASE_KEY, key_of, own_key_range, split_imported};
use crate::history::audit::{
    AuditEntry, AuditHashChain, AuditIndex, AuditRetention, Imported, Kind, RecordRef, Report, SignedHead,
    VerifySignatureFn, verify,
};

/// The maximum size of all records. [`Limits::audit_records`] limits their number.
pub const BYTES_MAX: usize = 32 << 20;
/// The maximum number of records that may wait for the disk. Further records are counted and dropped.
pub const UNSTORED_MAX: u64 = 8_192;
/// The number of new records after which the node signs its head, even if it does not publish it. It needs these
/// signatures because it can delete old records only up to a signed head.
const MARK_RECORDS: u64 = 4_096;

/// The interval between checks for records that are too old, in ms.
const AGE_CHECK_INTERVAL_MS: u64 = 60_000;
/// No record counts as too old for this long after a start, in ms. A host can boot with a clock that is years ahead.
const DISTRUST_MS: u64 = 3_600_000;
/// The minimum time between two cuts of old records, in ms. Each cut adds a record. So the audit would never shrink if
/// records were removed one at a time.
const DAY_MS: u64 = 24 * 3_600_000;

/// The audit log of this node: a tamper-evident hash chain of records about conflicts, decisions, and changes of
/// members, policies and access tokens.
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
    first_age_check_ms: Option<u64>,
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

    /// Returns true if the oldest record is older than `keep_ms` and there was no cut in the last 24 hours.
    fn is_old(&self, keep_ms: u64, wall_ms: u64) -> bool {
        if self.chain.base().is_some_and(|base| wall_ms < base.cut_at_ms.saturating_add(DAY_MS)) {
            return false;
        }
        let first =
            self.records.get(&key_of(self.chain.index_range().0)[..]).and_then(|row| RecordRef::decode(row).ok());
        // If the record cannot be decoded, its age is unknown. Try a cut anyway: the cut checks the signed heads'
        // timestamps.
        first.is_none_or(|record| record.at_ms.saturating_add(keep_ms) <= wall_ms)
    }

    /// Each cut adds a `Retained` record. Returns true if a cut up to `last` would remove any other kind of record.
    /// Without this check, an idle node would replace its `Retained` record with a new one every year.
    fn is_worth_cutting(&self, last: u64) -> bool {
        let kept = self.records.range(key_of(self.chain.index_range().0).to_vec()..);
        kept.take_while(|(key, _)| key[..] <= key_of(last)[..])
            .any(|(_, row)| RecordRef::decode(row).map_or(true, |record| record.kind != Kind::Retained))
    }

    /// The number of records that should remain after a full audit is cut. A cut removes a quarter, so that cuts are
    /// rare.
    fn fitting(&self, records_max: usize) -> usize {
        let mut bytes = 0;
        let newest = self.records.values().rev();
        let fits = newest.take_while(|row| {
            bytes += row.len();
            bytes <= BYTES_MAX / 4 * 3
        });
        fits.take(records_max / 4 * 3).count()
    }

    fn prune_if_full(&mut self, cx: &mut AuditContext<'_>) {
        let records_max = cx.documents.config.limits.audit_records;
        if self.records.len() > records_max || self.bytes > BYTES_MAX {
            let records_max = self.fitting(records_max) as u64;
            self.cut(AuditRetention { records_max, ..AuditRetention::default() }, cx);
        }
    }

    fn prune_if_old(&mut self, cx: &mut AuditContext<'_>) {
        if cx.now.mono_ms() < self.next_age_check_ms {
            return;
        }
        self.next_age_check_ms = cx.now.mono_ms() + AGE_CHECK_INTERVAL_MS;
        let retention = AuditRetention { records_max: u64::MAX, ..AuditRetention::default() };
        let is_trusted = cx.now.mono_ms() >= *self.first_age_check_ms.get_or_insert(cx.now.mono_ms()) + DISTRUST_MS;
        if is_trusted && self.is_old(retention.keep_ms, cx.now.wall_ms) {
            self.cut(retention, cx);
        }
    }

    fn cut(&mut self, retention: AuditRetention, cx: &mut AuditContext<'_>) {
        let keys = self.keys.clone();
        let own = self.chain.node();
        let Some(head) = self.chain.head() else { return };
        let first = self.chain.index_range().0;
        // After a disk was restored from a backup, there may be signed heads of a chain that no longer exists.
        let row_hash = |index: u64| RecordRef::decode(self.records.get(&key_of(index)[..])?).ok().map(|row| row.hash);
        let holds = |signed_head: &&SignedHead| {
            signed_head.index >= first && row_hash(signed_head.index) == Some(signed_head.hash)
        };
        let signed_heads: Vec<SignedHead> = self.signed_heads.of(&own).filter(holds).copied().collect();
        let Some(signed_head) = retention.prune_point(&signed_heads, head.index, cx.now.wall_ms) else { return };
        if !self.is_worth_cutting(signed_head.index) {
            return;
        }
        let Some(row) = self.records.get(&key_of(signed_head.index)[..]).cloned() else { return };
        let check: VerifySignatureFn<'_> = &|node, message, signature| keys.verify(node, message, signature);
        let by = own.to_string();
        let cut = self.chain.prune(signed_head, &row, &by, cx.now.wall_ms, &|message| keys.sign(message), check);
        // The cut fails if the row does not match its signed head. Keep the whole chain, so that somebody can examine
        // it.
        let Ok(cut) = cut else { return };
        self.rows.put(cut.base_row.key.clone(), cut.base_row.bytes.clone());
        for key in cut.keys_to_remove() {
            self.bytes -= self.records.remove(&key[..]).map_or(0, |row| row.len());
            self.rows.remove(key.to_vec());
        }
        self.bytes += cut.base_row.bytes.len();
        self.bytes -= self.records.insert(BASE_KEY.to_vec(), cut.base_row.bytes).map_or(0, |row| row.len());
        self.index.prune_before(cut.last + 1);
        self.store_record(cut.record, false);
        cx.out.commit.request();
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
