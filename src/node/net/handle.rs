//! The node's interface to the transport.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::members::gate::LEVEL_OF_0_5;
use folkmoot_core::engine::members::member::Members;
use folkmoot_core::engine::message::{Lane, Reachability};
use tokio::sync::watch;

use super::address;
use super::claim::LatestClaim;
use super::event::{LinkId, PeerInfo, PeerState};
use super::faults::LinkFaults;
use super::link_sender::{CloseRequest, LinkSender, MESSAGE_BYTES, request_close};
use super::nat::routes::RelayRank;
use super::network_keys::{NetworkKeys, SharedKeys};
use super::protocol::ProtocolMismatch;
use super::shared::TransportState;
use super::statistics::Statistics;

/// The node's handle to the running transport. With it, the node sends messages, closes links, says which peers to
/// dial, and reads the state of the connections.
///
/// A handle is cheap to clone. All its methods except `shutdown` return at once. The transport stops when the receiver
/// of its events is dropped, not when the handles are dropped.
#[derive(Debug, Clone)]
pub struct TransportHandle {
    pub(super) shared: Arc<TransportState>,
    pub(super) stopped: watch::Receiver<bool>,
}

/// The reason why a message was not queued. Nothing of it was sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The link has ended. This error is harmless. The node has received or will receive `LinkDown`.
    #[error("that link with {peer} is not open")]
    UnknownLink {
        /// The other node.
        peer: NodeId,
    },
    /// The link is being closed; `LinkDown` follows.
    #[error(
        "{queued} bytes already wait for {peer}, which is too slow; the link is closed, and the peer must catch up"
    )]
    QueueFull {
        /// The other node.
        peer: NodeId,
        /// The bytes that wait for the peer.
        queued: usize,
    },
    /// The caller passed a message above the size limit. The link stays open.
    #[error("a message of {bytes} bytes, where at most {max} can be sent; split it")]
    TooLarge {
        /// The size of the message.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
}

impl TransportHandle {
    /// This node's own id.
    pub fn local_id(&self) -> NodeId {
        self.shared.local
    }

    /// Queues a control message.
    pub fn send(&self, peer: NodeId, link: LinkId, message: impl Into<Arc<[u8]>>) -> Result<(), SendError> {
        self.send_in_lane(Lane::Control, peer, link, message.into())
    }

    /// Queues a message in a lane. A shared message goes to many peers without a copy.
    pub fn send_in_lane(&self, lane: Lane, peer: NodeId, link: LinkId, message: Arc<[u8]>) -> Result<(), SendError> {
        let max = self.shared.config.limits.message_bytes_max;
        if message.len() > max {
            return Err(SendError::TooLarge { bytes: message.len(), max });
        }
        let sender = self.shared.sender(&peer).filter(|sender| sender.link == link);
        let sender = sender.ok_or(SendError::UnknownLink { peer })?;
        let bytes = message.len() + MESSAGE_BYTES;
        let sent = sender.push(peer, lane, message);
        match &sent {
            Ok(()) => self.enforce_queue_budget(bytes),
            Err(SendError::QueueFull { queued, .. }) => {
                self.close_slow(peer, &sender, format!("{queued} bytes waited for the peer, which is too slow"));
            }
            Err(_) => {}
        }
        sent
    }

    /// Closes the links with the longest queues until all queues fit into their budget. It adds up the queues only when
    /// the bytes that were queued since the last count could exceed the budget.
    fn enforce_queue_budget(&self, added: usize) {
        let max = self.shared.config.limits.queues_bytes_max;
        let mut total = self.shared.queued_bytes_bound.lock();
        *total += added;
        if *total <= max {
            return;
        }
        let senders = self.shared.senders().into_iter();
        let mut queues: Vec<_> = senders.map(|(peer, sender)| (sender.queued_bytes(), peer, sender)).collect();
        queues.sort_unstable_by_key(|(queued, ..)| *queued);
        *total = queues.iter().map(|(queued, ..)| *queued).sum();
        while *total > max
            && let Some((queued, peer, sender)) = queues.pop()
        {
            let reason = format!("over {max} bytes waited for all peers, and the most for this one: {queued}");
            tracing::warn!(peer = %peer.short(), reason, "closing the link");
            self.close_slow(peer, &sender, reason);
            *total -= queued;
        }
    }

    fn close_slow(&self, peer: NodeId, sender: &LinkSender, reason: String) {
        self.shared.unregister_link(peer, sender.link);
        self.shared.counters.queue_overflows.add(1);
        request_close(&sender.closing, CloseRequest::Now(reason));
    }

    /// Closes a link, and also its connection, which may be dead. `LinkDown` follows. A peer that this node wants is
    /// dialled again at once, unless the link was new. Does nothing if the link has ended.
    pub fn close(&self, peer: NodeId, link: LinkId, reason: &str) {
        if let Some(sender) = self.shared.sender(&peer).filter(|sender| sender.link == link) {
            request_close(&sender.closing, CloseRequest::Now(reason.to_owned()));
        }
    }

