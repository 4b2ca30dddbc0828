//! Maintains the secondary indexes that schemas declare, and those that the node requests for its own applications.
//! They are in memory only, and hold the values that readers see.
//!
//! A write only marks its document as dirty. The dirty documents are indexed together when there are enough of them, or
//! when a search needs the indexes. This is faster, because the cache misses of the documents in a group overlap.
//!
//! A start, a new schema or a large catch-up affects too many documents for one step. These documents are indexed in
//! portions, between other inputs. In the meantime the indexes of the collection are *behind*, and no search uses them.
//!
//! Indexes can be larger than their documents. If they outgrow the node's memory while they are built, the node gives
//! them up, and searches read the documents. It tries again after a change of the schema, or a start.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use super::conflicts::{Conflicts, DocumentReader};
use super::hooks::Hooks;
use super::schemas::Schemas;
use super::state::State;
use super::{Config, Mutant};
use crate::document::address::collection_of;
use crate::document::{Document, Schema};
use crate::query::{FieldPath, FieldReader, FieldReaderContext, SecondaryIndex, SortKey};

/// Reading a contested field takes as long as reading this many plain fields.
const CONTESTED_COST: usize = 32;
/// Decoding this many bytes of a list or an object takes as long as reading one plain field.
const BYTES_PER_COST: usize = 32;
/// The changed documents are indexed when they reach this size together. So a few portions cover the whole group.
const GROUP_BYTES_MAX: usize = 16 << 10;
/// The maximum number of keys to set in one batch. The memory for one batch fits into the CPU's fastest cache.
const STAGED_MAX: usize = 128;
/// The manual plans a memory budget of this size, plus four thirds of the state. Indexes can have the rest.
const NODE_BYTES: usize = 128 << 20;
/// Indexes can always have this fraction of the memory budget.
const BUDGET_PER_INDEXES: usize = 8;

/// A secondary index that finds the documents of one collection by the value of one field.
#[derive(Debug)]
pub struct FieldIndex {
    /// The indexed field, or a part of it.
    pub path: FieldPath,
    /// Finds documents by the value at one path.
    pub index: SecondaryIndex,
}

/// The in-memory secondary indexes of all collections, with which searches find documents by the value of a field. They
/// follow the state's change feed to stay up to date.
#[derive(Debug, Default)]
pub struct SecondaryIndexes {
    tables: BTreeMap<Box<str>, CollectionIndexes>,
    /// The position in the feed of changes. It matters only while there are tables.
    position: u64,
    /// The changed documents that wait for [`SecondaryIndexes::index_touched`], with their numbers.
    touched: Vec<(Arc<str>, u32)>,
    /// Their approximate size.
    group_bytes: usize,
    /// True if a table is new. A small collection then gets its indexes in the same step.
    has_new: bool,
    dropped: Vec<DroppedIndex>,
    /// The collections whose indexes did not fit into the memory.
    given_up: BTreeSet<Box<str>>,
    /// The paths that get an index whatever the schema of their collection says.
    requested: BTreeMap<Box<str>, &'static [&'static str]>,
    /// Counts the steps that changed an index.
    version: u64,
}

/// The secondary indexes that the schema of one collection declares, with the progress of building them and the changed
/// documents that still need indexing.
#[derive(Debug, Default)]
struct CollectionIndexes {
    /// `collection/`.
    prefix: String,
    schema: Arc<Schema>,
    indexes: Vec<FieldIndex>,
    /// While the indexes are built: the last name that is indexed, or "" at the start.
    built_to: Option<Arc<str>>,
    pending: DirtyDocumentNumbers,
    /// The keys that [`CollectionIndexes::set_staged`] will set: for each document, one for each index. Empty between
    /// two portions.
    staged: Vec<(u32, Option<SortKey>)>,
}

/// The dirty set of one collection: the changed documents that still need indexing, by their numbers in the state. The
/// bitmap ensures that each document is listed only once.
#[derive(Debug, Default)]
struct DirtyDocumentNumbers {
    numbers: Vec<u32>,
    bits: Vec<u64>,
}

/// An index that is no longer used, and whose memory is freed in portions. Freeing a million keys at once would stop
/// the node for too long.
struct DroppedIndex(Box<dyn Iterator<Item = ()> + Send + Sync>);

/// The fields of the replica that the indexes borrow for one call. The state is mutable only so that they can read its
/// feed of changes. Indexing changes no cell.
pub(super) struct IndexingContext<'a> {
    pub config: &'a Config,
    pub schemas: &'a Schemas,
    pub conflicts: &'a Conflicts,
    pub state: &'a mut State,
}

