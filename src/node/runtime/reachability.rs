//! Passes information for NAT traversal between the network transport and the replica (the state machine that knows the
//! members). The transport finds out whether peers can dial this node, and the replica knows which members can relay
//! connections for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::{MemberAttributes, Reachability};
use folkmoot_core::engine::{Liveness, Replica};

use crate::net::RelayRank;
use crate::runtime::handle::Runtime;

/// While members are unreachable, the node checks at this interval whether a voter reaches them.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A member counts as reachable only through a voter after this many such checks in a row, because the voters notice a
/// little later than this node that a member has failed.
const RELAY_ONLY_CHECKS: u32 = 4;

/// Runs until the node stops.
pub(crate) async fn track_reachability(node: Arc<Runtime>) {
    tokio::join!(follow_reachability(&node), follow_relay_only_members(&node));
}

/// Tells the transport which members only a voter reaches.
async fn follow_relay_only_members(node: &Runtime) {
    let Some(net) = &node.io.net else { return };
    let mut looks = BTreeMap::<NodeId, u32>::new();
    let mut due = tokio::time::interval(CHECK_EVERY);
    while node.tick(&mut due).await {
        let misses_members = {
            let replica = node.replica.read();
            let unreachable = replica.membership().unreachable();
            let hidden = unreachable.iter().filter(|member| replica.membership().is_reached(member));
            looks = hidden.map(|member| (*member, looks.get(member).map_or(1, |n| n.saturating_add(1)))).collect();
            !unreachable.is_empty()
        };
        net.set_relay_only_members(
            looks.iter().filter(|(_, count)| **count >= RELAY_ONLY_CHECKS).map(|(member, _)| *member).collect(),
        );
        if !misses_members && !node.wait_for_members(|replica| !replica.membership().unreachable().is_empty()).await {
            return;
        }
    }
}

/// Passes each change of this node's reachability to the replica.
async fn follow_reachability(node: &Runtime) {
    let Some(net) = &node.io.net else { return };
    let mut changes = net.subscribe_reachability();
    loop {
        let reachability = *changes.borrow_and_update();
        if reachability == Reachability::BehindNat {
            tracing::info!(
                "some members cannot dial this node, so it uses relays, and others vote first. If that is not \
                 intended, open its port for peers, or set --advertise"
            );
        }
        let _ = node.with_replica(|replica, _| {
            let own = replica.membership().attributes(&replica.id().node);
            replica.set_attributes(MemberAttributes { reachability, ..own });
            net.set_relays(rank_relays(replica));
        });
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = node.until_stopping() => return,
        }
    }
}

/// The peers that this node may use as relays. A peer with which it needs no link does not count, because that link
/// will be closed.
pub(crate) fn rank_relays(replica: &Replica) -> BTreeMap<NodeId, RelayRank> {
    let is_reachable = |node: &NodeId| replica.membership().attributes(node).reachability == Reachability::Reachable;
    let rank = |peer: &NodeId| match replica.members().get(peer) {
        _ if replica.membership().link_liveness(peer) == Liveness::Down => RelayRank::Down,
        _ if !is_reachable(peer) => RelayRank::Doubtful,
        Some(member) if member.region == replica.config().region => RelayRank::Near,
        _ => RelayRank::Far,
    };
    let own = replica.id().node;
    // A reachable node needs circuits only to members that a voter reaches.
    if is_reachable(&own) {
        let voters = replica.consensus().voters().map(|voters| voters.nodes()).unwrap_or_default();
        return voters.into_iter().filter(|voter| *voter != own).map(|voter| (voter, rank(&voter))).collect();
    }
    let is_voter = replica.consensus().is_voter(&own);
    replica
        .peers()
        .established_ids()
        .filter(|peer| is_voter || replica.membership().wants_link(peer))
        .map(|peer| (peer, rank(&peer)))
        .collect()
}
