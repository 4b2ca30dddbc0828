//! The owners of TCP ports, Unix sockets that are found by name, and waiting for many sockets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[cfg(not(portable))]
use rustix::event::epoll;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, geteuid, test_kill_process};

use crate::IS_PORTABLE;
use crate::process::Process;

/// True if a TCP socket that is bound, but does not listen, refuses clients. macOS lets them wait instead.
pub const BOUND_PORT_REFUSES: bool = !IS_PORTABLE;

/// The state of a socket that listens, in the tables of Linux.
const LISTEN: &str = "0A";
/// A closed port on loopback refuses at once.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);
/// Not `$TMPDIR`: it has about 50 bytes on macOS, where the whole path of a socket can have only 103.
const NAMES_DIR: &str = "/tmp";

/// The user of each socket that listens on this TCP port. `None` stands for an unknown user: macOS shows only that
/// somebody listens on 127.0.0.1.
pub fn users_of_port(port: u16) -> Vec<Option<u32>> {
    if IS_PORTABLE {
        let connected = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), CONNECT_TIME_MAX);
        let is_free = connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        return if is_free { Vec::new() } else { vec![None] };
    }
    listeners(Process::THIS).iter().filter(|it| it.port == port).map(|it| Some(it.user)).collect()
}

/// The address of a Unix socket that other processes find by its name. Every user may be able to connect, so both ends
/// must check their peer.
///
/// On Linux, it is an abstract socket. Elsewhere it is a file, which goes when this value is dropped. If the process is
/// killed, the next search removes the file.
#[derive(Debug)]
pub struct SocketName(PathBuf);

impl SocketName {
    /// `name` can have 90 bytes.
    pub fn new(name: &str) -> Self {
        match IS_PORTABLE {
            true => Self(Path::new(NAMES_DIR).join(format!("{name}.{}", std::process::id()))),
            false => Self(format!("\0{name}").into()),
        }
    }

    /// The path for the `bind` of Tokio.
    pub fn address(&self) -> &Path {
        &self.0
    }

    /// The address at which another process may listen under this name.
    pub fn address_of(name: &str) -> Option<PathBuf> {
        if IS_PORTABLE { names_of_files(NAMES_DIR, name).ok()?.remove(name) } else { Some(format!("\0{name}").into()) }
    }

    /// The names that begin with `prefix`, each with its address.
    pub fn find(prefix: &str) -> io::Result<BTreeMap<String, PathBuf>> {
        let list = if IS_PORTABLE { NAMES_DIR } else { "/proc/net/unix" };
        let found = if IS_PORTABLE { names_of_files(list, prefix) } else { abstract_names(list, prefix) };
        found.map_err(|error| io::Error::new(error.kind(), format!("cannot read {list}: {error}")))
    }
}

impl Drop for SocketName {
    fn drop(&mut self) {
        if IS_PORTABLE {
            let _ = fs::remove_file(&self.0);
        }
    }
}

/// Waits until some sockets of a list can be read.
#[derive(Debug)]
pub struct Poller {
    #[cfg(not(portable))]
    epoll: std::os::fd::OwnedFd,
}

#[cfg(not(portable))]
impl Poller {
    /// The caller handles at most this many sockets before it waits again.
    const READY_MAX: usize = 64;

    pub fn new() -> io::Result<Self> {
        Ok(Self { epoll: epoll::create(epoll::CreateFlags::CLOEXEC)? })
    }

    /// Call this for each new socket, with its index in the list.
    pub fn add(&self, socket: BorrowedFd<'_>, index: usize) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, socket, epoll::EventData::new_u64(index as u64), epoll::EventFlags::IN)?)
    }

    /// Adds the indexes of the readable sockets to `ready`.
    pub fn wait<'a>(
        &self,
        _list: impl Iterator<Item = BorrowedFd<'a>>,
        timeout: Duration,
        ready: &mut Vec<usize>,
    ) -> io::Result<()> {
        // The timeout of `epoll` has only milliseconds.
        if wait_for(&mut [PollFd::new(&self.epoll, PollFlags::IN)], timeout)? {
            let mut events = [std::mem::MaybeUninit::uninit(); Self::READY_MAX];
            // Without a timeout, no signal can interrupt this call.
            let (events, _) = epoll::wait(&self.epoll, &mut events, Some(&Timespec::default()))?;
            ready.extend(events.iter().map(|event| { event.data }.u64() as usize));
        }
        Ok(())
    }
}

#[cfg(portable)]
impl Poller {
    pub fn new() -> io::Result<Self> {
        Ok(Self {})
    }

    pub fn add(&self, _socket: BorrowedFd<'_>, _index: usize) -> io::Result<()> {
        Ok(())
    }

