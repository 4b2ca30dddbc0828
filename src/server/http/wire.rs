//! Converts between the JSON types of the API and the node's own types.

pub(crate) use folkmoot_contract::Indexed;
use folkmoot_contract::{Document, DroppedMessages, InboxItem, InboxMessage, PATCH_OPS_MAX, Splice, Verb};
use folkmoot_core::document::Indivisible;
use folkmoot_core::document::{Address, Edit};
use folkmoot_fleet::messages::{Delivery, OutgoingMessage, Position};
use folkmoot_node::{DocumentWrite, IfMatch, Missing, Receipt, ResolvedDocument, WriteBody};
use json_patch::PatchOperation;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::condition::{of_batch, quoted};

/// Serializes an answer as JSON, without copying its values first. Serialization never fails for the API's types.
pub(crate) fn text(answer: &impl Serialize) -> String {
    serde_json::to_string(answer).unwrap_or_default()
}

/// Fills in the parts of a [`Document`] that are the same in reads, lists and watches.
pub(crate) fn document(id: &str, resolved: ResolvedDocument) -> Document {
    let ResolvedDocument { view, etag, expired, stale, .. } = resolved;
    Document {
        id: id.to_owned(),
        fields: view.fields,
        siblings: view.siblings,
        expired: (!view.ttl_ms.is_empty()).then_some(!expired.is_empty()),
        expired_fields: expired,
        stale,
        inferred: view.inferred,
        etag: Some(quoted(&etag)),
        ..Document::default()
    }
}

/// A past version has no ETag, because a write cannot be based on it.
pub(crate) fn past_document(id: &str, resolved: ResolvedDocument) -> Document {
    Document { etag: folkmoot_contract::etag::missing(), ..document(id, resolved) }
}

pub(crate) fn receipt(receipt: Receipt, clock: &str) -> folkmoot_contract::Receipt {
    let Receipt { dot, durability, version, replayed, put_as_edit, .. } = receipt;
    folkmoot_contract::Receipt {
        dot: dot.map(|dot| dot.to_string()),
        clock: clock.to_owned(),
        durability,
        version,
        put_as_edit,
        replayed,
    }
}

/// A validated operation of a patch. It contains exactly one edit.
#[derive(Debug, Deserialize)]
#[serde(try_from = "folkmoot_contract::Op")]
pub(crate) struct Op(pub Edit);

impl TryFrom<folkmoot_contract::Op> for Op {
    type Error = String;

    fn try_from(op: folkmoot_contract::Op) -> Result<Self, String> {
        let folkmoot_contract::Op { field, key, set, unset, incr, add, remove, splice } = op;
        let verbs = [set.is_some(), unset.is_some(), incr.is_some(), add.is_some(), remove.is_some(), splice.is_some()];
        let refuse =
            |what: &str| Err(format!("the op on field `{}` {what}", field.chars().take(80).collect::<String>()));
        if verbs.iter().filter(|verb| **verb).count() != 1 {
            return refuse("needs exactly one of set, unset, incr, add, remove, splice");
        }
        if unset == Some(false) {
            return refuse("has `unset: false`, which changes nothing: leave it out");
        }
        let edit = match (key, set, unset, incr, add, remove, splice) {
            (Some(key), Some(value), ..) => Edit::SetKey { field, key, value },
            (Some(key), _, Some(_), ..) => Edit::UnsetKey { field, key },
            (Some(key), _, _, Some(by), ..) => Edit::IncrKey { field, key, by },
            (Some(_), ..) => return refuse("has a key, which only set, unset and incr can have"),
            (None, Some(value), ..) => Edit::Set { field, value },
            (None, _, Some(_), ..) => Edit::Unset { field },
            (None, _, _, Some(by), ..) => Edit::Incr { field, by },
            (None, _, _, _, Some(value), ..) => Edit::Add { field, value },
            (None, _, _, _, _, Some(value), _) => Edit::Remove { field, value },
            (None, _, _, _, _, _, Some(Splice { at, delete, insert, unit })) => match unit {
                None => Edit::Splice { field, at, delete, insert },
                Some(unit) => Edit::SpliceIn { field, unit, at, delete, insert },
            },
            (None, None, None, None, None, None, None) => return refuse("changes nothing"),
        };
        Ok(Self(edit))
    }
}

