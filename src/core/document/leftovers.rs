//! Finds the edits that were concurrent with the deletion of their document, and whose entries therefore outlive it.
//! Readers do not see these edits, but a conflict reports them.
//!
//! A deletion removes the entries that its node has seen. The entries of a concurrent edit stay in the hidden document.
//! These *leftovers* are replicated state, so all nodes find the same lost edits in them. If somebody has created the
//! document again, the ids of [`creation`] tell them apart from the new entries. The values that a quorum has decided
//! carry no such ids. For them, one list of [owners](crate::engine::consensus::owners) names the creations that they
//! belong to, and tells whether all of them are leftovers.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value as Json};

use super::collections::{self, VM_FIELDS_OF_HOST};
use super::decided::{self, is_decided};
use super::expiry::MARK_KEY;
use super::packed::Document;
use super::path;
use super::schema::Schema;
use super::view::{DocumentView, EXISTENCE_KEY, Sibling, format_dot};
use crate::clock::{ReplicaTable, Slot};
use crate::crdt::cell::{CellKey, CellRef, EntryRef, PlannedOp, is_removed_shares};
use crate::crdt::collaborative::CHANGES;
use crate::crdt::creation::{self, Creations};
use crate::crdt::{Family, FieldKind, Value, counter, map};

/// True if no creation of the document is left. An expired document still has its creation.
pub fn is_deleted(document: &Document) -> bool {
    !document.cell(EXISTENCE_KEY).is_some_and(|cell| cell.has_value())
}

/// The creations of a document that no deletion has removed.
pub fn creations(document: &Document) -> Creations {
    document.cell(EXISTENCE_KEY).map(Creations::of).unwrap_or_default()
}

/// The leftovers of a document: all its values if it is deleted, or the values of the lost edits if it was created
/// again. Each comes as a cell of its own. Expiry marks and records of removed increments are left out, because they
/// are freed by other rules.
pub fn of(document: &Document) -> impl Iterator<Item = CellRef<'_>> {
    let is_deleted = is_deleted(document);
    let creations = creations(document);
    let has_lost_decisions = decided::decisions_are_leftovers(document);
    let is_all_lost = move |cell| is_deleted || has_lost_decisions && is_decided(cell);
    let cells = document.live_cells().filter(move |cell| match is_deleted {
        true => cell.key != MARK_KEY && !is_removed_shares(cell.key),
        false => creation::may_have_edits(*cell) || is_all_lost(*cell),
    });
    cells.flat_map(CellRef::single_entry_cells).filter_map(move |(entry, cell)| {
        (is_all_lost(cell) && entry.value.is_some() || creations.is_lost(cell.key, &entry)).then_some(cell)
    })
}

/// True if this cell has an edit or a decision of an earlier document with the same name.
#[inline]
pub fn are_in_cell(document: &Document, cell: CellRef<'_>) -> bool {
    if is_decided(cell) {
        return decided::decisions_are_leftovers(document);
    }
    creation::may_have_edits(cell) && {
        let creations = creations(document);
        cell.entries().any(|entry| creations.is_lost(cell.key, &entry))
    }
}

/// The document without the edits and decisions of earlier documents with the same name.
pub fn strip(document: &Document) -> Cow<'_, Document> {
    let mut own = Cow::Borrowed(document);
    let creations = creations(document);
    let has_lost_decisions = LazyCell::new(|| decided::decisions_are_leftovers(document));
    let is_lost = |cell: CellRef<'_>, entry: &EntryRef<'_>| match is_decided(cell) {
        true => *has_lost_decisions,
        false => creations.is_lost(cell.key, entry),
    };
    for cell in document.live_cells().filter(|cell| cell.entries().any(|entry| is_lost(*cell, &entry))) {
        let mut packed = Vec::new();
        cell.entries().filter(|entry| !is_lost(cell, entry)).for_each(|it| it.encode_into(&mut packed));
        own.to_mut().put(cell.key, &packed);
    }
    own
}

/// Ties the ops of an edit to the document as it is now. Each value gets the ids of the document's creations as a
/// prefix. The ops of a creation or a plain put stay as they are, and so do increments.
pub(super) fn tie_to_creations(collection: &str, document: &Document, ops: &mut [PlannedOp]) {
    if !tracks_lost_edits(collection) || ops.iter().any(|op| op.key == EXISTENCE_KEY) {
        return;
    }
    let creations = creations(document);
    for PlannedOp { key, value, .. } in ops {
        let Some(value) = value else { continue };
        if counts_in_any_creation(key, value) || is_of_host(collection, key) {
            continue;
        }
        value.splice(..0, creations.ids_for_edit().as_flattened().iter().copied());
    }
}

/// True for the share of a counter, and for the copies of removed shares.
fn counts_in_any_creation(key: &[u8], value: &[u8]) -> bool {
    if is_removed_shares(key) {
        return true;
    }
    // The value of an element can begin with any byte, so it may look like a share.
    Value::is_count(value) && !CellKey::tag_of(key).and_then(FieldKind::from_tag).is_some_and(FieldKind::is_set)
}

/// False for the collections that Folkmoot maintains itself. Their lost edits are no conflicts. They also count in a
/// successor, because a worker or a mailbox that is created again stands for the same thing as before.
pub(crate) fn tracks_lost_edits(collection: &str) -> bool {
    collection == "vms" || collections::find(collection).is_none()
}

/// True for what a host reports about a VM. If it still runs a deleted one, the successor must show that.
fn is_of_host(collection: &str, key: &[u8]) -> bool {
    collection == "vms"
        && CellKey::decode(key).is_some_and(|key| VM_FIELDS_OF_HOST.contains(&key.field) || key.field == "restarts")
}

