//! Local writes. The node first *plans* a write: it turns the requested edits into CRDT ops, based on its own state.
//! Then it gives the ops a timestamp, applies them, and adds them to the batch that it sends to its peers next.

mod growth;

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::context::DataContext;
use super::members::Membership;
use super::members::fence::{Fence, FenceState, Fences};
use super::members::gate::LEVEL_OF_0_6;
use super::schemas::Schemas;
use super::state::State;
use super::{Incident, Limits, Mutant};
use crate::clock::{Clock, Dot, HybridTime, ReplicaTable, Slot};
use crate::crdt::ancestry::{self, ChainTips, Versioning};
use crate::crdt::cell::CellKey;
use crate::crdt::collaborative::HistoryRules;
use crate::crdt::{counter, register};
use crate::document::batch::{BATCH_BYTES_MAX, Dots, OPS_MAX, OpRef};
use crate::document::collections;
use crate::document::draft::EditDrafts;
use crate::document::plan::plan;
use crate::document::view::EXISTENCE_KEY;
use crate::document::{Address, AddressError, Document, PlanError, PlannedOp, Planner, Schema, Write, reading};
use crate::history::authors::{self, NoteSchedule};

/// The reason why this node refused a local write, such as an edit that does not fit its document. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// An edit does not fit its document.
    #[error("{address}: {cause}")]
    Plan {
        /// The document that the request names.
        address: Address,
        /// What is wrong.
        cause: PlanError,
    },
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A quorum has fenced this node's replica.
    #[error("a quorum fenced this node's replica {replica} after seq {seq}: {}", fenced_until(*.state))]
    Fenced {
        /// The id of the replica.
        replica: String,
        /// Its last write that counts.
        seq: u64,
        /// The state of the fence.
        state: FenceState,
    },
    /// See [`Replica::limit_growth`](super::Replica::limit_growth).
    #[error("this node has reached its memory budget, and the write would add data")]
    MemoryFull,
    /// The cluster has marked this replica as [ended](super::members::ended), so its counter shares must not change.
    #[error(
        "another process has run with this node's identity, and the cluster no longer counts the increments of this \
         one: stop one of the two, and restart the other"
    )]
    ReplicaEnded,
    /// The transaction exceeds the limits of a batch.
    #[error(
        "the write sets {values} values ({bytes} bytes in total), but a transaction can set at most {OPS_MAX} \
         values and {BATCH_BYTES_MAX} bytes: split it"
    )]
    TooLarge {
        /// The number of its values.
        values: usize,
        /// Its size.
        bytes: usize,
    },
}

/// Fails if a write of `more` ops would go beyond a fence of this node.
pub(super) fn check_fences(more: usize, fences: &Fences, state: &State) -> Result<(), WriteError> {
    let Some(Fence { replica, seq, state, .. }) = fences.fence_barring_write(more, state) else { return Ok(()) };
    Err(WriteError::Fenced { replica: replica.clone(), seq: *seq, state: *state })
}

fn fenced_until(state: FenceState) -> &'static str {
    match state {
        FenceState::Discarded => {
            "its later writes were discarded. Start this node again with --join: it quarantines its store and gets the \
             data from the other members"
        }
        _ => "it cannot write until somebody releases or discards its later writes",
    }
}

/// The result of a successful local write: the sequence number of its last op, with which the caller can wait until the
/// write is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The seq of the last op of the write. `None` if nothing had to change.
    pub seq: Option<u64>,
    /// True if a plain put of a user's document was planned as an edit, usually because it is too large.
    pub put_as_edit: bool,
}

/// True if the ops of a plain put do not name its document, so that it loses against a concurrent deletion. Built-in
/// collections do not count, because that is their rule.
pub(super) fn has_put_as_edit(writes: &[(Address, Write)], planned: &[(usize, PlannedOp)]) -> bool {
    let is_put_of_user =
        |(address, write): &(Address, Write)| is_plain_put(write) && collections::find(address.collection()).is_none();
    let naming = planned.iter().filter(|(_, op)| op.key == EXISTENCE_KEY && op.value.is_some());
    let whole_puts = naming.filter(|(n, _)| is_put_of_user(&writes[*n])).count();
    whole_puts < writes.iter().filter(|write| is_put_of_user(write)).count()
}

fn is_plain_put(write: &Write) -> bool {
    match write {
        Write::Indivisible(_, inner) => is_plain_put(inner),
        write => matches!(write, Write::Put(_)),
    }
}

