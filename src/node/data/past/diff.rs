//! Lists the documents that differ between two moments of the history, with their changed fields.

use std::cmp::{Ordering, max_by_key};

use folkmoot_contract::{Diff, DocumentDiff};
use folkmoot_core::clock::Dot;
use folkmoot_core::document::Document;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::history::archive::{ArchiveError, Selection};

use super::state::{DocumentIter, resolve_copy};
use super::{Moment, PAGE_BYTES_MAX, PastError, weight_of_document};
use crate::History;
use crate::runtime::names::is_internal;
use crate::runtime::replica_lock::block_in_place;

/// The name of a document, and its content at the two moments that are compared. The content is empty at a moment at
/// which there was no such document.
type VersionPair = (String, [Document; 2]);

/// Pairs the documents of two states by name. Skips documents that have the same writes in both. Also skips the
/// records of idempotency keys: a restore must not let a repeat count again.
pub(super) fn differing_documents(
    a: DocumentIter<'_>,
    b: DocumentIter<'_>,
) -> impl Iterator<Item = Result<VersionPair, ArchiveError>> {
    let mut a = a.peekable();
    let mut b = b.peekable();
    let pairs = std::iter::from_fn(move || {
        let order = match (a.peek(), b.peek()) {
            (None, None) => return None,
            (Some(Ok((a, _))), Some(Ok((b, _)))) => a.cmp(b),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            _ => Ordering::Greater,
        };
        let mut pair = || {
            let a = a.next_if(|_| order.is_le()).transpose()?.unwrap_or_default();
            let b = b.next_if(|_| order.is_ge()).transpose()?.unwrap_or_default();
            Ok((if order.is_le() { a.0 } else { b.0 }, [a.1, b.1]))
        };
        Some(pair())
    });
    pairs.filter(|pair| !pair.as_ref().is_ok_and(|(name, [a, b])| is_internal(name) || dots(a).eq(dots(b))))
}

fn dots(document: &Document) -> impl Iterator<Item = Dot> {
    document.cells().flat_map(|cell| cell.live_entries()).map(|entry| entry.dot)
}

impl History {
    /// Lists up to `limit` documents that differ between two moments. Fields without history are not compared.
    #[doc(hidden)]
    pub async fn diff(
        &self,
        selection: &Selection,
        from: &Moment,
        to: &Moment,
        limit: usize,
    ) -> Result<Diff, PastError> {
        let from = self.state_at(selection, from).await?;
        let to = self.state_at(selection, to).await?;
        let mut page = Diff { items: Vec::new(), next: None, from: from.coverage.clone(), to: to.coverage.clone() };
        let parts = block_in_place(|| from.differing_from(&to, selection))?;
        let states = [&from, &to];
        let [from, to] = states.map(|state| state.reader());
        let fields = |name: &str, document: &Document| {
            let collection = collection_of(name);
            let mut fields = resolve_copy(&self.node, name, document)?.view.fields;
            fields.retain(|field, _| !from.omits(collection, field) && !to.omits(collection, field));
            Some(fields)
        };
        block_in_place(|| {
            let mut bytes = 0;
            for pair in parts.iter().flat_map(|part| differing_documents(from.documents(part), to.documents(part))) {
                let (name, [a, b]) = pair?;
                // The difference has copies of both values.
                let _share = self.node.inner.memory.trees.reserve_for(max_by_key(&a, &b, |it| it.live_bytes()), 4);
                let before = fields(&name, &a);
                let after = fields(&name, &b);
                let Some(diff) = DocumentDiff::between(&name, before.as_ref(), after.as_ref()) else { continue };
                if page.items.len() >= limit || bytes >= PAGE_BYTES_MAX {
                    page.next = page.items.last().map(|last| last.document.clone());
                    break;
                }
                bytes += weight_of_document(&a) + weight_of_document(&b);
                page.items.push(diff);
            }
            [page.from, page.to] = states.map(|state| state.coverage_of_read());
            Ok(page)
        })
    }
}
