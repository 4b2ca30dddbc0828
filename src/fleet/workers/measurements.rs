//! Publishes and reads the measurements of a host, such as its CPU load and its used memory. They change all the time,
//! so they travel outside the documents: see [`host_metrics`](folkmoot_core::engine::members::host_metrics). Only the
//! sizes of the hardware are in the document of the host's worker.

use std::time::Duration;

use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::{Now, Replica};
use serde_json::{Number, Value as Json, json};

use super::automatic::HOSTNAME;
use super::metrics::Metric;
use super::{COLLECTION, HOST_METRICS, Worker, registration_status_edit, worker_of};
use crate::presence::PresenceFields;

/// A node measures its host at this interval.
pub const EVERY: Duration = Duration::from_secs(2);
/// The measurements that change only with the hardware.
pub const SIZES: [&str; 3] = ["cpu_count", "disk_total_bytes", "memory_total_bytes"];

/// One set of a host's measurements, as it is sent to other nodes: the time of the host's wall clock in ms, and the
/// values in the order of [`HOST_METRICS`].
type EncodedMeasurements = (u64, [Option<Number>; HOST_METRICS.len()]);

/// The bytes for [`Replica::set_host_metrics`]. Even nine numbers of 21 digits would fit.
pub fn encode(values: &[(&str, Json)], now: Now) -> Vec<u8> {
    let value = |name| values.iter().find(|(known, _)| *known == name).map(|(_, value)| value);
    json!((now.wall_ms, HOST_METRICS.map(value))).to_string().into_bytes()
}

/// The edits of the host's heartbeat, and of its fields that have changed. `hostname` returns the name of the machine.
pub fn report(
    replica: &Replica,
    address: &Address,
    values: &[(&str, Json)],
    is_starting: bool,
    hostname: impl FnOnce() -> Option<String>,
    now: Now,
) -> Vec<Edit> {
    let known = replica.view(address.as_str()).map(|view| view.fields);
    // The first report after a start sets the worker to active again. Later reports do not change its status.
    let is_first = is_starting || known.is_none();
    let hostname = is_first.then(hostname).flatten().filter(|name| name != address.id());
    let own = [("heartbeat", json!(now.wall_ms)), ("node", json!(replica.id().node.to_string()))];
    let own = own.into_iter().chain(hostname.map(|name| (HOSTNAME, name.into())));
    let values = values.iter().map(|(name, value)| (*name, SIZES.contains(name).then(|| value.clone())));
    let fields = values.chain(own.map(|(name, value)| (name, Some(value))));
    let changed = fields.filter(|(name, value)| known.as_ref().and_then(|known| known.get(*name)) != value.as_ref());
    let edits = changed.map(|(field, value)| match value {
        Some(value) => Edit::Set { field: field.to_owned(), value },
        None => Edit::Unset { field: field.to_owned() },
    });
    let mut worker = known.as_ref().map(|fields| worker_of(address.id(), fields, true));
    let earlier_node = worker.as_ref().and_then(|worker| worker.node.as_ref()?.parse().ok());
    // The drain of an earlier host with this name is not meant for this one.
    let is_unrelated = |node| replica.members().has_no_successor(&node) || replica.members().is_ephemeral(&node);
    worker.take_if(|_| earlier_node.is_some_and(|node| node != replica.id().node && is_unrelated(node)));
    edits.chain(if is_first { registration_status_edit(worker.as_ref()) } else { None }).collect()
}

/// Adds the newest measurements of the worker's host, if this node has any.
pub fn add_to(worker: &mut Worker, replica: &Replica, now: Now) {
    let node = worker.node.as_ref().and_then(|node| node.parse().ok());
    // The worker may have the name that this node had before.
    let node = node.filter(|node| replica.members().get(node).is_none_or(|member| member.name == worker.id));
    let Some(measured) = node.and_then(|node| replica.membership().host_metrics(&node, now)) else { return };
    let Ok((at_ms, values)) = serde_json::from_slice::<EncodedMeasurements>(&measured.values) else { return };
    let age_ms = measured.age_ms;
    let ttl_ms = PresenceFields::WORKER.ttl_ms(replica, &format!("{COLLECTION}/{}", worker.id));
    worker.heartbeat_ms = Some(at_ms);
    for (name, value) in HOST_METRICS.into_iter().zip(values).filter_map(|(name, value)| Some((name, value?))) {
        let metric = value.as_f64().map(|value| Metric { value, age_ms, stale: age_ms > ttl_ms });
        worker.metrics.extend(metric.map(|metric| (name.to_owned(), metric)));
        worker.figures.insert(name.to_owned(), value.into());
    }
}
