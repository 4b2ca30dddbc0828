//! Parses the filter and the field lists of a query, and catches likely mistakes. It refuses the name of a field that
//! does not exist, and warns if the filter compares a field with a value of another type.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use folkmoot_core::document::view::field_names;
use folkmoot_core::query::{Column, FieldMention, FieldPath, FieldReader, Filter, QueryError, shorthands};

use super::defaults::{OF_EXPIRY, is_about_expiry};
use super::scan::{CandidateDocument, SearchScan};
use super::{FindError, Query, unstored};

/// An error lists the fields of this many documents, and a check of nested paths reads as many.
const SAMPLE_DOCUMENTS: usize = 256;
/// An error has at most this many fields from documents.
const SAMPLE_FIELDS_MAX: usize = 200;
/// A check of types reads at most this many documents. It usually ends at the first one.
const TYPED_DOCUMENTS_MAX: usize = 64;

const DOTS_ADVICE: &str = "Write a key with dots like labels[\"example.org/team\"]";

/// The parsed field lists of a query: the fields to sort by, to return, to count by, and to add up.
#[derive(Default)]
pub(super) struct QueryColumns {
    pub sort: Vec<Column>,
    pub select: Vec<Column>,
    pub count_by: Vec<Column>,
    pub sum: Vec<Column>,
}

impl QueryColumns {
    /// True if the answer has groups instead of documents.
    pub fn is_count(&self) -> bool {
        !self.count_by.is_empty() || !self.sum.is_empty()
    }
}