impl SecondaryIndexes {
    /// The indexes of a collection that a search may use. Empty while they are behind, so call
    /// [`Replica::index_recent`](super::Replica::index_recent) first.
    pub fn of(&self, collection: &str, documents: DocumentReader<'_>) -> &[FieldIndex] {
        let is_settled = self.unindexed(documents.state).next().is_none();
        let is_ready = |table: &&CollectionIndexes| {
            is_settled && !table.has_work() && !documents.conflicts.is_behind_in(&table.prefix)
        };
        self.tables.get(collection).filter(is_ready).map_or(&[], |table| &table.indexes)
    }

    /// True if the indexes of a collection lack only recent writes. `Replica::index_recent` then has work to do.
    pub fn lacks_recent(&self, collection: &str, documents: DocumentReader<'_>) -> bool {
        let few = documents.config.limits.indexed_at_once;
        let is_near = |table: &&CollectionIndexes| table.built_to.is_none() && table.pending.numbers.len() <= few;
        self.tables
            .get(collection)
            .filter(is_near)
            .is_some_and(|table| table.has_work() || self.unindexed(documents.state).next().is_some())
    }

    /// All indexes by collection, also those that are behind. The simulator checks them.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[FieldIndex])> {
        self.tables.iter().map(|(collection, table)| (&**collection, &table.indexes[..]))
    }

    /// Returns true if this document waits to be indexed, so its keys may be out of date.
    pub fn is_pending(&self, name: &str, number: u32, documents: DocumentReader<'_>) -> bool {
        let awaits = |table: &CollectionIndexes| {
            table.pending.contains(number) || table.built_to.as_deref().is_some_and(|last| name > last)
        };
        let is_touched = self.unindexed(documents.state).any(|touched| touched == number);
        is_touched
            || documents.conflicts.may_need_check(name)
            || self.tables.get(collection_of(name)).is_some_and(awaits)
    }

    /// The numbers of the documents that have changed since they were last indexed or became pending.
    fn unindexed(&self, state: &State) -> impl Iterator<Item = u32> {
        let unread = if self.tables.is_empty() { &[] } else { state.feed().after(self.position) };
        let unread = unread.iter().filter(|change| change.has_new_values).map(|change| change.number);
        self.touched.iter().map(|(_, number)| *number).chain(unread)
    }

    fn read_changes(&mut self, state: &mut State) {
        for change in state.read_changes(&mut self.position).iter().filter(|change| change.has_new_values) {
            if self.touched.last().is_none_or(|(last, _)| !Arc::ptr_eq(last, &change.name)) {
                self.touched.push((change.name.clone(), change.number));
            }
        }
    }

    /// The approximate memory of all indexes, and the size up to which they are built.
    pub fn bytes(&self, config: &Config, state: &State) -> (usize, usize) {
        let used = self.tables.values().flat_map(|table| &table.indexes).map(|field| field.index.bytes()).sum();
        let budget = config.limits.memory_bytes;
        (used, budget.saturating_sub(NODE_BYTES + state.bytes() / 3 * 4).max(budget / BUDGET_PER_INDEXES))
    }

    /// The collections whose indexes did not fit into the memory.
    pub fn over_budget_collections(&self) -> impl Iterator<Item = &str> {
        self.given_up.iter().map(|collection| &**collection)
    }

    /// Changes whenever an index may have changed.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Indexes one portion of the recent writes, for a search of this collection. Call this only between two steps.
    pub(super) fn index_recent(&mut self, collection: &str, cx: &mut IndexingContext<'_>) {
        let mut left = self.index_touched(cx);
        if let Some(table) = self.tables.get_mut(collection) {
            self.version += 1;
            index_pending(table, &mut left, cx);
            table.set_staged();
        }
    }

    /// True after [`Replica::request_indexes`](super::Replica::request_indexes) for this collection.
    pub fn is_requested(&self, collection: &str) -> bool {
        self.requested.contains_key(collection)
    }

    pub(super) fn request(&mut self, collection: &str, paths: &'static [&'static str], cx: &mut IndexingContext<'_>) {
        if self.requested.insert(collection.into(), paths) != Some(paths) {
            self.declare(collection, cx);
        }
    }

    /// Declares the indexes of all collections, after a start.
    pub(super) fn declare_all(&mut self, cx: &mut IndexingContext<'_>) {
        let with_schema = cx.schemas.active().map(|(collection, _)| collection);
        let collections: Vec<String> = with_schema.chain(cx.config.hooks.indexed()).map(str::to_owned).collect();
        collections.iter().for_each(|collection| self.declare(collection, cx));
    }

    /// Follows a change of a schema. All documents are read again, because a new type can change their values.
    pub(super) fn declare(&mut self, collection: &str, cx: &mut IndexingContext<'_>) {
        let schema = cx.schemas.of(collection).0.clone();
        let mut names: Vec<&str> = match &schema.index[..] {
            [] => cx.config.hooks.indexes(collection, cx.schemas.hash(collection)).to_vec(),
            declared => declared.iter().map(String::as_str).collect(),
        };
        for path in self.requested.get(collection).copied().unwrap_or_default() {
            if !names.contains(path) {
                names.push(path);
            }
        }
        if self.tables.is_empty() {
            // A new table reads all its documents anyway.
            cx.state.read_changes(&mut self.position);
        }
        self.given_up.remove(collection);
        let CollectionIndexes { indexes: mut old, pending, .. } = self.tables.remove(collection).unwrap_or_default();
        let keep_or_create = |path: FieldPath| match old.iter().position(|index| index.path == path) {
            Some(at) => old.swap_remove(at),
            None => FieldIndex { path, index: SecondaryIndex::default() },
        };
        let indexes: Vec<FieldIndex> = names.into_iter().map(FieldPath::of_schema).map(keep_or_create).collect();
        self.dropped.extend(old.into_iter().map(|old| DroppedIndex(Box::new(old.index.drop_incrementally()))));
        if !indexes.is_empty() {
            let prefix = format!("{collection}/");
            let built_to = Some("".into());
            let table = CollectionIndexes { prefix, schema, indexes, built_to, pending, staged: Vec::new() };
            self.tables.insert(collection.into(), table);
            self.has_new = true;
        } else if self.tables.is_empty() {
            self.touched = Vec::new();
        }
    }

    /// Indexes one portion of the documents that changed since the last call. The others become pending. Returns the
    /// unused part of the portion.
    fn index_touched(&mut self, cx: &mut IndexingContext<'_>) -> usize {
        let mut left = cx.config.limits.indexed_at_once;
        if self.tables.is_empty() {
            return left;
        }
        self.read_changes(cx.state);
        for group in self.touched.chunk_by(|a, b| collection_of(&a.0) == collection_of(&b.0)) {
            let Some(table) = self.tables.get_mut(collection_of(&group[0].0)) else { continue };
            self.version += 1;
            for &(_, number) in group {
                match left {
                    0 => table.pending.push(number),
                    _ => left = left.saturating_sub(index_document(table, number, cx)),
                }
            }
            table.set_staged();
        }
        self.group_bytes = 0;
        self.touched.clear();
        self.touched.shrink_to(cx.config.limits.indexed_at_once);
        left
    }

    /// Does the indexing that is due at the end of a step. Call this after the changed documents were checked.
    pub(super) fn index_if_due(&mut self, cx: &mut IndexingContext<'_>) {
        if self.tables.is_empty() {
            return;
        }
        self.read_changes(cx.state);
        let last = self.touched.last().and_then(|(_, number)| cx.state.visible_by_number(*number));
        self.group_bytes += last.map_or(0, |(_, document)| document.live_bytes());
        if self.touched.len() >= cx.config.limits.indexed_together || self.group_bytes >= GROUP_BYTES_MAX {
            self.index_touched(cx);
        }
        // Extra ticks would change the simulator's runs. So its own indexes catch up in every step instead.
        if std::mem::take(&mut self.has_new) || cx.config.hooks.indexed().next().is_some() {
            self.index_backlog(cx);
        }
    }

    /// True if [`SecondaryIndexes::index_backlog`] has work to do.
    pub(super) fn has_backlog(&self, hooks: &Hooks) -> bool {
        let is_due = |collection: &str, table: &CollectionIndexes| {
            table.has_work() && (!table.schema.index.is_empty() || self.is_requested(collection))
        };
        let is_simulated = hooks.indexed().next().is_some();
        !is_simulated && !self.dropped.is_empty() || self.tables.iter().any(|(name, table)| is_due(name, table))
    }

    /// Does one portion of the remaining work.
    pub(super) fn index_backlog(&mut self, cx: &mut IndexingContext<'_>) {
        let mut left = cx.config.limits.indexed_at_once;
        if self.dropped.last_mut().is_some_and(|dropped| dropped.0.nth(left).is_none()) {
            self.dropped.pop();
        }
        let mut unfinished = None;
        for (collection, table) in self.tables.iter_mut().filter(|(_, table)| table.has_work()) {
            self.version += 1;
            index_pending(table, &mut left, cx);
            build(table, &mut left, cx);
            table.set_staged();
            unfinished = unfinished.or(table.built_to.is_some().then_some(collection));
        }
        if let Some(collection) = unfinished.cloned() {
            self.give_up_if_too_large(collection, cx);
        }
    }

    fn give_up_if_too_large(&mut self, collection: Box<str>, cx: &IndexingContext<'_>) {
        let (used, max) = self.bytes(cx.config, cx.state);
        if used > max {
            let indexes = self.tables.remove(&collection).unwrap_or_default().indexes;
            self.dropped.extend(indexes.into_iter().map(|old| DroppedIndex(Box::new(old.index.drop_incrementally()))));
            self.given_up.insert(collection);
            self.touched.retain(|_| !self.tables.is_empty());
        }
    }
}

