//! Counters: `gcounter` and `pncounter`.
//!
//! **Increments.** One cell holds the whole counter. In this cell, each replica has its own entry, called its *share*.
//! A replica increments only its own share, so concurrent increments never touch the same entry, and they add up. They
//! can push the sum past the bound of the counter:
//!
//! | policy | an increment past the bound | a sum past the bound |
//! |---|---|---|
//! | `saturate` | stops at the bound | reads as the bound |
//! | `reset` | starts the count again at 0 | reads as 0; the next increment starts from 0 |
//! | `error` | is refused | reads as the bound; increments away from the valid range are refused |
//!
//! **Assignments.** A write of a number is an entry of the field's contested register. It has the assigned value, and a
//! copy of each share that its writer saw. It leaves the shares alone, because a concurrent increment would bring its
//! whole share back. A plain integer is an assignment that saw no share. So if a field has the value 5, and both sides
//! of a partition increment it for the first time, the 5 counts once.
//!
//! ```text
//! count = value of the winning assignment + the growth of each share since then
//! ```
//!
//! **Removals.** A removal takes the shares away, but here too a concurrent increment brings its share back. So a
//! removal leaves copies of the shares, in a cell of their own, and only the growth since then counts. This follows
//! Weidner and Almeida, "An oblivious observed-reset embeddable replicated counter", 2022. Their messages arrive in
//! causal order. Ours do not, so the copies stay until no concurrent increment can arrive. The node decides when that
//! is, and asks [`copies_are_unused`] and [`copies_await_absent_member`].
//!
//! After a removal, a replica's next share starts at 0. An assignment that saw the removed share may arrive at any
//! time, and must not subtract it from the new one. So each share says where it began: see [`ShareOrigin`].
//!
//! **Restarts.** Each incarnation of a node is a new replica, so each restart adds a share. The shares of starts that
//! ended long ago, and those of members that the cluster has forgotten, become one entry: see [`fold`].
//!
//! ```text
//! share        a `Value::Count`, in the cell of the counter's kind. The origin is added to both `up` and `down`
//! origin       bits: 01 | check 20 | has_inherited 1 | has_fallen 1 | seq 40
//! assignment   an envelope (see `ancestry`) with the integer `value - sum of the copies` | copy…
//! removal      the kind `bytes` u8 | copy…, in the cell with the tag `REMOVED_SHARES`
//! copy         node u64 | writer u64 | version u64 | net i128
//! ```

pub mod fold;
mod inherited;
pub mod late;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::fold::{Fold, FoldMarks};
use super::cell::{CellKey, CellLookup, CellRef, PlannedOp, REMOVED_SHARES};
use super::extreme::Extremum;
use super::field::{TypedCell, continues_from, is_missing, live_kinds, live_state_of, state_of};
use super::kind::FieldKind;
use super::live::{CellOp, CellState, LiveEntry};
use super::named::named;
use super::plan::{CrdtRefusal, OpCollector, WriteAuthor};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::{Value, integer_to_json};
use super::{ancestry, map};
use crate::clock::{Dot, NodeId, ReplicaId, ReplicaTable};

pub(super) const GCOUNTER: KindRules = KindRules {
    family: Family::Counter,
    fits: Json::is_u64,
    expected: "an integer from 0 upwards (64 bits)",
    overruling: Overruling::Nothing,
    restore: Restore::Nearest(|past, live| Extremum::Largest.nearest(past, live)),
};

pub(super) const PNCOUNTER: KindRules = KindRules {
    family: Family::Counter,
    fits: Json::is_i64,
    expected: "an integer (signed, 64 bits)",
    overruling: Overruling::Nothing,
    restore: Restore::Exactly,
};

named! {
    /// The behaviour of a counter at its bound. A `gcounter` has the range of `u64`, and a `pncounter` has the range of
    /// `i64`.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum Overflow as "overflow policy" {
        /// The counter stays at the bound.
        #[default]
        Saturate => "saturate",
        /// The counter goes back to 0.
        Reset => "reset",
        /// The write is refused.
        Error => "error",
    }
}

/// The reason why an increment is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CountError {
    /// A counter that only grows cannot change by this negative amount.
    #[error("a gcounter only grows: it cannot change by {0}; declare the field as a pncounter to count down")]
    Shrinks(i128),
    /// The counter would reach this value, which is beyond its bound.
    #[error("the counter would become {0}, which is beyond its limit, and its overflow policy is `error`")]
    Overflow(i128),
}

/// The type and the overflow policy of a counter field, with the methods that read its count and plan increments and
/// assignments. The count itself is in the field's cells.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Counter {
    pub kind: FieldKind,
    pub overflow: Overflow,
}

