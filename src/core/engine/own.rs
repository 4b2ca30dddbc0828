//! The writes that a node makes by itself on a tick. They record escalations, results of votes, audit anchors, the
//! acceptor's store id, the opening of the gate, and reports of partitions.

use serde_json::json;

use super::conflicts::escalation;
use super::members::member;
use super::{Awaited, Now, Replica};
use crate::clock::NodeId;
use crate::document::{Edit, Write};

/// A write that a node makes by itself. Each is one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnWrite {
    /// Escalates the conflicts with these ids.
    Escalations(Vec<String>),
    Anchor,
    /// Records the outcome of the vote on the conflict with this id.
    Vote(String),
    Store,
    /// Records that the gate is open.
    Gate,
    /// Reduces the documents of these departed members.
    Departed(Vec<NodeId>),
    /// Writes the partition report with this id.
    Observation(String),
}

impl Replica {
    /// The writes that are due now.
    pub fn own_writes(&self, now: Now) -> Vec<OwnWrite> {
        let escalated: Vec<String> = self.escalations_due(now).into_iter().map(|conflict| conflict.id).collect();
        let mut due = Vec::new();
        due.extend(Some(escalated).filter(|conflicts| !conflicts.is_empty()).map(OwnWrite::Escalations));
        due.extend(self.is_anchor_due(now).then_some(OwnWrite::Anchor));
        due.extend(self.consensus.votes_decided().map(OwnWrite::Vote));
        due.extend(self.is_store_unpublished().then_some(OwnWrite::Store));
        due.extend(self.is_gate_record_due(now).then_some(OwnWrite::Gate));
        due.extend(self.observation_due(now).map(OwnWrite::Observation));
        due.extend(self.departures_due(now).map(OwnWrite::Departed));
        due
    }

    pub fn write_own(&mut self, own: &OwnWrite, now: Now) {
        match own {
            OwnWrite::Escalations(_) => self.escalate_if_due(now),
            OwnWrite::Anchor => self.publish_anchor_if_due(now),
            OwnWrite::Vote(conflict) => self.settle_vote(conflict, now),
            OwnWrite::Departed(nodes) => self.reduce_departed(nodes, now),
            OwnWrite::Store => self.tell_store(now),
            OwnWrite::Gate => self.record_gate(now),
            OwnWrite::Observation(id) => self.tell_observation(id, now),
        }
    }

    /// The documents that this write changes.
    pub fn documents_of(&self, own: &OwnWrite) -> Vec<String> {
        let note = |id: &String| format!("{}/{id}", escalation::COLLECTION);
        match own {
            OwnWrite::Escalations(conflicts) => conflicts.iter().map(note).collect(),
            OwnWrite::Anchor | OwnWrite::Store | OwnWrite::Gate => {
                vec![format!("{}/{}", member::COLLECTION, self.id.node)]
            }
            OwnWrite::Departed(nodes) => nodes.iter().map(|node| format!("{}/{node}", member::COLLECTION)).collect(),
            OwnWrite::Vote(id) => {
                let document = self.conflicts.get(id).map(|conflict| conflict.document.clone());
                document.into_iter().chain([note(id)]).collect()
            }
            OwnWrite::Observation(id) => self.documents_of_report(id),
        }
    }

    /// Returns true if the acceptor's store id differs from the store id in this node's member document.
    fn is_store_unpublished(&self) -> bool {
        let told = self.members.get(&self.id.node).filter(|member| !member.left).and_then(|member| member.acceptor);
        told.is_some_and(|told| told != self.consensus.store())
    }

    fn tell_store(&mut self, now: Now) {
        let Ok(address) = self.member_address(self.id.node) else { return };
        let set = Edit::Set { field: "acceptor".into(), value: json!(self.consensus.store().to_string()) };
        // The write fails if this node is fenced. The next tick tries again.
        let _ = self.write(&[(address, Write::Edits(vec![set]))], Awaited::Here, now);
    }
}