fn index_pending(table: &mut CollectionIndexes, left: &mut usize, cx: &IndexingContext<'_>) {
    while *left > 0
        && let Some(number) = table.pending.pop()
    {
        *left = left.saturating_sub(index_document(table, number, cx));
    }
}

fn build(table: &mut CollectionIndexes, left: &mut usize, cx: &IndexingContext<'_>) {
    let Some(last) = table.built_to.take() else { return };
    let mut done = &last;
    for (name, number) in cx.state.numbers_with_prefix(&table.prefix, Some(&last)) {
        if *left == 0 {
            table.built_to = Some(done.clone());
            return;
        }
        *left = left.saturating_sub(index_document(table, number, cx));
        done = name;
    }
}

/// Stages the keys of one document, or its removal. Returns the cost, in plain fields.
fn index_document(table: &mut CollectionIndexes, number: u32, cx: &IndexingContext<'_>) -> usize {
    if table.staged.len() >= STAGED_MAX {
        table.set_staged();
    }
    let Some((name, document)) = cx.state.visible_by_number(number).filter(|(name, _)| name.starts_with(&table.prefix))
    else {
        if !cx.config.planted(Mutant::IndexKeepsDeleted) {
            table.staged.extend(table.indexes.iter().map(|_| (number, None)));
        }
        return 1;
    };
    // Resolving is slow. Detection caches the result and then indexes the document again, so wait for that.
    if cx.conflicts.is_waiting(name) {
        return 1;
    }
    let resolve = |name: &str, document: &Document| {
        DocumentReader { config: cx.config, state: cx.state, schemas: cx.schemas, conflicts: cx.conflicts }
            .view_of(name, document)
    };
    let source =
        FieldReaderContext { schema: &table.schema, replica_table: cx.state.replica_table(), resolve: &resolve };
    let reader = FieldReader::new(source, name, document);
    table.staged.extend(table.indexes.iter().map(|field| (number, Some(reader.index_key(&field.path)))));
    let resolving = if reader.was_resolved() { document.pages().len() * CONTESTED_COST } else { 0 };
    table.indexes.len() + reader.decoded_bytes() / BYTES_PER_COST + resolving
}

