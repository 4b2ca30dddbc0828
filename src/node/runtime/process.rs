//! The resources of this process, from `/proc`. A value that cannot be read is left out.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::metrics::{Metric, MetricKind, gauge};

/// The unit of the times in `/proc`. It does not depend on the kernel's own rate.
const TICKS_PER_S: f64 = 100.0;

/// It is read once. Otherwise a step of the clock would look like a restart.
static START_S: LazyLock<Option<f64>> = LazyLock::new(|| {
    // The name of the program comes before the numbers, and may contain spaces.
    let ticks: f64 = read("/proc/self/stat").rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    Some(number(&read("/proc/stat"), "btime")? as f64 + ticks / TICKS_PER_S)
});

/// The metrics that all client libraries of Prometheus have.
pub(crate) fn metrics() -> Vec<Metric> {
    let (status, cpu_s) = (read("/proc/self/status"), cpu_time().as_secs_f64());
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

pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

pub(crate) fn open_files() -> Option<u64> {
    match fs::read_dir("/proc/self/fd") {
        // One of the descriptors reads the directory.
        Ok(entries) => Some(entries.skip(1).count() as u64),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => open_files_max(),
        Err(_) => None,
    }
}

pub(crate) fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The memory that the kernel cannot take back without swap.
pub(crate) fn memory_bytes() -> Option<u64> {
    bytes(&read("/proc/self/status"), "RssAnon:")
}

/// The memory of the host, or a lower limit of a container or a systemd unit.
pub(crate) fn memory_bytes_max() -> Option<u64> {
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup"));
    limit.into_iter().chain(bytes(&read("/proc/meminfo"), "MemTotal:")).min()
}

/// The lowest memory limit of a cgroup and its parents.
///
/// `groups` is the text of `/proc/PID/cgroup`. Version 2 of cgroups has no controller in its line.
pub fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let lowest = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (tree, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let limit = |group: &Path| fs::read_to_string(tree.join(group).join(file)).ok()?.trim().parse::<u64>().ok();
        Path::new(group).ancestors().filter_map(limit).min()
    };
    groups.lines().filter_map(lowest).min()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_parents_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [("a/b/memory.max", "max"), ("a/memory.max", "70"), ("memory/memory.limit_in_bytes", "90")]
        {
            fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            fs::write(root.path().join(file), format!("{limit}\n")).unwrap();
        }
        let limits =
            ["0::/a/b\n", "4:memory:/docker/1\n1:cpu:/a\n", "0::/c\n"].map(|text| cgroup_limit(root.path(), text));
        assert_eq!(limits, [Some(70), Some(90), None]);
    }
}
