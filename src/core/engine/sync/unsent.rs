//! Finds the writes that a [forgotten](crate::engine::members::forgetting) host had not sent, by comparing its old
//! store with this node's state.
//!
//! They come back in a catch-up whose sender is that store. So they keep their dots and their stamps, and merge as if
//! the host had returned in time: concurrent values become siblings, deleted data stays deleted, and a second join
//! changes nothing. The peers get them from this node, like the writes of any other replica. Only
//! [late](crate::crdt::counter::late) shares of counters need more than the join.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use super::pull::SenderSnapshotInfo;
use super::staged::StagingBuffer;
use crate::clock::{Clock, Dot, HybridTime, ReplicaTable, Slot};
use crate::crdt::counter::fold::FoldMarks;
use crate::crdt::counter::late::UnsentShare;
use crate::document::{Address, CellRef, Document, EntryRef};
use crate::engine::context::DataContext;
use crate::engine::message::ClockEntry;
use crate::engine::message::chunk::{StagedCell, StagedEntry};
use crate::engine::state::State;
use crate::engine::state::join::join_cell;
use crate::engine::work::Deferred;

/// The documents with late shares of counters, which this node must take over in the step that shows them.
pub(in crate::engine) type LateShares = Vec<(Address, Vec<UnsentShare>)>;

/// What the old store of a forgotten host would change in this node's state.
#[derive(Debug)]
pub struct UnsentWrites {
    /// The documents that would change, in the order of their names.
    pub documents: Vec<UnsentDocument>,
    pub(super) sender: SenderSnapshotInfo,
    pub(super) latest: HybridTime,
    /// The cells that would change.
    pub(super) staged: StagingBuffer,
    /// The ops of the old store that this node had at the comparison.
    received: Clock,
}

/// A document that the unsent writes of a forgotten host would change.
#[derive(Debug)]
pub struct UnsentDocument {
    /// The name, as `collection/id`.
    pub name: Arc<str>,
    /// The document as this node has it.
    pub live: Document,
    /// The document with the unsent writes, before its late shares are taken over.
    pub joined: Document,
    /// The unsent shares of its counters, in the order of their cells.
    pub shares: Vec<UnsentShare>,
}

/// The reason why the unsent writes of a forgotten host were not joined. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsentRefusal {
    /// The comparison no longer holds.
    #[error("the cluster has meanwhile got some of these writes, or has folded their counters: try again")]
    Outdated,
    /// Some of the writes are beyond a fence of this replica.
    #[error("they include writes of the fenced replica {0}: see `folkmoot members replica --help`")]
    Fenced(String),
}

impl UnsentWrites {
    /// Compares the `old` state with the `live` one. Returns `None` if the live state has no slots left for the
    /// replicas of the old one.
    pub(in crate::engine) fn find(old: State, live: &mut State, marks: FoldMarks) -> Option<Deferred<Self>> {
        let slots: Vec<Slot> = old.replica_table().iter().map(|(_, id)| live.intern(*id)).collect::<Option<_>>()?;
        let table = live.replica_table().clone();
        let comparison = Comparison { old, slots, clock: live.clock().clone(), table, marks };
        let documents = live.snapshot();
        Some(Deferred::new(move || comparison.run(&documents.finish())))
    }

    /// Covers all ops of the old store.
    pub fn clock(&self) -> &Clock {
        &self.sender.clock
    }

    /// Fails if the state has changed in a way that matters since the comparison, or if a fence bars the writes.
    pub(super) fn check(&self, cx: &DataContext<'_>) -> Result<(), UnsentRefusal> {
        for (slot, seq) in self.sender.clock.above(&self.received) {
            if cx.state.clock().get(slot) != self.received.get(slot) {
                return Err(UnsentRefusal::Outdated);
            }
            if cx.fences.is_frozen(slot) || cx.fences.get(slot).is_some_and(|fence| fence.bars(seq)) {
                return Err(UnsentRefusal::Fenced(cx.state.replica_table().name(slot).to_owned()));
            }
        }
        let missing = Document::default();
        for UnsentDocument { name, shares, .. } in self.documents.iter().filter(|it| !it.shares.is_empty()) {
            let live = cx.state.document(name).unwrap_or(&missing);
            if shares.iter().any(|share| share.is_late != share.would_be_late_in(live)) {
                return Err(UnsentRefusal::Outdated);
            }
        }
        Ok(())
    }

