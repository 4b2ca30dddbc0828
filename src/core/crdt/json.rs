//! `json`: any JSON. Objects merge key by key and lists merge element by element, at any depth. If one key gets several
//! values concurrently, Automerge picks the same one on every node. Each value takes kilobytes and keeps its history.

use automerge::transaction::Transactable;
use automerge::{AutoCommit, ObjId, ObjType, Prop, ROOT, ReadDoc, ScalarValue, Value};
use imara_diff::{Algorithm, Diff, InternedInput};
use serde_json::Value as Json;

use super::collaborative::{self, Cells, Content, Draft, EditError, KEY};
use crate::clock::ReplicaId;

/// The members that identify an object in a list. The first one that it has counts.
const IDENTIFYING: [&str; 3] = ["id", "key", "name"];
/// A changed element is compared with this many elements of the old list. Otherwise it counts as a new one.
const CANDIDATES_MAX: usize = 256;

/// One operation of a JSON Patch. A `move` is a removal and an insertion.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JsonEdit {
    /// The names of members, and the indexes of elements. `-` is the end of a list.
    pub path: Vec<String>,
    /// `None` removes the value.
    pub value: Option<Json>,
    /// If true, a value in a list is a new element. Otherwise it replaces one.
    pub inserts: bool,
}

struct Tree;

impl Content for Tree {
    const EMPTY: ObjType = ObjType::Map;
    const IS_ALWAYS_WHOLE: bool = true;
    const SET_VERSION: &'static str = "2";

    fn read(document: &AutoCommit) -> Option<Json> {
        at(document, &ROOT, KEY.into())
    }

    fn set(document: &mut AutoCommit, new: &Json) -> Result<(), EditError> {
        let old = Self::read(document);
        write(document, &ROOT, KEY.into(), old.as_ref(), new)
    }
}

/// Returns `None` if the cells hold no JSON value.
pub fn read(cells: &Cells<'_>) -> Option<Json> {
    collaborative::read::<Tree>(cells)
}

/// Sets the value to `new`. Writes only the parts that differ.
pub fn set(cells: &Cells<'_>, me: ReplicaId, new: &Json) -> Result<Draft, EditError> {
    collaborative::draft::<Tree>(cells, me, Some(new), b"", |_| Ok(()))
}

/// Applies the operations in order, each to exactly the element that it names.
pub fn edit(cells: &Cells<'_>, me: ReplicaId, edits: &[JsonEdit]) -> Result<Draft, EditError> {
    let what: Json =
        edits.iter().map(|edit| serde_json::json!([edit.path, edit.value.as_slice(), edit.inserts])).collect();
    collaborative::draft::<Tree>(cells, me, None, what.to_string().as_bytes(), |document| {
        edits.iter().try_for_each(|edit| apply(document, edit))
    })
}

fn apply(document: &mut AutoCommit, edit: &JsonEdit) -> Result<(), EditError> {
    let missing = || EditError::Automerge(format!("the value has no part {:?}", edit.path));
    let (mut parent, mut prop) = (ROOT, Prop::from(KEY));
    for name in &edit.path {
        parent = document.get(&parent, prop)?.ok_or_else(missing)?.1;
        prop = match document.object_type(&parent)? {
            ObjType::List if name == "-" => document.length(&parent).into(),
            ObjType::List => name.parse::<usize>().map_err(|_| missing())?.into(),
            _ => name.as_str().into(),
        };
    }
    match (&edit.value, prop) {
        (None, prop) => Ok(document.delete(&parent, prop)?),
        (Some(new), Prop::Seq(index)) if edit.inserts => insert(document, &parent, index, new),
        (Some(new), prop) => {
            let old = at(document, &parent, prop.clone());
            let is_other = |old: &Json| matches!(prop, Prop::Seq(_)) && old != new && !is_same_element(old, new);
            match container(new).filter(|_| old.as_ref().is_some_and(is_other)) {
                Some(kind) => {
                    let object = document.put_object(&parent, prop, kind)?;
                    fill(document, &object, None, new)
                }
                None => write(document, &parent, prop, old.as_ref(), new),
            }
        }
    }
}

