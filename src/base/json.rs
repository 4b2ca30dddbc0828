//! Converts Rust values to JSON without a silent loss. JSON has neither NaN nor infinities, and `serde_json` writes
//! `null` in their place.

use std::fmt;

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::{Error, Value as Json};

/// Like [`serde_json::to_value`], but fails if a number is infinite or NaN.
pub fn to_json(value: &(impl Serialize + ?Sized)) -> Result<Json, Error> {
    check_finite(value)?;
    serde_json::to_value(value)
}

/// Fails if a number in `value` is infinite or NaN.
pub fn check_finite(value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
    let Some(path) = first_not_finite(value) else { return Ok(()) };
    let number = if path.is_empty() { "the number".to_owned() } else { format!("`{path}`") };
    Err(Error::custom(format!(
        "{number} is infinite or NaN, and JSON has no such value: leave it out, or store it as text"
    )))
}

/// The path of the first number that is infinite or NaN, such as `hosts.ash.1`. It is empty for `value` itself.
pub fn first_not_finite(value: &(impl Serialize + ?Sized)) -> Option<String> {
    match value.serialize(NumberSearch::default()) {
        Err(SearchEnd::Found(path)) => Some(path),
        Ok(()) | Err(SearchEnd::Unserializable) => None,
    }
}

/// A serializer that writes nothing, and stops at the first number that is not finite.
#[derive(Default)]
struct NumberSearch {
    /// The variant of an enum that has these fields.
    variant: &'static str,
    /// The position of the next element of a list.
    index: usize,
    /// The key of the next value of a map.
    key: Json,
}

#[derive(Debug, thiserror::Error)]
enum SearchEnd {
    #[error("`{0}` is not finite")]
    Found(String),
    /// The conversion to JSON will report the cause.
    #[error("the value cannot be serialized")]
    Unserializable,
}

type Searched = Result<(), SearchEnd>;

impl ser::Error for SearchEnd {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Unserializable
    }
}

impl NumberSearch {
    fn search_member(&self, name: &dyn fmt::Display, value: &(impl Serialize + ?Sized)) -> Searched {
        match value.serialize(Self::default()) {
            Err(SearchEnd::Found(rest)) => {
                let name = name.to_string();
                let steps = [self.variant, &name, &rest].into_iter().filter(|step| !step.is_empty());
                Err(SearchEnd::Found(Vec::from_iter(steps).join(".")))
            }
            searched => searched,
        }
    }
}

macro_rules! skip_values {
    ($($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Searched { Ok(()) })*
    };
}

impl Serializer for NumberSearch {
    type Ok = ();
    type Error = SearchEnd;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    skip_values! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    fn serialize_f32(self, number: f32) -> Searched {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Searched {
        if number.is_finite() { Ok(()) } else { Err(SearchEnd::Found(String::new())) }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Searched {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Searched {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Searched {
        self.search_member(&variant, value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, SearchEnd> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, SearchEnd> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, SearchEnd> {
        Ok(self)
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &'static str, _: usize) -> Result<Self, SearchEnd> {
        Ok(Self { variant, ..self })
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, SearchEnd> {
        Ok(self)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, SearchEnd> {
        Ok(self)
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &'static str, _: usize) -> Result<Self, SearchEnd> {
        Ok(Self { variant, ..self })
    }
}

macro_rules! search_elements {
    ($($list:ident::$method:ident)*) => {$(
        impl ser::$list for NumberSearch {
            type Ok = ();
            type Error = SearchEnd;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Searched {
                self.search_member(&self.index, value)?;
                self.index += 1;
                Ok(())
            }

            fn end(self) -> Searched {
                Ok(())
            }
        }
    )*};
}

search_elements! {
    SerializeSeq::serialize_element SerializeTuple::serialize_element
    SerializeTupleStruct::serialize_field SerializeTupleVariant::serialize_field
}

macro_rules! search_fields {
    ($($record:ident)*) => {$(
        impl ser::$record for NumberSearch {
            type Ok = ();
            type Error = SearchEnd;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Searched {
                self.search_member(&name, value)
            }

            fn end(self) -> Searched {
                Ok(())
            }
        }
    )*};
}

search_fields! { SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for NumberSearch {
    type Ok = ();
    type Error = SearchEnd;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Searched {
        self.key = serde_json::to_value(key).map_err(SearchEnd::custom)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Searched {
        match &self.key {
            Json::String(name) => self.search_member(name, value),
            key => self.search_member(key, value),
        }
    }

    fn end(self) -> Searched {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    enum Load {
        One(f32),
        Two(u128, f64),
        Named { by_core: BTreeMap<u8, Vec<Option<f64>>> },
    }

    #[test]
    fn a_number_that_is_not_finite_is_found_at_any_depth_and_no_other() {
        let paths = |number: f64| {
            let named = Load::Named { by_core: [(3, vec![None, Some(number)])].into() };
            [Load::One(number as f32), Load::Two(u128::MAX, number), named].map(|load| first_not_finite(&load))
        };
        for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            assert_eq!(paths(number).map(Option::unwrap), ["One", "Two.1", "Named.by_core.3.1"]);
            assert_eq!(first_not_finite(&number).unwrap(), "");
        }
        assert_eq!(paths(0.5), [None, None, None]);
    }
}
