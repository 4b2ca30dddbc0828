//! Describes the writes of a call of `Node::write_once` as a stable text. The hash of this text is the request's
//! fingerprint, which tells a true repeat from the reuse of an idempotency key for other writes.

use folkmoot_core::document::Edit;
use serde_json::{Value as Json, json};

use crate::data::write::{DocumentWrite, IfMatch, Missing, WriteBody};

/// Describes writes as text, for their fingerprint. Records outlive an upgrade, so do not change this format.
pub(super) fn fingerprint_text(writes: &[DocumentWrite]) -> String {
    let describe = |write: &DocumentWrite| {
        // A write with the same values is a repeat, however it stores its objects.
        let DocumentWrite { address, body, if_match, create_only, missing, diff, indivisible: _ } = write;
        let if_match = if_match.as_ref().map(|condition| match condition {
            IfMatch::Any => json!("*"),
            IfMatch::Tags(tags) => json!(tags),
        });
        let parts = json!([address.as_str(), describe_body(body), if_match, create_only, *missing == Missing::Create]);
        if *diff { json!([parts, "diff"]) } else { parts }
    };
    writes.iter().map(describe).collect::<Json>().to_string()
}

fn describe_body(body: &WriteBody) -> Json {
    match body {
        WriteBody::Put(fields) => json!(["put", fields]),
        WriteBody::Update(patch) => json!(["update", patch]),
        WriteBody::Restore(fields) => json!(["restore", fields]),
        WriteBody::Edits(edits) => json!(["edits", edits.iter().map(describe_edit).collect::<Json>()]),
        WriteBody::JsonPatch(patch) => json!(["json-patch", patch]),
        WriteBody::MergePatch(patch) => json!(["merge-patch", patch]),
        WriteBody::Delete => json!(["delete"]),
    }
}

fn describe_edit(edit: &Edit) -> Json {
    match edit {
        Edit::Set { field, value } => json!(["set", field, value]),
        Edit::Unset { field } => json!(["unset", field]),
        Edit::Incr { field, by } => json!(["incr", field, by]),
        Edit::Add { field, value } => json!(["add", field, value]),
        Edit::Remove { field, value } => json!(["remove", field, value]),
        Edit::SetKey { field, key, value } => json!(["set-key", field, key, value]),
        Edit::UnsetKey { field, key } => json!(["unset-key", field, key]),
        Edit::IncrKey { field, key, by } => json!(["incr-key", field, key, by]),
        Edit::Siblings { field, key, values } => json!(["siblings", field, key, values]),
        Edit::Splice { field, at, delete, insert } => json!(["splice", field, at, delete, insert]),
        Edit::SpliceIn { field, unit, at, delete, insert } => json!(["splice", field, at, delete, insert, unit]),
        Edit::NotJson { field, .. } => json!(["not-json", field]),
    }
}
