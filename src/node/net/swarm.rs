//! The event loop of the transport, which owns the libp2p swarm. It passes the events of libp2p to the planner (which
//! decides whom to dial), to the pairing (which chooses the connection for each link) and to the node, and carries out
//! what they decide.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use futures::StreamExt;
use libp2p::core::transport::ListenerId;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError, Swarm, SwarmEvent};
use libp2p::{Multiaddr, PeerId, identify, kad, mdns};
use tokio::sync::{mpsc, watch};

use super::address::{self, filter_dialable, is_loopback, with_peer, without_peer};
use super::config::{Error, PENDING_MAX};
use super::dial::{Dial, DialTarget};
use super::event::Event;
use super::inbox::EventSender;
use super::key;
use super::link::{EndedLink, LinkTaskContext};
use super::link_sender::{CloseRequest, request_close};
use super::nat::circuit::relay_of;
use super::nat::dial_back::KNOCKED;
use super::nat::request::OpenStream;
use super::nat::traversal::NatTraversal;
use super::pairing::Pairing;
use super::pnet::HAS_RETIRED;
use super::pnet::RETIRED;
use super::shared::TransportState;
use super::transport::{self, Behaviour, BehaviourEvent};
use super::users::OTHER_USER;

/// The interval of the upkeep while something is unfinished, such as a connection without a link.
const TICK_MS: u64 = 500;
/// The interval of the upkeep at rest. It then only forgets old peers, and starts the searches of Kademlia.
const RESTING_TICK_MS: u64 = 10_000;
/// Planning visits all peers. So the loop pauses between two plans, for 1 ms per this many members and connections.
const PEERS_PER_PAUSE_MS: usize = 50;
/// The interval between two Kademlia searches for more peers.
const WALK_EVERY: Duration = Duration::from_secs(60);

pub(super) struct SwarmLoop {
    swarm: Swarm<Behaviour>,
    shared: Arc<TransportState>,
    inbox: Arc<EventSender>,
    closing: Arc<watch::Sender<CloseRequest>>,
    ended: mpsc::Receiver<EndedLink>,
    dials: HashMap<ConnectionId, Dial>,
    /// Maps each open listener to its index in [`TransportState::listen`].
    listeners: HashMap<ListenerId, usize>,
    traversal: NatTraversal,
    /// The time of the last upkeep. All times in ms are those of [`TransportState::now_ms`].
    ticked_ms: u64,
    /// The next plan is due at this time, if nothing happens.
    plan_ms: u64,
    /// After an event, the next plan is due at this time.
    pause_end_ms: u64,
    walked: Instant,
    flushing_since: Option<Instant>,
}

/// Fails if a port is in use. libp2p listens with `SO_REUSEPORT`, so two processes on one port would share their
/// connections without an error. To detect a used port, this function binds each port once without that option.
pub(super) fn check_ports_free(addresses: &[Multiaddr]) -> Result<(), Error> {
    for address in addresses {
        if let Some(socket) = address::tcp_socket(address).filter(|socket| socket.port() != 0) {
            let refuse = |error: std::io::Error| match error.kind() {
                std::io::ErrorKind::AddrNotAvailable => Error::NoSuchAddress { address: address.to_string() },
                _ => Error::Listen { address: address.to_string(), reason: error.to_string() },
            };
            std::net::TcpListener::bind(socket).map_err(refuse)?;
        }
    }
    Ok(())
}

impl SwarmLoop {
    /// Builds the swarm and opens its listeners.
    pub fn new(
        run: LinkTaskContext,
        ended: mpsc::Receiver<EndedLink>,
        closing: Arc<watch::Sender<CloseRequest>>,
    ) -> Result<Self, Error> {
        let (traversal, circuits) = NatTraversal::new(run.shared.clone());
        let mut assembled = Self {
            shared: run.shared.clone(),
            inbox: run.inbox.clone(),
            swarm: transport::build(run, circuits)?,
            closing,
            ended,
            dials: HashMap::new(),
            listeners: HashMap::new(),
            traversal,
            ticked_ms: 0,
            plan_ms: 0,
            pause_end_ms: 0,
            walked: Instant::now(),
            flushing_since: None,
        };
        assembled.listen()?;
        Ok(assembled)
    }

