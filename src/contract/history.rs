//! `/v1/history`, `/v1/diff` and `/v1/restore`: past states of documents.

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Time, present};

/// The time up to which a node has the writes of all members.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Horizon {
    /// How long before the request that time was, in milliseconds. Null if the node has not heard of some member.
    pub lag_ms: Option<u64>,
}

/// The time that stands for the live state.
pub const NOW: &str = "now";

/// Says how far you can rely on an answer about the past.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Coverage {
    /// The exact time of the answer.
    pub at: Time,
    /// False if the history lacks writes that may matter at this time.
    pub complete: bool,
    /// The history is complete from this time on. A time in 1970 stands for the start of the cluster. Null while the
    /// node is still catching up, or fetching recent history.
    pub complete_from: Option<Time>,
    /// The members that have not confirmed their writes up to this time. The answer may change when they do.
    pub missing_members: Vec<String>,
    /// True if the time has not come yet.
    pub future: bool,
    /// True if a selected document has writes with a time in the future. The answer lacks these writes, even if they
    /// were really made before `at`. `complete` is then false.
    pub clock_ahead: bool,
    /// True if the answer rests on writes whose time is unknown, because their clock was not set, or was far behind the
    /// value that they replaced. They may really have been made after `at`.
    #[serde(default)]
    pub clock_behind: bool,
}

impl Coverage {
    /// The reasons to doubt the answer, for a person.
    pub fn warnings(&self) -> Vec<String> {
        let Self { at, complete, complete_from, missing_members, future, clock_ahead, clock_behind } = self;
        if *future {
            return vec![format!("{at} is in the future")];
        }
        let ahead = "some documents were written while a clock was ahead, so their past values may be wrong";
        let is_only_ahead = *clock_ahead && complete_from.is_some_and(|from| from <= *at);
        let incomplete = (!complete && !is_only_ahead).then(|| match complete_from {
            Some(from) => format!("the history is incomplete at {at}: it is complete from {from}"),
            None => format!("the history is incomplete at {at}: this node is still catching up, or repairing a gap"),
        });
        let members = missing_members.join(", ");
        let unheard = (!members.is_empty()).then(|| format!("writes of {members} up to {at} may still arrive"));
        let behind = clock_behind
            .then(|| format!("some documents were written while a clock was behind, so they may be newer than {at}"));
        incomplete.into_iter().chain(clock_ahead.then(|| ahead.to_owned())).chain(behind).chain(unheard).collect()
    }

    /// Replaces a time such as `-2h` by the exact time, so that the next page shows the same state.
    pub fn pin(&self, time: &mut String) {
        if time != NOW {
            *time = self.at.to_string();
        }
    }
}

/// A page of the versions of a document, the newest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "History")]
pub struct VersionPage {
    /// The versions in this page.
    pub items: Vec<DocumentVersion>,
    /// To get the next page, send this time as `before`. Null on the last page.
    pub next: Option<Time>,
    /// How complete the history behind this answer is.
    pub coverage: Coverage,
}

/// A document after a write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DocumentVersion {
    /// The time of the write. Send it as `at` to read or restore this version.
    pub at: Time,
    /// A short name of this version, which is the same on every node. It is accepted wherever `at` is.
    #[serde(default)]
    pub name: String,
    /// The names of the nodes that wrote at this time. Empty if the write is older than the history.
    pub by: Vec<String>,
    /// The access tokens or local users that asked these nodes to write, such as `token ci.5f2a` or `user ada`. Empty
    /// for the writes of a node itself, or of the program that embeds it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authors: Vec<String>,
    /// Null if the document was deleted.
    pub fields: Option<Map<String, Value>>,
    /// The difference from the previous version. Null if readers saw no change.
    pub diff: Option<DocumentDiff>,
    /// The values of a write that readers did not see, for example because the document was deleted. A map or a set has
    /// only the written elements. A counter has only the writer's share, and a text can be incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<Map<String, Value>>,
    /// The names of the nodes that wrote one of the same values concurrently: neither writer had seen the other's
    /// write. Writes of different fields are not listed, and neither are increments or edits of sets and texts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub concurrent_with: Vec<String>,
    /// The values of this write that `fields` lacks, because a concurrent write won.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<OverruledValue>,
    /// False if the history lacks writes that may matter for this version.
    pub complete: bool,
}

/// A value that lost against a concurrent write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OverruledValue {
    /// The name of the field, or a path within it.
    pub field: String,
    /// The name of the node that wrote the value.
    pub by: String,
    /// What it wrote. A map or an object has only the written keys.
    pub value: Value,
}

/// A page of the documents that differ between two times, in the order of their names.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Diff {
    /// The documents that differ.
    pub items: Vec<DocumentDiff>,
    /// To get the next page, send this name as `after`. Null on the last page.
    pub next: Option<String>,
    /// How complete the history is at the first moment.
    pub from: Coverage,
    /// How complete the history is at the second moment.
    pub to: Coverage,
}

