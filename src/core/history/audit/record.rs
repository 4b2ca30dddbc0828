//! A record of the audit log, which describes one event, and its encoding.
//!
//! ```text
//! row   body | hash (32)          hash = blake3(tag of a record, body)
//! body  version u8 | kind u8 | index varint | at_ms varint | actor slice
//!       | conflict, document, field: optional slices | detail slice (JSON text) | previous (32)
//! ```
//!
//! The hash is stored with the record. So two kinds of changes can be distinguished. If bytes were changed, the
//! record's own hash is wrong. If the whole record was replaced, it no longer matches its neighbours.

use serde_json::Value;

use super::hash::{Hash, HashDomain};
use super::{Kind, detail};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

/// The version of a record's layout. A reader refuses any other version.
const VERSION: u8 = 1;

/// The maximum length of an actor, conflict id, document name or field. A document's name has up to 577 bytes.
pub const TEXT_BYTES_MAX: usize = 1024;

/// The description of an event for the audit, before it is appended to the chain and gets its index and its hashes.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditEntry {
    /// Milliseconds since the Unix epoch, by this node's clock. If the clock is wrong, so is this time.
    pub at_ms: u64,
    /// What happened.
    pub kind: Kind,
    /// The operator, node or policy that caused the event.
    pub actor: String,
    /// The id of the conflict, if the event is about one.
    pub conflict: Option<String>,
    /// `collection/id`.
    pub document: Option<String>,
    /// The affected field.
    pub field: Option<String>,
    /// Further facts. Their form depends on the kind.
    pub detail: Value,
}

impl AuditEntry {
    /// An entry without a subject or details. `at_ms` counts from the Unix epoch.
    pub fn new(kind: Kind, actor: impl Into<String>, at_ms: u64) -> Self {
        let actor = actor.into();
        Self { at_ms, kind, actor, conflict: None, document: None, field: None, detail: Value::Null }
    }

    /// Names the conflict that the entry is about.
    pub fn conflict(self, id: impl Into<String>) -> Self {
        Self { conflict: Some(id.into()), ..self }
    }

    /// Names the affected document.
    pub fn document(self, name: impl Into<String>) -> Self {
        Self { document: Some(name.into()), ..self }
    }

    /// Names the affected field.
    pub fn field(self, name: impl Into<String>) -> Self {
        Self { field: Some(name.into()), ..self }
    }

    /// Attaches further facts.
    pub fn detail(self, detail: Value) -> Self {
        Self { detail, ..self }
    }

    /// Encodes this entry as the record at `index`. `previous` is the hash of the record before it. Returns the row and
    /// its hash. A text that is too long is truncated, and ends with a note that says so.
    pub(super) fn encode(&self, index: u64, previous: &Hash) -> (Vec<u8>, Hash) {
        let mut body = ByteWriter { bytes: Vec::with_capacity(256) };
        body.u8(VERSION);
        body.u8(self.kind.code());
        body.varint(index);
        body.varint(self.at_ms);
        body.slice(bounded(&self.actor).as_bytes());
        for text in [&self.conflict, &self.document, &self.field] {
            body.optional_slice(text.as_deref().map(bounded).as_deref().map(str::as_bytes));
        }
        body.slice(detail::to_bounded_text(&self.detail).as_bytes());
        body.raw(previous);
        let hash = HashDomain::Record.hash(&body.bytes);
        body.raw(&hash);
        (body.bytes, hash)
    }
}

/// Truncates `text` if it is too long. A truncated text ends with a note that gives the original length.
fn bounded(text: &str) -> std::borrow::Cow<'_, str> {
    if text.len() <= TEXT_BYTES_MAX {
        return text.into();
    }
    let mark = format!("… (cut, {} bytes)", text.len());
    let start = &text[..text.floor_char_boundary(TEXT_BYTES_MAX - mark.len())];
    format!("{start}{mark}").into()
}

/// A record of the audit log: one event, with its place in the hash chain. It was read from the store, and its hash was
/// checked.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// The position in the chain, starting at 0.
    pub index: u64,
    /// The time of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// What happened.
    pub kind: Kind,
    /// The person or node that caused the event.
    pub actor: String,
    /// The id of the conflict, if the event is about one.
    pub conflict: Option<String>,
    /// The affected document, as `collection/id`.
    pub document: Option<String>,
    /// The affected field.
    pub field: Option<String>,
    /// Further facts. Their form depends on the kind.
    pub detail: Value,
    /// The hash of the previous record.
    pub previous: Hash,
    /// The hash of the record, which also covers all earlier ones.
    pub hash: Hash,
}

/// The reason why stored bytes cannot be read as a record of the audit log: they are malformed, or do not match their
/// hash. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The bytes do not have the format of a record.
    #[error("the record cannot be decoded: {0}")]
    Decode(#[from] DecodeError),
    /// The hash does not match the content.
    #[error("the record's hash does not match its content")]
    Edited,
    /// The detail is not valid JSON.
    #[error("the record's detail is not JSON: {0}")]
    Detail(String),
}

impl Record {
    /// Reads a stored row.
    pub fn decode(row: &[u8]) -> Result<Self, RecordError> {
        let read = RecordRef::decode(row)?;
        if !read.has_valid_hash() {
            return Err(RecordError::Edited);
        }
        read.to_owned()
    }

    /// The content without the place in the chain.
    pub fn entry(&self) -> AuditEntry {
        let Self { at_ms, kind, actor, conflict, document, field, detail, .. } = self.clone();
        AuditEntry { at_ms, kind, actor, conflict, document, field, detail }
    }
}

