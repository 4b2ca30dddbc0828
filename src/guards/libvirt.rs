//! A libvirt domain on this host, which `vm run --libvirt` runs.
//!
//! libvirtd starts the guest's QEMU, and tells it to shut down. But it can die or hang while QEMU goes on writing, so
//! we never rely on it to end the guest, or to say that the guest has ended. For that we use the process itself.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use folkmoot_contract::base::shell;
use folkmoot_system::foreign::ForeignProcess;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::cannot_run;

const CONNECTION: &str = "qemu:///system";
const PID_FILES: &str = "/run/libvirt/qemu";
/// Has a [`Mark`] for each domain that a guard has started. A reboot empties it.
const MARKS: &str = "/run/folkmoot-domains";
/// A libvirtd that works answers a question within this time, also on a busy host.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(5);

/// A domain that a supervisor runs as a VM.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Domain {
    /// Its name in libvirt.
    pub name: String,
    /// The id of the VM.
    pub vm: String,
}

/// The reason why this host cannot start a domain now.
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    /// It lasts until an operator changes something.
    #[error("{0}")]
    Refused(String),
    /// It may pass, as when libvirtd restarts.
    #[error("{0}")]
    Unavailable(String),
}

/// What runs on this host for a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Absent,
    /// A guard controls it.
    Guarded,
    /// A guard has started it, and has died.
    Leftover,
    /// Somebody else has started it.
    Foreign,
}

/// Tells the QEMU that a guard has started from one that an operator has started. The guard locks the file.
#[derive(Debug, Serialize, Deserialize)]
struct Mark {
    vm: String,
    /// The guard writes it before the guest may run. Until then, the domain is paused if it exists at all.
    process: Option<i32>,
}

/// The locked file of a [`Mark`].
pub(super) struct MarkFile<'a> {
    domain: &'a Domain,
    file: File,
}

impl Domain {
    /// Asks libvirt whether it could start the domain safely.
    pub async fn check(&self) -> Result<(), Unfit> {
        let name = &self.name;
        let info = virsh(&["dominfo", &self.uuid().await?], ANSWER_TIME).await?;
        check_info(name, &info)?;
        if property(&info, "State") != Some("shut off") && self.process().is_ok_and(|process| process.is_none()) {
            return Err(Unfit::Unavailable(format!(
                "libvirt calls domain `{name}` active, but no process has locked its file in {PID_FILES}"
            )));
        }
        Ok(())
    }

    /// Looks at the host, without libvirtd.
    pub fn presence(&self) -> io::Result<Presence> {
        let (mark, is_locked) = read_mark(&self.mark_path())?;
        Ok(match self.process()? {
            _ if is_locked => Presence::Guarded,
            None => Presence::Absent,
            Some(process) if mark.is_some_and(|mark| mark.process == Some(process.id())) => Presence::Leftover,
            Some(_) => Presence::Foreign,
        })
    }

    /// Sends SIGKILL to the QEMU that a dead guard has left. Returns true if it was still there, or might be.
    pub fn kill_leftover(&self) -> bool {
        let presence = self.presence();
        if let (Ok(Presence::Leftover), Ok(Some(process))) = (&presence, self.process()) {
            let _ = process.signal(Signal::KILL);
        }
        matches!(presence, Ok(Presence::Leftover) | Err(_))
    }

    /// Ends the paused QEMU of a start that libvirtd has carried out after its guard gave up. It has written nothing,
    /// but it holds memory and the locks of its disks.
    pub async fn undo_late_start(&self) {
        let Ok((Some(Mark { process: None, .. }), false)) = read_mark(&self.mark_path()) else { return };
        let Ok(Some(process)) = self.process() else { return };
        match self.state().await {
            Some(state) if state.starts_with("paused") => _ = process.signal(Signal::KILL),
            // An operator has started this one.
            Some(state) if state.starts_with("running") => _ = fs::remove_file(self.mark_path()),
            _ => {}
        }
    }

    /// The state with its reason, such as `shut off (crashed)`. `None` if libvirtd does not tell.
    pub async fn state(&self) -> Option<String> {
        let uuid = self.uuid().await.ok()?;
        Some(virsh(&["domstate", "--reason", &uuid], ANSWER_TIME).await.ok()?.trim().to_owned())
    }

    /// Whether the guest is paused or runs. `None` while it starts or ends, and if libvirtd does not tell.
    pub async fn is_paused(&self) -> Option<bool> {
        match self.state().await?.as_str() {
            "paused (starting up)" | "paused (shutting down)" => None,
            state if state.starts_with("paused") => Some(true),
            state => state.starts_with("running").then_some(false),
        }
    }

