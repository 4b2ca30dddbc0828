//! Registers: `lww`, `fww`, `mv` and `contested`. A write supersedes every entry that it sees. So if there are several
//! live entries, they were written concurrently: they are *siblings*. The entries that lose stay until a later write
//! supersedes them.
//!
//! `lww` shows the latest sibling, `fww` the earliest, and `mv` all of them. In a `contested` register a resolver
//! chooses, and may need the [base](ancestry) of the siblings. [`flag`](super::flag) and [`extreme`](super::extreme)
//! are registers with other rules for reading. If a field has registers of several kinds, their entries count together.

use std::collections::BTreeSet;

pub use folkmoot_base::resolver::Resolver;
use serde_json::Value as Json;
use smallvec::SmallVec;

use super::ancestry;
use super::extreme::Extremum;
use super::field::{TypedCell, continues_from, is_missing, live_kinds, state_of, write_order};
use super::kind::FieldKind;
use super::live::{CellOp, LiveEntry};
use super::plan::{CrdtRefusal, OpCollector, check_depth};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::Value;

pub(super) const LWW: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, _| resolve_to_json(live, Resolver::LastWriter),
        winner: Some(Winner::Latest),
        takes_any_value: true,
        shows_all_values: false,
        has_write_conflicts: true,
        keeps_first_entry: false,
    }),
    fits: |_| true,
    expected: "any JSON",
    overruling: Overruling::Value,
    restore: Restore::Exactly,
};

pub(super) const FWW: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, _| resolve_to_json(live, Resolver::FirstWriter),
        winner: Some(Winner::Earliest),
        takes_any_value: true,
        shows_all_values: false,
        has_write_conflicts: true,
        keeps_first_entry: true,
    }),
    fits: |_| true,
    expected: "any JSON",
    overruling: Overruling::Value,
    // The value can be removed, but not replaced.
    restore: Restore::Nearest(|past, live| past.map(|_| live.clone())),
};

pub(super) const MV: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, _| resolve_to_json(live, Resolver::KeepAll),
        winner: Some(Winner::Latest),
        takes_any_value: true,
        shows_all_values: true,
        has_write_conflicts: true,
        keeps_first_entry: false,
    }),
    fits: |_| true,
    expected: "any JSON",
    overruling: Overruling::Value,
    restore: Restore::Exactly,
};

pub(super) const CONTESTED: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, options| resolve_to_json(live, options.resolver),
        // Unless a resolver chooses another value.
        winner: Some(Winner::Latest),
        takes_any_value: true,
        shows_all_values: false,
        has_write_conflicts: true,
        keeps_first_entry: false,
    }),
    fits: |json| !json.is_object(),
    expected: "any JSON",
    overruling: Overruling::Value,
    restore: Restore::Exactly,
};

/// The rules in which the types of registers differ.
#[derive(Debug)]
pub struct RegisterRules {
    /// Turns the concurrent entries into the value that readers see.
    pub(super) read: fn(&[LiveEntry<'_>], ReadOptions) -> Option<Json>,
    /// The entry that the ledger of overruled values names as the winner. With `None`, the ledger records nothing.
    pub(super) winner: Option<Winner>,
    /// If false, the register refuses the values that do not fit it, and ignores them in other registers.
    pub(super) takes_any_value: bool,
    /// See [`FieldKind::shows_all_values`].
    pub(super) shows_all_values: bool,
    /// See [`FieldKind::has_write_conflicts`].
    pub(super) has_write_conflicts: bool,
    /// True if a write that repeats the value leaves the first entry, although it has seen that entry.
    pub(crate) keeps_first_entry: bool,
}

/// What the schema says about reading a register.
#[derive(Clone, Copy, Debug)]
pub struct ReadOptions {
    pub resolver: Resolver,
    pub disable_wins: bool,
}

/// The rule by which one of the concurrent entries of a register wins.
#[derive(Clone, Copy, Debug)]
pub enum Winner {
    Latest,
    Earliest,
    Extreme(Extremum),
}

impl Winner {
    pub fn among<'a>(self, entries: impl Iterator<Item = LiveEntry<'a>>) -> Option<LiveEntry<'a>> {
        match self {
            Self::Latest => entries.max_by_key(write_order),
            Self::Earliest => entries.min_by_key(LiveEntry::rank),
            Self::Extreme(end) => end.best(entries).map(|(_, entry)| entry),
        }
    }
}