/// Copies of the documents that a write changes. They are used to plan a large write without the replica's lock.
#[derive(Debug)]
pub struct WriteSnapshot {
    /// One entry for each write, in their order.
    targets: Vec<(Address, Option<Document>, Arc<Schema>)>,
    replica_table: ReplicaTable,
    me: Slot,
    stable: Clock,
    tips: Arc<ChainTips>,
    next_seq: u64,
    may_have_leftovers: bool,
    histories: HistoryRules,
    /// See [`Schemas::rule_changes`](super::schemas::Schemas::rule_changes).
    rule_changes: u64,
}

/// The ops of a write, computed from a [`WriteSnapshot`] without the replica's lock and not applied yet. They can be
/// applied only if their documents, schemas and policies have not changed since the snapshot.
#[derive(Debug)]
pub struct PlannedWrite {
    snapshot: WriteSnapshot,
    /// The ops, each with the index of its write.
    ops: Vec<(usize, PlannedOp)>,
    drafts: EditDrafts,
}

impl WriteSnapshot {
    /// Plans all writes. They must have the addresses of the snapshot, in the same order. Pass the result to
    /// [`Replica::rebased_ops`](super::Replica::rebased_ops).
    pub fn plan(self, writes: &[(Address, Write)]) -> Result<PlannedWrite, WriteError> {
        let addresses = self.targets.iter().map(|(address, ..)| address);
        assert!(addresses.eq(writes.iter().map(|(address, _)| address)), "the snapshot is for other writes");
        let drafts = EditDrafts::recording();
        let basis = PlanningInputs {
            target: &|n| (self.targets[n].1.as_ref(), &*self.targets[n].2),
            replica_table: &self.replica_table,
            me: self.me,
            stable: &self.stable,
            tips: &self.tips,
            next_seq: self.next_seq,
            may_have_leftovers: self.may_have_leftovers,
            histories: self.histories,
        };
        let ops = basis.plan_all(writes, &drafts)?;
        Ok(PlannedWrite { snapshot: self, ops, drafts: drafts.into_replay() })
    }
}

impl PlannedWrite {
    /// True if the ops can be applied as planned, because the documents, schemas and policies have not changed.
    pub(super) fn is_current(&self, state: &State, schemas: &Schemas) -> bool {
        let WriteSnapshot { targets, rule_changes, .. } = &self.snapshot;
        *rule_changes == schemas.rule_changes()
            && targets.iter().all(|(address, then, _)| match (then, state.document(address.as_str())) {
                (Some(then), Some(now)) => then.ptr_eq(now),
                (then, now) => then.is_none() && now.is_none(),
            })
    }

    /// Returns the ops, adjusted so that the first op can have the seq `next_seq`. An op can name the dots of earlier
    /// ops in the same batch, so these dots are shifted.
    pub(super) fn into_rebased_ops(mut self, next_seq: u64) -> Vec<(usize, PlannedOp)> {
        let me = self.snapshot.me;
        let first = self.snapshot.next_seq;
        let dots = self.ops.iter_mut().flat_map(|(_, op)| &mut op.supersedes);
        for dot in dots.filter(|dot| dot.slot() == me && dot.seq() >= first) {
            *dot = Dot::new(me, dot.seq() - first + next_seq);
        }
        self.ops
    }

    /// Returns the results of the slow edits, so that another plan can reuse them.
    pub fn into_drafts(self) -> EditDrafts {
        self.drafts
    }
}

/// Everything that is needed to turn writes into ops: the target documents, their schemas, and some state of the
/// replica. It is borrowed from the live state or from a [`WriteSnapshot`], so both are planned by the same code.
struct PlanningInputs<'a> {
    /// The stored document and the schema of the write with this index.
    target: &'a dyn Fn(usize) -> (Option<&'a Document>, &'a Schema),
    replica_table: &'a ReplicaTable,
    me: Slot,
    stable: &'a Clock,
    tips: &'a ChainTips,
    next_seq: u64,
    may_have_leftovers: bool,
    histories: HistoryRules,
}

