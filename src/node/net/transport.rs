//! Builds the libp2p swarm from its layers: TCP or a relayed connection (a *circuit*), the pre-shared key, Noise,
//! yamux, and the behaviours on top.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncRead, AsyncWrite, FutureExt};
use libp2p::core::ConnectedPoint;
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::timeout::{TransportTimeout, TransportTimeoutError};
use libp2p::core::transport::{Boxed, Transport};
use libp2p::core::upgrade::Version;
use libp2p::identity::Keypair;
use libp2p::kad::store::MemoryStore;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::swarm::{self, NetworkBehaviour, Swarm};
use libp2p::{PeerId, StreamProtocol, identify, kad, mdns, noise, tcp, yamux};

use super::address::is_loopback;
use super::config::Error;
use super::dns::DnsTransport;
use super::handshakes::HandshakeLimiter;
use super::link::LinkTaskContext;
use super::nat::circuit::CircuitTransport;
use super::nat::request::NatRequestBehaviour;
use super::nat::{CIRCUITS_PER_MEMBER_MAX, dial_back};
use super::pairing::Pairing;
use super::shared::TransportState;
use super::users::KeylessStream;
use super::{claim, key, pnet, users};

/// The time limit for opening a TCP connection. The system resends a lost SYN after 1 s, and then at longer intervals.
/// This limit ends the attempt before the intervals grow. So during a known partition, a SYN is sent about every
/// second, even if the partition lasts long.
const CONNECT_MAX: Duration = Duration::from_millis(1_500);
/// The time limit for setting up an authenticated, multiplexed connection.
pub(super) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The maximum number of streams on one connection. The link, `identify` and Kademlia queries all use streams.
/// Streams that are being closed also count. Each stream may buffer 256 KiB of unread data. Half of the streams may be
/// new streams whose greeting is not complete. Each circuit is a stream too, also while it is being asked for.
const STREAMS_MAX: usize = 128 + CIRCUITS_PER_MEMBER_MAX;
/// The interval of libp2p's `identify` requests. It can be long, because a peer reports its new addresses at once, and
/// the request only repairs a lost report.
const IDENTIFY_EVERY: Duration = Duration::from_secs(1_800);
/// mDNS opens two sockets for each IPv4 address of the host, and each address answers the queries of all others. A host
/// in Kubernetes can have thousands of addresses.
const MDNS_ADDRESSES_MAX: usize = 64;

#[derive(NetworkBehaviour)]
#[behaviour(prelude = "libp2p::swarm::derive_prelude")]
pub(super) struct Behaviour {
    // `pairing` can refuse a connection. It comes first, so that the other behaviours never see a refused connection.
    pub pairing: Pairing,
    pub requests: NatRequestBehaviour,
    identify: identify::Behaviour,
    pub mdns: Toggle<mdns::tokio::Behaviour>,
    pub kad: Toggle<kad::Behaviour<MemoryStore>>,
}

pub(super) fn build(run: LinkTaskContext, circuits: CircuitTransport) -> Result<Swarm<Behaviour>, Error> {
    let keypair = key::keypair(&run.shared.config.secret_key).ok_or(Error::SecretKey)?;
    let setup = |error: io::Error| Error::Setup { reason: error.to_string() };
    let addressed = base_transport(&keypair, &run.shared, circuits).map_err(setup)?;
    let transport = DnsTransport::new(HandshakeLimiter::new(addressed, run.shared.clone()).boxed()).boxed();
    let peer = keypair.public().to_peer_id();
    let swarm_config = swarm::Config::with_tokio_executor()
        .with_idle_connection_timeout(HANDSHAKE_MAX)
        .with_max_negotiating_inbound_streams(STREAMS_MAX / 2);
    Ok(Swarm::new(transport, behaviour(run, &keypair), peer, swarm_config))
}