fn insert(document: &mut AutoCommit, list: &ObjId, index: usize, new: &Json) -> Result<(), EditError> {
    match container(new) {
        Some(kind) => {
            let object = document.insert_object(list, index, kind)?;
            fill(document, &object, None, new)
        }
        None => Ok(document.insert(list, index, scalar(new))?),
    }
}

/// Changes the value at `prop` of `parent` from `old` to `new`. `prop` is the index of an existing element, or any key.
fn write(
    document: &mut AutoCommit,
    parent: &ObjId,
    prop: Prop,
    old: Option<&Json>,
    new: &Json,
) -> Result<(), EditError> {
    if old == Some(new) {
        return Ok(());
    }
    let found = document.get(parent, prop.clone())?.map(|(value, id)| (value.to_objtype(), id));
    let kept = found.and_then(|(kind, id)| (kind.is_some() && kind == container(new)).then_some(id));
    match (container(new), kept) {
        (Some(_), Some(object)) => fill(document, &object, old, new),
        (Some(kind), None) => {
            let object = document.put_object(parent, prop, kind)?;
            fill(document, &object, None, new)
        }
        (None, _) => Ok(document.put(parent, prop, scalar(new))?),
    }
}

fn fill(document: &mut AutoCommit, object: &ObjId, old: Option<&Json>, new: &Json) -> Result<(), EditError> {
    match new {
        Json::Object(map) => {
            let old = old.and_then(Json::as_object);
            for gone in old.into_iter().flat_map(|old| old.keys()).filter(|key| !map.contains_key(*key)) {
                document.delete(object, gone.as_str())?;
            }
            let mut entries = map.iter();
            entries.try_for_each(|(key, value)| {
                write(document, object, key.as_str().into(), old.and_then(|old| old.get(key)), value)
            })
        }
        Json::Array(items) => {
            fill_list(document, object, old.and_then(Json::as_array).map_or(&[], Vec::as_slice), items)
        }
        _ => Ok(()),
    }
}

/// Writes only the differences of two lists, so that concurrent edits stay with their elements. Automerge has
/// `update_object`, but it compares by position.
fn fill_list(document: &mut AutoCommit, list: &ObjId, old: &[Json], new: &[Json]) -> Result<(), EditError> {
    let mut input = InternedInput::default();
    input.update_before(old.iter());
    input.update_after(new.iter());
    for hunk in Diff::compute(Algorithm::Myers, &input).hunks() {
        let mut rest = &old[hunk.before.start as usize..hunk.before.end as usize];
        for (index, new) in new[..hunk.after.end as usize].iter().enumerate().skip(hunk.after.start as usize) {
            match rest.iter().take(CANDIDATES_MAX).position(|old| is_same_element(old, new)) {
                Some(skipped) => {
                    (0..skipped).try_for_each(|_| document.delete(list, index))?;
                    write(document, list, index.into(), Some(&rest[skipped]), new)?;
                    rest = &rest[skipped + 1..];
                }
                None => insert(document, list, index, new)?,
            }
        }
        rest.iter().try_for_each(|_| document.delete(list, hunk.after.end as usize))?;
    }
    Ok(())
}

/// True if `new` is the object `old` after a change. In doubt it is not: an edit for one element must never land on
/// another.
fn is_same_element(old: &Json, new: &Json) -> bool {
    let (Json::Object(old), Json::Object(new)) = (old, new) else { return false };
    if let Some(name) = IDENTIFYING.into_iter().find(|name| old.contains_key(*name) || new.contains_key(*name)) {
        return old.get(name) == new.get(name);
    }
    let is_kept = |(name, value): (&String, &Json)| new.get(name) == Some(value);
    old.iter().filter(|(_, value)| value.is_string()).all(is_kept) && old.iter().any(is_kept)
}

