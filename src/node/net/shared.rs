//! The shared state of the handle, the swarm loop and the links. It outlives the loop. So the address book, the blocked
//! peers, the counters and the ports survive a restart of the transport.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize};
use std::time::Instant;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Reachability;
use libp2p::Multiaddr;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::claim::LatestClaim;
use super::config::{Config, PEERS_KNOWN_MAX, PENDING_MAX};
use super::dial::DialPlanner;
use super::event::LinkId;
use super::faults::FaultInjector;
use super::link_sender::{LinkSender, PeerTraffic};
use super::nat::dial_back::DialBackToken;
use super::nat::reachability::ReachabilityTracker;
use super::nat::routes::RelayRank;
use super::network_keys::SharedKeys;
use super::own_addresses::OwnAddresses;
use super::protocol::ProtocolRange;
use super::statistics::Counters;

/// A peer can report any text as its version. Real versions are much shorter.
const VERSION_BYTES_MAX: usize = 64;

/// One peer's entry in the address book: its addresses as the node gave them, and the parsed ones that are worth
/// dialling.
type BookEntry = (Vec<String>, Vec<Multiaddr>);

/// The state that the transport's handle, its swarm loop and its links share. It survives a restart of the loop.
pub(super) struct TransportState {
    pub config: Config,
    /// `None` if this network has no key. A running transport can replace its key, but cannot add or remove it.
    pub keys: Option<SharedKeys>,
    pub local: NodeId,
    pub planner: Mutex<DialPlanner>,
    /// The listen addresses of the configuration. A port 0 is replaced by the port that the system chose, so that a
    /// restarted listener uses the same port.
    pub listen: Mutex<Vec<Multiaddr>>,
    pub addresses: Mutex<OwnAddresses>,
    /// Identifies this process when a peer dials it back.
    pub dial_back_token: DialBackToken,
    pub reachability_tracker: Mutex<ReachabilityTracker>,
    /// Publishes the conclusion of `reachability_tracker`.
    pub reachability: watch::Sender<Reachability>,
    /// The address book, as the node gave it last.
    pub address_book: Mutex<BTreeMap<NodeId, BookEntry>>,
    pub relays: Mutex<BTreeMap<NodeId, RelayRank>>,
    /// The members that a voter reaches, although this node does not.
    pub relay_only_members: Mutex<BTreeSet<NodeId>>,
    /// The number of connections to peers that are not members. The loop updates it.
    pub strangers: AtomicUsize,
    /// The current limit of incoming handshakes. The loop updates it.
    pub handshakes_max: AtomicUsize,
    /// An upper bound on the bytes in all send queues. Each queued message raises it, and it falls only when the queues
    /// are counted again.
    pub queued_bytes_bound: Mutex<usize>,
    /// This node no longer offers older versions of the protocol.
    pub oldest_protocol: AtomicU16,
    /// True once this node knows that its cluster has shut out version 0.4.
    pub is_gate_open_for_0_5: AtomicBool,
    pub counters: Counters,
    pub faults: FaultInjector,
    pub latest_claim: watch::Sender<LatestClaim>,
    /// Wakes the loop after a setting here has changed.
    pub wake: Notify,
    pub stop: AtomicBool,
    pub crash: AtomicBool,
    peers: RwLock<BTreeMap<NodeId, Peer>>,
    last_link: AtomicU64,
    started: Instant,
}

/// Does not print the key, so that it cannot get into a log.
impl fmt::Debug for TransportState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("config", &self.config).field("local", &self.local).finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct Peer {
    traffic: Arc<PeerTraffic>,
    sender: Option<Arc<LinkSender>>,
    version: Option<String>,
}