impl PlanningInputs<'_> {
    /// Plans every write before any is applied. A write sees earlier writes to the same document. Returns each op with
    /// the index of its write.
    fn plan_all(
        &self,
        writes: &[(Address, Write)],
        drafts: &EditDrafts,
    ) -> Result<Vec<(usize, PlannedOp)>, WriteError> {
        let ops = self.plan_each(writes, drafts, false)?;
        // A patch can write its new objects whole, rather than leaf by leaf.
        let can_shrink = |n: usize| (self.target)(n).0.is_some() || matches!(writes[n].1, Write::Revision(_));
        match check_size(ops.iter().map(|(n, op)| (&writes[*n].0, op))) {
            Err(_) if (0..writes.len()).any(can_shrink) => self.plan_each(writes, drafts, true),
            _ => Ok(ops),
        }
    }

    fn plan_each(
        &self,
        writes: &[(Address, Write)],
        drafts: &EditDrafts,
        is_size_limited: bool,
    ) -> Result<Vec<(usize, PlannedOp)>, WriteError> {
        let Self { replica_table, me, may_have_leftovers, histories, .. } = *self;
        let mut all = Vec::with_capacity(writes.len());
        let mut ops = Vec::new();
        let mut ahead: BTreeMap<&str, Document> = BTreeMap::new();
        // The first write follows no other. So a single write needs no entry here.
        let mut last = FxHashMap::default();
        last.extend(writes.iter().enumerate().skip(1).map(|(n, (address, _))| (address, n)));
        for (n, (address, write)) in writes.iter().enumerate() {
            let (stored, schema) = (self.target)(n);
            let versioning = Versioning { tips: self.tips, next_seq: self.next_seq, document: address.as_str() };
            let planner = Planner {
                schema,
                replica_table,
                me,
                versioning,
                drafts,
                is_size_limited,
                may_have_leftovers,
                histories,
            };
            let document = ahead.get(address.as_str()).or(stored);
            plan(document, planner, write, &mut ops)
                .map_err(|cause| WriteError::Plan { address: address.clone(), cause })?;
            if let (Some(first), Some(document)) = (ops.first_mut(), document) {
                depend_on_creation(document, self.me, self.stable, &mut first.supersedes);
            }
            if last.get(address).is_some_and(|last| *last > n) {
                let next = self.next_seq + all.len() as u64;
                // Copy the document only once. The copy of a large set has many pages.
                let document = ahead.remove(address.as_str()).or_else(|| stored.cloned()).unwrap_or_default();
                ahead.insert(address.as_str(), document_after(document, &ops, self.me, next));
            }
            all.extend(ops.drain(..).map(|op| (n, op)));
        }
        Ok(all)
    }

    /// For the planted bug `CounterSetByDifference`: the increment that replaces an assignment in the write `n`.
    fn by_difference(&self, n: usize, op: &PlannedOp) -> Option<PlannedOp> {
        let seen = reading::cells((self.target)(n).0?, CellKey::decode(&op.key)?.field, self.replica_table);
        counter::assignment_as_increment(op, &seen, *self.replica_table.id(self.me), self.next_seq)
    }
}

fn history_rules(membership: &Membership, limits: &Limits) -> HistoryRules {
    HistoryRules { is_gate_open: membership.members().is_gate_open(LEVEL_OF_0_6), bytes_max: limits.history_bytes_max }
}

/// The longest time that a write waits for [the next commit](AwaitedDurability::NextCommit), in µs.
pub const NEXT_COMMIT_US: u64 = 5_000;

/// The durability that a writer waits for: none, this node's disk, or also the disks of other members. It decides how
/// soon the write is committed, and whether peers acknowledge it at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedDurability {
    /// The writer does not wait. In a burst of such writes, the commit starts only when their group is sent.
    No,
    /// The writer does not wait, and expects a commit soon. The write joins that one, and is sent with it. Otherwise
    /// both happen after [`NEXT_COMMIT_US`].
    NextCommit,
    /// The disk of this node. The commit starts at once.
    Here,
    /// Also the disks of other members. Each member reports as soon as the writes are on its disk.
    Members,
}

/// Carries out the writes that are made on this node. It turns the requested edits into CRDT ops (which is called
/// *planning*), and applies them to the state.
#[derive(Debug)]
pub(super) struct LocalWrites {
    /// Write snapshots share it.
    tips: Arc<ChainTips>,
    /// Local writes must not grow the state beyond this size, see [`growth`].
    state_bytes_max: usize,
    notes: NoteSchedule,
}

impl LocalWrites {
    pub fn new() -> Self {
        Self { tips: Arc::default(), state_bytes_max: usize::MAX, notes: NoteSchedule::default() }
    }

    pub fn limit_growth(&mut self, state_bytes_max: usize) {
        self.state_bytes_max = state_bytes_max;
    }

