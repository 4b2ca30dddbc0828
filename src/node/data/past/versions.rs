//! Reads successive versions of documents from the archive: backwards to list the history of one document, and forwards
//! to replay past changes to a watch.

use std::collections::{HashMap, VecDeque};

use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_contract::{Coverage, DocumentDiff, DocumentVersion, Time};
use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::expiry::MARK_KEY;
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::document::{Address, Document, EntryRef};
use folkmoot_core::history::archive::{ArchiveView, ArchivedChange, Authors, DocumentTimeline, Selection};
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::{Map, Value};

use super::authors::authors_of;
use super::future_stamps::mark_future_writes_in_base;
use super::overruled::{Rivals, overruled_values};
use super::state::resolve_past;
use super::{Moment, PAGE_BYTES_MAX, PastError, weight_of_value};
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::runtime::names::{is_internal, member_name, sorted_member_names};
use crate::runtime::replica_lock::block_in_place;
use crate::{Error, History, ResolvedDocument};

/// The end of a range that includes the writes of hosts whose clocks are ahead.
const LAST: HybridTime = HybridTime(u64::MAX);
/// A replay reads the names of this many changes from the archive at once.
const REPLAYED_AT_ONCE: usize = 10_000;
/// A document with this many of these changes gets a timeline. So a replay keeps at most 312 documents in memory.
const BUSY_CHANGES_MIN: usize = 32;
/// All timelines of a replay share this memory for their next ops.
const TIMELINE_BYTES_MAX: usize = 16 << 20;

/// One event of a replay of the history: a document as it was after a past write. `document` is `None` if the document
/// was deleted.
#[derive(Debug, Clone, PartialEq)]
pub struct PastChange {
    /// The time of the write.
    pub at: Time,
    /// The name of the document.
    pub address: Address,
    /// The state after the write.
    pub document: Option<ResolvedDocument>,
}

impl History {
    /// Lists up to `limit` versions of a document that are older than `before`, the newest first.
    pub async fn versions(
        &self,
        address: &Address,
        before: Option<Time>,
        limit: usize,
    ) -> Result<folkmoot_contract::VersionPage, Error> {
        let selection = Selection::document(address.as_str());
        let (view, mut coverage) = self.view_at(&selection, HybridTime(0), self.next_stamp()?).await?;
        mark_future_writes_in_base(&mut coverage, &view, &selection)?;
        let mut page = folkmoot_contract::VersionPage { items: Vec::new(), next: None, coverage };
        let until = before.map_or(LAST, |before| previous_stamp(before.0));
        block_in_place(|| self.add_versions(&mut page, &view, address.as_str(), until, limit))?;
        Ok(page)
    }