impl TransportState {
    pub fn new(
        config: Config,
        listen: Vec<Multiaddr>,
        advertised: Vec<Multiaddr>,
        local: NodeId,
        planner: DialPlanner,
    ) -> Self {
        Self {
            keys: config.keys.clone().map(SharedKeys::new),
            faults: FaultInjector::new(config.faults_file.clone()),
            config,
            local,
            planner: Mutex::new(planner),
            listen: Mutex::new(listen),
            addresses: Mutex::new(OwnAddresses::new(advertised)),
            dial_back_token: rand::random(),
            reachability_tracker: Mutex::default(),
            reachability: watch::Sender::default(),
            address_book: Mutex::default(),
            relays: Mutex::default(),
            relay_only_members: Mutex::default(),
            strangers: AtomicUsize::new(0),
            handshakes_max: AtomicUsize::new(PENDING_MAX as usize),
            queued_bytes_bound: Mutex::new(0),
            oldest_protocol: AtomicU16::new(0),
            is_gate_open_for_0_5: AtomicBool::new(false),
            counters: Counters::default(),
            latest_claim: watch::Sender::default(),
            wake: Notify::new(),
            stop: AtomicBool::new(false),
            crash: AtomicBool::new(false),
            peers: RwLock::default(),
            last_link: AtomicU64::new(0),
            started: Instant::now(),
        }
    }

    /// The milliseconds since the transport first started. The planner uses them as its clock.
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// The versions that this node offers now.
    pub fn protocols(&self) -> ProtocolRange {
        let ProtocolRange { oldest, newest } = self.config.protocols;
        ProtocolRange { oldest: oldest.max(self.oldest_protocol.load(Relaxed)).min(newest), newest }
    }

    /// True if the writes of this node would make a peer with this offer cut off its members of 0.4, although nobody
    /// has decided that. A node of 0.5 offers their protocol until its gate opens.
    pub fn refuses_closed_gate(&self, theirs: ProtocolRange) -> bool {
        theirs.oldest < ProtocolRange::SUPPORTED.oldest && !self.is_gate_open_for_0_5.load(Relaxed)
    }

    pub fn new_link_id(&self) -> LinkId {
        LinkId(self.last_link.fetch_add(1, Relaxed) + 1)
    }

    pub fn traffic(&self, peer: NodeId) -> Arc<PeerTraffic> {
        self.with_peer(peer, |peer| peer.traffic.clone())
    }

    pub fn set_version(&self, peer: NodeId, version: &str) {
        let version = version[..version.floor_char_boundary(VERSION_BYTES_MAX)].to_owned();
        self.with_peer(peer, |peer| peer.version = Some(version));
    }

    pub fn version(&self, peer: &NodeId) -> Option<String> {
        self.peers.read().get(peer)?.version.clone()
    }

    fn with_peer<T>(&self, peer: NodeId, change: impl FnOnce(&mut Peer) -> T) -> T {
        let mut peers = self.peers.write();
        if peers.len() >= PEERS_KNOWN_MAX && !peers.contains_key(&peer) {
            peers.retain(|_, peer| peer.sender.is_some());
        }
        change(peers.entry(peer).or_default())
    }

    pub fn forget_nodes(&self, is_forgotten: &dyn Fn(&NodeId) -> bool) {
        self.peers.write().retain(|id, peer| peer.sender.is_some() || !is_forgotten(id));
    }

    /// From now on messages may be sent on this link.
    pub fn register_link(&self, peer: NodeId, sender: Arc<LinkSender>) {
        self.peers.write().entry(peer).or_default().sender = Some(sender);
    }

    /// From now on no messages may be sent on this link. Does nothing if another link has replaced it.
    pub fn unregister_link(&self, peer: NodeId, link: LinkId) {
        if let Some(peer) = self.peers.write().get_mut(&peer)
            && peer.sender.as_ref().is_some_and(|sender| sender.link == link)
        {
            peer.sender = None;
        }
    }

    pub fn sender(&self, peer: &NodeId) -> Option<Arc<LinkSender>> {
        self.peers.read().get(peer)?.sender.clone()
    }

    /// The senders of all open links.
    pub fn senders(&self) -> Vec<(NodeId, Arc<LinkSender>)> {
        self.peers.read().iter().filter_map(|(id, peer)| Some((*id, peer.sender.clone()?))).collect()
    }

    /// Returns the traffic counters of `peer`, and the sender of its link if a link is open.
    pub fn traffic_and_sender(&self, peer: &NodeId) -> Option<(Arc<PeerTraffic>, Option<Arc<LinkSender>>)> {
        self.peers.read().get(peer).map(|peer| (peer.traffic.clone(), peer.sender.clone()))
    }
}
