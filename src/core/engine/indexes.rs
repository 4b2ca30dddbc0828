//! Keeps the indexes that schemas declare. They are in memory only, and hold the values that readers see.
//!
//! A write only notes its document. The noted documents are indexed together when there are enough of them, or when a
//! search needs the indexes. This is faster, because the cache misses of the documents in a group overlap.
//!
//! A start, a new schema or a large catch-up affects too many documents for one step. These documents are indexed in
//! portions, between other inputs. In the meantime the indexes of the collection are *behind*, and no search uses them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::conflicts::collection_of;
use super::{Mutant, Replica};
use crate::document::{Document, Schema};
use crate::query::{Index, Key, Path, Reader, Source};

/// Reading a contested field takes as long as reading this many plain fields.
const CONTESTED_COST: usize = 32;
/// Decoding this many bytes of a list or an object takes as long as reading one plain field.
const BYTES_PER_COST: usize = 32;
/// The changed documents are indexed when they reach this size together. So a few portions cover the whole group.
const GROUP_BYTES_MAX: usize = 16 << 10;
/// The maximum number of keys to set in one batch. The memory for one batch fits into the CPU's fastest cache.
const STAGED_MAX: usize = 128;

/// One index of a collection.
#[derive(Debug)]
pub struct FieldIndex {
    /// The indexed field, or a part of it.
    pub path: Path,
    /// Finds documents by the value at one path.
    pub index: Index,
}

#[derive(Debug, Default)]
pub(super) struct Indexes {
    tables: BTreeMap<Box<str>, Table>,
    /// True if a table is new. A small collection then gets its indexes in the same step.
    has_new: bool,
    /// The approximate size of the documents that wait for [`Replica::index_touched`].
    group_bytes: usize,
    dropped: Vec<Dropped>,
    /// Counts the steps that changed an index.
    version: u64,
}

/// The indexes of one collection.
#[derive(Debug, Default)]
struct Table {
    /// `collection/`.
    prefix: String,
    schema: Arc<Schema>,
    indexes: Vec<FieldIndex>,
    /// While the indexes are built: the last name that is indexed, or "" at the start.
    built_to: Option<Arc<str>>,
    pending: Pending,
    /// The keys that [`Table::set_staged`] will set: for each document, one for each index. Empty between two portions.
    staged: Vec<(u32, Option<Key>)>,
}

/// The numbers of the changed documents that still need indexing. Each is listed once.
#[derive(Debug, Default)]
struct Pending {
    numbers: Vec<u32>,
    bits: Vec<u64>,
}

/// An index that is freed in portions. Freeing a million keys at once would stop the node for too long.
struct Dropped(Box<dyn Iterator<Item = ()> + Send + Sync>);

impl Replica {
    /// The indexes of a collection that a search may use. Empty while they are behind, so call
    /// [`Replica::index_recent`] first.
    pub fn indexes(&self, collection: &str) -> &[FieldIndex] {
        let is_settled = !self.has_touched();
        let is_ready = |table: &&Table| is_settled && !table.has_work() && !self.conflicts.is_behind_in(&table.prefix);
        self.indexes.tables.get(collection).filter(is_ready).map_or(&[], |table| &table.indexes)
    }

    /// True if the indexes of a collection lack only recent writes. [`Replica::index_recent`] then has work to do.
    pub fn lacks_recent(&self, collection: &str) -> bool {
        let few = self.config.limits.indexed_at_once;
        let is_near = |table: &&Table| table.built_to.is_none() && table.pending.numbers.len() <= few;
        self.indexes.tables.get(collection).filter(is_near).is_some_and(|table| table.has_work() || self.has_touched())
    }

    /// Indexes one portion of the recent writes, for a search of this collection. Call this only between two steps.
    pub fn index_recent(&mut self, collection: &str) {
        let mut left = self.index_touched();
        let mut tables = std::mem::take(&mut self.indexes.tables);
        if let Some(table) = tables.get_mut(collection) {
            self.indexes.version += 1;
            self.index_pending(table, &mut left);
            table.set_staged();
        }
        self.indexes.tables = tables;
    }

    fn has_touched(&self) -> bool {
        self.state.touched.as_ref().is_some_and(|touched| !touched.is_empty())
    }

