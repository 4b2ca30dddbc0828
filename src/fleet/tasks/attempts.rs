//! Writes the [entries](folkmoot_base::attempts) in which a task remembers its attempts.

use std::time::Duration;

use folkmoot_base::attempts::{Details, shorten_error};
use folkmoot_core::document::Edit;
use folkmoot_core::engine::Replica;
use serde_json::{Map, Value as Json};
use xxhash_rust::xxh3::xxh3_64;

use super::metrics::Run;
use super::workflow::address;
use super::{ATTEMPTS, Attempt, Ended, Hold, Outcome, Task, TaskError, Tasks};
use crate::host::Host;

/// A task remembers this many attempts, and all unsettled ones.
pub const REMEMBERED_MAX: usize = 16;
/// A settled attempt keeps this much of its error, so that all entries together stay near 20 KiB.
const ERROR_BYTES_KEPT: usize = 1_024;

/// Names a claim that came with a report. The id of its attempt begins with the key, so any node that knows the claim
/// recognizes a repeat of the report. The rest of the id is random, because a repeat can get the same task anew.
#[derive(Debug)]
pub(super) struct ClaimKey(String);

impl ClaimKey {
    pub fn of_report(id: &str, Hold { token, attempt_id }: &Hold) -> Self {
        // The token of an attempt can change between two tries.
        let attempt = attempt_id.clone().unwrap_or_else(|| token.to_string());
        Self(format!("{:010x}", xxh3_64(format!("{id} {attempt}").as_bytes()) >> 24))
    }

    pub fn write_into(&self, attempt_id: &mut String) {
        attempt_id.replace_range(..self.0.len(), &self.0);
    }

    pub fn is_in(&self, attempt_id: &str) -> bool {
        attempt_id.starts_with(&self.0)
    }
}

impl<H: Host> Tasks<H> {
    pub(super) fn new_attempt_id(&self) -> String {
        format!("{:016x}", xxh3_64(&self.host.new_request_id().0.to_le_bytes()))
    }

    /// The attempt that a worker begins now at this node. `task` is the task before the claim.
    pub(super) fn next_attempt(&self, task: &Task, id: String, worker: &str, lease: Duration) -> Attempt {
        Attempt {
            id,
            number: task.attempt.saturating_add(1),
            round: task.round,
            worker: worker.to_owned(),
            host: self.host.read_replica(own_name),
            started_ms: Some(self.host.now().wall_ms),
            details: Details { task_ms: task.created_ms, lease_ms: lease.as_millis() as u64, ..Details::default() },
            ..Attempt::default()
        }
    }

    /// The attempt with the outcome that its worker reports now.
    pub(super) fn reported(&self, attempt: &Attempt, ended: &Ended) -> Attempt {
        let mut attempt = Attempt { ended_ms: Some(self.host.now().wall_ms), ..attempt.clone() };
        attempt.outcome = ended.outcome();
        match ended {
            Ended::Done { result } => attempt.result = Some(result.clone()),
            Ended::Failed { error, retry } => (attempt.error, attempt.details.is_final) = (Some(error.clone()), !retry),
            Ended::GivenBack | Ended::Cancelled => {}
        }
        attempt
    }

    /// The attempt of a worker that has lost its task now.
    pub(super) fn lost(&self, attempt: &Attempt) -> Attempt {
        Attempt { outcome: Outcome::Lost, ended_ms: Some(self.host.now().wall_ms), ..attempt.clone() }
    }

    /// Writes the entry of an [unrecorded loss](unrecorded_loss). Any node does this, because the voter that took the
    /// task back may have crashed, or may learn of its decision only after the next claim.
    pub(crate) fn record_loss(&self, task: &Task) {
        if let Some(attempt) = unrecorded_loss(task)
            && let Err(error) = self.record_settled(&task.id, self.lost(attempt))
        {
            tracing::debug!(task = task.id, %error, "the lost lease is not recorded");
        }
    }

    /// Writes an attempt that a node has saved without the voters.
    pub(super) fn record_provisional(&self, id: &str, attempt: Attempt) -> Result<(), TaskError> {
        self.record(id, &Attempt { provisional: true, ..attempt })
    }

    /// Writes an attempt that the voters know, or that does not concern them.
    pub(super) fn record_settled(&self, id: &str, mut attempt: Attempt) -> Result<(), TaskError> {
        attempt.provisional = false;
        attempt.lease_lost |= attempt.outcome == Outcome::Lost;
        attempt.result = None;
        attempt.details.clock = None;
        attempt.error = attempt.error.map(|error| shorten_error(&error, ERROR_BYTES_KEPT));
        self.record(id, &attempt)
    }

    /// Removes an attempt that no worker has heard of.
    pub(super) fn erase(&self, id: &str, attempt: &Attempt) -> Result<(), TaskError> {
        Ok(self.host.edit(&address(id)?, vec![unset(attempt.key(Outcome::Running))])?)
    }