impl Counter {
    /// The count that readers see.
    pub fn read(self, seen: &[TypedCell<'_>]) -> Json {
        // A gcounter can continue from a negative number, and both kinds from a large one. Readers still see it.
        let sum = count(seen, self.kind);
        let kind = if sum < 0 { FieldKind::PnCounter } else { self.kind };
        let is_bounded = live_state_of(seen, self.kind).is_some() || sum < i64::MIN.into() || sum > u64::MAX.into();
        integer_to_json(if is_bounded { Self { kind, ..self }.bounded(sum) } else { sum })
    }

    /// Plans an increment. The field must be missing, or have a value that this counter continues from.
    pub fn increment(self, plan: &mut OpCollector<'_>, seen: &[TypedCell<'_>], by: i64) -> Result<(), CrdtRefusal> {
        let kind = self.kind;
        plan.remove_incompatible_values(seen, kind);
        let default = i128::from(plan.shown_default(is_missing(seen)).and_then(Json::as_i64).unwrap_or(0));
        let state = state_of(seen, kind, b"");
        let count = default + count(seen, kind);
        // A gcounter can continue from a negative number. That is not an overflow, so it does not reset the count.
        let overflow = if kind == FieldKind::GCounter && count < 0 { Overflow::Saturate } else { self.overflow };
        let step = Self { kind, overflow }.apply_overflow_policy(
            &state,
            ShareOrigin::of_next(plan.writer),
            count - sum(&state.live),
            by.into(),
        );
        if default != 0 && !matches!(step, Ok(IncrementPlan::Restart(_))) {
            // No client can write a count to a register. So readers can tell this default from a real value.
            plan.store_default(share(default).encode());
        }
        match step.map_err(CrdtRefusal::Count)? {
            IncrementPlan::Share(change) => push_share(plan, seen, kind, change),
            // Create the counter, even if its value is 0.
            IncrementPlan::Nothing if state.live.is_empty() => renew(plan, seen, kind),
            IncrementPlan::Nothing => {}
            IncrementPlan::Restart(change) => {
                let mut copies = copy_shares(plan.document, plan.writer, seen.iter().map(|cell| cell.key));
                copies.entry(removal_key(plan.name, plan.key)).or_default().push(Share::empty(kind, plan.writer));
                plan.out.extend(store_copies(plan.document, copies));
                seen.iter().filter(|cell| cell.kind != kind).for_each(|cell| plan.remove_cell(cell));
                plan.push(kind, Some(change));
            }
        }
        Ok(())
    }

    /// Plans the assignment of `value` to a field that shows the value `shown`.
    pub fn assign(
        self,
        plan: &mut OpCollector<'_>,
        seen: &[TypedCell<'_>],
        shown: Option<Json>,
        value: &Json,
    ) -> Result<(), CrdtRefusal> {
        let wanted = integer(value);
        if self.kind == FieldKind::GCounter
            && let Some(old) = shown.filter(|old| self.kind.fits(old))
            && wanted < integer(&old)
        {
            return Err(CrdtRefusal::Count(CountError::Shrinks(wanted - integer(&old))));
        }
        let mut copied = Vec::from_iter(shares(seen));
        let oldest = split_off_oldest(&mut copied);
        let copies = Vec::from_iter(copied.iter().map(|(kind, entry)| Share::copy(*kind, entry, plan.writer)));
        let assignment =
            if copies.is_empty() { None } else { CounterAssignment { value: wanted, seen: copies }.encode() };

        let others = seen.iter().filter(|cell| cell.kind != FieldKind::Contested);
        let encoded = match assignment {
            // The shares stay, because the assignment has copies of them. Only those without a copy must go.
            Some(assignment) => {
                plan.remove_cells(others.filter(|cell| !cell.kind.is_counter()));
                remove_shares(plan, &oldest);
                assignment
            }
            // A plain integer has seen no share, so none may be left.
            None => {
                plan.remove_cells(others);
                Value::encode_json(value)
            }
        };
        let mut change = state_of(seen, FieldKind::Contested, b"").replace(encoded);
        // These dots are in other cells, so they stay. But no node applies the assignment before them (rule R1).
        change.supersedes.extend(copied.iter().map(|(_, entry)| entry.dot));
        let removal_key = removal_key(plan.name, plan.key);
        change.supersedes.extend(cell_at(plan.document, &removal_key).live_entries().map(|entry| entry.dot));
        plan.push_checked(FieldKind::Contested, change)
    }

    /// Converts a sum of shares to the count that readers see.
    pub(super) fn bounded(self, sum: i128) -> i128 {
        let (low, high) = self.bounds();
        match self.overflow {
            Overflow::Reset if sum < low || sum > high => 0,
            _ => sum.clamp(low, high),
        }
    }

    /// Applies the overflow policy to an increment. `base` is the part of the count that is not stored in this cell,
    /// and `next` the origin of a share that begins now.
    pub(super) fn apply_overflow_policy(
        self,
        state: &CellState<'_>,
        next: ShareOrigin,
        base: i128,
        by: i128,
    ) -> Result<IncrementPlan, CountError> {
        if self.kind == FieldKind::GCounter && by < 0 {
            return Err(CountError::Shrinks(by));
        }
        let sum = base + sum(&state.live);
        let (low, high) = self.bounds();
        let beyond = |n: i128| n.abs_diff(n.clamp(low, high));
        let wanted = sum + by;
        if self.overflow == Overflow::Reset && (beyond(sum) > 0 || beyond(wanted) > 0) {
            let start = if beyond(sum) > 0 { by } else { 0 };
            return Ok(IncrementPlan::Restart(state.replace(next.share(start).encode())));
        }
        let step = match self.overflow {
            _ if beyond(wanted) == 0 || beyond(wanted) < beyond(sum) => by,
            Overflow::Error => return Err(CountError::Overflow(wanted)),
            // Concurrent increments can push the sum past the bound. The stored sum is not corrected, but readers see
            // no more than the bound.
            _ if by > 0 => (high - sum).max(0),
            _ => (low - sum).min(0),
        };
        Ok(if step == 0 { IncrementPlan::Nothing } else { IncrementPlan::Share(own_share(state, next, step)) })
    }

    fn bounds(self) -> (i128, i128) {
        if self.kind == FieldKind::GCounter { (0, u64::MAX.into()) } else { (i64::MIN.into(), i64::MAX.into()) }
    }
}

/// What an increment must write to the counter's cell, once the overflow policy has been applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum IncrementPlan {
    Nothing,
    /// Only this replica's share changes.
    Share(CellOp),
    /// The policy `reset` starts the whole count again. The part of the count that is stored in other cells (the `base`
    /// of [`Counter::apply_overflow_policy`]) no longer counts.
    Restart(CellOp),
}

