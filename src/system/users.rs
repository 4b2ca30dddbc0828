//! Finds the user at the other end of a TCP connection within this host.
//!
//! Linux answers this with one lookup in its hash table of sockets (see `sock_diag(7)`), whatever their number. Where
//! [`can_be_found`] is false, programs prove their user with a [`private`](crate::private) file instead.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use nix::unistd::{Uid, User};
use rustix::net::{RecvFlags, SendFlags, getpeername, getsockname, recv, send};
use rustix::process::geteuid;

use crate::IS_PORTABLE;

// The types and flags of messages, and the states of TCP, as Linux numbers them.
const DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST: u16 = 0x1;
const DUMP: u16 = 0x300;
const ESTABLISHED: u8 = 1;
const SYN_SENT: u8 = 2;
const SYN_RECEIVED: u8 = 3;
const LISTEN: u8 = 10;
/// The index of the loopback device, in every network namespace.
const LOOPBACK_DEVICE: u32 = 1;
/// The default of `kernel.overflowuid`.
const OVERFLOW_USER: u32 = 65_534;

/// The user whose process has the other end of this TCP connection. It works at both ends, also before the server has
/// accepted the connection. Ask once for each connection.
///
/// `None` means that the other end is closed, is on another host, or has a user that cannot be found. An error means
/// that this process lacks a resource, such as a file descriptor.
pub fn of_peer(connection: impl AsFd) -> io::Result<Option<u32>> {
    let Some((local, peer)) = ends_of(&connection) else { return Ok(None) };
    let user = of_receiver(local, peer)?;
    // After a reset, the addresses are free for a new connection, and the answer may be about that one.
    Ok(user.filter(|_| ends_of(&connection).is_some()))
}

/// Like [`of_peer`], for a caller that knows only the addresses of its connection. It tells who gets what you send from
/// now on. It does not prove who has sent what you have received, because the connection may have been reset since.
pub fn of_receiver(local: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
    if !can_be_found() {
        return Ok(None);
    }
    Ok(user_of_end(&open()?, peer, local)?.filter(|user| !is_ambiguous(*user)))
}

/// The user who is opening a TCP connection with these addresses, for a program that forwards its first packet.
pub fn of_dialler(from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    let socket = find(&open()?, from, to)?.filter(|it| it.is_open && it.state == SYN_SENT);
    Ok(socket.map(|it| it.user).filter(|user| !is_ambiguous(*user)))
}

/// The name of a user, or else the number. Each is looked up once, because that can ask a directory server.
pub fn name_of(user: u32) -> Arc<str> {
    static NAMES: Mutex<BTreeMap<u32, Arc<str>>> = Mutex::new(BTreeMap::new());
    let look_up = || User::from_uid(Uid::from_raw(user)).ok().flatten().map_or_else(|| user.to_string(), |it| it.name);
    NAMES.lock().unwrap_or_else(PoisonError::into_inner).entry(user).or_insert_with(|| look_up().into()).clone()
}

/// True for the user of this process, and for root.
pub fn is_own_or_root(user: u32) -> bool {
    user == 0 || user == geteuid().as_raw()
}

/// False if [`of_peer`] cannot recognize the user of this process: on macOS, on a kernel without `sock_diag`, and in a
/// user namespace that shows this user like all foreign ones.
pub fn can_be_found() -> bool {
    static CAN: LazyLock<bool> = LazyLock::new(|| !IS_PORTABLE && has_sock_diag() && !is_ambiguous(geteuid().as_raw()));
    *CAN
}

/// What Linux tells about a socket.
#[derive(Debug, Clone, Copy)]
struct Socket {
    state: u8,
    user: u32,
    /// False if no process has the socket. Linux can then list it as root's, whoever has created it.
    is_open: bool,
}

impl Socket {
    fn waits_for_accept(self) -> bool {
        !self.is_open && [ESTABLISHED, SYN_RECEIVED].contains(&self.state)
    }

    /// If no connection has the addresses, Linux answers with the listener of the port.
    fn user_of_connection(self) -> Option<u32> {
        (self.is_open && ![LISTEN, SYN_SENT].contains(&self.state)).then_some(self.user)
    }
}

/// The user of the socket at `end` that is connected to `other`.
fn user_of_end(kernel: &OwnedFd, end: SocketAddr, other: SocketAddr) -> io::Result<Option<u32>> {
    let socket = find(kernel, end, other)?;
    if !socket.is_some_and(Socket::waits_for_accept) {
        return Ok(socket.and_then(Socket::user_of_connection));
    }
    // No connection has the port 0, so this finds the listener.
    let listener = find(kernel, end, SocketAddr::new(other.ip(), 0))?;
    // If the connection still waits afterwards, then no other listener has taken the port meanwhile.
    Ok(match find(kernel, end, other)? {
        Some(socket) if socket.waits_for_accept() => listener.filter(|it| it.is_open).map(|it| it.user),
        socket => socket.and_then(Socket::user_of_connection),
    })
}

/// The local and the remote address. An IPv6 socket shows IPv4 addresses in a mapped form, which the other end may not.
fn ends_of(connection: impl AsFd) -> Option<(SocketAddr, SocketAddr)> {
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let local = getsockname(&connection).ok()?.try_into().ok()?;
    let peer = getpeername(&connection).ok()??.try_into().ok()?;
    Some((canonical(local), canonical(peer)))
}

/// A user namespace shows all users that it does not map under one id, the *overflow* id.
fn is_ambiguous(user: u32) -> bool {
    static SHARED_ID: LazyLock<Option<u32>> = LazyLock::new(|| {
        let overflow = fs::read_to_string("/proc/sys/kernel/overflowuid").ok().and_then(|id| id.trim().parse().ok());
        let maps_all = fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| maps_all_users(&map));
        (!maps_all).then_some(overflow.unwrap_or(OVERFLOW_USER))
    });
    *SHARED_ID == Some(user)
}

