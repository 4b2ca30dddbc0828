//! Visits the documents that match a filter, in the order of their ids.
//!
//! There are three ways to get the candidates. A *scan* reads all documents. A *lookup* gets a few documents from an
//! index in one step. If the index has many candidates, a *sieve* walks the ids and asks the index about each one.
//!
//! None of them walks an index in several steps. Between two steps, a write could move a document into the part that is
//! already read, and the search would miss it. Each way copies from the present state, and rewinds the copies to the
//! [`Snapshot`] of the search. So a search shows one state.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::sync::Arc;

use folkmoot_contract::Explanation;
use folkmoot_core::conflict::detector::id_of;
use folkmoot_core::document::{Document, exists};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::schemas::Schemas;
use folkmoot_core::history::archive::Selection;
use folkmoot_core::query::{
    FieldPath, FieldReader, FieldReaderContext, FieldSource, Filter, KeyRanges, SecondaryIndex, UndecidedReason,
};

use super::FindError;
use super::defaults::{Queried, expired_of, has_default};
use super::scheduler::SearchPermit;
use crate::ResolvedDocument;
use crate::data::past::PastError;
use crate::data::read::resolve_copy_under;
use crate::data::snapshot::{DocumentCopy, Snapshot};
use crate::data::{DataNode, past};
use crate::runtime::replica_lock::ReplicaReadGuard;

/// A lookup copies at most this many documents. That takes about 1 ms.
const LOOKUP_MAX: usize = 4_096;
/// The work of one slice, during which the lock is held. Each id costs 1. A slice takes less than 1 ms.
const SLICE_COST: usize = 16_384;
/// A walk often needs only its next few documents. So it begins with a slice of this cost, and doubles it each time.
const FIRST_SLICE_COST: usize = 128;
/// The cost of copying one page of a document.
const PAGE_COST: usize = 32;

/// A document that a search must test against its filter: its name, and a copy that can be read without the replica's
/// lock.
pub(super) type CandidateDocument = DocumentCopy;
/// An indexed field, and the ranges in which its value must lie for a document to match. It lets a search skip
/// documents with the help of the index.
pub(super) type IndexRestriction = (FieldPath, KeyRanges);
/// The callback that a search calls for each matching document. It returns `Break` to end the search early.
pub(super) type MatchVisitor<'a> =
    &'a mut dyn FnMut(&CandidateDocument, &FieldReader<'_>) -> Result<ControlFlow<()>, FindError>;
/// Copies of the candidates of a search, in batches that are small enough to copy under the replica's lock.
pub(super) type CandidateSlices<'a> = Box<dyn Iterator<Item = Result<Vec<CandidateDocument>, FindError>> + 'a>;

/// One search's pass over the documents of a collection, in the live state or in a past one.
pub(super) struct SearchScan<'a> {
    pub node: &'a DataNode,
    pub collection: &'a str,
    /// The start of all names: the collection, a slash and the prefix.
    pub scope: String,
    pub filter: Option<Filter>,
    /// `None` for the live state.
    pub past: Option<past::MomentReader<'a>>,
    /// The live state. A search of the past uses only its schemas and policies.
    snapshot: RefCell<Snapshot>,
    pub permit: &'a SearchPermit,
    pub explanation: RefCell<Explanation>,
    pub warning: RefCell<Option<String>>,
    /// The nested paths of the query at which no document has had a value so far.
    pub unseen_paths: RefCell<Vec<FieldPath>>,
    /// True if the walk wanted an index while none was ready.
    pub missed_indexes: Cell<bool>,
    /// The walk leaves out the names that start with this text.
    skipped_folder: RefCell<Option<String>>,
}

impl<'a> SearchScan<'a> {
    /// A walk without a filter.
    pub fn new(
        node: &'a DataNode,
        collection: &'a str,
        prefix: &str,
        past: Option<past::MomentReader<'a>>,
        permit: &'a SearchPermit,
    ) -> Self {
        let scope = format!("{collection}/{prefix}");
        Self {
            node,
            collection,
            snapshot: RefCell::new(Snapshot::take(node, &scope)),
            scope,
            filter: None,
            past,
            permit,
            explanation: RefCell::default(),
            warning: RefCell::default(),
            unseen_paths: RefCell::default(),
            missed_indexes: false.into(),
            skipped_folder: RefCell::default(),
        }
    }

    /// The schemas and policies under which the search reads documents.
    pub fn rules(&self) -> Arc<Schemas> {
        self.snapshot.borrow().rules.clone()
    }

    /// Visits the matching documents with names after `after`. It may leave out those that `narrowed` excludes.
    pub fn for_each_match(
        &self,
        after: Option<&str>,
        narrowed: Option<IndexRestriction>,
        visit: MatchVisitor<'_>,
    ) -> Result<(), FindError> {
        let of_filter = self.filter.iter().flat_map(|filter| self.restrictions(filter));
        self.for_each_match_within(after, &of_filter.chain(narrowed).collect::<Vec<_>>(), visit)
    }