pub(crate) fn edits<const MAX: usize>(ops: Indexed<Op, MAX>) -> Vec<Edit> {
    ops.0.into_iter().map(|Op(edit)| edit).collect()
}

/// A validated step of an update: it adds or removes a value below the root of the document.
#[derive(Debug, Deserialize)]
#[serde(try_from = "PatchOperation")]
pub(crate) struct UpdateStep(PatchOperation);

impl TryFrom<PatchOperation> for UpdateStep {
    type Error = &'static str;

    fn try_from(step: PatchOperation) -> Result<Self, Self::Error> {
        if matches!(step, PatchOperation::Add(_) | PatchOperation::Remove(_)) && !step.path().is_root() {
            return Ok(Self(step));
        }
        Err("an update can only `add` and `remove` fields and their members: send other steps as a JSON Patch")
    }
}

pub(crate) fn update(steps: Vec<UpdateStep>) -> json_patch::Patch {
    json_patch::Patch(steps.into_iter().map(|UpdateStep(step)| step).collect())
}

/// A validated put, update or edit of a typed collection.
#[derive(Debug, Deserialize)]
#[serde(try_from = "TypedBody")]
pub(crate) struct TypedWrite {
    pub body: WriteBody,
    pub indivisible: Indivisible,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TypedBody {
    fields: Option<serde_json::Map<String, serde_json::Value>>,
    steps: Option<Vec<UpdateStep>>,
    ops: Option<Indexed<Op, PATCH_OPS_MAX>>,
    indivisible: Vec<Vec<String>>,
}

impl TryFrom<TypedBody> for TypedWrite {
    type Error = &'static str;

    fn try_from(TypedBody { fields, steps, ops, indivisible }: TypedBody) -> Result<Self, Self::Error> {
        if indivisible.iter().any(|path| !(1..=INDIVISIBLE_DEPTH_MAX).contains(&path.len())) {
            return Err("each path in `indivisible` must lead from a field to an object of the document");
        }
        let body = match (fields, steps, ops) {
            (Some(fields), None, None) => WriteBody::Put(fields),
            (None, Some(steps), None) => WriteBody::Update(update(steps)),
            (None, None, Some(ops)) => WriteBody::Edits(edits(ops)),
            _ => return Err("a typed write has exactly one of `fields`, `steps` and `ops`"),
        };
        Ok(Self { body, indivisible: indivisible.into_iter().collect() })
    }
}

/// No JSON value is nested more deeply.
const INDIVISIBLE_DEPTH_MAX: usize = 128;

pub(crate) type Batch = folkmoot_contract::Batch<BatchWrite>;

/// A validated write of a batch. If `upsert` or `diff` is `None`, the request's parameter applies.
#[derive(Debug, Deserialize)]
#[serde(try_from = "folkmoot_contract::BatchWrite<Op>")]
pub(crate) struct BatchWrite {
    address: Address,
    body: WriteBody,
    if_match: Option<IfMatch>,
    upsert: Option<bool>,
    diff: Option<bool>,
}

impl BatchWrite {
    pub fn write(self, upsert: bool, diff: bool) -> DocumentWrite {
        let missing = if self.upsert.unwrap_or(upsert) { Missing::Create } else { Missing::Refuse };
        let Self { address, body, if_match, .. } = self;
        DocumentWrite { if_match, missing, diff: self.diff.unwrap_or(diff), ..DocumentWrite::new(address, body) }
    }
}

impl TryFrom<folkmoot_contract::BatchWrite<Op>> for BatchWrite {
    type Error = String;

