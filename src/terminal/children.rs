//! Starts the commands of users.

pub mod guard;
pub mod protocol;

use std::ffi::OsStr;
use std::io::{self, ErrorKind};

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

/// Collects the processes that a dead guard has left to this process. Call it only while no guard runs.
pub fn reap_orphans() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}
