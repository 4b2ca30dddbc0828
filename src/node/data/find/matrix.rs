//! The in-memory index for vector search. A *matrix* is a compressed copy of the embeddings in one field of a
//! collection, and gives an upper bound for each document's similarity to a query.
//!
//! Writes do not update a matrix. Instead each search first brings it up to date, from the node's ring buffer of
//! changed document names. The search reads all documents if it is the first one, if the ring has dropped a change, or
//! after a new schema or policy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use folkmoot_core::document::schema::EMBEDDING_FIELDS;
use folkmoot_core::query::{FieldReader, FieldSource};
use folkmoot_fleet::vector::{QuantizedVectors, QueryVector, UnitVector, VectorError};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::FindError;
use super::scan::{CandidateDocument, CandidateSlices, SearchScan};
use super::texts::{lacks_vector, text_field};

/// A node keeps the matrices of this many fields. A matrix takes one byte for each dimension, and about 150 bytes for
/// each document. So it needs less memory than its documents.
const MATRICES_MAX: usize = 32;

/// A node's bounded cache of matrices. An [`EmbeddingMatrix`] has the compressed embeddings of one field, for vector
/// search.
///
/// A new matrix replaces the one with the lowest *worth*: its number of rows, plus the floor at its last use. The floor
/// is the worth of the last matrix that was dropped. So searches in empty or small fields do not push out a large
/// matrix, but an unused matrix is dropped eventually. This is the GreedyDual algorithm (Young, 1994).
#[derive(Debug, Default)]
pub(super) struct MatrixCache(Mutex<MatrixCacheEntries>);

#[derive(Debug, Default)]
struct MatrixCacheEntries {
    /// Each matrix with the floor at its last use. The most recently used one comes last.
    all: Vec<(usize, Arc<EmbeddingMatrix>)>,
    floor: usize,
}

impl MatrixCache {
    pub fn get_or_create(&self, collection: &str, field: &str) -> Arc<EmbeddingMatrix> {
        let mut kept = self.0.lock();
        let known = kept.all.iter().position(|(_, matrix)| matrix.collection == collection && matrix.field == field);
        let matrix =
            known.map_or_else(|| Arc::new(EmbeddingMatrix::new(collection, field)), |at| kept.all.remove(at).1);
        let dropped = kept.make_room();
        let floor = kept.floor;
        kept.all.push((floor, matrix.clone()));
        // Freeing a large matrix takes milliseconds, so do it without the lock.
        drop(kept);
        drop(dropped);
        matrix
    }

    /// Drops each matrix that mostly has the rows of deleted documents. Only a search would remove these rows, and
    /// nobody searches a collection that is gone.
    pub fn drop_outdated(&self, document_count: impl Fn(&str) -> usize) {
        // This copy also makes sure that the matrices are freed without the lock.
        let mut outdated = Vec::from_iter(self.0.lock().all.iter().map(|(_, matrix)| matrix.clone()));
        outdated.retain(|matrix| {
            let documents = document_count(&matrix.collection);
            let rows = matrix.rows.read().len();
            2 * documents < rows.max(matrix.waiting.read().len())
        });
        self.0.lock().all.retain(|(_, matrix)| !outdated.iter().any(|other| Arc::ptr_eq(matrix, other)));
    }
}

impl MatrixCacheEntries {
    fn make_room(&mut self) -> Option<Arc<EmbeddingMatrix>> {
        if self.all.len() < MATRICES_MAX {
            return None;
        }
        let (worth, at) = self.all.iter().map(|(floor, matrix)| floor + matrix.rows.read().len()).zip(0..).min()?;
        self.floor = self.floor.max(worth);
        Some(self.all.remove(at).1)
    }
}

/// The compressed embeddings in one field of a collection, with one row for each document.
#[derive(Debug)]
pub(super) struct EmbeddingMatrix {
    collection: String,
    field: String,
    /// Only one search at a time updates the rows. The others give up their permits while they wait.
    updater: Arc<Semaphore>,
    progress: Mutex<MatrixProgress>,
    /// One row for each document that has a value in the field.
    rows: RwLock<BTreeMap<Arc<str>, EmbeddingRow>>,
    /// The documents whose texts wait for a vector in this field, each with the last update that has seen it.
    waiting: RwLock<BTreeMap<Arc<str>, u64>>,
}

/// Says up to which change of the documents and the schemas an in-memory index for vector search (a *matrix*) is
/// current, so that the next search reads only the later changes.
#[derive(Debug, Clone, Copy, Default)]
struct MatrixProgress {
    /// The rows include all changes up to this position in the ring.
    count: u64,
    /// See [`Schemas::rule_changes`](folkmoot_core::engine::schemas::Schemas::rule_changes). `None` before the first
    /// update.
    rule_changes: Option<u64>,
    /// Counts the updates that were started.
    round: u64,
}

#[derive(Debug)]
struct EmbeddingRow {
    embeddings: Result<QuantizedVectors, VectorError>,
    /// A hash of the field's cells. `None` if a resolver chose the value, because a resolver also reads other fields.
    version: Option<u64>,
    /// The last update that has seen the document.
    round: u64,
}

