//! Keeps nodes out of each other's way where any of many registers will do, as with the tasks of a queue.
//!
//! A proposer that competes for a register also harms the winner, whose next decision loses its promise. But a voter
//! sees all ballots, half a round trip after they were sent. So it can tell which registers to leave alone, and it can
//! give up a request of its own long before the refusals arrive. All of this only saves time.

use std::sync::Arc;

use super::publish::plan_unpublished;
use super::requests::{Origin, QueuedRequest};
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{QuorumError, QuorumRequest};
use crate::engine::state::State;

/// Another node that has the latest ballot of a document's register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    /// That node.
    pub node: NodeId,
    /// The round trip to that node, or 0 if this node has no link to it.
    pub round_trip_ms: u64,
    /// True if it has probably got the document's lock, although the document does not show that decision yet.
    pub has_won: bool,
}

impl QueuedRequest {
    /// True if the request should end, and not compete with another proposer.
    pub(super) fn yields(&self) -> bool {
        let is_dispensable = matches!(&self.request, QuorumRequest::Fields(change) if change.yields);
        self.origin == Origin::Ahead || is_dispensable && !self.accepting
    }
}

impl Consensus {
    /// The node with the latest ballot of a document's register, as far as this node knows.
    pub fn last_proposer(&self, name: &str) -> Option<NodeId> {
        Some(self.latest_ballot(&format!("{DOCUMENT_REGISTER_PREFIX}{name}"))?.by.node)
    }

    /// True if this voter has accepted a grant of the document's lock that is newer than the document. A grant that is
    /// never decided does not count for long, because the check for unpublished values settles it.
    pub(in crate::engine) fn has_unpublished_grant(&self, name: &str, state: &State) -> bool {
        self.held.contains(name)
            && self.publish_checks.contains_key(name)
            && self
                .acceptor
                .document_register(name)
                .is_some_and(|it| !plan_unpublished(name, &it.fields, state).is_empty())
    }

    /// Ends the running request of a register if it yields, and those that would follow it only to compete. Returns
    /// true if it did.
    pub(super) fn yield_to_rival(&mut self, register: &Arc<str>, cx: &ConsensusContext<'_>) -> bool {
        let Some(running) = self.running.get_mut(register).filter(|running| running.current.yields()) else {
            return false;
        };
        let (yielding, others) = running.queue.drain(..).partition(QueuedRequest::yields);
        running.queue = others;
        self.statistics.lost += 1;
        for queued in yielding {
            self.fail(register, queued, QuorumError::Busy, cx);
        }
        self.end_undecided(register, QuorumError::Busy, cx);
        true
    }
}
