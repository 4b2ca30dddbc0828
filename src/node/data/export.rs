//! Reads whole collections from one state of the node, for `folkmoot export`.

use std::ops::ControlFlow;

use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::engine::schemas;
use folkmoot_fleet::Host;
use folkmoot_fleet::cache::is_copy;
use serde::Serialize;

use super::read::serialize_copies;
use super::snapshot::{PAGES_AT_ONCE, Snapshot, walk};
use crate::data::DataNode;
use crate::runtime::names::is_internal;
use crate::{Broken, ResolvedDocument};

/// The documents of some collections, as they were at one moment. Until it is dropped, the node keeps the earlier
/// version of each document that changes.
#[derive(Debug)]
pub struct DocumentExport {
    node: DataNode,
    snapshot: Snapshot,
    collections: Vec<String>,
}

impl DocumentExport {
    /// Begins an export of the `named` collections. Without names, it has those of [`portable_collections`].
    pub fn begin(node: &DataNode, named: Option<Vec<String>>) -> Result<Self, Broken> {
        let replica = node.read_data()?;
        let snapshot = Snapshot::of(node, &replica, "");
        let all = || portable_collections(replica.state().collections().map(|(name, _)| name.to_owned()));
        let collections = named.unwrap_or_else(all);
        drop(replica);
        Ok(Self { node: node.clone(), snapshot, collections: schemas_first(collections) })
    }

    /// The collections, in the order in which they are exported.
    pub fn collections(&self) -> &[String] {
        &self.collections
    }

    /// Calls `visit` with the JSON of each document, in the form that `shape` gives it from its name and its contents,
    /// until `visit` breaks. This blocks the thread.
    pub fn for_each<T: Serialize>(
        self,
        shape: impl Fn(&str, ResolvedDocument) -> T,
        mut visit: impl FnMut(Vec<u8>) -> ControlFlow<()>,
    ) -> Result<(), Broken> {
        let Self { node, mut snapshot, collections } = self;
        for collection in collections {
            let rules = snapshot.rules.clone();
            let copies = walk(&node, &mut snapshot, &format!("{collection}/"), None, PAGES_AT_ONCE);
            let mut documents = serialize_copies(&node, rules, copies.filter(|(name, _)| !is_copy(name)), &shape);
            if documents.try_for_each(|(_, json)| visit(json)).is_break() {
                break;
            }
        }
        node.check_intact()
    }
}

/// Leaves out the collections that describe the running cluster, and those that an import cannot write.
pub fn portable_collections(all: impl Iterator<Item = String>) -> Vec<String> {
    all.filter(|name| !is_internal(name) && !CollectionProperty::OfCluster.holds_for(name)).collect()
}

/// Sorts the collections. An import needs the schemas before the documents.
pub fn schemas_first(mut collections: Vec<String>) -> Vec<String> {
    collections.sort_unstable_by(|a, b| (a != schemas::COLLECTION, a).cmp(&(b != schemas::COLLECTION, b)));
    collections.dedup();
    collections
}
