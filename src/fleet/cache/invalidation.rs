//! Invalidates cache entries on all nodes. An invalidation is a write of a small document, so it reaches every node,
//! even after a partition or a restart.
//!
//! An entry depends on a few of these documents: those of its key, its tool and its tags, and the one for all entries.
//! The entry stores a digest of their dots (the ids of their latest writes), and is valid until this digest changes.
//!
//! Names are hashed into a fixed number of buckets. So the documents need no cleanup, and no entry can become valid
//! again. The price is that an invalidation also removes the unrelated entries of its bucket.

use folkmoot_core::clock::Clock;
use folkmoot_core::document::{Address, Document, Edit, Write, etag};
use folkmoot_core::engine::Replica;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::request::{CacheError, Key, check_tool};
use crate::name::check_name;

/// The collection of the invalidations.
pub const INVALIDATIONS: &str = "invalidations";
/// The number of buckets for keys, for tags and for tools. In a cache of 1,000 entries, about 1 of 16 invalidations of
/// a key removes an unrelated entry. All nodes must use the same number.
const BUCKETS: u64 = 16_384;

/// Selects the cached tool results to invalidate on all nodes: by key, by tool, by tag, or all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// One entry.
    Key(Key),
    /// All entries of the tool with this name.
    Tool(String),
    /// The entries with this tag: those of one tool, or those of all tools.
    Tag {
        /// Limits the invalidation to one tool.
        tool: Option<String>,
        /// Selects the entries with this tag.
        tag: String,
    },
    /// Every entry of every tool.
    All,
}

impl Invalidation {
    /// The tool whose entries are selected. `None` if entries of all tools are selected.
    pub fn tool(&self) -> Option<&str> {
        match self {
            Self::Key(key) => Some(key.tool()),
            Self::Tool(tool) => Some(tool),
            Self::Tag { tool, .. } => tool.as_deref(),
            Self::All => None,
        }
    }

    /// The name of the document that this invalidation writes.
    pub fn document(&self) -> String {
        match self {
            Self::Key(key) => bucket("key", key.tool(), key.text()),
            Self::Tool(tool) => bucket("tool", tool, ""),
            Self::Tag { tool, tag } => bucket("tag", tool.as_deref().unwrap_or_default(), tag),
            Self::All => format!("{INVALIDATIONS}/all"),
        }
    }

    pub(super) fn check(&self) -> Result<(), CacheError> {
        self.tool().map_or(Ok(()), check_tool)?;
        if let Self::Tag { tag, .. } = self { Ok(check_name("a tag", tag)?) } else { Ok(()) }
    }

    pub(super) fn selects(&self, key: &Key, tags: &[String]) -> bool {
        match self {
            Self::Key(own) => own == key,
            Self::Tag { tag, .. } if !tags.contains(tag) => false,
            _ => self.tool().is_none_or(|tool| tool == key.tool()),
        }
    }

    /// `id` must be new, because a write of an unchanged value makes no op.
    pub(super) fn writes(&self, id: u128) -> Vec<(Address, Write)> {
        let write = Write::Upsert(vec![Edit::Set { field: "id".into(), value: format!("{id:x}").into() }]);
        Address::parse(&self.document()).map(|address| (address, write)).into_iter().collect()
    }
}

/// A digest of the invalidations that this node has for an entry. Nodes with the same invalidations compute the same
/// digest.
pub(super) fn digest(replica: &Replica, key: &Key, tags: &[String]) -> u64 {
    let versions = documents(replica, key, tags).map(|document| etag(document, replica.state().replica_table()));
    versions
        .filter(|version| *version != 0)
        .fold(0, |digest, version| xxh3_64_with_seed(&version.to_le_bytes(), digest))
}

/// True if this node has an invalidation of the entry that `known` does not cover.
pub(super) fn has_arrived_since(replica: &Replica, key: &Key, tags: &[String], known: &Clock) -> bool {
    let mut entries = documents(replica, key, tags).flat_map(Document::cells).flat_map(|cell| cell.live_entries());
    entries.any(|entry| !known.covers(entry.dot))
}

/// The documents on which an entry depends.
fn documents<'a>(replica: &'a Replica, key: &'a Key, tags: &'a [String]) -> impl Iterator<Item = &'a Document> {
    let own = [Invalidation::All.document(), bucket("tool", key.tool(), ""), bucket("key", key.tool(), key.text())];
    let of_tags = tags.iter().flat_map(move |tag| [bucket("tag", "", tag), bucket("tag", key.tool(), tag)]);
    own.into_iter().chain(of_tags).filter_map(move |name| replica.state().document(&name))
}

fn bucket(kind: &str, tool: &str, name: &str) -> String {
    let hash = xxh3_64_with_seed(name.as_bytes(), xxh3_64(tool.as_bytes()));
    format!("{INVALIDATIONS}/{kind}-{:04x}", hash % BUCKETS)
}
