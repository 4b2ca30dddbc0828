//! A counter equals the sum of the increments that its node's clock covers. Each increment counts once.

use std::collections::BTreeMap;

use folkmoot_core::engine::Replica;

use super::ledger::GlobalDot;
use super::state::Shadow;
use super::{Verdict, wrong};

/// Nobody subtracts from a tally. So whichever resets and deletions meet, its count is never negative.
pub fn check_tally(replica: &Replica, name: &str) -> Verdict {
    let view = name.starts_with("things/tally-").then(|| replica.view(name)).flatten();
    match view.and_then(|view| view.fields.get("count")?.as_i64()).filter(|count| *count < 0) {
        Some(count) => wrong("counter", format!("{name} shows {count}, although nobody has subtracted from it")),
        None => Ok(()),
    }
}

/// The increments of the counters that nobody deletes.
#[derive(Debug, Default)]
pub struct CounterIncrements {
    /// For each document, the last dot and the amount of each transaction that increments the counter.
    increments: BTreeMap<String, Vec<(GlobalDot, i64)>>,
}

impl CounterIncrements {
    pub fn incremented(&mut self, document: &str, dot: GlobalDot, by: i64) {
        self.increments.entry(document.to_owned()).or_default().push((dot, by));
    }

    pub fn check(&self, document: &str, field: &str, replica: &Replica, shadow: &Shadow) -> Verdict {
        let Some(increments) = self.increments.get(document).filter(|_| !shadow.is_blind()) else { return Ok(()) };
        let covered = increments.iter().filter(|(dot, _)| shadow.covers(*dot));
        let expected: i64 = covered.clone().map(|(_, by)| by).sum();
        let view = replica.view(document);
        let shown = view.as_ref().and_then(|view| view.fields.get(field)).and_then(serde_json::Value::as_i64);
        match shown {
            Some(shown) if shown == expected => Ok(()),
            None if covered.count() == 0 || expected == 0 => Ok(()),
            shown => {
                wrong("counter", format!("{document} shows {shown:?}, but the sum of its increments is {expected}"))
            }
        }
    }

    pub fn check_all(&self, field: &str, replica: &Replica, shadow: &Shadow) -> Verdict {
        self.increments.keys().try_for_each(|document| self.check(document, field, replica, shadow))
    }
}