    /// Opens every listener that is not open. Returns the first error.
    fn listen(&mut self) -> Result<(), Error> {
        let mut result = Ok(());
        let addresses = self.shared.listen.lock().clone();
        for (index, address) in addresses.into_iter().enumerate() {
            if self.listeners.values().any(|open| *open == index) {
                continue;
            }
            match self.swarm.listen_on(address.clone()) {
                Ok(id) => drop(self.listeners.insert(id, index)),
                Err(error) => {
                    result = result
                        .and(Err(Error::Listen { address: address.to_string(), reason: format_error_chain(&error) }));
                }
            }
        }
        result
    }

    fn pairing(&mut self) -> &mut Pairing {
        &mut self.swarm.behaviour_mut().pairing
    }

    /// Returns after a shutdown, or when the node drops its event receiver. If the loop panics, the supervisor restarts
    /// it.
    pub async fn run(mut self) {
        let inbox = self.inbox.clone();
        let shared = self.shared.clone();
        while !self.has_stopped() {
            if shared.now_ms() >= self.plan_ms {
                self.plan();
            }
            let idle = Duration::from_millis(self.plan_ms.saturating_sub(shared.now_ms()));
            tokio::select! {
                event = self.swarm.select_next_some() => self.on_event(event),
                Some(ended) = self.ended.recv() => self.pairing().on_link_ended(ended),
                Some((peer, open)) = self.traversal.stream_requests.recv() => self.open_stream(&peer, open),
                () = shared.wake.notified() => {}
                () = tokio::time::sleep(idle) => {}
                () = inbox.closed() => return,
            }
            self.plan_ms = self.pause_end_ms;
        }
    }

    /// Does all that is due, and sets the time of the next plan.
    fn plan(&mut self) {
        let now = self.shared.now_ms();
        // The node may have changed the peers that it admits.
        self.pairing().close_refused_connections();
        if now >= self.ticked_ms + TICK_MS {
            self.ticked_ms = now;
            self.on_tick();
        }
        let dial_ms = if self.flushing_since.is_none() { self.dial_due(now) } else { None };
        self.publish_addresses();
        let members = self.shared.planner.lock().member_count();
        let connections = self.pairing().connection_count();
        self.set_limits(members, connections);
        let tick_ms = self.ticked_ms + if self.is_settled() { RESTING_TICK_MS } else { TICK_MS };
        self.pause_end_ms = self.shared.now_ms() + ((members + connections) / PEERS_PER_PAUSE_MS) as u64;
        self.plan_ms = dial_ms.unwrap_or(u64::MAX).min(tick_ms).max(self.pause_end_ms);
    }

    /// True if [`Self::on_tick`] has nothing to wait for.
    fn is_settled(&self) -> bool {
        let listens = self.listeners.len() == self.shared.listen.lock().len();
        listens
            && self.flushing_since.is_none()
            && self.swarm.behaviour().pairing.is_settled()
            && self.traversal.is_settled()
            && self.shared.addresses.lock().is_settled()
    }

    /// Sets the limit of incoming handshakes, with room for each node that may still connect, and publishes the number
    /// of strangers.
    fn set_limits(&mut self, members: usize, connections: usize) {
        let free = (members + self.shared.config.limits.strangers_max).saturating_sub(connections);
        let handshakes_max = free.max(PENDING_MAX as usize);
        let strangers = self.pairing().stranger_count();
        self.shared.handshakes_max.store(handshakes_max, Relaxed);
        self.shared.strangers.store(strangers, Relaxed);
    }

