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

/// Returns true if a field of this kind accepts `json`.
pub fn fits(kind: FieldKind, json: &Json) -> bool {
    use FieldKind::*;
    match kind {
        Existence => false,
        PnCounter => json.is_i64(),
        GCounter => json.is_u64(),
        GSet | OrSet => json.is_array(),
        Flag => json.is_boolean(),
        Max | Min => is_scalar(json) && !json.is_null(),
        Map => json.is_object(),
        Text => json.is_string(),
        Lww | Fww | Mv | Json | Quorum => true,
        Contested => infer(json) == Contested,
    }
}

/// Describes the values that a kind accepts.
pub fn expected(kind: FieldKind) -> &'static str {
    use FieldKind::*;
    match kind {
        PnCounter => "an integer (signed, 64 bits)",
        GCounter => "an integer from 0 upwards (64 bits)",
        GSet | OrSet => "an array",
        Flag => "true or false",
        Max | Min => "a number, a string or a boolean",
        Map => "an object",
        Text => "a string",
        Existence | Lww | Fww | Mv | Json | Contested | Quorum => "any JSON",
    }
}

/// True unless the value is an array or an object.
pub fn is_scalar(json: &Json) -> bool {
    !json.is_array() && !json.is_object()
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
            assert!(fits(kind, &json), "{json}");
        }
    }
}
