//! The latest changes of a service.
//!
//! The key of an event is `<number>-<node>`. A new event gets a higher number than all events that the node knows. So
//! the order of the events does not depend on any clock.

use folkmoot_core::crdt::named::named;
use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::Replica;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::answer::Answer;
use super::status::entries;

const EVENTS: &str = "health_events";
/// The number of events that a service keeps. Each failed attempt to recover adds up to three.
pub const EVENTS_MAX: usize = 32;

named! {
    /// The kind of a change.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
#[schemars(rename = "ServiceEventKind")]
    #[serde(rename_all = "snake_case")]
    pub enum EventKind {
        /// The service began to pass its check.
        Healthy => "healthy",
        /// The service began to fail its check.
        Failing => "failing",
        /// A check failed, but the cause may be the network of the node.
        Unconfirmed => "unconfirmed",
        /// A check could not run.
        Blocked => "blocked",
        /// The closed breaker opened.
        Opened => "opened",
        /// The open breaker began to allow trials.
        HalfOpened => "half_opened",
        /// The half-open breaker opened again.
        Reopened => "reopened",
        /// The breaker lets requests through again.
        Closed => "closed",
        /// The recovery command ended.
        Recovery => "recovery",
        /// The node began to check the service in place of another node.
        TookOver => "took_over",
    }
}

/// A change of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ServiceEvent {
    /// What happened.
    pub kind: EventKind,
    /// The node that saw the change.
    pub node: String,
    /// The time of the change, by the clock of that node.
    pub at_ms: u64,
    /// The result of the check or of the recovery command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answer: Option<Answer>,
    /// The time for which the breaker stays open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_ms: Option<u64>,
}

/// The events of a service, oldest first. After a partition, the events of both sides are mixed.
pub fn events(replica: &Replica, address: &Address) -> Vec<ServiceEvent> {
    let all = entries(replica, address, EVENTS);
    let latest = all.values().skip(all.len().saturating_sub(EVENTS_MAX));
    latest.filter_map(|event| ServiceEvent::deserialize(event).ok()).collect()
}

/// Returns the edits that add events, and remove the oldest events.
pub(super) fn append(replica: &Replica, address: &Address, new: &[ServiceEvent]) -> Vec<Edit> {
    if new.is_empty() {
        return Vec::new();
    }
    let known = entries(replica, address, EVENTS);
    let last = known.keys().filter_map(|key| key.split('-').next()?.parse::<u64>().ok()).max().unwrap_or_default();
    let old = known.keys().take((known.len() + new.len()).saturating_sub(EVENTS_MAX));
    let removals = old.map(|key| Edit::UnsetKey { field: EVENTS.into(), key: key.clone() });
    let additions = new.iter().zip(1..).map(|(event, n)| {
        let key = format!("{:012}-{}", last.saturating_add(n), event.node);
        Edit::SetKey { field: EVENTS.into(), key, value: json!(event) }
    });
    removals.chain(additions).collect()
}
