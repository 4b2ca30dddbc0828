//! Finds out which objects in the JSON of a Rust value are maps, whose keys may merge. All others are indivisible.
//!
//! The JSON does not tell, and neither does `Serialize`: an untagged enum around a map makes the same calls as the map.
//! So this module deserializes the JSON once more, and records what each part of the type asks for. It knows maps by
//! the names of their types. An object that it does not recognize, or does not get to see, is indivisible, which is
//! always safe.

use std::any::type_name;
use std::collections::BTreeMap;
use std::fmt;

use folkmoot_contract::base::edit::Edit;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Expected, MapAccess, Visitor};
use serde_json::{Error, Map, Value as Json, json};

use crate::backend::Indivisible;

/// The sort of Rust type behind a JSON value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SerdeKind {
    /// A map of the standard library, `hashbrown`, `indexmap` or `serde_json`.
    Map,
    /// A `serde_json::Value`. All objects in it are maps.
    Json,
    /// A `Vec` or a `VecDeque`.
    List,
    /// A `HashSet`, whose order means nothing.
    HashSet,
    /// An enum in any representation. A field that a struct buffers for `flatten` looks the same.
    Enum,
    /// A struct with `#[serde(flatten)]`.
    Flattening,
    /// Any other struct, or a type that is not known.
    #[default]
    Other,
}

impl SerdeKind {
    /// Recognizes a container by its [`type_name`].
    pub(super) fn of_type(name: &str) -> Self {
        let path = name.trim_start_matches('&').split('<').next().unwrap_or_default();
        let package = path.split("::").next().unwrap_or_default();
        match (package, path.rsplit("::").next().unwrap_or_default()) {
            ("alloc", "BTreeMap") | ("std" | "hashbrown", "HashMap") => Self::Map,
            ("indexmap", "IndexMap") | ("serde_json", "Map") => Self::Map,
            ("serde_json", "Value") => Self::Json,
            ("alloc", "Vec" | "VecDeque") => Self::List,
            ("std" | "hashbrown", "HashSet") => Self::HashSet,
            _ => Self::Other,
        }
    }
}

/// The sort of Rust type behind a JSON value, and behind each of its members that is an object or an array.
#[derive(Debug, Default)]
pub(super) struct SerdeShape {
    pub kind: SerdeKind,
    members: BTreeMap<String, SerdeShape>,
}

static UNKNOWN: SerdeShape = SerdeShape { kind: SerdeKind::Other, members: BTreeMap::new() };

impl SerdeShape {
    /// The shape of `value`, which is the JSON of a `T`.
    pub(super) fn of<T: DeserializeOwned>(value: &Json) -> Self {
        let mut shape = Self::default();
        // A type need not be able to read what it writes. The rest of its shape is then unknown.
        let _ = T::deserialize(ShapeTracer { value, target: type_name::<T>(), shape: &mut shape });
        shape
    }

    pub(super) fn member(&self, key: &str) -> &Self {
        if self.kind == SerdeKind::Json { self } else { self.members.get(key).unwrap_or(&UNKNOWN) }
    }

    /// Gives a field that was buffered for `flatten` the kind of its real type.
    pub(super) fn reveal_buffered(&mut self, field: &str, kind: SerdeKind) {
        if let Some(member) = self.members.get_mut(field).filter(|member| member.kind == SerdeKind::Enum) {
            member.kind = kind;
        }
    }

    /// True if the members of this object may merge one by one.
    pub(super) fn is_map(&self) -> bool {
        matches!(self.kind, SerdeKind::Map | SerdeKind::Json)
    }

    /// The indivisible objects in the fields of a document of this shape.
    pub(super) fn indivisible(&self, fields: &Map<String, Json>) -> Indivisible {
        let mut found = Vec::new();
        for (name, value) in fields {
            self.member(name).find_indivisible(value, &mut vec![name.clone()], &mut found);
        }
        found
    }

    /// Adds the paths of the outermost indivisible objects in `value`, which has this shape and is at `path`.
    pub(super) fn find_indivisible(&self, value: &Json, path: &mut Vec<String>, found: &mut Vec<Vec<String>>) {
        let Json::Object(members) = value else { return };
        if !self.is_map() {
            found.push(path.clone());
            return;
        }
        for (key, member) in members.iter().filter(|(_, member)| member.is_object()) {
            path.push(key.clone());
            self.member(key).find_indivisible(member, path, found);
            path.pop();
        }
    }
}

/// The indivisible objects among the values that `edits` set in a document of the type `T`.
///
/// An edit has lost the type of its value. So we read a document that has only this value. That usually fails for lack
/// of other fields, but only after the shape of the value is recorded.
pub(super) fn indivisible_in_edits<T: DeserializeOwned>(edits: &[Edit]) -> Indivisible {
    let mut found = Vec::new();
    for edit in edits {
        let (mut path, value) = match edit {
            Edit::Set { field, value } if value.is_object() => (vec![field.clone()], value),
            Edit::SetKey { field, key, value } if value.is_object() => (vec![field.clone(), key.clone()], value),
            _ => continue,
        };
        let document = path.iter().rfold(value.clone(), |inner, name| json!({ name: inner }));
        let shape = SerdeShape::of::<T>(&document);
        let shape = path.iter().fold(&shape, |outer, name| outer.member(name));
        shape.find_indivisible(value, &mut path, &mut found);
    }
    found
}

