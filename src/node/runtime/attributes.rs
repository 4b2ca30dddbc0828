//! Connects the replica with the transport's support for NAT. The transport finds out whether peers can dial this node.
//! The replica knows which members suit as relays.

use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::{MemberAttributes, Reachability};
use folkmoot_core::engine::{Liveness, Replica};

use crate::net::RelayRank;
use crate::runtime::handle::Runtime;

/// Passes each change of this node's reachability to the replica.
pub(crate) async fn follow(node: Arc<Runtime>) {
    let Some(net) = &node.effects.net else { return };
    let mut changes = net.reachability();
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
            net.set_relays(relays(replica));
        });
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = node.until_stopping() => return,
        }
    }
}

/// The peers that this node may ask for circuits. A spare link does not count, because it will be closed.
pub(crate) fn relays(replica: &Replica) -> BTreeMap<NodeId, RelayRank> {
    let is_reachable = |node: &NodeId| replica.membership().attributes(node).reachability == Reachability::Reachable;
    if is_reachable(&replica.id().node) {
        return BTreeMap::new();
    }
    let rank = |peer: &NodeId| match replica.members().get(peer) {
        _ if replica.membership().link_liveness(peer) == Liveness::Down => RelayRank::Down,
        _ if !is_reachable(peer) => RelayRank::Doubtful,
        Some(member) if member.region == replica.config().region => RelayRank::Near,
        _ => RelayRank::Far,
    };
    let is_voter = replica.ballots().is_voter(&replica.id().node);
    replica
        .peers()
        .neighbours()
        .filter(|peer| is_voter || replica.membership().wants_link(peer))
        .map(|peer| (peer, rank(&peer)))
        .collect()
}
