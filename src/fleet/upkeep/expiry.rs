//! Finds the documents whose time to live has ended, and marks them as expired.
//!
//! The node counts only the time for which it has held a write, on its monotonic clock. So a wrong wall clock, a
//! restart or a catch-up can delay a deletion, but cannot cause one. A node that is cut off may mark a live
//! document. Such a mark has no effect on any node that has the renewal: see
//! [`document::expiry`](folkmoot_core::document::expiry).
//!
//! A sweep can take minutes to reach a document, so requests test the documents that they meet: see [`RequestExpiry`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::decided::decided_cells;
use folkmoot_core::document::{Document, Schema, collections, exists};
use folkmoot_core::engine::schemas::COLLECTION;
use folkmoot_core::engine::{Now, Replica};

use super::sweep::{STEP_EVERY, SweepStep, stagger_rank, sweep_step};
use super::waiting::{has_documents, until_changed_in};
use super::{UpkeepHost, WriteAges};
use crate::host::locked;

/// The pause between two sweeps of a collection is a quarter of its shortest time to live, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The node notices a new schema within this time.
const IDLE: Duration = Duration::from_secs(1);
/// The replica may record an arrival up to 100 ms too early.
const MARGIN_MS: u64 = 100;
/// Each member waits longer than the previous member: by this time, plus two pauses.
const STAGGER_MS: u64 = 5_000;
/// If the process was suspended for this long, the renewals of its own clients may wait in its sockets. Nothing then
/// expires for the same time again, so that the node reads them first.
const STALL: Duration = Duration::from_secs(2);

/// The progress of the search for expired documents in one collection: where it continues, when its next step is due,
/// and the pause between two passes.
struct ExpirySweep<T> {
    pause: Duration,
    after: Option<String>,
    due: T,
}

pub(super) async fn mark_expired<H: UpkeepHost>(host: H) {
    let mut sweeps = BTreeMap::<String, ExpirySweep<H::Time>>::new();
    let mut rule_changes = None;
    let mut wake = host.monotonic_now();
    let mut open_from_ms = 0;
    loop {
        let window = open_from_ms..mono_ms_at(&host, wake + STALL);
        *locked(&host.upkeep_state().expiry_window) = window;
        host.sleep_until(wake).await;
        let now = host.monotonic_now();
        let changes = host.change_count();
        if now > wake + STALL {
            wake = now + STALL;
            open_from_ms = mono_ms_at(&host, wake);
            continue;
        }
        host.read_replica(|replica| follow_schemas(replica, &mut rule_changes, &mut sweeps, now));
        let due = sweeps.iter_mut().filter(|(_, sweep)| sweep.due <= now).min_by_key(|(_, sweep)| sweep.due);
        if let Some((collection, sweep)) = due {
            let ages = host.upkeep_state().ages();
            let after = sweep.after.as_deref();
            let select = |replica: &Replica, now| next_expired(replica, &ages, collection, after, now);
            sweep.after = sweep_step(&host, select, Replica::expire);
            sweep.due = if sweep.after.is_some() { now } else { now + sweep.pause };
        }
        wake = sweeps.values().map(|sweep| sweep.due).fold(now + IDLE, Ord::min).max(host.monotonic_now() + STEP_EVERY);
        let mut swept: Vec<&str> = sweeps.keys().map(String::as_str).collect();
        if !has_documents(&host, &swept) {
            swept.push(COLLECTION);
            until_changed_in(&host, changes, &swept).await;
            wake = wake.max(host.monotonic_now());
        }
    }
}

/// Converts a future time of the host to that of [`Now::mono_ms`]. A past time becomes the present.
fn mono_ms_at<H: UpkeepHost>(host: &H, at: H::Time) -> u64 {
    let now = host.monotonic_now();
    host.now().mono_ms() + (at.max(now) - now).as_millis() as u64
}

/// Keeps one sweep for each collection with `ttl_delete`.
fn follow_schemas<T: Copy>(
    replica: &Replica,
    rule_changes: &mut Option<u64>,
    sweeps: &mut BTreeMap<String, ExpirySweep<T>>,
    due: T,
) {
    if rule_changes.replace(replica.schemas().rule_changes()) == Some(replica.schemas().rule_changes()) {
        return;
    }
    let mut old = std::mem::take(sweeps);
    for (collection, schema) in expiring_collections(replica) {
        let after = old.remove(collection).and_then(|sweep| sweep.after);
        sweeps.insert(collection.to_owned(), ExpirySweep { pause: pause(schema), after, due });
    }
}