/// The candidates of a vector search, from a scan of a matrix. They are ranked by their *bounds*: the highest
/// similarity to the query that each document can have, given its compressed embeddings.
#[derive(Debug, Default)]
pub(super) struct RankedCandidates {
    /// The documents with the highest bounds, in descending order.
    pub best: Vec<(f64, Arc<str>)>,
    /// The number of documents that have a bound.
    pub ranked: usize,
    /// The first document that has no bound, with its number of dimensions or its error.
    pub misfit: Option<(Arc<str>, Result<usize, VectorError>)>,
}

impl EmbeddingMatrix {
    fn new(collection: &str, field: &str) -> Self {
        let collection = collection.to_owned();
        let field = field.to_owned();
        let updater = Arc::new(Semaphore::new(1));
        Self {
            collection,
            field,
            updater,
            progress: Mutex::default(),
            rows: RwLock::default(),
            waiting: RwLock::default(),
        }
    }

    /// Includes all writes that the node had before this call. If the search is stopped, the finished rows stay.
    pub fn update(&self, search: &SearchScan<'_>) -> Result<(), FindError> {
        let _updater = search.permit.acquire_yielding(&self.updater)?;
        // Take the position before any document. The next update then finds each change that this one may miss.
        let count = search.node.inner.ring.newest_position();
        let walk = SearchScan::new(search.node, &self.collection, "", None, search.permit);
        let rule_changes = Some(walk.rules().rule_changes());
        self.progress.lock().round += 1;
        let before = *self.progress.lock();
        let after = MatrixProgress { count, rule_changes, ..before };
        match (before.rule_changes == rule_changes).then(|| changed(&walk, before.count, count)).flatten() {
            Some(names) => {
                let copy = |name: &Arc<str>| {
                    let copies = walk.copy(name)?;
                    if copies.is_empty() {
                        self.rows.write().remove(name);
                        self.waiting.write().remove(name);
                    }
                    Ok(copies)
                };
                self.read(&walk, Box::new(names.iter().map(copy)), after)?;
            }
            None => {
                self.read(&walk, walk.slices(&walk.selection(None), &[]), after)?;
                self.rows.write().retain(|_, row| row.round == after.round);
                self.waiting.write().retain(|_, round| *round == after.round);
            }
        }
        *self.progress.lock() = after;
        Ok(())
    }

    /// Finds the `limit` documents with the highest bounds, among the names that start with `scope`.
    pub fn rank(&self, scope: &str, probe: &QueryVector, limit: usize) -> RankedCandidates {
        let rows = self.rows.read();
        // Find the end first. The scan then reads no names, which saves one cache miss for each row.
        let near_end = format!("{scope}{}", char::MAX);
        let mut tail = rows.range::<str, _>((Bound::Included(near_end.as_str()), Bound::Unbounded));
        let end = tail.find(|(name, _)| !name.starts_with(scope));
        let end = end.map_or(Bound::Unbounded, |(name, _)| Bound::Excluded(&**name));
        let mut bounds = Vec::new();
        let mut misfit = None;
        for (name, EmbeddingRow { embeddings, .. }) in rows.range::<str, _>((Bound::Included(scope), end)) {
            match embeddings.as_ref().ok().and_then(|embeddings| probe.cosine_upper_bound(embeddings)) {
                Some(bound) => bounds.push((bound, name)),
                None if misfit.is_none() => {
                    misfit = Some((name.clone(), embeddings.as_ref().map(|it| it.dimensions).map_err(|error| *error)));
                }
                None => {}
            }
        }
        let ranked = bounds.len();
        if ranked > limit {
            bounds.select_nth_unstable_by(limit, |a, b| b.0.total_cmp(&a.0));
            bounds.truncate(limit);
        }
        bounds.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
        RankedCandidates {
            best: bounds.into_iter().map(|(bound, name)| (bound, name.clone())).collect(),
            ranked,
            misfit,
        }
    }

    /// The documents whose texts wait for a vector, among the names that start with `scope`.
    pub fn waiting(&self, scope: &str) -> Vec<Arc<str>> {
        let waiting = self.waiting.read();
        let names = waiting.range::<str, _>((Bound::Included(scope), Bound::Unbounded)).map(|(name, _)| name);
        names.take_while(|name| name.starts_with(scope)).cloned().collect()
    }

    /// The bound of one document.
    pub fn bound(&self, name: &str, probe: &QueryVector) -> Option<f64> {
        probe.cosine_upper_bound(self.rows.read().get(name)?.embeddings.as_ref().ok()?)
    }

