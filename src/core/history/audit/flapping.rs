//! Detects flapping: a field whose resolved value keeps changing between two values.

use std::collections::BTreeMap;

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::patterns::Flapping;

/// The maximum number of bytes that a report shows of a flapping value.
const SHOWN_BYTES_MAX: usize = 200;

/// A value that a field had, as the detector of flapping remembers it: a hash for comparisons, and the beginning of its
/// text for the report.
#[derive(Clone, Debug)]
pub(super) struct ObservedValue {
    hash: u64,
    shown: String,
}

impl ObservedValue {
    pub fn of(value: &Value) -> Self {
        let text = value.to_string();
        let shown = text[..text.floor_char_boundary(SHOWN_BYTES_MAX)].to_owned();
        Self { hash: xxh3_64(text.as_bytes()), shown }
    }
}

/// Detects flapping in one field. It remembers the field's last two values, and counts how often in a row the field has
/// changed back to the previous one.
#[derive(Clone, Debug)]
pub(super) struct FlapDetector {
    last: ObservedValue,
    before: Option<ObservedValue>,
    /// The length of the current series of returns. A return is a change back to the previous value.
    returns: u64,
    /// The highest value of `returns` so far.
    longest: u64,
    values: [String; 2],
}

impl FlapDetector {
    pub fn new(value: ObservedValue) -> Self {
        Self { last: value, before: None, returns: 0, longest: 0, values: Default::default() }
    }

    pub fn observe(&mut self, value: ObservedValue) {
        if value.hash == self.last.hash {
            return;
        }
        let returns = self.before.as_ref().is_some_and(|before| before.hash == value.hash);
        self.returns = if returns { self.returns + 1 } else { 0 };
        let before = std::mem::replace(&mut self.last, value);
        if self.returns > self.longest {
            self.longest = self.returns;
            self.values = [self.last.shown.clone(), before.shown.clone()];
        }
        self.before = Some(before);
    }
}

pub(super) fn top_flapping(
    detectors: BTreeMap<(String, String), FlapDetector>,
    least: u64,
    top: usize,
) -> Vec<Flapping> {
    let mut found: Vec<Flapping> = detectors
        .into_iter()
        .filter(|(_, detector)| detector.longest >= least.max(1))
        .map(|((document, field), detector)| Flapping {
            document,
            field,
            values: detector.values,
            returns: detector.longest,
        })
        .collect();
    // The list is already sorted by name, and this sort is stable.
    found.sort_by_key(|flapping| std::cmp::Reverse(flapping.returns));
    found.truncate(top);
    found
}
