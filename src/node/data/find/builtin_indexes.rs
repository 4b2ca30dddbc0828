//! The indexes that the node's own applications need. No schema declares them, because a memory of agents can be any
//! collection, and because an index costs time in each write. The node builds one when it first needs it.

use std::collections::BTreeSet;

use folkmoot_core::conflict::detector::id_of;
use folkmoot_core::query::{FieldPath, KeyRanges};
use folkmoot_fleet::knowledge::statement::{RELATION_ENDS, RELATIONS};
use serde_json::json;

use super::scan::SearchScan;
use crate::data::DataNode;

impl DataNode {
    /// The ids of the documents that may have `text` at one of the `paths`. `None` while the indexes are behind. All
    /// calls for one collection must name the same paths.
    pub(crate) fn ids_with_text(
        &self,
        collection: &str,
        paths: &'static [&'static str],
        text: &str,
    ) -> Option<BTreeSet<String>> {
        self.request_indexes(collection, paths);
        let ranges = KeyRanges::equal(&json!(text));
        let replica = self.inner.replica.read_indexed(collection);
        let indexes = replica.indexes().of(collection, replica.documents());
        let mut numbers = Vec::new();
        for path in paths.iter().map(|path| FieldPath::of_schema(path)) {
            numbers.extend(indexes.iter().find(|field| field.path == path)?.index.lookup(&ranges, usize::MAX)?);
        }
        let documents = numbers.into_iter().filter_map(|number| replica.state().visible_by_number(number));
        Some(documents.map(|(name, _)| id_of(name).to_owned()).collect())
    }

    fn request_indexes(&self, collection: &str, paths: &'static [&'static str]) {
        let is_requested = self.inner.replica.read().indexes().is_requested(collection);
        if !is_requested {
            // If the node is broken, the read that follows reports it.
            _ = self.inner.with_replica(|replica, now| replica.request_indexes(collection, paths, now));
        }
    }
}

impl SearchScan<'_> {
    /// Requests the indexes of a memory, if this search asks for the relations of some entities.
    pub fn index_relations(&self, prefix: &str) {
        let Some(filter) = self.filter.as_ref().filter(|_| prefix == RELATIONS && self.past.is_none()) else { return };
        let ends = Vec::from_iter(RELATION_ENDS.iter().map(|path| FieldPath::of_schema(path)));
        // Searches in collections that do not exist must leave nothing in memory.
        let has_relations = self.node.inner.replica.read().state().visible(&self.scope, None).next().is_some();
        if has_relations && filter.alternatives(&ends).is_some() {
            self.node.request_indexes(self.collection, RELATION_ENDS);
        }
    }
}
