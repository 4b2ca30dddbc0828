//! Tests whether a peer can be dialled, like libp2p's AutoNAT.
//!
//! A *knock* is a plain TCP connection that carries a random token of the peer. Only the owner of the token answers. So
//! another host with the same private address does not pass the test, and the knock disturbs no link.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use libp2p::multiaddr::{Multiaddr, Protocol};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::net::{address, probe};

/// The first bytes of a knock.
const MAGIC: [u8; 8] = *b"fmknock1";
/// The whole answer to a knock. It differs from the knock, so that an echo does not pass.
const ANSWER: [u8; 8] = *b"fmhere01";
/// The error with which the transport ends the connection of a knock.
pub const KNOCKED: &str = "the peer only tested this address";
/// Enough for two round trips and one lost packet.
const KNOCK_MAX: Duration = Duration::from_secs(3);

pub type DialBackToken = [u8; 16];

/// A request that asks a peer to dial the sender back at these addresses, so that the sender learns whether it is
/// behind a NAT. The random token lets the peer check that it has reached the sender, and not another host.
#[derive(Debug, Serialize, Deserialize)]
pub struct DialBack {
    pub token: DialBackToken,
    pub addresses: Vec<String>,
}

impl DialBack {
    /// Returns an address at which the sender answers. `seen_at` is the address from which it has connected. If its
    /// router forwards the port, that address works with the port of the listener.
    pub async fn run(self, seen_at: &Multiaddr) -> Option<Multiaddr> {
        let named = self.addresses.iter().filter_map(|text| Some(address::parse(text).ok()?.0));
        let (mut tcp, mut quic): (Vec<_>, Vec<_>) = address::filter_dialable(named, None).into_iter().partition(is_tcp);
        if tcp.is_empty() {
            // A knock cannot test QUIC, so believe the sender.
            return quic.pop();
        }
        let observed = address::ip(seen_at).and_then(|ip| tcp[0].replace(0, |_| Some(ip.into())));
        let observed = observed.filter(|observed| !tcp.contains(observed));
        tcp.extend(observed);
        let mut knocks: FuturesUnordered<_> =
            tcp.into_iter().map(|at| timeout(KNOCK_MAX, knock(at, self.token))).collect();
        loop {
            if let Ok(Some(reached)) = knocks.next().await? {
                return Some(reached);
            }
        }
    }
}

fn is_tcp(address: &Multiaddr) -> bool {
    address.iter().any(|part| matches!(part, Protocol::Tcp(_)))
}

async fn knock(at: Multiaddr, token: DialBackToken) -> Option<Multiaddr> {
    let mut socket = probe::connect(&at).await?;
    socket.write_all(&[&MAGIC[..], &token[..]].concat()).await.ok()?;
    let mut answer = [0; ANSWER.len()];
    socket.read_exact(&mut answer).await.ok()?;
    (answer == ANSWER).then_some(at)
}

/// Waits for the first bytes of an incoming connection. Fails if they are a knock, and otherwise leaves them unread.
pub async fn intercept(socket: &mut TcpStream, token: &DialBackToken) -> io::Result<()> {
    let mut first = [0; MAGIC.len() + size_of::<DialBackToken>()];
    socket.peek(&mut first).await?;
    if !first.starts_with(&MAGIC) {
        return Ok(());
    }
    socket.read_exact(&mut first).await?;
    if first.ends_with(token) {
        socket.write_all(&ANSWER).await?;
    }
    Err(io::Error::other(KNOCKED))
}