/// Each line of the map has the first id inside, the first id outside, and the number of ids.
fn maps_all_users(map: &str) -> bool {
    let counts = map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    counts.sum::<u64>() == u64::from(u32::MAX)
}

/// Asks for the sockets that are in none of the states. A kernel that can search them answers with an empty list.
fn has_sock_diag() -> bool {
    let nowhere = SocketAddr::from(([0; 4], 0));
    let answer = open().and_then(|kernel| ask(&kernel, &request(REQUEST | DUMP, nowhere, nowhere)));
    answer.is_ok_and(|answer| answer.kind() == DONE && answer.number_at(0) == 0)
}

fn find(kernel: &OwnedFd, end: SocketAddr, other: SocketAddr) -> io::Result<Option<Socket>> {
    let answer = ask(kernel, &request(REQUEST, end, other))?;
    if answer.kind() != SOCK_DIAG_BY_FAMILY {
        return Ok(None);
    }
    // These are the fields `idiag_state`, `idiag_uid` and `idiag_inode` of `inet_diag_msg`.
    Ok(Some(Socket { state: answer.body()[1], user: answer.number_at(64), is_open: answer.number_at(68) != 0 }))
}

/// An `nlmsghdr`, followed by an `inet_diag_req_v2`.
fn request(flags: u16, end: SocketAddr, other: SocketAddr) -> Vec<u8> {
    const BYTES: u32 = 72;
    const TCP: u8 = 6;
    const NO_COOKIE: [u8; 8] = [0xff; 8];
    let family = if end.is_ipv4() { 2 } else { 10 };
    let mut bytes = Vec::from(BYTES.to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    // The number of the request, and its sender.
    bytes.extend([0; 8]);
    // No extensions, and no states: only a list needs them.
    bytes.extend([family, TCP, 0, 0, 0, 0, 0, 0]);
    bytes.extend(end.port().to_be_bytes());
    bytes.extend(other.port().to_be_bytes());
    for address in [end, other] {
        match address.ip() {
            IpAddr::V4(ip) => bytes.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => bytes.extend(ip.octets()),
        }
    }
    bytes.extend(LOOPBACK_DEVICE.to_ne_bytes());
    bytes.extend(NO_COOKIE);
    bytes
}

/// The beginning of an answer: an `nlmsghdr` of 16 bytes, and a body with room for an `inet_diag_msg`.
struct Answer([u8; 88]);

impl Answer {
    fn kind(&self) -> u16 {
        u16::from_ne_bytes([self.0[4], self.0[5]])
    }

    fn body(&self) -> &[u8] {
        &self.0[16..]
    }

    fn number_at(&self, offset: usize) -> u32 {
        u32::from_ne_bytes(std::array::from_fn(|index| self.body()[offset + index]))
    }
}

/// Never blocks, because the kernel queues its answer during `send`. Other users cannot write to such a socket.
fn ask(kernel: &OwnedFd, request: &[u8]) -> io::Result<Answer> {
    let mut answer = Answer([0; 88]);
    send(kernel, request, SendFlags::empty())?;
    recv(kernel, &mut answer.0, RecvFlags::DONTWAIT)?;
    Ok(answer)
}

#[cfg(target_os = "linux")]
fn open() -> io::Result<OwnedFd> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
    Ok(socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?)
}

#[cfg(not(target_os = "linux"))]
fn open() -> io::Result<OwnedFd> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::*;

    fn own() -> Option<u32> {
        (!IS_PORTABLE).then(|| geteuid().as_raw())
    }

    /// A process that another test starts holds a copy of each socket until its `exec`, so a close can take effect
    /// late. The limit is below the 60 s for which Linux lists a closed socket.
    #[track_caller]
    fn wait_until_peer_has_no_user(connection: &TcpStream) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while let Some(user) = of_peer(connection).unwrap() {
            assert!(Instant::now() < deadline, "the closed end has the user {user}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn each_end_finds_the_user_of_the_other_in_each_family() {
        let mut pairs = vec![("127.0.0.1", "127.0.0.1"), ("127.0.0.9", "127.0.0.9")];
        if TcpListener::bind("[::1]:0").is_ok() {
            pairs.extend([("::1", "::1"), ("::ffff:127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1")]);
        }
        for (listens, dials) in pairs.into_iter().take(if IS_PORTABLE { 1 } else { usize::MAX }) {
            let listener = TcpListener::bind((listens, 0)).unwrap();
            let client = TcpStream::connect((dials, listener.local_addr().unwrap().port())).unwrap();
            assert_eq!(of_peer(&client).unwrap(), own(), "{dials} before {listens} accepts");
            let (server, _) = listener.accept().unwrap();
            drop(listener);
            assert_eq!([of_peer(&client).unwrap(), of_peer(&server).unwrap()], [own(); 2], "{dials} to {listens}");
        }
    }

    #[test]
    fn a_closed_end_has_no_user_but_one_that_only_stops_sending_has() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        assert_eq!(of_peer(&server).unwrap(), own());
        drop(client);
        wait_until_peer_has_no_user(&server);
    }

    #[test]
    fn a_connection_that_the_server_has_closed_does_not_get_the_user_of_the_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        drop(listener.accept().unwrap());
        wait_until_peer_has_no_user(&client);
    }

    #[test]
    fn only_a_map_of_all_users_leaves_the_overflow_id_to_one_user() {
        assert!(maps_all_users("         0          0 4294967295\n"));
        assert!(!maps_all_users("0 1000 1\n1 100000 65536\n") && !maps_all_users(""));
    }
}
