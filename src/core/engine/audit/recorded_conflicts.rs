//! Remembers which conflicts the audit has already recorded. A conflict is forgotten once its end is recorded. Only two
//! kinds are remembered: conflicts that wait for a decision, and conflicts across documents.
//!
//! A change is not always checked for conflicts at once. A schema or a policy can affect a hundred thousand documents,
//! which are checked in chunks. Rules across documents are checked up to a second later. If the process dies before the
//! check, the next process must know which conflicts were recorded.
//!
//! The chain lacks this information, because records can be grouped or removed. So each remembered conflict has its own
//! row, which is written in the same step as the record. These rows are not audit evidence.
//!
//! Rows in the tree `audit` have the key `02 | id`. The value contains: version, collection (empty for a conflict
//! within one document), document, field, rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::conflict_limiter::BURST;
use super::rows::AuditWriteBuffer;
use super::{Audit, AuditContext};
use crate::conflict::detect::cross_document;
use crate::conflict::{Conflict, Status};
use crate::document::DocumentView;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};
use crate::engine::conflicts::{ConflictListDiff, DetectionFinding};

const PREFIX: u8 = 2;
const VERSION: u8 = 1;
/// Used as the collection name for a conflict within one document.
const WITHIN: &str = "";
/// The maximum number of conflicts to remember. At 500 bytes each, they take about 32 MB. Any further conflicts are
/// recorded again after a restart.
pub const RECORDED_CONFLICTS_MAX: usize = 65_536;

/// The open conflicts whose beginning the audit has recorded. They are stored, so that a restart neither records a
/// conflict twice nor misses its end.
#[derive(Debug, Default)]
pub struct RecordedConflicts {
    /// The recorded conflicts. The outer key is the collection whose rules found the conflict. The inner key is the id.
    recorded: BTreeMap<String, BTreeMap<String, Conflict>>,
    len: usize,
}

pub(super) fn is_key(key: &[u8]) -> bool {
    key.first() == Some(&PREFIX)
}

fn key_of(id: &str) -> Vec<u8> {
    [&[PREFIX], id.as_bytes()].concat()
}

impl RecordedConflicts {
    /// True if so many conflicts wait that a rule or a policy is the likely cause. The records of the conflicts that a
    /// rule or a policy causes may then be grouped.
    pub(super) fn are_many(&self) -> bool {
        self.len as u64 >= BURST
    }

    fn holds(&self, collection: &str, id: &str) -> bool {
        self.recorded.get(collection).is_some_and(|recorded| recorded.contains_key(id))
    }

    fn begin(&mut self, collection: &str, conflict: &Conflict, rows: &mut AuditWriteBuffer) {
        if self.len < RECORDED_CONFLICTS_MAX && !rows.is_full() {
            rows.put(key_of(&conflict.id), encode(collection, conflict));
            self.insert(collection, remembered(conflict));
        }
    }

    fn insert(&mut self, collection: &str, conflict: Conflict) {
        let recorded = self.recorded.entry(collection.to_owned()).or_default();
        self.len += usize::from(recorded.insert(conflict.id.clone(), conflict).is_none());
    }

    fn end(&mut self, collection: &str, id: &str, rows: &mut AuditWriteBuffer) {
        let Some(recorded) = self.recorded.get_mut(collection) else { return };
        if recorded.remove(id).is_some() {
            self.len -= 1;
            rows.remove(key_of(id));
        }
        if recorded.is_empty() {
            self.recorded.remove(collection);
        }
    }

    /// The remembered conflicts of a collection that are not among `found`.
    fn gone(&self, collection: &str, found: &BTreeSet<&str>) -> Vec<Conflict> {
        let recorded = self.recorded.get(collection).into_iter().flatten();
        recorded.filter(|(id, _)| !found.contains(id.as_str())).map(|(_, conflict)| conflict.clone()).collect()
    }

    /// Loads a row. Returns `None` if it is invalid.
    pub(super) fn load(&mut self, key: &[u8], row: &[u8]) -> Option<()> {
        let id = std::str::from_utf8(key.get(1..)?).ok()?;
        let (collection, conflict) = decode(id, row).ok()?;
        if self.len < RECORDED_CONFLICTS_MAX {
            self.insert(&collection, conflict);
        }
        Some(())
    }
}

/// Copies only the data that is needed to record the end of the conflict.
fn remembered(conflict: &Conflict) -> Conflict {
    let field = conflict.field.clone();
    let rule = conflict.rule.clone();
    let status = Status::Open;
    Conflict { field, rule, status, ..Conflict::past(&conflict.id, &conflict.document, "") }
}

fn encode(collection: &str, conflict: &Conflict) -> Vec<u8> {
    let mut writer = ByteWriter::new();
    writer.u8(VERSION);
    writer.slice(collection.as_bytes());
    writer.slice(conflict.document.as_bytes());
    writer.optional_slice(conflict.field.as_deref().map(str::as_bytes));
    writer.optional_slice(conflict.rule.as_deref().map(str::as_bytes));
    writer.bytes
}

