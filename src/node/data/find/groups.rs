//! Counts the matches of a search for each value at a path, and adds up the numbers at another.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use folkmoot_contract::Group;
use folkmoot_core::query::{FieldPath, SecondaryIndex, SortKey, type_of};
use serde_json::{Number, Value as Json};

use super::FindError;
use super::scan::SearchScan;

/// The maximum number of different values in a count. Their keys take at most 5 MB.
pub(super) const GROUPS_MAX: usize = 10_000;

#[derive(Default)]
struct Tally {
    count: u64,
    /// Integers are added apart from floats, so that their sum is exact.
    integers: i128,
    floats: Option<f64>,
}

impl Tally {
    fn add(&mut self, number: &Number) {
        match number.as_i128() {
            Some(integer) => self.integers += integer,
            None => *self.floats.get_or_insert(0.0) += number.as_f64().unwrap_or_default(),
        }
    }

    fn approximate_sum(&self) -> f64 {
        self.integers as f64 + self.floats.unwrap_or_default()
    }

    /// `None` if no number of JSON can hold the sum.
    fn sum(&self) -> Option<Number> {
        let exact = Number::from_i128(self.integers).filter(|_| self.floats.is_none());
        exact.or_else(|| Number::from_f64(self.approximate_sum()))
    }
}

impl SearchScan<'_> {
    /// The groups with the largest sums, and then counts. Without `by`, all matches are one group.
    pub fn groups(
        &self,
        by: Option<&FieldPath>,
        summed: Option<&FieldPath>,
        limit: Option<usize>,
    ) -> Result<Vec<Group>, FindError> {
        let mut tallies = match by.filter(|_| summed.is_none()).and_then(|path| self.count_in_index(path)) {
            Some(tallies) => tallies,
            None => self.tally_each(by, summed)?,
        };
        tallies
            .sort_by(|(_, a), (_, b)| b.approximate_sum().total_cmp(&a.approximate_sum()).then(b.count.cmp(&a.count)));
        let mut groups = Vec::new();
        for (key, tally) in tallies {
            let value = key.value().ok_or(FindError::GroupTooLong)?;
            let sum = summed.map(|_| tally.sum().ok_or(FindError::SumTooLarge)).transpose()?;
            groups.push(Group { value, count: tally.count, sum });
        }
        groups.truncate(limit.unwrap_or(GROUPS_MAX));
        Ok(groups)
    }

    fn count_in_index(&self, path: &FieldPath) -> Option<Vec<(SortKey, Tally)>> {
        // An index also counts the expired documents that have no mark yet.
        if self.filter.is_some() || self.rules().of(self.collection).0.ttl_delete {
            return None;
        }
        self.with_index(path, counts_of).inspect(|_| self.record_index_use(path))
    }

    fn tally_each(
        &self,
        by: Option<&FieldPath>,
        summed: Option<&FieldPath>,
    ) -> Result<Vec<(SortKey, Tally)>, FindError> {
        let all = SortKey::of(&Json::Null);
        let mut tallies = BTreeMap::from_iter(by.is_none().then(|| (all.clone(), Tally::default())));
        self.for_each_match(None, None, &mut |copy, reader| {
            let document = self.queried(copy, reader);
            let tally =
                tallies.entry(by.map_or_else(|| all.clone(), |by| SortKey::of(&by.read(&document)))).or_default();
            tally.count += 1;
            if let Some(path) = summed {
                match &*path.read(&document) {
                    Json::Null => {}
                    Json::Number(number) => tally.add(number),
                    other => {
                        self.warn(|| format!("the sum leaves out {}, whose `{path}` is {}", copy.0, type_of(other)))
                    }
                }
            }
            if tallies.len() > GROUPS_MAX { Err(FindError::TooManyGroups) } else { Ok(ControlFlow::Continue(())) }
        })?;
        Ok(tallies.into_iter().collect())
    }
}

/// The number of documents for each key. `None` if the index cannot count them in one short step.
fn counts_of(index: &SecondaryIndex) -> Option<Vec<(SortKey, Tally)>> {
    let groups = Some(index.groups()).filter(|groups| groups.len() <= GROUPS_MAX)?;
    let tally = |count: usize| Tally { count: count as u64, ..Tally::default() };
    groups.map(|(key, documents)| (!key.is_unread()).then(|| (key.clone(), tally(documents.len())))).collect()
}
