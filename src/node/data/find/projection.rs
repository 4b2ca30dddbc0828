//! Answers `select`: reads the selected values of a document, and as little else as it can.

use folkmoot_core::conflict::detector::id_of;
use folkmoot_core::document::{Document, NamedParts, Schema, path};
use folkmoot_core::query::Column;

use super::defaults::{Queried, WithFormerNames, expired_of, is_about_expiry};
use super::scan::{CandidateDocument, SearchScan};
use crate::ResolvedDocument;
use crate::data::read::resolve_parts_of_copy;

impl SearchScan<'_> {
    /// Like [`SearchScan::resolve`], with only the selected values.
    pub fn resolve_selected(&self, copy: &CandidateDocument, columns: &[Column]) -> Option<(String, ResolvedDocument)> {
        let rules = self.rules();
        let schema = rules.of(self.collection).0;
        let id = id_of(&copy.0);
        let parts = self.parts_to_read(&copy.1, columns, schema);
        let mut resolved = match parts.and_then(|parts| resolve_parts_of_copy(self.node, &rules, copy, &parts)) {
            Some(resolved) => resolved,
            None => self.resolve(copy)?.1,
        };
        keep_selected(self.collection, schema, id, &mut resolved, columns);
        Some((id.to_owned(), resolved))
    }

    /// The cells from which the selected values come. `None` stands for the whole document.
    pub fn selected_cells(&self, document: &Document, columns: &[Column]) -> Option<Document> {
        let rules = self.rules();
        let schema = rules.of(self.collection).0;
        Some(self.parts_to_read(document, columns, schema)?.excerpt(document, schema))
    }

    /// `None` if it is no slower to read the whole document: it is small, or had to be rebuilt from the history.
    fn parts_to_read(&self, document: &Document, columns: &[Column], schema: &Schema) -> Option<NamedParts> {
        if columns.is_empty() || document.pages().len() == 1 || self.past.is_some() {
            return None;
        }
        let mut parts = NamedParts::default();
        for column in columns {
            column.path.add_to(&mut parts, self.collection);
        }
        if columns.iter().filter_map(|column| column.path.field()).any(|name| is_about_expiry(schema, name)) {
            for (name, _) in schema.fields.iter().filter(|(_, field)| field.ttl_ms.is_some()) {
                parts.add(name, None);
            }
        }
        Some(parts)
    }
}

/// Also drops what is noted about the other fields, such as their siblings and whether they have expired.
fn keep_selected(collection: &str, schema: &Schema, id: &str, resolved: &mut ResolvedDocument, columns: &[Column]) {
    let of_expiry = expired_of(resolved, schema);
    let ResolvedDocument { view, expired, stale, .. } = resolved;
    let fields = (collection, id, &view.fields);
    let document = WithFormerNames(&fields, schema);
    let document = Queried { document: &document, expired: || of_expiry.clone() };
    let value = |column: &Column| (column.name.clone(), column.path.read(&document).into_owned());
    view.fields = columns.iter().map(value).collect();
    let is_selected = |name: &str| {
        columns
            .iter()
            .flat_map(|column| [column.path.field(), column.path.shorthand_field(collection)])
            .flatten()
            .map(|field| schema.current_name(field))
            .any(|field| field == name)
    };
    view.siblings.retain(|name, _| is_selected(&path::field(name)));
    view.ttl_ms.retain(|name, _| is_selected(name));
    for names in [&mut view.inferred, &mut view.defaulted, &mut view.decided, expired, stale] {
        names.retain(|name| is_selected(name));
    }
}
