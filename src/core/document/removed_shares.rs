//! Stores the copies of removed shares: see [`assignment`]. Each counter has its own cell for
//! them, with the tag [`REMOVED_SHARES`]. For a key of a map, the `sub` of that cell is the byte 1 and the key.

use std::collections::BTreeMap;

use super::cell::{CellKey, CellRef, REMOVED_SHARES};
use super::kinds::key_cell;
use super::packed::Document;
use super::plan::{PlannedOp, Planner};
use super::reading::state;
use crate::clock::ReplicaTable;
use crate::crdt::assignment::{self, Assignment, Share};
use crate::crdt::{FieldKind, Value, map};

const OF_KEY: u8 = 1;

/// The key of the cell for the counter `field`, or for one of its keys.
pub fn cell_key(field: &str, key: Option<&str>) -> Vec<u8> {
    let sub = key.map(|key| [&[OF_KEY], key.as_bytes()].concat()).unwrap_or_default();
    CellKey { field, tag: REMOVED_SHARES, sub: &sub }.encode()
}

/// If `key` names a cell with shares, returns their type and the key of the cell for their copies.
pub(super) fn beside(key: &[u8]) -> Option<(FieldKind, Vec<u8>)> {
    let (kind, of_map) = match *key.get(1 + usize::from(*key.first()?)..)? {
        [tag, ref sub @ ..] if tag == FieldKind::Map.tag() => {
            map::decode_key(sub).map(|(kind, key)| (kind, Some(key)))?
        }
        [tag] => (FieldKind::from_tag(tag)?, None),
        _ => return None,
    };
    kind.is_counter().then(|| Some((kind, cell_key(CellKey::decode(key)?.field, of_map))))?
}

/// True if the counter with this cell key has copies of removed shares.
pub fn exist_for(document: &Document, key: &[u8]) -> bool {
    beside(key).and_then(|(_, key)| document.cell(&key)).is_some_and(|cell| cell.has_value())
}

/// The copies in the packed entries of a cell.
pub(super) fn read(packed: &[u8]) -> Vec<Share> {
    let copies = |value| match Value::decode(value) {
        Ok(Value::Bytes(bytes)) => assignment::decode_shares(&bytes),
        _ => None,
    };
    CellRef { key: &[], packed }.entries().filter_map(|entry| copies(entry.value?)).flatten().collect()
}

impl Planner<'_> {
    /// Plans the copies for a write that removes these cells. `more` are further copies, each with the key of its cell.
    pub(super) fn copy_shares<'c>(
        self,
        document: &Document,
        removed: impl Iterator<Item = &'c [u8]>,
        more: Option<(Vec<u8>, Share)>,
        out: &mut Vec<PlannedOp>,
    ) {
        let mut copies: BTreeMap<Vec<u8>, Vec<Share>> = BTreeMap::new();
        for key in removed.filter(|_| !self.saves_room) {
            let Some(((kind, beside), cell)) = beside(key).and_then(|it| Some((it, document.cell(key)?))) else {
                continue;
            };
            let shares = state(cell, self.replica_table).live;
            copies.entry(beside).or_default().extend(shares.iter().map(|share| self.copy_of(kind, share)));
        }
        more.into_iter().for_each(|(key, share)| copies.entry(key).or_default().push(share));
        for (key, new) in copies.into_iter().filter(|(_, new)| !new.is_empty()) {
            let cell = CellRef { key: &key, packed: document.entries_of(&key) };
            let all = assignment::newest(read(cell.packed).iter().chain(&new));
            let value = Some(Value::Bytes(assignment::encode_shares(all.values())).encode());
            out.push(PlannedOp { value, ..PlannedOp::removal_of(cell) });
        }
    }
}

/// True if no count depends on this cell with copies. It can be removed once no concurrent increment can arrive.
pub fn is_needless(document: &Document, cell: CellRef<'_>, replica_table: &ReplicaTable) -> bool {
    let Some(CellKey { field, sub, .. }) = CellKey::decode(cell.key) else { return true };
    let live = |kind: FieldKind| {
        let key = match sub.get(1..).map(String::from_utf8_lossy) {
            Some(key) => key_cell(field, kind, &key),
            None => CellKey { field, tag: kind.tag(), sub }.encode(),
        };
        document.cell(&key).map(|cell| state(cell, replica_table).live).unwrap_or_default()
    };
    let shares = [FieldKind::GCounter, FieldKind::PnCounter]
        .map(|kind| live(kind).iter().map(|entry| Share::of(kind, entry)).collect::<Vec<_>>());
    let assignments: Vec<_> = live(FieldKind::Contested).iter().filter_map(|it| Assignment::decode(it.value)).collect();
    assignment::are_needless(&read(cell.packed), &shares.concat(), &assignments)
}
