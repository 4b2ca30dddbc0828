//! Watches changes of documents, in the order in which they became visible at this node.
//!
//! A ring buffer keeps the names of the most recently changed documents. A watch takes the next name and then reads
//! the document as it is now. That event also stands for the document's other changes so far, so a slow reader gets
//! fewer but newer states. If the ring has dropped a change that a watch needs, the watch ends. So a reader never misses
//! changes silently. A watch can also send marks: see `marks.rs`.

use std::collections::HashSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

pub use folkmoot_contract::ConflictNote;
use folkmoot_contract::ParseError;
use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_core::document::Address;
use folkmoot_core::query::Filter;
use folkmoot_fleet::host::FellBehind;
use futures::StreamExt;
use futures::stream::BoxStream;

use super::conflicts::DataSources;
use super::filtered::{FilterEvents, FilteredWatchSpec, WATCHED_MAX, watch_resolved};
use super::marks::PendingCopies;
use super::read::ResolvedDocument;
use super::shared_reads::{SharedDocument, read_changed};
use super::snapshot::Snapshot;
use crate::Broken;
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::runtime::recent::RingCursor;
use crate::runtime::ring::{RingEntry, WATCHES_MAX, conflict_note, document_of};
use crate::runtime::watchers::{WatchInterest, Watcher};

/// A position in a node's sequence of changes, from which a watch can resume. It is valid only at that node, and only
/// until the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Names the run of the node, or one filtered watch.
    pub(crate) run: u32,
    pub(crate) count: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.run, self.count)
    }
}

impl FromStr for Position {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('-').and_then(|(run, count)| {
            let run = (run.len() == 8).then(|| u32::from_str_radix(run, 16).ok())??;
            Some(Self { run, count: count.parse().ok()? })
        });
        parsed.ok_or_else(|| {
            let advice = "send the position of an earlier answer unchanged";
            ParseError::new(format!("`{text:.80}` is not a watch position: {advice}"))
        })
    }
}

/// A changed document, as the watch read it. `document` is `None` if the document was deleted.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Change {
    /// A watch can resume after this position.
    pub position: Position,
    /// The name of the document.
    pub address: Address,
    /// The state of the document, which may include later changes.
    pub document: Option<ResolvedDocument>,
}

/// The reason why a watch cannot start or continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The node does not have the changes after the position.
    #[error(
        "this node no longer has the changes after this position, or the position is from another node or an \
             earlier run"
    )]
    Expired {
        /// The oldest position that still works.
        oldest: Option<Position>,
    },
    /// The node has reached its limit of watches.
    #[error("this node already serves {WATCHES_MAX} watches, which is the limit")]
    TooMany,
    /// The node cannot resume this filtered watch. Start a new one.
    #[error(
        "this node cannot resume this filtered watch: the position is too old, or is from another node, an earlier \
         run, another filter or another token"
    )]
    Forgotten,
    /// The prefix of a filtered watch names no collection.
    #[error("a filtered watch needs the name of one collection, such as `vms`, or a prefix such as `vms/eu-`")]
    NoCollection,
    /// The filter names a field that the documents do not store.
    #[error("error in `where`, {0}")]
    Filter(#[from] folkmoot_core::query::QueryError),
    /// The filtered watches of the node hold too many documents.
    #[error(
        "the filtered watches of this node are at or near their limit of {WATCHED_MAX} documents: use a narrower filter"
    )]
    TooLarge,
    /// The node has stopped, or has no data yet.
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// An event of a watch: a document has changed, or a conflict has begun, changed or ended.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchEvent {
    /// A document has changed.
    Change(Change),
    /// A conflict has begun, changed or ended.
    Conflict {
        /// A watch can resume after this position.
        position: Position,
        /// A summary of the conflict.
        note: ConflictNote,
        /// The collections whose data the conflict shows.
        #[doc(hidden)]
        sources: DataSources,
        /// True if the conflict has ended.
        ended: bool,
    },
}

/// What a watch sends to the server: a [`WatchEvent`] whose document is shared with other watches, or a mark.
#[derive(Debug)]
pub enum WatchItem {
    /// The members of a [`Change`].
    Change(Position, Address, Option<Arc<SharedDocument>>),
    /// The members of a [`WatchEvent::Conflict`].
    Conflict(Position, Box<ConflictNote>, DataSources, bool),
    /// The watch has sent all changes up to this position, and none of its documents was newer.
    Mark(Position),
}