// Reading

/// True if this entry of the contested register is an integer that a counter of this kind can use as its starting
/// value.
pub(super) fn can_continue_from_entry(kind: FieldKind, entry: &LiveEntry<'_>) -> bool {
    CounterAssignment::decode(entry.value)
        .is_some_and(|it| kind == FieldKind::GCounter || i64::try_from(it.value).is_ok())
}

/// True if the field is a counter whose only siblings are its assignments.
pub(crate) fn is_assigned(seen: &[TypedCell<'_>], kind: FieldKind) -> bool {
    let register = live_state_of(seen, FieldKind::Contested);
    kind.is_counter() && live_kinds(seen).into_iter().all(|other| continues_from(kind, other, register))
}

/// The count that a counter has if this entry of its register wins. `None` if the entry is no assignment.
pub(crate) fn count_if_won(seen: &[TypedCell<'_>], entry: &LiveEntry<'_>) -> Option<i128> {
    Some(count_from(seen, &CounterAssignment::decode(entry.value)?))
}

/// The count without its bounds.
fn count(seen: &[TypedCell<'_>], kind: FieldKind) -> i128 {
    let entries = live_state_of(seen, FieldKind::Contested).into_iter().flat_map(|register| &register.live);
    match entries.filter_map(|entry| assignment_rank(seen, kind, entry)).max() {
        Some((_, count)) => count,
        None => count_from(seen, &CounterAssignment::default()),
    }
}

/// The rank of an assignment, and the count if it wins. The latest one wins, or in a gcounter the one with the highest
/// count.
fn assignment_rank(seen: &[TypedCell<'_>], kind: FieldKind, entry: &LiveEntry<'_>) -> Option<(impl Ord + use<>, i128)> {
    let count = count_if_won(seen, entry)?;
    // A stored default loses against every assignment.
    let is_written = !Value::is_count(entry.value);
    let height = if kind == FieldKind::GCounter { count } else { 0 };
    Some(((is_written, height, entry.rank()), count))
}

fn count_from(seen: &[TypedCell<'_>], assignment: &CounterAssignment) -> i128 {
    let removed = seen.iter().find(|cell| is_counter(cell)).map(|cell| read_copies(cell.removed)).unwrap_or_default();
    let folds = seen.iter().filter(|cell| is_counter(cell)).filter_map(Fold::of_cell);
    let folded: i128 = folds.map(|fold| fold.amount(assignment)).sum();
    if assignment.seen.is_empty() && removed.is_empty() {
        return folded + assignment.value + shares(seen).map(|(_, entry)| net(entry.value)).sum::<i128>();
    }
    folded + assignment.count(&Vec::from_iter(shares(seen).map(|(kind, entry)| Share::of(kind, entry))), &removed)
}

fn is_counter(cell: &TypedCell<'_>) -> bool {
    cell.kind.is_counter() && cell.sub.is_empty()
}

// Shares

const KINDS: [FieldKind; 2] = [FieldKind::GCounter, FieldKind::PnCounter];

/// True if this entry of the cell `key` is a [`fold`], which no user has written.
pub(crate) fn is_fold(key: &[u8], value: &[u8]) -> bool {
    removal_key_for_shares(key).is_some() && Fold::decode(value).is_some()
}

/// True if this entry of the cell `key` comes from an increment: a share, or the default from which it has started.
pub(crate) fn is_increment(key: &[u8], value: &[u8]) -> bool {
    Value::is_count(value)
        && kind_of_cell(key).is_some_and(|(kind, _)| kind.is_counter() || kind == FieldKind::Contested)
}

/// The shares of both kinds. A fold is among them as a share that counts nothing.
fn shares<'s, 'a>(seen: &'s [TypedCell<'a>]) -> impl Iterator<Item = (FieldKind, &'s LiveEntry<'a>)> {
    seen.iter().filter(|cell| is_counter(cell)).flat_map(|cell| cell.state.live.iter().map(|entry| (cell.kind, entry)))
}

/// The sum of the shares. It may exceed the bounds of the counter.
pub(super) fn sum(live: &[LiveEntry<'_>]) -> i128 {
    live.iter().map(|entry| net(entry.value)).sum()
}

/// The count of one share.
fn net(value: &[u8]) -> i128 {
    match Value::decode(value) {
        Ok(Value::Count { up, down }) => i128::from(up) - i128::from(down),
        _ => 0,
    }
}

/// Creates a share that adds `net` to the count.
fn share(net: i128) -> Value {
    let clamped = |n: i128| u64::try_from(n.max(0)).unwrap_or(u64::MAX);
    Value::Count { up: clamped(net), down: clamped(-net) }
}

/// Writes this replica's share again, with the same count. This renews the time of the field's last write.
pub(crate) fn renew(plan: &mut OpCollector<'_>, seen: &[TypedCell<'_>], kind: FieldKind) {
    push_share(plan, seen, kind, own_share(&state_of(seen, kind, b""), ShareOrigin::of_next(plan.writer), 0));
}

/// Adds `step` to the share of this replica, whatever the bounds. Without a share, it begins one at `next`.
fn own_share(state: &CellState<'_>, next: ShareOrigin, step: i128) -> CellOp {
    let own = state.live.iter().find(|entry| entry.replica == next.replica && Value::is_count(entry.value));
    let before = own.map_or(0, |own| net(own.value));
    let value = match own.map_or(Some(next), |own| ShareOrigin::of(own.replica, own.value)) {
        Some(origin) => ShareOrigin { has_fallen: origin.has_fallen || step < 0, ..origin }.share(before + step),
        None => share(before + step),
    };
    let supersedes = state.tombstones.iter().copied().chain(own.map(|own| own.dot)).collect();
    CellOp { value: Some(value.encode()), supersedes }
}

/// Plans the write of this replica's share. If the share begins again after a removal, this also stores an empty copy
/// of it, which replaces the copy of the removed share. The [`ShareOrigin`] alone is not enough: all shares that one
/// transaction begins have the same origin, and a huge share has none. The clean-up also waits for the empty copy.
fn push_share(plan: &mut OpCollector<'_>, seen: &[TypedCell<'_>], kind: FieldKind, change: CellOp) {
    let has_own = |state: &CellState<'_>| {
        state.live.iter().any(|entry| entry.dot.slot() == plan.writer.me && Value::is_count(entry.value))
    };
    if !live_state_of(seen, kind).is_some_and(has_own) {
        let key = removal_key(plan.name, plan.key);
        let start = Share::empty(kind, plan.writer);
        let register = live_state_of(seen, FieldKind::Contested).into_iter().flat_map(|register| &register.live);
        let assigned = register.filter_map(|entry| CounterAssignment::decode(entry.value)).flat_map(|it| it.seen);
        if assigned.chain(read_copies(cell_at(plan.document, &key).packed)).any(|copy| copy.writer == start.writer) {
            plan.out.extend(store_copies(plan.document, ShareCopies::from([(key, vec![start])])));
        }
    }
    plan.push(kind, Some(change));
}

/// For the planted bug `CounterSetByDifference`: the increment that gives the same count as the assignment `op`.
pub(crate) fn assignment_as_increment(
    op: &PlannedOp,
    seen: &[TypedCell<'_>],
    me: ReplicaId,
    seq: u64,
) -> Option<PlannedOp> {
    let wanted = CounterAssignment::decode_envelope(op.value.as_ref()?)?.value;
    let cell = seen.iter().find(|cell| is_counter(cell))?;
    Some(own_share(&cell.state, ShareOrigin::new(me, seq), wanted - count(seen, cell.kind)).with_key(cell.key.to_vec()))
}

/// For the planted bug `ExpiredMemberIgnored`: writes a share without its origin.
pub(crate) fn drop_origin(op: &mut PlannedOp) {
    op.value.iter_mut().filter(|value| Value::is_count(value)).for_each(|value| *value = share(net(value)).encode());
}

// Origins

/// Says at which seq a replica's share of a counter began, and whether the share has since taken over other shares or
/// decreased. After a removal, a replica's share starts again at 0. With the origin, readers can tell the new share
/// from the removed one, and do not subtract a copy of the removed share from it. A share that an earlier version of
/// Folkmoot wrote has no origin.
///
/// Only the difference of `up` and `down` counts. So a share carries its origin by adding it to both, and every version
/// reads the same count from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShareOrigin {
    replica: ReplicaId,
    /// The replica's earlier shares in this cell have lower seqs.
    seq: u64,
    /// True if this share has [`inherited`] those of earlier starts.
    has_inherited: bool,
    /// False if the count of this share, and the counts of the shares that it took over, have only grown.
    has_fallen: bool,
}

impl ShareOrigin {
    pub(super) fn new(replica: ReplicaId, seq: u64) -> Self {
        Self { replica, seq, has_inherited: false, has_fallen: false }
    }

    /// The origin of a share that this writer begins now.
    fn of_next(writer: &WriteAuthor<'_>) -> Self {
        Self::new(writer.id(), writer.versioning.next_seq)
    }

    fn of(replica: ReplicaId, share: &[u8]) -> Option<Self> {
        let Ok(Value::Count { up, down }) = Value::decode(share) else { return None };
        let bits = up.min(down);
        let flag = |bit: u32| up.min(down) >> bit & 1 == 1;
        let origin = Self { replica, seq: bits & Dot::SEQ_MAX, has_inherited: flag(41), has_fallen: flag(40) };
        (origin.bits() == bits).then_some(origin)
    }

    /// Encodes the origin. The bits include a checksum, so that the plain sums in a share of an earlier version of
    /// Folkmoot are not mistaken for an origin.
    fn bits(self) -> u64 {
        let check = xxh3_64_with_seed(&self.replica.incarnation.0, self.seq) >> 44;
        1 << 62 | check << 42 | u64::from(self.has_inherited) << 41 | u64::from(self.has_fallen) << 40 | self.seq
    }

    /// A share with this origin that adds `net` to the count. A count above 2^63 may leave no room for the origin.
    fn share(self, net: i128) -> Value {
        let bits = Self { has_fallen: self.has_fallen || net < 0, ..self }.bits();
        let with_origin = |part: i128| u64::try_from(i128::from(bits) + part.max(0)).ok();
        with_origin(net).zip(with_origin(-net)).map_or_else(|| share(net), |(up, down)| Value::Count { up, down })
    }
}

// Assignments

fn integer(json: &Json) -> i128 {
    json.as_number().and_then(serde_json::Number::as_i128).unwrap_or(0)
}

/// Removes these shares without leaving copies.
fn remove_shares(plan: &mut OpCollector<'_>, shares: &[(FieldKind, &LiveEntry<'_>)]) {
    for kind in KINDS {
        let supersedes = Vec::from_iter(shares.iter().filter(|(of, _)| *of == kind).map(|(_, entry)| entry.dot));
        if !supersedes.is_empty() {
            plan.push(kind, Some(CellOp { value: None, supersedes }));
        }
    }
}

