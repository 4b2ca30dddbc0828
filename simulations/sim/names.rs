//! The names of nodes. The code counts nodes from 0. People read and write `node-1`, `node-2`, and so on.

use std::fmt;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The name of the node with this index: `node-1` for 0.
pub fn node_name(index: usize) -> String {
    format!("node-{}", index.saturating_add(1))
}

/// An index that is written as a name. Older scenarios have the index itself.
pub(super) struct Name(usize);

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&node_name(self.0))
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Name(0))
    }
}

impl Visitor<'_> for Name {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a node, such as \"node-1\"")
    }

    fn visit_i64<E: de::Error>(self, index: i64) -> Result<Self, E> {
        usize::try_from(index).map(Self).map_err(|_| E::invalid_value(de::Unexpected::Signed(index), &self))
    }

    fn visit_u64<E: de::Error>(self, index: u64) -> Result<Self, E> {
        self.visit_i64(index.try_into().unwrap_or(i64::MAX))
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Self, E> {
        let index = name.strip_prefix("node-").and_then(|number| number.parse::<usize>().ok()?.checked_sub(1));
        let unknown = || E::custom(format!("there is no node `{name}`: the nodes are node-1, node-2, and so on"));
        index.map(Self).ok_or_else(unknown)
    }
}

/// A value that consists of indexes of nodes.
pub(super) trait Nodes {
    type Named: Serialize + de::DeserializeOwned;

    fn named(&self) -> Self::Named;

    fn of(named: Self::Named) -> Self;
}

impl Nodes for usize {
    type Named = Name;

    fn named(&self) -> Name {
        Name(*self)
    }

    fn of(name: Name) -> Self {
        name.0
    }
}

impl<T: Nodes> Nodes for Option<T> {
    type Named = Option<T::Named>;

    fn named(&self) -> Self::Named {
        self.as_ref().map(T::named)
    }

    fn of(named: Self::Named) -> Self {
        named.map(T::of)
    }
}

impl<T: Nodes> Nodes for Vec<T> {
    type Named = Vec<T::Named>;

    fn named(&self) -> Self::Named {
        self.iter().map(T::named).collect()
    }

    fn of(named: Self::Named) -> Self {
        named.into_iter().map(T::of).collect()
    }
}

/// For `#[serde(with = "names")]`.
pub(super) fn serialize<T: Nodes, S: Serializer>(nodes: &T, serializer: S) -> Result<S::Ok, S::Error> {
    nodes.named().serialize(serializer)
}

pub(super) fn deserialize<'de, T: Nodes, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::Named::deserialize(deserializer).map(T::of)
}
