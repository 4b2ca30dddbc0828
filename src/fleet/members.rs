//! The workflow that evicts a lost member from the cluster: it asks a quorum, and then records the departure.
//! [`eviction`](folkmoot_core::engine::members::eviction) has the rules.

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::members::eviction::{EvictionNotAgreed, NotLost};
use folkmoot_core::engine::members::member::DepartureKind;
use folkmoot_core::engine::paxos::QuorumRequest;

use crate::deciding::DecideError;
use crate::host::Host;
use crate::write::WriteError;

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
