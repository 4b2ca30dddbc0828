//! The sockets of the DNS server.
//!
//! The server of Hickory is not used here, because it accepts TCP connections without a limit. They could take the
//! file descriptors of the store.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_node::Node;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::packet::{Protocol, answer};
use super::udp;
use super::zone::{DnsDomain, Zone};

/// At this limit, a new connection replaces the oldest one. A resolver needs a connection for a millisecond.
const CONNECTIONS_MAX: usize = 128;
/// The time in which a client must send its next query, and read the answer (RFC 7766, section 6.2.3).
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(10);
/// A query has one name of 255 bytes, and some options. The rest of a longer datagram is dropped.
const QUERY_BYTES_MAX: usize = 4_096;
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The UDP socket and the TCP listener of the DNS server.
#[derive(Debug)]
pub struct DnsListeners {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

impl DnsListeners {
    /// Binds both to this address.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let tcp = std::net::TcpListener::bind(address)?;
        let udp = udp::bind(tcp.local_addr()?)?;
        tcp.set_nonblocking(true)?;
        Ok(Self { udp, tcp })
    }

    /// The address of both.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

/// Serves until `stopping` turns true or its sender is gone. Blocks its thread, so a flood takes at most one core.
pub(crate) fn run(
    node: &Node,
    DnsListeners { udp, tcp }: DnsListeners,
    domain: DnsDomain,
    mut stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    let zone = Arc::new(Zone { instances: node.instances(), domain });
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        tokio::select! {
            () = serve_udp(udp::Socket::new(udp)?, &zone) => {}
            () = serve_tcp(TcpListener::from_std(tcp)?, &zone) => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
        Ok(())
    })
}

async fn serve_udp(mut socket: udp::Socket, zone: &Zone) {
    let mut query = vec![0; QUERY_BYTES_MAX];
    loop {
        match socket.receive(&mut query).await {
            Ok((len, route)) => {
                if let Some(answer) = answer(zone, &query[..len], route.client, Protocol::Udp) {
                    // The client asks again.
                    let _ = socket.reply(&answer, &route).await;
                }
            }
            Err(error) => pause_after(error).await,
        }
    }
}

async fn serve_tcp(listener: TcpListener, zone: &Arc<Zone>) {
    let mut open: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                open.retain(|task| !task.is_finished());
                if open.len() >= CONNECTIONS_MAX {
                    tracing::debug!("DNS has {CONNECTIONS_MAX} connections: closing the oldest one");
                    open.pop_front().iter().for_each(JoinHandle::abort);
                }
                open.push_back(tokio::spawn(serve_connection(stream, client, zone.clone())));
                // An aborted task closes its socket only when it runs.
                tokio::task::yield_now().await;
            }
            Err(error) => pause_after(error).await,
        }
    }
}

async fn serve_connection(mut stream: TcpStream, client: SocketAddr, zone: Arc<Zone>) {
    while let Ok(Ok(())) = tokio::time::timeout(EXCHANGE_TIME_MAX, exchange(&mut stream, client, &zone)).await {}
}

async fn exchange(stream: &mut TcpStream, client: SocketAddr, zone: &Zone) -> io::Result<()> {
    let mut query = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut query).await?;
    let answer = answer(zone, &query, client, Protocol::Tcp).ok_or(io::ErrorKind::InvalidData)?;
    let len = u16::try_from(answer.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes()[..], &answer].concat()).await
}

async fn pause_after(error: io::Error) {
    tracing::warn!(%error, "cannot receive a DNS query");
    tokio::time::sleep(ERROR_PAUSE).await;
}
