//! Finds out whether a node listens at an address, without its cluster key.

use std::time::Duration;

use libp2p::multiaddr::Protocol;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::address;

/// Enough for a lookup of the name, and for one lost packet.
const CONNECT_WAIT: Duration = Duration::from_secs(2);
/// A port that a container publishes accepts a connection even without a node, but closes it within this time.
const CLOSE_WAIT: Duration = Duration::from_millis(500);

/// True if the address accepts a TCP connection, and then waits for a handshake as a node does.
pub(crate) async fn is_listening(text: &str) -> bool {
    let Ok(Some(mut socket)) = timeout(CONNECT_WAIT, connect(text)).await else { return false };
    timeout(CLOSE_WAIT, socket.read_u8()).await.is_err()
}

async fn connect(text: &str) -> Option<TcpStream> {
    let (address, _) = address::parse(text).ok()?;
    let host = match address.iter().next()? {
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => name.into_owned(),
        _ => address::ip(&address)?.to_string(),
    };
    TcpStream::connect((host, address::port(&address)?)).await.ok()
}
