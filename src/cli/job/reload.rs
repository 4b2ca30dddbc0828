//! Replaces the program of a supervisor while its VM runs, so that an upgrade restarts no guest.
//!
//! The process executes the new program with the same arguments. It stays the parent of its guard, whose deadline
//! covers the gap. The lease travels in one more argument, and the open files travel through stdin.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use folkmoot_fleet::vms::FailoverMode;
use folkmoot_guards::protocol::{receive_files, send_files};
use folkmoot_system::signals::hold_back;
use serde::{Deserialize, Serialize};

const FLAG: &str = "--resume=";
const CHECK_TIME: Duration = Duration::from_secs(10);

/// What a supervisor hands to its next program. Later versions must be able to read it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    /// The node may be restarting too, so the next program cannot ask for the name.
    pub worker: String,
    /// `None` for a standby.
    pub run: Option<HandedRun>,
}

/// A run of a VM. All times are boot times.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct HandedRun {
    pub token: u64,
    /// The process id of the guard.
    pub guard: i32,
    pub began: Duration,
    pub lease_end: Duration,
    pub failover: FailoverMode,
}

/// The open files of a supervisor.
pub struct Files {
    /// For the command.
    pub stdin: OwnedFd,
    /// The socket to the guard, if the VM runs.
    pub guard: Option<OwnedFd>,
}

/// Fails unless the program starts, and can take over. One that exits at once would take the VM with it.
pub async fn check(program: &Path) -> io::Result<()> {
    let mut command = tokio::process::Command::new(program);
    command.args(["vm", "run", FLAG, "--help"]).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    match tokio::time::timeout(CHECK_TIME, command.status()).await?? {
        status if status.success() => Ok(()),
        _ => Err(io::Error::other("it cannot take over a running VM")),
    }
}

/// Returns only if it has failed.
pub fn execute(program: &Path, handover: &Handover, stdin: &OwnedFd, guard: Option<&OwnedFd>) -> io::Result<()> {
    let mut words = Vec::from_iter(std::env::args_os().skip(1));
    let command = words.split_off(words.iter().position(|word| word == "--").unwrap_or(words.len()));
    words.retain(|word| !word.as_encoded_bytes().starts_with(FLAG.as_bytes()));
    words.push(OsString::from(format!("{FLAG}{}", serde_json::to_string(handover)?)));
    let files = Vec::from_iter([stdin].into_iter().chain(guard).map(AsFd::as_fd));
    let (_, socket) = send_files(&files)?;
    hold_back(true)?;
    let error = Command::new(program).args(words).args(command).stdin(socket).exec();
    hold_back(false)?;
    Err(error)
}

/// Reads what [`execute`] has handed over. Call it once this process listens for signals.
pub fn receive(argument: &str) -> io::Result<(Handover, Files)> {
    hold_back(false)?;
    let handover = serde_json::from_str(argument)?;
    let mut files = receive_files()?.1.into_iter();
    let stdin = files.next().ok_or(io::ErrorKind::InvalidData)?;
    Ok((handover, Files { stdin, guard: files.next() }))
}