/// An assignment leaves only shares below this size. So they can grow over the whole range of the counter.
const NET_MAX: i128 = 1 << 62;

/// A write that sets a counter to a number, as opposed to an increment. It stores copies of the shares (the counts of
/// the single replicas) that its writer saw, so that only their growth since then is added to `value`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CounterAssignment {
    pub value: i128,
    seen: Vec<Share>,
}

impl CounterAssignment {
    /// Reads an entry of a register. `None` if it is no integer.
    fn decode(bytes: &[u8]) -> Option<Self> {
        if let Some(assignment) = Self::decode_envelope(bytes) {
            return Some(assignment);
        }
        let value = match Value::decode(bytes).ok()? {
            Value::Int(int) => int.into(),
            Value::Count { up, down } => i128::from(up) - i128::from(down),
            Value::Json(text) => text.parse::<u64>().ok()?.into(),
            _ => return None,
        };
        Some(Self { value, seen: Vec::new() })
    }

    pub(super) fn decode_envelope(bytes: &[u8]) -> Option<Self> {
        let (offset, copies) = ancestry::decode_envelope(bytes)?;
        let Ok(Value::Int(offset)) = Value::decode(offset) else { return None };
        let seen = decode_shares(copies)?;
        Some(Self { value: i128::from(offset) + sum_of_copies(&seen), seen })
    }