    /// Replaces the address book, which maps peers to their multiaddrs. This node never gives up dialling these peers.
    /// A peer needs no address in the book, because this node also tries the addresses that it discovers. Invalid
    /// addresses are ignored.
    pub fn set_address_book(&self, peers: BTreeMap<NodeId, Vec<String>>) {
        // The node calls this for each change of a member's document, and hardly any of them changes an address.
        let mut known = self.shared.address_book.lock();
        known.retain(|peer, (texts, _)| peers.get(peer) == Some(&*texts));
        for (peer, texts) in peers {
            known.entry(peer).or_insert_with(|| {
                let parsed = texts.iter().filter_map(|text| match address::parse(text) {
                    Ok((address, _)) => Some(address),
                    Err(error) => {
                        tracing::warn!(peer = %peer.short(), %error, "ignored an invalid address of a peer");
                        None
                    }
                });
                let addresses = address::filter_dialable(parsed, None);
                (texts, addresses)
            });
        }
        let book = known.iter().map(|(peer, (_, addresses))| (*peer, addresses.clone())).collect();
        self.shared.planner.lock().set_address_book(book, self.shared.now_ms());
        self.shared.wake.notify_one();
    }

    /// Sets the members that this node normally does not dial. It dials them only while it has no link to any peer.
    /// They can still connect to this node.
    pub fn set_passive_members(&self, peers: BTreeSet<NodeId>) {
        self.shared.planner.lock().set_passive_members(peers);
        self.shared.wake.notify_one();
    }

    /// From now on, a new link needs a version of the program that the gate admits.
    pub fn follow_gate(&self, members: &Members) {
        self.shared.oldest_protocol.store(members.oldest_protocol(), Relaxed);
        self.shared.is_gate_open_for_0_5.store(members.is_gate_open(LEVEL_OF_0_5), Relaxed);
    }

    /// Drops the addresses and the counters of nodes that can never be members again.
    pub fn forget_nodes(&self, is_forgotten: &dyn Fn(&NodeId) -> bool) {
        self.shared.planner.lock().forget_nodes(is_forgotten);
        self.shared.forget_nodes(is_forgotten);
    }

    /// Replaces the set of blocked peers. Their connections are closed at once, and new connections are refused in both
    /// directions. A peer that leaves the set is dialled at once.
    pub fn set_blocked(&self, peers: BTreeSet<NodeId>) {
        self.shared.faults.change(&self.shared, |faults| faults.blocked = peers);
    }

    /// Replaces all faults of the links. No message that is read after this call escapes them.
    pub fn set_faults(&self, new: LinkFaults) {
        self.shared.faults.change(&self.shared, |faults| *faults = new);
    }

    /// Ends all faults of the links, and from now on takes them from this file.
    pub fn follow_faults_file(&self, path: Option<PathBuf>) {
        self.shared.faults.follow(&self.shared, path);
    }

    /// Applies the file of faults now. Otherwise the transport reads it only when a message arrives.
    pub fn read_faults_file(&self) {
        self.shared.faults.change(&self.shared, |_| {});
    }

    /// Replaces the list of nodes that may connect, and disconnects all others. Returns false and changes nothing if
    /// the transport was started without a list.
    pub fn set_allowed(&self, nodes: BTreeSet<NodeId>) -> bool {
        let has_list = self.shared.config.allow.is_some();
        if has_list {
            self.shared.planner.lock().allow = Some(nodes);
            self.shared.wake.notify_one();
        }
        has_list
    }

    /// Replaces the pre-shared keys for new connections. If the current key changes, only the connections with the
    /// peers in `kept` stay open. Does nothing if the transport was started without keys.
    pub fn set_keys(&self, keys: NetworkKeys, kept: BTreeSet<NodeId>) {
        if let Some(shared) = &self.shared.keys {
            shared.set(keys, kept);
            self.shared.wake.notify_one();
        }
    }

    /// A host that has just dialled this node with a retired key.
    pub fn host_with_old_key(&self) -> Option<std::net::IpAddr> {
        self.shared.keys.as_ref()?.host_with_old_key()
    }

    /// True if a peer has recently answered that the current key is retired.
    pub fn is_key_retired(&self) -> bool {
        self.shared.keys.as_ref().is_some_and(SharedKeys::is_retired)
    }

    /// Follows the claims that other hosts send to the addresses of this node.
    pub fn subscribe_claims(&self) -> watch::Receiver<LatestClaim> {
        self.shared.latest_claim.subscribe()
    }

    /// Turns urgent mode on or off. In this mode, a failed dial is retried within 1 s, or 10 s after hours. The node
    /// uses the mode while it knows of a partition.
    pub fn set_urgent(&self, urgent: bool) {
        self.shared.planner.lock().set_urgent(urgent, self.shared.now_ms());
        self.shared.wake.notify_one();
    }