/// The collections with `ttl_delete`, and their schemas.
pub(super) fn expiring_collections(replica: &Replica) -> impl Iterator<Item = (&str, &Schema)> {
    let declared = replica.state().collection(COLLECTION).map(|(name, _)| &name[COLLECTION.len() + 1..]);
    declared.filter_map(|collection| Some((collection, expiring_schema(replica, collection)?)))
}

/// Checks that a timer may delete the documents of this collection.
pub fn check_ttl_delete(collection: &str, schema: &Schema) -> Result<(), String> {
    if collections::find(collection).is_some() {
        return Err(format!(
            "`{collection}` cannot have `ttl_delete`, because the built-in commands need its documents: use another \
             collection"
        ));
    }
    if let Some((name, _)) = schema.fields.iter().find(|(_, field)| field.kind == FieldKind::Quorum) {
        return Err(format!(
            "`ttl_delete` would let one node delete the field `{name}`, which a quorum decides: move the field to \
             another collection"
        ));
    }
    if schema.fields.values().all(|field| field.ttl_ms.is_none()) {
        return Err("`ttl_delete` needs a field with `ttl_ms`: add it to the field that your writers renew".to_owned());
    }
    Ok(())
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
pub(super) fn delay_ms(replica: &Replica, pause: Duration) -> u64 {
    MARGIN_MS + stagger_rank(replica) * (STAGGER_MS + 2 * pause.as_millis() as u64)
}

/// Selects the expired documents among the next ones after the name `after`.
pub fn next_expired(replica: &Replica, ages: &WriteAges, collection: &str, after: Option<&str>, now: Now) -> SweepStep {
    // A node that has met no member since its start may have an old schema.
    let Some(schema) = expiring_schema(replica, collection).filter(|_| replica.membership().has_caught_up()) else {
        return SweepStep::default();
    };
    let delay_ms = delay_ms(replica, pause(schema));
    SweepStep::in_collection(replica, collection, after, |name, document| {
        is_over(replica, ages, schema, document, delay_ms, now) && !is_protected(replica, name, document)
    })
}

/// The test of the sweep, for one request. It leaves out the stagger, which only keeps the sweeps of all members from
/// marking the same document, and it does not wait for the answers of quiet peers.
#[derive(Debug)]
pub struct RequestExpiry {
    ages: Arc<WriteAges>,
    /// The time up to which this node has the writes of its peers, and so their renewals.
    synced_until: Now,
}

impl RequestExpiry {
    /// The test at this moment. `None` if the node may lack renewals or a new schema, so that nothing may expire.
    pub fn now<H: UpkeepHost>(host: &H, replica: &Replica) -> Option<Self> {
        let now = host.now();
        if !locked(&host.upkeep_state().expiry_window).contains(&now.mono_ms()) {
            return None;
        }
        if !replica.membership().has_caught_up() {
            return None;
        }
        Some(Self { ages: host.upkeep_state().ages(), synced_until: replica.membership().synced_until(now)? })
    }

    /// True if the time to live of the document has ended, and no mark hides it yet.
    pub fn is_due(&self, replica: &Replica, name: &str, document: &Document) -> bool {
        let Some(schema) = expiring_schema(replica, collection_of(name)) else { return false };
        is_over(replica, &self.ages, schema, document, MARGIN_MS, self.synced_until)
            && exists(document)
            && !is_protected(replica, name, document)
    }
}

/// True if the document has fields with a time to live, and all of them expired more than `delay_ms` ago.
fn is_over(replica: &Replica, ages: &WriteAges, schema: &Schema, document: &Document, delay_ms: u64, now: Now) -> bool {
    let mut has_timed_field = false;
    for (field, declared) in &schema.fields {
        let Some(ttl_ms) = declared.ttl_ms else { continue };
        for age_ms in schema.names(field).filter_map(|name| ages.field_age_ms(replica, document, name, now)) {
            if age_ms.saturating_sub(delay_ms) <= ttl_ms {
                return false;
            }
            has_timed_field = true;
        }
    }
    has_timed_field
}

/// A timer must not overrule a quorum, or a person who has to resolve a frozen conflict.
fn is_protected(replica: &Replica, name: &str, document: &Document) -> bool {
    decided_cells(document).any(|(_, cell)| cell.live_entries().next().is_some())
        || replica.conflicts().frozen_in(name).next().is_some()
}
