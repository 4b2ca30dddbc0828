//! `max` and `min`: the largest or the smallest of the live values, in the order of [`Value::compare`].

use std::cmp::Ordering;

use super::live::Live;
use super::value::Value;

/// The value that the field keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    Largest,
    Smallest,
}

impl End {
    pub(crate) fn beats(self, a: &Value, b: &Value) -> bool {
        Value::compare(a, b) == if self == End::Largest { Ordering::Greater } else { Ordering::Less }
    }
}

pub fn read(live: &[Live<'_>], end: End) -> Option<Value> {
    let values = live.iter().filter_map(|entry| Value::decode(entry.value).ok());
    values.reduce(|best, value| if end.beats(&value, &best) { value } else { best })
}