    /// The size by which local writes may still grow the state.
    pub fn room_bytes(&self, state: &State) -> usize {
        self.state_bytes_max.saturating_sub(state.bytes())
    }

    pub fn snapshot<'a>(
        &self,
        addresses: impl Iterator<Item = &'a Address>,
        me: Slot,
        state: &State,
        schemas: &Schemas,
        membership: &Membership,
        limits: &Limits,
    ) -> WriteSnapshot {
        let target = |address: &Address| {
            (address.clone(), state.document(address.as_str()).cloned(), schemas.of(address.collection()).0.clone())
        };
        let targets: Vec<_> = addresses.map(target).collect();
        WriteSnapshot {
            may_have_leftovers: targets.iter().any(|(address, ..)| state.leftovers().may_be_in(address.as_str())),
            targets,
            replica_table: state.replica_table().clone(),
            me,
            stable: membership.overview().stable.clone(),
            tips: self.tips.clone(),
            next_seq: state.clock().get(me) + 1,
            histories: history_rules(membership, limits),
            rule_changes: schemas.rule_changes(),
        }
    }

    /// Plans the writes on the documents as they are now.
    pub fn plan(
        &self,
        writes: &[(Address, Write)],
        drafts: &EditDrafts,
        cx: &DataContext<'_>,
    ) -> Result<Vec<(usize, PlannedOp)>, WriteError> {
        let basis = PlanningInputs {
            target: &|n| (cx.state.document(writes[n].0.as_str()), &**cx.schemas.of(writes[n].0.collection()).0),
            replica_table: cx.state.replica_table(),
            me: cx.own.slot,
            stable: &cx.membership.overview().stable,
            tips: &self.tips,
            next_seq: cx.state.clock().get(cx.own.slot) + 1,
            may_have_leftovers: writes.iter().any(|(address, _)| cx.state.leftovers().may_be_in(address.as_str())),
            histories: history_rules(cx.membership, &cx.config.limits),
        };
        let planted = |mutant| cx.config.planted(mutant);
        let mut ops = match planted(Mutant::ShownValueDropped) || planted(Mutant::PutLeavesHalf) {
            true => {
                basis.plan_all(&Vec::from_iter(writes.iter().cloned().map(|(at, write)| (at, write.diff()))), drafts)?
            }
            false => basis.plan_all(writes, drafts)?,
        };
        if planted(Mutant::NestedObjectRewritten) && matches!(writes, [(_, Write::Revision(_))]) {
            ops = basis.plan_each(writes, drafts, true)?;
        }
        if planted(Mutant::CounterSetByDifference) {
            ops = ops.into_iter().map(|(n, op)| (n, basis.by_difference(n, &op).unwrap_or(op))).collect();
        }
        if planted(Mutant::ExpiredMemberIgnored) {
            for (_, op) in &mut ops {
                counter::drop_origin(op);
            }
        }
        if (planted(Mutant::PutRevivesTask) || planted(Mutant::PutLeavesHalf))
            && matches!(writes, [(_, Write::Put(_))])
            && ops.iter().all(|(_, op)| op.key != EXISTENCE_KEY)
        {
            let value = Some(crate::crdt::Value::Null.encode());
            ops.push((0, PlannedOp { key: EXISTENCE_KEY.to_vec(), value, supersedes: Vec::new() }));
        }
        Ok(ops)
    }

    /// Applies the result of a plan, which must have ops. Returns the last op's seq.
    pub fn commit_all(
        &mut self,
        writes: &[(Address, Write)],
        planned: Vec<(usize, PlannedOp)>,
        author: Option<&str>,
        awaited: AwaitedDurability,
        cx: &mut DataContext<'_>,
    ) -> Result<u64, WriteError> {
        let mut planned: Vec<(&Address, PlannedOp)> = planned.into_iter().map(|(n, op)| (&writes[n].0, op)).collect();
        if cx.config.planted(Mutant::StableBase) {
            for (address, op) in &mut planned {
                op.value = with_stable_base(address, op, cx).or(op.value.take());
            }
        }
        let is_increment = |op: &PlannedOp| op.value.as_deref().is_some_and(|it| counter::is_increment(&op.key, it));
        let marks = cx.membership.members().forgotten().fold_marks();
        if planned.iter().any(|(_, op)| is_increment(op)) && marks.has_ended(&cx.own.id) {
            return Err(WriteError::ReplicaEnded);
        }
        growth::check(&planned, cx.state, self.room_bytes(cx.state))?;
        self.commit_as(author, &planned, awaited, cx)
    }

    /// Like [`Self::commit_as`], for a write of the node itself.
    pub fn commit(
        &mut self,
        planned: &[(&Address, PlannedOp)],
        awaited: AwaitedDurability,
        cx: &mut DataContext<'_>,
    ) -> Result<u64, WriteError> {
        self.commit_as(None, planned, awaited, cx)
    }

    /// Gives the planned ops a timestamp, then applies and sends them as one transaction. Returns the last op's seq.
    pub fn commit_as(
        &mut self,
        author: Option<&str>,
        planned: &[(&Address, PlannedOp)],
        awaited: AwaitedDurability,
        cx: &mut DataContext<'_>,
    ) -> Result<u64, WriteError> {
        let ops = || planned.iter().map(|(address, op)| (*address, op));
        let is_large =
            planned.len() > cx.config.limits.batch_ops || ops().map(op_bytes).sum::<usize>() > BATCH_BYTES_MAX;
        if is_large {
            check_size(ops())?;
        }
        check_fences(planned.len(), cx.fences, cx.state)?;
        let replaced = latest_replaced(planned, cx);
        let at = cx.hybrid.stamp_after(replaced, cx.now.wall_ms);
        check_own_clock(cx);
        let note = self.note_of_author(author, planned, at, cx);
        let all = ops().chain(note.iter().map(|(address, op)| (address, op)));
        if is_large || !cx.open_batch.has_room_for(planned.len(), &cx.config.limits) {
            cx.link_context().flush_open_batch();
        }
        let is_burst = cx.open_batch.is_burst(&cx.config.limits, cx.now);
        match awaited {
            AwaitedDurability::No => {}
            AwaitedDurability::NextCommit => cx.open_batch.hold_if_empty(cx.now.mono_us + NEXT_COMMIT_US),
            AwaitedDurability::Here | AwaitedDurability::Members => cx.open_batch.end_hold(),
        }
        let seq = cx.state.clock().get(cx.own.slot) + planned.len() as u64;
        self.apply_own(all, is_large, at, cx);
        if awaited == AwaitedDurability::Members {
            cx.open_batch.request_prompt_reports();
        }
        let can_wait = awaited == AwaitedDurability::NextCommit || (awaited == AwaitedDurability::No && is_burst);
        if !can_wait {
            cx.out.commit.request();
        }
        Ok(seq)
    }

    /// The op that names the [author](authors) of this transaction, if it needs one.
    fn note_of_author(
        &mut self,
        author: Option<&str>,
        planned: &[(&Address, PlannedOp)],
        at: HybridTime,
        cx: &DataContext<'_>,
    ) -> Option<(Address, PlannedOp)> {
        let is_due = planned.iter().any(|(address, _)| authors::has_authors(address.collection()))
            && cx.membership.members().is_gate_open(LEVEL_OF_0_6)
            && self.notes.take_turn(author, at);
        let address = is_due.then(|| authors::document_of_notes(&cx.own.id, at))?;
        let key = authors::key_of_note(author);
        // The note replaces the earlier one of the same author, so that the state has only a few.
        let earlier = cx.state.document(address.as_str()).and_then(|notes| notes.cell(&key)).map(PlannedOp::removal_of);
        Some((address, earlier.unwrap_or(PlannedOp { key, value: None, supersedes: Vec::new() })))
    }

    fn apply_own<'a>(
        &mut self,
        planned: impl Iterator<Item = (&'a Address, &'a PlannedOp)>,
        is_large: bool,
        at: HybridTime,
        cx: &mut DataContext<'_>,
    ) {
        let mut seq = cx.state.clock().get(cx.own.slot);
        let mut planned = planned.peekable();
        while let Some((address, op)) = planned.next() {
            seq += 1;
            cx.out.statistics.ops_written += 1;
            let dot = Dot::new(cx.own.slot, seq);
            let op = OpRef {
                document: address.as_str(),
                key: &op.key,
                value: op.value.as_deref(),
                at,
                supersedes: Dots::from_slice(&op.supersedes),
            };
            if let Some(value) = op.value.filter(|value| ancestry::has_ancestry(value)) {
                Arc::make_mut(&mut self.tips).record(value);
            }
            cx.state.apply(dot, &op);
            cx.open_batch.push(dot, &op);
            if is_large && planned.peek().is_none() {
                cx.link_context().seal_open_batch(Some(&op));
            }
            if cx.config.planted(Mutant::TornTransaction) {
                cx.state.advance_clock(cx.own.slot, seq);
                cx.link_context().flush_open_batch();
            }
        }
        cx.state.advance_clock(cx.own.slot, seq);
        cx.arrivals.record_live(cx.own.slot, seq, at, cx.now);
    }
}

