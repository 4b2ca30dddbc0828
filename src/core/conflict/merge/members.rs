//! Aligns the members of JSON objects and lists for a three-way merge: finds the same key or element in the common
//! ancestor (the *base*) and in each concurrent version (a *side*).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::{Map, Value as Json, map};

use super::rules::ListRule;
use crate::crdt::Value;

/// True if the maps of `serde_json` are sorted by key. A program that embeds this crate may enable a feature of
/// `serde_json` that keeps the order of insertion.
static IN_ORDER: LazyLock<bool> = LazyLock::new(|| {
    let map: Map<String, Json> = ["b", "a"].map(|key| (key.to_owned(), Json::Null)).into_iter().collect();
    map.keys().next().is_some_and(|first| first == "a")
});

/// Iterates over the members of a JSON object in the order of their keys, so that a three-way merge can step through
/// several versions of the object together.
#[derive(Debug)]
pub(super) struct SortedMembers<'a> {
    head: Option<(&'a str, &'a Json)>,
    rest: RemainingMembers<'a>,
}

#[derive(Debug)]
enum RemainingMembers<'a> {
    None,
    Map(map::Iter<'a>),
    Sorted(std::vec::IntoIter<(&'a str, &'a Json)>),
}

impl<'a> SortedMembers<'a> {
    /// A value that is not an object has no entries.
    pub fn of(json: Option<&'a Json>) -> Self {
        let mut rest = match json {
            Some(Json::Object(map)) if *IN_ORDER => RemainingMembers::Map(map.iter()),
            Some(Json::Object(map)) => {
                let mut entries: Vec<_> = map.iter().map(|(key, value)| (key.as_str(), value)).collect();
                entries.sort_by_key(|(key, _)| *key);
                RemainingMembers::Sorted(entries.into_iter())
            }
            _ => RemainingMembers::None,
        };
        Self { head: rest.next(), rest }
    }

    pub fn key(&self) -> Option<&'a str> {
        self.head.map(|(key, _)| key)
    }

    /// Takes the next value, regardless of its key.
    #[inline]
    pub fn next(&mut self) -> Option<&'a Json> {
        let (_, value) = self.head?;
        self.head = self.rest.next();
        Some(value)
    }

    /// Takes the value of `key`, if this object has it. The caller must pass keys in order and skip none.
    #[inline]
    pub fn take(&mut self, key: &AlignedKey<'a>) -> Option<&'a Json> {
        if key.everywhere || self.key() == Some(key.name) { self.next() } else { None }
    }
}

/// The key of a JSON object that a three-way merge is currently visiting, as it steps through the sorted keys of the
/// common ancestor and of all concurrent versions together.
#[derive(Clone, Copy, Debug)]
pub(super) struct AlignedKey<'a> {
    pub name: &'a str,
    /// True if the base and all sides are at this key. In that case, `take` does not need to compare keys.
    everywhere: bool,
}

impl<'a> RemainingMembers<'a> {
    #[inline]
    fn next(&mut self) -> Option<(&'a str, &'a Json)> {
        match self {
            RemainingMembers::None => None,
            RemainingMembers::Map(iter) => iter.next().map(|(key, value)| (key.as_str(), value)),
            RemainingMembers::Sorted(iter) => iter.next(),
        }
    }
}

