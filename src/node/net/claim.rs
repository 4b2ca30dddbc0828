//! Claims, which help to detect a host that has lost its disk and has started a second cluster by mistake. A member
//! sends a *claim* to the address of a member that it cannot reach. The claim tells the host there: "this address
//! belongs to my cluster".
//!
//! That host may have lost its disk, and with it the cluster key. So a claim cannot use a handshake. It is the only
//! content of a plain TCP connection, it gets no answer, and anybody can forge it.

use std::io;
use std::net::{IpAddr, SocketAddr};

use folkmoot_core::clock::ClusterId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::address;

/// The first bytes of a claim. A handshake without a key never begins with them. A handshake with a key begins with a
/// random nonce, which matches once in 2^64 connections.
const MAGIC: ClaimField = *b"fmclaim1";

type ClaimField = [u8; 8];

/// The message that a node sends to the address of an unreachable member: "my cluster has a member with this name
/// here". It warns a host that has lost its disk and created a second cluster. It contains only hashes of the cluster
/// id and the name, because a stranger may receive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressClaim {
    cluster: ClaimField,
    name: ClaimField,
}

/// The newest [`AddressClaim`] that this node has received, with the IP address of its sender. With such a message, a
/// cluster says that it has a member at this address, which warns a host that has lost its disk and created a second
/// cluster. `None` until a claim arrives.
pub type LatestClaim = Option<(AddressClaim, IpAddr)>;

impl AddressClaim {
    /// A claim of `cluster` for its member with this name.
    pub fn new(cluster: ClusterId, name: &str) -> Self {
        Self { cluster: hash(&cluster.0), name: hash(name.as_bytes()) }
    }

    /// True if the claim names this cluster.
    pub fn is_from(&self, cluster: ClusterId) -> bool {
        self.cluster == hash(&cluster.0)
    }

    /// True if the claim names this member.
    pub fn is_for(&self, name: &str) -> bool {
        self.name == hash(name.as_bytes())
    }

    /// Sends the claim. The caller needs a timeout, because this waits until the other end closes the connection.
    pub async fn send(self, to: SocketAddr) -> io::Result<()> {
        let mut socket = TcpStream::connect(to).await?;
        socket.write_all([MAGIC, self.cluster, self.name].as_flattened()).await?;
        // A node on this host may look up the user of the connection, and a closed one has none.
        let _ = socket.read_u8().await;
        Ok(())
    }

    /// The sockets that get the claims for a member with these multiaddrs. Leaves out loopback addresses if the member
    /// has other addresses, because they would lead to this host.
    pub fn target_sockets(addresses: &[String]) -> Vec<SocketAddr> {
        let socket = |text: &String| address::tcp_socket(&address::to_dialable(text)?.parse().ok()?);
        let mut sockets: Vec<SocketAddr> = addresses.iter().filter_map(socket).take(address::ADDRESSES_MAX).collect();
        if sockets.iter().any(|socket| !socket.ip().is_loopback()) {
            sockets.retain(|socket| !socket.ip().is_loopback());
        }
        sockets
    }
}

/// Waits for the first bytes of an incoming connection, and leaves them unread. Fails if they are a claim.
pub(super) async fn intercept(socket: &TcpStream, claimed: &watch::Sender<LatestClaim>) -> io::Result<()> {
    let mut parts = [ClaimField::default(); 3];
    let count = socket.peek(parts.as_flattened_mut()).await?;
    let [magic, cluster, name] = parts;
    if count < size_of_val(&parts) || magic != MAGIC {
        return Ok(());
    }
    claimed.send_replace(Some((AddressClaim { cluster, name }, socket.peer_addr()?.ip())));
    Err(io::Error::other("the peer looks for an unreachable member at this address"))
}

fn hash(bytes: &[u8]) -> ClaimField {
    let hash = blake3::derive_key("folkmoot claim 1", bytes);
    std::array::from_fn(|index| hash[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_address_is_claimed_only_if_the_member_has_no_other() {
        let addresses =
            ["/ip4/127.0.0.1/tcp/1", "/ip4/10.0.0.1/udp/1/quic-v1", "/ip4/10.0.0.1/tcp/1"].map(String::from);
        assert_eq!(AddressClaim::target_sockets(&addresses), [SocketAddr::from(([10, 0, 0, 1], 1))]);
        assert_eq!(AddressClaim::target_sockets(&addresses[..1]), [SocketAddr::from(([127, 0, 0, 1], 1))]);
    }
}
