//! The libp2p behaviour that decides which peers may connect, and which connection carries the link with a peer.
//!
//! The node with the smaller id opens links. [`hello`](super::hello) describes how both nodes agree. [`Pairing`] knows
//! all connections, attempts and links.
//!
//! It also limits the connections. libp2p's `connection_limits` would keep an entry for every peer that it has ever
//! seen, so a node would grow with each host that an autoscaling group replaces.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use futures::AsyncWriteExt;
use libp2p::core::transport::PortUse;
use libp2p::core::{ConnectedPoint, Endpoint, Multiaddr};
use libp2p::swarm::behaviour::{ConnectionClosed, ConnectionEstablished, DialFailure, ListenFailure};
use libp2p::swarm::{
    CloseConnection, ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, OneShotHandler,
    OneShotHandlerConfig, SubstreamProtocol, THandlerOutEvent, ToSwarm,
};
use libp2p::{PeerId, Stream};
use parking_lot::MutexGuard;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::address::without_peer;
use super::config::{CONNECTIONS_PER_PEER_MAX, PENDING_MAX};
use super::dial::DialPlanner;
use super::event::LinkId;
use super::hello::{GREETING_MAX, GreetingOutcome, GreetingUpgrade, Hello, LinkNonce};
use super::key;
use super::link::{self, EndedLink, LinkSetup, LinkTaskContext};
use super::link_sender::{CloseRequest, LinkSender, request_close};
use super::nat::circuit::relay_of;
use super::network_keys::SharedKeys;
use super::protocol::ProtocolMismatch;
use super::swarm::format_error_chain;

/// A connection is closed if it has carried no link for this long.
const LINKLESS_MAX: Duration = Duration::from_secs(10);
/// The time to wait for the answer to a greeting. After this time, the node may try another connection.
const ATTEMPT_PATIENCE: Duration = Duration::from_millis(500);
/// The minimum lifetime of a healthy link. When a healthy link ends by itself, it is reopened on the same connection.
/// If a link ends sooner, the connection is closed too, and the planner waits before it dials again.
pub(super) const REOPEN_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Connection {
    peer: NodeId,
    peer_id: PeerId,
    address: Multiaddr,
    /// `None` for a direct connection.
    relay: Option<NodeId>,
    is_outgoing: bool,
    /// The time when the connection was opened, or when it last lost its link.
    since: Instant,
    tried: bool,
}

/// The peer at the other end of a connection: its ids, its address, and whether this node has dialled it directly.
#[derive(Debug)]
pub(super) struct RemotePeer {
    pub peer: NodeId,
    pub peer_id: PeerId,
    pub address: Multiaddr,
    /// True if this node has dialled the address, without a relay.
    pub was_dialled: bool,
}

