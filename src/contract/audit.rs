//! `/v1/audit`: the log of a node's findings and decisions.

use folkmoot_core::engine::audit::Verified;
use folkmoot_core::history::audit::finding::Span;
use folkmoot_core::history::audit::mark::Summary;
use folkmoot_core::history::audit::{Anchor, RecordLine};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Time;

/// A filter for records. A condition that is not set matches all records.
#[derive(Debug, Clone, Default, Serialize)]
pub struct AuditQuery {
    /// The id of another node. The query reads the audit that was imported from that node.
    pub node: Option<String>,
    /// The id of a conflict, or its first digits.
    pub conflict: Option<String>,
    /// The name of a document, as `collection/id`.
    pub document: Option<String>,
    /// A prefix of document names. For example, `vms/` selects a whole collection.
    pub prefix: Option<String>,
    pub field: Option<String>,
    /// The kinds of records, separated by commas.
    pub kind: Option<String>,
    pub actor: Option<String>,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    /// If true, the newest record comes first.
    pub newest: bool,
    /// The value of `next` from the previous page.
    pub after: Option<u64>,
    pub limit: Option<u64>,
}

/// A page of records.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditPage {
    pub items: Vec<RecordLine>,
    /// The position of the next page. More pages can follow even if this page is short or empty.
    pub next: Option<u64>,
    /// The conflict's id in full, if the request names a conflict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
    /// Records that exist but could not be read.
    pub unreadable: Vec<u64>,
}

/// The result of verifying a chain.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditReport {
    #[serde(flatten)]
    pub verified: Verified,
    /// The findings as readable text.
    pub says: Vec<String>,
}

/// The signed head of an audit.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditAnchor {
    pub node: String,
    pub index: u64,
    pub at_ms: u64,
    /// The anchor with its signature, in hex.
    pub anchor: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditAnchors {
    pub items: Vec<AuditAnchor>,
}

/// A page of rollback points, the newest first. Each point is a change. The audit also has the state before it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RollbackPoints {
    pub items: Vec<RollbackPoint>,
    pub next: Option<u64>,
}

/// A change that can be undone.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RollbackPoint {
    #[serde(flatten)]
    pub summary: Summary,
    /// The time just before the change. A restore accepts it as `at`.
    pub restore_at: Time,
}

/// The chain that was imported.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditImported {
    pub node: String,
    pub records: u64,
    pub anchors: usize,
    pub proven: Vec<Span>,
    /// The index of the newest anchored record. It is set only if the imported chain ends before that record.
    pub later: Option<u64>,
}

impl From<Anchor> for AuditAnchor {
    fn from(anchor: Anchor) -> Self {
        let Anchor { node, index, at_ms, .. } = anchor;
        Self { node: node.to_string(), index, at_ms, anchor: anchor.to_hex() }
    }
}
