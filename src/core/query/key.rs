//! Encodes values as bytes that sort in the order of the values. Indexes, sorting and counting all use these keys.
//!
//! The order is: null, booleans, numbers, strings, and then lists and objects by their JSON text. A key starts with the
//! tag of its type. No key is the start of another key, so several keys in a row sort like a tuple.

use std::cmp::Ordering;
use std::ops::Range;

use serde_json::{Number, Value as Json};
use smallvec::{SmallVec, smallvec};

use crate::crdt::Value;

/// A key keeps this many bytes of a string. Strings that differ only after them have the same key.
pub const KEY_TEXT_BYTES_MAX: usize = 256;

/// A key of up to this many bytes needs no allocation.
const INLINE: usize = 16;

const NULL: u8 = 1;
const BOOL: u8 = 2;
const NUMBER: u8 = 3;
const TEXT: u8 = 4;
const NESTED: u8 = 5;
const UNREAD: u8 = 6;

/// In the key of a string, one of these bytes follows each zero byte.
const END: u8 = 0;
const CUT: u8 = 1;
const ZERO: u8 = 2;

/// A float can store every integer below this number exactly.
const EXACT_MAX: f64 = (1u64 << 53) as f64;
const SIGN: u64 = 1 << 63;
/// Makes the distance between an integer and its nearest float positive. The distance is at most 1,024.
const BIAS: i128 = 1 << 15;

/// A value, encoded so that its bytes sort in the order of the values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SortKey(SmallVec<[u8; INLINE]>);

impl SortKey {
    /// Encodes a value for sorting.
    pub fn of(value: &Json) -> Self {
        match value {
            Json::Null => Self(smallvec![NULL]),
            Json::Bool(on) => Self(smallvec![BOOL, u8::from(*on)]),
            Json::Number(number) => Self::of_number(number),
            Json::String(text) => Self::of_text(TEXT, text.as_bytes()),
            nested => Self::of_text(NESTED, &Value::encode_json(nested)[1..]),
        }
    }

    /// The key of every value that equals a literal. `None` for a large number, which CEL rounds to compare it.
    pub(super) fn of_all_equal(literal: &Json) -> Option<Self> {
        literal.as_f64().is_none_or(|float| float.abs() < EXACT_MAX).then(|| Self::of(literal))
    }

    /// The key of a value that is too large to read for an index. Every lookup returns the documents with this key.
    pub fn unread() -> Self {
        Self(smallvec![UNREAD])
    }

    /// True for the placeholder of a value that was not read.
    pub fn is_unread(&self) -> bool {
        self.0.first() == Some(&UNREAD)
    }

    /// Appends the key of the next sort field.
    pub fn push(&mut self, key: &SortKey, descending: bool) {
        self.0.extend(key.0.iter().map(|byte| if descending { !byte } else { *byte }));
    }

    pub(super) fn hashed(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.0)
    }

    /// The memory that the key uses, in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + if self.0.spilled() { self.0.capacity() } else { 0 }
    }

    /// The value of a single key. A float without a fraction becomes an integer. `None` if the value was cut or is
    /// unread.
    pub fn value(&self) -> Option<Json> {
        match &self.0[..] {
            [NULL] => Some(Json::Null),
            [BOOL, on] => Some(Json::Bool(*on == 1)),
            [NUMBER, float @ .., high, low] => {
                let bits = u64::from_be_bytes(float.try_into().ok()?);
                let float = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN });
                let int = (float as i128).saturating_add(i128::from(u16::from_be_bytes([*high, *low])) - BIAS);
                Some(Number::from_i128(int).filter(|_| float.fract() == 0.0).map_or(float.into(), Json::Number))
            }
            [TEXT, text @ .., 0, END] => Some(std::str::from_utf8(text).ok()?.replace("\0\u{2}", "\0").into()),
            [NESTED, text @ .., 0, END] => serde_json::from_slice(text).ok(),
            _ => None,
        }
    }

    /// The nearest float, followed by the distance to it. So large integers keep their order, and 1 equals 1.0.
    fn of_number(number: &Number) -> Self {
        // Adding 0.0 turns -0.0 into 0.0.
        let float = number.as_f64().unwrap_or_default() + 0.0;
        let distance = number.as_i128().map_or(0, |int| int - float as i128);
        let bits = float.to_bits();
        let mut key = [NUMBER; INLINE];
        key[1..9].copy_from_slice(&(if bits & SIGN == 0 { bits | SIGN } else { !bits }).to_be_bytes());
        key[9..11].copy_from_slice(&((distance + BIAS) as u16).to_be_bytes());
        Self(SmallVec::from_buf_and_len(key, 11))
    }

    fn of_text(tag: u8, text: &[u8]) -> Self {
        if text.len() + 3 <= INLINE && !text.contains(&0) {
            // The zeros after the text are its end.
            let mut key = [0; INLINE];
            key[0] = tag;
            key[1..1 + text.len()].copy_from_slice(text);
            return Self(SmallVec::from_buf_and_len(key, text.len() + 3));
        }
        let kept = &text[..text.len().min(KEY_TEXT_BYTES_MAX)];
        let mut key = SmallVec::with_capacity(kept.len() + 3);
        key.push(tag);
        for part in kept.split_inclusive(|byte| *byte == 0) {
            key.extend_from_slice(part);
            key.extend((part.last() == Some(&0)).then_some(ZERO));
        }
        key.extend_from_slice(&[0, if kept.len() < text.len() { CUT } else { END }]);
        Self(key)
    }

    /// A bound that is above this key and below every larger key.
    fn successor(&self) -> Self {
        let mut bound = self.clone();
        bound.0.push(u8::MAX);
        bound
    }
}