    fn record(&self, id: &str, attempt: &Attempt) -> Result<(), TaskError> {
        let address = address(id)?;
        let now = self.host.now();
        let mut run = None;
        let edits = |replica: &Replica| {
            let Some(view) = replica.view(address.as_str()) else { return Vec::new() };
            run = Run::ended_by(attempt, address.as_str(), &view.fields, replica, now);
            edits_for(attempt, &view.fields)
        };
        if self.shares_commit {
            self.host.edit_before_next_commit(&address, edits)?;
        } else {
            self.host.edit_with(&address, edits)?;
        }
        if let Some(run) = run {
            self.count_run(&run);
        }
        Ok(())
    }
}

/// The attempt from which the voters have taken the task back, if no entry says so yet.
pub(crate) fn unrecorded_loss(task: &Task) -> Option<&Attempt> {
    // A node that still hears the worker has the last word.
    let attempt = task.latest_attempt().filter(|it| it.outcome == Outcome::Lost && !it.provisional)?;
    // A report would have set `ended_under`. A deletion or a retry would have lowered the number of attempts.
    let is_taken_back = task.ended_under.is_none() && task.attempt == attempt.number && !task.is_expired();
    (is_taken_back && attempt.ended_ms.is_none()).then_some(attempt)
}

/// The name of this node, which stands in the attempts that it serves.
pub fn own_name(replica: &Replica) -> Option<String> {
    Some(replica.members().get(&replica.id().node)?.name.clone())
}

/// The edits that make `attempt` the only entry with its id, and that forget the oldest attempts.
fn edits_for(attempt: &Attempt, fields: &Map<String, Json>) -> Vec<Edit> {
    let task = Task::of("", fields, Vec::new());
    let no_entries = Map::new();
    let entries = fields.get(ATTEMPTS).and_then(Json::as_object).unwrap_or(&no_entries);
    let is_stored = |key: &String| entries.contains_key(key);
    // The caller has read the task a moment ago, and the worker may have reported since.
    let mut reports = Outcome::ALL.into_iter().filter(|outcome| outcome.is_report() && *outcome > attempt.outcome);
    if reports.any(|outcome| is_stored(&attempt.key(outcome))) {
        return Vec::new();
    }

    let lease_lost = attempt.lease_lost || task.attempt_with(&attempt.id).is_some_and(|known| known.lease_lost);
    let value = Attempt { lease_lost, ..attempt.clone() }.to_entry();
    let key = attempt.key(attempt.outcome);
    let others = || task.attempts.iter().filter(|other| other.id != attempt.id);
    let excess = (others().count() + 1).saturating_sub(REMEMBERED_MAX);
    let may_go = |other: &&Attempt| !other.is_unsettled() && task.attempt_id.as_ref() != Some(&other.id);
    let outdated = others().filter(may_go).take(excess).chain([attempt]);
    let outdated = outdated.flat_map(|it| Outcome::ALL.map(|outcome| it.key(outcome)));
    let mut edits = Vec::from_iter(outdated.filter(|other| *other != key && is_stored(other)).map(unset));
    edits.push(Edit::SetKey { field: ATTEMPTS.to_owned(), key, value });
    edits
}

fn unset(key: String) -> Edit {
    Edit::UnsetKey { field: ATTEMPTS.to_owned(), key }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn removed_by(outcome: Outcome, entries: Json) -> Option<Vec<String>> {
        let attempt = Attempt { id: "new".into(), outcome, ..Attempt::default() };
        let edits = edits_for(&attempt, json!({ ATTEMPTS: entries }).as_object().unwrap());
        let key = |edit: &Edit| if let Edit::UnsetKey { key, .. } = edit { Some(key.clone()) } else { None };
        (!edits.is_empty()).then(|| edits.iter().filter_map(key).collect())
    }

    #[test]
    fn a_report_replaces_the_other_entries_of_its_attempt_and_no_timer_replaces_a_report() {
        let both = json!({ "new.running": {}, "new.lost": {}, "old.lost": {} });
        assert_eq!(removed_by(Outcome::Done, both).unwrap(), ["new.running", "new.lost"]);
        assert_eq!(removed_by(Outcome::Lost, json!({ "new.failed": { "provisional": true } })), None);
        assert_eq!(removed_by(Outcome::GivenBack, json!({ "new.done": { "provisional": true } })), None);
    }

    #[test]
    fn only_the_oldest_settled_attempts_are_forgotten() {
        let entry = |n: usize| (format!("a{n}.failed"), json!({ "number": n, "provisional": n == 0 }));
        let full = Json::Object((0..REMEMBERED_MAX).map(entry).collect());
        assert_eq!(removed_by(Outcome::Running, full).unwrap(), ["a1.failed"]);
    }
}