/// The smallest key that comes next in the base or in a side.
#[inline]
pub(super) fn next_key<'a>(base: &SortedMembers<'a>, sides: &[SortedMembers<'a>]) -> Option<AlignedKey<'a>> {
    let mut smallest = base.key();
    let mut everywhere = smallest.is_some();
    for entries in sides {
        let key = entries.key();
        // Usually all sides are at the same key, and comparing for equality is cheaper than ordering.
        if key == smallest {
            continue;
        }
        everywhere = false;
        if key.is_some() && (smallest.is_none() || key < smallest) {
            smallest = key;
        }
    }
    smallest.map(|name| AlignedKey { name, everywhere })
}

/// The elements of a list, indexed by a unique identity, so that the merge can find the same element in the base and in
/// each side. The identity is the canonical encoding of the element or of its merge keys.
#[derive(Debug, Default)]
pub(super) struct ElementsByIdentity<'a> {
    pub in_order: Vec<(Vec<u8>, &'a Json)>,
    places: BTreeMap<Vec<u8>, usize>,
}

impl<'a> ElementsByIdentity<'a> {
    /// Returns `None` if two elements have the same identity, or if an element has no merge key. The merge treats such
    /// a list as one value.
    pub fn of(items: &'a [Json], rule: &ListRule) -> Option<Self> {
        let mut elements = Self::default();
        for item in items {
            let identity = identity(item, rule)?;
            if elements.places.insert(identity.clone(), elements.in_order.len()).is_some() {
                return None;
            }
            elements.in_order.push((identity, item));
        }
        Some(elements)
    }

    pub fn get(&self, identity: &[u8]) -> Option<&'a Json> {
        self.places.get(identity).and_then(|place| self.in_order.get(*place)).map(|(_, item)| *item)
    }

    pub fn contains(&self, identity: &[u8]) -> bool {
        self.places.contains_key(identity)
    }
}

fn identity(item: &Json, rule: &ListRule) -> Option<Vec<u8>> {
    match rule {
        ListRule::Atomic => None,
        ListRule::Set => Some(Value::encode_json(item)),
        ListRule::Keyed(keys) => {
            let mut bytes = Vec::new();
            for key in keys {
                let value = item.as_object()?.get(key)?;
                if value.is_null() || value.is_array() || value.is_object() {
                    return None;
                }
                let value = Value::encode_json(value);
                // Each value is preceded by its length, so that different values never give the same bytes.
                bytes.extend((value.len() as u64).to_le_bytes());
                bytes.extend(value);
            }
            Some(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn objects_line_up_by_key() {
        let base = json!({"a": 1, "c": 2});
        let a = json!({"b": 3, "c": 4});
        let b = json!({"d": 5});
        let mut base = SortedMembers::of(Some(&base));
        let mut sides = [SortedMembers::of(Some(&a)), SortedMembers::of(Some(&b))];
        let mut rows = Vec::new();
        while let Some(key) = next_key(&base, &sides) {
            let own = base.take(&key).cloned();
            rows.push((key.name, own, sides.each_mut().map(|side| side.take(&key).cloned())));
        }
        let some = |n: i64| Some(json!(n));
        assert_eq!(
            rows,
            [
                ("a", some(1), [None, None]),
                ("b", None, [some(3), None]),
                ("c", some(2), [some(4), None]),
                ("d", None, [None, some(5)])
            ]
        );
    }

    #[test]
    fn a_list_with_duplicates_or_missing_merge_keys_has_no_identities() {
        let keyed = ListRule::Keyed(vec!["name".into()]);
        let of = |json: &Json, rule: &ListRule| ElementsByIdentity::of(json.as_array().unwrap(), rule).is_some();
        assert!(of(&json!([1, 1.0, "1"]), &ListRule::Set));
        assert!(!of(&json!([1, 2, 1]), &ListRule::Set));
        assert!(of(&json!([{"name": "a"}, {"name": "b"}]), &keyed));
        assert!(!of(&json!([{"name": "a"}, {"name": "a", "x": 1}]), &keyed));
        assert!(!of(&json!([{"name": "a"}, {"x": 1}]), &keyed));
        assert!(!of(&json!([{"name": null}]), &keyed));
        assert!(!of(&json!(["a"]), &keyed));
    }

    #[test]
    fn merge_keys_with_the_same_concatenation_stay_distinct() {
        let keyed = ListRule::Keyed(vec!["a".into(), "b".into()]);
        let items = json!([{"a": "x", "b": "yz"}, {"a": "xy", "b": "z"}]);
        assert!(ElementsByIdentity::of(items.as_array().unwrap(), &keyed).is_some());
    }
}
