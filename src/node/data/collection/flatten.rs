//! Examines a document whose struct has `#[serde(flatten)]`. Its `Deserialize` buffers the flattened fields, so their
//! types are hidden from [`shape`](super::shape).
//!
//! Above all, this module looks for a flattened enum, whose variants would mix in a merge. serde has no call that
//! announces one. But if we spoil a field, the error tells whether an enum was reading it.

use std::any::type_name;

use serde::de::DeserializeOwned;
use serde::ser::{Error as _, Impossible, Serialize, SerializeMap, Serializer};
use serde_json::{Error, Map, Value as Json};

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

/// True if a flattened enum has written one of the fields. `document` is the JSON of a `T`, and `fields` lists them.
pub(super) fn has_flattened_enum<T: DeserializeOwned>(
    document: &Map<String, Json>,
    fields: &[SerializedField],
) -> bool {
    let error_with = |name: &str, value: Option<Json>| {
        let mut spoiled = document.clone();
        spoiled.remove(name);
        spoiled.extend(value.map(|value| (name.to_owned(), value)));
        serde_json::from_value::<T>(Json::Object(spoiled)).err().map(|error| error.to_string()).unwrap_or_default()
    };
    fields.iter().filter(|field| field.is_in_source_code).any(|field| {
        let without = error_with(&field.name, None);
        let is_text = document.get(&field.name).is_some_and(Json::is_string);
        let is_external = without.starts_with("no variant of enum");
        let is_untagged = without.starts_with("data did not match any variant");
        let is_adjacent = field.value_type.ends_with("::AdjacentlyTaggedEnumVariant");
        let is_internal = is_text && error_with(&field.name, Some(Json::Bool(true))).ends_with("variant identifier");
        is_external || is_untagged || is_adjacent || is_internal
    })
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
