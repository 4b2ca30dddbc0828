//! Reads documents as they were at a moment.

use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_contract::{Coverage, Scope, Time};
use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::view::exists;
use folkmoot_core::document::{Address, AddressError, Document};
use folkmoot_core::history::archive::{ArchiveError, ArchiveView, PastState, Selection};

use super::{Moment, PAGE_BYTES_MAX, PastError, weight_of_document};
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::read::resolve_copy_under;
use crate::data::snapshot::{PAGES_AT_ONCE, Snapshot, walk};
use crate::runtime::names::is_system;
use crate::runtime::replica_lock::block_in_place;
use crate::{Error, ResolvedDocument};

/// The maximum time to wait until the reachable members have confirmed their writes.
pub(super) const MEMBERS_WAIT: Duration = Duration::from_secs(1);
/// A reader of the live state releases the replica's lock after this many documents.
const COPIED_AT_ONCE: usize = 256;
/// Up to this many changed documents are read one by one. For more, a scan is faster.
const CHANGED_MAX: usize = 1_000;
/// The start of 2024, in ms. No write is older, so an earlier stamp comes from a clock that was not set after a boot.
const FIRST_WRITE_MS: u64 = 1_704_067_200_000;

/// An iterator over the documents as they were at one moment, in the order of their names and including deleted ones. A
/// diff or a restore compares two of these.
pub(crate) type DocumentIter<'a> = Box<dyn Iterator<Item = Result<(String, Document), ArchiveError>> + 'a>;

/// Parses the name of a document (`vms/vm-1`), of a collection (`vms` or `vms/`), or a prefix (`tasks/run-7/`,
/// `vms/eu-*`, `*`). A plain name is never a prefix, so a restore of `vms/1` does not change `vms/10`.
/// After `=`, the text is always the name of one document, even if it ends in `*` or `/`.
pub fn parse_selection(text: &str) -> Result<Selection, AddressError> {
    if let Some(name) = text.strip_prefix('=') {
        return Ok(Selection::document(Address::parse(name)?.as_str()));
    }
    if text == "*" {
        return Ok(Selection::prefix(""));
    }
    Ok(text.parse::<Scope>()?.into())
}

/// One page of the documents of a collection, as they were at a past moment.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PastPage {
    /// The documents with their ids.
    pub items: Vec<(String, ResolvedDocument)>,
    /// The value of `after` for the next page.
    pub next: Option<String>,
    /// Says whether the history is complete at this moment.
    pub coverage: Coverage,
}

/// The documents as they were at one moment, past or present, with a note on how complete the history is for that
/// moment. Read them through [`StateAtMoment::reader`].
pub(crate) struct StateAtMoment {
    node: DataNode,
    /// `None` for the live state.
    view: Option<ArchiveView>,
    pub coverage: Coverage,
    /// True if the history lacks writes. A state can also be incomplete without such a gap, if a clock was ahead.
    pub has_gap: bool,
    /// True once a reader has met a write whose stamp does not tell its time.
    has_undated: AtomicBool,
}

impl StateAtMoment {
    /// The coverage of this state. It also warns if a document that was read so far has a write whose stamp does not
    /// tell its time.
    pub fn coverage_of_read(&self) -> Coverage {
        Coverage { clock_behind: self.has_undated.load(Ordering::Relaxed), ..self.coverage.clone() }
    }

    /// True if this state lacks a write of the document, because the write has a stamp in the future.
    pub fn has_future_writes(&self, name: &str) -> Result<bool, PastError> {
        let Some(view) = self.view.as_ref().filter(|_| self.coverage.clock_ahead) else { return Ok(false) };
        self.node.history().has_future_writes(view, &Selection::document(name), self.coverage.at.0)
    }

    /// Narrows a selection to the documents that can differ between the two states, in the order of their names.
    pub fn differing_from(&self, other: &Self, selection: &Selection) -> Result<Vec<Selection>, PastError> {
        let [a, b] = [self, other].map(|state| state.view.as_ref().map_or(HybridTime::MAX, |_| state.coverage.at.0));
        let is_exact = self.coverage.complete && other.coverage.complete && !selection.exact;
        let first_date = HybridTime::from_ms(FIRST_WRITE_MS);
        let changed = match other.view.as_ref().or(self.view.as_ref()).filter(|_| is_exact) {
            Some(view) => view.changed_documents(selection, a.min(b)..=a.max(b), first_date, CHANGED_MAX)?,
            None => None,
        };
        Ok(changed
            .map_or_else(|| vec![selection.clone()], |names| names.iter().map(|it| Selection::document(it)).collect()))
    }

