//! The messages between a holder and its guard.
//!
//! The stdin of the guard is a Unix socket to the holder. The holder first sends the stdin of the command over this
//! socket. Each later message is a line of JSON. The first line has the program and its arguments. They are not
//! arguments of the guard, because `pkill -9 -f PROGRAM` would then kill both the holder and the guard.
//!
//! After an upgrade, a reloaded supervisor talks to the guard of the earlier version. So never change an [`Order`] or a
//! [`Report`].

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};

use super::libvirt::Domain;

/// A VM's command that succeeds within this time has probably left the VM to a daemon.
const DETACH_TIME: Duration = Duration::from_secs(10);
/// A reloaded supervisor gets the most files: the stdin of its command, and the socket to its guard.
const FILES_MAX: usize = 2;

/// The first message to the guard.
#[derive(Debug, Serialize, Deserialize)]
pub struct Assignment {
    pub command: Vec<OsString>,
    /// Set if the guard runs a VM.
    pub vm: Option<VmAssignment>,
}

/// What the guard of a VM must know besides its command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VmAssignment {
    /// The guard runs this domain instead of a command.
    pub domain: Option<Domain>,
    /// Arguments for `folkmoot` that report the stop of the VM, if the holder cannot.
    pub report: Vec<String>,
}

/// A later message to the guard.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// The lease was renewed. The command may run until this boot time.
    StopAt(Duration),
    Stop,
    /// Send SIGTERM only to the first process, so that it can end the others in its own way.
    ShutDown,
    /// Pass this signal on.
    Signal(i32),
}

/// A message to the holder.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The guard sends this before it starts the command. Without this message, the command has certainly not run.
    Starting,
    /// The id of the first process. Where the holder cannot adopt the processes of a dead guard, it needs this id.
    Started(i32),
    /// A process has survived SIGKILL for some seconds. The guard keeps trying.
    Stuck,
    /// No process of the command is left. `had_leftovers` is true if the guard stopped processes that the command left
    /// behind.
    Ended { ending: Ending, had_leftovers: bool },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    Exited(u8),
    /// A signal ended the command. The guard did not stop it.
    Signalled(u8),
    /// The guard stopped the command.
    Stopped,
    /// The command has not started. Another attempt may succeed.
    NotStarted,
    /// The program is missing, or cannot be executed. The exit code is the one that a shell would give.
    Unusable {
        code: u8,
        cause: String,
    },
    /// The guard died. The holder has killed the command, if it still ran.
    GuardDied,
}

impl Ending {
    /// True if a VM's command that has ended like this, after running for this time, has probably left its VM running.
    pub fn suggests_daemon(&self, ran_for: Duration) -> bool {
        *self == Self::Exited(0) && ran_for < DETACH_TIME
    }
}

/// One end of the socket.
#[derive(Debug)]
pub struct Channel(Lines<BufReader<tokio::net::UnixStream>>);

impl Channel {
    /// Returns the holder's end of the socket, and the stdin of the guard. `stdin` is for the command.
    pub fn to_guard(stdin: OwnedFd) -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = send_files(&[stdin.as_fd()])?;
        Ok((Self::on(ours)?, theirs))
    }

    /// Returns the guard's end of the socket, and the stdin of the command.
    pub fn to_holder() -> io::Result<(Self, OwnedFd)> {
        let (socket, files) = receive_files()?;
        let stdin = files.into_iter().next().ok_or(io::ErrorKind::InvalidData)?;
        Ok((Self::on(socket)?, stdin))
    }

    /// A second descriptor of this end, for [`Channel::on`] in the next program of this process.
    pub fn socket(&mut self) -> io::Result<OwnedFd> {
        self.0.get_ref().get_ref().as_fd().try_clone_to_owned()
    }

    /// Errors are ignored. If the other process has ended, [`Channel::receive`] shows it.
    pub async fn send(&mut self, message: &impl Serialize) {
        let line = serde_json::to_string(message).unwrap_or_default() + "\n";
        let _ = self.0.get_mut().get_mut().write_all(line.as_bytes()).await;
    }

    /// Returns `None` if the other process has ended. If you drop the future, no message is lost.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }

    pub fn on(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(tokio::net::UnixStream::from_std(socket)?).lines()))
    }
}

/// Returns both ends of a new socket. A program whose stdin is the second one gets the files from [`receive_files`].
pub fn send_files(files: &[BorrowedFd<'_>]) -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(files));
    rustix::net::sendmsg(&ours, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok((ours, theirs.into()))
}

/// Returns the socket that is the stdin of this process, and the files that came through it.
pub fn receive_files() -> io::Result<(UnixStream, Vec<OwnedFd>)> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    rustix::net::recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
    let mut files = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            files.extend(received);
        }
    }
    files.iter().try_for_each(|file| fcntl_setfd(file, FdFlags::CLOEXEC))?;
    Ok((socket, files))
}