    fn add_versions(
        &self,
        page: &mut folkmoot_contract::VersionPage,
        view: &ArchiveView,
        name: &str,
        mut until: HybridTime,
        limit: usize,
    ) -> Result<(), PastError> {
        let changes = view.newest_changes(&Selection::document(name), HybridTime(0)..=until, |_, _| true, limit)?;
        // If only a later base has the newest write, the state at the time of this write lacks it.
        let newest = changes.first().map(|newest| newest.at).filter(|at| view.at(*at).is_complete());
        let mut document = document_at(view, name, newest.unwrap_or(until))?;
        // Two versions are decoded at once, and their difference has copies of both.
        let _share = self.node.inner.memory.trees.reserve_for(&document, 4);
        let mut shown = resolve_past(&self.node, name, &document).map(|resolved| resolved.view);
        let concurrent = view.concurrent_writes(name, changes.last().map_or(LAST, |oldest| oldest.at))?;
        let mut rivals = Rivals::default();
        let mut known_authors = Authors::new(view);
        let mut bytes = 0;
        let versions = Vec::from_iter(changes.chunk_by(|a, b| a.at == b.at));
        let mut read = VecDeque::new();
        for (number, writes) in versions.iter().enumerate() {
            let at = writes[0].at;
            until = previous_stamp(at);
            if read.is_empty() {
                read = read_versions(
                    view,
                    name,
                    versions[number..].iter().rev().map(|it| previous_stamp(it[0].at)),
                    until,
                )?;
            }
            let older_document = read.pop_back().unwrap_or_default();
            let older = resolve_past(&self.node, name, &older_document).map(|resolved| resolved.view);
            let diff =
                DocumentDiff::between(name, older.as_ref().map(|it| &it.fields), shown.as_ref().map(|it| &it.fields));
            let written = if diff.is_none() { self.written(view, name, at)? } else { None };
            shown.iter().for_each(|shown| rivals.add_siblings(shown));
            let lost = |write| overruled_values(&self.node, view, write, &document, shown.as_ref());
            let overruled = Vec::from_iter(writes.iter().flat_map(lost));
            let fields = std::mem::replace(&mut shown, older).map(|shown| shown.fields);
            document = older_document;
            bytes +=
                fields.iter().chain(&written).flat_map(|fields| fields.values()).map(weight_of_value).sum::<usize>();
            bytes += overruled.iter().map(|lost| weight_of_value(&lost.value)).sum::<usize>();
            let others = concurrent.get(&at).into_iter().flatten().map(|slot| view.replica_table().id(*slot).node);
            let others = others.chain(writes.iter().flat_map(|write| rivals.of(write)));
            let replica = self.node.inner.replica.read();
            let by = writes.iter().map(|write| member_name(&replica, &write.writer.node)).collect();
            let mut concurrent_with = sorted_member_names(&replica, others);
            drop(replica);
            concurrent_with.dedup();
            let authors = authors_of(&mut known_authors, writes)?;
            let version = plain_version(view, at, fields, diff);
            page.items.push(DocumentVersion { by, authors, written, concurrent_with, overruled, ..version });
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        if changes.len() >= limit || bytes >= PAGE_BYTES_MAX {
            page.next = page.items.last().map(|oldest| oldest.at);
        } else if let Some(shown) = shown {
            // The document is older than the history. Its first known state needs a time too.
            let at = until.min(page.coverage.at.0);
            let diff = DocumentDiff::between(name, None, Some(&shown.fields));
            page.items.push(plain_version(view, at, Some(shown.fields), diff));
        }
        Ok(())
    }

    /// Streams the changes from a moment up to now, the oldest first. To go on live without a gap, call [`Node::watch`]
    /// before this function, and read the watch after the replay. A change can then appear in both streams.
    #[doc(hidden)]
    pub async fn replay(
        &self,
        prefix: &str,
        from: &Moment,
    ) -> Result<(BoxStream<'static, Result<PastChange, PastError>>, Coverage), PastError> {
        replay_where(&self.node, |_| true, prefix, from).await
    }

    pub(super) fn version_at(
        &self,
        view: &ArchiveView,
        name: &str,
        at: HybridTime,
    ) -> Result<Option<ResolvedDocument>, PastError> {
        let found = view.at(at).documents(&Selection::document(name)).next().transpose()?;
        Ok(found.and_then(|(_, document)| resolve_past(&self.node, name, &document)))
    }

    /// True if the document was deleted before `at`. Then a write at `at` lost against the deletion, or repeated it.
    fn was_hidden_before(&self, view: &ArchiveView, name: &str, at: HybridTime) -> Result<bool, PastError> {
        Ok(view.at(previous_stamp(at)).is_complete() && self.version_at(view, name, previous_stamp(at))?.is_none())
    }

    /// The values that were written at this time. `None` if the write only removed values.
    fn written(&self, view: &ArchiveView, name: &str, at: HybridTime) -> Result<Option<Map<String, Value>>, PastError> {
        Ok(written_fields(&self.node, name, &document_at(view, name, at)?, |_, entry| entry.at == at))
    }
}

/// A version without anything about its writers.
fn plain_version(
    view: &ArchiveView,
    at: HybridTime,
    fields: Option<Map<String, Value>>,
    diff: Option<DocumentDiff>,
) -> DocumentVersion {
    DocumentVersion {
        at: Time(at),
        name: Time(at).version_name(),
        by: Vec::new(),
        authors: Vec::new(),
        fields,
        diff,
        written: None,
        concurrent_with: Vec::new(),
        overruled: Vec::new(),
        complete: view.at(at).is_complete(),
    }
}

/// The document is empty if it had no values at this time.
fn document_at(view: &ArchiveView, name: &str, at: HybridTime) -> Result<Document, PastError> {
    let found = view.at(at).documents(&Selection::document(name)).next().transpose()?;
    Ok(found.map(|(_, document)| document).unwrap_or_default())
}

/// Reads only the entries that `is_wanted` accepts, which also gets the key of their cell. `None` if there are none.
pub(super) fn written_fields(
    node: &DataNode,
    name: &str,
    document: &Document,
    is_wanted: impl Fn(&[u8], &EntryRef<'_>) -> bool,
) -> Option<Map<String, Value>> {
    let mut view = resolve_past(node, name, &only_entries(document, is_wanted))?.view;
    view.fields.retain(|name, _| !view.defaulted.contains(name));
    Some(view.fields).filter(|fields| !fields.is_empty())
}

/// Like [`History::replay`], but reads a document only if `is_wanted` accepts its name.
pub async fn replay_where(
    node: &DataNode,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
    prefix: &str,
    from: &Moment,
) -> Result<(BoxStream<'static, Result<PastChange, PastError>>, Coverage), PastError> {
    let names = NamePattern::new(prefix);
    let selection = Selection::prefix(names.start());
    let from = node.history().time_of(from).await?;
    let node = node.clone();
    let is_wanted = move |name: &str| names.matches(name) && is_wanted(name);
    let (view, mut coverage) = node.history().view_at(&selection, from, from).await?;
    // A replay needs every later time too.
    coverage.complete = coverage.complete_from.is_some_and(|start| start.0 <= from);
    mark_future_writes_in_base(&mut coverage, &view, &selection)?;
    let changes = async_stream::try_stream! {
        let mut next = Some(from);
        while let Some(from) = next {
            // If no document is wanted, this is the only point at which the reader can end the replay.
            tokio::task::yield_now().await;
            let mut changes = block_in_place(|| view.changes(&selection, from..=LAST, REPLAYED_AT_ONCE))?;
            next = changes.last().and_then(|last| last.at.0.checked_add(1)).map(HybridTime);
            changes.retain(|change| !is_internal(&change.document) && is_wanted(&change.document));
            let mut timelines = TimelineCache::new(&changes);
            for ArchivedChange { at, document: name, .. } in changes {
                let Ok(address) = Address::parse(&name) else { continue };
                let document = block_in_place(|| timelines.version(&node, &view, &name, at))?;
                if document.is_none() && block_in_place(|| node.history().was_hidden_before(&view, &name, at))? {
                    continue;
                }
                yield PastChange { at: Time(at), address, document };
            }
        }
    };
    Ok((changes.boxed(), coverage))
}

/// Reads a document at rising times, in one pass over its ops. Of a large document, only the last versions are kept.
fn read_versions(
    view: &ArchiveView,
    name: &str,
    times: impl Iterator<Item = HybridTime>,
    until: HybridTime,
) -> Result<VecDeque<Document>, PastError> {
    let mut versions = VecDeque::<Document>::new();
    let mut bytes = 0;
    let mut kept = None::<DocumentTimeline>;
    for at in times {
        let timeline = kept.take().filter(|timeline| timeline.can_advance_to(view, at));
        let timeline = timeline.map_or_else(|| view.timeline(name, at, until, TIMELINE_BYTES_MAX), Ok)?;
        while bytes > TIMELINE_BYTES_MAX
            && let Some(oldest) = versions.pop_front()
        {
            bytes -= oldest.bytes();
        }
        let document = kept.insert(timeline).advance(at);
        bytes += document.bytes();
        versions.push_back(document.clone());
    }
    Ok(versions)
}

/// A cache for a replay of the history. Each document that changes often in the current batch gets a
/// [`DocumentTimeline`], which moves from one version to the next, so that the replay need not rebuild each version
/// from the archive.
struct TimelineCache {
    busy: HashMap<String, Option<DocumentTimeline>>,
    until: HybridTime,
}

impl TimelineCache {
    fn new(changes: &[ArchivedChange]) -> Self {
        let mut counts = HashMap::<&str, usize>::new();
        changes.iter().for_each(|change| *counts.entry(&change.document).or_default() += 1);
        let busy = counts.into_iter().filter(|(_, count)| *count >= BUSY_CHANGES_MIN);
        let until = changes.last().map_or(LAST, |last| last.at);
        Self { busy: busy.map(|(name, _)| (name.to_owned(), None)).collect(), until }
    }

    /// Like [`History::version_at`]. The times must not go back.
    fn version(
        &mut self,
        node: &DataNode,
        view: &ArchiveView,
        name: &str,
        at: HybridTime,
    ) -> Result<Option<ResolvedDocument>, PastError> {
        let bytes_max = TIMELINE_BYTES_MAX / self.busy.len().max(1);
        let Some(kept) = self.busy.get_mut(name) else { return node.history().version_at(view, name, at) };
        let timeline = match kept.take().filter(|timeline| timeline.can_advance_to(view, at)) {
            Some(timeline) => timeline,
            None => view.timeline(name, at, self.until, bytes_max)?,
        };
        Ok(resolve_past(node, name, kept.insert(timeline).advance(at)))
    }
}

/// A document with only the wanted values. It is visible, even if the original is deleted or expired.
fn only_entries(document: &Document, is_wanted: impl Fn(&[u8], &EntryRef<'_>) -> bool) -> Document {
    let mut written = Document::default();
    let mut existence = Vec::new();
    for cell in document.cells().filter(|cell| cell.key != MARK_KEY) {
        let mut packed = Vec::new();
        for entry in cell.live_entries().filter(|entry| is_wanted(cell.key, entry)) {
            entry.encode_into(&mut packed);
            if existence.is_empty() {
                EntryRef { value: Some(&[]), ..entry }.encode_into(&mut existence);
            }
        }
        written.put(cell.key, &packed);
    }
    written.put(EXISTENCE_KEY, &existence);
    written
}

pub(super) fn previous_stamp(at: HybridTime) -> HybridTime {
    HybridTime(at.0.saturating_sub(1))
}