impl WatchItem {
    /// `None` for a mark.
    pub fn into_event(self) -> Option<WatchEvent> {
        match self {
            Self::Change(position, address, document) => {
                let document = document.map(SharedDocument::into_resolved);
                Some(WatchEvent::Change(Change { position, address, document }))
            }
            Self::Conflict(position, note, sources, ended) => {
                Some(WatchEvent::Conflict { position, note: *note, sources, ended })
            }
            Self::Mark(_) => None,
        }
    }
}

/// What a watch without a filter sends besides the changes of documents.
#[derive(Debug, Clone, Copy, Default)]
pub struct WatchExtras {
    /// The beginning and the end of conflicts.
    pub conflicts: bool,
    /// A mark at the start, and after each group of changes.
    pub marks: bool,
}

/// The entries of the ring that a watch has not sent yet, and the state after the last of them.
pub(super) struct PendingChanges {
    pub entries: Result<Vec<(u64, RingEntry)>, FellBehind>,
    pub snapshot: Snapshot,
    /// The position of the ring in that state.
    pub position: u64,
}

/// The registration of an open watch with the node's ring buffer of recent changes. The watch gets the names of changed
/// documents through it, and dropping it removes the registration.
pub(crate) struct WatchRegistration(DataNode, Arc<Watcher>);

impl WatchRegistration {
    /// A star in `prefix` is an ordinary character.
    pub fn new(node: &DataNode, prefix: &str, wants: WatchInterest) -> Result<Self, WatchError> {
        Self::of(node, Watcher::new(prefix, wants))
    }

    pub fn of(node: &DataNode, watcher: Watcher) -> Result<Self, WatchError> {
        node.supervisor().check_intact()?;
        let watcher = Arc::new(watcher);
        if !node.inner.ring.add_watcher(&watcher) {
            return Err(WatchError::TooMany);
        }
        Ok(Self(node.clone(), watcher))
    }

    /// Returns the name of the next changed document of this watch after position `count`.
    pub fn next_document(&self, count: &mut u64) -> Result<Option<Arc<str>>, FellBehind> {
        self.0.inner.ring.next(count, &self.1).map(document_of)
    }

    /// Returns the name of the next document that this watch must read. That read also stands for the
    /// document's other changes so far.
    pub(super) fn next_to_read(&self, cursor: &mut RingCursor) -> Result<Option<Arc<str>>, FellBehind> {
        self.0.inner.ring.next_to_read(cursor, &self.1).map(document_of)
    }

    pub(super) fn watcher(&self) -> &Arc<Watcher> {
        &self.1
    }

    /// Returns the changes after position `count`. The watch keeps its place.
    pub(super) fn pending(&self, count: u64) -> PendingChanges {
        let Self(node, watcher) = self;
        // The ring changes only under the replica's lock, so it fits the snapshot.
        let replica = node.inner.replica.read();
        PendingChanges {
            entries: node.inner.ring.pending(count, watcher),
            snapshot: Snapshot::of(node, &replica, &watcher.prefix),
            position: node.inner.ring.newest_position(),
        }
    }

    /// Returns when the ring may have news for this watch.
    pub async fn changed(&self) {
        self.1.wake.notified().await;
    }
}

impl Drop for WatchRegistration {
    fn drop(&mut self) {
        self.0.inner.ring.remove_watcher(&self.1);
    }
}