/// The transport below [`dns`](super::dns). It accepts only IP addresses and circuits.
fn base_transport(
    keypair: &Keypair,
    shared: &TransportState,
    circuits: CircuitTransport,
) -> io::Result<Boxed<(PeerId, StreamMuxerBox)>> {
    let own_user_only = shared.config.own_user_only;
    let checks_users = own_user_only && folkmoot_system::users::can_be_found();
    let checks_registrations = own_user_only && !checks_users;
    let registration = Arc::new(users::register_own_node(&shared.config, &keypair.public().to_peer_id())?);
    let keys = shared.keys.clone();
    let claimed = shared.latest_claim.clone();
    let token = shared.dial_back_token;
    let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
    let tcp = TransportTimeout::with_outgoing_timeout(tcp, CONNECT_MAX)
        .map_err(|error| map_timeout_error(error, "no answer to the attempt to connect".to_owned()));
    let tcp = tcp.and_then(move |mut socket: tcp::tokio::TcpStream, endpoint: ConnectedPoint| async move {
        if checks_users && endpoint.is_dialer() {
            users::check_listener(&socket.0)?;
        }
        if endpoint.is_listener() {
            // This comes first, because a claim can stop a new node.
            if checks_users {
                users::check_dialler(&mut socket.0).await?;
            }
            claim::intercept(&socket.0, &claimed).await?;
            dial_back::intercept(&mut socket.0, &token).await?;
            refuse_http(&socket.0).await?;
        }
        io::Result::Ok(socket)
    });
    let plain = circuits.or_transport(tcp);
    #[cfg(feature = "quic")]
    let is_private = keys.is_some() || own_user_only;
    let secured = match keys {
        None => secure(plain.map(|socket, _| KeylessStream::new(socket)), keypair)?,
        Some(keys) => {
            let handshake = move |socket, endpoint: ConnectedPoint| match endpoint.is_dialer() {
                true => pnet::dial(socket, keys).boxed(),
                false => pnet::accept(socket, keys).boxed(),
            };
            secure(plain.and_then(handshake), keypair)?
        }
    };
    let secured = secured.and_then(move |(peer, muxer), endpoint| {
        // The registration lasts as long as the transport.
        let _kept = &registration;
        let checked = if checks_registrations { users::check_registration(&peer, &endpoint) } else { Ok(()) };
        ready(checked.map(|()| (peer, muxer)))
    });
    let secured = secured.boxed();
    #[cfg(feature = "quic")]
    let secured = with_quic(secured, keypair, is_private);
    Ok(secured)
}

/// Fails if a client has taken this port for that of the API. Without a cluster key, the handshake would read the first
/// letter as a length, and wait for the rest of a short request until its timeout.
async fn refuse_http(socket: &tokio::net::TcpStream) -> io::Result<()> {
    let mut first = [0; 5];
    socket.peek(&mut first).await?;
    match [b"GET /", b"PUT /", b"POST ", b"PATCH", b"DELET"].contains(&&first) {
        true => Err(io::Error::other("the peer speaks HTTP, but this is not the port of the API")),
        false => Ok(()),
    }
}

pub(super) fn secure<T>(transport: T, keypair: &Keypair) -> io::Result<Boxed<(PeerId, StreamMuxerBox)>>
where
    T: Transport + Send + Unpin + 'static,
    T::Output: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    T::Error: Send + Sync + 'static,
    T::Dial: Send + 'static,
    T::ListenerUpgrade: Send + 'static,
{
    let noise = noise::Config::new(keypair).map_err(io::Error::other)?;
    let mut multiplexer = yamux::Config::default();
    multiplexer.set_max_num_streams(STREAMS_MAX);
    let secured = transport.upgrade(Version::V1Lazy).authenticate(noise).multiplex(multiplexer);
    let boxed = secured.map(|(peer, muxer), _| (peer, StreamMuxerBox::new(muxer)));
    let late = || format!("the handshake did not end within {} s", HANDSHAKE_MAX.as_secs());
    Ok(TransportTimeout::new(boxed, HANDSHAKE_MAX).map_err(move |error| map_timeout_error(error, late())).boxed())
}

/// Converts the error. For a timeout, the message is the argument `late`. It names the step that timed out.
fn map_timeout_error<E: std::error::Error + Send + Sync + 'static>(
    error: TransportTimeoutError<E>,
    late: String,
) -> io::Error {
    match error {
        TransportTimeoutError::Timeout => io::Error::new(io::ErrorKind::TimedOut, late),
        TransportTimeoutError::TimerError(error) => error,
        TransportTimeoutError::Other(error) => io::Error::other(error),
    }
}

