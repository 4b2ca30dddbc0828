//! The field types `max` and `min`. Readers see the largest or the smallest of the live values, in the order of
//! [`Value::compare`]. They are stored as [registers](register). A write replaces the entries that it sees, so it must
//! first compare its value with theirs.

use std::cmp::Ordering;

use serde_json::Value as Json;

use super::field::{TypedCell, state_of};
use super::kind::FieldKind;
use super::live::LiveEntry;
use super::plan::{CrdtRefusal, OpCollector};
use super::register::{self, RegisterRules, Winner};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::Value;

pub(super) const MAX: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, _| read(live, Extremum::Largest).map(Value::into_json),
        winner: Some(Winner::Extreme(Extremum::Largest)),
        takes_any_value: false,
        shows_all_values: false,
        has_write_conflicts: false,
        keeps_first_entry: false,
    }),
    fits: is_comparable,
    expected: "a number, a string or a boolean",
    overruling: Overruling::Value,
    restore: Restore::Nearest(|past, live| Extremum::Largest.nearest(past, live)),
};

pub(super) const MIN: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, _| read(live, Extremum::Smallest).map(Value::into_json),
        winner: Some(Winner::Extreme(Extremum::Smallest)),
        takes_any_value: false,
        shows_all_values: false,
        has_write_conflicts: false,
        keeps_first_entry: false,
    }),
    fits: is_comparable,
    expected: "a number, a string or a boolean",
    overruling: Overruling::Value,
    restore: Restore::Nearest(|past, live| Extremum::Smallest.nearest(past, live)),
};

fn is_comparable(json: &Json) -> bool {
    json.is_number() || json.is_string() || json.is_boolean()
}

/// Says whether the largest or the smallest of several values wins: the difference between `max` and `min`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Extremum {
    Largest,
    Smallest,
}

impl Extremum {
    fn kind(self) -> FieldKind {
        match self {
            Self::Largest => FieldKind::Max,
            Self::Smallest => FieldKind::Min,
        }
    }

    pub(crate) fn beats(self, a: &Value, b: &Value) -> bool {
        Value::compare(a, b) == if self == Extremum::Largest { Ordering::Greater } else { Ordering::Less }
    }

    /// The entry whose value wins, with that value. Of equal values, the earliest wins on every node.
    pub(super) fn best<'a>(self, entries: impl Iterator<Item = LiveEntry<'a>>) -> Option<(Value, LiveEntry<'a>)> {
        let candidates = entries.filter_map(|entry| Some((Value::decode(entry.value).ok()?, entry)));
        match self {
            Self::Largest => candidates.min_by(|a, b| Value::compare(&b.0, &a.0).then(a.1.rank().cmp(&b.1.rank()))),
            Self::Smallest => candidates.min_by(|a, b| Value::compare(&a.0, &b.0).then(a.1.rank().cmp(&b.1.rank()))),
        }
    }

    /// Restores a value that moves only towards this end. It can be removed, but it cannot go back.
    pub(super) fn nearest(self, past: Option<Json>, live: &Json) -> Option<Json> {
        let past = past?;
        if self.beats(&Value::from_json(live), &Value::from_json(&past)) {
            return Some(live.clone());
        }
        Some(past)
    }
}

pub fn read(live: &[LiveEntry<'_>], end: Extremum) -> Option<Value> {
    end.best(live.iter().copied()).map(|(value, _)| value)
}

/// Writes `new`, unless the value `shown` beats it. A put then stores its value beside the better one, so that it is
/// shown after a concurrent removal.
pub fn write(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    end: Extremum,
    shown: Option<Json>,
    new: &Json,
    is_put: bool,
) -> Result<(), CrdtRefusal> {
    let kind = end.kind();
    let Some(old) = shown else { return register::write(plan, seen, kind, new) };
    if !kind.fits(&old) || !end.beats(&Value::from_json(&old), &Value::from_json(new)) {
        return register::write(plan, seen, kind, new);
    }
    if !is_put {
        return Ok(());
    }
    let state = state_of(seen, kind, b"");
    let best = Value::encode_json(&old);
    let kept = Vec::from_iter(state.live.iter().filter(|entry| entry.value == best).map(|entry| entry.dot));
    // The better value has another type. It cannot stay beside the new one, because the two would conflict.
    if kept.is_empty() {
        return register::write(plan, seen, kind, &old);
    }
    let start = plan.out.len();
    register::write(plan, seen, kind, new)?;
    for op in &mut plan.out[start..] {
        op.supersedes.retain(|dot| !kept.contains(dot));
    }
    Ok(())
}