    /// `None` if the numbers are so large that the shares must start again.
    fn encode(&self) -> Option<Vec<u8>> {
        let is_small = self.seen.iter().map(|share| share.net).chain([self.value]).all(|net| net.abs() < NET_MAX);
        let offset = i64::try_from(self.value - sum_of_copies(&self.seen)).ok().filter(|_| is_small)?;
        Some(ancestry::encode_envelope(&Value::Int(offset).encode(), &encode_shares(&self.seen)))
    }

    /// The count if this assignment wins. `removed` has the copies that removals have left.
    fn count(&self, live: &[Share], removed: &[Share]) -> i128 {
        let known = newest(removed.iter().chain(&self.seen));
        let growth = |share: &Share| match known.get(&share.writer) {
            Some(copy) if copy.version > share.version => 0,
            Some(copy) if share.continues(copy) => share.net - copy.net,
            _ => share.net,
        };
        self.value + live.iter().map(growth).sum::<i128>() - inherited::sum(&self.seen, live, removed)
    }
}

// Removals

/// Copies of the counter shares that a write removes, by the key of the cell that will store the copies. If a
/// concurrent increment brings a removed share back, readers subtract the copy, so that only the new increment counts.
type ShareCopies = BTreeMap<Vec<u8>, Vec<Share>>;

