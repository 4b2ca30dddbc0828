//! Reads a document as a Rust type, only to see which errors that causes.
//!
//! The result of `Deserialize` does not tell enough, because a flattened `Option` turns any error into `None`, and an
//! untagged enum goes on to its next variant. So the errors here are of a type that records each one as it is made.

use std::cell::RefCell;
use std::fmt::{self, Display};
use std::slice;

use serde::de::value::UnitDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, Error, IntoDeserializer, MapAccess, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::Value as Json;

/// A key and its value. The key `None` is read as `()`, which is no valid name of a field.
pub(super) type Entry<'a> = (Option<&'a str>, &'a Json);

/// The messages of all errors that arise while a `T` is read from `entries`, including those that `T` recovers from.
pub(super) fn errors_of_reading<T: DeserializeOwned>(entries: &[Entry<'_>]) -> Vec<String> {
    let _ = T::deserialize(EntryReader { entries: entries.iter(), value: None });
    MESSAGES.take()
}

thread_local! {
    /// serde makes an error without a reference to its deserializer, so the messages can be kept nowhere else.
    static MESSAGES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
struct RecordedError;

impl Display for RecordedError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the document does not fit the type")
    }
}

impl std::error::Error for RecordedError {}

impl Error for RecordedError {
    fn custom<M: Display>(message: M) -> Self {
        let message = message.to_string();
        MESSAGES.with_borrow_mut(|messages| messages.push(message));
        Self
    }
}

/// Presents the entries as a map. Unlike a JSON object, it can have a key twice.
struct EntryReader<'de> {
    entries: slice::Iter<'de, Entry<'de>>,
    /// The value of the key that was read last.
    value: Option<&'de Json>,
}

impl<'de> Deserializer<'de> for EntryReader<'de> {
    type Error = RecordedError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RecordedError> {
        visitor.visit_map(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RecordedError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, RecordedError> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de> MapAccess<'de> for EntryReader<'de> {
    type Error = RecordedError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, RecordedError> {
        let Some(&(key, value)) = self.entries.next() else { return Ok(None) };
        self.value = Some(value);
        match key {
            Some(key) => seed.deserialize(key.into_deserializer()).map(Some),
            None => seed.deserialize(UnitDeserializer::new()).map(Some),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, RecordedError> {
        let Some(value) = self.value.take() else { return Err(RecordedError::custom("a value has no key")) };
        seed.deserialize(value).map_err(RecordedError::custom)
    }
}
