//! NAT traversal within the swarm loop. It asks peers to dial this node back, opens relayed connections (*circuits*) to
//! members that it cannot dial, and serves the same requests for its peers.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::LinkId;
use folkmoot_core::engine::message::Reachability;
use futures::AsyncWriteExt;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, Swarm};
use libp2p::{PeerId, Stream};
use tokio::sync::{Semaphore, mpsc};

use super::circuit::{self, CircuitTransport};
use super::dial_back::DialBack;
use super::relay::Relay;
use super::request::{self, NatRequest, NatRequester, OpenStream};
use super::routes::{CircuitPlanner, RelayRank};
use crate::net::backoff::Backoff;
use crate::net::config::PENDING_MAX;
use crate::net::key;
use crate::net::pairing::{Pairing, RemotePeer};
use crate::net::shared::TransportState;
use crate::net::transport::Behaviour;

/// The most peers that this node dials back at once. Each needs a socket for each of its addresses. Others wait.
const DIAL_BACKS_MAX: usize = 64;

pub(in crate::net) struct NatTraversal {
    task_context: Arc<NatTaskContext>,
    circuit_planner: CircuitPlanner,
    /// The target of each circuit that is being opened.
    dials: HashMap<ConnectionId, NodeId>,
    /// The streams that tasks wait for.
    pub stream_requests: mpsc::Receiver<(NodeId, OpenStream)>,
}

/// The state that the async tasks of NAT traversal share. Each task sends or answers one request, for a dial-back or a
/// relayed connection, and ends with the stream of that request.
struct NatTaskContext {
    shared: Arc<TransportState>,
    requester: NatRequester,
    relay: Relay,
    circuits: mpsc::Sender<(PeerId, Stream)>,
    dial_backs: Semaphore,
}

impl NatTraversal {
    /// Also returns the transport for circuits.
    pub fn new(shared: Arc<TransportState>) -> (Self, CircuitTransport) {
        let (open, stream_requests) = mpsc::channel(PENDING_MAX as usize);
        let (circuits, incoming) = mpsc::channel(PENDING_MAX as usize);
        let requester = NatRequester(open);
        let limits = &shared.config.limits;
        let circuit_planner = CircuitPlanner::new(
            shared.local,
            Backoff::new(limits.backoff_ms_min, limits.backoff_ms_max, rand::random()),
        );
        let relay = Relay::new(shared.clone(), requester.clone());
        let dial_backs = Semaphore::new(DIAL_BACKS_MAX);
        let task_context =
            Arc::new(NatTaskContext { shared, requester: requester.clone(), relay, circuits, dial_backs });
        (
            Self { task_context, circuit_planner, dials: HashMap::new(), stream_requests },
            CircuitTransport { requester, incoming },
        )
    }

    /// Starts the tests and the circuits that are due.
    pub fn start_due(&mut self, swarm: &mut Swarm<Behaviour>, now: u64) {
        let pairing = &mut swarm.behaviour_mut().pairing;
        let due = self.task_context.shared.reachability_tracker.lock().take_due_requests(&pairing.links(), now);
        for (peer, link) in due {
            tokio::spawn(self.task_context.clone().test_addresses(peer, link));
        }
        self.update_relays(pairing, now);
        let wanted = self.members_needing_circuit(pairing);
        for (target, relay) in self.circuit_planner.start_due_dials(&wanted, now) {
            match dial(swarm, &target, &relay) {
                Some(id) => drop(self.dials.insert(id, target)),
                None => self.circuit_planner.on_dial_ended(&target),
            }
        }
    }

    pub fn next_due_ms(&self, now: u64) -> Option<u64> {
        self.circuit_planner
            .next_due_ms(now)
            .into_iter()
            .chain(self.task_context.shared.reachability_tracker.lock().next_due_ms(now))
            .min()
    }

    pub fn is_settled(&self) -> bool {
        self.circuit_planner.is_settled()
    }

