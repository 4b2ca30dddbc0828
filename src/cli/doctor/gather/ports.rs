//! Tests the ports of this host, and the addresses at which a node would join.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use folkmoot_node::JoinSetting;
use futures::future::join_all;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use tokio::net::TcpSocket;

use super::bounded::{Probe, bounded};
use super::process::{Presence, Process};
use crate::settings::NodeSettings;

/// Each address needs a thread. A join string has fewer addresses.
const SEEDS_MAX: usize = 64;
/// The system repeats a lost SYN after 1 s.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// A TCP port of the settings.
#[derive(Debug)]
pub struct Port {
    /// `api` or `listen`.
    pub setting: &'static str,
    pub address: SocketAddr,
    pub state: PortState,
}

#[derive(Debug)]
pub enum PortState {
    Free,
    /// The process of this node listens there.
    Served,
    /// Another process listens there.
    Taken,
    /// A process listens there, and it may be this node.
    InUse,
    /// Nobody can listen there. For example, the host does not have this address.
    Unusable(String),
}

impl Port {
    pub(super) fn read_all(settings: &NodeSettings, presence: &Presence, process: Option<&Process>) -> Vec<Self> {
        let parse = |(host, port): (String, u16)| Some(("listen", SocketAddr::new(host.parse().ok()?, port)));
        let listen = settings.listen.iter().filter_map(|address| host_and_port(address)).filter_map(parse);
        let read = |(setting, address): (&'static str, SocketAddr)| {
            let state = match bind(address) {
                Ok(()) => PortState::Free,
                Err(error) if error.kind() != ErrorKind::AddrInUse => PortState::Unusable(error.to_string()),
                Err(_) if presence.is_absent() => PortState::Taken,
                Err(_) => match process {
                    Some(process) if process.listening_ports.contains(&address.port()) => PortState::Served,
                    Some(_) => PortState::Taken,
                    None => PortState::InUse,
                },
            };
            Self { setting, address, state }
        };
        // With the port 0, the system chooses a free port.
        [("api", settings.api)].into_iter().chain(listen).filter(|(_, at)| at.port() != 0).map(read).collect()
    }
}

/// Binds without listening. With `SO_REUSEADDR`, such a socket does not block a node that starts at this moment.
fn bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

/// An address of another host in the setting `join`, and the result of a TCP connection to it.
#[derive(Debug)]
pub struct Seed {
    pub address: String,
    pub reached: Probe<()>,
}

impl Seed {
    pub(super) async fn try_all(settings: &NodeSettings, presence: &Presence) -> Vec<Self> {
        let addresses = settings.join.iter().filter(|_| presence.is_absent()).flat_map(|join| match join {
            JoinSetting::Address(address) => vec![address.clone()],
            JoinSetting::String(string) => string.addresses().to_vec(),
        });
        let own: Vec<u16> = settings.listen.iter().filter_map(|address| Some(host_and_port(address)?.1)).collect();
        let tries = addresses.take(SEEDS_MAX).map(async |address| {
            let target = host_and_port(&address)?;
            let own = own.clone();
            let reached =
                bounded(move || connect(target, &own).map_err(|error| error.to_string())).await.transpose()?;
            Some(Self { address, reached })
        });
        join_all(tries).await.into_iter().flatten().collect()
    }
}

/// Returns `None` for the address of this node itself. The string of a new cluster names all hosts.
fn connect(target: (String, u16), own_ports: &[u16]) -> io::Result<Option<()>> {
    let addresses: Vec<SocketAddr> = target.to_socket_addrs()?.collect();
    if own_ports.contains(&target.1) && addresses.iter().any(|at| bind(SocketAddr::new(at.ip(), 0)).is_ok()) {
        return Ok(None);
    }
    let mut outcome = Err(io::Error::other("the name has no address"));
    for address in addresses {
        outcome = outcome.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIME_MAX).map(|_| Some(())));
    }
    outcome
}

/// Returns `None` if the multiaddr does not use TCP.
fn host_and_port(multiaddr: &str) -> Option<(String, u16)> {
    let multiaddr: Multiaddr = multiaddr.parse().ok()?;
    let mut parts = multiaddr.iter();
    let host = match parts.next()? {
        Protocol::Ip4(ip) => ip.to_string(),
        Protocol::Ip6(ip) => ip.to_string(),
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => name.into_owned(),
        _ => return None,
    };
    if let Protocol::Tcp(port) = parts.next()? { Some((host, port)) } else { None }
}
