//! Keeps the other users of this host out of a cluster that has no key.
//!
//! Both ends of a connection look up the user of the other end before they send anything. Such a node listens only on
//! loopback and uses no mDNS, so it dials another host only if its user or a peer has named that host.
//!
//! Where the system does not tell the user, each node without a key registers its id in a directory that only its user
//! can change. The check then follows the handshake, which proves the id. So the bytes on the wire are the same
//! everywhere.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use folkmoot_system::private::{PrivateFile, Registration};
use folkmoot_system::users;
use futures::{AsyncRead, AsyncWrite};
use libp2p::PeerId;
use libp2p::core::ConnectedPoint;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::address;
use super::config::Config;

/// The whole answer to a dialler of another user.
const NOTICE: &[u8] = b"\x13/folkmoot/stranger\n";
/// A dialler sends about 100 bytes before it waits for an answer.
const DRAINED_BYTES_MAX: u64 = 4 << 10;
/// The error at both ends.
pub(super) const OTHER_USER: &str = "the other node belongs to another user of this host, and a node without a cluster \
    key accepts only its own user. Run both nodes as one user. Or start the first with --trust-loopback off, and join \
    with the string of `folkmoot invite`. See \"Access\" in the upgrade steps of CHANGELOG.md";

/// The users of this host that a node trusts when they connect to a loopback address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LoopbackTrust {
    /// Nobody, so peers on this host need the cluster key too.
    Off,
    /// The user who runs the node, and root.
    #[default]
    Own,
    /// Every user. Each of them can read and change everything.
    On,
}

impl From<bool> for LoopbackTrust {
    fn from(on: bool) -> Self {
        if on { Self::On } else { Self::Off }
    }
}

impl fmt::Display for LoopbackTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Own => "own",
            Self::On => "on",
        })
    }
}

/// Fails unless the dialler belongs to this user or to root. The dialler then gets the notice.
pub(super) async fn check_dialler(socket: &mut TcpStream) -> io::Result<()> {
    if users::of_peer(&*socket)?.is_some_and(users::is_own_or_root) {
        return Ok(());
    }
    socket.write_all(NOTICE).await?;
    // Closing a socket with unread bytes resets the connection. The dialler could then lose the notice.
    let _ = tokio::io::copy(&mut socket.take(DRAINED_BYTES_MAX), &mut tokio::io::sink()).await;
    Err(io::Error::other(OTHER_USER))
}

/// Fails if the listener is on this host, and belongs neither to this user nor to root.
pub(super) fn check_listener(socket: &TcpStream) -> io::Result<()> {
    match users::of_peer(socket)? {
        Some(user) if users::is_own_or_root(user) => Ok(()),
        Some(_) => Err(io::Error::other(OTHER_USER)),
        None if is_on_this_host(socket.peer_addr()?.ip())? => {
            Err(io::Error::other("the other end has closed the connection, or belongs to an unknown user of this host"))
        }
        None => Ok(()),
    }
}

fn is_on_this_host(ip: IpAddr) -> io::Result<bool> {
    let ip = ip.to_canonical();
    Ok(ip.is_loopback()
        || ip.is_unspecified()
        || if_addrs::get_if_addrs()?.iter().any(|interface| interface.ip() == ip))
}

/// Lets the other nodes of this user recognize this one, until the result is dropped.
pub(super) fn register_own_node(config: &Config, id: &PeerId) -> io::Result<Option<Registration>> {
    if config.keys.is_some() || users::can_be_found() {
        return Ok(None);
    }
    let registered = PrivateFile::of_node(&id.to_string()).and_then(|file| file.register());
    // A node that checks no users also works without a home directory, as in many containers.
    if config.own_user_only { registered.map(Some) } else { Ok(registered.ok()) }
}

/// Fails if the node with this id is on this host, and this user has not registered it.
pub(super) fn check_registration(id: &PeerId, endpoint: &ConnectedPoint) -> io::Result<()> {
    // Only a member relays, and it has checked its own peers.
    if endpoint.is_relayed() {
        return Ok(());
    }
    if let ConnectedPoint::Dialer { address, .. } = endpoint
        && let Some(ip) = address::ip(address)
        && !is_on_this_host(ip)?
    {
        return Ok(());
    }
    if PrivateFile::of_node(&id.to_string())?.is_registered()? { Ok(()) } else { Err(io::Error::other(OTHER_USER)) }
}

/// A connection without a key. Reading fails with [`OTHER_USER`] if the first bytes are the notice.
pub(super) struct KeylessStream<S> {
    socket: S,
    /// The part of the notice that has not arrived yet. `None` once other bytes have arrived.
    missing: Option<&'static [u8]>,
}

impl<S> KeylessStream<S> {
    pub fn new(socket: S) -> Self {
        Self { socket, missing: Some(NOTICE) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for KeylessStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        self.missing = self.missing.and_then(|missing| missing.strip_prefix(&buffer[..count]));
        Poll::Ready(if self.missing == Some(&[]) { Err(io::Error::other(OTHER_USER)) } else { Ok(count) })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for KeylessStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(context)
    }
}
