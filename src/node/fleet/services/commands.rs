//! Runs the shell commands that check or recover a service. A document only names a command, and the settings of each
//! node define it. Otherwise every writer would have a shell on every host.

use std::collections::BTreeSet;
use std::fmt;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;

use folkmoot_fleet::name::check_name;
use folkmoot_fleet::services::{Answer, CheckOutcome};
use folkmoot_system::descendants::zombie_children;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process_group, waitpgid, waitpid};
use serde::{Serialize, Serializer};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use crate::runtime::huge_pages;
use crate::store::location::check_text;

/// A command gets only these variables of the node. Other variables can hold secret keys.
const INHERITED: [&str; 4] = ["PATH", "HOME", "LANG", "TZ"];
/// This variable has the name of the service.
const SERVICE_VARIABLE: &str = "FOLKMOOT_SERVICE_NAME";
/// This variable has the id of the instance.
const INSTANCE_VARIABLE: &str = "FOLKMOOT_SERVICE_ID";
/// The shell ends with one of these codes if it cannot run or find a program.
const NOT_STARTED: [i32; 2] = [126, 127];
/// The maximum number of attempts to reap killed processes, and the pause between two attempts.
const REAPS: (u32, Duration) = (100, Duration::from_millis(50));

/// The ids of the running commands. [`reap_orphans`] must not take their exit codes away.
static AWAITED: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// A command line for `/bin/sh` that the node's settings offer under a name, so that services can use it as their
/// health check or their recovery. As text, it is `NAME=COMMAND` or `NAME for SERVICES=COMMAND`.
#[derive(Clone, PartialEq, Eq)]
pub struct NamedCommand {
    /// The name that services use.
    pub name: String,
    /// The services that may use the command. A `*` at the end of a name matches any suffix.
    pub services: Vec<String>,
    /// The command line.
    pub line: String,
}

impl NamedCommand {
    /// Parses a recovery command, which must name its services. Otherwise the writer of any service could restart all
    /// other services: it only has to define a check that fails.
    pub fn parse_recovery(text: &str) -> Result<Self, String> {
        Self::parse(text, None).ok_or_else(|| {
            "write a name, `for`, the services that may use the command, `=` and a command line, as in \
             'restart-db for db=systemctl restart postgresql'"
                .to_owned()
        })
    }

    fn parse(text: &str, default_service: Option<&str>) -> Option<Self> {
        let (head, line) = text.split_once('=')?;
        let words: Vec<&str> = head.split([' ', '\t', ',']).filter(|word| !word.is_empty()).collect();
        let (name, services) = match words[..] {
            [name] => (name, vec![default_service?.to_owned()]),
            [name, "for", _, ..] => (name, words[2..].iter().map(|word| (*word).to_owned()).collect()),
            _ => return None,
        };
        let is_valid = check_name("a command", name).is_ok() && check_text(name).is_ok() && !line.trim().is_empty();
        is_valid.then(|| Self { name: name.into(), services, line: line.trim().into() })
    }

    fn is_for(&self, service: &str) -> bool {
        let matches = |name: &String| name.strip_suffix('*').map_or(name == service, |it| service.starts_with(it));
        self.services.iter().any(matches)
    }
}

/// Decides what happens to the background processes of a command that has ended by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackgroundProcesses {
    Kill,
    Keep,
}

/// Finds the command `name` that `service` may use. If several match, the last one wins.
pub(super) fn find<'a>(commands: &'a [NamedCommand], name: &str, service: &str) -> Option<&'a NamedCommand> {
    commands.iter().rfind(|command| command.name == name && command.is_for(service))
}

/// Runs the command with this name. Dropping the future kills the command and its process group.
pub(super) async fn run(
    commands: &[NamedCommand],
    name: &str,
    service: &str,
    instance: Option<&str>,
    leftovers: BackgroundProcesses,
) -> Answer {
    let Some(named) = find(commands, name, service) else { return CheckOutcome::UnknownCommand.into() };
    let inherited = INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &named.line]).env_clear().envs(inherited).env(SERVICE_VARIABLE, service);
    command.envs(instance.map(|id| (INSTANCE_VARIABLE, id)));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    let Some(mut running) = RunningCommand::spawn(&mut command) else { return CheckOutcome::NotStarted.into() };
    let status = running.child.wait().await;
    running.leftovers = leftovers;
    match status {
        Ok(status) if status.success() => CheckOutcome::Passed.into(),
        Ok(status) => match status.code() {
            Some(code) if NOT_STARTED.contains(&code) => CheckOutcome::NotStarted.with_code(code),
            code => Answer { outcome: CheckOutcome::Exited, code },
        },
        Err(_) => CheckOutcome::NotStarted.into(),
    }
}

/// The first process of a container inherits all orphans, such as the background processes of a command, and they stay
/// zombies until it waits for them. In such a process, this waits for them for ever. Elsewhere, it returns at once.
///
/// Only for a program that starts no processes itself, because it would lose their exit codes.
pub async fn reap_orphans() {
    if !getpid().is_init() {
        return;
    }
    let Ok(mut ends) = signal(SignalKind::child()) else { return };
    loop {
        for zombie in zombie_children() {
            let awaited = AWAITED.lock();
            if !awaited.contains(&zombie.as_raw_pid()) {
                let _ = waitpid(Some(zombie), WaitOptions::NOHANG);
            }
        }
        if ends.recv().await.is_none() {
            return;
        }
    }
}

/// A command that has started. A drop kills its process group, for example after a timeout.
struct RunningCommand {
    child: Child,
    /// The id of the shell, and of its process group.
    id: Pid,
    leftovers: BackgroundProcesses,
}

impl RunningCommand {
    fn spawn(command: &mut Command) -> Option<Self> {
        // Take the lock first, because the command can end at once.
        let mut awaited = AWAITED.lock();
        let child = huge_pages::with_original_setting(|| command.spawn()).ok()?;
        let id = Pid::from_raw(child.id()?.cast_signed())?;
        awaited.insert(id.as_raw_pid());
        Some(Self { child, id, leftovers: BackgroundProcesses::Kill })
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        AWAITED.lock().remove(&self.id.as_raw_pid());
        // The kill fails if all processes of the group have ended.
        if self.leftovers == BackgroundProcesses::Keep || kill_process_group(self.id, Signal::KILL).is_err() {
            return;
        }
        if let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| getpid().is_init()) {
            runtime.spawn(reap_group(self.id));
        }
    }
}

/// Waits for the processes that the node has killed. A program that embeds a node does not run [`reap_orphans`].
async fn reap_group(group: Pid) {
    for _ in 0..REAPS.0 {
        tokio::time::sleep(REAPS.1).await;
        loop {
            match waitpgid(group, WaitOptions::NOHANG) {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// The error does not quote the text, because a command line can contain a password.
impl FromStr for NamedCommand {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, Some("*"))
            .ok_or_else(|| "write a name, `=` and a command line, as in 'db-ready=pg_isready -q'".to_owned())
    }
}

/// Prints only the name, because the line can contain a password.
impl fmt::Debug for NamedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NamedCommand").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Writes only the name, so that the line does not get into a bug report.
impl Serialize for NamedCommand {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.name)
    }
}