    /// Like [`SearchScan::for_each_match`]. It may leave out the documents that `restrictions` exclude.
    pub fn for_each_match_within(
        &self,
        after: Option<&str>,
        restrictions: &[IndexRestriction],
        visit: MatchVisitor<'_>,
    ) -> Result<(), FindError> {
        if let Some(copies) = self.copy_listed(after) {
            return self.visit_matching(Box::new([Ok(copies)].into_iter()), visit);
        }
        let selection = self.selection(after);
        restrictions.iter().for_each(|(path, _)| self.record_index_use(path));
        match self.lookup(restrictions, after).or_else(|| self.lookup_alternatives(after)) {
            Some(copies) => self.visit_matching(Box::new([Ok(copies)].into_iter()), visit),
            None => self.visit_matching(self.slices(&selection, restrictions), visit),
        }
    }

    /// Visits those documents of `slices` that match.
    pub fn visit_matching(&self, slices: CandidateSlices<'_>, visit: MatchVisitor<'_>) -> Result<(), FindError> {
        self.visit_all(slices, &mut |copy, reader| {
            // `visit` may wait for other searches, so it must not have the share.
            let share = self.filter.as_ref().and_then(|_| self.node.inner.memory.trees.reserve_at_most(&copy.1));
            let is_match = self.matches(copy, reader);
            drop(share);
            if is_match { visit(copy, reader) } else { Ok(ControlFlow::Continue(())) }
        })
    }

