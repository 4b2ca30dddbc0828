//! The standard Prometheus metrics of this process: CPU time, memory, threads and open files. A value that cannot be
//! read is left out.

use std::sync::LazyLock;
use std::time::Duration;

use folkmoot_system::files;
use folkmoot_system::process::Process;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::metrics::{Metric, MetricKind, gauge};

/// The start time of the process. It is read only once, because a step of the clock would otherwise look like a
/// restart.
static START_S: LazyLock<Option<f64>> = LazyLock::new(|| Process::THIS.start_s());

/// The metrics that all client libraries of Prometheus have.
pub(crate) fn metrics() -> Vec<Metric> {
    let this = Process::THIS;
    let cpu_s = cpu_time().as_secs_f64();
    let cpu = gauge("process_cpu_seconds", "User and system time of the processor", cpu_s);
    let start = START_S.map(|at| gauge("process_start_time_seconds", "The start, since the Unix epoch", at));
    let address_space = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    let gauges = [
        ("process_resident_memory_bytes", "Resident memory", this.resident_bytes()),
        ("process_virtual_memory_bytes", "Virtual memory", this.virtual_bytes()),
        ("process_virtual_memory_max_bytes", "The limit of virtual memory", Some(address_space)),
        ("process_threads", "Threads", this.threads()),
        ("process_open_fds", "Open file descriptors", files::open_count()),
        ("process_max_fds", "The limit of open file descriptors", files::open_limit()),
    ];
    let gauges = gauges.into_iter().filter_map(|(name, help, value)| Some(gauge(name, help, value? as f64)));
    gauges.chain(start).chain([Metric { kind: MetricKind::Counter, ..cpu }]).collect()
}

pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}
