//! Examines a document whose struct has `#[serde(flatten)]`. Its `Deserialize` buffers the flattened fields, so their
//! types are hidden from [`shape`](super::shape).
//!
//! Above all, this module looks for a flattened enum, whose variants would mix in a merge. serde has no call that
//! announces one. But if we spoil the document, the errors tell whether an enum was reading it.

use std::any::type_name;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use serde::de::DeserializeOwned;
use serde::ser::{Error as _, Impossible, Serialize, SerializeMap, Serializer};
use serde_json::{Error, Map, Value as Json};

use super::probe::{Entry, errors_of_reading};

/// A field of a document, as the document's `Serialize` passes it on.
pub(super) struct SerializedField {
    pub name: String,
    /// The [`type_name`] of its value.
    pub value_type: &'static str,
    /// False for the key of a flattened map.
    is_in_source_code: bool,
}

/// Lists the fields of a struct with `flatten`, without looking into their values.
pub(super) fn serialized_fields(document: &impl Serialize) -> Vec<SerializedField> {
    let mut recorder = FieldRecorder(Vec::new());
    // An error means that the type is no such struct after all.
    let _ = document.serialize(&mut recorder);
    recorder.0
}

/// Searches the documents of one type for a flattened enum.
///
/// A search reads the document many times, so it is not repeated for the same fields. One search for the whole type
/// would not do, because an enum in an `Option` may show only once it writes a field.
#[derive(Default)]
pub(super) struct EnumSearch {
    /// The fields of the documents that had no enum. `None` until there is such a document.
    cleared: Mutex<Option<BTreeSet<String>>>,
}

impl EnumSearch {
    /// True if a flattened enum takes part in `document`, which is the JSON of a `T` and has these `fields`.
    pub(super) fn finds_enum<T: DeserializeOwned>(
        &self,
        document: &Map<String, Json>,
        fields: &[SerializedField],
    ) -> bool {
        let named = || fields.iter().filter(|field| field.is_in_source_code);
        let mut cleared = self.cleared.lock().unwrap_or_else(PoisonError::into_inner);
        if cleared.as_ref().is_some_and(|cleared| named().all(|field| cleared.contains(&field.name))) {
            return false;
        }
        let spoiler = Spoiler::new::<T>(document);
        if spoiler.has_untagged_enum() || named().any(|field| spoiler.belongs_to_enum(field)) {
            return true;
        }
        cleared.get_or_insert_default().extend(named().map(|field| field.name.clone()));
        false
    }
}

/// The start of serde's error for an untagged enum.
const NO_UNTAGGED_VARIANT: &str = "data did not match any variant";