    /// A dial has ended. If it was for a circuit, returns its target.
    pub fn on_dial_ended(&mut self, id: &ConnectionId) -> Option<NodeId> {
        self.dials.remove(id).inspect(|target| self.circuit_planner.on_dial_ended(target))
    }

    /// A peer has opened a stream.
    pub fn on_stream(&self, remote: RemotePeer, stream: Stream) {
        tokio::spawn(self.task_context.clone().answer(remote, stream));
    }

    fn update_relays(&mut self, pairing: &mut Pairing, now: u64) {
        let shared = &self.task_context.shared;
        let mut relays = shared.relays.lock().clone();
        relays.retain(|relay, _| shared.planner.lock().is_linked_member(relay));
        // The connection of a relay that has lost its power would time out only after several seconds.
        if relays.values().any(|rank| *rank <= RelayRank::Far) {
            pairing.close_circuits(|relay| relays.get(relay) == Some(&RelayRank::Down));
        }
        relays.retain(|_, rank| *rank != RelayRank::Down);
        self.circuit_planner.set_relays(relays, now);
    }

    /// The members that need a circuit, and for each whether a direct dial has failed. Usually the members can dial a
    /// reachable node, so one without a link is off. That is not so if a voter reaches it.
    fn members_needing_circuit(&self, pairing: &Pairing) -> Vec<(NodeId, bool)> {
        let reachability = self.task_context.shared.reachability_tracker.lock().reachability();
        let hidden = self.task_context.shared.relay_only_members.lock().clone();
        if reachability == Reachability::Reachable && hidden.is_empty() {
            return Vec::new();
        }
        let mut wanted = self.task_context.shared.planner.lock().unlinked_members();
        let connected = pairing.connected_peers();
        wanted.retain(|(member, has_failed)| {
            let needs_circuit = match reachability {
                Reachability::Reachable => *has_failed && hidden.contains(member),
                other => *has_failed || other == Reachability::BehindNat,
            };
            needs_circuit && !connected.contains(member)
        });
        wanted
    }
}

fn dial(swarm: &mut Swarm<Behaviour>, target: &NodeId, relay: &NodeId) -> Option<ConnectionId> {
    let opts = DialOpts::peer_id(key::peer_id(target)?).condition(PeerCondition::Always);
    let opts = opts.addresses(vec![circuit::address(key::peer_id(relay)?)]).build();
    let id = opts.connection_id();
    swarm.dial(opts).ok().map(|()| id)
}

impl NatTaskContext {
    async fn test_addresses(self: Arc<Self>, peer: NodeId, link: LinkId) {
        let shared = &self.shared;
        let addresses = shared.addresses.lock().dial_back_candidates();
        let request = NatRequest::DialBack(DialBack { token: shared.dial_back_token, addresses });
        let asking = async {
            let mut stream = self.requester.send(peer, &request).await?;
            request::read::<Option<String>>(&mut stream).await
        };
        let answer = asking.await;
        tracing::debug!(peer = %peer.short(), ?answer, "asked a peer to dial back");
        if let Ok(Some(address)) = &answer {
            shared.addresses.lock().on_observed(address);
        }
        shared.reachability_tracker.lock().on_answer(&peer, link, answer.ok().map(|at| at.is_some()), shared.now_ms());
        shared.wake.notify_one();
    }

    async fn answer(self: Arc<Self>, remote: RemotePeer, mut stream: Stream) -> io::Result<()> {
        let request = request::read(&mut stream).await?;
        match request {
            NatRequest::Relay(to) => self.relay.serve(remote.peer, to, stream).await,
            NatRequest::Circuit => {
                // This fails only if the transport has ended.
                let _ = self.circuits.send((remote.peer_id, stream)).await;
                Ok(())
            }
            NatRequest::DialBack(request) => {
                let reached = if remote.was_dialled {
                    Some(remote.address)
                } else {
                    let _permit = self.dial_backs.acquire().await;
                    request.run(&remote.address).await
                };
                request::write(&mut stream, &reached.map(|address| address.to_string())).await?;
                stream.close().await
            }
        }
    }
}
