//! The guards, which stop a user's command or a libvirt domain in time, even if the holder of its lease is killed.
//!
//! A guard is a process of its own. Start reading in [`guard`]. The holder talks to it through [`protocol`].

mod domain_guard;
pub mod guard;
pub mod libvirt;
pub mod protocol;

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

/// Explains why a program has not started. Also returns the exit code that a shell would give.
pub fn cannot_run(program: &OsStr, error: &io::Error) -> (u8, String) {
    let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
    let is_script = Errno::from_io_error(error) == Some(Errno::NOEXEC);
    let is_quoted = code == 127 && program.as_encoded_bytes().contains(&b' ');
    let advice = match (is_script, is_quoted) {
        (true, _) => ". If it is a script, start it with a line such as #!/bin/sh",
        (_, true) => ". No shell reads the command: remove the quotes around it, or use `sh -c`",
        _ => "",
    };
    (code, format!("cannot run `{}`: {error}{advice}", program.display()))
}

/// Fails like [`cannot_run`] if the program does not exist, or is not executable.
pub fn check_program(program: &OsStr) -> Result<(), (u8, String)> {
    let check = |path: &Path| access(path, Access::EXEC_OK);
    let checked = match std::env::var_os("PATH") {
        _ if program.as_encoded_bytes().contains(&b'/') => check(Path::new(program)),
        Some(path) if !std::env::split_paths(&path).any(|dir| dir.join(program).exists()) => Err(Errno::NOENT),
        _ => Ok(()),
    };
    checked.map_err(|error| cannot_run(program, &error.into()))
}

/// Collects the processes that a dead guard has left to this process. Call it only while no guard runs.
pub fn reap_orphans() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}