impl DataNode {
    /// See [`Node::watch`].
    pub(crate) fn watch(
        &self,
        prefix: &str,
        since: Option<Position>,
    ) -> Result<BoxStream<'static, Change>, WatchError> {
        let change = |event| match event {
            WatchEvent::Change(change) => Some(change),
            WatchEvent::Conflict { .. } => None,
        };
        let events = self.watch_all(prefix, since, false)?;
        Ok(events.filter_map(move |event| std::future::ready(change(event))).boxed())
    }

    /// See [`Node::watch_all`].
    pub(crate) fn watch_all(
        &self,
        prefix: &str,
        since: Option<Position>,
        conflicts: bool,
    ) -> Result<BoxStream<'static, WatchEvent>, WatchError> {
        watch_names_where(self, |_| true, prefix, since, WatchExtras { conflicts, marks: false }).map(only_events)
    }

    /// See [`Node::newest_position`].
    pub(crate) fn newest_position(&self) -> Position {
        Position { run: self.inner.ring.incarnation_tag, count: self.inner.ring.newest_position() }
    }

    /// See [`Node::watch_where`].
    pub(crate) fn watch_where(
        &self,
        prefix: &str,
        filter: Filter,
        since: Option<Position>,
    ) -> Result<FilterEvents, WatchError> {
        watch_resolved(self, &FilteredWatchSpec::new(prefix, filter)?, since)
    }

    /// See [`Node::watch_with_marks`].
    pub(crate) fn watch_with_marks(
        &self,
        prefix: &str,
        filter: Filter,
        since: Option<Position>,
    ) -> Result<FilterEvents, WatchError> {
        let spec = FilteredWatchSpec { marks: true, ..FilteredWatchSpec::new(prefix, filter)? };
        watch_resolved(self, &spec, since)
    }
}

/// Like [`Node::watch_all`], but reads a changed document only if `is_wanted` accepts its name.
pub fn watch_names_where(
    node: &DataNode,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
    prefix: &str,
    since: Option<Position>,
    extras: WatchExtras,
) -> Result<BoxStream<'static, WatchItem>, WatchError> {
    let wants = if extras.conflicts { WatchInterest::DocumentsAndConflicts } else { WatchInterest::Documents };
    watch_ring(node, is_wanted, prefix, since, wants, extras.marks)
}

fn only_events(items: BoxStream<'static, WatchItem>) -> BoxStream<'static, WatchEvent> {
    items.filter_map(|item| std::future::ready(item.into_event())).boxed()
}

/// Like [`Node::watch_all`], but reports only the conflicts.
pub fn watch_conflicts(
    node: &DataNode,
    prefix: &str,
    since: Position,
) -> Result<BoxStream<'static, WatchEvent>, WatchError> {
    watch_ring(node, |_| true, prefix, Some(since), WatchInterest::Conflicts, false).map(only_events)
}

/// Yields after a document under `prefix` has changed, if `is_wanted` accepts its name. One item stands for all
/// changes so far. The stream reads no document, and ends only if the node has stopped.
pub fn watch_change_signal(
    node: &DataNode,
    prefix: &str,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Result<BoxStream<'static, ()>, WatchError> {
    let names = NamePattern::new(prefix);
    let open = WatchRegistration::new(node, names.start(), WatchInterest::Documents)?;
    let mut count = node.inner.ring.newest_position();
    let is_wanted = move |name: &str| names.matches(name) && is_wanted(name);
    let changes = async_stream::stream! {
        while open.0.supervisor().check_intact().is_ok() {
            match open.next_document(&mut count) {
                Ok(None) => open.changed().await,
                Ok(Some(name)) if !is_wanted(&name) => tokio::task::coop::consume_budget().await,
                Ok(Some(_)) | Err(FellBehind) => {
                    count = open.0.inner.ring.newest_position();
                    yield;
                }
            }
        }
    };
    Ok(changes.boxed())
}

/// The notes of the next `limit` current conflicts whose ids sort after `after`. They have no positions.
pub fn conflict_notes(node: &DataNode, after: &str, limit: usize) -> Vec<(ConflictNote, DataSources)> {
    let replica = node.inner.replica.read();
    let conflicts = replica.conflicts().iter_after(Some(after)).take(limit).map(|listed| listed.unpack());
    conflicts.map(|conflict| (conflict_note(&conflict), node.state.conflicts.sources(&replica, &conflict))).collect()
}