/// A decoded record of the audit log that borrows its texts from the stored bytes, to avoid copying them. Its hash was
/// not checked, see [`RecordRef::has_valid_hash`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RecordRef<'a> {
    /// The position of the record in its chain.
    pub index: u64,
    /// The time of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// What happened.
    pub kind: Kind,
    /// The person or node that caused the event.
    pub actor: &'a str,
    /// The id of the conflict, if the event is about one.
    pub conflict: Option<&'a str>,
    /// The affected document, as `collection/id`.
    pub document: Option<&'a str>,
    /// The affected field.
    pub field: Option<&'a str>,
    /// The detail as JSON text.
    pub detail: &'a str,
    /// The hash of the record before this one.
    pub previous: Hash,
    /// The hash in the row, which may be wrong.
    pub hash: Hash,
    body: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Reads a stored row without copying its texts.
    pub fn decode(row: &'a [u8]) -> Result<Self, DecodeError> {
        let (body, hash) = row.split_last_chunk::<32>().ok_or(DecodeError::Truncated)?;
        let mut reader = ByteReader::new(body);
        reader.version(VERSION)?;
        let kind = Kind::from_code(reader.u8()?).ok_or(DecodeError::Bounds("a kind"))?;
        let index = reader.varint()?;
        let at_ms = reader.varint()?;
        let actor = within(reader.str()?, TEXT_BYTES_MAX)?;
        let conflict = optional(&mut reader)?;
        let document = optional(&mut reader)?;
        let field = optional(&mut reader)?;
        let detail = within(reader.str()?, detail::DETAIL_BYTES_MAX)?;
        let previous = reader.array()?;
        reader.finish()?;
        Ok(Self { index, at_ms, kind, actor, conflict, document, field, detail, previous, hash: *hash, body })
    }

    /// Computes the correct hash of the record.
    pub fn compute_hash(&self) -> Hash {
        HashDomain::Record.hash(self.body)
    }

    /// Returns true if the stored hash is correct.
    pub fn has_valid_hash(&self) -> bool {
        self.compute_hash() == self.hash
    }

    /// Parses the detail.
    pub fn detail_value(&self) -> Result<Value, RecordError> {
        serde_json::from_str(self.detail).map_err(|error| RecordError::Detail(error.to_string()))
    }

    /// The collection of the record's document.
    pub fn collection(&self) -> Option<&'a str> {
        self.document.map(|name| name.split_once('/').map_or(name, |(collection, _)| collection))
    }

    pub(super) fn to_owned(self) -> Result<Record, RecordError> {
        Ok(Record {
            index: self.index,
            at_ms: self.at_ms,
            kind: self.kind,
            actor: self.actor.to_owned(),
            conflict: self.conflict.map(str::to_owned),
            document: self.document.map(str::to_owned),
            field: self.field.map(str::to_owned),
            detail: self.detail_value()?,
            previous: self.previous,
            hash: self.hash,
        })
    }
}

fn within(text: &str, bytes_max: usize) -> Result<&str, DecodeError> {
    if text.len() <= bytes_max { Ok(text) } else { Err(DecodeError::Bounds("a text's length")) }
}

fn optional<'a>(reader: &mut ByteReader<'a>) -> Result<Option<&'a str>, DecodeError> {
    let Some(bytes) = reader.optional_slice()? else { return Ok(None) };
    let text = std::str::from_utf8(bytes).map_err(|_| DecodeError::Utf8)?;
    within(text, TEXT_BYTES_MAX).map(Some)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn entry() -> AuditEntry {
        AuditEntry::new(Kind::Resolved, "alice", 1_700_000_000_000)
            .conflict("c-1")
            .document("vms/vm-1")
            .field("power_state")
            .detail(json!({ "strategy": "manual" }))
    }

    #[test]
    fn a_record_is_read_back_as_it_was_written() {
        let (row, hash) = entry().encode(7, &[9; 32]);
        let record = Record::decode(&row).unwrap();
        assert_eq!((record.index, record.previous, record.hash), (7, [9; 32], hash));
        assert_eq!(record.entry(), entry());
        assert_eq!(RecordRef::decode(&row).unwrap().collection(), Some("vms"));
    }

    /// Later versions must be able to read today's stores. If this test fails, the layout has changed without a new
    /// version number.
    #[test]
    fn the_encoding_of_version_1_does_not_change() {
        let (row, _) = entry().encode(7, &[9; 32]);
        let body =
            [&[1, 3, 7][..], &[0x80, 0xd0, 0x95, 0xff, 0xbc, 0x31], b"\x05alice", b"\x04c-1", b"\x09vms/vm-1"].concat();
        let rest = [&b"\x0cpower_state"[..], b"\x15{\"strategy\":\"manual\"}", &[9; 32]].concat();
        assert_eq!(row[..row.len() - 32], [body, rest].concat());
    }

    #[test]
    fn any_flipped_bit_is_an_error() {
        let (row, _) = entry().encode(7, &[9; 32]);
        for bit in 0..row.len() * 8 {
            let mut flipped = row.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::decode(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn an_oversized_text_is_cut_and_marked() {
        let long = "é".repeat(5_000);
        let (row, _) = AuditEntry::new(Kind::Resolved, long.clone(), 0).document(long).encode(0, &[0; 32]);
        let record = Record::decode(&row).unwrap();
        for text in [record.actor, record.document.unwrap()] {
            assert!(text.len() <= TEXT_BYTES_MAX && text.ends_with("… (cut, 10000 bytes)"), "{text}");
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Record::decode(&bytes);
        }
    }
}