/// The ops that a write needs if it removes the cells with these keys. Cells without shares need none.
pub(crate) fn copies_of_removed<'c>(
    document: &dyn CellLookup,
    writer: &WriteAuthor<'_>,
    removed: impl Iterator<Item = &'c [u8]>,
) -> Vec<PlannedOp> {
    store_copies(document, copy_shares(document, writer, removed)).collect()
}

/// Like [`copies_of_removed`], for a clean-up that frees the shares that a deleted document has left behind.
pub(crate) fn copies_of_freed<'c>(
    document: &dyn CellLookup,
    replica_table: &ReplicaTable,
    freed: impl Iterator<Item = &'c [u8]>,
) -> Vec<PlannedOp> {
    store_copies(document, copy_shares_with(document, replica_table, freed, Share::of)).collect()
}

fn copy_shares<'c>(
    document: &dyn CellLookup,
    writer: &WriteAuthor<'_>,
    removed: impl Iterator<Item = &'c [u8]>,
) -> ShareCopies {
    let removed = removed.filter(|_| !writer.is_size_limited);
    copy_shares_with(document, writer.replica_table, removed, |kind, share| Share::copy(kind, share, writer))
}

fn copy_shares_with<'c>(
    document: &dyn CellLookup,
    replica_table: &ReplicaTable,
    removed: impl Iterator<Item = &'c [u8]>,
    copy: impl Fn(FieldKind, &LiveEntry<'_>) -> Share,
) -> ShareCopies {
    let mut copies = ShareCopies::new();
    for key in removed {
        let Some((kind, beside)) = removal_key_for_shares(key) else { continue };
        let live = CellState::at(document, key, replica_table).live;
        let mut shares = Vec::from_iter(live.iter().map(|entry| (kind, entry)));
        split_off_oldest(&mut shares);
        copies.entry(beside).or_default().extend(shares.iter().map(|(_, share)| copy(kind, share)));
    }
    copies
}

fn store_copies(document: &dyn CellLookup, copies: ShareCopies) -> impl Iterator<Item = PlannedOp> {
    copies.into_iter().filter(|(_, new)| !new.is_empty()).map(move |(key, new)| {
        let cell = cell_at(document, &key);
        let mut all = newest(read_copies(cell.packed).iter().chain(&new));
        if let excess @ 1.. = all.len().saturating_sub(COPIES_MAX) {
            let new = newest(&new);
            all.extract_if(.., |writer, _| !new.contains_key(writer)).take(excess).for_each(drop);
        }
        PlannedOp {
            value: Some(Value::Bytes(encode_shares(all.values().take(COPIES_MAX))).encode()),
            ..PlannedOp::removal_of(cell)
        }
    })
}

/// Gives each counter of a field the copies of its removed shares. `cells` must be sorted by key.
pub(crate) fn attach_copies<'a>(seen: &mut [TypedCell<'a>], cells: &[CellRef<'a>]) {
    for cell in seen {
        if let Some((kind, key)) = removal_key_for_shares(cell.key)
            && let Ok(at) = cells.binary_search_by(|it| it.key.cmp(&key))
        {
            attach_copies_to_cell(cell, kind, cells[at]);
        }
    }
}

/// Gives a counter of this kind the copies of its removed shares, and hides the folds that they cancel.
pub(super) fn attach_copies_to_cell<'a>(cell: &mut TypedCell<'a>, kind: FieldKind, copies: CellRef<'a>) {
    cell.removed = copies.packed;
    cell.state.live.retain(|entry| {
        let is_cancelled = Fold::of(entry).is_some_and(|fold| fold.is_cancelled(kind, &read_copies(copies.packed)));
        cell.hidden.extend(is_cancelled.then_some(*entry));
        !is_cancelled
    });
}

/// True if no count depends on this cell with copies. It can be removed once no concurrent increment can arrive.
pub fn copies_are_unused(document: &dyn CellLookup, cell: CellRef<'_>, replica_table: &ReplicaTable) -> bool {
    let (entries, assignments) = shares_and_assignments(document, cell, replica_table);
    let removed = read_copies(cell.packed);
    let shares = Vec::from_iter(entries.iter().map(|(kind, entry)| Share::of(*kind, entry)));
    are_needless(&removed, &shares, &assignments)
        && !entries.iter().any(|(kind, entry)| Fold::of(entry).is_some_and(|fold| fold.is_cancelled(*kind, &removed)))
}