/// Neither the pre-shared key nor the check of users protects QUIC, so a private network uses only TCP.
#[cfg(feature = "quic")]
fn with_quic(
    tcp: Boxed<(PeerId, StreamMuxerBox)>,
    keypair: &Keypair,
    is_private: bool,
) -> Boxed<(PeerId, StreamMuxerBox)> {
    if is_private {
        return tcp;
    }
    let quic = libp2p::quic::tokio::Transport::new(libp2p::quic::Config::new(keypair));
    let quic = quic.map(|(peer, connection), _| (peer, StreamMuxerBox::new(connection)));
    quic.or_transport(tcp).map(|either, _| either.into_inner()).boxed()
}

fn behaviour(run: LinkTaskContext, keypair: &Keypair) -> Behaviour {
    let peer = keypair.public().to_peer_id();
    let config = &run.shared.config;
    let identify = identify::Config::new("/folkmoot/1".to_owned(), keypair.public())
        .with_agent_version(concat!("folkmoot/", env!("CARGO_PKG_VERSION")).to_owned())
        .with_interval(IDENTIFY_EVERY)
        .with_push_listen_addr_updates(true)
        // Advertised addresses replace all others.
        .with_hide_listen_addrs(!config.advertise.is_empty())
        .with_cache_size(0);
    Behaviour {
        requests: NatRequestBehaviour::default(),
        identify: identify::Behaviour::new(identify),
        mdns: mdns_behaviour(&run.shared, peer).into(),
        kad: config.kademlia.then(|| kademlia(peer)).into(),
        // This field comes last, because it moves `run`.
        pairing: Pairing::new(run),
    }
}

fn mdns_behaviour(shared: &TransportState, peer: PeerId) -> Option<mdns::tokio::Behaviour> {
    if !shared.config.mdns || shared.listen.lock().iter().all(is_loopback) || is_too_large_for_mdns() {
        return None;
    }
    // Only log the error, because a node must be able to start on a host without multicast.
    mdns::tokio::Behaviour::new(mdns::Config::default(), peer)
        .inspect_err(|error| tracing::warn!(%error, "no peers will be found by multicast"))
        .ok()
}

/// True if the host has too many addresses for mDNS. Logs a warning in that case.
pub(super) fn is_too_large_for_mdns() -> bool {
    let addresses = if_addrs::get_if_addrs().unwrap_or_default().iter().filter(|it| it.ip().is_ipv4()).count();
    if addresses > MDNS_ADDRESSES_MAX {
        tracing::warn!(addresses, "this host has too many addresses for mDNS, so this node does not use it");
    }
    addresses > MDNS_ADDRESSES_MAX
}

/// Kademlia only finds peers. This node accepts no records.
fn kademlia(peer: PeerId) -> kad::Behaviour<MemoryStore> {
    let mut config = kad::Config::new(StreamProtocol::new("/folkmoot/kad/1"));
    config
        .set_record_filtering(kad::StoreInserts::FilterBoth)
        .set_replication_interval(None)
        .set_publication_interval(None)
        .set_provider_publication_interval(None)
        .set_query_timeout(Duration::from_secs(20))
        // The swarm loop itself searches for peers when it has too few links.
        .set_periodic_bootstrap_interval(None);
    let mut kad = kad::Behaviour::with_config(peer, MemoryStore::new(peer), config);
    kad.set_mode(Some(kad::Mode::Server));
    kad
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::refuse_http;

    #[tokio::test]
    async fn an_http_request_is_refused_but_a_handshake_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (first, is_refused) in [("GET /v1/cluster HTTP/1.1\r\n", true), ("\x13/multistream/1.0.0\n", false)] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(first.as_bytes()).await.unwrap();
            let (socket, _) = listener.accept().await.unwrap();
            assert_eq!(refuse_http(&socket).await.is_err(), is_refused, "{first}");
        }
    }
}