fn watch_ring(
    node: &DataNode,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
    prefix: &str,
    since: Option<Position>,
    wants: WatchInterest,
    marks: bool,
) -> Result<BoxStream<'static, WatchItem>, WatchError> {
    node.check_has_data()?;
    let ring = &node.inner.ring;
    let (oldest, newest) = ring.bounds();
    let start = match since {
        None => newest,
        Some(at) if at.run == ring.incarnation_tag && (oldest..=newest).contains(&at.count) => at.count,
        Some(_) => {
            return Err(WatchError::Expired { oldest: Some(Position { run: ring.incarnation_tag, count: oldest }) });
        }
    };
    let names = NamePattern::new(prefix);
    let open = WatchRegistration::new(node, names.start(), wants)?;
    let is_sent = move |entry: &RingEntry| {
        names.matches(entry.name()) && (matches!(entry, RingEntry::Conflict { .. }) || is_wanted(entry.name()))
    };
    let items = async_stream::stream! {
        let node = &open.0;
        let ring = &node.inner.ring;
        let mut cursor = RingCursor::at(start);
        // The position from which on the watch tries to send a mark. `None` if it owes none.
        let mut mark_from = marks.then_some(start);
        while node.supervisor().check_intact().is_ok() {
            if mark_from.is_some_and(|from| cursor.position >= from) {
                let PendingChanges { entries, snapshot, position } = open.pending(cursor.position);
                let Ok(mut entries) = entries else { return };
                entries.retain(|(_, entry)| is_sent(entry));
                keep_first_changes(&mut entries);
                let names = Vec::from_iter(entries.iter().map(|(_, entry)| Arc::from(entry.name())));
                mark_from = Some(position);
                let Some(copies) = PendingCopies::of(node, snapshot, &names) else { continue };
                drop(names);
                for (at, entry) in entries {
                    let Ok(item) = item_of(node, at, entry, Some(&copies)) else { return };
                    if let Some(item) = item {
                        yield item;
                    }
                }
                drop(copies);
                cursor = RingCursor::at(position);
                mark_from = None;
                yield WatchItem::Mark(Position { run: ring.incarnation_tag, count: position });
                continue;
            }
            match ring.next_to_read(&mut cursor, &open.1) {
                Err(FellBehind) => return,
                Ok(None) if mark_from.is_some() => {}
                Ok(None) => open.changed().await,
                Ok(Some(entry)) if !is_sent(&entry) => {}
                Ok(Some(entry)) => {
                    let Ok(item) = item_of(node, cursor.position, entry, None) else { return };
                    if let Some(item) = item {
                        mark_from = mark_from.or(marks.then_some(cursor.position));
                        yield item;
                    }
                }
            }
        }
    };
    Ok(items.boxed())
}

/// Keeps only the first change of each document, because all would show the same copy. Otherwise a reader that is
/// slower than the writers would wait longer for each mark than for the one before.
fn keep_first_changes(entries: &mut Vec<(u64, RingEntry)>) {
    let mut seen = HashSet::new();
    entries.retain(|(_, entry)| matches!(entry, RingEntry::Conflict { .. }) || seen.insert(entry.name().to_owned()));
}

/// The item for an entry, with the position `count`. It shows a document as `copies` has it, or else as it is now.
fn item_of(
    node: &DataNode,
    count: u64,
    entry: RingEntry,
    copies: Option<&PendingCopies>,
) -> Result<Option<WatchItem>, Broken> {
    let position = Position { run: node.inner.ring.incarnation_tag, count };
    match entry {
        RingEntry::Document(name) => {
            let Ok(address) = Address::parse(&name) else { return Ok(None) };
            let document = match copies {
                Some(copies) => copies.read(node, &name)?,
                None => read_changed(node, &address)?,
            };
            Ok(Some(WatchItem::Change(position, address, document)))
        }
        RingEntry::Conflict { note, ended } => {
            let (note, sources) = Arc::unwrap_or_clone(note);
            let note = Box::new(ConflictNote { position: position.to_string(), ..note });
            Ok(Some(WatchItem::Conflict(position, note, sources, ended)))
        }
    }
}

/// Makes the ring drop all changes so far, for the tests of watches.
pub fn overflow_ring(node: &DataNode) {
    node.inner.ring.push_documents(&vec![Arc::from("other/1"); node.inner.ring.len_max + 1]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_round_trips_as_text_and_invalid_text_is_refused() {
        let position = Position { run: 0xdead_beef, count: 42 };
        assert_eq!(position.to_string().parse::<Position>(), Ok(position));
        for text in ["", "42", "deadbeef", "deadbeef-", "zzzzzzzz-1", "1-1"] {
            assert!(text.parse::<Position>().is_err(), "{text}");
        }
    }
}
