//! Applies a JSON Patch, with limits on size and depth.
//!
//! A patch can copy a value into itself: thirty `copy` operations of forty bytes each double a document thirty times.
//! So operations run one by one, and the size and depth are checked before each operation. The depth matters because
//! JSON trees are read and dropped recursively: a tree that is too deep would crash the process.

use json_patch::jsonptr::Pointer;
use json_patch::{Patch, PatchOperation};
use serde_json::{Number, Value};

use crate::crdt::json::JsonEdit;
use crate::crdt::value::LEVELS_MAX;

/// Limits the bytes that one patch copies or measures. The limit is this factor times the maximum document size.
/// Without a limit, a thousand short operations could take half a minute.
const WORK_MAX: usize = 4;
/// Limits the memory of the values that one patch copies or moves. Small objects take far more memory than text.
const COPIED_TREE_BYTES_MAX: usize = 40 << 20;

/// The memory that an object with members takes as a `serde_json::Value`. Its first node has room for eleven.
pub const OBJECT_BYTES: usize = 576;
/// The same for a list with elements, which has room for four.
pub const LIST_BYTES: usize = 96;
/// The memory of each value. It includes the spare room of a list or a node that has grown.
pub const SLOT_BYTES: usize = 48;
/// The allocator's share of a string or a key.
pub const STRING_BYTES: usize = 32;

/// Applies `patch` to `document`. The JSON text of the document never exceeds `bytes_max`. After an error, discard the
/// document, because earlier operations may have changed it. Returns the changes that it made.
pub(super) fn apply_patch(document: &mut Value, patch: &Patch, bytes_max: usize) -> Result<Vec<JsonEdit>, String> {
    let mut edits = Vec::new();
    let mut bytes = text_bytes(document);
    let mut work = 0;
    let mut copied = 0;
    for (index, operation) in patch.0.iter().enumerate() {
        let added = match operation {
            PatchOperation::Add(add) => Some(&add.value),
            PatchOperation::Replace(replace) => Some(&replace.value),
            PatchOperation::Copy(copy) => document.pointer(copy.from.as_str()),
            PatchOperation::Move(moved) => document.pointer(moved.from.as_str()),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => None,
        };
        let path_depth = operation.path().as_str().matches('/').count();
        if path_depth + added.map_or(0, depth) > LEVELS_MAX {
            return Err(format!("operation {index} nests the document deeper than {LEVELS_MAX} levels"));
        }
        let grows = added.map_or(0, text_bytes);
        work += grows + elements_beside(document, operation);
        // The path and the 8 bytes stand for the new key and its punctuation. This estimate can be too high. So the
        // document is measured before the patch is refused.
        bytes += grows + operation.path().as_str().len() + 8;
        if bytes > bytes_max {
            bytes = text_bytes(document) + grows;
            work += bytes;
            if bytes > bytes_max {
                return Err(format!("operation {index} makes the document larger than {bytes_max} bytes"));
            }
        }
        if matches!(operation, PatchOperation::Copy(_) | PatchOperation::Move(_)) {
            copied += added.map_or(0, tree_bytes);
        }
        if work > WORK_MAX * bytes_max || copied > COPIED_TREE_BYTES_MAX {
            return Err(format!("the operations up to {index} copy or move too much data: send fewer at once"));
        }
        let edit = |path: &Pointer, value: Option<&Value>| JsonEdit {
            path: path.tokens().map(|token| token.decoded().into_owned()).collect(),
            value: value.cloned(),
            inserts: !matches!(operation, PatchOperation::Replace(_)),
            begins_move: value.is_none()
                && matches!(operation, PatchOperation::Move(it) if it.from.parent() == it.path.parent()),
        };
        match operation {
            PatchOperation::Test(test)
                if document.pointer(test.path.as_str()).is_some_and(|it| is_equal(it, &test.value)) =>
            {
                continue;
            }
            PatchOperation::Move(moved) if moved.from == moved.path => {}
            PatchOperation::Move(moved) => edits.extend([edit(&moved.from, None), edit(&moved.path, added)]),
            _ => edits.push(edit(operation.path(), added)),
        }
        json_patch::patch(document, std::slice::from_ref(operation)).map_err(|error| {
            let path: String = error.path.as_str().chars().take(120).collect();
            format!("operation {index} of the patch does not apply: {} at `{path}`", error.kind)
        })?;
    }
    Ok(edits)
}

/// The equality of `test` (RFC 6902, section 4.6). Numbers are equal if their values are, so 1 equals 1.0.
fn is_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => {
            let whole = |n: &Number| {
                n.as_i128().or(n.as_f64().filter(|n| n.fract() == 0.0 && n.abs() < 1e20).map(|n| n as i128))
            };
            a == b || whole(a).is_some_and(|a| Some(a) == whole(b))
        }
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_equal(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(key, a)| b.get(key).is_some_and(|b| is_equal(a, b)))
        }
        _ => a == b,
    }
}

/// Counts the array elements that the operation moves. An insertion or a removal moves all elements that follow.
fn elements_beside(document: &Value, operation: &PatchOperation) -> usize {
    let places = match operation {
        PatchOperation::Replace(_) | PatchOperation::Test(_) => vec![],
        PatchOperation::Move(moved) => vec![&*moved.from, &*moved.path],
        _ => vec![operation.path()],
    };
    let behind = |place: &Pointer| {
        let array = document.pointer(place.parent()?.as_str())?.as_array()?;
        let index: usize = place.last()?.decoded().parse().ok()?;
        Some(array.len().saturating_sub(index))
    };
    places.into_iter().filter_map(behind).sum()
}

