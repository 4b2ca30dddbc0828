//! Lets this node leave its cluster gracefully. The node announces its departure, hands over its vote if it is a voter,
//! and stops once a remaining member has saved all its writes. A node that only stops hands over its vote too.

use std::sync::atomic::Ordering;
use std::time::Duration;

use folkmoot_contract::Left;
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::paxos::Voter;
use folkmoot_core::engine::{Liveness, Replica, write};
use folkmoot_fleet::{Host, members};

#[cfg(doc)]
use crate::Cluster;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::MembershipHandle;
use crate::data::DataNode;
use crate::runtime::handle::Runtime;
use crate::runtime::names::sorted_member_names;

/// A voter that leaves waits up to this long until it is no longer a voter.
const HANDOVER_MAX: Duration = Duration::from_secs(10);
/// A node that leaves waits up to this long until a member has saved all its writes.
const CONFIRM_MAX: Duration = Duration::from_secs(5);
/// It then waits up to this long until one of [`HISTORY_RECIPIENTS`] members has them in its history too.
const HISTORY_MAX: Duration = Duration::from_secs(3);
const HISTORY_RECIPIENTS: usize = 3;

impl MembershipHandle {
    /// See [`Cluster::leave`].
    pub async fn leave(&self) -> Result<Left, ClusterError> {
        if self.node.inner.is_stopping() {
            return Err(ClusterError::ShuttingDown);
        }
        let storage = |detail: String| ClusterError::Storage { detail };
        // After a call that failed halfway, the node is no longer a member. So skip the errors that say it is.
        let has_begun = self.node.inner.replica.read().membership().is_marked_as_left();
        if let Some(trouble) = self.node.inner.storage_trouble() {
            return Err(if has_begun { ClusterError::NotDurable(trouble) } else { storage(trouble.to_string()) });
        }
        if !has_begun {
            self.check_nothing_unsent().await?;
            check_handover(&self.node.inner.replica.read())?;
        }
        // Do not announce this node again: that would cancel the departure.
        let announced = self.state.announced_api.lock().take();
        let farewell = self.node.inner.with_replica(|replica, now| replica.announce_leaving(now))?.map_err(|error| {
            *self.state.announced_api.lock() = announced;
            match error {
                write::WriteError::Fenced { .. } => ClusterError::Fenced(error.to_string()),
                error => storage(error.to_string()),
            }
        });
        let farewell = farewell?;
        let inner = self.node.inner.clone();
        // The departure cannot be taken back. So it must continue even if the client disconnects.
        self.node
            .run_to_completion(async move {
                if let Some(seq) = farewell {
                    let durable = inner.wait_durable(|| inner.is_durable(seq), Duration::from_secs(5)).await;
                    durable.map_err(ClusterError::NotDurable)?;
                }
                // Wait even if the others have a majority now, because one of them may be leaving too.
                inner.wait_until(HANDOVER_MAX, || !has_vote_to_hand_over(&inner.replica.read())).await;
                if is_vote_needed(&inner.replica.read()) {
                    return Err(ClusterError::StillNeeded);
                }
                stop_when_confirmed(&inner).await
            })
            .await
    }
}

/// Lets a node that stops hand over its vote, and logs it if that takes too long.
pub(crate) async fn hand_over_vote(node: &DataNode) {
    if !members::hand_over_vote(node).await {
        tracing::warn!(
            "this node stops before the change of voters is complete. Before you stop another host, check with \
             `folkmoot members ls --voters` that the others have completed it"
        );
    }
}