/// The members whose latest writes have not arrived at this node, as hashes of their node ids. Such a write may be an
/// increment that is concurrent with the removal of a counter, and would bring the removed count back. So the record of
/// the removed count must be kept for readers to subtract: see [`copies_await_absent_member`].
#[derive(Clone, Debug, Default)]
pub struct AbsentMembers(BTreeSet<u64>);

impl<'a> FromIterator<&'a NodeId> for AbsentMembers {
    fn from_iter<T: IntoIterator<Item = &'a NodeId>>(nodes: T) -> Self {
        Self(nodes.into_iter().map(NodeId::key).collect())
    }
}

/// True if a count could depend on this cell with copies once an absent member returns. The member may have added to a
/// share that was removed, or have assigned a value when it knew an earlier count of a share that is still there.
pub fn copies_await_absent_member(
    document: &dyn CellLookup,
    cell: CellRef<'_>,
    table: &ReplicaTable,
    absent: &AbsentMembers,
) -> bool {
    let (entries, _) = shares_and_assignments(document, cell, table);
    let writers = BTreeSet::from_iter(entries.iter().map(|(kind, entry)| Share::of(*kind, entry).writer));
    let is_live = |copy: &Share| writers.contains(&copy.writer);
    !absent.0.is_empty() && read_copies(cell.packed).iter().any(|copy| absent.0.contains(&copy.node) || is_live(copy))
}

/// True if this cell with copies may have to cancel a [`fold`] that an absent voter has not sent yet.
pub fn may_cancel_fold(cell: CellRef<'_>, marks: &FoldMarks) -> bool {
    read_copies(cell.packed).iter().any(|copy| copy.node == fold::NO_NODE || marks.of_share(copy).is_some())
}

/// The shares and the assignments of the counter to which this cell with copies belongs.
fn shares_and_assignments<'a>(
    document: &'a dyn CellLookup,
    cell: CellRef<'_>,
    replica_table: &ReplicaTable,
) -> (Vec<(FieldKind, LiveEntry<'a>)>, Vec<CounterAssignment>) {
    let Some(CellKey { field, sub, .. }) = CellKey::decode(cell.key) else { return Default::default() };
    let key = sub.get(1..).map(String::from_utf8_lossy);
    let live = |kind| CellState::at(document, &map::register_cell_key(field, kind, key.as_deref()), replica_table).live;
    let shares = KINDS.map(|kind| Vec::from_iter(live(kind).into_iter().map(|entry| (kind, entry))));
    (shares.concat(), live(FieldKind::Contested).iter().filter_map(|it| CounterAssignment::decode(it.value)).collect())
}

/// True if no count depends on the copies in `removed`, now or after further increments.
fn are_needless(removed: &[Share], live: &[Share], assignments: &[CounterAssignment]) -> bool {
    let seen: Vec<_> = assignments.iter().map(|assignment| newest(&assignment.seen)).collect();
    let writers = BTreeSet::from_iter(live.iter().map(|share| share.writer));
    newest(removed).values().all(|copy| {
        let counts = copy.net != 0 && writers.contains(&copy.writer);
        let is_outdated = |seen: &BTreeMap<u64, Share>| match seen.get(&copy.writer) {
            Some(own) => own.version > copy.version,
            None => !counts,
        };
        if seen.is_empty() { !counts } else { seen.iter().all(is_outdated) }
    })
}

/// The key of the cell with the copies for the counter `field`. For a key of a map, its `sub` is 1 and that key.
pub(crate) fn removal_key(field: &str, key: Option<&str>) -> Vec<u8> {
    let sub = key.map(|key| [&[1u8], key.as_bytes()].concat()).unwrap_or_default();
    CellKey { field, tag: REMOVED_SHARES, sub: &sub }.encode()
}

/// The key of a map that the last part of a [`removal_key`] names. `None` if the counter is a whole field.
pub(crate) fn key_of_removal(sub: &[u8]) -> Option<&str> {
    std::str::from_utf8(sub.get(1..)?).ok()
}

/// If `key` names a cell with shares, returns their type and the key of the cell for their copies.
fn removal_key_for_shares(key: &[u8]) -> Option<(FieldKind, Vec<u8>)> {
    let (kind, of_map) = kind_of_cell(key).filter(|(kind, _)| kind.is_counter())?;
    Some((kind, removal_key(CellKey::decode(key)?.field, of_map)))
}

/// If `key` names the cell of a whole field or of one key of a map, returns its type and that key of the map.
fn kind_of_cell(key: &[u8]) -> Option<(FieldKind, Option<&str>)> {
    match *key.get(1 + usize::from(*key.first()?)..)? {
        [tag, ref sub @ ..] if tag == FieldKind::Map.tag() => map::decode_key(sub).map(|(kind, key)| (kind, Some(key))),
        [tag] => Some((FieldKind::from_tag(tag)?, None)),
        _ => None,
    }
}

/// A missing cell has no entries.
fn cell_at<'a>(document: &'a dyn CellLookup, key: &'a [u8]) -> CellRef<'a> {
    document.cell(key).unwrap_or(CellRef { key, packed: &[] })
}

/// The copies in the packed entries of a cell.
fn read_copies(packed: &[u8]) -> Vec<Share> {
    let copies = |value| match Value::decode(value) {
        Ok(Value::Bytes(bytes)) => decode_shares(&bytes),
        _ => None,
    };
    CellRef { key: &[], packed }.entries().filter_map(|entry| copies(entry.value?)).flatten().collect()
}

// Copies

const SHARE_BYTES: usize = 40;
/// This many copies fit into a value.
const COPIES_MAX: usize = 26_000;

/// Takes out the shares whose copies do not fit. The writers of the oldest are the least likely to still be counting,
/// so these are removed without a copy.
fn split_off_oldest<'s, 'a>(shares: &mut Vec<(FieldKind, &'s LiveEntry<'a>)>) -> Vec<(FieldKind, &'s LiveEntry<'a>)> {
    if shares.len() <= COPIES_MAX {
        return Vec::new();
    }
    shares.sort_by_key(|(_, entry)| Reverse(entry.rank()));
    shares.split_off(COPIES_MAX)
}

/// One replica's contribution to a counter (its *share*) in decoded form, or the copy of a share that an assignment or
/// a removal stores to remember how much of it was already counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Share {
    /// A hash of the node.
    node: u64,
    /// A hash of the replica and of the counter's type.
    writer: u64,
    /// Orders the shares of one writer: `2 * seq + 1`.
    version: u64,
    net: i128,
    /// `None` in a stored copy.
    origin: Option<ShareOrigin>,
}

