//! The records of an audit, and the reports about them.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::finding::Report;
use crate::named::named;

named! {
    /// The kind of an event. Its code is stored on disk and included in hashes. Never change a code, only add new ones.
    /// The code 4 is unused.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    #[derive(schemars::JsonSchema)]
#[schemars(inline, rename_all = "snake_case")]
    pub enum Kind as "kind" {
        /// A process started. The record names the new incarnation. If the previous process had not stored its last
        /// records, they are lost.
        Started = 1 => "started",
        /// A conflict was found.
        Detected = 2 => "detected",
        /// A conflict was settled.
        Resolved = 3 => "resolved",
        /// A decision replaced the value of a settled conflict.
        Overruled = 5 => "overruled",
        /// A resolver settled a conflict with the value from before the concurrent writes.
        RolledBack = 6 => "rolled_back",
        /// A policy was written or removed.
        PolicyChanged = 7 => "policy_changed",
        /// A member joined, left, was lost or came back, or the voters changed.
        MemberChanged = 8 => "member_changed",
        /// A settled conflict is open again.
        Reopened = 9 => "reopened",
        /// A decision was taken back.
        Undone = 10 => "undone",
        /// An incident, such as damage, a fork or a wrong clock.
        Damage = 11 => "damage",
        /// Old records were removed, up to a signed head.
        Retained = 12 => "retained",
        /// A conflict stayed open for too long, so the node took the action that the policy defines for this case.
        Escalated = 13 => "escalated",
        /// An access token was created, revoked, edited or deleted.
        TokenChanged = 14 => "token_changed",
        /// A VM has a new host.
        VmMoved = 15 => "vm_moved",
        /// An alert began to fire, or ended.
        Alert = 16 => "alert",
    }
}

impl Kind {
    /// The number of the kind in a stored record.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The inverse of [`Self::code`].
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }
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

/// A rollback point without the details of its record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Summary {
    /// The position of the record in its chain.
    pub index: u64,
    /// The time of the event, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The kind of the record that the point precedes.
    pub before: String,
    /// The affected document, as `collection/id`.
    pub document: Option<String>,
    /// The person or node that caused the event.
    pub actor: String,
    /// True if the exact clock is known, and not only the time.
    pub exact: bool,
}

/// The result of verifying a chain.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
pub struct Verified {
    /// The node that wrote the chain.
    pub node: String,
    /// True if neither the check at startup nor the current check found damage.
    pub whole: bool,
    /// The result of the check that the node ran at startup.
    pub at_start: Option<Report>,
    /// The result of the current check.
    pub now: Report,
}

/// A name, and how often it occurs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct Count {
    /// What was counted.
    pub name: String,
    /// How often it occurred.
    pub count: u64,
}

/// A field, and the number of its conflicts in the document or collection `of`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct FieldCount {
    /// The document or the collection.
    pub of: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The number of conflicts.
    pub count: u64,
}

/// Two nodes, and the number of conflicts between their writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct PairCount {
    /// The two nodes whose writes conflicted.
    pub nodes: [String; 2],
    /// The number of conflicts.
    pub count: u64,
}

/// A field whose resolved value keeps changing between two values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct Flapping {
    /// The document, as `collection/id`.
    pub document: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The two values as JSON text, shortened. The later one comes first.
    pub values: [String; 2],
    /// How often the field went back to its earlier value.
    pub returns: u64,
}

/// The patterns that were found in a time range. Lists are sorted by count, then by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "AuditPatterns")]
pub struct Patterns {
    /// The number of records in the period.
    pub records: u64,
    /// The number of conflicts that were found.
    pub detected: u64,
    /// The number of resolutions.
    pub resolved: u64,
    /// The documents with the most conflicts.
    pub documents: Vec<Count>,
    /// The fields with the most conflicts, counted per document.
    pub fields: Vec<FieldCount>,
    /// The pairs of nodes with the most conflicts.
    pub pairs: Vec<PairCount>,
    /// The fields with recurring conflicts, counted per collection. A field is listed if its count reaches the
    /// threshold `recurring`.
    pub recurring: Vec<FieldCount>,
    /// The fields that keep changing between two values.
    pub flapping: Vec<Flapping>,
    /// How often each resolver was used.
    pub strategies: Vec<Count>,
    /// The number of manually resolved conflicts, divided by the number of all resolved conflicts. It is 0 if no
    /// conflict was resolved.
    pub manual_share: f64,
    /// A count in the lists can be too low by at most this number. This happens if there were too many items to track.
    pub short_by: u64,
    /// The number of resolved values that were not checked for flapping, because there were too many fields to track.
    pub unwatched: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_names_round_trip() {
        for kind in Kind::ALL {
            assert_eq!(Kind::from_code(kind.code()), Some(kind));
            assert_eq!(kind.name().parse(), Ok(kind));
        }
        assert_eq!([0, 4].map(Kind::from_code), [None; 2]);
        assert_eq!(Kind::from_code(17), None);
        assert!("solved".parse::<Kind>().is_err());
    }
}
