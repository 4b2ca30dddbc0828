//! Looks at a process from outside, on any system.

use std::path::PathBuf;

use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System, UpdateKind};

/// A process that has ended does not run, even if its parent has not waited for it yet.
pub fn runs(id: u32) -> bool {
    look(id, |it| it.status() != ProcessStatus::Zombie) == Some(true)
}

pub fn is_paused(id: u32) -> bool {
    look(id, |it| it.status() == ProcessStatus::Stop) == Some(true)
}

/// The command line that all users of the host can read.
pub fn arguments(id: u32) -> String {
    let line = look(id, |it| it.cmd().join(std::ffi::OsStr::new(" "))).filter(|line| !line.is_empty());
    line.expect("the process runs").to_string_lossy().into_owned()
}

pub fn working_dir(id: u32) -> PathBuf {
    look(id, |it| it.cwd().map(PathBuf::from)).flatten().expect("the process runs")
}

fn look<T>(id: u32, get: impl FnOnce(&Process) -> T) -> Option<T> {
    let id = Pid::from_u32(id);
    let mut system = System::new().unwrap();
    let kind = ProcessRefreshKind::nothing().without_tasks().with_cmd(UpdateKind::Always).with_cwd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[id]), false, kind);
    system.process(id).map(get)
}