impl Ord for SortKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0[..].cmp(&other.0[..])
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The ranges of index keys in which a search must look for the documents that match its filter. The ranges are sorted,
/// and do not overlap. They may include keys of values that do not match, so the caller tests each document.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRanges(Vec<Range<SortKey>>);

impl KeyRanges {
    /// All keys from `low` to `high`, including both.
    pub(super) fn between(low: &SortKey, high: &SortKey) -> Self {
        Self::of(low.clone()..high.successor())
    }

    /// The keys of the values that equal `literal`.
    pub fn equal(literal: &Json) -> Self {
        Self::of(equal_keys(literal).0)
    }

    pub(super) fn one_of(literals: &[Json]) -> Self {
        // The union sorts the ranges, and joins those that overlap.
        Self::default().union(Self(literals.iter().map(|literal| equal_keys(literal).0).collect()))
    }

    /// The keys of the literal's type on one side of it.
    pub(super) fn one_sided(literal: &Json, side: Ordering, or_equal: bool) -> Self {
        let (equal, is_exact) = equal_keys(literal);
        let tag = equal.start.0[0];
        let (start, end) = if or_equal || !is_exact { (equal.start, equal.end) } else { (equal.end, equal.start) };
        Self::of(if side.is_lt() { SortKey(smallvec![tag])..end } else { start..SortKey(smallvec![tag + 1]) })
    }

    pub(super) fn union(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self.0.sort_by(|a, b| a.start.cmp(&b.start));
        self.0.dedup_by(|next, last| {
            let overlaps = next.start <= last.end;
            if overlaps && next.end > last.end {
                last.end = next.end.clone();
            }
            overlaps
        });
        self
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let common =
            |a: &Range<SortKey>, b: &Range<SortKey>| (&a.start).max(&b.start).clone()..(&a.end).min(&b.end).clone();
        let all = self.0.iter().flat_map(|a| {
            let from_a = &other.0[other.0.partition_point(|b| b.end <= a.start)..];
            from_a.iter().take_while(move |b| b.start < a.end).map(move |b| common(a, b))
        });
        Self(all.filter(|range| !range.is_empty()).collect())
    }

    /// True if the key is in one of the ranges.
    pub fn contains(&self, key: &SortKey) -> bool {
        self.0.get(self.0.partition_point(|range| range.end <= *key)).is_some_and(|range| range.start <= *key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Range<SortKey>> {
        self.0.iter()
    }

    fn of(range: Range<SortKey>) -> Self {
        Self(Some(range).filter(|range| !range.is_empty()).into_iter().collect())
    }
}

/// The keys of the values that may equal a literal. The flag is true if all of these values equal it.
fn equal_keys(literal: &Json) -> (Range<SortKey>, bool) {
    let mut key = SortKey::of(literal);
    let is_exact = match literal {
        Json::Number(number) => {
            // CEL rounds an integer to compare it with a float. So ignore the distance to the float.
            key.0.truncate(1 + size_of::<f64>());
            number.as_f64().is_some_and(|float| float.abs() < EXACT_MAX)
        }
        Json::String(text) => text.len() <= KEY_TEXT_BYTES_MAX,
        _ => true,
    };
    let end = key.successor();
    (key..end, is_exact)
}
