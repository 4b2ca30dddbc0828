//! `/v1/audit`: the log of a node's findings and decisions.

use folkmoot_base::audit::{RecordLine, Summary, Verified};
use folkmoot_base::finding::Span;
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
    /// Selects the records about this field.
    pub field: Option<String>,
    /// The kinds of records, separated by commas.
    pub kind: Option<String>,
    /// Selects the records that this person or node caused.
    pub actor: Option<String>,
    /// Selects the records about the member or worker with this name.
    pub host: Option<String>,
    /// The start of the period, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// The end of the period, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// If true, the newest record comes first.
    pub newest: bool,
    /// The value of `next` from the previous page.
    pub after: Option<u64>,
    /// The maximum number of records in the page.
    pub limit: Option<u64>,
}

/// A page of records.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditPage {
    /// The matching records.
    pub items: Vec<RecordLine>,
    /// A sentence about each of these records, in the same order. The wording may change.
    #[serde(default)]
    pub texts: Vec<String>,
    /// For each of these records, who has made the writes that it is about, as far as the history still knows them.
    #[serde(default)]
    pub authors: Vec<Vec<AuditAuthor>>,
    /// The position of the next page. More pages can follow even if this page is short or empty.
    pub next: Option<u64>,
    /// The conflict's id in full, if the request names a conflict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
    /// Records that exist but could not be read.
    pub unreadable: Vec<u64>,
}

/// Who has made a write that a record is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditAuthor {
    /// The id of the node that took the write.
    pub node: String,
    /// The access token or the local user, such as `token ci.5f2a` or `user ada`.
    pub author: String,
}

/// The result of verifying a chain.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditReport {
    /// The result of checking the chain.
    #[serde(flatten)]
    pub verified: Verified,
    /// The findings as readable text.
    #[serde(rename = "says")]
    pub messages: Vec<String>,
}

/// The signed head of an audit.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditAnchor {
    /// The node that wrote the chain.
    pub node: String,
    /// The number of the signed record.
    pub index: u64,
    /// The time of the signature, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The head with its signature, in hex.
    pub anchor: String,
}

/// Signed statements about the ends of audit chains.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditAnchors {
    /// One entry for each signed head.
    pub items: Vec<AuditAnchor>,
}

/// A page of rollback points, the newest first. Each point is a change. The audit also has the state before it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RollbackPoints {
    /// The entries of this page.
    pub items: Vec<RollbackPoint>,
    /// The cursor for the next page, if there is one.
    pub next: Option<u64>,
}

/// A change that can be undone.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RollbackPoint {
    /// The change that the point precedes.
    #[serde(flatten)]
    pub summary: Summary,
    /// The time just before the change. A restore accepts it as `at`.
    pub restore_at: Time,
}

/// The chain that was imported.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuditImported {
    /// The node that wrote the chain.
    pub node: String,
    /// The number of imported records.
    pub records: u64,
    /// The number of imported signed heads.
    pub anchors: usize,
    /// The ranges of records that a signature proves.
    pub proven: Vec<Span>,
    /// The index of the newest signed record. It is set only if the imported chain ends before that record.
    pub later: Option<u64>,
}
