//! The changes that a write makes to the fields of a document.

use std::ops::Range;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::json::to_json;

/// A change of one field, such as `Edit::incr("restarts", 1)`. A node and a client take the same edits.
///
/// A value can be of any type that implements `Serialize`. If JSON cannot hold it, as with NaN or an infinite number,
/// the write that gets the edit fails. Pass such numbers as they are, because `json!` turns them into `null`.
#[derive(Clone, Debug, PartialEq)]
pub enum Edit {
    /// Sets a field.
    Set {
        /// The name of the field.
        field: String,
        /// Its new value.
        value: Json,
    },
    /// Removes a field.
    Unset {
        /// The name of the field.
        field: String,
    },
    /// Adds `by` to a counter.
    Incr {
        /// The name of the field.
        field: String,
        /// The amount. A negative one counts down.
        by: i64,
    },
    /// Adds an element to a set.
    Add {
        /// The name of the field.
        field: String,
        /// The element.
        value: Json,
    },
    /// Removes an element from a set.
    Remove {
        /// The name of the field.
        field: String,
        /// The element.
        value: Json,
    },
    /// Sets one key of a map.
    SetKey {
        /// The name of the field.
        field: String,
        /// The key within the map.
        key: String,
        /// Its new value.
        value: Json,
    },
    /// Removes one key of a map.
    UnsetKey {
        /// The name of the field.
        field: String,
        /// The key within the map.
        key: String,
    },
    /// Adds `by` to a counter in a map.
    IncrKey {
        /// The name of the field.
        field: String,
        /// The key within the map.
        key: String,
        /// The amount. A negative one counts down.
        by: i64,
    },
    /// Reopens a conflict by writing these values as siblings of a contested field. The first value is the newest.
    #[doc(hidden)]
    Siblings {
        /// The name of the field.
        field: String,
        /// The key, if the field is a map.
        key: Option<String>,
        /// The competing values.
        values: Vec<Json>,
    },
    /// Deletes `delete` characters of a text at `at`, then inserts a text there.
    Splice {
        /// The name of the field.
        field: String,
        /// The position in characters (Unicode code points), counted from 0.
        at: usize,
        /// The number of characters to remove.
        delete: usize,
        /// The text to put in their place.
        insert: String,
    },
    /// Like [`Edit::Splice`], with positions in another unit. A position inside a character is refused.
    SpliceIn {
        /// The name of the field.
        field: String,
        /// What `at` and `delete` count.
        unit: TextUnit,
        /// The position, counted from 0.
        at: usize,
        /// The length of the part to remove.
        delete: usize,
        /// The text to put in its place.
        insert: String,
    },
    /// Stands for an edit whose value JSON cannot hold. Every write refuses it.
    #[doc(hidden)]
    NotJson {
        /// The name of the field.
        field: String,
        /// What is wrong with the value.
        cause: String,
    },
}

/// What the positions in a text count. An emoji such as 😀 is one code point, two units of UTF-16, and four of UTF-8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum TextUnit {
    /// Unicode code points, as in the strings of Python.
    #[default]
    #[serde(rename = "code-points")]
    CodePoints,
    /// Units of 16 bits, as in the strings of JavaScript and Java.
    #[serde(rename = "utf-16")]
    Utf16,
    /// Bytes, as in the strings of Rust and Go.
    #[serde(rename = "utf-8")]
    Utf8,
}

impl Edit {
    /// Sets a field.
    pub fn set(field: impl Into<String>, value: impl Serialize) -> Self {
        Self::with_value(field.into(), &value, |field, value| Self::Set { field, value })
    }

    /// Removes a field.
    pub fn unset(field: impl Into<String>) -> Self {
        Self::Unset { field: field.into() }
    }

    /// Adds `by` to a counter. A negative amount counts down.
    pub fn incr(field: impl Into<String>, by: i64) -> Self {
        Self::Incr { field: field.into(), by }
    }

    /// Adds an element to a set.
    pub fn add(field: impl Into<String>, value: impl Serialize) -> Self {
        Self::with_value(field.into(), &value, |field, value| Self::Add { field, value })
    }

    /// Removes an element from a set.
    pub fn remove(field: impl Into<String>, value: impl Serialize) -> Self {
        Self::with_value(field.into(), &value, |field, value| Self::Remove { field, value })
    }

    /// Sets one key of a map.
    pub fn set_key(field: impl Into<String>, key: impl Into<String>, value: impl Serialize) -> Self {
        Self::with_value(field.into(), &value, |field, value| Self::SetKey { field, key: key.into(), value })
    }

    /// Removes one key of a map.
    pub fn unset_key(field: impl Into<String>, key: impl Into<String>) -> Self {
        Self::UnsetKey { field: field.into(), key: key.into() }
    }

    /// Adds `by` to a counter in a map.
    pub fn incr_key(field: impl Into<String>, key: impl Into<String>, by: i64) -> Self {
        Self::IncrKey { field: field.into(), key: key.into(), by }
    }

    /// Deletes `delete` characters of a text at `at`, then inserts a text there. It counts as `str::chars` does. For the
    /// positions that `str::find` and `str::len` return, use [`Edit::replace_range`].
    pub fn splice(field: impl Into<String>, at: usize, delete: usize, insert: impl Into<String>) -> Self {
        Self::Splice { field: field.into(), at, delete, insert: insert.into() }
    }

    /// Replaces a range of bytes in a text, like [`String::replace_range`]. The write fails if an end of the range is
    /// outside the text or inside a character.
    ///
    /// # Panics
    ///
    /// If the range ends before it starts.
    pub fn replace_range(field: impl Into<String>, bytes: Range<usize>, insert: impl Into<String>) -> Self {
        let delete = bytes.end.checked_sub(bytes.start).expect("the range must not end before it starts");
        Self::SpliceIn { field: field.into(), unit: TextUnit::Utf8, at: bytes.start, delete, insert: insert.into() }
    }

    /// The same edit for another field.
    pub fn with_field(mut self, name: &str) -> Self {
        match &mut self {
            Edit::Set { field, .. }
            | Edit::Unset { field }
            | Edit::Incr { field, .. }
            | Edit::Add { field, .. }
            | Edit::Remove { field, .. }
            | Edit::SetKey { field, .. }
            | Edit::UnsetKey { field, .. }
            | Edit::IncrKey { field, .. }
            | Edit::Siblings { field, .. }
            | Edit::Splice { field, .. }
            | Edit::SpliceIn { field, .. }
            | Edit::NotJson { field, .. } => name.clone_into(field),
        }
        self
    }

    /// The name of the field that the edit changes.
    pub fn field(&self) -> &str {
        match self {
            Edit::Set { field, .. }
            | Edit::Unset { field }
            | Edit::Incr { field, .. }
            | Edit::Add { field, .. }
            | Edit::Remove { field, .. }
            | Edit::SetKey { field, .. }
            | Edit::UnsetKey { field, .. }
            | Edit::IncrKey { field, .. }
            | Edit::Siblings { field, .. }
            | Edit::Splice { field, .. }
            | Edit::SpliceIn { field, .. }
            | Edit::NotJson { field, .. } => field,
        }
    }

    fn with_value(field: String, value: &impl Serialize, edit: impl FnOnce(String, Json) -> Self) -> Self {
        match to_json(value) {
            Ok(value) => edit(field, value),
            Err(error) => Self::NotJson { field, cause: error.to_string() },
        }
    }
}