    /// Tells the node at which addresses it can be dialled, and whether it can be dialled at all.
    fn publish_addresses(&self) {
        let reachability = self.shared.reachability_tracker.lock().reachability();
        self.shared.reachability.send_if_modified(|known| std::mem::replace(known, reachability) != reachability);
        let mut addresses = self.shared.addresses.lock();
        addresses.has_unreported_change = addresses.has_unreported_change && !self.inbox.try_push(Event::Listening);
    }

    fn open_stream(&mut self, peer: &NodeId, open: OpenStream) {
        if let Some((peer_id, connection)) = self.pairing().link_connection(peer) {
            self.swarm.behaviour_mut().requests.open_stream(peer_id, connection, open);
        }
    }

    /// After a request to stop, flushes the links. Returns true when all links and connections are closed, or when
    /// `shutdown_flush_max` has passed.
    fn has_stopped(&mut self) -> bool {
        assert!(!self.shared.crash.swap(false, Relaxed), "crashed for a test");
        if self.flushing_since.is_none() && self.shared.stop.load(Relaxed) {
            self.flushing_since = Some(Instant::now());
            for id in std::mem::take(&mut self.listeners).into_keys() {
                self.swarm.remove_listener(id);
            }
            request_close(&self.closing, CloseRequest::Flush);
        }
        let Some(since) = self.flushing_since else { return false };
        let is_flushed = self.pairing().link_count() == 0;
        if is_flushed {
            // Every link has written its queue. Closing the connections sends the bytes that are still in their
            // buffers.
            for peer in self.swarm.connected_peers().copied().collect::<Vec<_>>() {
                let _ = self.swarm.disconnect_peer_id(peer);
            }
        }
        is_flushed && self.pairing().connection_count() == 0
            || since.elapsed() >= self.shared.config.limits.shutdown_flush_max
    }

    /// Starts the dials that are due. Returns the time of the next one.
    fn dial_due(&mut self, now: u64) -> Option<u64> {
        self.pairing().open_wanted_links();
        self.traversal.start_due(&mut self.swarm, now);
        let due = self.shared.planner.lock().start_due_dials(now);
        for dial in due {
            let opts = match &dial.target {
                DialTarget::Peer(node) => key::peer_id(node).map(|peer| {
                    let opts = DialOpts::peer_id(peer).condition(PeerCondition::Always);
                    // If both nodes dialled from their listeners' ports, their connections would collide.
                    opts.addresses(dial.addresses.clone()).allocate_new_port().build()
                }),
                DialTarget::Seed(_) => dial
                    .addresses
                    .first()
                    .map(|address| DialOpts::unknown_peer_id().address(address.clone()).allocate_new_port().build()),
            };
            let Some(opts) = opts else {
                self.on_dial_failed(dial, "its id is not a valid key".to_owned());
                continue;
            };
            self.shared.counters.dials.add(1);
            let id = opts.connection_id();
            match self.swarm.dial(opts) {
                Ok(()) => drop(self.dials.insert(id, dial)),
                Err(error) => self.on_dial_error(dial, &error),
            }
        }
        let next = self.shared.planner.lock().next_due_ms();
        next.into_iter().chain(self.traversal.next_due_ms(now)).min()
    }