/// The value of a register of any type.
pub fn read(seen: &[TypedCell<'_>], kind: FieldKind, options: ReadOptions) -> Option<Json> {
    (kind.as_register()?.read)(&values(seen, kind), options)
}

fn resolve_to_json(live: &[LiveEntry<'_>], resolver: Resolver) -> Option<Json> {
    resolve_siblings(live, resolver).map(RegisterValue::into_json)
}

/// The entries that a register of this kind chooses from: its own, and those of other registers that fit it.
pub fn values<'a>(seen: &[TypedCell<'a>], kind: FieldKind) -> SmallVec<[LiveEntry<'a>; 2]> {
    let mut values = SmallVec::new();
    for cell in seen {
        if !cell.kind.is_register() || is_continued(seen, cell) {
            continue;
        }
        let takes_all = cell.kind == kind || kind.takes_any_value();
        for entry in &cell.state.live {
            if takes_all || Value::decode(entry.value).is_ok_and(|value| kind.fits(&value.into_json())) {
                values.push(*entry);
            }
        }
    }
    values
}

/// True if a counter or a set continues from this register, which then has only an old value.
fn is_continued(seen: &[TypedCell<'_>], register: &TypedCell<'_>) -> bool {
    if register.kind != FieldKind::Contested || seen.len() < 2 {
        return false;
    }
    let mut others = live_kinds(seen).into_iter().filter(|kind| *kind != FieldKind::Contested);
    others.any(|kind| continues_from(kind, FieldKind::Contested, Some(&register.state)))
}

/// Replaces all values of the field.
pub fn write(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    kind: FieldKind,
    value: &Json,
) -> Result<(), CrdtRefusal> {
    replace(plan, seen, kind, Value::encode_json(value))
}

/// Replaces all values of the field by an object that is [indivisible](super::object).
pub fn write_indivisible(plan: &mut OpCollector<'_>, seen: &[TypedCell<'_>], object: &Json) -> Result<(), CrdtRefusal> {
    replace(plan, seen, FieldKind::Contested, Value::encode_indivisible(object))
}

fn replace(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    kind: FieldKind,
    value: Vec<u8>,
) -> Result<(), CrdtRefusal> {
    plan.remove_cells(seen.iter().filter(|cell| cell.kind != kind));
    let own = seen.iter().find(|cell| cell.kind == kind && cell.sub.is_empty());
    let supersedes = own.map(|cell| cell.state.dots()).unwrap_or_default();
    plan.push_checked(kind, CellOp { value: Some(value), supersedes })
}

/// Writes a contested register that keeps the base of its values. The base can also be the default, or a value of
/// another type, such as a map from before the schema. Nobody has seen the default if the write `creates` the
/// document.
pub fn write_with_base(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    shown: impl FnOnce() -> Option<Json>,
    value: &Json,
    creates: bool,
) -> Result<(), CrdtRefusal> {
    let kind = FieldKind::Contested;
    let value = Value::encode_json(value);
    let siblings = values(seen, kind);
    let converted = match plan.shown_default(is_missing(seen) && !creates) {
        Some(default) => Some(Value::encode_json(default)),
        // Of several concurrent values, none is the base.
        None if siblings.len() > 1 || seen.iter().all(|cell| cell.kind == kind) => None,
        None => shown().as_ref().map(Value::encode_json),
    };
    let value = match converted {
        Some(old) => {
            let replaced: Vec<LiveEntry<'_>> = seen.iter().flat_map(|cell| &cell.state.live).copied().collect();
            plan.writer.versioning.encode_converted_entry(
                plan.writer.id(),
                &plan.cell_key(kind),
                &replaced,
                &old,
                &value,
            )
        }
        None => version(plan, &siblings, &value),
    };
    replace(plan, seen, kind, value)
}

