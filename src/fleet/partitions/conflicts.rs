//! Finds the *write conflicts* of a network partition: the fields and documents to which its sides made conflicting
//! writes.
//!
//! The input is a document from the history, as it was at the end of the partition. The present state is not enough:
//! it forgets tombstones, and the fields of a deleted document. Entries of one cell are always concurrent. So the times
//! are needed only to distinguish this partition from earlier ones.

use std::collections::BTreeMap;

use folkmoot_core::clock::{Dot, HybridTime, ReplicaTable, Slot};
use folkmoot_core::crdt::{Family, FieldKind, Value, map};
use folkmoot_core::document::view::{EXISTENCE_KEY, format_dot};
use folkmoot_core::document::{CellKey, CellRef, Document, DocumentView, EntryRef, Schema, leftovers, path};
use serde_json::Value as Json;

use super::Partition;

/// The place in a document where a write conflict can occur: a field, or one key of a map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConflictSite {
    /// The field that had concurrent values.
    pub field: String,
    /// The key, if the field is a map.
    pub key: Option<String>,
}

impl ConflictSite {
    /// Returns the register of a cell, and the type of the cell's values.
    pub fn of(cell: &CellRef<'_>) -> Option<(Self, FieldKind)> {
        let CellKey { field, tag, sub } = CellKey::decode(cell.key)?;
        let kind = FieldKind::from_tag(tag)?;
        let of_map = map::decode_key(sub).filter(|_| kind == FieldKind::Map);
        let register = Self { field: field.to_owned(), key: of_map.map(|(_, key)| key.to_owned()) };
        Some((register, of_map.map_or(kind, |(kind, _)| kind)))
    }

    /// The same register, with the name that its field has in `schema`.
    pub fn with_current_name(self, schema: &Schema) -> Self {
        Self { field: schema.current_name(&self.field).to_owned(), key: self.key }
    }

    /// The [`path`] of the register.
    pub fn name(&self) -> String {
        path::join(&self.field, self.key.as_deref()).into_owned()
    }
}

/// One of the conflicting writes in a [`WriteConflict`], with the side of the partition that made it.
#[derive(Clone, Debug)]
pub struct SideWrite {
    /// An index into the sides of the report.
    pub side: usize,
    /// The id of the op.
    pub dot: Dot,
    /// The stamp of the op.
    pub at: HybridTime,
    /// `None` for a removal.
    pub value: Option<Json>,
}

/// A field, or a key of a map, to which several sides of a network partition wrote different values, with these writes.
/// It can also be a whole document that one side deleted while another changed it.
#[derive(Clone, Debug)]
pub struct WriteConflict {
    /// `None` if one side deleted the document and another side changed it. Then the values are whole documents.
    pub register: Option<ConflictSite>,
    /// The newest write comes first.
    pub writes: Vec<SideWrite>,
}

/// An earlier version of a document, which [`WriteConflictFinder::conflicts`] needs from the history.
#[derive(Clone, Copy, Debug)]
pub enum EarlierVersion {
    /// The document at this time.
    At(HybridTime),
    /// The document with the writes that the sides had in common. The time at which the partition began would not do,
    /// because it is that of the last heartbeat, and writes can get through for seconds after it.
    CommonAncestor,
}

/// Finds the write conflicts of one network partition in documents. For that, it knows when the partition began, and on
/// which side each replica was.
#[derive(Debug)]
pub struct WriteConflictFinder<'a> {
    sides: BTreeMap<Slot, usize>,
    from: HybridTime,
    replica_table: &'a ReplicaTable,
}

impl<'a> WriteConflictFinder<'a> {
    /// Finds the side of the partition on which each replica was.
    pub fn new(partition: &Partition, replica_table: &'a ReplicaTable) -> Self {
        let side = |node: String| partition.sides.iter().position(|side| side.members.contains(&node));
        let sides = replica_table.iter().filter_map(|(slot, id)| Some((slot, side(id.node.to_string())?))).collect();
        Self { sides, from: HybridTime::from_ms(partition.from_ms), replica_table }
    }

    /// The index of the side on which a replica was.
    pub fn side_of(&self, replica: Slot) -> Option<usize> {
        self.sides.get(&replica).copied()
    }

    /// Returns false if the document cannot have a conflict. This check is fast.
    pub fn may_have_conflicts(&self, document: &Document) -> bool {
        document.cells().flat_map(|cell| cell.entries()).any(|entry| entry.at >= self.from)
    }