    fn on_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(event) => self.on_behaviour(event),
            SwarmEvent::ConnectionEstablished { connection_id, endpoint, .. }
                if relay_of(endpoint.get_remote_address()).is_some() =>
            {
                self.traversal.on_dial_ended(&connection_id);
            }
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, .. } => {
                let target = self.dials.remove(&connection_id).map(|dial| dial.target);
                if let Some(node) = key::node_id(&peer_id) {
                    self.shared.planner.lock().on_connected(node, target.as_ref(), self.shared.now_ms());
                }
            }
            SwarmEvent::OutgoingConnectionError { connection_id, error, .. } => {
                if let Some(dial) = self.dials.remove(&connection_id) {
                    self.on_dial_error(dial, &error);
                } else if let Some(peer) = self.traversal.on_dial_ended(&connection_id) {
                    let reason = describe_dial_error(&error);
                    tracing::debug!(peer = %peer.short(), reason, "could not connect through a relay");
                    self.shared.planner.lock().on_circuit_failed(&peer, reason);
                }
            }
            SwarmEvent::IncomingConnectionError { error, .. } if format_error_chain(&error).contains(KNOCKED) => {}
            SwarmEvent::IncomingConnectionError { send_back_addr, error, .. } => {
                self.shared.counters.refused.add(1);
                if let Some(keys) =
                    self.shared.keys.as_ref().filter(|_| format_error_chain(&error).contains(HAS_RETIRED))
                {
                    super::address::ip(&send_back_addr).into_iter().for_each(|host| keys.on_old_key(host));
                }
                tracing::debug!(address = %send_back_addr, reason = format_error_chain(&error), "refused a connection");
            }
            SwarmEvent::NewListenAddr { listener_id, address } => self.on_listening(listener_id, &address),
            SwarmEvent::ExpiredListenAddr { address, .. } => self.shared.addresses.lock().on_expired(&address),
            SwarmEvent::ListenerClosed { listener_id, reason, .. } => {
                // A shutdown has removed its listeners already.
                let is_wanted = self.listeners.remove(&listener_id).is_some();
                if is_wanted {
                    tracing::warn!(?reason, "a listener closed; it will be opened again");
                }
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(%error, "a listener reported an error"),
            _ => {}
        }
    }

    fn on_dial_error(&mut self, dial: Dial, error: &DialError) {
        {
            let mut planner = self.shared.planner.lock();
            match (error, &dial.target) {
                (DialError::WrongPeerId { obtained, address }, DialTarget::Peer(expected)) => {
                    let obtained = key::node_id(obtained).unwrap_or(*expected);
                    planner.on_wrong_peer(*expected, &without_peer(address), obtained, self.shared.now_ms());
                }
                (DialError::LocalPeerId { address }, _) => planner.on_dialled_self(&without_peer(address)),
                _ => {}
            }
        }
        self.on_dial_failed(dial, describe_dial_error(error));
    }

    fn on_dial_failed(&mut self, dial: Dial, reason: String) {
        self.shared.counters.dials_failed.add(1);
        let (tell, is_alone) = {
            let mut planner = self.shared.planner.lock();
            (planner.on_dial_failed(&dial.target, &reason, self.shared.now_ms()), planner.is_alone())
        };
        let Some(address) = dial.addresses.first().filter(|_| tell) else { return };
        let address = match &dial.target {
            DialTarget::Peer(node) => with_peer(address, node),
            DialTarget::Seed(_) => address.to_string(),
        };
        match is_alone {
            true => tracing::warn!(address, reason, "could not connect, and no other node is connected"),
            false => tracing::info!(address, reason, "could not connect"),
        }
    }

    fn on_listening(&mut self, id: ListenerId, address: &Multiaddr) {
        let index = self.listeners.get(&id).copied();
        if let (Some(index), Some(port)) = (index, address::port(address))
            && let Some(configured) = self.shared.listen.lock().get_mut(index)
        {
            *configured = address::with_port(configured, port);
        }
        // The host can get more addresses after the start.
        if self.swarm.behaviour().mdns.is_enabled() && transport::is_too_large_for_mdns() {
            self.swarm.behaviour_mut().mdns = None.into();
        }
        self.shared.addresses.lock().on_listening(index.unwrap_or(usize::MAX), address.clone());
    }

    fn on_behaviour(&mut self, event: BehaviourEvent) {
        match event {
            BehaviourEvent::Identify(identify::Event::Received { peer_id, connection_id, info }) => {
                if let Some((node, version)) = key::node_id(&peer_id).zip(info.agent_version.strip_prefix("folkmoot/"))
                {
                    self.shared.set_version(node, version);
                }
                let seen_at = self.pairing().address(&connection_id).cloned();
                self.on_discovered(peer_id, info.listen_addrs, seen_at.as_ref());
            }
            BehaviourEvent::Requests((connection, stream)) => {
                if let Some(remote) = self.pairing().remote(&connection) {
                    self.traversal.on_stream(remote, stream);
                }
            }
            BehaviourEvent::Mdns(mdns::Event::Discovered(found)) => {
                for (peer, address) in found {
                    self.on_discovered(peer, [address], None);
                }
            }
            BehaviourEvent::Kad(kad::Event::OutboundQueryProgressed {
                result: kad::QueryResult::GetClosestPeers(Ok(found)),
                ..
            }) => {
                // Other nodes reported these addresses. A loopback address is useful only if this node itself listens
                // only on loopback.
                let seen_at = self.swarm.listeners().find(|address| !is_loopback(address)).cloned();
                for peer in found.peers {
                    self.on_discovered(peer.peer_id, peer.addrs, seen_at.as_ref());
                }
            }
            _ => {}
        }
    }

    fn on_discovered(
        &mut self,
        peer: PeerId,
        claimed: impl IntoIterator<Item = Multiaddr>,
        seen_at: Option<&Multiaddr>,
    ) {
        let Some(node) = key::node_id(&peer) else { return };
        let addresses = filter_dialable(claimed, seen_at);
        if let Some(kad) = self.swarm.behaviour_mut().kad.as_mut() {
            for address in &addresses {
                kad.add_address(&peer, address.clone());
            }
        }
        self.shared.planner.lock().on_discovered(node, addresses, self.shared.now_ms());
    }

    fn on_tick(&mut self) {
        self.pairing().on_tick();
        if self.flushing_since.is_none() {
            // A listener that still fails is tried again at the next tick.
            let _ = self.listen();
            let interfaces = || if_addrs::get_if_addrs().unwrap_or_default().iter().map(|it| it.ip()).collect();
            self.shared.addresses.lock().sort_by_interface(interfaces);
        }
        if self.walked.elapsed() >= WALK_EVERY {
            self.walked = Instant::now();
            self.discover_peers();
        }
    }

    /// Asks Kademlia for more peers, unless this node has links to all members that it wants.
    fn discover_peers(&mut self) {
        let misses_peers = {
            let planner = self.shared.planner.lock();
            (planner.member_count() == 0 || !planner.unlinked_members().is_empty()) && planner.may_search()
        };
        if misses_peers && let Some(kad) = self.swarm.behaviour_mut().kad.as_mut() {
            kad.get_closest_peers(PeerId::random());
        }
    }
}

