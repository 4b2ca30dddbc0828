//! Measures the CPU, memory and disk of this host through the operating system, so that the node can report the host as
//! the worker `workers/<name>`.

use folkmoot_fleet::upkeep::workers::{HostMetricsSource, report_host};
use serde_json::{Value as Json, json};
use sysinfo::{Disks, System};

use crate::data::DataNode;
use crate::runtime::supervisor::run_blocking;

/// Only one in this many measurements reads the disks, because the list of mounts can be long.
const DISKS_EVERY: usize = 5;

type Values = Vec<(&'static str, Json)>;

struct ThisMachine {
    system: System,
    disk: Values,
    measurements: usize,
}

impl HostMetricsSource for ThisMachine {
    async fn measure(&mut self) -> Values {
        if self.measurements.is_multiple_of(DISKS_EVERY) {
            self.disk = run_blocking(read_disk).await;
        }
        self.measurements += 1;
        [read_system(&mut self.system), self.disk.clone()].concat()
    }

    fn hostname(&self) -> Option<String> {
        System::host_name().ok()
    }
}

/// Measures this host and reports it as a worker, until the node stops.
pub(crate) async fn report_this_host(node: DataNode) {
    match System::new() {
        Ok(system) => {
            let machine = ThisMachine { system, disk: Vec::new(), measurements: 0 };
            node.inner.unless_stopping(report_host(node.clone(), machine)).await;
        }
        Err(error) => tracing::warn!(%error, "cannot measure this host, so it is not reported"),
    }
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