fn decode(id: &str, row: &[u8]) -> Result<(String, Conflict), DecodeError> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| DecodeError::Utf8);
    let mut reader = ByteReader::new(row);
    reader.version(VERSION)?;
    let collection = text(reader.slice()?)?;
    let document = text(reader.slice()?)?;
    let field = reader.optional_slice()?.map(text).transpose()?;
    let rule = reader.optional_slice()?.map(text).transpose()?;
    reader.finish()?;
    Ok((collection, Conflict { field, rule, status: Status::Open, ..Conflict::past(id, &document, "") }))
}

impl Audit {
    /// Records a result of the search for conflicts.
    pub(in crate::engine) fn record_finding(&mut self, finding: &DetectionFinding, cx: &mut AuditContext<'_>) {
        match finding {
            DetectionFinding::Within(difference) => self.record_within(difference, cx),
            DetectionFinding::Unlisted(conflicts) => {
                conflicts.iter().for_each(|conflict| self.recorded_conflicts.end(WITHIN, &conflict.id, &mut self.rows));
            }
            DetectionFinding::Across(collection, difference) => self.record_across(collection, difference, cx),
            DetectionFinding::Merged(kind) => self.counts.count_merge(*kind),
        }
    }

    /// Records how the conflicts within one document have changed.
    fn record_within(&mut self, difference: &ConflictListDiff, cx: &mut AuditContext<'_>) {
        if !self.is_recording {
            return;
        }
        for (conflict, earlier) in &difference.found {
            let recorded = self.recorded_conflicts.holds(WITHIN, &conflict.id);
            match earlier {
                // An earlier process recorded this conflict, and the store was rebuilt afterwards.
                None if recorded => {}
                None if self.is_one_of_many(conflict) => self.record_detected_or_group(conflict, cx),
                None => self.record_detected(conflict, cx),
                Some(earlier) => self.record_conflict_change(earlier, conflict, cx),
            }
            match conflict.status.waits() {
                true if !recorded => self.begin_one(WITHIN, conflict, cx),
                false if recorded => self.recorded_conflicts.end(WITHIN, &conflict.id, &mut self.rows),
                _ => {}
            }
        }
        let view = view_of_ended(&difference.ended, cx);
        for conflict in &difference.ended {
            match self.is_one_of_many(conflict) {
                true => self.record_ended_or_group(conflict, false, cx),
                false => self.record_ended(conflict, view.as_ref(), cx),
            }
            self.recorded_conflicts.end(WITHIN, &conflict.id, &mut self.rows);
        }
    }

    fn is_one_of_many(&self, conflict: &Conflict) -> bool {
        conflict.rule.is_some() && self.recorded_conflicts.are_many()
    }

    /// The previous process may have stopped before it recorded the start or the end of some conflicts. This function
    /// adds the missing records for conflicts within one document. It runs once after startup.
    pub(super) fn record_missed_conflicts(&mut self, cx: &mut AuditContext<'_>) {
        if self.has_recorded_missed || lacks_documents(cx) || cx.documents.conflicts.is_behind() {
            return;
        }
        self.has_recorded_missed = true;
        let conflicts = cx.documents.conflicts;
        let within = conflicts.in_single_documents().chain(conflicts.overflow_summaries());
        let listed = Vec::from_iter(within.filter(|listed| listed.status().waits()).map(|listed| listed.unpack()));
        for conflict in
            listed.iter().filter(|conflict| !self.recorded_conflicts.holds(WITHIN, &conflict.id)).collect::<Vec<_>>()
        {
            self.record_detected_or_group(conflict, cx);
            self.begin_one(WITHIN, conflict, cx);
        }
        let current = listed.iter().map(|conflict| conflict.id.as_str()).collect();
        self.end_missed(WITHIN, &current, cx);
    }

    fn begin_one(&mut self, collection: &str, conflict: &Conflict, cx: &mut AuditContext<'_>) {
        self.recorded_conflicts.begin(collection, conflict, &mut self.rows);
        cx.out.commit.request();
    }

    /// Records which conflicts across documents began or ended. Call this after checking the rules of a collection.
    fn record_across(&mut self, collection: &str, difference: &ConflictListDiff, cx: &mut AuditContext<'_>) {
        for (conflict, earlier) in &difference.found {
            if earlier.is_none() && !self.recorded_conflicts.holds(collection, &conflict.id) {
                self.record_detected_or_group(conflict, cx);
                self.begin_one(collection, conflict, cx);
            }
        }
        for conflict in &difference.ended {
            self.end_one(collection, conflict, false, cx);
        }
        let current = difference.found.iter().map(|(conflict, _)| conflict.id.as_str()).collect();
        self.end_missed(collection, &current, cx);
    }