    /// All indexes by collection, also those that are behind. The simulator checks them.
    pub fn all_indexes(&self) -> impl Iterator<Item = (&str, &[FieldIndex])> {
        self.indexes.tables.iter().map(|(collection, table)| (&**collection, &table.indexes[..]))
    }

    /// Returns true if this document waits to be indexed, so its keys may be out of date.
    pub fn awaits_indexing(&self, name: &str, number: u32) -> bool {
        let awaits =
            |table: &Table| table.pending.contains(number) || table.built_to.as_deref().is_some_and(|last| name > last);
        let is_touched = self.state.touched.iter().flatten().any(|(_, touched)| *touched == number);
        is_touched
            || self.conflicts.is_waiting(name)
            || self.indexes.tables.get(collection_of(name)).is_some_and(awaits)
    }

    /// Changes whenever an index may have changed.
    pub fn index_version(&self) -> u64 {
        self.indexes.version
    }

    /// Declares the indexes of all collections, after a start.
    pub(super) fn declare_all_indexes(&mut self) {
        let with_schema = self.schemas.active().map(|(collection, _)| collection);
        let collections: Vec<String> = with_schema.chain(self.config.hooks.indexed()).map(str::to_owned).collect();
        collections.iter().for_each(|collection| self.declare_indexes(collection));
    }

    /// Follows a change of a schema. All documents are read again, because a new type can change their values.
    pub(super) fn declare_indexes(&mut self, collection: &str) {
        let schema = self.schemas.of(collection).0.clone();
        let names: Vec<&str> = match &schema.index[..] {
            [] => self.config.hooks.indexes(collection, self.schema_hash(collection)).to_vec(),
            declared => declared.iter().map(String::as_str).collect(),
        };
        let Table { indexes: mut old, pending, .. } = self.indexes.tables.remove(collection).unwrap_or_default();
        let keep_or_create = |path: Path| match old.iter().position(|index| index.path == path) {
            Some(at) => old.swap_remove(at),
            None => FieldIndex { path, index: Index::default() },
        };
        let indexes: Vec<FieldIndex> = names.into_iter().map(Path::dotted).map(keep_or_create).collect();
        self.indexes.dropped.extend(old.into_iter().map(|old| Dropped(Box::new(old.index.dismantle()))));
        if !indexes.is_empty() {
            let (prefix, built_to) = (format!("{collection}/"), Some("".into()));
            let table = Table { prefix, schema, indexes, built_to, pending, staged: Vec::new() };
            self.indexes.tables.insert(collection.into(), table);
            self.state.touched.get_or_insert_default();
            self.indexes.has_new = true;
        } else if self.indexes.tables.is_empty() {
            self.state.touched = None;
        }
    }

    /// Indexes one portion of the documents that changed since the last call. The others become pending. Returns the
    /// unused part of the portion.
    fn index_touched(&mut self) -> usize {
        let mut left = self.config.limits.indexed_at_once;
        let Some(mut touched) = self.state.touched.take() else { return left };
        let mut tables = std::mem::take(&mut self.indexes.tables);
        for group in touched.chunk_by(|a, b| collection_of(&a.0) == collection_of(&b.0)) {
            let Some(table) = tables.get_mut(collection_of(&group[0].0)) else { continue };
            self.indexes.version += 1;
            for &(_, number) in group {
                match left {
                    0 => table.pending.push(number),
                    _ => left = left.saturating_sub(self.index_document(table, number)),
                }
            }
            table.set_staged();
        }
        self.indexes.group_bytes = 0;
        touched.clear();
        touched.shrink_to(self.config.limits.indexed_at_once);
        (self.indexes.tables, self.state.touched) = (tables, Some(touched));
        left
    }

    /// Does the indexing that is due at the end of a step. Call this after the changed documents were checked.
    pub(super) fn index_if_due(&mut self) {
        let Some(touched) = &self.state.touched else { return };
        let last = touched.last().and_then(|(_, number)| self.state.numbered(*number));
        self.indexes.group_bytes += last.map_or(0, |(_, document)| document.live_bytes());
        if touched.len() >= self.config.limits.indexed_together || self.indexes.group_bytes >= GROUP_BYTES_MAX {
            self.index_touched();
        }
        // Extra ticks would change the simulator's runs. So its own indexes catch up in every step instead.
        if std::mem::take(&mut self.indexes.has_new) || self.config.hooks.indexed().next().is_some() {
            self.index_backlog();
        }
    }

