//! What the doctor reads about the process of a node. Only Linux shows it.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use serde::Serialize;

use crate::process::{Process, bytes_in, word_in};
use crate::sockets::listeners;
use crate::{IS_PORTABLE, memory};

/// False if no user, not even root, can inspect a process.
pub const IS_POSSIBLE: bool = !IS_PORTABLE;

#[derive(Debug, Clone, Default, Serialize)]
pub struct Inspection {
    /// `None` if no node runs. The limits are then those of this command.
    pub pid: Option<u32>,
    /// True if a signal or a debugger has paused the process.
    pub is_paused: bool,
    pub program: String,
    /// True if the file of the program was replaced or deleted after the start.
    pub is_replaced: bool,
    pub open_files: u64,
    pub open_files_max: u64,
    pub resident_bytes: u64,
    pub host_memory_bytes: u64,
    /// The lowest limit of the process's cgroup and of its parents.
    pub cgroup_memory_bytes: Option<u64>,
    pub listening_ports: Vec<u16>,
}

impl Inspection {
    pub fn of(pid: Option<u32>) -> Result<Self, String> {
        let process = Process(pid);
        let dir = process.kernel_file("").ok_or("the inspection of a process needs Linux")?;
        let unread = |error| format!("cannot read {}: {error}", dir.display());
        let text = |name: &str| fs::read_to_string(dir.join(name)).map_err(unread);
        let status = text("status")?;
        let limits = text("limits")?;
        let descriptors = fs::read_dir(dir.join("fd")).map_err(unread)?.flatten();
        let open: Vec<PathBuf> = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect();
        let program = fs::read_link(dir.join("exe")).map_err(unread)?.display().to_string();
        let missing = |what: &str| format!("/proc does not report {what}");
        // A node raises its soft limit to the hard limit when it starts.
        let files_max = word_in(&limits, "Max open files", usize::from(pid.is_none())).and_then(|it| it.parse().ok());
        let sockets = listeners(process).into_iter();
        let own_sockets = sockets.filter(|it| open.contains(&format!("socket:[{}]", it.inode).into()));
        Ok(Self {
            pid,
            is_paused: matches!(word_in(&status, "State:", 0), Some("T" | "t")),
            is_replaced: program.ends_with(" (deleted)"),
            program: program.trim_end_matches(" (deleted)").to_owned(),
            open_files: open.len() as u64,
            open_files_max: files_max.ok_or_else(|| missing("the limit of open files"))?,
            resident_bytes: bytes_in(&status, "VmRSS:").ok_or_else(|| missing("the memory of the process"))?,
            host_memory_bytes: memory::host_bytes().ok_or_else(|| missing("the memory of the host"))?,
            cgroup_memory_bytes: memory::cgroup_bytes(process),
            listening_ports: own_sockets.map(|listener| listener.port).collect(),
        })
    }
}

/// True if the process has this file open. Returns `None` if this user cannot inspect the process.
pub fn has_open(pid: u32, file: &Metadata) -> Option<bool> {
    let descriptors = match fs::read_dir(Process::of(pid).kernel_file("fd")?) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Some(false),
        descriptors => descriptors.ok()?,
    };
    let mut open = descriptors.flatten().filter_map(|descriptor| fs::metadata(descriptor.path()).ok());
    Some(open.any(|open| (open.dev(), open.ino()) == (file.dev(), file.ino())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(portable, ignore = "needs Linux: it lists the open files of a process")]
    fn a_file_counts_only_while_the_process_has_it_open() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        let is_open = || has_open(std::process::id(), &path.metadata().unwrap());
        assert_eq!(is_open(), Some(true));
        drop(file);
        assert_eq!(is_open(), Some(false));
    }
}
