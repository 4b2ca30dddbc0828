//! Finds the process of the node.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::Path;

pub use folkmoot_system::inspection::Inspection as Process;
use folkmoot_system::inspection::has_open;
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
    /// The id of the process is not known if the node runs in another container, or on macOS.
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

    /// Reads the limits of the node's process, or those of this command if no node runs.
    pub(super) fn inspect(&self) -> Probe<Process> {
        match self {
            Self::New | Self::Stopped => Process::of(None),
            Self::Runs { pid: Some(pid) } => Process::of(Some(*pid)),
            Self::Runs { pid: None } => Err("this command cannot see the process of the node".to_owned()),
            Self::Unknown(reason) => Err(reason.clone()),
        }
    }
}

/// Returns `None` if the node has not written its id yet.
fn pid_in(lock: &Path) -> io::Result<Option<u32>> {
    Ok(io::read_to_string(File::open(lock)?.take(PID_BYTES_MAX))?.trim().parse().ok())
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
        let pid = std::process::id();
        let expected = match folkmoot_system::inspection::IS_POSSIBLE {
            true => Presence::Runs { pid: Some(pid) },
            false => Presence::Unknown(format!("this user cannot inspect process {pid}")),
        };
        assert_eq!(Presence::read(dir.path(), None), expected);
    }
}
