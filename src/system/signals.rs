//! Signals, and the terminal that sends them.

use std::fs::File;
use std::io;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::Signal;

use crate::IS_PORTABLE;
use crate::process::{Process, word_in};

/// SIGPWR, with which some managers of containers ask for a shutdown. Only Linux has it.
#[cfg(not(portable))]
pub const POWER: Option<Signal> = Some(Signal::POWER);
#[cfg(portable)]
pub const POWER: Option<Signal> = None;

/// Those of these signals that this process ignores, as under `nohup`. Call it before you install their handlers.
pub fn ignored(signals: &[Signal]) -> Vec<Signal> {
    let found = if IS_PORTABLE { ignored_by(Command::new("/bin/sh"), signals) } else { ignored_in_status(signals) };
    found.unwrap_or_default()
}

/// Makes a paused process continue when its parent ends. macOS needs no call for this if the process has its own group:
/// the group becomes orphaned, and POSIX then demands SIGCONT. A subreaper of Linux can prevent that.
pub fn continue_after_parent() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::CONT));
}

/// Holds back the signals that end or reload a program, or lets them through again. A program that executes itself has
/// no handlers for a moment, so it holds them back until it has installed new ones.
pub fn hold_back(is_held: bool) -> io::Result<()> {
    use nix::sys::signal::SigSet;
    use nix::sys::signal::Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

    let signals = SigSet::from_iter([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2]);
    Ok(if is_held { signals.thread_block() } else { signals.thread_unblock() }?)
}

/// True if this process has a controlling terminal. The kernel detaches a closed terminal before it sends SIGHUP.
pub fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// True if Ctrl-C in the terminal reaches the process group of this process.
pub fn is_in_foreground() -> bool {
    // A group outside our PID namespace has the id 0, which rustix cannot return.
    let own = nix::unistd::getpgrp().as_raw();
    File::open("/dev/tty").is_ok_and(|terminal| match rustix::termios::tcgetpgrp(terminal) {
        Ok(group) => group.as_raw_pid() == own,
        Err(error) => error == Errno::OPNOTSUPP && own == 0,
    })
}

/// The lowest bit of the mask is signal 1.
fn ignored_in_status(signals: &[Signal]) -> Option<Vec<Signal>> {
    let mask = u128::from_str_radix(word_in(&Process::THIS.read("status")?, "SigIgn:", 0)?, 16).ok()?;
    Some(signals.iter().copied().filter(|signal| (mask >> (signal.as_raw() - 1)) & 1 == 1).collect())
}

/// Asks a shell, because `sigaction` needs unsafe code. The shell inherits the ignored signals, and cannot trap them.
fn ignored_by(mut shell: Command, signals: &[Signal]) -> Option<Vec<Signal>> {
    let number = |signal: &Signal| signal.as_raw().to_string();
    shell.env_clear().args(["-c", r#"for n; do trap "echo $n" "$n"; kill "-$n" $$; done"#, "sh"]);
    let output = shell.args(signals.iter().map(number)).output().ok().filter(|output| output.status.success())?;
    let caught = String::from_utf8(output.stdout).ok()?;
    Some(signals.iter().copied().filter(|signal| !caught.lines().any(|line| line == number(signal))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_tells_which_signals_it_has_inherited_as_ignored() {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"trap '' HUP USR2; exec /bin/sh "$@""#, "sh"]);
        let asked = [Signal::TERM, Signal::HUP, Signal::USR1, Signal::USR2];
        assert_eq!(ignored_by(shell, &asked), Some(vec![Signal::HUP, Signal::USR2]));
        assert_eq!(ignored(&[Signal::TERM, Signal::USR1]), []);
    }
}