    fn try_from(wire: folkmoot_contract::BatchWrite<Op>) -> Result<Self, String> {
        let address = Address::new(&wire.collection, &wire.id).map_err(|error| error.to_string())?;
        let body = match (wire.op, wire.fields, wire.ops) {
            (Verb::Put, Some(fields), None) => WriteBody::Put(fields),
            (Verb::Put, ..) => return Err(format!("the put of {address} needs `fields` and cannot have `ops`")),
            (Verb::Patch, Some(fields), None) => WriteBody::MergePatch(Value::Object(fields)),
            (Verb::Patch, None, Some(ops)) => WriteBody::Edits(edits(ops)),
            (Verb::Patch, ..) => return Err(format!("the patch of {address} needs either `fields` or `ops`")),
            (Verb::Delete, None, None) => WriteBody::Delete,
            (Verb::Delete, ..) => return Err(format!("the delete of {address} can have neither `fields` nor `ops`")),
        };
        let if_match = wire.if_match.as_deref().map(of_batch).transpose()?;
        Ok(Self { address, body, if_match, upsert: wire.upsert, diff: wire.diff })
    }
}

/// Combines a delivery with the position after it.
pub(crate) fn inbox_item(delivery: Delivery, position: &Position) -> InboxItem {
    let position = position.to_string();
    match delivery {
        Delivery::Message(message) => {
            let id = message.id;
            let at_ms = message.at_ms;
            let OutgoingMessage { from, to, priority, body, kind, token, .. } = message.outgoing;
            InboxItem::Message(InboxMessage {
                id,
                from,
                to: to.to_string(),
                priority,
                body,
                kind,
                token,
                at_ms,
                position,
            })
        }
        Delivery::Dropped(it) => {
            InboxItem::Dropped(DroppedMessages { to: it.to.to_string(), priority: it.priority, position })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(text: &str) -> Result<Edit, String> {
        let ops = serde_json::from_str::<Indexed<Op, 1>>(&format!("[{text}]"));
        ops.map(|ops| edits(ops).remove(0)).map_err(|error| error.to_string())
    }

    #[test]
    fn each_op_is_one_edit() {
        let field = || "f".to_owned();
        assert_eq!(edit(r#"{"field":"f","incr":-2}"#), Ok(Edit::Incr { field: field(), by: -2 }));
        assert_eq!(edit(r#"{"field":"f","set":null}"#), Ok(Edit::Set { field: field(), value: Value::Null }));
        assert_eq!(edit(r#"{"field":"f","unset":true}"#), Ok(Edit::Unset { field: field() }));
        assert_eq!(edit(r#"{"field":"f","remove":"x"}"#), Ok(Edit::Remove { field: field(), value: "x".into() }));
        let key = || "k".to_owned();
        let set_key = Edit::SetKey { field: field(), key: key(), value: 1.into() };
        assert_eq!(edit(r#"{"field":"f","key":"k","set":1}"#), Ok(set_key));
        assert_eq!(edit(r#"{"field":"f","key":"k","unset":true}"#), Ok(Edit::UnsetKey { field: field(), key: key() }));
        let incr_key = Edit::IncrKey { field: field(), key: key(), by: 1 };
        assert_eq!(edit(r#"{"field":"f","key":"k","incr":1}"#), Ok(incr_key));
        let splice = Edit::Splice { field: field(), at: 1, delete: 0, insert: "x".into() };
        assert_eq!(edit(r#"{"field":"f","splice":{"at":1,"insert":"x"}}"#), Ok(splice));
    }

    #[test]
    fn an_op_that_is_not_one_edit_is_refused_with_its_place() {
        for (text, said) in [
            (r#"{"field":"f"}"#, "exactly one of"),
            (r#"{"field":"f","set":1,"incr":1}"#, "exactly one of"),
            (r#"{"field":"f","unset":false}"#, "leave it out"),
            (r#"{"field":"f","key":"k","add":1}"#, "has a key"),
            (r#"{"field":"f","inc":1}"#, "unknown field `inc`"),
            (r#"{"field":"f","incr":1.5}"#, "i64"),
            (r#"{"set":1}"#, "missing field `field`"),
        ] {
            let error = edit(text).unwrap_err();
            assert!(error.contains(said) && error.contains("line 1 column"), "{text}: {error}");
        }
    }

    #[test]
    fn a_batch_error_names_the_index_and_the_line() {
        let text = "{\"writes\":[\n{\"op\":\"delete\",\"collection\":\"vms\",\"id\":\"a\"},\n{\"op\":\"put\",\"collection\":\"VMS\",\"id\":\"a\",\"fields\":{}}]}";
        let error = serde_json::from_str::<Batch>(text).unwrap_err();
        assert!(error.to_string().contains("item 1: `VMS` is not a collection name"), "{error}");
        assert_eq!(error.line(), 3);
    }
}
