//! Finds out whether a node listens at an address. It only opens a plain TCP connection and makes no handshake, so it
//! works without the key of that node's cluster.

use std::net::SocketAddr;
use std::time::Duration;

use libp2p::Multiaddr;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{address, dns};

/// Enough for a lookup of the name, and for one lost packet.
const CONNECT_WAIT: Duration = Duration::from_secs(2);
/// A port that a container publishes accepts a connection even without a node, but closes it within this time.
const CLOSE_WAIT: Duration = Duration::from_millis(500);

/// True if the address accepts a TCP connection, and then waits for a handshake as a node does.
pub(crate) async fn is_listening(text: &str) -> bool {
    let Ok((address, _)) = address::parse(text) else { return false };
    let Ok(Some(mut socket)) = timeout(CONNECT_WAIT, connect(&address)).await else { return false };
    timeout(CLOSE_WAIT, socket.read_u8()).await.is_err()
}

/// Opens a plain TCP connection. The caller needs a timeout.
pub(super) async fn connect(address: &Multiaddr) -> Option<TcpStream> {
    let port = address::port(address)?;
    let ips = match address::ip(address) {
        Some(ip) => vec![ip],
        None => dns::resolve_host(&address::host(address)?).await.ok()?,
    };
    let sockets: Vec<SocketAddr> = ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    TcpStream::connect(&sockets[..]).await.ok()
}
