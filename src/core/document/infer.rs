//! Infers the type of an undeclared field from the JSON that is written to it.

use serde_json::Value as Json;

use crate::crdt::FieldKind;

/// An object becomes a map. Any other value becomes a contested register. An array keeps its order and its duplicates.
pub fn infer(json: &Json) -> FieldKind {
    if json.is_object() { FieldKind::Map } else { FieldKind::Contested }
}

/// Returns the type for a value inside a map. There are no maps within maps: an object or an array inside a map is a
/// single value.
pub fn infer_key() -> FieldKind {
    FieldKind::Contested
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn objects_become_maps_and_other_values_become_contested() {
        for (json, kind) in [
            (json!("idle"), FieldKind::Contested),
            (json!(null), FieldKind::Contested),
            (json!(["b", "a", "b"]), FieldKind::Contested),
            (json!([]), FieldKind::Contested),
            (json!({}), FieldKind::Map),
            (json!({"a": {"b": 1}}), FieldKind::Map),
        ] {
            assert_eq!(infer(&json), kind, "{json}");
            assert!(kind.fits(&json), "{json}");
        }
    }
}