/// The approximate length of a value as text.
pub fn text_bytes(value: &Value) -> usize {
    match value {
        Value::Null | Value::Bool(_) => 5,
        Value::Number(number) => match number.as_i64() {
            Some(number) => number.unsigned_abs().checked_ilog10().map_or(1, |digits| digits as usize + 2),
            None => 20,
        },
        Value::String(text) => text.len() + 2,
        Value::Array(items) => 2 + items.iter().map(|item| text_bytes(item) + 1).sum::<usize>(),
        Value::Object(members) => 2 + members.iter().map(|(key, item)| key.len() + 4 + text_bytes(item)).sum::<usize>(),
    }
}

/// The approximate memory of a value.
pub fn tree_bytes(value: &Value) -> usize {
    let member = |(key, item): (&String, &Value)| STRING_BYTES + key.len() + tree_bytes(item);
    let content = match value {
        Value::String(text) => STRING_BYTES + text.len(),
        Value::Array(items) if !items.is_empty() => LIST_BYTES + items.iter().map(tree_bytes).sum::<usize>(),
        Value::Object(members) if !members.is_empty() => OBJECT_BYTES + members.iter().map(member).sum::<usize>(),
        _ => 0,
    };
    SLOT_BYTES + content
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_patch_that_doubles_itself_is_stopped_at_the_bound() {
        let copies = (0..64).map(|i| json!({"op": "copy", "from": "/a", "path": format!("/a/{i}")}));
        let patch: Patch = serde_json::from_value(copies.collect()).unwrap();
        let mut document = json!({"a": {"text": "0123456789"}});
        let refused = apply_patch(&mut document, &patch, 1 << 20).unwrap_err();
        let index: usize = refused.split(' ').nth(1).unwrap().parse().unwrap();
        assert!((10..20).contains(&index) && refused.contains("larger than 1048576 bytes"), "{refused}");
    }

    #[test]
    fn a_patch_that_copies_one_large_value_again_and_again_is_stopped() {
        let copy = json!({"op": "copy", "from": "/a", "path": "/b"});
        let patch: Patch = serde_json::from_value(vec![copy; 1_000].into()).unwrap();
        let mut document = json!({"a": vec![0; 100_000]});
        let refused = apply_patch(&mut document, &patch, 1 << 20).unwrap_err();
        assert!(refused.contains("too much data"), "{refused}");
    }

    #[test]
    fn a_thousand_changes_of_a_long_array_are_accepted() {
        let steps = (0..500).flat_map(|n| {
            [
                json!({"op": "replace", "path": format!("/a/{n}"), "value": 1}),
                json!({"op": "add", "path": "/a/-", "value": 1}),
            ]
        });
        let patch: Patch = serde_json::from_value(steps.collect()).unwrap();
        let mut document = json!({"a": vec![0; 100_000]});
        assert_eq!(apply_patch(&mut document, &patch, 1 << 20).unwrap().len(), 1_000);
    }

    #[test]
    fn the_size_of_numbers_is_about_their_length_as_text() {
        for numbers in
            [json!([0, 7, -3]), json!([1_234_567_890_123_456_i64, i64::MIN]), json!([u64::MAX, 0.1234567890123456])]
        {
            let exact = numbers.to_string().len();
            let about = text_bytes(&numbers);
            assert!((exact..=exact + 8).contains(&about), "{numbers}: {about}");
        }
    }

    #[test]
    fn a_patch_that_nests_itself_is_stopped_at_the_bound() {
        let copies = (0..12).map(|i| json!({"op": "copy", "from": "/a", "path": format!("/a{}", "/a".repeat(1 << i))}));
        let patch: Patch = serde_json::from_value(copies.collect()).unwrap();
        let mut document = json!({"a": {"a": 1}});
        let refused = apply_patch(&mut document, &patch, 8 << 20).unwrap_err();
        assert_eq!(refused, "operation 6 nests the document deeper than 100 levels");
    }

    #[test]
    fn a_test_compares_numbers_by_their_value() {
        let passes = |have: Value, want: Value| {
            let patch = serde_json::from_value(json!([{"op": "test", "path": "/a", "value": want}])).unwrap();
            apply_patch(&mut json!({ "a": have }), &patch, 1 << 20).is_ok()
        };
        assert!(passes(json!(1), json!(1.0)) && passes(json!([{"n": -2.0}]), json!([{"n": -2}])));
        assert!(!passes(json!(1), json!(1.5)) && !passes(json!(1), json!("1")));
        assert!(!passes(json!(9007199254740993u64), json!(9007199254740992.0)));
    }

    #[test]
    fn a_patch_within_the_bound_applies_and_a_false_test_names_its_place() {
        let mut document = json!({"a": 1});
        let patch = |value| serde_json::from_value::<Patch>(value).unwrap();
        let good = patch(json!([{"op": "test", "path": "/a", "value": 1}, {"op": "add", "path": "/b", "value": [2]}]));
        apply_patch(&mut document, &good, 1 << 20).unwrap();
        assert_eq!(document, json!({"a": 1, "b": [2]}));
        let bad = patch(json!([{"op": "test", "path": "/a", "value": 2}]));
        let refused = apply_patch(&mut document, &bad, 1 << 20).unwrap_err();
        assert!(refused.contains("operation 0") && refused.contains("`/a`"), "{refused}");
    }
}
