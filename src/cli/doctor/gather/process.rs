//! Finds the process of the node, and reads its limits from `/proc`.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use folkmoot_node::runtime::process::cgroup_limit;
use folkmoot_terminal::listeners::{Listener, listeners};
use serde::Serialize;

use super::bounded::Probe;

/// A process id has at most 10 digits.
const PID_BYTES_MAX: u64 = 32;

/// Says if a node uses the data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    /// No node has used the directory yet.
    New,
    Stopped,
    /// The id of the process is not known if the node runs in another container.
    Runs {
        pid: Option<u32>,
    },
    Unknown(String),
}

impl Presence {
    /// Never takes the lock of the directory, because a node that starts at this moment would fail. `socket_listens` is
    /// `None` if the node has no Unix socket.
    pub(super) fn read(data_dir: &Path, socket_listens: Option<bool>) -> Self {
        let path = data_dir.join("lock");
        let lock = fs::metadata(&path).and_then(|lock| Ok((lock, pid_in(&path)?)));
        match (lock, socket_listens) {
            (Ok((lock, Some(pid))), _) if has_open(pid, &lock) == Some(true) => Self::Runs { pid: Some(pid) },
            (_, Some(true)) => Self::Runs { pid: None },
            (Ok((lock, Some(pid))), None) if has_open(pid, &lock).is_none() => {
                Self::Unknown(format!("this user cannot inspect process {pid}"))
            }
            (Ok(_), _) => Self::Stopped,
            (Err(error), _) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Self::New,
            (Err(error), _) => Self::Unknown(format!("cannot read {}: {error}", path.display())),
        }
    }

    pub fn is_absent(&self) -> bool {
        matches!(self, Self::New | Self::Stopped)
    }
}

/// Returns `None` if the node has not written its id yet.
fn pid_in(lock: &Path) -> io::Result<Option<u32>> {
    Ok(io::read_to_string(File::open(lock)?.take(PID_BYTES_MAX))?.trim().parse().ok())
}

/// True if the process has this file open. Another program may have reused the pid of a dead node. Returns `None` if
/// this user cannot inspect the process.
fn has_open(pid: u32, file: &fs::Metadata) -> Option<bool> {
    let descriptors = match fs::read_dir(format!("/proc/{pid}/fd")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Some(false),
        descriptors => descriptors.ok()?,
    };
    let mut open = descriptors.flatten().filter_map(|descriptor| fs::metadata(descriptor.path()).ok());
    Some(open.any(|open| (open.dev(), open.ino()) == (file.dev(), file.ino())))
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Process {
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

impl Process {
    pub(super) fn read(presence: &Presence) -> Probe<Self> {
        match presence {
            Presence::New | Presence::Stopped => Self::of(None),
            Presence::Runs { pid: Some(pid) } => Self::of(Some(*pid)),
            Presence::Runs { pid: None } => Err("this command cannot see the process of the node".to_owned()),
            Presence::Unknown(reason) => Err(reason.clone()),
        }
    }

    fn of(pid: Option<u32>) -> Probe<Self> {
        let dir = PathBuf::from(pid.map_or("/proc/self".to_owned(), |pid| format!("/proc/{pid}")));
        let unread = |error| format!("cannot read {}: {error}", dir.display());
        let text = |name: &str| fs::read_to_string(dir.join(name)).map_err(unread);
        let (status, limits, memory) = (text("status")?, text("limits")?, text("/proc/meminfo")?);
        let descriptors = fs::read_dir(dir.join("fd")).map_err(unread)?.flatten();
        let open: Vec<PathBuf> = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect();
        let program = fs::read_link(dir.join("exe")).map_err(unread)?.display().to_string();
        let number = |text: &str, label: &str, column: usize| {
            let number = field(text, label, column).and_then(|word| word.parse::<u64>().ok());
            number.ok_or_else(|| format!("/proc does not report `{label}`"))
        };
        Ok(Self {
            pid,
            is_paused: matches!(field(&status, "State:", 0), Some("T" | "t")),
            is_replaced: program.ends_with(" (deleted)"),
            program: program.trim_end_matches(" (deleted)").to_owned(),
            open_files: open.len() as u64,
            // A node raises its soft limit to the hard limit when it starts.
            open_files_max: number(&limits, "Max open files", usize::from(pid.is_none()))?,
            resident_bytes: number(&status, "VmRSS:", 0)? << 10,
            host_memory_bytes: number(&memory, "MemTotal:", 0)? << 10,
            cgroup_memory_bytes: cgroup_limit(Path::new("/sys/fs/cgroup"), &text("cgroup").unwrap_or_default()),
            listening_ports: listening(&dir, &open),
        })
    }
}

/// A word of the line that begins with `label`.
fn field<'a>(text: &'a str, label: &str, column: usize) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().nth(column)
}

/// The ports on which a process listens. `open` lists its open files.
fn listening(process: &Path, open: &[PathBuf]) -> Vec<u16> {
    let is_own = |listener: &Listener| open.contains(&format!("socket:[{}]", listener.inode).into());
    listeners(process).into_iter().filter(is_own).map(|listener| listener.port).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_id_in_the_lock_file_counts_only_while_that_process_has_the_file_open() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Presence::read(dir.path(), Some(false)), Presence::New);
        fs::write(dir.path().join("lock"), format!("{}\n", std::process::id())).unwrap();
        assert_eq!(Presence::read(dir.path(), Some(false)), Presence::Stopped);
        assert_eq!(Presence::read(dir.path(), Some(true)), Presence::Runs { pid: None });
        let _open = File::open(dir.path().join("lock")).unwrap();
        assert_eq!(Presence::read(dir.path(), None), Presence::Runs { pid: Some(std::process::id()) });
    }
}
