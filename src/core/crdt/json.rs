//! `json`: any JSON. Objects merge key by key and lists merge element by element, at any depth. If one key gets several
//! values concurrently, Automerge picks the same one on every node. Each value takes kilobytes and keeps its history.

use automerge::transaction::Transactable;
use automerge::{AutoCommit, ObjId, ObjType, Prop, ROOT, ReadDoc, ScalarValue, Value};
use serde_json::Value as Json;

use super::collaborative::{self, Cells, Content, Draft, EditError, KEY};
use crate::clock::ReplicaId;

struct Tree;

impl Content for Tree {
    const EMPTY: ObjType = ObjType::Map;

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

/// Keeps the elements that both lists share at their start and end. So an insertion writes only the new elements, and
/// merges with edits around it. Automerge has `update_object`, but this function has a bug in version 0.12. If a list
/// shrinks at its end, the function deletes elements from the front.
fn fill_list(document: &mut AutoCommit, list: &ObjId, old: &[Json], items: &[Json]) -> Result<(), EditError> {
    let head = old.iter().zip(items).take_while(|(old, new)| old == new).count();
    let tail = old[head..].iter().rev().zip(items[head..].iter().rev()).take_while(|(old, new)| old == new).count();
    let (old_end, new_end) = (old.len() - tail, items.len() - tail);
    for i in (new_end.max(head)..old_end).rev() {
        document.delete(list, i)?;
    }
    for (i, item) in items[..new_end].iter().enumerate().skip(head) {
        if i >= old_end {
            document.insert(list, i, ScalarValue::Null)?;
        }
        write(document, list, i.into(), old.get(i).filter(|_| i < old_end), item)?;
    }
    Ok(())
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
