//! Finds and signals a process that another program has started, such as the QEMU of a libvirt domain.
//!
//! The id of such a process can belong to another one at any moment. A pidfd cannot, but only Linux has it.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{FlockType, Pid, Signal, fcntl_getlk};

/// A process that is not our descendant.
#[derive(Debug)]
pub struct ForeignProcess {
    id: Pid,
    handle: OwnedFd,
}

impl ForeignProcess {
    /// The process that has locked this pid file. The lock ends with the process, so a stale file gives `None`.
    pub fn of_pid_file(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let lock = || fcntl_getlk(&file, &FlockType::WriteLock.into());
        let Some(held) = lock()? else { return Ok(None) };
        let id = held.pid.ok_or_else(|| io::Error::other("its process is in another PID namespace"))?;
        let handle = match open(id) {
            Err(Errno::SRCH) => return Ok(None),
            handle => handle?,
        };
        // The process may have ended just before, and another one may have got its id.
        Ok(lock()?.filter(|held| held.pid == Some(id)).map(|_| Self { id, handle }))
    }

    pub fn id(&self) -> i32 {
        self.id.as_raw_pid()
    }

    /// Does nothing if the process has ended.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match send(&self.handle, signal) {
            Err(Errno::SRCH) => Ok(()),
            sent => Ok(sent?),
        }
    }

    /// True once all its threads have ended. False in doubt.
    pub fn has_ended(&self) -> bool {
        let mut wanted = [PollFd::new(&self.handle, PollFlags::IN)];
        poll(&mut wanted, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }
}

#[cfg(target_os = "linux")]
fn open(id: Pid) -> Result<OwnedFd, Errno> {
    rustix::process::pidfd_open(id, rustix::process::PidfdFlags::empty())
}

#[cfg(target_os = "linux")]
fn send(handle: &OwnedFd, signal: Signal) -> Result<(), Errno> {
    rustix::process::pidfd_send_signal(handle, signal)
}

#[cfg(not(target_os = "linux"))]
fn open(_: Pid) -> Result<OwnedFd, Errno> {
    Err(Errno::NOSYS)
}

#[cfg(not(target_os = "linux"))]
fn send(_: &OwnedFd, _: Signal) -> Result<(), Errno> {
    Err(Errno::NOSYS)
}
