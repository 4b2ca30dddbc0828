//! The short log of a service's latest health events, such as a failed check or an opened breaker. It is a map in the
//! document of the service.
//!
//! The key of an event is `<number>-<node>`. A new event gets a higher number than all events that the node knows. So
//! the order of the events does not depend on any clock.

pub use folkmoot_base::services::{EventKind, ServiceEvent};
use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::Replica;
use serde::Deserialize;
use serde_json::json;

use super::status::map_entries;

const EVENTS: &str = "health_events";
/// The number of events that a service keeps. Each failed attempt to recover adds up to three.
pub const EVENTS_MAX: usize = 32;

/// The events of a service, oldest first. After a partition, the events of both sides are mixed.
pub fn events(replica: &Replica, address: &Address) -> Vec<ServiceEvent> {
    let all = map_entries(replica, address, EVENTS);
    let latest = all.values().skip(all.len().saturating_sub(EVENTS_MAX));
    latest.filter_map(|event| ServiceEvent::deserialize(event).ok()).collect()
}

/// Returns the edits that add events, and remove the oldest events.
pub(super) fn append(replica: &Replica, address: &Address, new: &[ServiceEvent]) -> Vec<Edit> {
    if new.is_empty() {
        return Vec::new();
    }
    let known = map_entries(replica, address, EVENTS);
    let last = known.keys().filter_map(|key| key.split('-').next()?.parse::<u64>().ok()).max().unwrap_or_default();
    let old = known.keys().take((known.len() + new.len()).saturating_sub(EVENTS_MAX));
    let removals = old.map(|key| Edit::UnsetKey { field: EVENTS.into(), key: key.clone() });
    let additions = new.iter().zip(1..).map(|(event, n)| {
        let key = format!("{:012}-{}", last.saturating_add(n), event.node);
        Edit::SetKey { field: EVENTS.into(), key, value: json!(event) }
    });
    removals.chain(additions).collect()
}