    /// True if [`Replica::index_backlog`] has work to do.
    pub(super) fn has_index_backlog(&self) -> bool {
        let is_due = |table: &Table| table.has_work() && !table.schema.index.is_empty();
        let is_simulated = self.config.hooks.indexed().next().is_some();
        !is_simulated && !self.indexes.dropped.is_empty() || self.indexes.tables.values().any(is_due)
    }

    /// Does one portion of the remaining work.
    pub(super) fn index_backlog(&mut self) {
        let mut left = self.config.limits.indexed_at_once;
        if self.indexes.dropped.last_mut().is_some_and(|dropped| dropped.0.nth(left).is_none()) {
            self.indexes.dropped.pop();
        }
        let mut tables = std::mem::take(&mut self.indexes.tables);
        for table in tables.values_mut().filter(|table| table.has_work()) {
            self.indexes.version += 1;
            self.index_pending(table, &mut left);
            self.build(table, &mut left);
            table.set_staged();
        }
        self.indexes.tables = tables;
    }

    fn index_pending(&self, table: &mut Table, left: &mut usize) {
        while *left > 0
            && let Some(number) = table.pending.pop()
        {
            *left = left.saturating_sub(self.index_document(table, number));
        }
    }

    fn build(&self, table: &mut Table, left: &mut usize) {
        let Some(last) = table.built_to.take() else { return };
        let mut done = &last;
        for (name, number) in self.state.numbers(&table.prefix, Some(&last)) {
            if *left == 0 {
                table.built_to = Some(done.clone());
                return;
            }
            *left = left.saturating_sub(self.index_document(table, number));
            done = name;
        }
    }

    /// Stages the keys of one document, or its removal. Returns the cost, in plain fields.
    fn index_document(&self, table: &mut Table, number: u32) -> usize {
        if table.staged.len() >= STAGED_MAX {
            table.set_staged();
        }
        let Some((name, document)) = self.state.numbered(number).filter(|(name, _)| name.starts_with(&table.prefix))
        else {
            if !self.config.hooks.planted(Mutant::IndexKeepsDeleted) {
                table.staged.extend(table.indexes.iter().map(|_| (number, None)));
            }
            return 1;
        };
        // Resolving is slow. Detection caches the result and then indexes the document again, so wait for that.
        if self.conflicts.is_waiting(name) {
            return 1;
        }
        let resolve = |name: &str, document: &Document| self.show(name, document);
        let source = Source { schema: &table.schema, replica_table: &self.state.replica_table, resolve: &resolve };
        let reader = Reader::new(source, name, document);
        table.staged.extend(table.indexes.iter().map(|field| (number, Some(reader.index_key(&field.path)))));
        let resolving = if reader.was_resolved() { document.pages().len() * CONTESTED_COST } else { 0 };
        table.indexes.len() + reader.decoded_bytes() / BYTES_PER_COST + resolving
    }
}

impl Table {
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

impl Pending {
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

impl fmt::Debug for Dropped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dropped")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::engine::test_cluster::TestCluster;

    #[test]
    fn a_step_indexes_fewer_documents_if_their_fields_are_large() {
        for (list, is_built_at_once) in [(vec![0; 1], true), (vec![0; 1_900], false)] {
            let mut cluster = TestCluster::new(1);
            (0..40).for_each(|n| cluster.put(0, &format!("c/{n}"), json!({ "x": list })));
            let replica = &mut cluster.nodes[0].replica;
            let index = ["x.a", "x.b"]
                .map(|name| super::FieldIndex { path: super::Path::dotted(name), index: super::Index::default() });
            let (prefix, built_to) = ("c/".to_owned(), Some("".into()));
            let table = super::Table { prefix, built_to, indexes: index.into(), ..Default::default() };
            replica.indexes.tables.insert("c".into(), table);
            replica.index_backlog();
            assert_eq!(!replica.indexes("c").is_empty(), is_built_at_once);
        }
    }
}