#[derive(Debug)]
struct Link {
    nonce: LinkNonce,
    connection: ConnectionId,
    since: Instant,
    sender: Arc<LinkSender>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Attempt {
    connection: ConnectionId,
    nonce: LinkNonce,
    since: Instant,
}

/// A stream on which the two nodes have exchanged their greetings, with the protocol version that they agreed on.
type GreetedStream = (Stream, u16);

/// The libp2p handler of one connection. It opens and accepts the streams for links, and exchanges the greetings on
/// them.
type Handler = OneShotHandler<GreetingUpgrade, GreetingUpgrade, GreetingOutcome>;

/// The libp2p behaviour that admits or refuses connections, and chooses for each peer the one connection that carries
/// the link.
#[derive(Debug)]
pub(super) struct Pairing {
    context: LinkTaskContext,
    /// The connections whose handshakes have not ended yet.
    accepting: BTreeSet<ConnectionId>,
    dialling: BTreeSet<ConnectionId>,
    connections: BTreeMap<ConnectionId, Connection>,
    attempts: BTreeMap<NodeId, Attempt>,
    links: BTreeMap<NodeId, Link>,
    /// Commands for libp2p. They need no waker, because the same task queues them and then polls the swarm.
    pending_commands: VecDeque<ToSwarm<Infallible, GreetingUpgrade>>,
    /// The connection whose handshake began last. libp2p numbers its connections in ascending order.
    newest: Option<ConnectionId>,
    /// The newest connection at the last change of the key, and the peers that may keep such old connections.
    key_change: Option<(ConnectionId, BTreeSet<NodeId>)>,
}

impl NetworkBehaviour for Pairing {
    type ConnectionHandler = Handler;
    type ToSwarm = Infallible;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        // The margin is for the handshakes that `HandshakeLimiter` has ended, until their tasks have closed the
        // sockets.
        let max = self.context.shared.handshakes_max.load(Relaxed) + PENDING_MAX as usize;
        has_room(self.accepting.len(), max, "incoming handshakes")?;
        self.accepting.insert(id);
        self.on_pending(id);
        Ok(())
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        _: &[Multiaddr],
        _: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        has_room(self.dialling.len(), PENDING_MAX as usize, "outgoing handshakes")?;
        self.dialling.insert(id);
        self.on_pending(id);
        let Some(peer) = peer else { return Ok(Vec::new()) };
        self.admit(id, &peer)?;
        // Kademlia dials by itself. After a start, it would connect to most members of a large cluster.
        match key::node_id(&peer).is_some_and(|node| self.planner().wants_connection(&node)) {
            true => Ok(Vec::new()),
            false => Err(ConnectionDenied::new("this node needs no link with it")),
        }
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        self.on_handshake(id, &peer)?;
        let is_member = key::node_id(&peer).is_some_and(|node| self.planner().is_member(&node));
        let max = self.context.shared.config.limits.strangers_max;
        if !is_member && self.stranger_count() >= max {
            return Err(ConnectionDenied::new(format!("{max} nodes that are not members are connected already")));
        }
        self.admit(id, &peer)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        self.on_handshake(id, &peer)?;
        self.admit(id, &peer)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(ConnectionEstablished { peer_id, connection_id, endpoint, .. }) => {
                self.on_connected(connection_id, peer_id, endpoint);
            }
            FromSwarm::ConnectionClosed(ConnectionClosed { connection_id, cause, .. }) => {
                let reason =
                    cause.map_or_else(|| "the connection was closed".to_owned(), |cause| format_error_chain(cause));
                self.on_disconnected(connection_id, &reason);
            }
            FromSwarm::DialFailure(DialFailure { connection_id, .. }) => _ = self.dialling.remove(&connection_id),
            FromSwarm::ListenFailure(ListenFailure { connection_id, .. }) => _ = self.accepting.remove(&connection_id),
            _ => {}
        }
    }

    fn on_connection_handler_event(&mut self, _: PeerId, id: ConnectionId, greeted: THandlerOutEvent<Self>) {
        let Some(peer) = self.connections.get(&id).map(|connection| connection.peer) else { return };
        match greeted {
            Ok(GreetingOutcome::Valid { theirs, .. }) if self.context.shared.refuses_closed_gate(theirs) => {
                self.on_incompatible(id, peer, ProtocolMismatch::ClosedGate);
            }
            Ok(GreetingOutcome::Valid { stream, hello, protocol, .. }) => {
                self.planner().on_negotiated(peer, Ok(protocol), self.context.shared.now_ms());
                let stream = (stream, protocol);
                match hello {
                    Hello::Open { nonce, current } => self.on_open_request(id, peer, stream, nonce, current),
                    Hello::Accept { nonce } => self.on_open_response(id, peer, stream, nonce, false),
                    Hello::Keep { nonce } => self.on_open_response(id, peer, stream, nonce, true),
                }
            }
            Ok(GreetingOutcome::Incompatible(mismatch)) => self.on_incompatible(id, peer, mismatch),
            Ok(GreetingOutcome::Malformed) => self.on_protocol_error(id),
            Err(error) => {
                tracing::debug!(connection = ?id, %error, "greeting failed");
                self.drop_attempt(id);
                // A failed attempt proves nothing about the link that this connection already carries.
                if self.live_link(&peer).is_none_or(|link| link.connection != id) {
                    self.close(id);
                }
            }
        }
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Infallible, GreetingUpgrade>> {
        self.pending_commands.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

fn has_room(count: usize, max: usize, what: &str) -> Result<(), ConnectionDenied> {
    if count < max { Ok(()) } else { Err(ConnectionDenied::new(format!("this node has {max} {what} already"))) }
}

impl Pairing {
    pub fn new(context: LinkTaskContext) -> Self {
        Self {
            context,
            accepting: BTreeSet::new(),
            dialling: BTreeSet::new(),
            connections: BTreeMap::new(),
            attempts: BTreeMap::new(),
            links: BTreeMap::new(),
            pending_commands: VecDeque::new(),
            newest: None,
            key_change: None,
        }
    }

    /// The peer's end of a connection.
    pub fn address(&self, id: &ConnectionId) -> Option<&Multiaddr> {
        self.connections.get(id).map(|connection| &connection.address)
    }

    pub fn remote(&self, id: &ConnectionId) -> Option<RemotePeer> {
        let one = self.connections.get(id)?;
        let was_dialled = one.is_outgoing && one.relay.is_none();
        Some(RemotePeer { peer: one.peer, peer_id: one.peer_id, address: one.address.clone(), was_dialled })
    }

    /// The connection that carries the link with `peer`.
    pub fn link_connection(&self, peer: &NodeId) -> Option<(PeerId, ConnectionId)> {
        let id = self.live_link(peer)?.connection;
        Some((self.connections.get(&id)?.peer_id, id))
    }

    pub fn links(&self) -> BTreeMap<NodeId, LinkId> {
        self.links.iter().map(|(peer, link)| (*peer, link.sender.link)).collect()
    }

    pub fn connected_peers(&self) -> BTreeSet<NodeId> {
        self.connections.values().map(|connection| connection.peer).collect()
    }

    /// Closes the circuits of silent relays.
    pub fn close_circuits(&mut self, is_silent: impl Fn(&NodeId) -> bool) {
        let circuits = self.connections.iter().filter(|(_, one)| one.relay.as_ref().is_some_and(&is_silent));
        for id in circuits.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.abandon(id, "its relay is silent");
        }
    }

    fn relay(&self, id: &ConnectionId) -> Option<NodeId> {
        self.connections.get(id)?.relay
    }

    pub fn connection_count(&self) -> usize {
        self.connections.len()
    }

    /// The number of connections to peers that are not members.
    pub fn stranger_count(&self) -> usize {
        let planner = self.planner();
        self.connections.values().filter(|connection| !planner.is_member(&connection.peer)).count()
    }

    pub fn link_count(&self) -> usize {
        self.links.len()
    }

    fn planner(&self) -> MutexGuard<'_, DialPlanner> {
        self.context.shared.planner.lock()
    }

    fn on_pending(&mut self, id: ConnectionId) {
        self.newest = self.newest.max(Some(id));
    }

    fn on_handshake(&mut self, id: ConnectionId, peer: &PeerId) -> Result<(), ConnectionDenied> {
        self.accepting.remove(&id);
        self.dialling.remove(&id);
        let count = self.connections.values().filter(|connection| connection.peer_id == *peer).count();
        has_room(count, CONNECTIONS_PER_PEER_MAX, "connections to that peer")
    }

    fn admit(&self, id: ConnectionId, peer: &PeerId) -> Result<Handler, ConnectionDenied> {
        let Some(node) = key::node_id(peer) else { return Err(ConnectionDenied::new("its key is not ed25519")) };
        let greet = GreetingUpgrade { protocols: self.context.shared.protocols(), nonce: 0, current: 0 };
        match self.refusal_reason(id, &node) {
            None => Ok(Handler::new(SubstreamProtocol::new(greet, ()), OneShotHandlerConfig::default())),
            Some(reason) => Err(ConnectionDenied::new(format!("peer {peer} {reason}"))),
        }
    }

    /// Returns why this node does not admit the connection. The rule for keys also covers a handshake that was still
    /// running when the key changed.
    fn refusal_reason(&self, id: ConnectionId, peer: &NodeId) -> Option<&'static str> {
        let has_old_key = self.key_change.as_ref().is_some_and(|(newest, kept)| id <= *newest && !kept.contains(peer));
        self.planner().refusal_reason(peer).or(has_old_key.then_some("connected before the cluster key changed"))
    }

    /// Closes the connections that this node no longer admits.
    pub fn close_refused_connections(&mut self) {
        if let Some(kept) = self.context.shared.keys.as_ref().and_then(SharedKeys::take_kept_peers) {
            self.key_change = self.newest.map(|newest| (newest, kept));
        }
        for (_, link) in self.links.iter().filter(|(peer, link)| self.refusal_reason(link.connection, peer).is_some()) {
            request_close(&link.sender.closing, CloseRequest::Now("this node does not allow it to connect".to_owned()));
        }
        let unwanted = self.connections.iter().filter(|(id, one)| self.refusal_reason(**id, &one.peer).is_some());
        unwanted.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.close(id));
    }

    fn close(&mut self, id: ConnectionId) {
        if let Some(Connection { peer_id, .. }) = self.connections.get(&id) {
            let connection = CloseConnection::One(id);
            self.pending_commands.push_back(ToSwarm::CloseConnection { peer_id: *peer_id, connection });
        }
    }

    /// Closes a connection that may be dead. It counts as gone at once, because closing can wait for the peer.
    fn abandon(&mut self, id: ConnectionId, reason: &str) {
        self.close(id);
        self.on_disconnected(id, reason);
    }

    fn on_connected(&mut self, id: ConnectionId, peer_id: PeerId, endpoint: &ConnectedPoint) {
        let Some(peer) = key::node_id(&peer_id) else { return };
        let connection = Connection {
            peer,
            peer_id,
            address: without_peer(endpoint.get_remote_address()),
            relay: relay_of(endpoint.get_remote_address()),
            is_outgoing: endpoint.is_dialer(),
            since: Instant::now(),
            tried: false,
        };
        self.connections.insert(id, connection);
        self.next_attempt(peer);
    }

    fn on_disconnected(&mut self, id: ConnectionId, reason: &str) {
        let Some(Connection { peer, address, .. }) = self.connections.remove(&id) else { return };
        self.drop_attempt(id);
        if let Some(link) = self.links.get(&peer).filter(|link| link.connection == id) {
            request_close(&link.sender.closing, CloseRequest::Lost(reason.to_owned()));
        }
        if !self.has_direct_connection(peer)
            && let Some(reason) = self.planner().on_disconnected(peer, reason, self.context.shared.now_ms())
        {
            tracing::warn!(%address, reason, "could not connect");
        }
        self.next_attempt(peer);
    }

    fn has_direct_connection(&self, peer: NodeId) -> bool {
        self.connections.values().any(|connection| connection.peer == peer && connection.relay.is_none())
    }

    /// Opens links on connections that were not tried yet. This is needed because a peer may connect before this node
    /// wants a link with it.
    pub fn open_wanted_links(&mut self) {
        let untried = self.connections.values().filter(|one| !one.tried).map(|connection| connection.peer);
        let peers: BTreeSet<NodeId> = untried.filter(|peer| self.live_link(peer).is_none()).collect();
        peers.into_iter().for_each(|peer| self.next_attempt(peer));
    }

    /// Opens a link with `peer` if this node has the smaller id and there is a connection that was not tried yet.
    fn next_attempt(&mut self, peer: NodeId) {
        if self.context.shared.local > peer || !self.planner().wants_link(&peer) {
            return;
        }
        if self.attempts.get(&peer).is_some_and(|attempt| attempt.since.elapsed() < ATTEMPT_PATIENCE) {
            return;
        }
        let (carrying, current) = self.live_link(&peer).map_or((None, 0), |link| (Some(link.connection), link.nonce));
        let is_relayed = carrying.is_some_and(|id| self.relay(&id).is_some());
        let untried = |(id, connection): &(&ConnectionId, &mut Connection)| {
            connection.peer == peer && !connection.tried && carrying != Some(**id)
        };
        // Take the newest connection, a direct one first. An old connection may be dead at the other end.
        let newest =
            self.connections.iter_mut().filter(untried).max_by_key(|(id, one)| (one.relay.is_none(), one.since, **id));
        let Some((id, connection)) = newest else { return };
        connection.tried = true;
        // A direct link replaces a relayed one.
        let current = if is_relayed && connection.relay.is_none() { 0 } else { current };
        let nonce = rand::random::<u64>().max(1);
        let event = GreetingUpgrade { protocols: self.context.shared.protocols(), nonce, current };
        let peer_id = connection.peer_id;
        let handler = NotifyHandler::One(*id);
        self.pending_commands.push_back(ToSwarm::NotifyHandler { peer_id, handler, event });
        self.attempts.insert(peer, Attempt { connection: *id, nonce, since: Instant::now() });
    }

    /// Refuses a peer whose version does not fit. The connection stays open for [`LINKLESS_MAX`], so that the
    /// peer can read this node's versions, and so that the next attempt waits.
    fn on_incompatible(&mut self, id: ConnectionId, peer: NodeId, mismatch: ProtocolMismatch) {
        self.drop_attempt(id);
        self.context.shared.counters.refused.add(1);
        let is_new = self.planner().on_negotiated(peer, Err(mismatch), self.context.shared.now_ms());
        if is_new {
            let address = self.address(&id).map(Multiaddr::to_string);
            tracing::warn!(peer = %peer.short(), address, "refused a peer: {mismatch}");
        }
    }

    fn on_protocol_error(&mut self, id: ConnectionId) {
        self.context.shared.counters.malformed.add(1);
        self.drop_attempt(id);
        self.close(id);
    }

    /// The link with `peer`, unless it has lost its connection or was asked to end.
    fn live_link(&self, peer: &NodeId) -> Option<&Link> {
        let link = self.links.get(peer)?;
        let lives =
            self.connections.contains_key(&link.connection) && *link.sender.closing.borrow() == CloseRequest::No;
        lives.then_some(link)
    }

    /// The peer wants to open a link.
    fn on_open_request(
        &mut self,
        id: ConnectionId,
        peer: NodeId,
        stream: GreetedStream,
        nonce: LinkNonce,
        current: LinkNonce,
    ) {
        if self.context.shared.local < peer {
            // Only the node with the smaller id opens links.
            return self.on_protocol_error(id);
        }
        if self.refusal_reason(id, &peer).is_some() {
            return self.close(id);
        }
        let answer = Hello::answer(nonce, current, self.live_link(&peer).map(|link| link.nonce));
        if answer != (Hello::Keep { nonce }) {
            return self.establish(id, peer, stream, nonce, Some(answer));
        }
        let (mut stream, _) = stream;
        tokio::spawn(timeout(GREETING_MAX, async move {
            stream.write_all(&answer.to_bytes()).await?;
            stream.close().await
        }));
    }

    /// The peer answered an attempt.
    fn on_open_response(
        &mut self,
        id: ConnectionId,
        peer: NodeId,
        stream: GreetedStream,
        nonce: LinkNonce,
        kept: bool,
    ) {
        if !self.attempts.get(&peer).is_some_and(|attempt| attempt.connection == id && attempt.nonce == nonce) {
            return;
        }
        self.attempts.remove(&peer);
        if !kept {
            self.establish(id, peer, stream, nonce, None);
            // Keep only this connection with the peer. The opener chooses it.
            let is_better = |one: &Connection| self.relay(&id).is_some() && one.relay.is_none() && !one.tried;
            let of_peer = self.connections.iter().filter(|(other, one)| one.peer == peer && **other != id);
            if of_peer.clone().any(|(_, one)| is_better(one)) {
                return self.next_attempt(peer);
            }
            let spare: Vec<_> = of_peer.map(|(other, _)| *other).collect();
            return spare.into_iter().for_each(|other| self.close(other));
        }
        if self.live_link(&peer).is_some() {
            self.close(id);
        } else if let Some(connection) = self.connections.get_mut(&id) {
            // The old link broke during the greeting. Try again without it.
            connection.tried = false;
        }
        self.next_attempt(peer);
    }

    /// Starts a link on this stream. If this node is the acceptor, `greeting` is the answer that it must still send.
    fn establish(
        &mut self,
        id: ConnectionId,
        peer: NodeId,
        stream: GreetedStream,
        nonce: LinkNonce,
        greeting: Option<Hello>,
    ) {
        let address = self.address(&id).map(Multiaddr::to_string).unwrap_or_default();
        let now = self.context.shared.now_ms();
        let after = self.links.remove(&peer).map(|old| {
            let reason = "replaced by a newer link";
            request_close(&old.sender.closing, CloseRequest::Now(reason.to_owned()));
            self.planner().on_link_down(peer, true, reason, now);
            old.task
        });
        let (stream, protocol) = stream;
        let (sender, task) =
            link::spawn(LinkSetup { peer, address, stream, protocol, greeting, after }, self.context.clone());
        self.links.insert(peer, Link { nonce, connection: id, since: Instant::now(), sender, task });
        let relay = self.relay(&id);
        self.planner().set_relay(peer, relay, now);
        if relay.is_none() {
            self.planner().on_link_up(peer, now);
        }
        // The loop asks the peer to dial back.
        self.context.shared.wake.notify_one();
    }

    pub fn on_link_ended(&mut self, (peer, id, end): EndedLink) {
        let Some(link) = self.links.get(&peer).filter(|link| link.sender.link == id) else { return };
        let carrier = link.connection;
        let lived = link.since.elapsed();
        let was_closed_here = matches!(*link.sender.closing.borrow(), CloseRequest::Now(_));
        self.links.remove(&peer);
        self.planner().set_relay(peer, None, self.context.shared.now_ms());
        self.planner().on_link_down(peer, self.has_direct_connection(peer), &end.reason, self.context.shared.now_ms());
        if was_closed_here {
            return self.abandon(carrier, &end.reason);
        }
        if let Some(connection) = self.connections.get_mut(&carrier) {
            connection.since = Instant::now();
            connection.tried = false;
            if end.hostile || lived < REOPEN_AFTER {
                return self.close(carrier);
            }
        }
        self.next_attempt(peer);
    }

    fn drop_attempt(&mut self, id: ConnectionId) {
        self.attempts.retain(|_, attempt| attempt.connection != id);
    }

    /// The connections that carry no link.
    fn linkless(&self) -> impl Iterator<Item = (&ConnectionId, &Connection)> {
        self.connections.iter().filter(|(id, one)| self.links.get(&one.peer).is_none_or(|link| link.connection != **id))
    }

    /// True if [`Self::on_tick`] has nothing to wait for.
    pub fn is_settled(&self) -> bool {
        self.attempts.is_empty() && self.linkless().next().is_none()
    }

    /// Closes unused connections, and tries other connections for the attempts without an answer.
    pub fn on_tick(&mut self) {
        let unused = self.linkless().filter(|(_, one)| one.since.elapsed() > LINKLESS_MAX);
        for id in unused.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.abandon(id, "the connection carried no link");
        }
        let waiting: Vec<_> = self.attempts.keys().copied().collect();
        waiting.into_iter().for_each(|peer| self.next_attempt(peer));
    }
}
