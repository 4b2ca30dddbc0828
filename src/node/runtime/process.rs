//! The resources of this process, from `/proc`. A value that cannot be read is left out.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::measurements::{Metric, MetricKind, gauge};

/// The unit of the times in `/proc`. It does not depend on the kernel's own rate.
const TICKS_PER_S: f64 = 100.0;

/// It is read once. Otherwise a step of the clock would look like a restart.
static START_S: LazyLock<Option<f64>> = LazyLock::new(|| {
    // The name of the program comes before the numbers, and may contain spaces.
    let ticks: f64 = read("/proc/self/stat").rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    Some(number(&read("/proc/stat"), "btime")? as f64 + ticks / TICKS_PER_S)
});

/// The metrics that all client libraries of Prometheus have.
pub(super) fn metrics() -> Vec<Metric> {
    let (status, cpu) = (read("/proc/self/status"), clock_gettime(ClockId::ProcessCPUTime));
    let cpu_s = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    let cpu = gauge("process_cpu_seconds", "User and system time of the processor", cpu_s);
    let start = START_S.map(|at| gauge("process_start_time_seconds", "The start, since the Unix epoch", at));
    let address_space = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    let gauges = [
        ("process_resident_memory_bytes", "Resident memory", bytes(&status, "VmRSS:")),
        ("process_virtual_memory_bytes", "Virtual memory", bytes(&status, "VmSize:")),
        ("process_virtual_memory_max_bytes", "The limit of virtual memory", Some(address_space)),
        ("process_threads", "Threads", number(&status, "Threads:")),
        ("process_open_fds", "Open file descriptors", open_files()),
        ("process_max_fds", "The limit of open file descriptors", open_files_max()),
    ];
    let gauges = gauges.into_iter().filter_map(|(name, help, value)| Some(gauge(name, help, value? as f64)));
    gauges.chain(start).chain([Metric { kind: MetricKind::Counter, ..cpu }]).collect()
}

pub(super) fn open_files() -> Option<u64> {
    match fs::read_dir("/proc/self/fd") {
        // One of the descriptors reads the directory.
        Ok(entries) => Some(entries.skip(1).count() as u64),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => open_files_max(),
        Err(_) => None,
    }
}

pub(super) fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The memory that the kernel cannot take back without swap.
pub(super) fn memory_bytes() -> Option<u64> {
    bytes(&read("/proc/self/status"), "RssAnon:")
}

/// The memory of the host, or a lower limit of a container or a systemd unit (cgroup v2).
pub(super) fn memory_bytes_max() -> Option<u64> {
    let groups = read("/proc/self/cgroup");
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default());
    let limit = |group: &Path| number(&read(Path::new("/sys/fs/cgroup").join(group).join("memory.max")), "");
    own.ancestors().filter_map(limit).chain(bytes(&read("/proc/meminfo"), "MemTotal:")).min()
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

fn bytes(text: &str, key: &str) -> Option<u64> {
    number(text, key).map(|kib| kib << 10)
}
