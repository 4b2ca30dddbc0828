//! Decides which peers to dial, and when. The caller passes in the time and the random seed. Nothing here touches the
//! network.
//!
//! The node keeps dialling two groups. The *book* (the address book) lists the members that the replica wants links
//! with, and the *seeds* are the addresses in the configuration. The other members are *passive*: the node dials them
//! only while it has no link at all. It also dials *strangers*, which are peers that were discovered or that dialled
//! this node, and forgets those that stay unreachable.
//!
//! Each failed attempt doubles the wait, and jitter keeps the nodes from all dialling at once. During a known partition
//! (`urgent`), the waits are short. An attempt succeeds when its link has stayed up for `STABLE_MS`. A connection alone
//! proves nothing, because a peer can accept the connection and then refuse this node.
//!
//! Connections and links mean direct ones here. So the node keeps dialling a peer whose link goes through a relay.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::clock::NodeId;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use super::address::{ADDRESSES_MAX, with_peer};
use super::backoff::{Backoff, FIRST_JITTER_MS, URGENT_MS_MAX, Urgency};
use super::config::{PEERS_KNOWN_MAX, TransportLimits};
use super::dns::LOOKUP_FAILED;
use super::event::{PeerInfo, PeerState};
use super::protocol::ProtocolMismatch;

/// A link that closes within this time counts as a failed attempt. So this node also backs off from a peer that closes
/// every link at once.
const STABLE_MS: u64 = 2_000;
const NOT_GREETED: &str = "the other node closed the connection right after the handshake. If it has the setting \
    `allow`, is this node in that list? Without a key, do both nodes belong to one user?";
/// The node forgets a stranger that has been unreachable for this long.
const STRANGER_MS_MAX: u64 = 600_000;
/// With this many links to strangers, the node dials no more strangers.
const STRANGER_LINKS_MAX: usize = 32;
/// With this many connections, the node no longer searches for peers, because the connected members tell it of the
/// others.
const SEARCH_CONNECTIONS_MAX: usize = 4;
/// The maximum number of concurrent attempts. If a whole cluster starts at once, more handshakes would only time out
/// together. An attempt to dial a host that is off fails soon, so it counts towards this limit only briefly.
const DIALS_MAX: usize = 12;
/// The minimum time between two logged failures of the same peer.
const LOG_EVERY_MS: u64 = 10_000;

/// Whom an attempt to connect is for: a peer with a known id, or whichever node answers at a seed address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DialTarget {
    Peer(NodeId),
    /// A seed whose id is unknown. The value is its index in the configuration.
    Seed(usize),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dial {
    pub target: DialTarget,
    pub addresses: Vec<Multiaddr>,
}

/// The dial planner. It tracks the known peers and seed addresses with their backoff, and says which of them to dial
/// now. It also says which peers may connect.
#[derive(Debug)]
pub(super) struct DialPlanner {
    local: NodeId,
    /// The nodes that this node dials and accepts. `None` allows every node.
    pub allow: Option<BTreeSet<NodeId>>,
    blocked: BTreeSet<NodeId>,
    /// Members that this node needs no link with. It dials a few of them, if it has no link at all and the
    /// members in the book do not answer.
    pub passive_members: BTreeSet<NodeId>,
    peers: BTreeMap<NodeId, Peer>,
    seeds: Vec<Seed>,
    urgent: bool,
    backoff: Backoff,
    peers_max: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DialState {
    /// The next attempt is due at the given time.
    Waiting { at: u64 },
    /// An attempt is under way.
    Dialling { since: u64 },
    /// A connection without a link. `lost` is true if it had a link before.
    Connected { lost: bool },
    /// The connection has a link.
    Linked { since: u64 },
}

#[derive(Debug)]
struct DialAttempts {
    progress: DialState,
    failures: u32,
    /// True if another node has answered the current attempt at the peer's only address.
    is_displaced: bool,
    last_error: Option<String>,
    logged_at: Option<u64>,
}

#[derive(Debug)]
struct Peer {
    book_addresses: Option<Vec<Multiaddr>>,
    /// True if the peer has been removed from the book or from the passive members. While it is in neither, this node
    /// no longer dials it, so the peer has to dial this node.
    was_member: bool,
    discovered_addresses: Vec<Multiaddr>,
    relay: Option<NodeId>,
    /// The result of the last greeting.
    protocol: Option<Result<u16, ProtocolMismatch>>,
    attempts: DialAttempts,
    /// The time when the peer's last link ended, or when this node first learned of the peer.
    seen_at: u64,
}

#[derive(Debug)]
struct Seed {
    address: Multiaddr,
    /// The id in the configuration. It never changes.
    configured: Option<NodeId>,
    /// The id of the node that last answered at this address.
    learned: Option<NodeId>,
    is_self: bool,
    attempts: DialAttempts,
}

impl Seed {
    fn peer(&self) -> Option<NodeId> {
        self.configured.or(self.learned)
    }