    /// Lists the conflicts of a document, which must have exactly the tombstones of the partition. `earlier` reads
    /// another version of the same document.
    pub fn conflicts<E>(
        &self,
        document: &Document,
        schema: &Schema,
        earlier: impl FnOnce(EarlierVersion) -> Result<Document, E>,
    ) -> Result<Vec<WriteConflict>, E> {
        let Some((deletion, mut writes)) = self.deletion(document) else {
            let objects = self.edited_objects(document, schema);
            let mut conflicts = self.registers(document, schema);
            if !objects.is_empty() {
                conflicts.retain(|it| it.register.as_ref().is_none_or(|register| !objects.contains_key(register)));
                let ancestor = earlier(EarlierVersion::CommonAncestor)?;
                conflicts.extend(self.object_conflicts(objects, &ancestor, document, schema));
            }
            return Ok(conflicts);
        };
        let before = earlier(EarlierVersion::At(HybridTime(deletion.at.0.saturating_sub(1))))?;
        let undeleted = self.with_writes(before, document, |side| side != Some(deletion.side));
        let edited = DocumentView::of(&undeleted, schema, self.replica_table);
        let fields = edited.map(|view| Json::Object(view.fields));
        writes.iter_mut().for_each(|write| write.value.clone_from(&fields));
        writes.push(deletion);
        Ok(self.conflict(None, writes).into_iter().collect())
    }

    /// Finds a deletion, and the last write of each other side that the deletion did not see.
    fn deletion(&self, document: &Document) -> Option<(SideWrite, Vec<SideWrite>)> {
        let removals = document.cell(EXISTENCE_KEY)?.entries().filter(|entry| entry.value.is_none());
        let deletion = removals.filter_map(|entry| self.write(&entry, None)).min_by_key(|write| write.at)?;
        let edits = document.cells().flat_map(|cell| cell.live_entries()).filter_map(|entry| self.write(&entry, None));
        let mut edits: Vec<_> = edits.filter(|edit| edit.side != deletion.side).collect();
        edits.sort_by_key(|edit| (edit.side, std::cmp::Reverse(edit.at)));
        edits.dedup_by_key(|edit| edit.side);
        (!edits.is_empty()).then_some((deletion, edits))
    }