    fn end_one(&mut self, collection: &str, conflict: &Conflict, missed: bool, cx: &mut AuditContext<'_>) {
        // The buffer is full only if the disk has stored nothing for days. The end of the conflict is recorded when the
        // disk works again, or at the next startup.
        if self.rows.is_full() {
            return;
        }
        self.record_ended_or_group(conflict, missed, cx);
        self.recorded_conflicts.end(collection, &conflict.id, &mut self.rows);
        cx.out.commit.request();
    }

    /// Records the end of each remembered conflict that no longer exists. `current` has the ids of the current
    /// conflicts.
    fn end_missed(&mut self, collection: &str, current: &BTreeSet<&str>, cx: &mut AuditContext<'_>) {
        if lacks_documents(cx) {
            return;
        }
        for conflict in self.recorded_conflicts.gone(collection, current) {
            self.end_one(collection, &conflict, true, cx);
        }
    }

    /// A collection may have lost its last rule across documents. Such a collection is no longer checked. So this
    /// function records the end of the conflicts that the removed rules had found.
    pub(super) fn end_conflicts_without_rules(&mut self, cx: &mut AuditContext<'_>) {
        let with_rules = |collection: &String| {
            collection == WITHIN || cross_document::has_cross_document_rules(&cx.documents.schemas.detector(collection))
        };
        let gone: Vec<String> =
            self.recorded_conflicts.recorded.keys().filter(|name| !with_rules(name)).cloned().collect();
        for collection in gone {
            self.end_missed(&collection, &BTreeSet::new(), cx);
        }
    }
}

/// The present values of the registers whose conflicts have ended while they waited. All are in one document.
fn view_of_ended(ended: &[Arc<Conflict>], cx: &AuditContext<'_>) -> Option<DocumentView> {
    let waited = ended.iter().filter(|conflict| conflict.status.waits() && conflict.field.is_some());
    let name = &waited.clone().next()?.document;
    let registers = waited.filter_map(|conflict| conflict.field.as_deref());
    cx.documents.view_of_registers(name, cx.documents.state.document(name)?, registers)
}

/// Returns true while a rebuilt store waits for its documents. Missing documents do not mean that their conflicts
/// have ended.
fn lacks_documents(cx: &AuditContext<'_>) -> bool {
    cx.documents.config.rebuilt && !cx.membership.has_current_data()
}

#[cfg(test)]
mod tests {
    use super::super::rows::WAITING_MAX;
    use super::*;

    fn conflict(n: usize) -> Conflict {
        let rule = Some("address".to_owned());
        remembered(&Conflict { rule, ..Conflict::past(&format!("{n:032x}"), &format!("vms/{n}"), "ip") })
    }

    #[test]
    fn recorded_conflicts_are_loaded_from_their_rows() {
        let mut recorded_conflicts = RecordedConflicts::default();
        let mut rows = AuditWriteBuffer::default();
        (0..9).for_each(|n| recorded_conflicts.begin("vms", &conflict(n), &mut rows));
        recorded_conflicts.begin("hosts", &Conflict { field: None, ..conflict(9) }, &mut rows);
        recorded_conflicts.end("vms", &conflict(4).id, &mut rows);
        let disk: BTreeMap<_, _> = rows.take().into_iter().filter_map(|(key, row)| Some((key, row?))).collect();
        let mut read = RecordedConflicts::default();
        disk.iter().for_each(|(key, row)| assert!(is_key(key) && read.load(key, row).is_some()));
        assert_eq!((&read.recorded, read.len), (&recorded_conflicts.recorded, 9));
        assert_eq!(read.gone("vms", &BTreeSet::from([conflict(1).id.as_str()])).len(), 7);
        assert_eq!(read.load(&key_of("x"), &[9]), None);
    }

    #[test]
    fn the_number_of_remembered_conflicts_is_bounded() {
        let mut recorded_conflicts = RecordedConflicts::default();
        let mut rows = AuditWriteBuffer::default();
        (0..RECORDED_CONFLICTS_MAX + 9).for_each(|n| recorded_conflicts.begin("vms", &conflict(n), &mut rows));
        assert_eq!((recorded_conflicts.len, rows.take().len()), (RECORDED_CONFLICTS_MAX, RECORDED_CONFLICTS_MAX));
        (0..WAITING_MAX).for_each(|n| rows.remove(n.to_be_bytes().to_vec()));
        recorded_conflicts.end("vms", &conflict(0).id, &mut rows);
        recorded_conflicts.begin("vms", &conflict(RECORDED_CONFLICTS_MAX), &mut rows);
        assert_eq!(recorded_conflicts.len, RECORDED_CONFLICTS_MAX - 1, "nothing is added while the disk is stuck");
    }
}
