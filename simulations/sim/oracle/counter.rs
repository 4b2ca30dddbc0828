//! A counter equals the sum of the increments that its node's clock covers. Each increment counts once.

use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;

use super::ledger::GlobalDot;
use super::state::Shadow;
use super::{Verdict, wrong};

/// The increments of the tallies that no reset and no deletion has seen. Nobody subtracts from a tally, so whichever
/// resets and deletions meet, a node shows at least the sum of those that it has.
#[derive(Debug, Default)]
pub struct Tallies(BTreeMap<String, Vec<(GlobalDot, i64)>>);

impl Tallies {
    /// Call this before a node makes these writes. An increment of a missing document removes what was left of it.
    pub fn before_writes(&mut self, writes: &[(Address, Write)], replica: &Replica, shadow: &Shadow) {
        for (address, write) in writes {
            if increment(write).is_none() || !replica.state().is_visible(address.as_str()) {
                self.on_reset(address.as_str(), shadow);
            }
        }
    }

    /// In a longer transaction, a later write could remove the increment again.
    pub fn on_written(&mut self, writes: &[(Address, Write)], dot: GlobalDot) {
        if let [(address, write)] = writes
            && address.as_str().starts_with("things/tally-")
        {
            self.0.entry(address.to_string()).or_default().extend(increment(write).map(|by| (dot, by)));
        }
    }

    pub fn on_reset(&mut self, name: &str, shadow: &Shadow) {
        self.0.get_mut(name).into_iter().for_each(|unseen| unseen.retain(|(dot, _)| !shadow.covers(*dot)));
    }

    pub fn check(&self, name: &str, replica: &Replica, shadow: &Shadow) -> Verdict {
        let Some(unseen) = self.0.get(name).filter(|_| !shadow.is_blind()) else { return Ok(()) };
        let least: i64 = unseen.iter().filter(|(dot, _)| shadow.covers(*dot)).map(|(_, by)| by).sum();
        match replica.view(name).and_then(|view| view.fields.get("count")?.as_i64()).filter(|count| *count < least) {
            Some(count) => {
                wrong("counter", format!("{name} shows {count}, but no reset has seen increments of {least}"))
            }
            None => Ok(()),
        }
    }
}

fn increment(write: &Write) -> Option<i64> {
    let Write::Upsert(edits) = write else { return None };
    let [Edit::Incr { by, .. }] = edits[..] else { return None };
    Some(by)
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
