//! Registers: `lww`, `fww`, `mv` and `contested`. A write supersedes every entry that it sees. So if there are several
//! live entries, they were written concurrently: they are *siblings*. The entries that lose stay until a later write
//! supersedes them.

use std::collections::BTreeSet;

pub use folkmoot_base::resolver::Resolver;

use super::based;
use super::live::Live;
use super::value::Value;

/// The entry that a last-writer register shows.
pub fn latest<'a, 'b>(live: &'b [Live<'a>]) -> Option<&'b Live<'a>> {
    live.iter().max_by_key(|entry| entry.rank())
}

/// The entry that a first-writer register shows.
pub fn earliest<'a, 'b>(live: &'b [Live<'a>]) -> Option<&'b Live<'a>> {
    live.iter().min_by_key(|entry| entry.rank())
}

/// All live entries, the newest first.
pub fn siblings<'a>(live: &[Live<'a>]) -> Vec<Live<'a>> {
    let mut sorted = live.to_vec();
    sorted.sort_by_key(|entry| std::cmp::Reverse(entry.rank()));
    sorted
}

/// The result of a resolver on the live entries.
#[derive(Clone, PartialEq, Debug)]
pub enum Reading {
    One(Value),
    /// At least two values, newest first.
    Many(Vec<Value>),
}

impl Reading {
    pub fn into_json(self) -> serde_json::Value {
        match self {
            Reading::One(value) => value.into_json(),
            Reading::Many(values) => values.into_iter().map(Value::into_json).collect(),
        }
    }
}

/// Resolves the siblings. Ignores entries that do not decode, such as entries from a newer version. Returns `None` if
/// no entry is left.
pub fn settle(live: &[Live<'_>], resolver: Resolver) -> Option<Reading> {
    let decoded = |entry: &Live<'_>| Value::decode(entry.value).ok();
    let one = |entry: Option<&Live<'_>>| entry.and_then(decoded).map(Reading::One);
    if let [only] = live {
        return one(Some(only));
    }
    let readable = || live.iter().filter(|entry| decoded(entry).is_some());
    match resolver {
        Resolver::FirstWriter => one(readable().min_by_key(|entry| entry.rank())),
        Resolver::KeepAll => {
            let mut known = BTreeSet::new();
            let values = siblings(live).into_iter().filter(|entry| known.insert(based::value(entry.value)));
            let mut values: Vec<_> = values.filter_map(|entry| decoded(&entry)).collect();
            match values.len() {
                0 | 1 => values.pop().map(Reading::One),
                _ => Some(Reading::Many(values)),
            }
        }
        _ => one(readable().max_by_key(|entry| entry.rank())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::live::entry;

    #[test]
    fn entries_are_ordered_by_time_then_replica_then_seq() {
        let (old, new) = (entry(2, 9, 5, b"old"), entry(1, 1, 6, b"new"));
        assert_eq!(latest(&[old, new]), Some(&new));
        assert_eq!(earliest(&[old, new]), Some(&old));
        let (a, b) = (entry(1, 9, 5, b"a"), entry(2, 1, 5, b"b"));
        assert_eq!(latest(&[b, a]), Some(&b));
        let (first, second) = (entry(1, 1, 5, b"1"), entry(1, 2, 5, b"2"));
        assert_eq!(latest(&[second, first]), Some(&second));
    }

    #[test]
    fn each_resolver_reads_the_same_siblings_its_own_way() {
        let [low, high] = [1, 7].map(|n| Value::Int(n).encode());
        let live = [entry(1, 1, 5, &high), entry(2, 1, 6, &low)];
        let one = |n| Some(Reading::One(Value::Int(n)));
        assert_eq!(settle(&live, Resolver::LastWriter), one(1));
        assert_eq!(settle(&live, Resolver::Manual), one(1));
        assert_eq!(settle(&live, Resolver::FirstWriter), one(7));
        assert_eq!(settle(&live, Resolver::KeepAll), Some(Reading::Many(vec![Value::Int(1), Value::Int(7)])));
        assert_eq!(settle(&live[..1], Resolver::KeepAll), one(7));
        assert_eq!(settle(&[], Resolver::Max), None);
    }
}
