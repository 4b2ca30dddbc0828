//! Publishes the measurements of this host as `workers/<name>` every two seconds.

use std::time::Duration;

use folkmoot_core::document::{Address, Edit};
use folkmoot_fleet::workers::automatic::HOSTNAME;
use folkmoot_fleet::workers::{COLLECTION, arrive};
use serde_json::{Value as Json, json};
use sysinfo::{Disks, System};

use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, Missing};
use crate::fleet::workers::Workers;
use crate::runtime::supervisor::run_blocking;

const EVERY: Duration = Duration::from_secs(2);

/// Publishes until the node stops. If a report cannot be written, the next one replaces it.
pub(crate) async fn report(node: DataNode) {
    let Ok(address) = Address::new(COLLECTION, node.name()) else {
        tracing::warn!(name = node.name(), "the node's name is not a valid document id, so its host is not reported");
        return;
    };
    let mut system = match System::new() {
        Ok(system) => system,
        Err(error) => return tracing::warn!(%error, "cannot measure this host, so it is not reported"),
    };
    let (workers, mut starting) = (Workers::of(&node), true);
    let mut due = tokio::time::interval(EVERY);
    while node.tick(&mut due).await {
        let read = run_blocking(move || {
            let metrics = read_host(&mut system);
            (system, metrics)
        });
        let (back, metrics) = read.await;
        system = back;
        let heartbeat = ("heartbeat", json!(node.now().wall_ms));
        let node_id = ("node", json!(node.id().to_string()));
        let edits = metrics.into_iter().chain([heartbeat, node_id]);
        let edits = edits.map(|(field, value)| Edit::Set { field: field.to_owned(), value });
        // The first report after a start sets the worker to active again. Later reports do not change its status.
        let known = workers.get(node.name()).ok();
        let is_first = starting || known.is_none();
        let hostname = is_first.then(|| System::host_name().ok()).flatten().filter(|name| name != node.name());
        let edits = edits.chain(hostname.map(|name| Edit::Set { field: HOSTNAME.to_owned(), value: name.into() }));
        let arrives = if is_first { arrive(known.as_ref()) } else { None };
        let edits = edits.chain(arrives).collect();
        let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address.clone(), edits) };
        match node.keep_up(vec![write], Durability::Memory).await {
            Ok(_) => starting = false,
            Err(error) => tracing::debug!(%error, "cannot write the report of this host"),
        }
    }
}

fn read_host(system: &mut System) -> Vec<(&'static str, Json)> {
    system.refresh_cpu_usage();
    system.refresh_memory();
    let disks = Disks::new_with_refreshed_list().ok();
    let disk = disks.as_ref().and_then(|disks| disks.iter().max_by_key(|disk| disk.total_space()));
    let hundredths = |value: f64| (value * 100.0).round() / 100.0;
    let mut metrics = vec![
        ("cpu_count", json!(system.cpus().len())),
        ("cpu_percent", json!(hundredths(f64::from(system.global_cpu_usage())))),
        ("memory_total_bytes", json!(system.total_memory())),
        ("memory_used_bytes", json!(system.used_memory())),
    ];
    // Values that the host does not provide are left out.
    if let Some(disk) = disk {
        metrics.push(("disk_total_bytes", json!(disk.total_space())));
        metrics.push(("disk_free_bytes", json!(disk.available_space())));
    }
    if let Ok(load) = System::load_average() {
        metrics.push(("load_1m", json!(hundredths(load.one))));
    }
    if let Ok(uptime) = System::uptime() {
        metrics.push(("uptime_s", json!(uptime)));
    }
    metrics
}

#[cfg(test)]
mod tests {
    use folkmoot_fleet::workers::HOST_METRICS;

    use super::*;

    #[test]
    fn every_measurement_is_a_known_worker_field() {
        let metrics = read_host(&mut System::new().unwrap());
        let unknown: Vec<_> = metrics.iter().filter(|(name, _)| !HOST_METRICS.contains(name)).collect();
        assert!(!metrics.is_empty() && unknown.is_empty(), "{unknown:?}");
    }
}