impl SearchScan<'_> {
    /// Sets the filter, and returns the other parts of the query.
    pub fn parse(&mut self, query: &Query) -> Result<QueryColumns, FindError> {
        self.filter = query.filter.as_deref().map(Filter::parse).transpose().map_err(|e| self.refuse("where", e))?;
        let list = |part, text: &Option<String>| {
            text.as_deref().map_or(Ok(Vec::new()), Column::parse_list).map_err(|error| self.refuse(part, error))
        };
        let sort = list("sort", &query.sort)?;
        let select = list("select", &query.select)?;
        let count_by = list("count_by", &query.count_by)?;
        let sum = list("sum", &query.sum)?;
        if select.iter().chain(&count_by).chain(&sum).any(|column| column.descending) {
            return Err(FindError::Combination("a minus before a field is only for sorting: remove it"));
        }
        if [&count_by, &sum].iter().any(|list| list.len() > 1 || !list.is_empty() && sort.len() + select.len() > 0) {
            return Err(FindError::Combination("a count takes one field, and cannot be sorted or select fields"));
        }
        // Each selected value is a copy. So a page could grow to many times the size of its documents.
        if select.iter().enumerate().any(|(n, column)| select[..n].iter().any(|it| it.path.overlaps(&column.path))) {
            return Err(FindError::Combination("`select` has a field twice, or a field and its member: remove one"));
        }
        let columns = QueryColumns { sort, select, count_by, sum };
        self.check_stored(query, &columns)?;
        Ok(columns)
    }

    /// Refuses the fields of which the documents have only a part, or warns if the query insists on them.
    fn check_stored(&self, query: &Query, columns: &QueryColumns) -> Result<(), FindError> {
        for (part, text, mention) in self.mentions(query, columns) {
            unstored::refuse_unstored(self.collection, text.as_deref().unwrap_or_default(), [mention])
                .map_err(|error| FindError::Query { part, error })?;
        }
        let listed = [&columns.sort, &columns.select, &columns.count_by, &columns.sum].into_iter().flatten();
        let fields = self.filter.iter().flat_map(Filter::fields).chain(listed.filter_map(|column| column.path.field()));
        self.warning.replace(unstored::warning(self.collection, fields));
        Ok(())
    }

    /// The bare names in a query, each with the name and the text of its part.
    fn mentions<'q>(
        &'q self,
        query: &'q Query,
        columns: &'q QueryColumns,
    ) -> Vec<(&'static str, &'q Option<String>, &'q FieldMention)> {
        let in_filter = self.filter.iter().flat_map(Filter::mentions).map(|mention| ("where", &query.filter, mention));
        let mut mentions = Vec::from_iter(in_filter);
        for (part, text, columns) in [
            ("sort", &query.sort, &columns.sort),
            ("select", &query.select, &columns.select),
            ("count_by", &query.count_by, &columns.count_by),
            ("sum", &query.sum, &columns.sum),
        ] {
            mentions.extend(columns.iter().filter_map(|column| Some((part, text, column.mention.as_ref()?))));
        }
        mentions
    }

    /// Fails if a bare name is neither in the schema nor in any document. Usually the first document has all names.
    /// If there are no documents, it accepts all names, because the result is empty anyway.
    pub fn check_names(&self, query: &Query, columns: &QueryColumns) -> Result<(), FindError> {
        let mut unknown = self.mentions(query, columns);
        let declared = self.declared();
        let schema = self.node.schema_of(self.collection);
        unknown.retain(|(_, _, mention)| !declared.contains(schema.current_name(&mention.field)));
        let selection = self.selection(None);
        let mut has_documents = false;
        let mut slices = self.slices(&selection, &[]);
        while let Some(&(part, text, mention)) = unknown.first() {
            let Some(slice) = slices.next().transpose()? else {
                let refuse = || self.refuse(part, mention.unknown_field_error(text.as_deref().unwrap_or_default()));
                if !has_documents && !self.has_prefix() {
                    let warning = format!("`{}` has no documents. Check the name of the collection", self.collection);
                    self.warning.replace(Some(warning));
                }
                return if has_documents { Err(refuse()) } else { Ok(()) };
            };
            has_documents |= !slice.is_empty();
            unknown.retain(|(_, _, FieldMention { field, .. })| {
                !slice
                    .iter()
                    .any(|(_, document)| document.cells_of(field).any(|cell| cell.live_entries().next().is_some()))
            });
        }
        self.check_members(query, columns)
    }

    /// Warns of a path into a field at which no document has a value. It is no error, because the keys of a map come
    /// and go. A warning is not worth a scan, so this reads only the first documents. In a larger collection, the search
    /// itself goes on looking, and [`SearchScan::warn_of_unseen_paths`] reports what it has not found.
    fn check_members(&self, query: &Query, columns: &QueryColumns) -> Result<(), FindError> {
        let schema = self.node.schema_of(self.collection);
        let indexed = Vec::from_iter(schema.index.iter().map(|name| FieldPath::of_schema(name)));
        let paths = self.mentions(query, columns).into_iter().map(|(_, _, mention)| &mention.path);
        let nested = Vec::from_iter(paths.filter(|path| !path.steps().is_empty() && !indexed.contains(path)).cloned());
        // The search for a few listed ids must not read other documents.
        if nested.is_empty() || self.filter.as_ref().is_some_and(|filter| filter.ids().is_some()) {
            return Ok(());
        }
        self.unseen_paths.replace(nested);
        let selection = self.selection(None);
        let mut count = 0;
        self.visit_all(self.slices(&selection, &[]), &mut |copy, reader| {
            count += 1;
            self.note_seen_paths(copy, reader);
            let is_done = self.unseen_paths.borrow().is_empty() || count == SAMPLE_DOCUMENTS;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        let has_read_all = count < SAMPLE_DOCUMENTS;
        if has_read_all && let Some(path) = self.unseen_paths.take().first().filter(|_| count > 0) {
            let scope = if self.has_prefix() { " with this prefix" } else { "" };
            self.warn(|| format!("no document{scope} has a value at `{path}`. {DOTS_ADVICE}"));
        }
        Ok(())
    }

    pub fn note_seen_paths(&self, copy: &CandidateDocument, reader: &FieldReader<'_>) {
        self.unseen_paths.borrow_mut().retain(|path| path.read(&self.queried(copy, reader)).is_null());
    }

    /// Call this at the end of a search.
    pub fn warn_of_unseen_paths(&self) {
        if let Some(path) = self.unseen_paths.take().first() {
            self.warn(|| format!("no document that this search has read has a value at `{path}`. {DOTS_ADVICE}"));
        }
    }

    /// Explains an empty result, if the filter compares a field with a value of another type.
    pub fn check_types(&self) -> Result<(), FindError> {
        let Some(mut check) = self.filter.as_ref().map(Filter::type_check).filter(|check| !check.is_done()) else {
            return Ok(());
        };
        let selection = self.selection(None);
        let mut count = 0;
        self.visit_all(self.slices(&selection, &[]), &mut |_, reader| {
            check.observe(reader);
            count += 1;
            let is_done = check.is_done() || count == TYPED_DOCUMENTS_MAX;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if let Some(mistake) = check.into_mismatch() {
            self.warning.replace(Some(format!("no document matches. In the first documents, {mistake}")));
        }
        Ok(())
    }

    /// The fields that the schema names, and the shorthands of the collection.
    fn declared(&self) -> BTreeSet<String> {
        let schema = self.node.inner.replica.read().schemas().of(self.collection).0.clone();
        let indexed = schema.index.iter().filter_map(|name| FieldPath::of_schema(name).field().map(str::to_owned));
        let short = shorthands(self.collection).iter().map(|(name, _)| (*name).to_owned());
        let of_expiry = OF_EXPIRY.into_iter().filter(|name| is_about_expiry(&schema, name)).map(str::to_owned);
        schema.fields.keys().cloned().chain(indexed).chain(short).chain(of_expiry).collect()
    }

    /// Adds the fields that exist to an error.
    fn refuse(&self, part: &'static str, error: QueryError) -> FindError {
        let selection = self.selection(None);
        let mut fields = BTreeSet::new();
        let schema = self.node.schema_of(self.collection);
        for (_, document) in self.slices(&selection, &[]).map_while(Result::ok).flatten().take(SAMPLE_DOCUMENTS) {
            for name in field_names(&document).map(|name| schema.current_name(name)) {
                if fields.len() < SAMPLE_FIELDS_MAX && !fields.contains(name) {
                    fields.insert(name.to_owned());
                }
            }
        }
        // The caller may have access to this prefix only. The schema also describes the other documents.
        let declared = if self.has_prefix() { BTreeSet::new() } else { self.declared() };
        FindError::Query { part, error: error.with_fields(fields.into_iter().chain(declared)) }
    }
}