/// Deserializes `value` as `serde_json` does, and records its shape.
struct ShapeTracer<'de, 's> {
    value: &'de Json,
    /// The name of the type that the value is read into.
    target: &'static str,
    shape: &'s mut SerdeShape,
}

impl<'de> ShapeTracer<'de, '_> {
    fn trace_members<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Json::Object(members) = self.value else { return self.value.deserialize_any(visitor) };
        let tracer = MemberTracer { inner: visitor, members: members.iter(), current: None, shape: self.shape };
        self.value.deserialize_any(tracer)
    }
}

macro_rules! forward_to_value {
    ($($method:ident($($argument:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, Error> {
            self.value.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for ShapeTracer<'de, '_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let json = type_name::<Json>();
        if type_name::<V>().contains("ContentVisitor") {
            // Untagged and internally tagged enums read the whole value first, and choose their variant then.
            self.shape.kind = SerdeKind::Enum;
        } else if type_name::<V::Value>() == json && self.target.contains(json) {
            // The target matters, because an enum with a handwritten `Deserialize` often reads a `Value` first.
            self.shape.kind = SerdeKind::Json;
        }
        self.value.deserialize_any(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_map = SerdeKind::of_type(type_name::<V::Value>()) == SerdeKind::Map;
        self.shape.kind = if is_map { SerdeKind::Map } else { SerdeKind::Flattening };
        self.trace_members(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if format!("{}", &visitor as &dyn Expected).starts_with("adjacently tagged enum") {
            self.shape.kind = SerdeKind::Enum;
        }
        self.trace_members(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.shape.kind = SerdeKind::Enum;
        self.value.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.shape.kind = SerdeKind::of_type(type_name::<V::Value>());
        self.value.deserialize_seq(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_value! {
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_unit() deserialize_identifier() deserialize_ignored_any()
        deserialize_unit_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
    }
}

/// Wraps the visitor of an object, and then its access to the members. The keys come from `serde_json`, which also
/// knows keys that are no strings. Each value goes through a [`ShapeTracer`].
struct MemberTracer<'de, 's, I> {
    inner: I,
    members: serde_json::map::Iter<'de>,
    /// The member whose key was read last.
    current: Option<(&'de String, &'de Json)>,
    shape: &'s mut SerdeShape,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for MemberTracer<'de, '_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_map<A: MapAccess<'de>>(self, keys: A) -> Result<V::Value, A::Error> {
        let Self { inner: visitor, members, current, shape } = self;
        visitor.visit_map(MemberTracer { inner: keys, members, current, shape })
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for MemberTracer<'de, '_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.current = self.members.next();
        self.inner.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let Some((key, value)) = self.current.take() else { return Err(A::Error::custom("a value has no key")) };
        let mut shape = SerdeShape::default();
        let read = seed.deserialize(ShapeTracer { value, target: type_name::<S::Value>(), shape: &mut shape });
        if value.is_object() || value.is_array() {
            self.shape.members.insert(key.clone(), shape);
        }
        read.map_err(A::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Position {
        x: u32,
        y: u32,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum EitherMap {
        Numbers(BTreeMap<String, u32>),
        Texts(BTreeMap<String, String>),
    }

    #[derive(Serialize, Deserialize)]
    struct Flattened<T> {
        title: String,
        #[serde(flatten)]
        rest: T,
    }

    #[test]
    fn only_real_maps_are_divisible() {
        #[derive(Serialize, Deserialize)]
        struct Newtype(BTreeMap<String, Position>);
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        struct Transparent {
            map: HashMap<u32, BTreeMap<String, Position>>,
        }
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum TaggedMap {
            Sizes(BTreeMap<String, u32>),
        }
        #[derive(Serialize, Deserialize)]
        struct Maps {
            newtype: Option<Newtype>,
            transparent: Box<Transparent>,
            any: Json,
            tagged: TaggedMap,
            untagged: EitherMap,
            flattened: Flattened<BTreeMap<String, u32>>,
        }
        let position = json!({ "x": 1, "y": 2 });
        let maps = json!({
            "newtype": { "a": position }, "transparent": { "7": { "b": position } }, "any": { "c": position },
            "tagged": { "type": "Sizes", "d": 1 }, "untagged": { "e": 1 }, "flattened": { "title": "", "f": 1 },
        });
        let found = SerdeShape::of::<Maps>(&maps).indivisible(maps.as_object().unwrap());
        let mut found = Vec::from_iter(found.iter().map(|path| path.join(".")));
        found.sort();
        assert_eq!(found, ["flattened", "newtype.a", "tagged", "transparent.7.b", "untagged"]);
    }
}
