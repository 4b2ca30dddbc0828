//! The memory that the host gives to this process.

use std::fs;
use std::path::Path;

use sysinfo::{MemoryRefreshKind, RefreshKind, System};

use crate::IS_PORTABLE;
use crate::process::{Process, bytes_in};

/// The memory of the host, or a lower limit of a container or a systemd unit.
pub fn bytes_max() -> Option<u64> {
    cgroup_bytes(Process::THIS).into_iter().chain(host_bytes()).min()
}

/// True if this process may get transparent huge pages. Only Linux has them.
pub fn allows_huge_pages() -> bool {
    #[cfg(target_os = "linux")]
    return nix::sys::prctl::get_thp_disable() == Ok(false);
    #[cfg(not(target_os = "linux"))]
    false
}

/// Returns false if the system has refused. Child processes inherit the setting.
pub fn allow_huge_pages(is_allowed: bool) -> bool {
    #[cfg(target_os = "linux")]
    return nix::sys::prctl::set_thp_disable(!is_allowed).is_ok();
    #[cfg(not(target_os = "linux"))]
    !is_allowed
}

pub(crate) fn host_bytes() -> Option<u64> {
    if IS_PORTABLE {
        let wanted = RefreshKind::nothing().with_memory(MemoryRefreshKind::nothing().with_ram());
        return Some(System::new_with_specifics(wanted).ok()?.total_memory()).filter(|bytes| *bytes > 0);
    }
    bytes_in(&fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
}

/// The lowest memory limit of the process's cgroup and of its parents.
pub(crate) fn cgroup_bytes(process: Process) -> Option<u64> {
    cgroup_limit(Path::new("/sys/fs/cgroup"), &process.read("cgroup")?)
}

/// `groups` is the text of `/proc/PID/cgroup`. Version 2 of cgroups has no controller in its line.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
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
