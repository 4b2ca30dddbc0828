//! Rate-limits the audit records about ephemeral members, which join and leave all the time, so that these records do
//! not push others out of the audit.
//!
//! With 500 replacements a day, a record for each would fill the audit in two months. So after a burst, the changes of
//! an hour share one record. Together with one single record an hour, that makes 17,520 a year, a quarter of the audit.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

const HOUR_MS: u64 = 3_600_000;
/// After a quiet time, this many changes get their own records.
const BURST: u64 = 256;
/// A shared record names this many of the members that have joined, which keeps a year of them at about 10 MB.
const NAMED_MAX: usize = 32;

/// The rate limit for audit records about ephemeral members that join or leave. The changes beyond the limit share one
/// record an hour.
#[derive(Debug, Default)]
pub struct TurnoverLimiter {
    /// The time at which the budget is full again, in ms. Each record for a single change moves it an hour ahead.
    spent_until_ms: u64,
    group: Option<TurnoverSummary>,
}

#[derive(Debug, Default)]
struct TurnoverSummary {
    since_ms: u64,
    counts: BTreeMap<&'static str, u64>,
    names: Vec<String>,
}

impl TurnoverLimiter {
    /// Adds a change to the shared record. Returns false if the change gets its own record instead.
    pub fn summarize_if_over_limit(&mut self, change: &'static str, name: &str, mono_ms: u64) -> bool {
        let spent_until_ms = self.spent_until_ms.max(mono_ms) + HOUR_MS;
        if spent_until_ms <= mono_ms + BURST * HOUR_MS {
            self.spent_until_ms = spent_until_ms;
            return false;
        }
        let group =
            self.group.get_or_insert_with(|| TurnoverSummary { since_ms: mono_ms, ..TurnoverSummary::default() });
        *group.counts.entry(change).or_default() += 1;
        group.names.extend((change == "joined" && group.names.len() < NAMED_MAX).then(|| name.to_owned()));
        true
    }

    /// The detail of the shared record, once its hour is over.
    pub fn take_due_summary(&mut self, mono_ms: u64) -> Option<Json> {
        let group = self.group.take_if(|group| mono_ms >= group.since_ms + HOUR_MS)?;
        Some(json!({ "change": "turnover", "counts": group.counts, "names": group.names }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log::BYTES_MAX;
    use super::*;
    use crate::engine::Limits;

    #[test]
    fn a_year_with_500_replacements_a_day_is_counted_and_leaves_room_in_the_audit() {
        let mut turnover = TurnoverLimiter::default();
        let mut single = 0;
        let mut shared = Vec::new();
        for n in 0..365_000 {
            let change = ["joined", "expired"][n as usize % 2];
            let mono_ms = n * 86_400;
            single += u64::from(!turnover.summarize_if_over_limit(change, "ip-10-120-33-147", mono_ms));
            shared.extend(turnover.take_due_summary(mono_ms));
        }
        shared.extend(turnover.take_due_summary(u64::MAX));
        let counts = shared.iter().flat_map(|it| it["counts"].as_object().unwrap().values());
        assert_eq!(single + counts.map(|count| count.as_u64().unwrap()).sum::<u64>(), 365_000);
        assert!(single as usize + shared.len() < Limits::default().audit_records / 3);
        assert!(shared.iter().map(|it| it.to_string().len()).sum::<usize>() < BYTES_MAX / 3);
    }
}