    /// Visits all documents of `slices`.
    pub fn visit_all(&self, slices: CandidateSlices<'_>, visit: MatchVisitor<'_>) -> Result<(), FindError> {
        let rules = self.rules();
        let schema = rules.of(self.collection).0;
        let resolve =
            |name: &str, document: &Document| Some(resolve_copy_under(self.node, Some(&rules), name, document)?.view);
        let mut replica_table = folkmoot_core::clock::ReplicaTable::default();
        for slice in slices {
            let slice = slice?;
            let replica = self.node.inner.replica.read();
            // The table only grows. It is copied after the documents, so it has all of their replicas.
            if replica_table.len() != replica.state().replica_table().len() {
                replica_table = replica.state().replica_table().clone();
            }
            drop(replica);
            let source = FieldReaderContext { schema, replica_table: &replica_table, resolve: &resolve };
            for copy in &slice {
                self.permit.yield_point()?;
                if self.skipped_folder.borrow().as_deref().is_some_and(|folder| copy.0.starts_with(folder)) {
                    continue;
                }
                let readable = self.node.requester.redact_stored(&copy.0, &copy.1);
                let reader = FieldReader::new(source, &copy.0, &readable);
                if visit(copy, &reader)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Leaves out the rest of the folder that has this name. See [`Paging::delimiters`](super::Paging::delimiters).
    pub fn skip_folder_of(&self, name: &str, delimiters: &str) {
        let Some(rest) = name.strip_prefix(&self.scope) else { return };
        if let Some((at, delimiter)) = rest.char_indices().find(|(_, character)| delimiters.contains(*character)) {
            self.skipped_folder.replace(Some(format!("{}{}{delimiter}", self.scope, &rest[..at])));
        }
    }

    /// Where the walk can continue, if that saves it the names of the skipped folder that follow `after`.
    fn end_of_skipped_folder(&self, after: Option<&str>) -> Option<Arc<str>> {
        let end = format!("{}{}", self.skipped_folder.borrow().as_deref()?, char::MAX);
        (after? < end.as_str()).then(|| end.into())
    }

    pub fn selection(&self, after: Option<&str>) -> Selection {
        let after = after.filter(|after| *after >= self.scope.as_str()).map(str::to_owned);
        Selection { after, ..Selection::prefix(&self.scope) }
    }

    /// Copies the existing documents, slice by slice. It sieves them with those indexes that are ready.
    pub fn slices<'s>(&'s self, selection: &'s Selection, restrictions: &'s [IndexRestriction]) -> CandidateSlices<'s> {
        if let Some(past) = &self.past {
            return Box::new(past.listed(selection).map(|found| {
                self.permit.yield_point()?;
                let (name, document) = found.map_err(PastError::from)?;
                Ok(exists(&document).then(|| (name.into(), document)).into_iter().collect())
            }));
        }
        let mut after: Option<Arc<str>> = selection.after.as_deref().map(Arc::from);
        let mut is_over = false;
        let mut cost_max = FIRST_SLICE_COST;
        Box::new(std::iter::from_fn(move || {
            if let Some(end) = self.end_of_skipped_folder(after.as_deref()) {
                after = Some(end);
                cost_max = FIRST_SLICE_COST;
            }
            let replica = (!is_over).then(|| self.lock_for(restrictions))?;
            let sieve = self.sieve(&replica, restrictions);
            let mut copies = Vec::new();
            let mut cost = 0;
            let mut last = None;
            for (name, number) in replica.state().numbers_with_prefix(&selection.prefix, after.as_deref()) {
                if let Some((_, document)) =
                    passes(&sieve, number).then(|| replica.state().visible_by_number(number)).flatten()
                {
                    cost += PAGE_COST * document.pages().len();
                    copies.push((name.clone(), document.clone()));
                }
                cost += 1;
                if cost >= cost_max {
                    last = Some(name.clone());
                    break;
                }
            }
            drop(sieve);
            let mut snapshot = self.snapshot.borrow_mut();
            let copies =
                snapshot.rewind(self.node, replica, copies, &selection.prefix, after.as_deref(), last.as_deref());
            is_over = last.is_none();
            after = last;
            cost_max = (2 * cost_max).min(SLICE_COST);
            Some(self.permit.yield_point().map(|()| copies))
        }))
    }

    /// Copies one document. The result is empty if it does not exist.
    pub fn copy(&self, name: &Arc<str>) -> Result<Vec<CandidateDocument>, FindError> {
        let document = match &self.past {
            Some(past) => {
                let found = past.documents(&Selection::document(name)).next();
                found.transpose().map_err(PastError::from)?.map(|(_, document)| document)
            }
            None => self.snapshot.borrow_mut().copy(self.node, [name]).pop().map(|(_, document)| document),
        };
        self.permit.yield_point()?;
        Ok(document.filter(exists).map(|document| (name.clone(), document)).into_iter().collect())
    }

    /// Copies the documents that have changed since the search began, as they were before.
    pub fn copy_changed(&self) -> Vec<CandidateDocument> {
        self.snapshot.borrow_mut().copy_changed(self.node)
    }

    /// The id and the contents of a copy.
    pub fn resolve(&self, (name, document): &CandidateDocument) -> Option<(String, ResolvedDocument)> {
        let resolved = match &self.past {
            Some(past) => past.resolve(name, document),
            None => resolve_copy_under(self.node, Some(&self.rules()), name, document),
        };
        Some((id_of(name).to_owned(), resolved?))
    }

    /// Calls `read` under the lock, if the path has an index that is ready. From then on, the search shows the state
    /// that this index had, so call this before you collect any results.
    pub fn with_index<R>(&self, path: &FieldPath, read: impl FnOnce(&SecondaryIndex) -> Option<R>) -> Option<R> {
        // An index has all documents of the collection, and only their current values.
        if self.past.is_some() || self.has_prefix() || self.has_default(path) {
            return None;
        }
        let replica = self.read_indexed();
        let indexes = replica.indexes().of(self.collection, replica.documents());
        let result = read(&indexes.iter().find(|field| field.path == *path)?.index);
        let snapshot = Snapshot::of(self.node, &replica, &self.scope);
        drop(replica);
        self.snapshot.replace(snapshot);
        result
    }

    pub fn has_prefix(&self) -> bool {
        self.scope.len() > self.collection.len() + 1
    }

    pub fn record_index_use(&self, path: &FieldPath) {
        let indexes = &mut self.explanation.borrow_mut().indexes;
        let name = path.to_string();
        indexes.extend((!indexes.contains(&name)).then_some(name));
    }

    /// The restrictions of the filter on indexed fields.
    pub fn restrictions(&self, filter: &Filter) -> Vec<IndexRestriction> {
        self.indexed_paths().into_iter().filter_map(|path| filter.ranges(&path).map(|ranges| (path, ranges))).collect()
    }

    /// The paths whose indexes this search can use.
    fn indexed_paths(&self) -> Vec<FieldPath> {
        if self.past.is_some() {
            return Vec::new();
        }
        let replica = self.read_indexed();
        let paths: Vec<FieldPath> =
            replica.indexes().of(self.collection, replica.documents()).iter().map(|field| field.path.clone()).collect();
        drop(replica);
        paths.into_iter().filter(|path| !self.has_default(path)).collect()
    }

    /// Copies the documents whose ids the filter lists, sorted by name. `None` if it lists none.
    fn copy_listed(&self, after: Option<&str>) -> Option<Vec<CandidateDocument>> {
        let ids = self.filter.as_ref().filter(|_| self.past.is_none())?.ids()?;
        let mut names = Vec::from_iter(ids.iter().map(|id| Arc::<str>::from(format!("{}/{id}", self.collection))));
        names.retain(|name| name.starts_with(&self.scope) && Some(&**name) > after);
        self.record_index_use(&FieldPath::default());
        Some(self.snapshot.borrow_mut().copy(self.node, &names))
    }

    /// Copies all candidates, sorted by name. `None` if there are too many.
    fn lookup(&self, restrictions: &[IndexRestriction], after: Option<&str>) -> Option<Vec<CandidateDocument>> {
        let replica = self.lock_for(restrictions);
        let sieve = self.sieve(&replica, restrictions);
        let mut numbers = sieve.iter().find_map(|(index, ranges)| index.lookup(ranges, LOOKUP_MAX))?;
        numbers.retain(|number| passes(&sieve, *number));
        drop(sieve);
        self.copy_numbered(replica, numbers, after)
    }

    /// Like [`SearchScan::lookup`], for a filter whose `||` joins conditions on different indexed fields.
    fn lookup_alternatives(&self, after: Option<&str>) -> Option<Vec<CandidateDocument>> {
        let alternatives = self.filter.as_ref()?.alternatives(&self.indexed_paths())?;
        let replica = self.read_indexed();
        let indexes = self.sieve(&replica, &alternatives);
        if indexes.len() < alternatives.len() {
            return None;
        }
        let mut numbers = Vec::new();
        for (index, ranges) in indexes {
            numbers.extend(index.lookup(ranges, LOOKUP_MAX - numbers.len())?);
        }
        numbers.sort_unstable();
        numbers.dedup();
        let copies = self.copy_numbered(replica, numbers, after)?;
        alternatives.iter().for_each(|(path, _)| self.record_index_use(path));
        Some(copies)
    }

    /// Copies the documents that an index has found under this lock, sorted by name. `None` if they are too large.
    fn copy_numbered(
        &self,
        replica: ReplicaReadGuard<'_>,
        numbers: Vec<u32>,
        after: Option<&str>,
    ) -> Option<Vec<CandidateDocument>> {
        replica.state().prefetch(&numbers);
        let mut copies = Vec::with_capacity(numbers.len());
        let mut pages = 0;
        for number in numbers {
            let Some((name, document)) = replica.state().visible_by_number(number) else { continue };
            if name.starts_with(&self.scope) && Some(&**name) > after {
                pages = Some(pages + document.pages().len()).filter(|pages| *pages <= 2 * LOOKUP_MAX)?;
                copies.push((name.clone(), document.clone()));
            }
        }
        Some(self.snapshot.borrow_mut().rewind(self.node, replica, copies, &self.scope, after, None))
    }

    fn lock_for(&self, restrictions: &[IndexRestriction]) -> ReplicaReadGuard<'_> {
        if restrictions.is_empty() { self.node.inner.replica.read() } else { self.read_indexed() }
    }