/// Adds the ancestry to a value that replaces entries of the contested register.
fn version(plan: &OpCollector<'_>, replaced: &[LiveEntry<'_>], value: &[u8]) -> Vec<u8> {
    plan.writer.versioning.encode_entry(plan.writer.id(), &plan.cell_key(FieldKind::Contested), replaced, value)
}

/// Writes an `fww` register. The earliest entry stays, because its time decides against concurrent values.
pub fn write_fww(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    shown: Option<Json>,
    value: &Json,
) -> Result<(), CrdtRefusal> {
    let kind = FieldKind::Fww;
    if shown.is_some_and(|old| old != *value) {
        return Err(CrdtRefusal::AlreadyWritten);
    }
    let Some(first) = earliest(&values(seen, kind)).map(|first| first.dot) else {
        return write(plan, seen, kind, value);
    };
    let has_first = |cell: &TypedCell<'_>| cell.state.live.iter().any(|entry| entry.dot == first);
    plan.remove_cells(seen.iter().filter(|cell| cell.kind != kind && !has_first(cell)));
    let mut change = state_of(seen, kind, b"").replace(Value::encode_json(value));
    change.supersedes.retain(|dot| *dot != first);
    plan.push_checked(kind, change)
}

/// Restores several concurrent values of a contested register, the newest first. Only the first op supersedes any
/// entries, so all values stay.
pub fn restore_siblings(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    values: &[Json],
) -> Result<(), CrdtRefusal> {
    let kind = FieldKind::Contested;
    plan.remove_cells(seen.iter().filter(|cell| cell.kind != kind));
    let mut superseded = state_of(seen, kind, b"").dots();
    for value in values.iter().rev() {
        check_depth(value)?;
        let change = CellOp { value: Some(Value::encode_json(value)), supersedes: std::mem::take(&mut superseded) };
        plan.push_checked(kind, change)?;
    }
    Ok(())
}

/// Writes the latest entry of a cell again, and leaves its siblings. This also serves the marker of a set or a map.
pub fn renew(plan: &mut OpCollector<'_>, cell: &TypedCell<'_>, keeps_base: bool) {
    let Some(latest) = latest(&cell.state.live) else { return };
    let supersedes = std::iter::once(latest.dot).chain(cell.state.tombstones.iter().copied()).collect();
    let value = match cell.kind {
        FieldKind::Contested if keeps_base => version(plan, &[*latest], ancestry::strip_ancestry(latest.value)),
        FieldKind::Contested => ancestry::strip_ancestry(latest.value).to_vec(),
        _ => latest.value.to_vec(),
    };
    plan.push_at(cell.key.to_vec(), Some(CellOp { value: Some(value), supersedes }));
}

/// The entry that a last-writer register shows.
pub fn latest<'a, 'b>(live: &'b [LiveEntry<'a>]) -> Option<&'b LiveEntry<'a>> {
    live.iter().max_by_key(|entry| entry.rank())
}

/// The entry that a first-writer register shows.
pub fn earliest<'a, 'b>(live: &'b [LiveEntry<'a>]) -> Option<&'b LiveEntry<'a>> {
    live.iter().min_by_key(|entry| entry.rank())
}

/// All live entries, the newest first.
pub fn siblings<'a>(live: &[LiveEntry<'a>]) -> Vec<LiveEntry<'a>> {
    let mut sorted = live.to_vec();
    sorted.sort_by_key(|entry| std::cmp::Reverse(entry.rank()));
    sorted
}

/// What readers see of a register once its resolver has dealt with concurrent writes: one value, or all different
/// values if the resolver keeps them all.
#[derive(Clone, PartialEq, Debug)]
pub enum RegisterValue {
    One(Value),
    /// At least two values, newest first.
    Many(Vec<Value>),
}

impl RegisterValue {
    pub fn into_json(self) -> Json {
        match self {
            RegisterValue::One(value) => value.into_json(),
            RegisterValue::Many(values) => values.into_iter().map(Value::into_json).collect(),
        }
    }
}

