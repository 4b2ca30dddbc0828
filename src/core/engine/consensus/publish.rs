//! Writes decided fields into their document as ordinary entries, so that every node can read them.
//!
//! The node that asked for a decision writes it into the document. But that node may die first. So each voter checks
//! later that the accepted value is in the document. If the value is missing, the voter asks a quorum for the decided
//! value and writes it.

use super::lock::RequestId;
use super::request::GUARD;
use super::{Fields, FieldsChange, QuorumRequest};
use crate::crdt::quorum::Decided;
use crate::document::Address;
use crate::document::decided::plan_decided;
use crate::document::plan::PlannedOp;
use crate::document::view::exists;
use crate::engine::Awaited;
use crate::engine::io::Now;
use crate::engine::replica::Replica;

impl Replica {
    /// Writes the decided fields that are missing in the document.
    pub(in crate::engine) fn publish(&mut self, name: &str, fields: &Fields, now: Now) {
        let Ok(address) = Address::parse(name) else { return };
        self.enforce_decided(name, fields, now);
        let planned: Vec<(&Address, PlannedOp)> =
            self.unpublished(name, fields).into_iter().map(|op| (&address, op)).collect();
        if !planned.is_empty() {
            // This fails if this node is fenced. A voter then writes the fields later.
            let _ = self.commit(&planned, Awaited::Here, now);
        }
    }

    /// The ops that write the missing decided fields. If the document does not exist, there are none: only the register
    /// holds the decided values.
    fn unpublished(&self, name: &str, fields: &Fields) -> Vec<PlannedOp> {
        let Some(document) = self.state.document(name).filter(|document| exists(document)) else { return Vec::new() };
        let planned = fields.iter().filter_map(|(field, decided)| {
            let decided = Decided { version: decided.version, value: decided.value.as_deref() };
            plan_decided(document, &self.state.replica_table, field, &decided)
        });
        let mut planned: Vec<PlannedOp> = planned.collect();
        if let Some(first) = planned.first_mut() {
            self.build_on_existence(document, &mut first.supersedes);
        }
        planned
    }

    /// The documents with a running request. This node may write to them when the result comes.
    pub fn documents_asked(&self) -> Vec<String> {
        let names = self.consensus.running.keys().filter_map(|register| register.strip_prefix(GUARD));
        names.filter(|name| self.state.is_visible(name)).map(str::to_owned).collect()
    }

    /// Runs on every tick. If a value that this voter accepted is missing in the document, the voter asks a quorum for
    /// the decided value.
    pub(super) fn publish_if_due(&mut self, now: Now) {
        let publish_checks = self.consensus.publish_checks.iter();
        let due = publish_checks.filter(|(_, due_us)| **due_us <= now.mono_us).map(|(name, _)| name.clone());
        for name in due.collect::<Vec<String>>() {
            let accepted = self.consensus.acceptor.guard(&name);
            if accepted.is_some_and(|guard| !self.unpublished(&name, &guard.fields).is_empty()) {
                // This voter does not know if the accepted value was decided, so it asks a quorum.
                let again_us = self.consensus.next_look_us(now);
                self.consensus.publish_checks.insert(name.clone(), again_us);
                let read = QuorumRequest::Fields(FieldsChange::read(RequestId(0)));
                self.drive(now, |consensus, cx| consensus.ask_about(&name, read, cx));
            } else {
                self.consensus.publish_checks.remove(&name);
            }
        }
    }
}
