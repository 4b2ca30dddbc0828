//! List types: pages for answers, and lists with a maximum length for requests.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

/// A page of a list.
#[derive(Debug, Clone, Serialize, serde::Deserialize, JsonSchema)]
#[schemars(rename = "{T}Page")]
pub struct Page<T> {
    /// The entries of this page.
    pub items: Vec<T>,
    /// Send this with the next request to get the next page. Null on the last page.
    pub next: Option<String>,
}

impl<T, U: From<T>> From<(Vec<T>, Option<String>)> for Page<U> {
    fn from((items, next): (Vec<T>, Option<String>)) -> Self {
        Self { items: items.into_iter().map(U::from).collect(), next }
    }
}

/// A list of at most `MAX` items. An error names the index of the invalid item.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Indexed<T, const MAX: usize>(pub Vec<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Indexed<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Items<T, const MAX: usize>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Items<T, MAX> {
            type Value = Indexed<T, MAX>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "a list of at most {MAX}")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
                let mut items = Vec::new();
                loop {
                    let item = seq.next_element::<T>();
                    match item.map_err(|error| A::Error::custom(format!("item {}: {error}", items.len())))? {
                        None => return Ok(Indexed(items)),
                        Some(_) if items.len() == MAX => {
                            return Err(A::Error::custom(format!("the list holds more than {MAX}: split it")));
                        }
                        Some(item) => items.push(item),
                    }
                }
            }
        }

        deserializer.deserialize_seq(Items(PhantomData))
    }
}

/// The name of the schema is the plural of the item's name. For example, `Ops` is a list of `Op`.
impl<T: JsonSchema, const MAX: usize> JsonSchema for Indexed<T, MAX> {
    fn inline_schema() -> bool {
        T::inline_schema()
    }

    fn schema_name() -> Cow<'static, str> {
        format!("{}s", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "array", "maxItems": MAX, "items": generator.subschema_for::<T>() })
    }
}
