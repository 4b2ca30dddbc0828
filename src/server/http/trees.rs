//! Looks at the JSON of a request before it is parsed into a [tree](folkmoot_node::runtime::trees), which can take a
//! hundred times its size: reserves that memory, and refuses lists that the node would not store.

use std::fmt;
use std::time::Duration;

use folkmoot_core::crdt::value::VALUE_BYTES_MAX;
use folkmoot_core::document::Address;
use folkmoot_node::data::request_size::{check_list, reserve_tree};
use folkmoot_node::runtime::trees::{BodyShare, is_always_small, tree_bytes_of_text};
use folkmoot_node::{Node, WriteError};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::problem::{APPLIED, Kind, Problem};

/// A plain put has the tree of its body, and the planner has a copy.
pub(crate) const COPIES_OF_PUT: usize = 2;
/// Other requests may also decode the stored document, and keep their values for another attempt.
pub(crate) const COPIES_MAX: usize = 4;
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Waits until the node has memory for the tree of a text. Keep the result for as long as the tree.
pub(crate) async fn reserve(node: &Node, text: &[u8], copies: usize) -> Result<Option<BodyShare>, Problem> {
    if is_always_small(text.len()) {
        return Ok(None);
    }
    // Without the box, the future of every request would have room for this one.
    Box::pin(reserve_bytes(node, tree_bytes_of_text(text), copies)).await
}

/// Like [`reserve`], for a tree whose size is known.
pub(crate) async fn reserve_bytes(node: &Node, bytes: usize, copies: usize) -> Result<Option<BodyShare>, Problem> {
    match tokio::time::timeout(WAIT_MAX, reserve_tree(node.data(), bytes, copies)).await {
        Ok(reserved) => Ok(reserved?),
        Err(_) => {
            let detail = "other large requests occupy the memory of this node: try again, or send less at once";
            Err(Problem::new(Kind::Busy, detail).with(APPLIED, false))
        }
    }
}

/// Stands for the fields of a document, but keeps only the names of those with a list that exceeds the limit of a
/// value, and the size of that list.
#[derive(Debug, Default)]
pub(crate) struct LongLists(Vec<(String, usize)>);

impl LongLists {
    /// Reads only a text that is long enough to have such a list. It leaves all errors to the real parser.
    pub fn outline<'a, T: Deserialize<'a> + Default>(text: &'a [u8]) -> T {
        if text.len() < VALUE_BYTES_MAX { T::default() } else { serde_json::from_slice(text).unwrap_or_default() }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `index` is the place of the write in its batch.
    pub fn check(&self, node: &Node, index: usize, address: &Address) -> Result<(), WriteError> {
        for (field, bytes) in &self.0 {
            check_list(node.data(), address, field, *bytes).map_err(|error| WriteError::Plan { index, error })?;
        }
        Ok(())
    }
}

impl<'de> Deserialize<'de> for LongLists {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for LongLists {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((field, size)) = fields.next_entry::<String, Size>()? {
            if size.longest_list >= VALUE_BYTES_MAX {
                self.0.push((field, size.longest_list));
            }
        }
        Ok(self)
    }
}

/// The length of a value as stored text, without the escapes of its strings.
#[derive(Default)]
struct Size {
    bytes: usize,
    longest_list: usize,
}

impl Size {
    fn of(bytes: usize) -> Self {
        Self { bytes, longest_list: 0 }
    }

    /// Each part of a list or an object is followed by a comma, a colon or a bracket.
    fn add(&mut self, part: &Self) {
        self.bytes += part.bytes + 1;
        self.longest_list = self.longest_list.max(part.longest_list);
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::of(1))
    }
}

impl<'de> Visitor<'de> for Size {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(Self::of("null".len()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self, E> {
        Ok(Self::of(if value { "true".len() } else { "false".len() }))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self, E> {
        Ok(Self::of(digits(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self, E> {
        Ok(Self::of(usize::from(value < 0) + digits(value.unsigned_abs())))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self, E> {
        // The sum turns -0.0 into 0.0, as the store does.
        Ok(Self::of(serde_json::Value::from(value + 0.0).to_string().len()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self, E> {
        Ok(Self::of(value.len() + 2))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element()? {
            self.add(&item);
        }
        Ok(Self { bytes: self.bytes.max(2), longest_list: self.bytes })
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = members.next_entry()? {
            self.add(&key);
            self.add(&value);
        }
        Ok(Self { bytes: self.bytes.max(2), ..self })
    }
}

fn digits(number: u64) -> usize {
    number.checked_ilog10().map_or(1, |log| log as usize + 1)
}
