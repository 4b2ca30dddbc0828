//! Measures this host every two seconds, and keeps it listed as the worker `workers/<name>`.

use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::presence::Presence;
use folkmoot_fleet::workers::measured::{self, EVERY};
use folkmoot_fleet::workers::{COLLECTION, node_of};
use serde_json::{Value as Json, json};
use sysinfo::{Disks, System};

use crate::data::DataNode;
use crate::runtime::supervisor::run_blocking;

/// The disks are measured only each time of so many, because the list of mounts can be long.
const DISKS_EVERY: usize = 5;

/// The number of reports that wait for the removal of an earlier worker.
const REMOVAL_WAITS_MAX: usize = 8;

type Values = Vec<(&'static str, Json)>;

/// Runs until the node stops. If a write fails, the next measurement repeats it.
pub(crate) async fn report(node: DataNode) {
    let Ok(address) = Address::new(COLLECTION, node.name()) else {
        tracing::warn!(name = node.name(), "the node's name is not a valid document id, so its host is not reported");
        return;
    };
    let mut system = match System::new() {
        Ok(system) => system,
        Err(error) => return tracing::warn!(%error, "cannot measure this host, so it is not reported"),
    };
    let (mut disk, mut round, mut is_starting) = (Vec::new(), 0_usize, true);
    let mut waits = 0..REMOVAL_WAITS_MAX;
    let mut due = tokio::time::interval(EVERY);
    while node.tick(&mut due).await {
        // The first report must know what the cluster has about a worker of this name.
        if !node.inner.wait_until(EVERY, || node.look(|replica| replica.membership().has_data())).await {
            continue;
        }
        if is_starting && waits.next().is_some() && node.look(awaits_removal) {
            continue;
        }
        if round.is_multiple_of(DISKS_EVERY) {
            disk = run_blocking(read_disk).await;
        }
        round += 1;
        let values = [read_system(&mut system), disk.clone()].concat();
        let _ = node.inner.with_replica(|replica, now| replica.set_host_metrics(&measured::encode(&values, now), now));
        let edits = node.look(|replica| {
            let edits =
                measured::report(replica, &address, &values, is_starting, || System::host_name().ok(), node.now());
            node.state.contacts.note(&address, &Presence::WORKER.due(replica, address.as_str()), edits, node.now())
        });
        match if edits.is_empty() { Ok(()) } else { node.write_by(|_| vec![(address.clone(), Write::Upsert(edits))]) } {
            Ok(()) => is_starting = false,
            Err(error) => tracing::debug!(%error, "cannot write the report of this host"),
        }
    }
}

/// True if the worker with this node's name still belongs to another, ephemeral member. It is removed in a moment.
fn awaits_removal(replica: &Replica) -> bool {
    let earlier = node_of(replica, &replica.config().name).filter(|node| *node != replica.id().node);
    earlier.is_some_and(|node| replica.members().is_ephemeral(&node))
}

/// Reads only files of the kernel that are in memory. Values that the host does not provide are left out.
fn read_system(system: &mut System) -> Values {
    system.refresh_cpu_usage();
    system.refresh_memory();
    let hundredths = |value: f64| (value * 100.0).round() / 100.0;
    let mut values = vec![
        ("cpu_count", json!(system.cpus().len())),
        ("cpu_percent", json!(hundredths(f64::from(system.global_cpu_usage())))),
        ("memory_total_bytes", json!(system.total_memory())),
        ("memory_used_bytes", json!(system.used_memory())),
    ];
    values.extend(System::load_average().map(|load| ("load_1m", json!(hundredths(load.one)))));
    values.extend(System::uptime().map(|uptime| ("uptime_s", json!(uptime))));
    values
}

fn read_disk() -> Values {
    let disks = Disks::new_with_refreshed_list().ok();
    let largest = disks.as_ref().and_then(|disks| disks.iter().max_by_key(|disk| disk.total_space()));
    let values = |disk: &sysinfo::Disk| {
        vec![("disk_total_bytes", json!(disk.total_space())), ("disk_free_bytes", json!(disk.available_space()))]
    };
    largest.map(values).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use folkmoot_fleet::workers::HOST_METRICS;

    use super::*;

    #[test]
    fn every_measurement_is_a_known_worker_field() {
        let metrics = [read_system(&mut System::new().unwrap()), read_disk()].concat();
        let unknown: Vec<_> = metrics.iter().filter(|(name, _)| !HOST_METRICS.contains(name)).collect();
        assert!(!metrics.is_empty() && unknown.is_empty(), "{unknown:?}");
    }
}
