//! The field types `max` and `min`. Readers see the largest or the smallest of the live values, in the order of
//! [`Value::compare`]. They are stored as [registers](register). A write replaces the entries that it sees, so it must
//! first compare its value with theirs.

use std::cmp::Ordering;

use serde_json::Value as Json;

use super::field::{TypedCell, state_of};
use super::kind::FieldKind;
use super::live::LiveEntry;
use super::plan::{CrdtRefusal, OpCollector};
use super::register;
use super::value::Value;

/// Says whether the largest or the smallest of several values wins: the difference between `max` and `min`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Extremum {
    Largest,
    Smallest,
}

impl Extremum {
    pub fn of(kind: FieldKind) -> Self {
        if kind == FieldKind::Max { Self::Largest } else { Self::Smallest }
    }

    pub(crate) fn beats(self, a: &Value, b: &Value) -> bool {
        Value::compare(a, b) == if self == Extremum::Largest { Ordering::Greater } else { Ordering::Less }
    }
}

pub fn read(live: &[LiveEntry<'_>], end: Extremum) -> Option<Value> {
    let values = live.iter().filter_map(|entry| Value::decode(entry.value).ok());
    values.reduce(|best, value| if end.beats(&value, &best) { value } else { best })
}

/// Writes `new`, unless the value `shown` beats it. A put then stores its value beside the better one, so that it is
/// shown after a concurrent removal.
pub fn write(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    kind: FieldKind,
    shown: Option<Json>,
    new: &Json,
    is_put: bool,
) -> Result<(), CrdtRefusal> {
    let wins = |old: &Json| kind.fits(old) && Extremum::of(kind).beats(&Value::from_json(old), &Value::from_json(new));
    match shown.filter(wins) {
        Some(old) if is_put => {
            let state = state_of(seen, kind, b"");
            let best = Value::encode_json(&old);
            let start = plan.out.len();
            let kept = Vec::from_iter(state.live.iter().filter(|it| it.value == best).map(|it| it.dot));
            // A value of another type cannot stay beside it, because the two would conflict.
            register::write(plan, seen, kind, if kept.is_empty() { &old } else { new })?;
            plan.out[start..].iter_mut().for_each(|op| op.supersedes.retain(|dot| !kept.contains(dot)));
            Ok(())
        }
        Some(_) => Ok(()),
        None => register::write(plan, seen, kind, new),
    }
}