    pub(super) fn late_shares(&self) -> LateShares {
        let all = self.documents.iter().map(|document| (&document.name, document.late_shares()));
        let late = all.filter(|(_, shares)| !shares.is_empty());
        late.filter_map(|(name, shares)| Some((Address::parse(name).ok()?, shares))).collect()
    }
}

impl UnsentDocument {
    pub(in crate::engine) fn late_shares(&self) -> Vec<UnsentShare> {
        self.shares.iter().filter(|share| share.is_late).cloned().collect()
    }
}

/// The old state, and what a comparison needs of the live one besides its documents.
struct Comparison {
    old: State,
    /// The live state's slot for each slot of the old one.
    slots: Vec<Slot>,
    clock: Clock,
    table: ReplicaTable,
    marks: FoldMarks,
}

impl Comparison {
    /// `live` is sorted by name.
    fn run(&self, live: &[(Arc<str>, Document)]) -> UnsentWrites {
        let sender = self.sender();
        let mut received = self.clock.clone();
        received.meet(&sender.clock);
        let latest = self.old.latest_stamp();
        let mut writes =
            UnsentWrites { documents: Vec::new(), sender, latest, staged: StagingBuffer::default(), received };
        // The old store may have dropped the tombstones of an unsent deletion, so its missing documents count too.
        let old_names = self.old.documents_from(Bound::Unbounded).map(|(name, _)| name);
        let names = BTreeSet::from_iter(old_names.chain(live.iter().map(|(name, _)| name)));
        let missing = Document::default();
        for name in names {
            let place = live.binary_search_by(|(other, _)| other.cmp(name));
            let ours = place.map_or(&missing, |place| &live[place].1);
            self.compare(name, ours, self.old.document(name).unwrap_or(&missing), &mut writes);
        }
        writes
    }

    fn sender(&self) -> SenderSnapshotInfo {
        let translate = |clock: &Clock| clock.iter().map(|(slot, seq)| (self.slots[slot.index()], seq)).collect();
        let heads = self.old.clock().iter().map(|(slot, seq)| {
            let (head_seq, head) = self.old.head(slot);
            ClockEntry { slot: self.slots[slot.index()], seq, head_seq, head }
        });
        SenderSnapshotInfo {
            complete: false,
            clock: translate(self.old.clock()),
            heads: heads.filter(|entry| entry.seq > self.clock.get(entry.slot)).collect(),
            floor: translate(self.old.floor()),
        }
    }

    /// Adds the cells of a document that a join would change.
    fn compare(&self, name: &Arc<str>, ours: &Document, theirs: &Document, writes: &mut UnsentWrites) {
        let mut joined = None;
        let mut shares = Vec::new();
        let mut packed = Vec::new();
        for key in BTreeSet::from_iter(ours.cells().chain(theirs.cells()).map(|cell| cell.key)) {
            let own = CellRef { key, packed: ours.entries_of(key) };
            let cell = self.stage(CellRef { key, packed: theirs.entries_of(key) });
            join_cell(own, &cell.entries, &self.clock, &writes.sender.clock, &mut packed);
            if packed == own.packed {
                continue;
            }
            writes.staged.push(name, &cell);
            joined.get_or_insert_with(|| ours.clone()).put(key, &packed);
            let cell = CellRef { key, packed: &packed };
            shares.extend(UnsentShare::all_in(cell, ours, &self.clock, &self.marks, &self.table));
        }
        if let Some(joined) = joined {
            writes.documents.push(UnsentDocument { name: name.clone(), live: ours.clone(), joined, shares });
        }
    }

    /// A cell of the old state, as a peer would send it.
    fn stage<'a>(&self, cell: CellRef<'a>) -> StagedCell<'a> {
        let mut entries = Vec::from_iter(cell.entries().map(|entry| {
            let dot = Dot::new(self.slots[entry.dot.slot().index()], entry.dot.seq());
            StagedEntry { entry: EntryRef { dot, ..entry }, is_known: self.clock.covers(dot) }
        }));
        entries.sort_by_key(|staged| staged.entry.dot);
        StagedCell { key: cell.key, entries }
    }
}
