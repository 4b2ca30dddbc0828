//! Finds documents whose conflicts come back again and again, for the alert `conflict_recurring`.
//!
//! Time is divided into periods of ten seconds, and all conflicts of a document within one period count once. So a
//! healed partition, a restart or a short burst of writes raises no alert.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use folkmoot_core::conflict::{Class, Conflict};
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::engine::Now;

use super::evaluator::Condition;

const PERIOD_MS: u64 = 10_000;
/// The number of periods that are remembered. Together they last ten minutes.
const PERIODS: u64 = 60;
/// Above this number, the half of the documents with the fewest conflicts is forgotten.
const DOCUMENTS_MAX: usize = 4_096;
/// The nodes write collections with these properties themselves, and expect concurrent values there.
const OWN: [CollectionProperty; 4] = [
    CollectionProperty::System,
    CollectionProperty::Internal,
    CollectionProperty::PerNode,
    CollectionProperty::SelfReconciled,
];

/// Counts how often each document had conflicts in the last ten minutes, for the alert `conflict_recurring`.
#[derive(Debug, Default)]
pub struct RecurringConflicts {
    by_document: BTreeMap<String, PeriodBitmap>,
}

/// A sliding bitmap of the recent ten-second periods in which one document had a conflict. It tells whether the
/// document's conflicts recur often enough for an alert.
#[derive(Clone, Copy, Debug, Default)]
struct PeriodBitmap {
    /// The number of the latest period with a conflict.
    latest: u64,
    /// The bit `n` is set if the period `latest - n` had a conflict.
    bits: u64,
}

impl RecurringConflicts {
    /// Call it for each new conflict.
    pub fn on_detected(&mut self, conflict: &Conflict, now: Now) {
        if !is_trouble(conflict) {
            return;
        }
        let period = now.mono_ms() / PERIOD_MS;
        let periods = self.by_document.entry(conflict.document.clone()).or_default();
        *periods = PeriodBitmap { latest: period, bits: periods.at(period) | 1 };
        if self.by_document.len() > DOCUMENTS_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.by_document));
            all.sort_by_key(|(_, periods)| Reverse((periods.at(period).count_ones(), periods.latest)));
            self.by_document = all.into_iter().take(DOCUMENTS_MAX / 2).collect();
        }
    }

    /// One condition for each document. Its value is the number of periods with a conflict.
    pub fn conditions(&mut self, now: Now) -> Vec<Condition> {
        let period = now.mono_ms() / PERIOD_MS;
        self.by_document.retain(|_, periods| periods.at(period) != 0);
        let condition = |(document, periods): (&String, &PeriodBitmap)| {
            let count = periods.at(period).count_ones();
            let text = format!("{document} keeps getting conflicts: at least {count} in the last ten minutes");
            let condition = Condition::new("conflict_recurring", text);
            Condition { subject: document.clone(), value: Some(count.into()), ..condition }
        };
        self.by_document.iter().map(condition).collect()
    }
}

impl PeriodBitmap {
    /// The bits as seen from a later period.
    fn at(self, period: u64) -> u64 {
        (self.bits << period.saturating_sub(self.latest).min(PERIODS)) & ((1 << PERIODS) - 1)
    }
}

/// True if concurrent values wait for a decision, or if one of them is overruled.
fn is_trouble(conflict: &Conflict) -> bool {
    use Resolver::{DeepMerge, KeepAll, Text, ThreeWay, Union};
    let merges = matches!(conflict.resolver.map(str::parse), Some(Ok(KeepAll | Union | DeepMerge | ThreeWay | Text)));
    conflict.class == Class::ConcurrentUpdate
        && (conflict.status.waits() || !merges || !conflict.overruled.is_empty())
        && !OWN.iter().any(|property| property.holds_for(collection_of(&conflict.document)))
}

#[cfg(test)]
mod tests {
    use folkmoot_core::conflict::Status;

    use super::*;
    use crate::alerts::Evaluator;

    fn conflict(document: &str, resolver: &'static str) -> Conflict {
        Conflict { resolver: Some(resolver), ..Conflict::past("1", document, "f") }
    }

    fn at(second: u64) -> Now {
        Now { wall_ms: 0, mono_us: second * 1_000_000 }
    }

    /// The subjects of the alerts that fire under the default rules.
    fn firing(recurrences: &mut RecurringConflicts, second: u64) -> Vec<String> {
        let alerts = Evaluator::default().evaluate(recurrences.conditions(at(second)), at(second));
        alerts.into_iter().map(|alert| alert.condition.subject).collect()
    }

    #[test]
    fn the_sixth_conflict_in_ten_minutes_fires_the_alert_until_the_first_is_older() {
        let mut recurrences = RecurringConflicts::default();
        for minute in 0..6 {
            assert!(firing(&mut recurrences, minute * 60).is_empty());
            recurrences.on_detected(&conflict("notes/1", "last_writer"), at(minute * 60));
        }
        assert_eq!(firing(&mut recurrences, 599), ["notes/1"]);
        assert!(firing(&mut recurrences, 600).is_empty());
        assert!(recurrences.conditions(at(900)).is_empty());
    }

    #[test]
    fn bursts_complete_merges_broken_rules_and_bookkeeping_fire_nothing() {
        let mut recurrences = RecurringConflicts::default();
        for second in 0..100 {
            let conflicts = [
                conflict("notes/merged", "three_way"),
                conflict("conflicts/1", "last_writer"),
                Conflict { class: Class::Semantic, status: Status::Open, ..conflict("notes/rule", "") },
                Conflict { status: Status::Unresolved, ..conflict("notes/unmerged", "text") },
            ];
            conflicts.iter().for_each(|conflict| recurrences.on_detected(conflict, at(second)));
        }
        (0..1_000).for_each(|_| recurrences.on_detected(&conflict("notes/burst", "last_writer"), at(100)));
        assert_eq!(firing(&mut recurrences, 100), ["notes/unmerged"]);
    }

    #[test]
    fn many_single_conflicts_do_not_displace_a_recurring_one() {
        let mut recurrences = RecurringConflicts::default();
        (0..6).for_each(|n| recurrences.on_detected(&conflict("z/1", "manual"), at(n * 10)));
        (0..2 * DOCUMENTS_MAX).for_each(|n| recurrences.on_detected(&conflict(&format!("a/{n}"), "manual"), at(60)));
        assert!(recurrences.by_document.len() <= DOCUMENTS_MAX);
        assert_eq!(firing(&mut recurrences, 60), ["z/1"]);
    }
}
