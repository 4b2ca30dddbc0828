//! Removes a running node from its cluster.

use std::sync::atomic::Ordering;
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::consensus::Voter;
use folkmoot_core::engine::members::detector::Liveness;
use folkmoot_core::engine::{Replica, write};
use folkmoot_fleet::Host;

use crate::Broken;
#[cfg(doc)]
use crate::Cluster;
use crate::cluster::handle::Members;
use crate::runtime::handle::{Runtime, StorageTrouble};
use crate::runtime::names::names_of;

/// A voter that leaves waits up to this long until it is no longer a voter.
const HANDOVER_MAX: Duration = Duration::from_secs(10);
/// A node that leaves waits up to this long until a member has saved all its writes.
const CONFIRM_MAX: Duration = Duration::from_secs(5);

/// The reason why a node cannot leave its cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// The node is shutting down.
    #[error("this node is shutting down")]
    ShuttingDown,
    /// The departure could not be written. The node is still a member.
    #[error("this node could not record its departure: {detail}; it is still a member")]
    Storage {
        /// What went wrong.
        detail: String,
    },
    /// The node keeps running, but the members may already know that it is leaving.
    #[error("this node has begun to leave, but could not save this on its disk: {0}. Try again when the disk works")]
    NotDurable(StorageTrouble),
    /// The node is fenced, so it cannot write its departure.
    #[error("this node could not record its departure: {0}")]
    Fenced(String),
    /// These voters are down, so the others would have no majority. The node is still a member.
    #[error(
        "the other members would have no majority of the voters, because this node cannot reach {}. Bring these members \
         back, or evict them first; this node is still a member",
        .0.join(", ")
    )]
    MembersDown(Vec<String>),
    /// No other member may vote. The node is still a member.
    #[error("no other member may take over the vote. Start one with `--vote on` first; this node is still a member")]
    NoSuccessor,
    /// The node has begun to leave, but nobody has taken over its vote. It keeps running.
    #[error(
        "this node has begun to leave, but could not transfer its vote, so it keeps running. Reconnect the other \
         voters, or evict a lost voter. Then try again. If most voters are lost, read `folkmoot members recover --help`"
    )]
    StillNeeded,
    /// No other member can take the latest writes. The node is still a member.
    #[error(
        "this node cannot reach any other member, or has not caught up yet. So its latest writes could be lost. Wait, \
         repair the network, or evict the lost members; this node is still a member"
    )]
    CutOff,
    /// The node has begun to leave, but nobody has confirmed its latest writes. It keeps running.
    #[error(
        "this node has begun to leave, but no other member has confirmed its latest writes. So it keeps running: try \
         again when it can reach a member, or evict the members that are gone"
    )]
    Unconfirmed,
    /// A bug has stopped the node.
    #[error(transparent)]
    Broken(#[from] Broken),
}

impl Members {
    /// See [`Cluster::leave`].
    pub async fn leave(&self) -> Result<(), LeaveError> {
        if self.node.inner.is_stopping() {
            return Err(LeaveError::ShuttingDown);
        }
        let storage = |detail: String| LeaveError::Storage { detail };
        // After a call that failed halfway, the node is no longer a member. So skip the errors that say it is.
        let has_begun = self.node.inner.replica.read().membership().is_written_off();
        if let Some(trouble) = self.node.inner.storage_trouble() {
            return Err(if has_begun { LeaveError::NotDurable(trouble) } else { storage(trouble.to_string()) });
        }
        if !has_begun {
            check_handover(&self.node.inner.replica.read())?;
        }
        // Do not announce this node again: that would cancel the departure.
        let announced = self.state.announced_api.lock().take();
        let farewell = self.node.inner.with_replica(|replica, now| replica.announce_leaving(now))?.map_err(|error| {
            *self.state.announced_api.lock() = announced;
            match error {
                write::WriteError::Fenced { .. } => LeaveError::Fenced(error.to_string()),
                error => storage(error.to_string()),
            }
        });
        let (farewell, inner) = (farewell?, self.node.inner.clone());
        // The departure cannot be taken back. So it must continue even if the client disconnects.
        self.node
            .to_end(async move {
                if let Some(seq) = farewell {
                    let durable = inner.wait_durable(|| inner.is_durable(seq), Duration::from_secs(5)).await;
                    durable.map_err(LeaveError::NotDurable)?;
                }
                // Wait even if the others have a majority now, because one of them may be leaving too.
                inner.wait_until(HANDOVER_MAX, || !has_vote_to_hand_over(&inner.replica.read())).await;
                if is_vote_needed(&inner.replica.read()) {
                    return Err(LeaveError::StillNeeded);
                }
                stop_when_confirmed(&inner).await
            })
            .await
    }
}

/// Refuses new writes, and stops the node when a remaining member has all earlier ones. If no member confirms them in
/// time, the node accepts writes again.
async fn stop_when_confirmed(inner: &Runtime) -> Result<(), LeaveError> {
    inner.leave_calls.fetch_add(1, Ordering::SeqCst);
    // A write checks `leave_calls` under the replica's lock. So this clock covers each write that was not refused.
    let last = inner.replica.read().state().clock.clone();
    let is_confirmed = || {
        let replica = inner.replica.read();
        let has_all = |id: NodeId| replica.peers().get(&id).is_some_and(|peer| peer.durable.covers_all(&last));
        others(&replica).next().is_none() || others(&replica).any(has_all)
    };
    if !inner.wait_until(CONFIRM_MAX, is_confirmed).await {
        inner.leave_calls.fetch_sub(1, Ordering::SeqCst);
        return Err(LeaveError::Unconfirmed);
    }
    inner.stopping.send_replace(true);
    Ok(())
}

/// True if this node is a voter, and other members stay.
fn has_vote_to_hand_over(replica: &Replica) -> bool {
    is_voter(replica, &replica.id().node) && others(replica).next().is_some()
}

/// True if the members that stay can decide only with the vote of this node.
fn is_vote_needed(replica: &Replica) -> bool {
    let stays = |voter: &Voter| others(replica).any(|id| id == voter.node && is_alive(replica, &id));
    has_vote_to_hand_over(replica) && replica.ballots().voters().is_some_and(|voters| !voters.is_quorum(stays))
}

/// Fails if no member could take over the writes or the vote of this node, because members are down.
fn check_handover(replica: &Replica) -> Result<(), LeaveError> {
    let is_cut_off = others(replica).next().is_some() && !others(replica).any(|id| is_alive(replica, &id));
    if is_cut_off || !replica.membership().has_caught_up() {
        return Err(LeaveError::CutOff);
    }
    if is_vote_needed(replica) && others(replica).all(|id| replica.membership().standing(&id).abstains) {
        return Err(LeaveError::NoSuccessor);
    }
    let down = names_of(replica, others(replica).filter(|id| !is_alive(replica, id) && is_voter(replica, id)));
    if down.is_empty() || !is_vote_needed(replica) { Ok(()) } else { Err(LeaveError::MembersDown(down)) }
}

/// The other members that have not left.
fn others(replica: &Replica) -> impl Iterator<Item = NodeId> {
    replica.members().present().filter(|id| *id != replica.id().node)
}

/// `ballots().is_voter` also compares the id of the local store, so it is false for all other voters.
fn is_voter(replica: &Replica, node: &NodeId) -> bool {
    replica.ballots().voters().is_some_and(|voters| voters.nodes().contains(node))
}

fn is_alive(replica: &Replica, node: &NodeId) -> bool {
    replica.membership().liveness(node) == Liveness::Alive
}