impl Share {
    fn new(kind: FieldKind, replica: ReplicaId, version: u64, net: i128) -> Self {
        Self { node: replica.node.key(), writer: writer_key(kind, &replica), version, net, origin: None }
    }

    fn of(kind: FieldKind, entry: &LiveEntry<'_>) -> Self {
        if let Some(fold) = Fold::of(entry) {
            return fold.as_share(kind);
        }
        let share = Self::new(kind, entry.replica, 2 * entry.dot.seq() + 1, net(entry.value));
        Self { origin: ShareOrigin::of(entry.replica, entry.value), ..share }
    }

    /// False if the copy, which has the same writer, is of a share that was removed before this one began.
    fn continues(&self, copy: &Self) -> bool {
        self.origin.is_none_or(|origin| 2 * origin.seq <= copy.version)
    }

    /// The share with which a writer starts.
    fn empty(kind: FieldKind, writer: &WriteAuthor<'_>) -> Self {
        Self::new(kind, writer.id(), 2 * writer.versioning.next_seq, 0)
    }

    /// A copy that `writer` stores. The entries of its own transaction have no final seq yet.
    fn copy(kind: FieldKind, entry: &LiveEntry<'_>, writer: &WriteAuthor<'_>) -> Self {
        let share = Self::of(kind, entry);
        let version_max = 2 * writer.versioning.next_seq;
        if entry.replica == writer.id() && Value::is_count(entry.value) {
            Self { version: share.version.min(version_max), ..share }
        } else {
            share
        }
    }
}

/// See [`Share::writer`].
fn writer_key(kind: FieldKind, replica: &ReplicaId) -> u64 {
    xxh3_64_with_seed(&replica.to_bytes(), kind.tag().into())
}

/// The newest copy for each writer. Among equals, the last one wins.
fn newest<'a>(copies: impl IntoIterator<Item = &'a Share>) -> BTreeMap<u64, Share> {
    let mut newest = BTreeMap::new();
    for copy in copies {
        let kept = newest.entry(copy.writer).or_insert(*copy);
        if copy.version >= kept.version {
            *kept = *copy;
        }
    }
    newest
}

fn encode_shares<'a>(shares: impl IntoIterator<Item = &'a Share>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for share in shares {
        bytes.extend([share.node, share.writer, share.version].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(share.net.to_le_bytes());
    }
    bytes
}

fn decode_shares(bytes: &[u8]) -> Option<Vec<Share>> {
    let (shares, []) = bytes.as_chunks::<SHARE_BYTES>() else { return None };
    let decode = |bytes: &[u8; SHARE_BYTES]| {
        let word = |n: usize| Some(u64::from_le_bytes(*bytes[8 * n..].first_chunk()?));
        // A share has at most 64 bits. So no sum of copies overflows.
        let net = Some(i128::from_le_bytes(*bytes.last_chunk()?)).filter(|net| net.unsigned_abs() >> 64 == 0)?;
        Some(Share { node: word(0)?, writer: word(1)?, version: word(2)?, net, origin: None })
    };
    shares.iter().map(decode).collect()
}

fn sum_of_copies(shares: &[Share]) -> i128 {
    shares.iter().map(|share| share.net).sum()
}

#[cfg(test)]
mod tests;