/// Spoils a document in ways to which an enum reacts differently from a struct or a map.
struct Spoiler<'a> {
    entries: Vec<Entry<'a>>,
    read: fn(&[Entry<'_>]) -> Vec<String>,
    /// The errors of the intact document. They come from enums inside its fields, for example, which are harmless.
    usual_errors: Vec<String>,
}

impl<'a> Spoiler<'a> {
    fn new<T: DeserializeOwned>(document: &'a Map<String, Json>) -> Self {
        let entries = Vec::from_iter(document.iter().map(|(name, value)| (Some(name.as_str()), value)));
        let usual_errors = errors_of_reading::<T>(&entries);
        Self { entries, read: errors_of_reading::<T>, usual_errors }
    }

    /// A flattened struct sees only its own keys, but each variant of an untagged enum sees them all. So a key that is
    /// no string makes every variant fail, even one that requires no field.
    fn has_untagged_enum(&self) -> bool {
        let errors = self.errors_with(None, Some((None, &Json::Null)));
        errors.iter().any(|error| error.starts_with(NO_UNTAGGED_VARIANT))
    }

    fn belongs_to_enum(&self, field: &SerializedField) -> bool {
        let is_adjacent_tag = field.value_type.ends_with("::AdjacentlyTaggedEnumVariant");
        let name = field.name.as_str();
        let Some(&(_, value)) = self.entries.iter().find(|(key, _)| *key == Some(name)) else { return false };
        is_adjacent_tag
            || self.is_required_by_enum(name)
            || (value.is_string() && self.is_internal_tag(name))
            || self.is_in_untagged_variant(name, value)
    }

    fn is_required_by_enum(&self, name: &str) -> bool {
        let errors = self.errors_with(Some(name), None);
        errors.iter().any(|error| error.starts_with("no variant of enum") || error.starts_with(NO_UNTAGGED_VARIANT))
    }

    fn is_internal_tag(&self, name: &str) -> bool {
        let errors = self.errors_with(Some(name), Some((Some(name), &Json::Bool(true))));
        errors.iter().any(|error| error.ends_with("variant identifier"))
    }

    /// A struct gives up when it gets a field twice. Only an untagged enum tries something else, and fails again.
    fn is_in_untagged_variant(&self, name: &str, value: &Json) -> bool {
        let errors = self.errors_with(None, Some((Some(name), value)));
        errors.len() > 1 && errors.iter().any(|error| error.starts_with("duplicate field"))
    }

    /// The errors that are new if one field is removed, and one entry is added at the end.
    fn errors_with(&self, removed: Option<&str>, added: Option<Entry<'_>>) -> Vec<String> {
        let mut entries: Vec<Entry<'_>> = self.entries.clone();
        entries.retain(|(key, _)| *key != removed);
        entries.extend(added);
        let mut errors = (self.read)(&entries);
        for usual in &self.usual_errors {
            if let Some(at) = errors.iter().position(|error| error == usual) {
                errors.remove(at);
            }
        }
        errors
    }
}

/// A serializer that takes only a map, and records its entries.
struct FieldRecorder(Vec<SerializedField>);

fn not_a_map<T>() -> Result<T, Error> {
    Err(Error::custom("not a map"))
}

macro_rules! refuse {
    ($($method:ident($($argument:ty),*) -> $result:ty;)*) => {$(
        fn $method(self $(, _: $argument)*) -> Result<$result, Error> {
            not_a_map()
        }
    )*};
}

impl Serializer for &mut FieldRecorder {
    type Ok = ();
    type Error = Error;
    type SerializeMap = Self;
    type SerializeSeq = Impossible<(), Error>;
    type SerializeTuple = Impossible<(), Error>;
    type SerializeTupleStruct = Impossible<(), Error>;
    type SerializeTupleVariant = Impossible<(), Error>;
    type SerializeStruct = Impossible<(), Error>;
    type SerializeStructVariant = Impossible<(), Error>;

    fn serialize_map(self, _len: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_some<V: Serialize + ?Sized>(self, value: &V) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<V: Serialize + ?Sized>(self, _name: &'static str, value: &V) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<V: Serialize + ?Sized>(
        self,
        _name: &'static str,
        _index: u32,
        _variant: &'static str,
        _value: &V,
    ) -> Result<(), Error> {
        not_a_map()
    }

    refuse! {
        serialize_bool(bool) -> (); serialize_char(char) -> (); serialize_f32(f32) -> (); serialize_f64(f64) -> ();
        serialize_i8(i8) -> (); serialize_i16(i16) -> (); serialize_i32(i32) -> (); serialize_i64(i64) -> ();
        serialize_u8(u8) -> (); serialize_u16(u16) -> (); serialize_u32(u32) -> (); serialize_u64(u64) -> ();
        serialize_str(&str) -> (); serialize_bytes(&[u8]) -> (); serialize_none() -> (); serialize_unit() -> ();
        serialize_unit_struct(&'static str) -> ();
        serialize_unit_variant(&'static str, u32, &'static str) -> ();
        serialize_seq(Option<usize>) -> Impossible<(), Error>;
        serialize_tuple(usize) -> Impossible<(), Error>;
        serialize_tuple_struct(&'static str, usize) -> Impossible<(), Error>;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> Impossible<(), Error>;
        serialize_struct(&'static str, usize) -> Impossible<(), Error>;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> Impossible<(), Error>;
    }
}

impl SerializeMap for &mut FieldRecorder {
    type Ok = ();
    type Error = Error;

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Result<(), Error> {
        let name = match serde_json::to_value(key)? {
            Json::String(name) => name,
            other => other.to_string(),
        };
        // The names of fields and variants are string literals, whereas a map passes a reference to its key.
        let is_in_source_code = type_name::<K>() == type_name::<str>();
        self.0.push(SerializedField { name, value_type: "", is_in_source_code });
        Ok(())
    }

    fn serialize_value<V: Serialize + ?Sized>(&mut self, _value: &V) -> Result<(), Error> {
        if let Some(field) = self.0.last_mut() {
            field.value_type = type_name::<V>();
        }
        Ok(())
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};
    use serde_json::json;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Titled<T> {
        title: String,
        #[serde(flatten)]
        rest: T,
    }

    #[derive(Serialize, Deserialize)]
    struct Both<A, B> {
        #[serde(flatten)]
        first: A,
        #[serde(flatten)]
        second: B,
    }

    #[derive(Serialize, Deserialize)]
    enum External {
        Done { code: u32 },
        Waiting,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        Done { code: u32 },
        Waiting,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type", content = "content")]
    enum Adjacent {
        Done { code: u32 },
        Waiting,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Done { code: u32 },
        Failed { why: String },
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged, deny_unknown_fields, expecting = "a code or a reason")]
    enum AllOptional {
        Done { code: Option<u32> },
        Failed { why: Option<String> },
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum WithFallback {
        Done { code: u32 },
        Unknown {},
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum EitherMap {
        Numbers(BTreeMap<String, u32>),
        Texts(BTreeMap<String, String>),
    }

    #[derive(Serialize, Deserialize)]
    struct Position {
        x: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        y: Option<u32>,
    }

    /// Searches the document that has these fields beside its title.
    fn finds<T: Serialize + DeserializeOwned>(search: &EnumSearch, fields: &Json) -> bool {
        let mut document = fields.clone();
        document["title"] = "a".into();
        let value: Titled<T> = serde_json::from_value(document).unwrap();
        let written = serde_json::to_value(&value).unwrap();
        search.finds_enum::<Titled<T>>(written.as_object().unwrap(), &serialized_fields(&value))
    }

    fn is_found<T: Serialize + DeserializeOwned>(fields: &Json) -> bool {
        finds::<T>(&EnumSearch::default(), fields)
    }

    #[test]
    fn a_flattened_enum_is_found_also_in_an_option_or_without_a_required_field() {
        fn check<T: Serialize + DeserializeOwned>(fields: Json) {
            assert!(is_found::<T>(&fields), "{}", type_name::<T>());
            assert!(is_found::<Option<T>>(&fields), "{} in an option", type_name::<T>());
        }
        check::<External>(json!({ "Done": { "code": 1 } }));
        check::<External>(json!({ "Waiting": null }));
        check::<Internal>(json!({ "type": "Waiting" }));
        check::<Adjacent>(json!({ "type": "Waiting" }));
        check::<Untagged>(json!({ "why": "disk" }));
        check::<AllOptional>(json!({ "code": 1 }));
        check::<AllOptional>(json!({ "why": "disk" }));
        check::<WithFallback>(json!({ "code": 1 }));
        check::<WithFallback>(json!({}));
        check::<EitherMap>(json!({ "a": 1 }));
        check::<EitherMap>(json!({}));
        check::<Both<Position, Option<Internal>>>(json!({ "x": 1, "type": "Done", "code": 1 }));
        check::<Both<Position, Option<Untagged>>>(json!({ "x": 1, "code": 1 }));
        check::<Both<Position, AllOptional>>(json!({ "x": 1, "code": 1 }));
    }

    #[test]
    fn an_optional_enum_is_found_after_a_document_without_it() {
        let search = EnumSearch::default();
        assert!(!finds::<Option<External>>(&search, &json!({})));
        assert!(finds::<Option<External>>(&search, &json!({ "Done": { "code": 1 } })));
        assert!(finds::<Option<External>>(&search, &json!({ "Done": { "code": 2 } })));
    }

    #[test]
    fn flattened_structs_and_maps_are_no_enums_even_with_enums_in_their_fields() {
        #[derive(Serialize, Deserialize)]
        struct Enums {
            external: External,
            internal: Internal,
            untagged: Untagged,
            nested: Titled<Option<External>>,
        }
        fn check<T: Serialize + DeserializeOwned>(fields: &Json) {
            assert!(!is_found::<T>(fields), "{}", type_name::<T>());
            assert!(!is_found::<Option<T>>(fields), "{} in an option", type_name::<T>());
        }
        let enums = json!({
            "external": "Waiting", "internal": { "type": "Waiting" }, "untagged": { "why": "disk" },
            "nested": { "title": "b" }, "x": 1,
        });
        check::<Position>(&json!({ "x": 1 }));
        check::<Position>(&json!({ "x": 1, "y": 2 }));
        check::<Enums>(&enums);
        check::<Json>(&enums);
        check::<BTreeMap<String, Untagged>>(&json!({ "a": { "why": "disk" } }));
        check::<Both<Option<Position>, Option<Enums>>>(&enums);
        check::<Both<Option<Enums>, Map<String, Json>>>(&enums);
        check::<Both<Option<Position>, BTreeMap<String, Untagged>>>(&json!({ "x": 1, "y": 2, "z": { "why": "disk" } }));
        assert!(!is_found::<Option<Position>>(&json!({})));
    }
}
