//! Finds the documents whose time to live has ended, and marks them as expired.
//!
//! The node counts only the time for which it has held a write, on its monotonic clock. So a wrong wall clock, a
//! restart or a catch-up can delay a deletion, but cannot cause one. A node that is cut off may mark a live
//! document. Such a mark has no effect on any node that has the renewal.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Weak;
use std::time::Duration;

use folkmoot_core::document::collections::MAILBOXES;
use folkmoot_core::document::decided::decided_cells;
use folkmoot_core::document::{Document, Schema};
use folkmoot_core::engine::schemas::COLLECTION;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::tasks;
use tokio::time::Instant;

use super::ages::{Ages, note_pause};
use super::messages;
use crate::data::DataNode;
use crate::data::schemas::check_ttl_delete;
use crate::data::sweep::{STEP_EVERY, Step, delete, held_ms, sweep_step, turn};
use crate::store::DataDir;

/// The pause between two sweeps of a collection is a quarter of its shortest time to live, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The node notices a new schema within this time.
const IDLE: Duration = Duration::from_secs(1);
/// The replica may record an arrival up to 100 ms too early.
const MARGIN_MS: u64 = 100;
/// Each member waits longer than the previous member: by this time, plus two pauses.
const TURN_MS: u64 = 5_000;
/// If the process was suspended for this long, the renewals of its own clients may wait in its sockets. The sweep then
/// waits, so that the node reads them first.
const STALL: Duration = Duration::from_secs(2);

/// The progress of the sweep through one collection.
struct Sweep {
    pause: Duration,
    after: Option<String>,
    due: Instant,
}

/// Runs until the node stops. `dir` is weak, because the directory must be unlocked when the node has stopped.
pub(crate) async fn mark_expired(node: DataNode, dir: Weak<DataDir>) {
    let (mut sweeps, mut rule_changes) = (BTreeMap::<String, Sweep>::new(), None);
    let started = Instant::now();
    let (mut ages, mut noted, mut wake) = (Ages::load(&dir), started, started);
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(wake) => {}
            () = node.stopping() => return,
        }
        if wake.elapsed() > STALL {
            wake = Instant::now() + STALL;
            continue;
        }
        let activity = node.inner.activity();
        follow_schemas(&node.inner.replica.read(), &mut rule_changes, &mut sweeps);
        if !sweeps.contains_key(MAILBOXES) && node.inner.replica.read().state().visible_in(MAILBOXES).next().is_some() {
            sweeps.insert(MAILBOXES.to_owned(), Sweep { pause: messages::PAUSE, after: None, due: Instant::now() });
        }
        let has_tasks = || node.inner.replica.read().state().visible_in(tasks::COLLECTION).next().is_some();
        let has_leftovers = || node.inner.replica.read().state().leftovers_from(Bound::Unbounded).next().is_some();
        let needs_ages = !sweeps.is_empty() || has_tasks() || has_leftovers();
        if needs_ages && noted.elapsed() >= note_pause(started.elapsed()) {
            noted = Instant::now();
            ages.note_and_save(&node, &dir).await;
        }
        let now = Instant::now();
        let due = sweeps.iter().filter(|(_, sweep)| sweep.due <= now).min_by_key(|(_, sweep)| sweep.due);
        if let Some(collection) = due.map(|(collection, _)| collection.clone())
            && let Some(sweep) = sweeps.get_mut(&collection)
        {
            let after = sweep.after.as_deref();
            sweep.after = if collection == MAILBOXES {
                let delay_ms = |replica: &Replica| delay_ms(replica, messages::PAUSE);
                let select =
                    |replica: &Replica, now| messages::next_expired(replica, &ages, after, delay_ms(replica), now);
                sweep_step(&node, select, delete)
            } else {
                sweep_step(&node, |replica, now| next_expired(replica, &ages, &collection, after, now), Replica::expire)
            };
            sweep.due = if sweep.after.is_some() { now } else { now + sweep.pause };
        }
        wake = sweeps.values().map(|sweep| sweep.due).fold(now + IDLE, Instant::min).max(Instant::now() + STEP_EVERY);
        if !sweeps.keys().any(|collection| node.inner.has_documents(&[collection.as_str()])) {
            let until_note = note_pause(started.elapsed()).saturating_sub(noted.elapsed());
            node.inner.rest(activity, if needs_ages { until_note } else { PAUSE_MAX }).await;
            wake = wake.max(Instant::now());
        }
    }
}

/// Keeps one sweep for each collection with `ttl_delete`.
fn follow_schemas(replica: &Replica, rule_changes: &mut Option<u64>, sweeps: &mut BTreeMap<String, Sweep>) {
    if rule_changes.replace(replica.schemas().rule_changes()) == Some(replica.schemas().rule_changes()) {
        return;
    }
    let mut old = std::mem::take(sweeps);
    for (name, _) in replica.state().collection(COLLECTION) {
        let collection = &name[COLLECTION.len() + 1..];
        let Some(schema) = expiring_schema(replica, collection) else { continue };
        let after = old.remove(collection).and_then(|sweep| sweep.after);
        sweeps.insert(collection.to_owned(), Sweep { pause: pause(schema), after, due: Instant::now() });
    }
}

/// A program that embeds a node can store a schema that the API would refuse. So this function checks it again.
fn expiring_schema<'a>(replica: &'a Replica, collection: &str) -> Option<&'a Schema> {
    let schema = &**replica.schemas().of(collection).0;
    (schema.ttl_delete && check_ttl_delete(collection, schema).is_ok()).then_some(schema)
}

fn pause(schema: &Schema) -> Duration {
    let shortest_ms = schema.fields.values().filter_map(|field| field.ttl_ms).min().unwrap_or(u64::MAX);
    Duration::from_millis(shortest_ms / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// The time that this node waits after the end of a time to live.
fn delay_ms(replica: &Replica, pause: Duration) -> u64 {
    MARGIN_MS + turn(replica) * (TURN_MS + 2 * pause.as_millis() as u64)
}

/// Selects the expired documents among the next ones after the name `after`.
pub(super) fn next_expired(replica: &Replica, ages: &Ages, collection: &str, after: Option<&str>, now: Now) -> Step {
    // A node that has met no member since its start may have an old schema.
    let Some(schema) = expiring_schema(replica, collection).filter(|_| replica.membership().has_caught_up()) else {
        return Step::default();
    };
    let delay_ms = delay_ms(replica, pause(schema));
    let names = schema.fields.keys().flat_map(|field| schema.names(field));
    let limits: Vec<_> = names.filter_map(|name| Some((name, schema.field(name)?.ttl_ms?))).collect();
    Step::in_collection(replica, collection, after, |name, document| {
        let is_over = |(field, ttl_ms): &(&str, u64)| {
            let age_ms = held_ms(replica, document, field, now)?.max(ages.of(replica, document, field, now));
            Some(age_ms.saturating_sub(delay_ms) > *ttl_ms)
        };
        let all_are_over = || limits.iter().filter_map(is_over).reduce(|a, b| a && b) == Some(true);
        all_are_over() && !is_protected(replica, name, document)
    })
}

/// A timer must not overrule a quorum, or a person who has to resolve a frozen conflict.
fn is_protected(replica: &Replica, name: &str, document: &Document) -> bool {
    decided_cells(document).any(|(_, cell)| cell.valued().next().is_some())
        || replica.conflicts().of(name).iter().any(|conflict| conflict.is_frozen())
}