    pub fn wait<'a>(
        &self,
        list: impl Iterator<Item = BorrowedFd<'a>>,
        timeout: Duration,
        ready: &mut Vec<usize>,
    ) -> io::Result<()> {
        let mut list = Vec::from_iter(list.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)));
        wait_for(&mut list, timeout)?;
        ready.extend((0..list.len()).filter(|index| !list[*index].revents().is_empty()));
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Listener {
    pub port: u16,
    user: u32,
    pub inode: u64,
}

/// The TCP listeners in the network namespace of a process on Linux. A table that cannot be read counts as empty.
pub(crate) fn listeners(process: Process) -> Vec<Listener> {
    let tables = ["net/tcp", "net/tcp6"].into_iter().filter_map(|name| File::open(process.kernel_file(name)?).ok());
    let lines = tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok));
    lines.filter_map(|line| parse_listener(&line)).collect()
}

fn parse_listener(line: &str) -> Option<Listener> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, address, _, LISTEN, _, _, _, user, _, inode, ..] = columns[..] else { return None };
    let port = u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok()?;
    Some(Listener { port, user: user.parse().ok()?, inode: inode.parse().ok()? })
}

/// In the table of Unix sockets, an abstract name follows ` @`.
fn abstract_names(table: &str, prefix: &str) -> io::Result<BTreeMap<String, PathBuf>> {
    let mut found = BTreeMap::new();
    // The kernel can skip a line if another socket is closed during the read.
    for _ in 0..3 {
        let lines = String::from_utf8_lossy(&fs::read(table)?).into_owned();
        let names = lines.lines().filter_map(|line| Some(line.split_once(" @")?.1));
        let names = names.filter(|name| name.starts_with(prefix));
        found.extend(names.map(|name| (name.to_owned(), format!("\0{name}").into())));
    }
    Ok(found)
}

/// A refused connection would not prove that a socket is stale: macOS also refuses while the backlog is full.
fn names_of_files(dir: &str, prefix: &str) -> io::Result<BTreeMap<String, PathBuf>> {
    let live = |entry: fs::DirEntry| {
        let file_name = entry.file_name().into_string().ok().filter(|name| name.starts_with(prefix))?;
        entry.metadata().ok().filter(|file| file.file_type().is_socket() && file.uid() == geteuid().as_raw())?;
        let (name, process) = file_name.rsplit_once('.')?;
        if test_kill_process(Pid::from_raw(process.parse().ok().filter(|id| *id > 0)?)?) == Err(Errno::SRCH) {
            let _ = fs::remove_file(entry.path());
            return None;
        }
        Some((name.to_owned(), entry.path()))
    };
    Ok(fs::read_dir(dir)?.flatten().filter_map(live).collect())
}

/// Returns false after the timeout.
fn wait_for(list: &mut [PollFd<'_>], timeout: Duration) -> io::Result<bool> {
    let timeout = Timespec::try_from(timeout).unwrap_or_default();
    Ok(retry_on_intr(|| poll(list, Some(&timeout)))? > 0)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::os::fd::AsFd;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_listener_has_its_port_and_its_user() {
        let line = "0: 0100007F:1BCD 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1001  0 4711 1 0 100";
        assert!(matches!(parse_listener(line), Some(Listener { port: 7117, user: 1001, inode: 4711 })));
        assert!(parse_listener(&line.replace(" 0A ", " 01 ")).is_none(), "a connection is not a listener");
    }

    #[test]
    fn a_port_in_use_never_looks_free() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let user = (!IS_PORTABLE).then(|| geteuid().as_raw());
        assert!(users_of_port(listener.local_addr().unwrap().port()).contains(&user));
        assert_eq!(users_of_port(1), []);
    }

    #[test]
    fn a_search_removes_the_socket_of_a_dead_process_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let own = std::process::id();
        let [live, dead, link] = [format!("a-live.{own}"), format!("a-dead.{}", i32::MAX), format!("a-link.{own}")]
            .map(|name| dir.path().join(name));
        let _listeners = [&live, &dead].map(|path| UnixListener::bind(path).unwrap());
        std::os::unix::fs::symlink(&live, link).unwrap();
        let found = names_of_files(dir.path().to_str().unwrap(), "a-").unwrap();
        assert_eq!((found, dead.exists()), ([("a-live".to_owned(), live)].into(), false));
    }

    #[test]
    fn a_poller_names_only_the_readable_sockets() {
        let poller = Poller::new().unwrap();
        let mut ready = Vec::new();
        let mut pairs = [(); 3].map(|()| UnixStream::pair().unwrap());
        pairs[1].1.write_all(b"x").unwrap();
        pairs.iter().enumerate().for_each(|(index, pair)| poller.add(pair.0.as_fd(), index).unwrap());
        poller.wait(pairs.iter().map(|pair| pair.0.as_fd()), Duration::from_secs(60), &mut ready).unwrap();
        assert_eq!(ready, [1]);
    }
}