    pub fn reader(&self) -> MomentReader<'_> {
        MomentReader {
            node: &self.node,
            has_undated: &self.has_undated,
            past: self.view.as_ref().map(|view| view.at(self.coverage.at.0)),
        }
    }
}

/// Reads the documents of a [`StateAtMoment`]: from the archive for a past moment, or from the replica for the present.
pub(crate) struct MomentReader<'a> {
    node: &'a DataNode,
    past: Option<PastState<'a>>,
    has_undated: &'a AtomicBool,
}

impl MomentReader<'_> {
    /// The iterator blocks on files.
    pub fn documents<'a>(&'a self, selection: &'a Selection) -> DocumentIter<'a> {
        match &self.past {
            Some(past) => Box::new(past.documents_with_stamps(selection, |name, stamp| {
                if is_unreliable_stamp(stamp) && !is_system(collection_of(name)) {
                    self.has_undated.store(true, Ordering::Relaxed);
                }
            })),
            None => Box::new(live_documents(self.node, selection).map(Ok)),
        }
    }

    /// Like [`MomentReader::documents`], but may leave out deleted documents. The present is read from one snapshot.
    pub fn listed<'a>(&'a self, selection: &'a Selection) -> DocumentIter<'a> {
        if self.past.is_some() || selection.exact {
            return self.documents(selection);
        }
        let Selection { prefix, after, .. } = selection;
        let copies = walk(self.node, Snapshot::take(self.node, prefix), prefix, after.as_deref(), PAGES_AT_ONCE);
        Box::new(copies.map(|(name, document)| Ok((name.to_string(), document))))
    }

    /// True if this state lacks the field, because the field has no history.
    pub fn omits(&self, collection: &str, field: &str) -> bool {
        self.past.as_ref().is_some_and(|past| past.omits(collection, field))
    }

    /// Reads a document of this state. Returns `None` if it is deleted.
    pub fn resolve(&self, name: &str, document: &Document) -> Option<ResolvedDocument> {
        if self.past.is_some() {
            resolve_past(self.node, name, document)
        } else {
            resolve_copy(self.node, name, document)
        }
    }

    /// Reads up to `limit` existing documents. The second result is true if more follow.
    fn page(&self, selection: &Selection, limit: usize) -> Result<(Vec<(String, ResolvedDocument)>, bool), PastError> {
        let mut items = Vec::new();
        let mut bytes = 0;
        for found in self.listed(selection) {
            let (name, document) = found?;
            if exists(&document) && (items.len() >= limit || bytes >= PAGE_BYTES_MAX) {
                return Ok((items, true));
            }
            if let Some(resolved) = self.resolve(&name, &document) {
                bytes += weight_of_document(&document);
                items.push((name, resolved));
            }
        }
        Ok((items, false))
    }
}

/// Reads, compares and restores the past states of documents. All reads use today's schemas and policies.
#[derive(Clone, Debug)]
pub struct History {
    pub(in crate::data) node: DataNode,
}

impl History {
    /// Reads a document as it was at a moment. The first result is `None` if it did not exist then.
    pub async fn read(&self, address: &Address, at: &Moment) -> Result<(Option<ResolvedDocument>, Coverage), Error> {
        let selection = Selection::document(address.as_str());
        let state = self.state_at(&selection, at).await?;
        let (mut items, _) = block_in_place(|| state.reader().page(&selection, 1))?;
        // The state may start from a base that already lacks the document. Then only the deletion's op has the stamp.
        if let Some(view) = state.view.as_ref().filter(|_| items.is_empty()) {
            let until = HybridTime(0)..=state.coverage.at.0;
            let last =
                block_in_place(|| view.newest_changes(&selection, until, |_, _| true, 1)).map_err(PastError::from)?;
            state.has_undated.fetch_or(last.first().is_some_and(|it| is_unreliable_stamp(it.at)), Ordering::Relaxed);
        }
        Ok((items.pop().map(|(_, resolved)| resolved), state.coverage_of_read()))
    }

