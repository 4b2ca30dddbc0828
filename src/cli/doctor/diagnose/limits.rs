//! Checks the limits of open files and of memory.

use super::AS_NODE_USER;
use crate::doctor::finding::{Check, DoctorFinding, size};
use crate::doctor::gather::{Presence, Probe, Process};

/// A node accepts 2,048 connections of clients. It also needs files for its peers and its store.
const OPEN_FILES_MIN: u64 = 4_096;
/// Clients can take three quarters of the files, and strangers an eighth. Half of the rest must be enough for a link to
/// each member, because any node can become a voter.
const OPEN_FILES_PER_MEMBER: u64 = 16;
/// The program, its caches and its buffers take this much. The manual has the measurements, in `Plan the memory`.
const BASE_BYTES: u64 = 128 << 20;

/// True at 90 % of the limit or more.
fn is_near(used: u64, limit: u64) -> bool {
    used >= limit - limit / 10
}

/// `members` is 0 if the node does not answer.
pub fn open_files(process: &Probe<Process>, members: usize) -> DoctorFinding {
    let check = Check("limits.files");
    let fix = "Raise the limit, and restart the node: LimitNOFILE=65536 for systemd, or `ulimit -n 65536` in a shell";
    let Process { pid, open_files: open, open_files_max: max, .. } = match process {
        Ok(process) => process,
        Err(error) => return check.unknown(error, AS_NODE_USER),
    };
    let text = match pid {
        Some(_) => format!("the node has {open} of at most {max} files open"),
        None => format!("a node that starts from this shell can open {max} files"),
    };
    let needed = OPEN_FILES_MIN.max(OPEN_FILES_PER_MEMBER * members as u64);
    match *max {
        _ if pid.is_some() && is_near(*open, *max) => check.failure(text, fix),
        max if max < needed => check.warning(format!("{text}. With many clients, it needs {needed}"), fix),
        _ => check.ok(text),
    }
}

/// `state_bytes` is known only if the node answers.
pub fn memory(process: &Probe<Process>, presence: &Presence, state_bytes: Option<u64>) -> DoctorFinding {
    let check = Check("limits.memory");
    let process = match process {
        Ok(process) => process,
        Err(error) => return check.unknown(error, AS_NODE_USER),
    };
    let (limit, holder, fix) = match process.cgroup_memory_bytes.filter(|limit| *limit < process.host_memory_bytes) {
        Some(limit) => (limit, "the cgroup allows", "Raise MemoryMax= of the service, or the limit of the container"),
        None => (process.host_memory_bytes, "the host has", "Give the host more memory, or delete documents"),
    };
    let uses = process.pid.map(|_| format!(", and the node uses {}", size(process.resident_bytes)));
    let text = format!("{holder} {}{}", size(limit), uses.unwrap_or_default());
    let expected = (state_bytes.unwrap_or(0) / 4).saturating_mul(5).saturating_add(BASE_BYTES);
    // Indexes and the cache show only in the measured use. The default memory budget leaves a third free for peaks.
    let needed = (expected.max(process.resident_bytes) / 2).saturating_mul(3);
    match state_bytes.map(size) {
        _ if process.pid.is_some() && is_near(process.resident_bytes, limit) => check.failure(text, fix),
        _ if needed > limit => check.warning(format!("{text}. Under load, it can need {}", size(needed)), fix),
        Some(state) => check.ok(format!("{text}. Its state has {state}")),
        None if *presence == Presence::New => check.ok(text),
        None => check.unknown(
            format!("{text}. The size of the state is not known"),
            "Run the doctor again when the node answers",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::finding::Level;

    #[test]
    fn a_low_limit_of_files_is_a_warning_until_it_is_reached() {
        let diagnose = |pid, open, open_files_max| {
            open_files(&Ok(Process { pid, open_files: open, open_files_max, ..Process::default() }), 3)
        };
        diagnose(Some(7), 30, 4_096).assert(Level::Ok, &["30 of at most 4096"]);
        diagnose(Some(7), 30, 1_024).assert(Level::Warning, &["LimitNOFILE"]);
        diagnose(Some(7), 9_000, 10_000).assert(Level::Failure, &["LimitNOFILE"]);
        diagnose(None, 9, 1_024).assert(Level::Warning, &["this shell"]);
        open_files(&Err("denied".to_owned()), 0).assert(Level::Unknown, &["denied"]);
    }

    #[test]
    fn a_large_cluster_needs_more_files_and_the_advice_is_enough_for_it() {
        let diagnose = |open_files_max| open_files(&Ok(Process { open_files_max, ..Process::default() }), 4_000);
        diagnose(16_384).assert(Level::Warning, &["it needs 64000", "LimitNOFILE=65536"]);
        diagnose(65_536).assert(Level::Ok, &["65536"]);
    }

    #[test]
    fn the_state_is_compared_with_the_lower_of_the_two_limits() {
        let process = |cgroup_mib: u64, resident_mib: u64| {
            let cgroup_memory_bytes = Some(cgroup_mib << 20);
            let resident_bytes = resident_mib << 20;
            Ok(Process {
                pid: Some(7),
                host_memory_bytes: 4 << 30,
                cgroup_memory_bytes,
                resident_bytes,
                ..Process::default()
            })
        };
        let runs = Presence::Runs { pid: Some(7) };
        memory(&process(9_000, 700), &runs, Some(600 << 20)).assert(Level::Ok, &["the host has 4096 MiB"]);
        memory(&process(1_000, 700), &runs, Some(600 << 20)).assert(Level::Warning, &["1317 MiB", "MemoryMax"]);
        memory(&process(1_000, 700), &runs, Some(100 << 20)).assert(Level::Warning, &["1050 MiB"]);
        memory(&process(1_000, 950), &runs, Some(0)).assert(Level::Failure, &["the cgroup allows 1000 MiB"]);
        memory(&process(1_000, 100), &runs, None).assert(Level::Unknown, &["not known"]);
    }
}