/// Resolves the siblings. Ignores entries that do not decode, such as entries from a newer version. Returns `None` if
/// no entry is left.
pub fn resolve_siblings(live: &[LiveEntry<'_>], resolver: Resolver) -> Option<RegisterValue> {
    // Most registers have one entry, which need not be decoded twice.
    if let [only] = live {
        return Value::decode(only.value).ok().map(RegisterValue::One);
    }
    let readable = live.iter().filter(|entry| Value::decode(entry.value).is_ok());
    let winner = match resolver {
        Resolver::KeepAll => return distinct_values(live),
        Resolver::FirstWriter => readable.min_by_key(|entry| entry.rank())?,
        // `conflict` applies the other resolvers. If they find no result, readers see the last writer's value.
        _ => readable.max_by_key(|entry| entry.rank())?,
    };
    Value::decode(winner.value).ok().map(RegisterValue::One)
}

/// The different values of the siblings, the newest first.
fn distinct_values(live: &[LiveEntry<'_>]) -> Option<RegisterValue> {
    let mut known = BTreeSet::new();
    let mut values = Vec::new();
    for entry in siblings(live) {
        let is_new = known.insert(ancestry::strip_ancestry(entry.value));
        if is_new && let Ok(value) = Value::decode(entry.value) {
            values.push(value);
        }
    }
    if values.len() > 1 {
        return Some(RegisterValue::Many(values));
    }
    values.pop().map(RegisterValue::One)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::live::entry;

    #[test]
    fn entries_are_ordered_by_time_then_replica_then_seq() {
        let old = entry(2, 9, 5, b"old");
        let new = entry(1, 1, 6, b"new");
        assert_eq!(latest(&[old, new]), Some(&new));
        assert_eq!(earliest(&[old, new]), Some(&old));
        let a = entry(1, 9, 5, b"a");
        let b = entry(2, 1, 5, b"b");
        assert_eq!(latest(&[b, a]), Some(&b));
        let first = entry(1, 1, 5, b"1");
        let second = entry(1, 2, 5, b"2");
        assert_eq!(latest(&[second, first]), Some(&second));
    }

    #[test]
    fn the_winner_of_max_and_min_does_not_depend_on_the_order_of_the_slots() {
        let [int, float] = [Value::Int(1), Value::Float(1.0)].map(|value| value.encode());
        for end in [Extremum::Largest, Extremum::Smallest] {
            for other in [&int, &float] {
                let [a, b] = [entry(1, 1, 5, &int), entry(2, 1, 6, other)];
                assert_eq!(crate::crdt::extreme::read(&[a, b], end), crate::crdt::extreme::read(&[b, a], end));
                assert_eq!(
                    Winner::Extreme(end).among([a, b].into_iter()),
                    Winner::Extreme(end).among([b, a].into_iter())
                );
            }
        }
    }

    #[test]
    fn a_value_that_readers_skip_does_not_win() {
        let value = Value::Int(1).encode();
        let [readable, damaged] = [entry(1, 1, 5, &value), entry(2, 1, 6, b"")];
        assert_eq!(Winner::Extreme(Extremum::Smallest).among([readable, damaged].into_iter()), Some(readable));
    }

    #[test]
    fn each_resolver_reads_the_same_siblings_its_own_way() {
        let [low, high] = [1, 7].map(|n| Value::Int(n).encode());
        let live = [entry(1, 1, 5, &high), entry(2, 1, 6, &low)];
        let one = |n| Some(RegisterValue::One(Value::Int(n)));
        assert_eq!(resolve_siblings(&live, Resolver::LastWriter), one(1));
        assert_eq!(resolve_siblings(&live, Resolver::Manual), one(1));
        assert_eq!(resolve_siblings(&live, Resolver::FirstWriter), one(7));
        assert_eq!(
            resolve_siblings(&live, Resolver::KeepAll),
            Some(RegisterValue::Many(vec![Value::Int(1), Value::Int(7)]))
        );
        assert_eq!(resolve_siblings(&live[..1], Resolver::KeepAll), one(7));
        assert_eq!(resolve_siblings(&[], Resolver::Max), None);
    }
}