fn with_stable_base(address: &Address, op: &PlannedOp, cx: &DataContext<'_>) -> Option<Vec<u8>> {
    let state =
        crate::crdt::CellState::of(cx.state.document(address.as_str())?.cell(&op.key)?, cx.state.replica_table());
    let replaced = register::latest(&state.live)?;
    ancestry::with_stable_base(op.value.as_ref()?, replaced, cx.membership.overview().stable.covers(replaced.dot))
}

/// The latest stamp of the entries that the ops replace. In the history, a value must not end before it begins.
fn latest_replaced(planned: &[(&Address, PlannedOp)], cx: &DataContext<'_>) -> HybridTime {
    // Usually the clock has seen every stamp, so no cell must be read.
    if cx.hybrid.has_seen(cx.state.latest_stamp()) || cx.config.planted(Mutant::StampBelowReplaced) {
        return HybridTime(0);
    }
    let of_op = |(address, op): &(&Address, PlannedOp)| {
        let entries = cx.state.document(address.as_str())?.cell(&op.key)?.entries();
        entries.filter(|entry| op.supersedes.contains(&entry.dot)).map(|entry| entry.at).max()
    };
    planned.iter().filter_map(of_op).max().unwrap_or_default()
}

/// Keeps an incident raised while the host's clock is behind the timestamps that this node gives its writes.
fn check_own_clock(cx: &mut DataContext<'_>) {
    let is_behind = |incident: &Incident| matches!(incident, Incident::ClockBehind { .. });
    let Some(behind_ms) = cx.hybrid.behind_ms(cx.now.wall_ms) else { return cx.out.clear_incidents(is_behind) };
    if !cx.out.has_incident(is_behind) {
        cx.out.raise(Incident::ClockBehind { host: cx.config.name.clone(), behind_ms }, cx.now);
    }
}