    fn read(
        &self,
        walk: &SearchScan<'_>,
        slices: CandidateSlices<'_>,
        progress: MatrixProgress,
    ) -> Result<(), FindError> {
        let rules = walk.rules();
        let text_field = text_field(&self.collection, rules.of(&self.collection).0);
        let text_field = text_field.filter(|_| self.field == EMBEDDING_FIELDS[0]);
        walk.visit_all(slices, &mut |copy, reader| {
            self.set_row(copy, reader, progress);
            if let Some(text_field) = text_field {
                self.set_waiting(&copy.0, lacks_vector(reader, text_field), progress.round);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn set_waiting(&self, name: &Arc<str>, is_waiting: bool, round: u64) {
        if is_waiting {
            self.waiting.write().insert(name.clone(), round);
        } else {
            self.waiting.write().remove(name);
        }
    }

    fn set_row(
        &self,
        (name, _): &CandidateDocument,
        reader: &FieldReader<'_>,
        MatrixProgress { rule_changes, round, .. }: MatrixProgress,
    ) {
        // A new schema can change the value of the same cells.
        let seed = rule_changes.unwrap_or_default();
        // The existence cell, which has no name, says which edits count.
        let version = Some(
            reader
                .cells_of("")
                .chain(reader.cells_of(&self.field))
                .fold(seed, |hash, cell| xxh3_64_with_seed(cell.packed, hash)),
        );
        if let Some(row) = self.rows.write().get_mut(name).filter(|row| row.version == version) {
            row.round = round;
            return;
        }
        let units = reader.field(&self.field).map_or(Ok(Vec::new()), |value| UnitVector::all_of(&value));
        let version = version.filter(|_| !reader.was_resolved());
        match units.map(|units| QuantizedVectors::of(&units)).transpose() {
            Some(embeddings) => self.rows.write().insert(name.clone(), EmbeddingRow { embeddings, version, round }),
            None => self.rows.write().remove(name),
        };
    }
}

/// The documents that changed between two positions of the ring. `None` if the ring has dropped some of the changes.
fn changed(walk: &SearchScan<'_>, mut count: u64, end: u64) -> Option<BTreeSet<Arc<str>>> {
    let mut names = BTreeSet::new();
    while count < end {
        names.extend(walk.node.inner.ring.next_document(&mut count, &walk.scope).ok()?);
    }
    Some(names)
}

#[cfg(test)]
mod tests {
    use folkmoot_contract::{Durability, Embedding, NearestQuery};
    use serde_json::json;

    use super::*;
    use crate::data::find::scheduler::free_unused;
    use crate::data::past::tests::put;
    use crate::data::watch::overflow_ring;
    use crate::{DocumentWrite, Node, WriteBody};

    #[test]
    fn empty_fields_never_push_out_a_matrix_and_small_ones_do_so_late() {
        let matrices = MatrixCache::default();
        let search = |field: String, rows: usize| {
            let row = |n: usize| {
                (n.to_string().into(), EmbeddingRow { embeddings: Err(VectorError::Zero), version: None, round: 0 })
            };
            let matrix = matrices.get_or_create("notes", &field);
            matrix.rows.write().extend((0..rows).map(row));
            Arc::downgrade(&matrix)
        };
        let large = search("large".to_owned(), 10);
        for (rows, rounds, stays) in [(0, 20, true), (1, 5, true), (1, 10, false)] {
            (0..rounds * MATRICES_MAX).for_each(|n| drop(search(format!("{rows} {rounds} {n}"), rows)));
            assert_eq!(large.upgrade().is_some(), stays, "{rounds} rounds with {rows} rows");
        }
    }

    #[tokio::test]
    async fn the_embeddings_of_a_deleted_collection_are_freed_without_another_search() {
        let node = Node::builder().start().await.unwrap();
        let searches = &node.data().state.searches;
        let mut matrices = Vec::new();
        for collection in ["deleted", "kept"] {
            put(&node, &format!("{collection}/a"), json!({ "embedding": [1, 0] })).await;
            node.nearest(collection, NearestQuery::of(Embedding::pack(&[1.0, 0.0]))).await.unwrap();
            matrices.push(Arc::downgrade(&searches.matrices.get_or_create(collection, "embedding")));
        }
        let deletion = DocumentWrite::new("deleted/a".parse().unwrap(), WriteBody::Delete);
        node.write(vec![deletion], Durability::Memory).await.unwrap();
        free_unused(node.data());
        assert_eq!(Vec::from_iter(matrices.iter().map(|matrix| matrix.upgrade().is_some())), [false, true]);
    }

    #[tokio::test]
    async fn a_search_sees_the_changes_that_the_ring_has_dropped() {
        let node = Node::builder().start().await.unwrap();
        let put = |embedding| WriteBody::Put(json!({ "embedding": embedding }).as_object().unwrap().clone());
        let write = async |name: &str, body| {
            node.write(vec![DocumentWrite::new(name.parse().unwrap(), body)], Durability::Memory).await.unwrap();
        };
        let query = NearestQuery::of(Embedding::pack(&[1.0, 0.0]));
        write("notes/good", put(json!([1, 1]))).await;
        write("notes/zero", put(json!([0, 0]))).await;
        assert!(node.nearest("notes", query.clone()).await.unwrap().warning.is_some());
        write("notes/zero", WriteBody::Delete).await;
        write("notes/new", put(json!([1, 0]))).await;
        overflow_ring(node.data());
        let found = node.nearest("notes", query).await.unwrap();
        assert_eq!(found.items.iter().map(|item| item.1.as_str()).collect::<Vec<_>>(), ["new", "good"]);
        assert_eq!(found.warning, None);
    }
}
