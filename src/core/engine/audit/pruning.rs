//! Removes the oldest audit records if there are too many or if they are too old. Such a removal is called a *cut*. A
//! cut always ends at one of this node's own signed heads, so the remaining records can still be verified. See
//! [`retention`](crate::history::audit::retention).

use super::AuditContext;
use super::log::{Audit, BYTES_MAX};
use crate::history::audit::row::{BASE_KEY, key_of};
use crate::history::audit::{AuditRetention, Kind, RecordRef, SignedHead, VerifySignatureFn};

/// The interval between checks for records that are too old, in ms.
const AGE_CHECK_INTERVAL_MS: u64 = 60_000;
/// No record counts as too old for this long after a start, in ms. A host can boot with a clock that is years ahead.
const DISTRUST_MS: u64 = 3_600_000;
/// The minimum time between two cuts of old records, in ms. Each cut adds a record. So the audit would never shrink if
/// records were removed one at a time.
const DAY_MS: u64 = 24 * 3_600_000;

impl Audit {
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

    pub(super) fn prune_if_full(&mut self, cx: &mut AuditContext<'_>) {
        let records_max = cx.documents.config.limits.audit_records;
        if self.records.len() > records_max || self.bytes > BYTES_MAX {
            let records_max = self.fitting(records_max) as u64;
            self.cut(AuditRetention { records_max, ..AuditRetention::default() }, cx);
        }
    }

    pub(super) fn prune_if_old(&mut self, cx: &mut AuditContext<'_>) {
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