/// Formats an error and its causes as one text. Skips any cause that the text already contains.
pub(super) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

fn describe_dial_error(error: &DialError) -> String {
    let DialError::Transport(attempts) = error else { return format_error_chain(error) };
    let reasons: BTreeMap<String, String> = attempts
        .iter()
        .take(3)
        .map(|(address, error)| (without_peer(address).to_string(), describe_transport_error(error)))
        .collect();
    let lines: Vec<_> = reasons.into_iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
    lines.join("; ")
}

/// Describes the underlying I/O error. Omits libp2p's wrapper error, which adds no useful detail.
fn describe_transport_error(error: &libp2p::TransportError<std::io::Error>) -> String {
    let libp2p::TransportError::Other(error) = error else { return error.to_string() };
    let text = format_error_chain(error);
    if let Some(refusal) = [RETIRED, OTHER_USER].into_iter().find(|refusal| text.contains(refusal)) {
        return refusal.to_owned();
    }
    let reached = ["refused", "unreachable", "No route", "no answer", "no link", "the name "]
        .iter()
        .all(|word| !text.contains(word));
    match reached {
        true => {
            let advice = "Is this its port for peers, and not the port of its API? Is the cluster key the same? \
                          Without a key, do both nodes belong to one user?";
            format!("{text}. The host answered, but not as a node of this network. {advice}")
        }
        false => text,
    }
}
