//! The *path* of a register, as text: a field, or one key of a map. Siblings, conflicts, policies and the ledger use
//! it.
//!
//! | register | path |
//! |---|---|
//! | the field `cpu` | `cpu` |
//! | the key `limit` of the map `cpu` | `cpu.limit` |
//! | the key `a.b` of the map `cpu` | `cpu.a.b` |
//! | the field `cpu.limit` | `"cpu.limit"` |
//! | the key `b` of the map `cpu.a` | `"cpu.a".b` |
//!
//! A field is written as a JSON string if it contains a dot, or starts with a quote. All text after the field and its
//! dot is the key. So no two registers have the same path, and a path can be read without its document.

use std::borrow::Cow;

use serde_json::{Map, Value as Json};

/// The path of a field, or of one of its keys.
pub fn join<'a>(field: &'a str, key: Option<&str>) -> Cow<'a, str> {
    let needs_quotes = field.contains('.') || field.starts_with('"');
    let field = if needs_quotes { Cow::Owned(Json::from(field).to_string()) } else { Cow::Borrowed(field) };
    match key {
        Some(key) => Cow::Owned(format!("{field}.{key}")),
        None => field,
    }
}

/// The field and the key of a path.
pub fn split(path: &str) -> (Cow<'_, str>, Option<&str>) {
    let plain = || path.split_once('.').map_or((path.into(), None), |(field, key)| (field.into(), Some(key)));
    split_quoted(path).unwrap_or_else(plain)
}

fn split_quoted(path: &str) -> Option<(Cow<'_, str>, Option<&str>)> {
    path.strip_prefix('"')?;
    let mut strings = serde_json::Deserializer::from_str(path).into_iter::<String>();
    let field = strings.next()?.ok()?.into();
    match path.get(strings.byte_offset()..)? {
        "" => Some((field, None)),
        rest => Some((field, Some(rest.strip_prefix('.')?))),
    }
}

/// The field of a path.
pub fn field(path: &str) -> Cow<'_, str> {
    split(path).0
}

/// The path of the field, without the key that may follow it.
pub fn without_key(path: &str) -> &str {
    &path[..path.len() - split(path).1.map_or(0, |key| key.len() + 1)]
}

/// The value at a path.
pub fn get<'f>(fields: &'f Map<String, Json>, path: &str) -> Option<&'f Json> {
    let (field, key) = split(path);
    fields.get(&*field).and_then(|value| key.map_or(Some(value), |key| value.get(key)))
}

/// Replaces the value at a path. Does nothing if there is no such field, or no map for the key.
pub fn set(fields: &mut Map<String, Json>, path: &str, value: Json) {
    let (field, key) = split(path);
    match (fields.get_mut(&*field), key) {
        (Some(Json::Object(map)), Some(key)) => drop(map.insert(key.to_owned(), value)),
        (Some(whole), None) => *whole = value,
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_register_is_found_again_from_its_path() {
        let names = ["a", "a.b", "b.c", ".", "a.", "\"", "\"a\"", "\"a.b\"", "\"a\".b", "a\"", "\\.", "ü.\n"];
        for field in names {
            for key in names.into_iter().chain([""]).map(Some).chain([None]) {
                assert_eq!(split(&join(field, key)), (field.into(), key));
                assert_eq!(without_key(&join(field, key)), join(field, None));
            }
        }
    }

    #[test]
    fn only_a_field_with_a_dot_gets_quotes() {
        assert_eq!(join("cpu", None), "cpu");
        assert_eq!(join("labels", Some("k8s.io/name")), "labels.k8s.io/name");
        assert_eq!(join("cpu.a", Some("b")), r#""cpu.a".b"#);
    }
}