/// The approximate size of an op in a batch.
fn op_bytes((address, op): (&Address, &PlannedOp)) -> usize {
    address.as_str().len() + op.key.len() + op.value.as_ref().map_or(0, Vec::len) + 16 + op.supersedes.len() * 60
}

/// The limits apply only to ops that set a value. So a removal is never too large.
fn check_size<'a>(ops: impl Iterator<Item = (&'a Address, &'a PlannedOp)>) -> Result<(), WriteError> {
    let sets = ops.filter(|(_, op)| op.value.is_some());
    let (values, bytes) = sets.fold((0, 0), |(values, bytes), op| (values + 1, bytes + op_bytes(op)));
    if values > OPS_MAX || bytes > BATCH_BYTES_MAX { Err(WriteError::TooLarge { values, bytes }) } else { Ok(()) }
}

/// Makes a write of the replica `me` depend on the creation of the document, by adding the creation's dots to
/// `supersedes`. So no node applies the write before the creation (rule R1). The write does not remove the creation,
/// which is in another cell. Without these dots, a node could apply an increment before the document exists there. If
/// the document were then created on that node, the increment would be lost.
///
/// The dependencies of a batch imply the creation. But a salvaged batch has none.
pub(super) fn depend_on_creation(document: &Document, me: Slot, stable: &Clock, supersedes: &mut Vec<Dot>) {
    let creation = document.cell(EXISTENCE_KEY).into_iter().flat_map(|cell| cell.live_entries()).map(|entry| entry.dot);
    // Skip stable dots, because every member has them. Skip this replica's own dots, because its ops apply in order.
    let unstable = creation.filter(|dot| dot.slot() != me && !stable.covers(*dot));
    for dot in unstable {
        if !supersedes.contains(&dot) {
            supersedes.push(dot);
        }
    }
}

/// Applies `ops` to the document and returns it. The ops get dots of the replica `me`, starting at the seq `next`.
fn document_after(mut document: Document, ops: &[PlannedOp], me: Slot, next: u64) -> Document {
    for (op, seq) in ops.iter().zip(next..) {
        op.apply_to_copy(&mut document, Dot::new(me, seq));
    }
    document
}