    /// Applies to an earlier version of the document only the writes of those sides that `is_chosen` accepts.
    fn with_writes(
        &self,
        mut before: Document,
        later: &Document,
        is_chosen: impl Fn(Option<usize>) -> bool,
    ) -> Document {
        for cell in later.cells() {
            let is_applied = |entry: &EntryRef<'_>| is_chosen(self.side_of(entry.dot.slot()));
            let edits: Vec<_> = cell.entries().filter(is_applied).collect();
            let Some((_, kind)) = ConflictSite::of(&cell).filter(|_| !edits.is_empty()) else { continue };
            // An edit of a text or a counter adds to the old entries. Any other edit replaces them.
            let stays = |old: &EntryRef<'_>| match kind.family() {
                _ if edits.iter().all(|edit| edit.value.is_none()) => false,
                Family::Collaborative(_) => edits.iter().all(|edit| edit.dot != old.dot),
                Family::Counter => edits.iter().all(|edit| edit.dot.slot() != old.dot.slot()),
                Family::Existence
                | Family::Set
                | Family::Register(_)
                | Family::Map
                | Family::Quorum
                | Family::Object => false,
            };
            let old = before.cell(cell.key).into_iter().flat_map(|cell| cell.live_entries());
            let mut entries: Vec<_> = old.filter(stays).chain(edits.iter().copied()).collect();
            entries.sort_by_key(|entry| entry.dot);
            let mut packed = Vec::new();
            entries.iter().for_each(|entry| entry.encode_into(&mut packed));
            before.put(cell.key, &packed);
        }
        before
    }

    pub(super) fn registers(&self, document: &Document, schema: &Schema) -> Vec<WriteConflict> {
        let Some(view) = DocumentView::of(document, schema, self.replica_table) else { return Vec::new() };
        let mut registers: BTreeMap<ConflictSite, Vec<SideWrite>> = BTreeMap::new();
        for cell in leftovers::strip(document).cells() {
            let Some((register, kind)) = ConflictSite::of(&cell) else { continue };
            let register = register.with_current_name(schema);
            let siblings =
                view.siblings.get(&register.name()).filter(|_| !view.overruled.contains_key(&register.name()));
            let write = |entry: EntryRef<'_>| {
                if kind.has_write_conflicts() {
                    let value = entry.value.map(Value::decode).transpose().ok()?;
                    return self.write(&entry, value.map(Value::into_json));
                }
                // The other types merge, unless the sides gave the field different types.
                let sibling = siblings?.iter().find(|it| it.dot == format_dot(entry.dot, self.replica_table))?;
                self.write(&entry, Some(sibling.value.clone()))
            };
            registers.entry(register).or_default().extend(cell.entries().filter_map(write));
        }
        registers.into_iter().filter_map(|(register, writes)| self.conflict(Some(register), writes)).collect()
    }

    /// The registers with edits inside a nested object that several sides have written, each with the last write of
    /// each side. These writes have no value yet.
    fn edited_objects(&self, document: &Document, schema: &Schema) -> BTreeMap<ConflictSite, Vec<SideWrite>> {
        let sites = || document.cells().filter_map(|cell| Some((ConflictSite::of(&cell)?, cell)));
        let mut objects = BTreeMap::<ConflictSite, Vec<SideWrite>>::new();
        for ((register, _), _) in sites().filter(|((_, kind), _)| *kind == FieldKind::Object) {
            objects.entry(register.with_current_name(schema)).or_default();
        }
        if objects.is_empty() {
            return objects;
        }
        for ((register, _), cell) in sites() {
            if let Some(writes) = objects.get_mut(&register.with_current_name(schema)) {
                writes.extend(cell.entries().filter(|it| it.at >= self.from).filter_map(|it| self.write(&it, None)));
            }
        }
        for writes in objects.values_mut() {
            writes.sort_unstable_by_key(|write| (write.side, std::cmp::Reverse((write.at, write.dot.seq()))));
            writes.dedup_by_key(|write| write.side);
        }
        objects.retain(|_, writes| writes.len() > 1);
        objects
    }

    /// The edits inside an object are in different cells, and a removal is no sibling. So this compares what each side
    /// has made of the object. A side's value is the merged object, in which that side wins wherever the sides clash.
    fn object_conflicts(
        &self,
        objects: BTreeMap<ConflictSite, Vec<SideWrite>>,
        before: &Document,
        document: &Document,
        schema: &Schema,
    ) -> Vec<WriteConflict> {
        let fields =
            |document: &Document| DocumentView::of(document, schema, self.replica_table).unwrap_or_default().fields;
        let base = fields(before);
        let merged = fields(document);
        let mut by_side = BTreeMap::new();
        for SideWrite { side, .. } in objects.values().flatten() {
            let alone = || fields(&self.with_writes(before.clone(), document, |of| of == Some(*side)));
            by_side.entry(*side).or_insert_with(alone);
        }
        let conflict = |(register, mut writes): (ConflictSite, Vec<SideWrite>)| {
            let name = register.name();
            let versions = Vec::from_iter(writes.iter().map(|write| path::get(&by_side[&write.side], &name)));
            for (write, own) in writes.iter_mut().zip(&versions) {
                write.value = in_favour_of(*own, &versions, path::get(&base, &name), path::get(&merged, &name));
            }
            self.conflict(Some(register), writes)
        };
        objects.into_iter().filter_map(conflict).collect()
    }

    fn conflict(&self, register: Option<ConflictSite>, mut writes: Vec<SideWrite>) -> Option<WriteConflict> {
        // A change of type leaves a tombstone beside the new value.
        let valued: Vec<usize> = writes.iter().filter(|write| write.value.is_some()).map(|write| write.side).collect();
        writes.retain(|write| write.value.is_some() || !valued.contains(&write.side));
        writes.sort_by_key(|it| std::cmp::Reverse((it.at, *self.replica_table.id(it.dot.slot()), it.dot.seq())));
        let is_opposed = |one: &SideWrite| writes.iter().any(|it| it.side != one.side && it.value != one.value);
        writes
            .iter()
            .any(|write| write.at >= self.from && is_opposed(write))
            .then_some(WriteConflict { register, writes })
    }

    fn write(&self, entry: &EntryRef<'_>, value: Option<Json>) -> Option<SideWrite> {
        Some(SideWrite { side: self.side_of(entry.dot.slot())?, dot: entry.dot, at: entry.at, value })
    }
}

/// The `merged` value with all changes that one side has made from `base` to `own`. `sides` has the values of all sides.
fn in_favour_of(
    own: Option<&Json>,
    sides: &[Option<&Json>],
    base: Option<&Json>,
    merged: Option<&Json>,
) -> Option<Json> {
    if own == base {
        return merged.cloned();
    }
    let is_only_edited = sides.iter().all(|value| *value == base || value.is_some_and(Json::is_object));
    let (Some(Json::Object(own)), Some(Json::Object(merged)), true) = (own, merged, is_only_edited) else {
        return own.cloned();
    };
    let member = |name: &String| {
        let sides = Vec::from_iter(sides.iter().map(|value| value.and_then(|value| value.get(name))));
        let value = in_favour_of(own.get(name), &sides, base.and_then(|base| base.get(name)), merged.get(name))?;
        Some((name.clone(), value))
    };
    let names = merged.keys().chain(own.keys().filter(|name| !merged.contains_key(*name)));
    Some(Json::Object(names.filter_map(member).collect()))
}