fn at(document: &AutoCommit, parent: &ObjId, prop: Prop) -> Option<Json> {
    let (value, id) = document.get(parent, prop).ok().flatten()?;
    Some(match value {
        Value::Object(ObjType::List) => (0..document.length(&id)).filter_map(|i| at(document, &id, i.into())).collect(),
        Value::Object(ObjType::Text) => document.text(&id).ok()?.into(),
        Value::Object(_) => {
            let entries = document.keys(&id).filter_map(|key| Some((key.clone(), at(document, &id, key.into())?)));
            Json::Object(entries.collect())
        }
        Value::Scalar(scalar) => match scalar.as_ref() {
            ScalarValue::Boolean(on) => (*on).into(),
            ScalarValue::Str(text) => text.as_str().into(),
            ScalarValue::Int(int) => (*int).into(),
            ScalarValue::Uint(int) => (*int).into(),
            ScalarValue::F64(float) => (*float).into(),
            // This module never writes other scalar types.
            _ => Json::Null,
        },
    })
}

fn container(json: &Json) -> Option<ObjType> {
    match json {
        Json::Object(_) => Some(ObjType::Map),
        Json::Array(_) => Some(ObjType::List),
        _ => None,
    }
}

fn scalar(json: &Json) -> ScalarValue {
    match json {
        Json::Bool(on) => ScalarValue::Boolean(*on),
        Json::String(text) => ScalarValue::Str(text.as_str().into()),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(int), _) => ScalarValue::Int(int),
            (_, Some(int)) => ScalarValue::Uint(int),
            _ => ScalarValue::F64(number.as_f64().unwrap_or_default()),
        },
        _ => ScalarValue::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::collaborative::tests::{Field, replica};
    use proptest::prelude::*;
    use serde_json::json;

    fn edited(field: &Field, n: u8, new: &Json) -> Field {
        field.after(n, set(&field.cells(), replica(n), new))
    }

    #[test]
    fn concurrently_created_objects_merge_key_by_key() {
        let a = edited(&Field::default(), 1, &json!({"disk": {"size": 1}, "a": [1, 2]}));
        let b = edited(&Field::default(), 2, &json!({"net": "eth0"}));
        let both = read(&a.joined(&b).cells()).unwrap();
        assert_eq!(both, json!({"disk": {"size": 1}, "a": [1, 2], "net": "eth0"}));
    }

    #[test]
    fn a_concurrent_insertion_and_removal_in_a_list_both_apply() {
        let first = edited(&Field::default(), 1, &json!(["a", "b", "c"]));
        let a = edited(&first, 1, &json!(["a", "new", "b", "c"]));
        let b = edited(&first, 2, &json!(["a", "b"]));
        assert_eq!(read(&a.joined(&b).cells()).unwrap(), json!(["a", "new", "b"]));
    }

    #[test]
    fn concurrent_nested_edits_are_both_kept() {
        let first = edited(&Field::default(), 1, &json!({"disk": {"size": 1, "kind": "ssd"}}));
        let a = edited(&first, 1, &json!({"disk": {"size": 2, "kind": "ssd"}}));
        let b = edited(&first, 2, &json!({"disk": {"size": 1}}));
        assert_eq!(read(&a.joined(&b).cells()).unwrap(), json!({"disk": {"size": 2}}));
    }

    fn any_json() -> impl Strategy<Value = Json> {
        let leaf = prop_oneof![
            Just(Json::Null),
            any::<bool>().prop_map(Json::from),
            any::<i64>().prop_map(Json::from),
            any::<u64>().prop_map(Json::from),
            any::<f64>().prop_map(Json::from),
            "[a-zé]{0,6}".prop_map(Json::from),
        ];
        leaf.prop_recursive(3, 12, 3, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Json::from),
                prop::collection::btree_map("[a-c]{1,2}", inner, 0..3)
                    .prop_map(|m| Json::Object(m.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn a_json_value_reads_as_written_after_an_overwrite(first in any_json(), second in any_json()) {
            let one = edited(&Field::default(), 1, &first);
            prop_assert_eq!(read(&one.cells()), Some(first.clone()));
            let two = edited(&one, 2, &second);
            prop_assert_eq!(two == one, first == second);
            prop_assert_eq!(read(&two.cells()), Some(second));
        }
    }
}