    /// True if the address has a host name that the last attempt could not look up.
    fn is_unresolved(&self) -> bool {
        self.peer().is_none() && self.attempts.last_error.as_ref().is_some_and(|error| error.contains(LOOKUP_FAILED))
    }

    /// True if this node dials the address without knowing which peer is there. A node without links (`alone`) also
    /// retries a host name that led back to itself, because a name can stand for several hosts.
    fn needs_anonymous_dial(&self, alone: bool) -> bool {
        let is_name = |part| matches!(part, Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_));
        self.peer().is_none() && (!self.is_self || alone && self.address.iter().any(is_name))
    }
}

impl DialPlanner {
    pub fn new(local: NodeId, seeds: Vec<(Multiaddr, Option<NodeId>)>, limits: &TransportLimits, random: u64) -> Self {
        let seeds: Vec<_> = seeds
            .into_iter()
            .map(|(address, configured)| {
                let is_self = configured == Some(local);
                Seed { address, configured, learned: None, is_self, attempts: DialAttempts::at(0) }
            })
            .collect();
        let mut planner = Self {
            local,
            allow: None,
            blocked: BTreeSet::new(),
            passive_members: BTreeSet::new(),
            peers: BTreeMap::new(),
            seeds,
            urgent: false,
            backoff: Backoff::new(limits.backoff_ms_min, limits.backoff_ms_max, random),
            peers_max: PEERS_KNOWN_MAX,
        };
        for peer in planner.seeds.iter().filter_map(|seed| seed.configured).collect::<Vec<_>>() {
            planner.entry(peer, 0);
        }
        planner
    }

    // Settings of the node.

    pub fn set_address_book(&mut self, book: BTreeMap<NodeId, Vec<Multiaddr>>, now: u64) {
        for (id, peer) in &mut self.peers {
            if peer.book_addresses.is_some() && !book.contains_key(id) {
                peer.book_addresses = None;
                peer.was_member = true;
                peer.seen_at = now;
            }
        }
        for (id, addresses) in book {
            if let Some(peer) = self.entry(id, now) {
                // Try a new address at once, even if the old ones failed.
                let fresh = addresses.iter().any(|address| !peer.addresses().contains(&address));
                if fresh {
                    peer.attempts.bring_forward(now);
                }
                peer.book_addresses = Some(addresses);
            }
        }
    }

    pub fn set_passive_members(&mut self, spared: BTreeSet<NodeId>) {
        for id in self.passive_members.difference(&spared) {
            self.peers.get_mut(id).into_iter().for_each(|peer| peer.was_member = true);
        }
        self.passive_members = spared;
    }

