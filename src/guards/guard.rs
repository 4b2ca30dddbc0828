//! The guard: the parent of a command. It stops the command unless the holder keeps moving the deadline.
//!
//! While the command runs, the guard uses no network and prints nothing, so nothing can block it. If its VM is a
//! libvirt domain, `domain_guard` does the work.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use folkmoot_contract::boot_clock::{boot_time, sleep_until};
use folkmoot_node::runtime::huge_pages;
use folkmoot_system::descendants::{Descendants, adopt_orphans};
use folkmoot_system::process::{program, rename};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::signals::Relay;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, setpgid, wait};
use tokio::signal::unix::{self, SignalKind};

use super::protocol::{Assignment, Channel, Ending, Order, Report, VmAssignment};
use super::{cannot_run, domain_guard};

/// The variable that gives a command the token of its lease.
pub const FENCING_TOKEN: &str = "FOLKMOOT_FENCING_TOKEN";
/// The name of the guard in the list of processes. `pkill folkmoot` must not match it.
pub const NAME: &str = "lease-guard";
/// The pause between two rounds of SIGKILL. A process may have started another one during the last round.
pub const KILL_AGAIN: Duration = Duration::from_millis(50);
/// A process that survives SIGKILL for this long is stuck. Freeing the memory of a large guest takes a few seconds.
pub const STUCK_AFTER: Duration = Duration::from_secs(10);
/// Without a subreaper or a process group, the guard finds only the orphans that it has seen with their parents.
const REMEMBER_EVERY: Duration = Duration::from_millis(250);
/// The deadline of a command that has none.
pub const NEVER: Duration = Duration::from_millis(u64::MAX);
/// After the end of the command, a holder that works ends the guard within this time.
const HOLDER_TIME: Duration = Duration::from_millis(500);

/// Run a command until a deadline (started by `lock run`, `queue work`, `vm run` and `chaos`)
#[derive(Debug, Args)]
pub struct GuardArgs {
    /// The first deadline, in milliseconds since the host has started
    #[arg(long)]
    stop_at_ms: u64,
    /// The time between SIGTERM and SIGKILL
    #[arg(long)]
    grace_ms: u64,
    /// Leave the command in the process group of the holder, so that it can use the terminal
    #[arg(long)]
    terminal: bool,
}

/// Prepares the process of a guard. `stdin` is for the command. `stop_at` is the first deadline, as a boot time.
pub fn command(
    stdin: OwnedFd,
    stop_at: Option<Duration>,
    grace: Duration,
) -> io::Result<(tokio::process::Command, Channel)> {
    adopt_orphans()?;
    let (channel, socket) = Channel::to_guard(stdin)?;
    let stop_at_ms = stop_at.unwrap_or(NEVER).as_millis();
    let mut command = tokio::process::Command::new(program()?);
    command.arg0(NAME).arg("guard").arg(format!("--stop-at-ms={stop_at_ms}"));
    command.arg(format!("--grace-ms={}", grace.as_millis())).stdin(socket);
    Ok((command, channel))
}

pub async fn guard(args: GuardArgs) -> Result<(), Error> {
    // The holder decides what a signal means. The guard only has to survive it.
    let _signals = Relay::listen()?;
    rename(NAME);
    run(args).await.map_err(|error| Error::Failed(format!("cannot guard the command: {error}")))
}

async fn run(args: GuardArgs) -> io::Result<()> {
    adopt_orphans()?;
    huge_pages::resume();
    let (mut holder, stdin) = Channel::to_holder()?;
    let Some(Assignment { command, vm }) = holder.receive().await else { return Ok(()) };
    let stop_at = Duration::from_millis(args.stop_at_ms);
    let grace = Duration::from_millis(args.grace_ms);
    holder.send(&Report::Starting).await;
    let began = boot_time();
    let (ending, had_leftovers) = match vm.as_ref().and_then(|vm| vm.domain.as_ref()) {
        _ if began >= stop_at => (Ending::NotStarted, false),
        Some(domain) => {
            // Leave the group of the holder, so that Ctrl-Z does not pause the guard.
            let _ = setpgid(None, None);
            (domain_guard::guard(domain, &mut holder, stop_at, grace).await, false)
        }
        None => guard_command(&command, &args, stdin, &mut holder).await?,
    };
    let is_verified = |vm: &VmAssignment| vm.domain.is_some() || !ending.suggests_daemon(boot_time() - began);
    let vm = vm.filter(is_verified);
    holder.send(&Report::Ended { ending, had_leftovers }).await;
    let Some(VmAssignment { report, .. }) = vm else { return Ok(()) };
    tokio::time::sleep(HOLDER_TIME).await;
    // The holder is dead or paused. Without the variable, nobody takes this process for a part of the command.
    Err(Command::new(program()?).arg0(NAME).args(report).env_remove(FENCING_TOKEN).stdout(Stdio::null()).exec())
}

