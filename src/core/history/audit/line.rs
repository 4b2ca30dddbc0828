//! The line formats of an exported audit. Each line is a JSON object with a single key, which names the kind of line.

pub use folkmoot_base::audit::RecordLine;
use serde::{Deserialize, Serialize};

use super::hash::hash_from_hex;
use super::record::{AuditEntry, Record};
use super::{Hash, Kind};

/// The version of this format.
pub(super) const FORMAT: u32 = 1;

/// The maximum length of a line. It is enough for a detail of 64 KiB, four texts of 1 KiB, and the other fields. JSON
/// escaping can make the texts six times as long.
pub const LINE_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ExportLine {
    /// The first line.
    Header(ExportHeader),
    /// A signed head, encoded in hex. The signed heads follow the header.
    Anchor(String),
    /// A record. The records follow the signed heads, in the order of the chain.
    Record(Box<RecordLine>),
    /// The last line. If it is missing, the file was truncated.
    End(ExportTrailer),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportHeader {
    pub format: u32,
    pub node: String,
    /// The encoded base in hex.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportTrailer {
    pub records: u64,
    /// The hash of the last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
}

/// Returns the entry, the previous hash, and the record's own hash. The hashes are not verified.
pub(super) fn read_record(line: RecordLine) -> Option<(AuditEntry, Hash, Hash)> {
    let kind: Kind = line.kind.parse().ok()?;
    let previous = hash_from_hex(&line.previous)?;
    let hash = hash_from_hex(&line.hash)?;
    let RecordLine { at_ms, actor, conflict, document, field, detail, .. } = line;
    Some((AuditEntry { at_ms, kind, actor, conflict, document, field, detail }, previous, hash))
}

impl From<Record> for RecordLine {
    fn from(record: Record) -> Self {
        Self {
            index: record.index,
            at_ms: record.at_ms,
            kind: record.kind.name().to_owned(),
            actor: record.actor,
            conflict: record.conflict,
            document: record.document,
            field: record.field,
            detail: record.detail,
            previous: hex::encode(record.previous),
            hash: hex::encode(record.hash),
        }
    }
}
