//! Counts the most frequent keys in limited memory (Misra and Gries, "Finding repeated elements", 1982).
//!
//! A full summary does not add a new key. Instead, it reduces all counts by one, and removes the keys whose count
//! reaches zero. So a count can be too low. The error is at most the number of reductions, see
//! [`FrequentKeys::undercount_max`]. Frequent keys always stay.

use std::collections::BTreeMap;

/// The maximum number of keys in one summary. At about 150 bytes each, they take 2.5 MB. If all names have the maximum
/// length, they take 34 MB.
pub const KEYS_MAX: usize = 16_384;

/// A Misra-Gries summary: approximate counts of the most frequent keys, in limited memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrequentKeys<K> {
    counts: BTreeMap<K, u64>,
    keys_max: usize,
    undercount_max: u64,
}

impl<K> Default for FrequentKeys<K> {
    fn default() -> Self {
        Self { counts: BTreeMap::new(), keys_max: KEYS_MAX, undercount_max: 0 }
    }
}

impl<K: Ord + Clone> FrequentKeys<K> {
    #[cfg(test)]
    pub fn new(keys_max: usize) -> Self {
        Self { keys_max: keys_max.max(1), ..Self::default() }
    }

    pub fn add(&mut self, key: K) {
        if let Some(count) = self.counts.get_mut(&key) {
            *count += 1;
        } else if self.counts.len() < self.keys_max {
            self.counts.insert(key, 1);
        } else {
            self.undercount_max += 1;
            self.counts.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    /// The highest possible error of a count. It is 0 if all keys fit into the summary. Counts are never too high.
    pub fn undercount_max(&self) -> u64 {
        self.undercount_max
    }

    /// Returns the most frequent keys, sorted by descending count and then by key. `most` is the maximum number of
    /// keys. `least` is the minimum count.
    pub fn top(&self, most: usize, least: u64) -> Vec<(K, u64)> {
        let counted = self.counts.iter().filter(|(_, count)| **count >= least);
        let mut sorted: Vec<(&K, u64)> = counted.map(|(key, count)| (key, *count)).collect();
        sorted.sort_by(|(a, a_count), (b, b_count)| b_count.cmp(a_count).then_with(|| a.cmp(b)));
        sorted.into_iter().take(most).map(|(key, count)| (key.clone(), count)).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn counts_stay_within_the_reported_error(keys in prop::collection::vec(0u8..12, 0..200), room in 1..14usize) {
            let mut frequent = FrequentKeys::new(room);
            keys.iter().for_each(|key| frequent.add(*key));
            let counted: BTreeMap<u8, u64> = frequent.top(usize::MAX, 1).into_iter().collect();
            prop_assert!(counted.len() <= room);
            prop_assert!(frequent.undercount_max() * (room as u64 + 1) <= keys.len() as u64);
            for key in 0..12 {
                let truth = keys.iter().filter(|other| **other == key).count() as u64;
                let count = counted.get(&key).copied().unwrap_or(0);
                prop_assert!(
                    count <= truth && count + frequent.undercount_max() >= truth,
                    "{}: {} of {}", key, count, truth
                );
            }
        }
    }

    #[test]
    fn equal_counts_are_sorted_by_key() {
        let mut frequent = FrequentKeys::default();
        ["b", "a", "c", "c"].into_iter().for_each(|key| frequent.add(key));
        assert_eq!(frequent.top(2, 1), [("c", 2), ("a", 1)]);
        assert_eq!(frequent.top(9, 2), [("c", 2)]);
    }
}
