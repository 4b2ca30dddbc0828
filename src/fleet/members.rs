//! The workflows that change the roles of members: the eviction of a lost member, whose rules are in
//! [`eviction`](folkmoot_core::engine::members::eviction), and the handover of a vote at a stop.

use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::members::eviction::{EvictionNotAgreed, NotLost};
use folkmoot_core::engine::members::member::DepartureKind;
use folkmoot_core::engine::paxos::QuorumRequest;

use crate::deciding::DecideError;
use crate::host::{Host, timeout_at};
use crate::upkeep::UpkeepHost;
use crate::write::WriteError;

/// A node that stops waits at most this long for the voters. A handover usually takes a second or two, and Docker kills
/// a process 10 s after SIGTERM.
pub const HANDOVER_MAX: Duration = Duration::from_secs(5);
/// The interval at which it checks whether they still need it.
const HANDOVER_CHECK: Duration = Duration::from_millis(10);

/// The reason why a member was not evicted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EvictError {
    /// The member does not count as lost, so the voters were not asked.
    #[error(transparent)]
    NotLost(#[from] NotLost),
    /// The voters did not confirm the eviction.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// The voters have agreed, but the member's document could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Asks a quorum to evict a member, and then records its departure. `by` names who asks.
pub async fn evict<H: Host>(host: &H, member: NodeId, by: &str) -> Result<(), EvictError> {
    let request = host.new_request_id();
    let now = host.now();
    let (address, change) =
        host.read_replica(|replica| replica.membership().plan_eviction(&member, by, request, now))?;
    if host.is_stopping() {
        return Err(DecideError::ShuttingDown.into());
    }
    let own = host.clone();
    // If the client disconnects after the decision, the departure is still written.
    host.run_to_completion(async move {
        let outcome = own.propose(address.as_str(), QuorumRequest::Fields(change)).await;
        own.read_replica(|replica| replica.membership().check_eviction_agreed(&outcome)).map_err(
            |error| match error {
                EvictionNotAgreed::Quorum(error) => DecideError::Quorum(error),
                EvictionNotAgreed::Held { holder, token } => {
                    DecideError::Held { address: address.clone(), holder, token }
                }
            },
        )?;
        own.edit(&address, DepartureKind::Lost.edits())?;
        Ok(own.wait_durable().await?)
    })
    .await
}

/// Tells the peers that this node stops, and hands over its vote if it has one and another member can take it. Every
/// orderly stop runs this before it closes the links. Returns false if the voters still need this node after
/// [`HANDOVER_MAX`].
pub async fn hand_over_vote<H: UpkeepHost>(host: &H) -> bool {
    let deadline = host.monotonic_now() + HANDOVER_MAX;
    let handover = async {
        // A broken node has no replica to ask, and cannot help the voters.
        while host.with_replica(Replica::prepare_stop) == Some(false) {
            host.sleep(HANDOVER_CHECK).await;
        }
    };
    if host.planted(Mutant::HandoverEndless) {
        handover.await;
        return true;
    }
    timeout_at(host, deadline, handover).await.is_some()
}