    /// The domains that guards have started for this VM since the host has booted.
    pub fn of_vm(vm: &str) -> Vec<Self> {
        let files = fs::read_dir(MARKS).into_iter().flatten().flatten();
        let own = files.filter(|file| matches!(read_mark(&file.path()), Ok((Some(mark), _)) if mark.vm == vm));
        own.map(|file| Self { name: file.file_name().to_string_lossy().into_owned(), vm: vm.to_owned() }).collect()
    }

    /// Most commands of `virsh` would take a name such as `7` for the number of another domain.
    pub(super) async fn uuid(&self) -> Result<String, Unfit> {
        let name = &self.name;
        let all = virsh(&["list", "--all", "--uuid", "--name"], ANSWER_TIME).await?;
        let found = all.lines().filter_map(|line| line.split_once(' ')).find(|(_, known)| known.trim() == name);
        found.map(|(uuid, _)| uuid.to_owned()).ok_or_else(|| {
            Unfit::Refused(format!(
                "libvirt has no domain `{name}` on this host: check the name with `virsh list --all`, or add the \
                 domain with `virsh define`"
            ))
        })
    }

    pub(super) fn process(&self) -> io::Result<Option<ForeignProcess>> {
        ForeignProcess::of_pid_file(&Path::new(PID_FILES).join(format!("{}.pid", self.name)))
    }

    /// Fails if another guard controls the domain.
    pub(super) async fn lock_mark(&self) -> io::Result<MarkFile<'_>> {
        fs::create_dir_all(MARKS)?;
        let file = File::options().create(true).write(true).truncate(false).open(self.mark_path())?;
        // A reader locks the file for a moment.
        for _ in 0..20 {
            match file.try_lock() {
                Ok(()) => return Ok(MarkFile { domain: self, file }),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(10)).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other("another supervisor on this host runs the domain"))
    }

    fn mark_path(&self) -> PathBuf {
        Path::new(MARKS).join(&self.name)
    }
}

impl MarkFile<'_> {
    pub fn write(&self, process: Option<&ForeignProcess>) -> io::Result<()> {
        let mark = Mark { vm: self.domain.vm.clone(), process: process.map(ForeignProcess::id) };
        let bytes = serde_json::to_vec(&mark)?;
        self.file.write_all_at(&bytes, 0)?;
        self.file.set_len(bytes.len() as u64)
    }
}

/// Also says whether a guard has locked the file.
fn read_mark(path: &Path) -> io::Result<(Option<Mark>, bool)> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok((None, false)),
        file => file?,
    };
    let is_locked = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    // A guard that died while it wrote a shorter mark has left bytes behind it.
    let mark = serde_json::Deserializer::from_slice(&bytes).into_iter().next().and_then(Result::ok);
    Ok((mark, is_locked))
}

/// Refuses the domains that could run without a lease, or with the memory of an earlier run.
fn check_info(name: &str, info: &str) -> Result<(), Unfit> {
    let domain = shell::operand(name);
    let refusal = if property(info, "Autostart") != Some("disable") {
        format!("starts at each boot, even if the VM runs elsewhere: run `virsh autostart --disable {domain}`")
    } else if property(info, "Managed save") == Some("yes") {
        format!(
            "has a managed save, whose memory no longer fits the disk if the VM has run elsewhere since: run `virsh \
             managedsave-remove {domain}`"
        )
    } else if property(info, "Persistent") != Some("yes") {
        "is transient, so it would vanish at its first stop: add it with `virsh define`".to_owned()
    } else {
        return Ok(());
    };
    Err(Unfit::Refused(format!("domain `{name}` {refusal}")))
}

fn property<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
}

/// Runs `virsh`, and returns its output. If you drop the future, the program is killed.
pub(super) async fn virsh(words: &[&str], limit: Duration) -> Result<String, Unfit> {
    let mut command = Command::new("virsh");
    command.args(["--connect", CONNECTION, "--quiet"]).args(words).env("LC_ALL", "C");
    command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
    let verb = words.first().copied().unwrap_or_default();
    match tokio::time::timeout(limit, command.output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(Ok(output)) => {
            let said = String::from_utf8_lossy(&output.stderr);
            let lines = Vec::from_iter(said.lines().map(|line| line.trim_start_matches("error: ")));
            let cause = lines.join(": ");
            Err(Unfit::Unavailable(format!("`virsh {verb}` has failed: {}", cause.trim_end_matches([':', ' ']))))
        }
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => {
            Err(Unfit::Refused("--libvirt needs `virsh`: install it, on Debian with libvirt-clients".to_owned()))
        }
        Ok(Err(error)) => Err(Unfit::Unavailable(cannot_run("virsh".as_ref(), &error).1)),
        Err(_) => Err(Unfit::Unavailable(format!("libvirtd has not answered `virsh {verb}` in {} s", limit.as_secs()))),
    }
}