/// Returns when no process of the command is left. The second result is that of [`Report::Ended`].
async fn guard_command(
    words: &[OsString],
    args: &GuardArgs,
    stdin: OwnedFd,
    holder: &mut Channel,
) -> io::Result<(Ending, bool)> {
    let children = unix::signal(SignalKind::child())?;
    let command = match start(words, args.terminal, stdin) {
        Ok(command) => command,
        Err(ending) => return Ok((ending, false)),
    };
    holder.send(&Report::Started(command.as_raw_pid())).await;
    let mut all = Descendants::default();
    all.follow(command);
    let guard = Guard {
        command,
        all,
        has_group: !args.terminal,
        stop_at: Duration::from_millis(args.stop_at_ms),
        grace: Duration::from_millis(args.grace_ms),
        ended: None,
        kill_at: None,
        is_stopped: false,
    };
    Ok(guard.watch(holder, children).await)
}

fn start(words: &[OsString], uses_terminal: bool, stdin: OwnedFd) -> Result<Pid, Ending> {
    let (program, arguments) = words.split_first().ok_or(Ending::NotStarted)?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(stdin);
    if !uses_terminal {
        command.process_group(0);
    }
    let child = command.spawn().map_err(|error| {
        let (code, cause) = cannot_run(program, &error);
        Ending::Unusable { code, cause }
    })?;
    // Leave the group of the holder, so that Ctrl-Z does not pause the guard.
    let _ = setpgid(None, None);
    Ok(Pid::from_child(&child))
}

/// All times are boot times.
struct Guard {
    command: Pid,
    all: Descendants,
    /// False if the command shares the process group of the holder.
    has_group: bool,
    stop_at: Duration,
    grace: Duration,
    /// How and when the first process of the command has ended.
    ended: Option<(WaitStatus, Duration)>,
    /// Set when the guard begins to stop the processes. No later order changes it.
    kill_at: Option<Duration>,
    /// True if the first process was still running when the guard set `kill_at`.
    is_stopped: bool,
}

impl Guard {
    /// Returns when no process of the command is left.
    async fn watch(mut self, holder: &mut Channel, mut children: unix::Signal) -> (Ending, bool) {
        let mut has_holder = true;
        let mut is_stuck = false;
        loop {
            let wake_at = match self.reap() {
                true if !self.has_group && self.all.remember() => self.enforce().min(boot_time() + REMEMBER_EVERY),
                true => self.enforce(),
                false if self.all.has_orphans() => self.enforce().min(boot_time() + KILL_AGAIN),
                false => break,
            };
            if !is_stuck && self.kill_at.is_some_and(|kill_at| boot_time() >= kill_at + STUCK_AFTER) {
                is_stuck = true;
                holder.send(&Report::Stuck).await;
            }
            tokio::select! {
                biased;
                order = holder.receive::<Order>(), if has_holder => {
                    has_holder = order.is_some();
                    self.obey(order.unwrap_or(Order::Stop));
                }
                _ = children.recv() => {}
                () = sleep_until(wake_at) => {}
            }
        }
        let status = self.ended.filter(|_| !self.is_stopped).map(|(status, _)| status);
        let ending = match status.map(|status| (status.exit_status(), status.terminating_signal())) {
            Some((Some(code), _)) => Ending::Exited(code as u8),
            Some((_, Some(signal))) => Ending::Signalled(signal as u8),
            _ => Ending::Stopped,
        };
        (ending, self.kill_at.is_some() && !self.is_stopped)
    }

    /// Collects the children that have ended. Returns true if a child is left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.command && self.ended.is_none() => {
                    self.ended = Some((status, boot_time()));
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Sends the signals that are due. Returns the time of the next signal.
    fn enforce(&mut self) -> Duration {
        let now = boot_time();
        // After the first process ends, the others get time to finish. For example, one may still compress the output.
        let due = self.ended.map_or(self.stop_at, |(_, at)| self.stop_at.min(at + self.grace));
        if now >= due {
            self.stop();
        }
        match self.kill_at {
            None => due,
            Some(kill_at) if now < kill_at => kill_at,
            Some(_) => {
                self.all.signal(&[Signal::KILL]);
                now + KILL_AGAIN
            }
        }
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::StopAt(at) => self.stop_at = at,
            Order::Stop => self.stop(),
            Order::ShutDown if self.ended.is_some() => {}
            Order::ShutDown => _ = [Signal::TERM, Signal::CONT].map(|signal| kill_process(self.command, signal)),
            Order::Signal(number) => match Signal::from_named_raw(number) {
                Some(signal @ (Signal::TERM | Signal::INT | Signal::QUIT)) => {
                    _ = self.all.signal(&[signal, Signal::CONT])
                }
                Some(signal @ (Signal::STOP | Signal::CONT)) => _ = self.all.signal(&[signal]),
                Some(signal) if self.ended.is_none() => _ = kill_process(self.command, signal),
                _ => {}
            },
        }
    }

    fn stop(&mut self) {
        if self.kill_at.is_some() {
            return;
        }
        self.reap();
        let now = boot_time();
        let kill_at = now.min(self.stop_at) + self.grace;
        self.kill_at = Some(kill_at);
        self.is_stopped = self.ended.is_none();
        // After a suspend, the lease may be over. Then the command gets no time to clean up.
        if now < kill_at {
            self.all.signal(&[Signal::TERM, Signal::CONT]);
        }
    }
}
