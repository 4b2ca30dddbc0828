//! The line formats of an exported audit. Each line is a JSON object with a single key, which names the kind of line.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::hash::hash_from_hex;
use super::record::{Entry, Record};
use super::{Hash, Kind};

/// The version of this format.
pub(super) const FORMAT: u32 = 1;

/// The maximum length of a line. It is enough for a detail of 64 KiB, four texts of 1 KiB, and the other fields. JSON
/// escaping can make the texts six times as long.
pub const LINE_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Line {
    /// The first line.
    Header(Header),
    /// An anchor, encoded in hex. The anchors follow the header.
    Anchor(String),
    /// A record. The records follow the anchors, in the order of the chain.
    Record(Box<RecordLine>),
    /// The last line. If it is missing, the file was truncated.
    End(End),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Header {
    pub format: u32,
    pub node: String,
    /// The encoded base in hex.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
}

/// A record in an export and in the API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "AuditRecord")]
#[serde(deny_unknown_fields)]
pub struct RecordLine {
    /// The position of the record in its chain.
    pub index: u64,
    /// The time of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// What happened.
    #[schemars(with = "Kind")]
    pub kind: String,
    /// The person or node that caused the event.
    pub actor: String,
    /// The id of the conflict, if the event is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
    /// The affected document, as `collection/id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub document: Option<String>,
    /// The affected field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// Further facts. Their form depends on the kind.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub detail: Value,
    /// The hash of the record before this one.
    pub previous: String,
    /// The hash of this record, in hexadecimal.
    pub hash: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct End {
    pub records: u64,
    /// The hash of the last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
}

impl RecordLine {
    /// Converts a record to its form in JSON.
    pub fn of(record: Record) -> Self {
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

    /// Returns the entry, the previous hash, and the record's own hash. The hashes are not verified.
    pub(super) fn read(self) -> Option<(Entry, Hash, Hash)> {
        let kind: Kind = self.kind.parse().ok()?;
        let (previous, hash) = (hash_from_hex(&self.previous)?, hash_from_hex(&self.hash)?);
        let Self { at_ms, actor, conflict, document, field, detail, .. } = self;
        Some((Entry { at_ms, kind, actor, conflict, document, field, detail }, previous, hash))
    }
}
