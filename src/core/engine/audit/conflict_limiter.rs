//! Limits the rate of audit records about conflicts.
//!
//! Conflicts can appear as fast as writes arrive. A single rule can also find thousands of conflicts at once. In each
//! second, only the first conflicts get their own records. The remaining conflicts form a *group*, which gets one
//! summary record. The summary contains the number of conflicts, their fields, and some of their ids.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use crate::conflict::Conflict;
use crate::document::address::collection_of;
use crate::history::audit::Kind;
use crate::history::audit::detail::STRATEGY;

/// The maximum number of individual records per second. Each record takes about 600 bytes. After a quiet period, up to
/// [`BURST`] records are allowed at once. A conflict within one document is exempt if it waits for a decision.
pub const RECORDS_PER_S: u64 = 64;
pub const BURST: u64 = 256;
/// A group is closed after this time, in ms.
pub const GROUP_MS: u64 = 1_000;
/// A group counts at most `FIELDS_MAX` fields separately, and lists at most `NAMED_MAX` conflict ids. These limits keep
/// its record below 8 KB.
const FIELDS_MAX: usize = 32;
const NAMED_MAX: usize = 16;

/// A token bucket for audit records about conflicts, with the groups that collect the conflicts beyond its limit.
#[derive(Debug)]
pub struct ConflictRecordLimiter {
    /// The remaining budget of the rate limit. Each individual record costs 1,000 units.
    room: u64,
    filled_ms: u64,
    /// There are at most three groups: for new, for reopened and for ended conflicts.
    groups: BTreeMap<Kind, ConflictSummaryGroup>,
}

/// Conflicts that appeared too fast to get an audit record each, and that will share one summary record.
#[derive(Debug, Default)]
struct ConflictSummaryGroup {
    since_ms: u64,
    conflicts: u64,
    /// The number of conflicts by collection, field and resolver.
    by: BTreeMap<(String, String, &'static str), u64>,
    /// The number of conflicts that are not counted in `by`, because that map was full.
    others: u64,
    named: Vec<String>,
}

impl Default for ConflictRecordLimiter {
    fn default() -> Self {
        Self { room: BURST * 1_000, filled_ms: 0, groups: BTreeMap::new() }
    }
}

impl ConflictRecordLimiter {
    /// Takes this number of records from the budget. Returns false if the budget is too small. In that case, the caller
    /// must use [`ConflictRecordLimiter::add_to_summary`].
    pub(super) fn try_acquire(&mut self, records: u64, mono_ms: u64) -> bool {
        let passed = mono_ms.saturating_sub(self.filled_ms);
        self.filled_ms = mono_ms;
        self.room = passed.saturating_mul(RECORDS_PER_S).saturating_add(self.room).min(BURST * 1_000);
        let fits = self.room >= records * 1_000;
        if fits {
            self.room -= records * 1_000;
        }
        fits
    }

    /// Adds a conflict to the current group for this kind of record.
    pub(super) fn add_to_summary(&mut self, kind: Kind, conflict: &Conflict, strategy: &'static str, mono_ms: u64) {
        let group = self
            .groups
            .entry(kind)
            .or_insert_with(|| ConflictSummaryGroup { since_ms: mono_ms, ..ConflictSummaryGroup::default() });
        group.conflicts += 1;
        if group.named.len() < NAMED_MAX {
            group.named.push(conflict.id.clone());
        }
        let collection = collection_of(&conflict.document).to_owned();
        let field = conflict.field.clone().or_else(|| conflict.rule.clone()).unwrap_or_default();
        let key = (collection, field, strategy);
        if group.by.contains_key(&key) || group.by.len() < FIELDS_MAX {
            *group.by.entry(key).or_default() += 1;
        } else {
            group.others += 1;
        }
    }

    /// Closes a group that is old enough and returns its record. Call this until it returns `None`.
    pub(super) fn take_due_summary(&mut self, mono_ms: u64) -> Option<(Kind, Json)> {
        let is_due = |(_, group): &(&Kind, &ConflictSummaryGroup)| mono_ms >= group.since_ms.saturating_add(GROUP_MS);
        let kind = *self.groups.iter().find(is_due)?.0;
        let group = self.groups.remove(&kind)?;
        let mut strategies: Vec<&str> = group.by.keys().map(|(_, _, strategy)| *strategy).collect();
        strategies.dedup();
        let by = group.by.into_iter().map(|((collection, field, strategy), conflicts)| {
            json!({ "collection": collection, "field": field, STRATEGY: strategy, "conflicts": conflicts })
        });
        let by: Vec<Json> = by.collect();
        let mut detail = json!({ "grouped": group.conflicts, "by": by, "others": group.others, "first": group.named });
        if let ([strategy], Kind::Resolved) = (&strategies[..], kind) {
            detail[STRATEGY] = Json::from(*strategy);
        }
        Some((kind, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_recorded_completely_and_a_flood_is_rate_limited() {
        let mut flood = ConflictRecordLimiter::default();
        let taken =
            |flood: &mut ConflictRecordLimiter, ms: u64| (0..1_000).filter(|_| flood.try_acquire(1, ms)).count() as u64;
        assert_eq!(taken(&mut flood, 10), BURST);
        assert_eq!(taken(&mut flood, 1_010), RECORDS_PER_S);
        assert_eq!(taken(&mut flood, 1_011), 0);
        assert_eq!(taken(&mut flood, 3_600_000), BURST);
    }

    #[test]
    fn a_group_counts_all_conflicts_and_lists_the_first_ids() {
        let mut flood = ConflictRecordLimiter::default();
        for n in 0..1_000 {
            let conflict = Conflict::past(&format!("{n}"), &format!("vms/{n}"), &format!("f{}", n % 100));
            flood.add_to_summary(Kind::Detected, &conflict, "max", 5);
        }
        assert_eq!(flood.take_due_summary(GROUP_MS), None);
        flood.add_to_summary(Kind::Resolved, &Conflict::past("0", "vms/0", "f"), "write", 5);
        let (kind, detail) = flood.take_due_summary(GROUP_MS + 5).unwrap();
        assert_eq!(kind, Kind::Detected);
        let listed: u64 = detail["by"].as_array().unwrap().iter().map(|by| by["conflicts"].as_u64().unwrap()).sum();
        assert_eq!((&detail["grouped"], listed + detail["others"].as_u64().unwrap()), (&json!(1_000), 1_000));
        assert_eq!(detail["first"].as_array().unwrap().len(), NAMED_MAX);
        assert!(detail.to_string().len() < 8 << 10);
        let (kind, detail) = flood.take_due_summary(u64::MAX).unwrap();
        assert_eq!((kind, &detail[STRATEGY]), (Kind::Resolved, &json!("write")), "the record names the strategy");
        assert_eq!(flood.take_due_summary(u64::MAX), None);
    }
}
