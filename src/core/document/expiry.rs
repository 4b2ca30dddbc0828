//! Deletes a document after its time to live. A concurrent renewal wins over this deletion.
//!
//! An ordinary deletion removes every entry. A concurrent write of one field could then bring back only that field. So
//! an expiry removes nothing. It adds a *mark* with digests of the creation and of each field that has a time to live.
//! The mark hides the document while all digests match. A renewal changes a digest, so the whole document is visible
//! on every node that has the renewal. The writer of the renewal needs no extra op, and no schema.
//!
//! When no renewal can arrive anymore, [`plan_cleanup`] removes the entries.
//!
//! ```text
//! mark   the kind `bytes` u8 | (field slice | digest u64)…      the empty field stands for the creation
//! ```

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::codec::{ByteReader, ByteWriter};
use super::edit::PlannedOp;
use super::leftovers;
use super::packed::Document;
use super::schema::Schema;
use crate::crdt::cell::{CellRef, EntryRef, is_removed_shares};
use crate::crdt::{FieldKind, Value};

/// The key of the cell with the marks. It sorts directly after the existence cell.
pub const MARK_KEY: &[u8] = &[0, FieldKind::Existence as u8, 1];

/// The marks of a document. There are several if both sides of a partition expired it.
pub fn marks(document: &Document) -> impl Iterator<Item = EntryRef<'_>> {
    // Most documents have no mark. This search ends at the second cell, but `Document::cell` would read the whole page.
    let cell = document.cells_from(MARK_KEY).next().filter(|cell| cell.key == MARK_KEY);
    CellRef { key: MARK_KEY, packed: cell.map_or(&[], |cell| cell.packed) }.live_entries()
}

/// True if a mark hides the document.
pub fn is_expired(document: &Document) -> bool {
    let matches = |(field, marked): &(String, u64)| digest(document, field) == *marked;
    marks(document).filter_map(|mark| decode(mark.value?)).any(|digests| digests.iter().all(matches))
}

/// Plans the mark that hides the document as it is now.
pub fn plan_mark(document: &Document, schema: &Schema) -> PlannedOp {
    let timed =
        schema.fields.iter().filter(|(_, field)| field.ttl_ms.is_some()).flat_map(|(name, _)| schema.names(name));
    let value = encode(std::iter::once("").chain(timed).map(|field| (field, digest(document, field))));
    let supersedes = document.cell(MARK_KEY).iter().flat_map(CellRef::entries).map(|entry| entry.dot).collect();
    PlannedOp { key: MARK_KEY.to_vec(), value: Some(value), supersedes }
}

/// Plans the removal of all entries of an expired document. A renewed or deleted document loses only its marks.
pub fn plan_cleanup(document: &Document) -> impl Iterator<Item = PlannedOp> {
    let is_expired = is_expired(document);
    document.live_cells().filter(move |cell| is_expired || cell.key == MARK_KEY).map(PlannedOp::removal_of)
}

/// Makes the marks ignore the fields for which `is_omitted` is true. The history does not keep all fields. A field that
/// is missing for this reason must not count as a renewal.
pub fn ignore_fields(document: &mut Document, is_omitted: impl Fn(&str) -> bool) {
    let Some(cell) = document.cell(MARK_KEY) else { return };
    let mut packed = Vec::new();
    for entry in cell.entries() {
        let kept = entry.value.and_then(decode).map(|digests| {
            encode(digests.iter().map(|(field, digest)| (field.as_str(), *digest)).filter(|it| !is_omitted(it.0)))
        });
        EntryRef { value: kept.as_deref().or(entry.value), ..entry }.encode_into(&mut packed);
    }
    document.put(MARK_KEY, &packed);
}

/// A hash of a field's entries. It leaves out the slots of the dots, because they differ between nodes.
fn digest(document: &Document, field: &str) -> u64 {
    let cells = document.cells_of(field).filter(|cell| cell.key != MARK_KEY && !is_removed_shares(cell.key));
    let creations = &leftovers::creations(document);
    let hashes = cells.flat_map(|cell| {
        let hash = move |entry: EntryRef<'_>| {
            xxh3_64_with_seed(&entry.at.0.to_le_bytes(), xxh3_64_with_seed(cell.key, entry.dot.seq()))
        };
        cell.live_entries().filter(move |entry| !creations.is_lost(cell.key, entry)).map(hash)
    });
    hashes.fold(0, u64::wrapping_add)
}

fn encode<'a>(digests: impl Iterator<Item = (&'a str, u64)>) -> Vec<u8> {
    let mut writer = ByteWriter::new();
    for (field, digest) in digests {
        writer.slice(field.as_bytes());
        writer.u64(digest);
    }
    Value::Bytes(writer.bytes).encode()
}

/// `None` if the value is not a mark. Such a value hides nothing.
fn decode(value: &[u8]) -> Option<Vec<(String, u64)>> {
    let Ok(Value::Bytes(bytes)) = Value::decode(value) else { return None };
    let mut reader = ByteReader::new(&bytes);
    let mut digests = Vec::new();
    while !reader.is_empty() {
        digests.push((reader.str().ok()?.to_owned(), reader.u64().ok()?));
    }
    (!digests.is_empty()).then_some(digests)
}
