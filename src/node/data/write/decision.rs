//! Turns a write with the durability `quorum` into a *decision*: a change of fields of the type `quorum`, which takes
//! effect only if a majority of the voters agrees. The voters make one decision at a time.

use std::time::Instant;

use folkmoot_core::document::Edit;
pub use folkmoot_core::engine::paxos::{Decision, Take};
use folkmoot_fleet::deciding;
pub use folkmoot_fleet::deciding::DecideError;
use json_patch::PatchOperation;
use serde_json::Value as Json;

use crate::data::write::{DocumentWrite, WriteBody};

/// The result of asking a majority of the voters to change or read the `quorum` fields of a document.
pub type Decided = deciding::Decided<Instant>;

impl DocumentWrite {
    /// Converts the write into a decision.
    #[doc(hidden)]
    pub fn decision(&self) -> Result<Decision, DecideError> {
        if self.if_match.is_some() || self.create_only {
            let detail =
                "a decision by a quorum cannot use the tag of the document: use a JSON Patch that tests the fields";
            return Err(DecideError::Invalid(detail.to_owned()));
        }
        decision_from_body(&self.body)
    }
}

/// Converts a merge patch, a list of edits or a JSON Patch into a decision. Edits may only set or unset fields. A JSON
/// Patch may only use `test`, `add`, `replace` and `remove`.
fn decision_from_body(body: &WriteBody) -> Result<Decision, DecideError> {
    let mut decision = Decision::default();
    match body {
        WriteBody::MergePatch(Json::Object(fields)) => {
            let value = |value: &Json| Some(value.clone()).filter(|value| !value.is_null());
            decision.set.extend(fields.iter().map(|(field, given)| (field.clone(), value(given))));
        }
        WriteBody::Edits(edits) => {
            for edit in edits {
                match edit {
                    Edit::Set { field, value } => decision.set.push((field.clone(), Some(value.clone()))),
                    Edit::Unset { field } => decision.set.push((field.clone(), None)),
                    edit => return Err(unsupported(&format!("this edit of `{}`", edit.field()))),
                }
            }
        }
        WriteBody::JsonPatch(patch) => patch.0.iter().try_for_each(|operation| step(&mut decision, operation))?,
        WriteBody::Update(_) => return Err(unsupported("an `update`")),
        _ => return Err(unsupported("a write of the whole document")),
    }
    Ok(decision)
}

fn step(decision: &mut Decision, operation: &PatchOperation) -> Result<(), DecideError> {
    let field = |path: &str| match path.strip_prefix('/') {
        Some(name) if !name.contains('/') => Ok(name.replace("~1", "/").replace("~0", "~")),
        _ => Err(unsupported(&format!("the path `{}`", path.chars().take(80).collect::<String>()))),
    };
    let name = field(operation.path().as_str())?;
    match operation {
        // In a JSON Patch, a test sees the changes before it. But a quorum runs all tests before any change.
        PatchOperation::Test(_) if !decision.set.is_empty() => return Err(unsupported("a `test` after a change")),
        PatchOperation::Test(test) => {
            decision.tests.push((name, Some(test.value.clone()).filter(|value| !value.is_null())))
        }
        PatchOperation::Add(add) => decision.set.push((name, Some(add.value.clone()))),
        PatchOperation::Replace(replace) => decision.set.push((name, Some(replace.value.clone()))),
        PatchOperation::Remove(_) => decision.set.push((name, None)),
        PatchOperation::Move(_) | PatchOperation::Copy(_) => return Err(unsupported("`move` and `copy`")),
    }
    Ok(())
}

fn unsupported(what: &str) -> DecideError {
    DecideError::Invalid(format!(
        "with the durability `quorum`, a patch can only test, set and unset whole fields. Not supported: {what}"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(patch: Json) -> Result<Decision, DecideError> {
        decision_from_body(&WriteBody::JsonPatch(serde_json::from_value(patch).unwrap()))
    }

    #[test]
    fn a_patch_becomes_tests_and_changes_of_whole_fields() {
        let decision = of(json!([
            { "op": "test", "path": "/host", "value": "ash" },
            { "op": "test", "path": "/moving", "value": null },
            { "op": "replace", "path": "/host", "value": { "at": 1 } },
            { "op": "add", "path": "/a~1b", "value": null },
            { "op": "remove", "path": "/moving" },
        ]));
        let decision = decision.unwrap();
        assert_eq!(decision.tests, [("host".to_owned(), Some(json!("ash"))), ("moving".to_owned(), None)]);
        let set = [("host", Some(json!({ "at": 1 }))), ("a/b", Some(Json::Null)), ("moving", None)];
        assert_eq!(decision.set, set.map(|(field, value)| (field.to_owned(), value)));
        let merge = decision_from_body(&WriteBody::MergePatch(json!({ "host": "oak", "moving": null }))).unwrap();
        assert_eq!(merge.set, [("host".to_owned(), Some(json!("oak"))), ("moving".to_owned(), None)]);
    }

    #[test]
    fn an_unsupported_patch_operation_is_named_in_the_error() {
        for (patch, names) in [
            (json!([{ "op": "replace", "path": "/host/at", "value": 1 }]), "the path `/host/at`"),
            (json!([{ "op": "remove", "path": "/a" }, { "op": "test", "path": "/a", "value": 1 }]), "a `test` after"),
            (json!([{ "op": "move", "from": "/a", "path": "/b" }]), "`move`"),
        ] {
            let refused = of(patch).unwrap_err().to_string();
            assert!(refused.contains(names), "{refused}");
        }
        assert!(decision_from_body(&WriteBody::Delete).is_err());
    }
}