    pub fn set_blocked(&mut self, blocked: BTreeSet<NodeId>, now: u64) {
        let released: Vec<_> = self.blocked.difference(&blocked).copied().collect();
        self.blocked = blocked;
        for id in released {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.attempts.failures = 0;
                peer.attempts.bring_forward(now);
            }
        }
        // A seed with an unknown id may be a peer that was just unblocked.
        for seed in &mut self.seeds {
            seed.attempts.bring_forward(now + FIRST_JITTER_MS);
        }
    }

    pub fn set_urgent(&mut self, urgent: bool, now: u64) {
        let turned_on = urgent && !self.urgent;
        self.urgent = urgent;
        if !turned_on {
            return;
        }
        for attempts in self.all_attempts() {
            if let Some(at) = attempts.waits_until() {
                // The planned times are already random. So the modulo spreads the attempts over the next second.
                attempts.bring_forward(now + at % URGENT_MS_MAX);
            }
        }
    }

    /// Returns why this node refuses links with the peer, or `None` if the peer is allowed.
    pub fn refusal_reason(&self, peer: &NodeId) -> Option<&'static str> {
        if *peer == self.local {
            Some("is this node itself")
        } else if self.blocked.contains(peer) {
            Some("is in the block list")
        } else if self.allow.as_ref().is_some_and(|allow| !allow.contains(peer)) {
            Some("is not in the allow list")
        } else {
            None
        }
    }

    pub fn admits(&self, peer: &NodeId) -> bool {
        self.refusal_reason(peer).is_none()
    }

    /// True if this node wants to open a link to the peer. A node without any link also dials the passive members.
    pub fn wants_link(&self, peer: &NodeId) -> bool {
        self.admits(peer) && (!self.passive_members.contains(peer) || self.is_alone())
    }

    /// Like [`Self::wants_link`], but stricter, for dials that Kademlia may have started. A peer that is neither in the
    /// book nor a seed is wanted only if this planner has begun an attempt for it, or while the node searches for
    /// peers.
    pub fn wants_connection(&self, id: &NodeId) -> bool {
        let is_planned =
            self.peers.get(id).is_some_and(|it| it.book_addresses.is_some() || it.attempts.waits_until().is_none());
        self.wants_link(id) && (is_planned || self.is_seed(id) || self.may_search())
    }

    /// True while this node has so few connections that it may search for more peers. Without a limit, many nodes that
    /// join at once would each connect to all the others, because they are still strangers to each other.
    pub fn may_search(&self) -> bool {
        let is_open = |peer: &&Peer| peer.is_linked() || matches!(peer.attempts.progress, DialState::Connected { .. });
        self.peers.values().filter(is_open).count() < SEARCH_CONNECTIONS_MAX
    }

    pub fn is_alone(&self) -> bool {
        self.linked().next().is_none()
    }

    pub fn is_member(&self, id: &NodeId) -> bool {
        self.peers.get(id).is_some_and(|peer| peer.book_addresses.is_some()) || self.passive_members.contains(id)
    }

    /// Drops what the planner knows about nodes that can never be members again, unless they are connected.
    pub fn forget_nodes(&mut self, is_forgotten: &dyn Fn(&NodeId) -> bool) {
        let Self { peers, seeds, .. } = self;
        let is_seed = |id: &NodeId| seeds.iter().any(|seed| seed.peer() == Some(*id));
        peers.retain(|id, peer| !is_forgotten(id) || peer.attempts.waits_until().is_none() || is_seed(id));
    }

    pub fn member_count(&self) -> usize {
        self.peers.values().filter(|peer| peer.book_addresses.is_some()).count() + self.passive_members.len()
    }

    pub fn is_linked_member(&self, id: &NodeId) -> bool {
        self.peers.get(id).is_some_and(Peer::is_linked) && self.is_member(id)
    }

    /// The peers of the book that lack a direct link. Each has a flag that is true if such a link is unlikely, because
    /// a dial has failed or no address is known.
    pub fn unlinked_members(&self) -> Vec<(NodeId, bool)> {
        let unlinked = self
            .peers
            .iter()
            .filter(|(id, peer)| peer.book_addresses.is_some() && !peer.is_linked() && self.admits(id));
        unlinked.map(|(id, peer)| (*id, peer.attempts.failures > 0 || peer.addresses().is_empty())).collect()
    }

    // Events from the network.

    /// The link with the peer now goes through this relay, or through none.
    pub fn set_relay(&mut self, id: NodeId, relay: Option<NodeId>, now: u64) {
        if let Some(peer) = self.entry(id, now)
            && std::mem::replace(&mut peer.relay, relay).is_some()
        {
            peer.attempts.bring_forward(now + URGENT_MS_MAX);
        }
    }

    pub fn on_circuit_failed(&mut self, id: &NodeId, reason: String) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.attempts.last_error = Some(reason);
        }
    }

    /// Other nodes say that the peer listens at these addresses.
    pub fn on_discovered(&mut self, id: NodeId, addresses: Vec<Multiaddr>, now: u64) {
        if addresses.is_empty() || id == self.local || self.allow.as_ref().is_some_and(|allow| !allow.contains(&id)) {
            return;
        }
        let Some(peer) = self.entry(id, now) else { return };
        let fresh: Vec<_> =
            addresses.into_iter().filter(|address| !peer.discovered_addresses.contains(address)).collect();
        if fresh.is_empty() {
            return;
        }
        // Put the newest addresses first, because a peer can move.
        peer.discovered_addresses.splice(0..0, fresh);
        peer.discovered_addresses.truncate(ADDRESSES_MAX);
        peer.attempts.bring_forward(now + FIRST_JITTER_MS);
    }

    /// A connection is open. If this node dialled, `target` is the target of that attempt.
    pub fn on_connected(&mut self, id: NodeId, target: Option<&DialTarget>, now: u64) {
        if let Some(DialTarget::Seed(index)) = target
            && let Some(seed) = self.seeds.get_mut(*index)
        {
            seed.learned = Some(id);
            seed.is_self = false;
            seed.attempts = DialAttempts::at(now);
        }
        if let Some(peer) = self.entry(id, now)
            && !peer.is_linked()
        {
            peer.attempts.progress = DialState::Connected { lost: false };
        }
    }

    /// Returns true if the result differs from the last one.
    pub fn on_negotiated(&mut self, id: NodeId, protocol: Result<u16, ProtocolMismatch>, now: u64) -> bool {
        self.entry(id, now).is_some_and(|peer| peer.protocol.replace(protocol) != Some(protocol))
    }

    pub fn on_link_up(&mut self, id: NodeId, now: u64) {
        if let Some(peer) = self.entry(id, now) {
            peer.attempts.progress = DialState::Linked { since: now };
        }
    }

    /// The link ended. If the connection is still open, the next link uses it.
    pub fn on_link_down(&mut self, id: NodeId, connected: bool, reason: &str, now: u64) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if let DialState::Linked { since } = peer.attempts.progress {
            peer.seen_at = now;
            peer.attempts.last_error = Some(reason.to_owned());
            peer.attempts.failures = if now - since >= STABLE_MS { 0 } else { peer.attempts.failures + 1 };
            peer.attempts.progress = DialState::Connected { lost: true };
        }
        if !connected && matches!(peer.attempts.progress, DialState::Connected { .. }) {
            self.schedule_redial(id, now);
        }
    }

    /// The last connection of a peer is gone. Returns the text to log if a seed has begun to refuse this node.
    pub fn on_disconnected(&mut self, id: NodeId, reason: &str, now: u64) -> Option<&'static str> {
        let is_seed = self.is_seed(&id);
        let peer = self.peers.get_mut(&id)?;
        match peer.attempts.progress {
            DialState::Linked { .. } => self.on_link_down(id, false, reason, now),
            DialState::Connected { lost } => {
                // If the connection had a link, `on_link_down` has already updated the count.
                peer.attempts.failures += u32::from(!lost);
                // A node that refuses an id learns it only at the end of the handshake, and then just hangs up.
                let is_refused = is_seed && !lost && peer.protocol.is_none();
                let before = peer.attempts.last_error.replace(if is_refused { NOT_GREETED } else { reason }.to_owned());
                self.schedule_redial(id, now);
                return (is_refused && before.as_deref() != Some(NOT_GREETED)).then_some(NOT_GREETED);
            }
            DialState::Waiting { .. } | DialState::Dialling { .. } => {}
        }
        None
    }

    fn urgency(&self) -> Urgency {
        if self.urgent { Urgency::Partition } else { Urgency::None }
    }

    fn schedule_redial(&mut self, id: NodeId, now: u64) {
        let urgency = self.urgency();
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let at = now + self.backoff.next_delay_ms(peer.attempts.failures, urgency);
        peer.attempts.progress = DialState::Waiting { at };
    }

    /// An attempt failed. Returns `true` if the failure should be logged. Reaching this node itself is not logged,
    /// because a list of seeds often contains the node's own address.
    pub fn on_dial_failed(&mut self, target: &DialTarget, reason: &str, now: u64) -> bool {
        let is_self =
            matches!(target, DialTarget::Seed(index) if self.seeds.get(*index).is_some_and(|seed| seed.is_self));
        let is_relayed =
            matches!(target, DialTarget::Peer(id) if self.peers.get(id).is_some_and(|it| it.relay.is_some()));
        let urgency = match target {
            _ if is_relayed => Urgency::None,
            DialTarget::Peer(id) if !self.is_seed(id) => self.urgency(),
            // Seeds are retried quickly: if all seeds lose their disks and no member dials them, they create a new
            // cluster.
            _ => Urgency::Seed,
        };
        let attempts = match target {
            DialTarget::Peer(id) => self.peers.get_mut(id).map(|peer| &mut peer.attempts),
            DialTarget::Seed(index) => self.seeds.get_mut(*index).map(|seed| &mut seed.attempts),
        };
        let Some(attempts) = attempts else { return false };
        let DialState::Dialling { since } = attempts.progress else { return false };
        attempts.failures += 1;
        attempts.last_error = Some(reason.to_owned());
        // The wait starts when the attempt starts. So the duration of a slow attempt counts as part of the wait.
        let at = match std::mem::take(&mut attempts.is_displaced) {
            // Another node has the peer's address now, so wait as long as possible. Each attempt costs that node a
            // handshake, and all members may try.
            true => since + self.backoff.next_delay_ms(u32::MAX, Urgency::None),
            false => since + self.backoff.next_delay_ms(attempts.failures, urgency),
        };
        attempts.progress = DialState::Waiting { at: at.max(now + FIRST_JITTER_MS) };
        let should_log =
            !is_self && !is_relayed && attempts.logged_at.is_none_or(|logged| now >= logged + LOG_EVERY_MS);
        if should_log {
            attempts.logged_at = Some(now);
        }
        should_log
    }

    /// Another node answered at this address. It may be a host that lost its disk and now has a new id.
    pub fn on_wrong_peer(&mut self, expected: NodeId, address: &Multiaddr, obtained: NodeId, now: u64) {
        if let Some(peer) = self.peers.get_mut(&expected) {
            peer.discovered_addresses.retain(|found| found != address);
            // Drop the address, because private addresses repeat in other networks. The wrong host would answer first
            // at each dial.
            peer.book_addresses
                .iter_mut()
                .filter(|book| book.len() > 1)
                .for_each(|book| book.retain(|known| known != address));
        }
        for seed in self.seeds.iter_mut().filter(|seed| seed.address == *address) {
            seed.learned = None;
            seed.is_self = obtained == self.local;
        }
        let has_no_other = self.addresses(&expected).iter().all(|known| known == address);
        self.peers.get_mut(&expected).into_iter().for_each(|peer| peer.attempts.is_displaced = has_no_other);
        self.on_discovered(obtained, vec![address.clone()], now);
    }

    /// This node dialled the address and reached itself.
    pub fn on_dialled_self(&mut self, address: &Multiaddr) {
        for peer in self.peers.values_mut() {
            peer.discovered_addresses.retain(|found| found != address);
        }
        for seed in self.seeds.iter_mut().filter(|seed| seed.address == *address) {
            seed.is_self = true;
        }
    }

    /// The transport restarted, so no peer is connected.
    pub fn reset(&mut self, now: u64) {
        self.peers.values_mut().for_each(|peer| peer.relay = None);
        for attempts in self.all_attempts() {
            attempts.progress = DialState::Waiting { at: now };
        }
    }

    // Decisions.

    /// Returns the dials that are due, and marks them as in progress. The targets that have waited longest come first,
    /// so that unreachable peers cannot use up the limit on concurrent dials.
    pub fn start_due_dials(&mut self, now: u64) -> Vec<Dial> {
        self.forget_stale_peers(now);
        let mut due: Vec<_> = self.waiting().filter(|(at, _)| *at <= now).collect();
        due.sort_unstable();
        let mut spared = 0..self.free_passive_dials();
        due.retain(|(_, target)| {
            !matches!(target, DialTarget::Peer(id) if self.passive_members.contains(id)) || spared.next().is_some()
        });
        due.truncate(self.free_dials());
        due.into_iter().filter_map(|(_, target)| self.start(target, now)).collect()
    }

    fn start(&mut self, target: DialTarget, now: u64) -> Option<Dial> {
        let (addresses, attempts) = match &target {
            DialTarget::Peer(id) => (self.addresses(id), &mut self.peers.get_mut(id)?.attempts),
            DialTarget::Seed(index) => {
                self.seeds.get_mut(*index).map(|seed| (vec![seed.address.clone()], &mut seed.attempts))?
            }
        };
        attempts.progress = DialState::Dialling { since: now };
        Some(Dial { target, addresses })
    }

    /// The time of the next call to [`start_due_dials`](Self::start_due_dials), if nothing else happens.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.waiting().map(|(at, _)| at).min().filter(|_| self.free_dials() > 0)
    }

    /// The targets that wait for an attempt, each with its time.
    fn waiting(&self) -> impl Iterator<Item = (u64, DialTarget)> {
        let dialable = self.dial_filter();
        let alone = self.is_alone();
        let peers = self.peers.iter().filter_map(move |(id, peer)| {
            let at = peer.attempts.waits_until()?;
            dialable(id, peer).then_some((at, DialTarget::Peer(*id)))
        });
        let seeds = self.seeds.iter().enumerate().filter(move |(_, seed)| seed.needs_anonymous_dial(alone));
        peers.chain(seeds.filter_map(|(index, seed)| Some((seed.attempts.waits_until()?, DialTarget::Seed(index)))))
    }

    fn free_dials(&self) -> usize {
        let all = self.peers.values().map(|peer| &peer.attempts).chain(self.seeds.iter().map(|seed| &seed.attempts));
        DIALS_MAX.saturating_sub(all.filter(|it| matches!(it.progress, DialState::Dialling { .. })).count())
    }

    fn free_passive_dials(&self) -> usize {
        let is_busy = |id: &&NodeId| self.peers.get(id).is_some_and(|peer| peer.attempts.waits_until().is_none());
        SEARCH_CONNECTIONS_MAX.saturating_sub(self.passive_members.iter().filter(is_busy).count())
    }

    /// The ids of all seeds except this node. Returns `None` until this node has a link to each of them.
    /// An optional seed is left out while its name has no address.
    pub fn seed_peers(&self, is_optional: impl Fn(&Multiaddr) -> bool) -> Option<Vec<NodeId>> {
        let is_absent = |seed: &Seed| seed.is_unresolved() && is_optional(&seed.address);
        let others = self.seeds.iter().filter(|seed| !seed.is_self && !is_absent(seed));
        others.map(|seed| seed.peer().filter(|peer| self.peers.get(peer).is_some_and(Peer::is_linked))).collect()
    }

    /// The seeds with their last errors. If the id of a seed is known, errors of that peer count, too. This node's own
    /// address is left out, unless it is the only seed.
    pub fn seed_errors(&self) -> Vec<(String, Option<String>)> {
        let error = |seed: &Seed| {
            let peer = seed.peer().and_then(|id| self.peers.get(&id)).and_then(Peer::error);
            let own = seed.is_self.then(|| "this node itself listens there".to_owned());
            own.or(peer).or_else(|| seed.attempts.last_error.clone())
        };
        let has_others = self.seeds.iter().any(|seed| !seed.is_self);
        let shown = self.seeds.iter().filter(|seed| !seed.is_self || !has_others);
        shown.map(|seed| (seed.address.to_string(), error(seed))).collect()
    }

    pub fn incompatible_peers(&self) -> Vec<(NodeId, ProtocolMismatch)> {
        self.peers.iter().filter_map(|(id, peer)| Some((*id, peer.protocol?.err()?))).collect()
    }

    pub fn incompatible_seeds(&self) -> Option<Vec<(String, ProtocolMismatch)>> {
        let others = self.seeds.iter().filter(|seed| !seed.is_self);
        others.map(|seed| Some((seed.address.to_string(), self.peers.get(&seed.peer()?)?.protocol?.err()?))).collect()
    }

    /// The table of peers. The caller adds the versions, and the byte counts of the links.
    pub fn peers(&self) -> Vec<PeerInfo> {
        let dialable = self.dial_filter();
        let rows = self.peers.iter().map(|(id, peer)| PeerInfo {
            peer: *id,
            state: match peer.attempts.progress {
                DialState::Linked { .. } => PeerState::Linked,
                DialState::Dialling { .. } | DialState::Connected { .. } => PeerState::Dialling,
                DialState::Waiting { .. } if dialable(id, peer) => PeerState::Waiting,
                DialState::Waiting { .. } => PeerState::Idle,
            },
            relay: peer.relay,
            version: None,
            protocol: peer.protocol.and_then(Result::ok),
            blocked: self.blocked.contains(id),
            addresses: self.addresses(id).iter().map(|address| with_peer(address, id)).collect(),
            bytes_in: 0,
            bytes_out: 0,
            queue_bytes: 0,
            last_error: peer.error(),
        });
        rows.collect()
    }

    /// Returns a test for the peers that this node dials. It counts the links once for all peers.
    fn dial_filter(&self) -> impl Fn(&NodeId, &Peer) -> bool {
        // Dial passive members only when no peer of the book is left to try. After a power cut, all members are alone
        // for a moment, and each would otherwise dial all the others.
        let has_hope = |(id, peer): (&NodeId, &Peer)| {
            peer.book_addresses.is_some()
                && peer.attempts.failures == 0
                && self.admits(id)
                && !peer.addresses().is_empty()
        };
        let wants_spared = self.is_alone() && !self.peers.iter().any(has_hope) && self.free_passive_dials() > 0;
        let wants_strangers = self.linked().filter(|peer| peer.book_addresses.is_none()).count() < STRANGER_LINKS_MAX;
        move |id: &NodeId, peer: &Peer| {
            let has_departed = peer.was_member && peer.book_addresses.is_none() && !self.passive_members.contains(id);
            self.admits(id)
                && (!has_departed || self.is_seed(id))
                && (wants_spared || !self.passive_members.contains(id))
                && (self.is_seed(id)
                    || (peer.book_addresses.is_some() || wants_strangers) && !peer.addresses().is_empty())
        }
    }

    fn linked(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().filter(|peer| peer.is_linked())
    }

    fn is_seed(&self, id: &NodeId) -> bool {
        self.seeds.iter().any(|seed| seed.peer() == Some(*id))
    }

    fn addresses(&self, id: &NodeId) -> Vec<Multiaddr> {
        let seeds = self.seeds.iter().filter(|seed| seed.peer() == Some(*id)).map(|seed| &seed.address);
        let known = self.peers.get(id).map(Peer::addresses).unwrap_or_default();
        let mut addresses: Vec<Multiaddr> = Vec::new();
        for address in seeds.chain(known) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses.truncate(ADDRESSES_MAX);
        addresses
    }

    /// Finds or adds the peer. Returns `None` if `id` is this node, or if the table is too full to add the peer.
    fn entry(&mut self, id: NodeId, now: u64) -> Option<&mut Peer> {
        if id == self.local {
            return None;
        }
        if !self.peers.contains_key(&id) && self.peers.len() >= self.peers_max {
            let unlinked = |peer: &Peer| peer.book_addresses.is_none() && peer.attempts.waits_until().is_some();
            let victim = self
                .peers
                .iter()
                .filter(|(id, peer)| unlinked(peer) && !self.is_seed(id))
                .max_by_key(|(_, peer)| peer.attempts.failures)
                .map(|(id, _)| *id);
            self.peers.remove(&victim?);
        }
        let attempts = DialAttempts::at(now);
        let fresh = || Peer {
            book_addresses: None,
            was_member: false,
            discovered_addresses: Vec::new(),
            relay: None,
            protocol: None,
            attempts,
            seen_at: now,
        };
        Some(self.peers.entry(id).or_insert_with(fresh))
    }

    fn forget_stale_peers(&mut self, now: u64) {
        let Self { peers, seeds, blocked, .. } = self;
        peers.retain(|id, peer| {
            peer.book_addresses.is_some()
                || peer.attempts.waits_until().is_none()
                || now < peer.seen_at + STRANGER_MS_MAX
                || blocked.contains(id)
                || seeds.iter().any(|seed| seed.peer() == Some(*id))
        });
    }

    fn all_attempts(&mut self) -> impl Iterator<Item = &mut DialAttempts> {
        let peers = self.peers.values_mut().map(|peer| &mut peer.attempts);
        peers.chain(self.seeds.iter_mut().map(|seed| &mut seed.attempts))
    }
}

impl Peer {
    fn error(&self) -> Option<String> {
        let mismatch = self.protocol.and_then(Result::err).map(|mismatch| mismatch.to_string());
        mismatch.or_else(|| self.attempts.last_error.clone())
    }

    fn addresses(&self) -> Vec<&Multiaddr> {
        self.discovered_addresses.iter().chain(self.book_addresses.iter().flatten()).collect()
    }

    fn is_linked(&self) -> bool {
        matches!(self.attempts.progress, DialState::Linked { .. })
    }
}

impl DialAttempts {
    fn at(at: u64) -> Self {
        Self {
            progress: DialState::Waiting { at },
            failures: 0,
            is_displaced: false,
            last_error: None,
            logged_at: None,
        }
    }

    fn waits_until(&self) -> Option<u64> {
        match self.progress {
            DialState::Waiting { at } => Some(at),
            _ => None,
        }
    }

    /// Ensures that a waiting attempt is due no later than `to`.
    fn bring_forward(&mut self, to: u64) {
        if let DialState::Waiting { at } = &mut self.progress {
            *at = to.min(*at);
        }
    }
}

#[cfg(test)]
mod tests;