    /// The addresses that this node has bound, each ending in `/p2p/<id>`.
    pub fn listen_addresses(&self) -> Vec<String> {
        self.shared.addresses.lock().listening().map(|own| address::with_peer(own, &self.shared.local)).collect()
    }

    /// The addresses that others should dial, each ending in `/p2p/<id>`.
    pub fn addresses(&self) -> Vec<String> {
        self.shared.addresses.lock().announced().iter().map(|own| address::with_peer(own, &self.shared.local)).collect()
    }

    /// The hosts of the advertised addresses, or else of those that peers have observed. Leaves out loopback addresses.
    pub fn external_hosts(&self) -> Vec<String> {
        let external = self.shared.addresses.lock().external();
        external.iter().filter(|own| !address::is_loopback(own)).filter_map(address::host).collect()
    }

    /// True if the configuration names the addresses that others should dial.
    pub fn has_advertised_addresses(&self) -> bool {
        !self.shared.config.advertise.is_empty()
    }

    /// Follows whether the peers can dial this node.
    pub fn subscribe_reachability(&self) -> watch::Receiver<Reachability> {
        self.shared.reachability.subscribe()
    }

    /// Sets the members that this node may use as relays, each with its rank.
    pub fn set_relays(&self, relays: BTreeMap<NodeId, RelayRank>) {
        let mut known = self.shared.relays.lock();
        if *known != relays {
            *known = relays;
            self.shared.wake.notify_one();
        }
    }

    /// Sets the members that a voter reaches, although this node does not. This node connects to them through a relay,
    /// even if it is not behind a NAT.
    pub fn set_relay_only_members(&self, members: BTreeSet<NodeId>) {
        let mut known = self.shared.relay_only_members.lock();
        if *known != members {
            *known = members;
            self.shared.wake.notify_one();
        }
    }

    /// All known peers, in the order of their ids.
    pub fn peers(&self) -> Vec<PeerInfo> {
        let mut peers = self.shared.planner.lock().peers();
        for info in &mut peers {
            info.version = self.shared.version(&info.peer);
            let Some((traffic, sender)) = self.shared.traffic_and_sender(&info.peer) else { continue };
            info.bytes_in = traffic.bytes_in.get();
            info.bytes_out = traffic.bytes_out.get();
            match sender {
                Some(sender) => {
                    info.state = PeerState::Linked;
                    info.queue_bytes = sender.queued_bytes();
                }
                // The node has not received `LinkUp` yet, so it cannot send on this link.
                None if info.state == PeerState::Linked => info.state = PeerState::Dialling,
                None => {}
            }
        }
        peers
    }

    /// The nodes at the `--join` addresses, except this node. Returns `None` until all of them are linked.
    /// An optional address is left out while its host name cannot be looked up.
    pub fn seed_peers(&self, is_optional: impl Fn(&str) -> bool) -> Option<Vec<NodeId>> {
        self.shared.planner.lock().seed_peers(|address| is_optional(&address.to_string()))
    }

    /// The addresses where this node tries to join. If the last attempt at an address failed, its error is included.
    pub fn seed_errors(&self) -> Vec<(String, Option<String>)> {
        self.shared.planner.lock().seed_errors()
    }

    /// The peers that had no protocol version in common with this node at their last connection.
    pub fn incompatible_peers(&self) -> Vec<(NodeId, ProtocolMismatch)> {
        self.shared.planner.lock().incompatible_peers()
    }

    /// The `--join` addresses of other nodes. Returns `None` unless all of these nodes are incompatible.
    pub fn incompatible_seeds(&self) -> Option<Vec<(String, ProtocolMismatch)>> {
        self.shared.planner.lock().incompatible_seeds()
    }

    /// The number of connections to peers that are not members, and its limit.
    pub(crate) fn stranger_usage(&self) -> (usize, usize) {
        (self.shared.strangers.load(Relaxed), self.shared.config.limits.strangers_max)
    }

    /// The counters since the transport started.
    pub fn statistics(&self) -> Statistics {
        self.shared.counters.snapshot()
    }

    /// Sends the queued messages and closes every link and connection, within 2 s. The node can still receive the
    /// events that are left. Then the channel ends.
    pub async fn shutdown(self) {
        let _ = self.begin_shutdown().wait_for(|stopped| *stopped).await;
    }

    /// Like [`TransportHandle::shutdown`], without waiting. The result becomes true when the transport has ended.
    pub fn begin_shutdown(&self) -> watch::Receiver<bool> {
        self.shared.stop.store(true, Relaxed);
        self.shared.wake.notify_one();
        self.stopped.clone()
    }

    /// Makes the transport panic, to test its restart.
    #[doc(hidden)]
    pub fn crash_for_test(&self) {
        self.shared.crash.store(true, Relaxed);
        self.shared.wake.notify_one();
    }
}