/// The edits of a document that were concurrent with its deletion and lost against it, in the form in which a conflict
/// shows them.
#[derive(Debug, Default)]
pub struct LostEdits {
    /// One for each replica, the newest first. Its value is an object with the fields that the replica wrote.
    pub edits: Vec<Sibling>,
    /// The paths whose change has no value without the deleted one, such as an increment. They are `null` in `edits`.
    pub partial: BTreeSet<String>,
    /// True if another document has the name now.
    pub has_successor: bool,
}

impl LostEdits {
    /// Empty if the document has no leftovers.
    pub fn of(collection: &str, document: &Document, schema: &Schema, replica_table: &ReplicaTable) -> Self {
        let mut by_replica = BTreeMap::<Slot, Vec<_>>::new();
        for (key, cell) in edited(collection, document, schema) {
            let written =
                cell.live_entries().filter(|entry| !counter::is_fold(cell.key, entry.value.unwrap_or_default()));
            written.for_each(|entry| by_replica.entry(entry.dot.slot()).or_default().push((key, entry)));
        }
        let mut lost = Self { has_successor: !is_deleted(document), ..Self::default() };
        by_replica.values().for_each(|entries| lost.add(entries, schema, replica_table));
        lost.edits.sort_by(|a, b| (b.at, &b.dot).cmp(&(a.at, &a.dot)));
        lost
    }

    /// Reads the entries of one replica as if they were a whole document.
    fn add(&mut self, entries: &[(CellKey<'_>, EntryRef<'_>)], schema: &Schema, replica_table: &ReplicaTable) {
        let Some(newest) = entries.iter().map(|(_, entry)| entry).max_by_key(|entry| entry.dot) else { return };
        let (partial, whole): (Vec<_>, Vec<_>) =
            entries.iter().copied().partition(|(key, entry)| is_partial(key, entry));
        let mut written = Document::default();
        let mut packed = Vec::new();
        EntryRef { value: Some(&Value::Null.encode()), ..*newest }.encode_into(&mut packed);
        written.put(EXISTENCE_KEY, &packed);
        for cell in whole.chunk_by(|(a, _), (b, _)| a == b) {
            packed.clear();
            cell.iter().for_each(|(_, entry)| entry.encode_into(&mut packed));
            written.put(&cell[0].0.encode(), &packed);
        }
        let DocumentView { mut fields, defaulted, .. } =
            DocumentView::of(&written, schema, replica_table).unwrap_or_default();
        fields.retain(|name, _| !defaulted.contains(name));
        for (cell, _) in partial {
            let field = schema.current_name(cell.field);
            let key = map_key(&cell);
            let path = path::join(field, key).into_owned();
            if path::get(&fields, &path).is_none() {
                fields.entry(field).or_insert_with(|| Map::new().into());
                path::set(&mut fields, &path, Json::Null);
                self.partial.insert(path);
            }
        }
        self.edits.push(Sibling {
            value: fields.into(),
            dot: format_dot(newest.dot, replica_table),
            replica: replica_table.name(newest.dot.slot()).to_owned(),
            at: newest.at.ms(),
            base: None,
            no_base: None,
            written: None,
            author: None,
        });
    }
}

/// Makes the lost edits of `deleted` win in `past`, which is the same document without its deletion. Counters and texts
/// stay as they are, because they contain the changes of both sides.
pub fn prefer_edits(collection: &str, deleted: &Document, schema: &Schema, past: &mut Document) {
    for (key, single) in edited(collection, deleted, schema) {
        let cell = deleted.cell(single.key).unwrap_or(single);
        let merges = is_collaborative(&key) || cell.live_entries().any(|entry| is_partial(&key, &entry));
        if !merges || past.cell(cell.key).is_none() {
            past.put(cell.key, cell.packed);
        }
    }
}

/// The leftovers that a user wrote: no heartbeats, no decisions, and no bookkeeping.
fn edited<'a>(
    collection: &'a str,
    document: &'a Document,
    schema: &'a Schema,
) -> impl Iterator<Item = (CellKey<'a>, CellRef<'a>)> {
    of(document).filter_map(move |cell| {
        if !tracks_lost_edits(collection) || is_of_host(collection, cell.key) {
            return None;
        }
        let key = CellKey::decode(cell.key).filter(holds_written_value)?;
        let is_heartbeat = schema.field(key.field).is_some_and(|field| field.ttl_ms.is_some());
        (!is_heartbeat).then_some((key, cell))
    })
}

/// False for the cells with decisions or bookkeeping.
fn holds_written_value(key: &CellKey<'_>) -> bool {
    let Some(kind) = FieldKind::from_tag(key.tag) else { return false };
    match kind.family() {
        Family::Existence | Family::Quorum => false,
        Family::Collaborative(_) => key.sub.is_empty() || key.sub == CHANGES,
        Family::Counter | Family::Set | Family::Register(_) | Family::Map | Family::Object => true,
    }
}

fn is_collaborative(key: &CellKey<'_>) -> bool {
    FieldKind::from_tag(key.tag).is_some_and(FieldKind::is_collaborative)
}

/// True for the share of a counter, and for a change of a text or a JSON value.
fn is_partial(key: &CellKey<'_>, entry: &EntryRef<'_>) -> bool {
    if is_collaborative(key) { key.sub == CHANGES } else { entry.value.is_some_and(Value::is_count) }
}

fn map_key<'a>(key: &CellKey<'a>) -> Option<&'a str> {
    map::decode_key(key.sub).filter(|_| key.tag == FieldKind::Map.tag()).map(|(_, key)| key)
}
