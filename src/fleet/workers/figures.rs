//! Works out how many tasks a worker has started and finished. There are two sources: the attempts of the tasks that it
//! has claimed, and the counters in its document, which follow the lists of tasks in its heartbeats.
//!
//! A task can be in both. The counters therefore also say how many of their tasks were claims, and only the attempts
//! beyond that number are added. So a task never counts twice, and a figure never falls below its counter when the
//! retention deletes tasks.

use std::collections::BTreeSet;

use folkmoot_core::document::Edit;
use serde_json::{Map, Value as Json};

use super::{COLLECTION, Worker, worker_of};
use crate::tasks::tally::{AttemptCounts, AttemptTally};

/// The field that counts the claimed tasks which have left the list in the heartbeats.
pub const LISTED_CLAIMS: &str = "listed_claims";

/// True if the document of a worker has at most a part of this field, because the rest comes from the tasks.
pub fn comes_from_tasks(collection: &str, field: &str) -> bool {
    collection == COLLECTION
        && ["running_tasks", "tasks_started", "tasks_finished", "tasks_failed", "tasks_lost"].contains(&field)
}

/// The figures of the worker whose document has these fields.
pub fn count(id: &str, fields: &Map<String, Json>, tally: &AttemptTally) -> AttemptCounts {
    let listed = worker_of(id, fields, false);
    let attempts = tally.of_worker(id);
    let finished_claims = fields.get(LISTED_CLAIMS).and_then(Json::as_i64).unwrap_or_default();
    let running_claims = listed.running_tasks.iter().filter(|task| tally.has_attempt(id, task)).count() as i64;
    // A plain write can store any number in a counter.
    let merged =
        |counter: i64, attempts: i64, in_both: i64| counter.saturating_add(attempts - in_both.clamp(0, attempts));
    AttemptCounts {
        started: merged(listed.tasks_started, attempts.started, finished_claims.saturating_add(running_claims)),
        finished: merged(listed.tasks_finished, attempts.finished, finished_claims),
        ..attempts
    }
}

/// The edit that goes with a heartbeat which lists the tasks `running`, if claimed tasks have left the list.
pub fn count_listed_claims(worker: &Worker, running: &BTreeSet<String>, tally: &AttemptTally) -> Option<Edit> {
    let ended = worker.running_tasks.difference(running).filter(|task| tally.has_attempt(&worker.id, task)).count();
    (ended > 0).then(|| Edit::Incr { field: LISTED_CLAIMS.to_owned(), by: ended as i64 })
}
