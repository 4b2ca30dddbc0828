//! Reads single fields of a stored document. This is much faster than reading all of its fields.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};

use serde_json::Value as Json;

use super::{FieldPath, FieldSource, SortKey};
use crate::clock::ReplicaTable;
use crate::conflict::detector::id_of;
use crate::crdt::collaborative::WHOLE_BYTES_MAX;
use crate::document::address::collection_of;
use crate::document::patch::text_bytes;
use crate::document::{CellRef, Document, DocumentView, FieldReadResult, KeyLookup, Schema};

/// A string of up to this many bytes is as fast to read as a number.
const SHORT_MAX: usize = 64;

/// A callback that returns a document with its conflicts resolved. The first argument is the document's name.
pub type ResolveFn<'a> = &'a dyn Fn(&str, &Document) -> Option<DocumentView>;

/// What a [`FieldReader`] needs to decode the stored documents of one collection: the schema, the ids of the replicas,
/// and a way to resolve conflicts.
#[derive(Clone, Copy)]
pub struct FieldReaderContext<'a> {
    /// The schema of the collection.
    pub schema: &'a Schema,
    /// Gives the ids of the replicas that wrote the values.
    pub replica_table: &'a ReplicaTable,
    /// Chooses among concurrent values.
    pub resolve: ResolveFn<'a>,
}

/// Reads single fields of one stored document for a query, and decodes each only on demand. The document must exist.
/// Resolving its conflicts is expensive, so that happens only if a contested field is read.
pub struct FieldReader<'a> {
    context: FieldReaderContext<'a>,
    name: &'a str,
    document: &'a Document,
    resolved: OnceCell<Option<DocumentView>>,
    decoded: Cell<usize>,
}

impl<'a> FieldReader<'a> {
    /// Prepares to read a document. Fields are decoded on demand.
    pub fn new(context: FieldReaderContext<'a>, name: &'a str, document: &'a Document) -> Self {
        Self { context, name, document, resolved: OnceCell::new(), decoded: Cell::new(0) }
    }

    /// The cells of a field that have a value.
    pub fn cells_of<'s>(&'s self, field: &'s str) -> impl Iterator<Item = CellRef<'s>> {
        self.context.schema.cells_of(self.document, field)
    }

    /// True if a read needed the whole document.
    pub fn was_resolved(&self) -> bool {
        self.resolved.get().is_some()
    }

    /// The stored bytes of the lists, objects and long strings that were read.
    pub fn decoded_bytes(&self) -> usize {
        self.decoded.get()
    }

    /// The key of the document in an index. A large field is not read, because every write would have to wait for it.
    pub fn index_key(&self, path: &FieldPath) -> SortKey {
        let is_small = matches!(self.document.pages(), [page] if page.bytes().len() <= WHOLE_BYTES_MAX);
        if !is_small
            && path.field().into_iter().chain(path.shorthand_field(self.collection())).any(|it| self.is_large(it))
        {
            return SortKey::unread();
        }
        SortKey::of(&path.read(self))
    }

    fn is_large(&self, field: &str) -> bool {
        let mut bytes = 0;
        self.cells_of(field).any(|cell| {
            bytes += cell.key.len() + cell.packed.len();
            bytes > WHOLE_BYTES_MAX
        })
    }
}

impl FieldSource for FieldReader<'_> {
    fn collection(&self) -> &str {
        collection_of(self.name)
    }

    fn id(&self) -> &str {
        id_of(self.name)
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        match FieldReadResult::of(self.document, name, self.context.schema, self.context.replica_table) {
            FieldReadResult::Missing => None,
            FieldReadResult::Plain(value) => {
                if is_long(&value) {
                    let cells = self.cells_of(name).map(|cell| cell.key.len() + cell.packed.len());
                    self.decoded.set(self.decoded.get() + cells.sum::<usize>());
                }
                Some(Cow::Owned(value))
            }
            FieldReadResult::Contested => {
                let view = self.resolved.get_or_init(|| (self.context.resolve)(self.name, self.document));
                view.as_ref()?.fields.get(self.context.schema.current_name(name)).map(Cow::Borrowed)
            }
        }
    }

    fn key(&self, field: &str, key: &str) -> KeyLookup<'_> {
        let lookup = KeyLookup::of(self.document, field, key, self.context.schema, self.context.replica_table);
        if let KeyLookup::Found(value) = &lookup
            && is_long(value)
        {
            self.decoded.set(self.decoded.get() + text_bytes(value));
        }
        lookup
    }
}

fn is_long(value: &Json) -> bool {
    value.is_array() || value.is_object() || value.as_str().is_some_and(|text| text.len() > SHORT_MAX)
}

impl std::fmt::Debug for FieldReaderContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for FieldReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reader").field(&self.name).finish()
    }
}