    /// Like [`Node::list`], at a moment. Read the next pages at `coverage.at`, so that all show the same state.
    pub async fn list(
        &self,
        collection: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        at: &Moment,
    ) -> Result<PastPage, Error> {
        let after = after.filter(|after| *after >= prefix).map(|after| format!("{collection}/{after}"));
        let selection = Selection { after, ..Selection::prefix(&format!("{collection}/{prefix}")) };
        let state = self.state_at(&selection, at).await?;
        let (mut items, has_more) = block_in_place(|| state.reader().page(&selection, limit))?;
        items.iter_mut().for_each(|(name, _)| name.replace_range(..=collection.len(), ""));
        let next = items.last().filter(|_| has_more).map(|(id, _)| id.clone());
        Ok(PastPage { items, next, coverage: state.coverage_of_read() })
    }

    pub(crate) async fn state_at(&self, selection: &Selection, moment: &Moment) -> Result<StateAtMoment, PastError> {
        let at = Time(self.time_of(moment).await?);
        if *moment == Moment::Now {
            let coverage = Coverage { at, complete: true, complete_from: Some(at), ..Coverage::default() };
            return Ok(StateAtMoment {
                node: self.node.clone(),
                view: None,
                coverage,
                has_gap: false,
                has_undated: false.into(),
            });
        }
        let (view, mut coverage) = self.view_at(selection, at.0, at.0).await?;
        let has_gap = !coverage.complete;
        coverage.clock_ahead = block_in_place(|| self.has_future_writes(&view, selection, at.0))?;
        coverage.complete &= !coverage.clock_ahead;
        Ok(StateAtMoment { node: self.node.clone(), view: Some(view), coverage, has_gap, has_undated: false.into() })
    }

    /// The coverage describes the time `at`. A node without history looks for a peer whose history reaches `from`.
    pub(super) async fn view_at(
        &self,
        selection: &Selection,
        from: HybridTime,
        at: HybridTime,
    ) -> Result<(ArchiveView, Coverage), PastError> {
        self.node.check_has_data()?;
        let future = self.is_future(at)?;
        // Wait for the members first, so that the view has all writes that they confirmed.
        let missing_members = self.catch_up_with_members(at, if future { Duration::ZERO } else { MEMBERS_WAIT }).await;
        let mut view = self.view(selection, from).await?;
        view.trust_until(self.last_trusted_stamp(at)?);
        let complete = view.at(at).is_complete();
        let complete_from = view.complete_from().map(Time);
        Ok((view, Coverage { at: Time(at), complete, complete_from, missing_members, future, ..Coverage::default() }))
    }
}

fn is_unreliable_stamp(stamp: HybridTime) -> bool {
    stamp.is_raised() || stamp.ms() < FIRST_WRITE_MS
}

/// Copies documents of the live state. A copy shares its pages with the original.
pub(super) fn live_documents(node: &DataNode, selection: &Selection) -> impl Iterator<Item = (String, Document)> {
    let prefix = selection.prefix.as_str();
    let is_selected = move |name: &str| if selection.exact { name == prefix } else { name.starts_with(prefix) };
    let mut after = selection.after.clone().filter(|after| after.as_str() >= prefix);
    let pages = std::iter::from_fn(move || {
        let replica = node.inner.replica.read();
        let all = replica.state().documents_from(after.as_deref().map_or(Bound::Included(prefix), Bound::Excluded));
        let page = all.take_while(|(name, _)| is_selected(name)).take(COPIED_AT_ONCE);
        let page: Vec<_> = page.map(|(name, document)| (name.to_string(), document.clone())).collect();
        after = Some(page.last()?.0.clone());
        Some(page)
    });
    pages.flatten()
}

/// Reads a document that is not part of the replica. Returns `None` if it is deleted.
pub(crate) fn resolve_copy(node: &DataNode, name: &str, document: &Document) -> Option<ResolvedDocument> {
    resolve_copy_under(node, None, name, document)
}

/// Like [`resolve_copy`], without what describes only the present: the times to live, and the lists of expired and
/// stale fields.
pub(super) fn resolve_past(node: &DataNode, name: &str, document: &Document) -> Option<ResolvedDocument> {
    let ResolvedDocument { mut view, etag, .. } = resolve_copy(node, name, document)?;
    view.ttl_ms.clear();
    Some(ResolvedDocument { view, etag, ..ResolvedDocument::default() })
}