    fn read_indexed(&self) -> ReplicaReadGuard<'_> {
        let replica = self.node.inner.replica.read_indexed(self.collection);
        self.missed_indexes
            .set(self.missed_indexes.get() || replica.indexes().of(self.collection, replica.documents()).is_empty());
        replica
    }

    fn sieve<'r>(
        &self,
        replica: &'r Replica,
        restrictions: &'r [IndexRestriction],
    ) -> Vec<(&'r SecondaryIndex, &'r KeyRanges)> {
        if !self.snapshot.borrow().has_rules_of(replica) {
            return Vec::new();
        }
        let indexes = replica.indexes().of(self.collection, replica.documents());
        let find = |path: &FieldPath| indexes.iter().find(|field| field.path == *path).map(|field| &field.index);
        restrictions.iter().filter_map(|(path, ranges)| Some((find(path)?, ranges))).collect()
    }

    /// A document with all that a query can name in it.
    pub fn queried<'s>(&'s self, copy: &'s CandidateDocument, reader: &'s FieldReader<'_>) -> impl FieldSource + 's {
        Queried { document: reader, expired: || expired_of(&self.resolve(copy)?.1, self.rules().of(self.collection).0) }
    }

    fn has_default(&self, path: &FieldPath) -> bool {
        has_default(self.collection, self.rules().of(self.collection).0, path)
    }

    /// An answer has only the first warning.
    pub fn warn(&self, warning: impl FnOnce() -> String) {
        self.warning.borrow_mut().get_or_insert_with(warning);
    }

    fn matches(&self, copy: &CandidateDocument, reader: &FieldReader<'_>) -> bool {
        self.explanation.borrow_mut().examined += 1;
        self.note_seen_paths(copy, reader);
        match self.filter.as_ref().map_or(Ok(true), |filter| filter.test(&self.queried(copy, reader))) {
            Ok(matches) => matches,
            Err(UndecidedReason::Null) => false,
            Err(UndecidedReason::Failed(cause)) => {
                self.warn(|| format!("the filter fails for {}, so this document is left out: {cause}", copy.0));
                false
            }
        }
    }
}

fn passes(sieve: &[(&SecondaryIndex, &KeyRanges)], number: u32) -> bool {
    sieve.iter().all(|(index, ranges)| index.may_match(number, ranges))
}