impl CollectionIndexes {
    fn set_staged(&mut self) {
        let count = self.indexes.len();
        for (at, field) in self.indexes.iter().enumerate() {
            field.index.prefetch(self.staged.iter().skip(at).step_by(count));
        }
        for ((number, key), at) in self.staged.drain(..).zip((0..count).cycle()) {
            self.indexes[at].index.set(number, key);
        }
    }

    fn has_work(&self) -> bool {
        self.built_to.is_some() || !self.pending.numbers.is_empty()
    }
}

impl DirtyDocumentNumbers {
    fn contains(&self, number: u32) -> bool {
        self.bits.get(number as usize / 64).is_some_and(|word| (word >> (number % 64)) & 1 == 1)
    }

    fn push(&mut self, number: u32) {
        if !self.contains(number) {
            self.bits.resize(self.bits.len().max(number as usize / 64 + 1), 0);
            self.bits[number as usize / 64] |= 1 << (number % 64);
            self.numbers.push(number);
        }
    }

    fn pop(&mut self) -> Option<u32> {
        let number = self.numbers.pop()?;
        self.bits[number as usize / 64] &= !(1 << (number % 64));
        Some(number)
    }
}

impl fmt::Debug for DroppedIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dropped")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::fixture::Fixture;
    use crate::engine::replica::lend;

    #[test]
    fn a_step_indexes_fewer_documents_if_their_fields_are_large() {
        for (list, is_built_at_once) in [(vec![0; 1], true), (vec![0; 1_900], false)] {
            let mut node = Fixture::new(1);
            let mut indexes = SecondaryIndexes::default();
            (0..40).for_each(|n| node.put(&format!("c/{n}"), json!({ "x": list })));
            let index = ["x.a", "x.b"]
                .map(|name| FieldIndex { path: FieldPath::of_schema(name), index: SecondaryIndex::default() });
            let prefix = "c/".to_owned();
            let built_to = Some("".into());
            node.state.read_changes(&mut indexes.position);
            indexes.tables.insert(
                "c".into(),
                CollectionIndexes { prefix, built_to, indexes: index.into(), ..Default::default() },
            );
            indexes.index_backlog(&mut lend!(indexes, node));
            assert_eq!(!indexes.of("c", lend!(documents, node)).is_empty(), is_built_at_once);
        }
    }
}