/// Refuses new writes, and stops the node when a remaining member has all earlier ones. If no member confirms them in
/// time, the node accepts writes again.
async fn stop_when_confirmed(inner: &Runtime) -> Result<Left, ClusterError> {
    inner.leave_calls.fetch_add(1, Ordering::SeqCst);
    // A write checks `leave_calls` under the replica's lock. So this clock covers each write that was not refused.
    let last = inner.replica.read().state().clock().clone();
    let is_confirmed = || {
        let replica = inner.replica.read();
        let has_all = |id: &NodeId| replica.peers().get(id).is_some_and(|peer| peer.durable.covers_all(&last));
        let heirs = confirming_members(&replica);
        heirs.is_empty() || heirs.iter().any(has_all)
    };
    _ = inner.with_replica(|replica, now| replica.request_durable_reports(&last, now));
    if !inner.wait_until(CONFIRM_MAX, is_confirmed).await {
        inner.leave_calls.fetch_sub(1, Ordering::SeqCst);
        return Err(ClusterError::Unconfirmed);
    }
    hand_over_history(inner).await;
    // Decide this last. If two members confirm each other's departure, at least one of them has seen both by now.
    let last_copy = lasting_members(&inner.replica.read()).is_empty();
    if last_copy {
        tracing::warn!("no permanent member with a disk remains, so keep the data directory of this node");
    }
    inner.stopping.send_replace(true);
    Ok(Left { left: true, node: inner.id.node.to_string(), last_copy })
}

/// Waits a short time until a linked member has this node's writes in its history too. The data is safe by now, so the
/// wait has a limit: a member that keeps no history must not hold the node back.
async fn hand_over_history(inner: &Runtime) {
    let linked = {
        let replica = inner.replica.read();
        let heirs = confirming_members(&replica);
        Vec::from_iter(replica.peers().established_ids().filter(|id| heirs.contains(id)).take(HISTORY_RECIPIENTS))
    };
    if !linked.is_empty() && tokio::time::timeout(HISTORY_MAX, inner.io.history.hand_over(&linked)).await.is_err() {
        tracing::warn!("the cluster has all writes of this node, but its history may lack some of them");
    }
}

/// The members that may confirm the last writes of this node: the lasting ones, or any others if there is none.
fn confirming_members(replica: &Replica) -> Vec<NodeId> {
    let lasting = lasting_members(replica);
    if lasting.is_empty() { others(replica).collect() } else { lasting }
}

/// The other members whose copy of the data will last. An ephemeral member may end together with this node, and one
/// without a disk loses everything when it stops.
pub(super) fn lasting_members(replica: &Replica) -> Vec<NodeId> {
    let lasts = |id: &NodeId| !replica.members().is_ephemeral(id) && replica.membership().counts_as_copy(id);
    others(replica).filter(lasts).collect()
}

/// True if this node is a voter, and other members stay.
fn has_vote_to_hand_over(replica: &Replica) -> bool {
    is_voter(replica, &replica.id().node) && others(replica).next().is_some()
}

/// True if the members that stay can decide only with the vote of this node.
fn is_vote_needed(replica: &Replica) -> bool {
    let stays = |voter: &Voter| others(replica).any(|id| id == voter.node && is_alive(replica, &id));
    has_vote_to_hand_over(replica) && replica.consensus().voters().is_some_and(|voters| !voters.is_quorum(stays))
}

/// Fails if no member could take over the writes or the vote of this node, because members are down.
fn check_handover(replica: &Replica) -> Result<(), ClusterError> {
    let is_cut_off = others(replica).next().is_some() && !others(replica).any(|id| is_alive(replica, &id));
    if is_cut_off || !replica.membership().has_caught_up() {
        return Err(ClusterError::CutOff);
    }
    if is_vote_needed(replica) && others(replica).all(|id| replica.membership().attributes(&id).abstains) {
        return Err(ClusterError::NoSuccessor);
    }
    let down =
        sorted_member_names(replica, others(replica).filter(|id| !is_alive(replica, id) && is_voter(replica, id)));
    if down.is_empty() || !is_vote_needed(replica) { Ok(()) } else { Err(ClusterError::MembersDown(down)) }
}

/// The other members that have not left.
fn others(replica: &Replica) -> impl Iterator<Item = NodeId> {
    replica.members().present().filter(|id| *id != replica.id().node)
}

/// True if any given node is a voter. `ballots().is_voter` cannot tell that: it also compares the id of the local
/// store, so it is false for all voters but this node.
fn is_voter(replica: &Replica, node: &NodeId) -> bool {
    replica.consensus().voters().is_some_and(|voters| voters.nodes().contains(node))
}

pub(super) fn is_alive(replica: &Replica, node: &NodeId) -> bool {
    replica.membership().liveness(node) == Liveness::Alive
}