/// A page of the writes that changed documents, the newest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RecentChanges {
    /// The changes in this page.
    pub items: Vec<RecentChange>,
    /// To get the next page, send this text as `after`. Null on the last page.
    pub next: Option<String>,
    /// How complete the history is at the start of the requested period.
    pub coverage: Coverage,
}

/// The effect of one write on one document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecentChange {
    /// The time of the write.
    pub at: Time,
    /// The names of the nodes that wrote at this time.
    pub by: Vec<String>,
    /// The access tokens or local users that asked these nodes to write, such as `token ci.5f2a` or `user ada`. Empty
    /// for the writes of a node itself, or of the program that embeds it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authors: Vec<String>,
    /// The difference from the previous version.
    #[serde(flatten)]
    pub diff: DocumentDiff,
}

/// The difference between two states of a document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DocumentDiff {
    /// The document, as `collection/id`.
    pub document: String,
    /// What happened to a document between two moments.
    pub change: DiffKind,
    /// The fields that differ.
    pub fields: Vec<FieldDiff>,
}

/// What happened to a document between two moments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum DiffKind {
    /// It exists only at the second moment.
    Created,
    /// It exists at both moments, with different values.
    Changed,
    /// It exists only at the first moment.
    Deleted,
}

/// The two values of a field. A value is absent if the field did not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FieldDiff {
    /// The name of the field.
    pub field: String,
    /// Its value at the first moment, if it had one.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub before: Option<Value>,
    /// Its value at the second moment, if it had one.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub after: Option<Value>,
}

impl DocumentDiff {
    /// Compares two states. A state is `None` if the document does not exist. Returns `None` for equal states.
    pub fn between(
        name: &str,
        before: Option<&Map<String, Value>>,
        after: Option<&Map<String, Value>>,
    ) -> Option<Self> {
        let change = match (before, after) {
            _ if before == after => return None,
            (None, _) => DiffKind::Created,
            (_, None) => DiffKind::Deleted,
            _ => DiffKind::Changed,
        };
        let names: BTreeSet<&String> = before.into_iter().chain(after).flat_map(Map::keys).collect();
        let compare = |field: &String| {
            let [before, after] = [before, after].map(|fields| fields?.get(field));
            (before != after).then(|| FieldDiff {
                field: field.clone(),
                before: before.cloned(),
                after: after.cloned(),
            })
        };
        Some(Self { document: name.to_owned(), change, fields: names.into_iter().filter_map(compare).collect() })
    }
}

/// Asks a node to write the past values of documents again.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// A document (`vms/vm-1`), a collection (`vms/`), the start of names (`vms/eu-*`), or everything (`*`).
    /// `=NAME` is always one document.
    pub documents: String,
    /// An ISO time with a zone, an age such as `-2h`, a checkpoint id, the `dot` of a write, or a clock token.
    pub at: String,
    /// Write nothing, and list a page of the changes.
    #[serde(default)]
    pub dry_run: bool,
    /// Accept a time in the future, or a time at which the history is incomplete. Also restore documents that have
    /// writes with a time in the future. Also restore `text` and `json` fields if the node cannot reach a majority,
    /// and a schema or policy that would delete documents or affect many of them.
    #[serde(default)]
    pub force: bool,
    /// Continue after this document: the `next` of the previous page of a dry run.
    #[serde(default)]
    pub after: Option<String>,
}

impl RestoreRequest {
    /// The node and the client wait this long for a restore, because its answer has the time for the undo.
    pub const TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
}

/// The result of a restore, or a page of a dry run.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct RestoreReport {
    /// The number of documents that the restore brings back.
    pub created: u64,
    /// The number of documents whose fields it changes.
    pub changed: u64,
    /// The number of documents that it deletes.
    pub deleted: u64,
    /// The number of documents that still differ from their past state.
    pub left_alone_count: u64,
    /// At most 1,000 of these documents. Those that are only partly written are the last to be left out.
    pub left_alone: Vec<LeftAlone>,
    /// The planned changes. Only a dry run lists them.
    pub changes: Vec<DocumentDiff>,
    /// To get the next page of a dry run, send this name as `after`. Null on the last page.
    pub next: Option<String>,
    /// Restore the same documents to this time to undo the restore. Null for a dry run.
    pub undo_at: Option<Time>,
    /// The members that did not answer. Do not run the same restore on them: counters and texts would change twice.
    pub unreached_members: Vec<String>,
    /// How complete the history behind this answer is.
    pub coverage: Coverage,
}

/// A document that a restore did not restore completely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftAlone {
    /// The document, as `collection/id`.
    pub document: String,
    /// The fields that differ from their past values. Empty if the reason applies to the whole document.
    pub fields: Vec<String>,
    /// Why the restore skips it.
    pub reason: String,
    /// True if only a part of the document was written. It then has old and new values.
    pub partial: bool,
}
