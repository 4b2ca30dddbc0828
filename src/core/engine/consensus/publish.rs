//! Writes the fields that the voters have decided into their document, as ordinary replicated entries, so that every
//! node can read them without asking a quorum.
//!
//! The node that asked for a decision writes it into the document. But that node may die first. So each voter checks
//! later that the accepted value is in the document. If the value is missing, the voter asks a quorum for the decided
//! value and writes it.

use super::owners::{self, are_of_predecessor};
use super::{Consensus, ConsensusContext};
use crate::crdt::quorum::DecidedEntry;
use crate::document::decided::{OWNERS, plan_decided};
use crate::document::plan::PlannedOp;
use crate::document::view::exists;
use crate::engine::io::Now;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{DecidedFields, FieldsChange, QuorumRequest};
use crate::engine::state::State;

/// The ops that write the missing decided fields. If the document does not exist, there are none: only the register
/// holds the decided values.
pub fn plan_unpublished(name: &str, fields: &DecidedFields, state: &State) -> Vec<PlannedOp> {
    let document = state.document(name).filter(|it| exists(it) && !are_of_predecessor(name, fields, state));
    let Some(document) = document else { return Vec::new() };
    let planned = fields.iter().filter(|(field, _)| *field != OWNERS).filter_map(|(field, decided)| {
        let decided = DecidedEntry { version: decided.version, value: decided.value.as_deref() };
        plan_decided(document, state.replica_table(), field, &decided)
    });
    let mut ops = Vec::from_iter(planned);
    ops.extend(owners::plan(document, fields, !ops.is_empty(), state));
    ops
}

impl Consensus {
    /// The documents with a running request. This node may write to them when the result comes.
    pub fn documents_with_requests(&self, state: &State) -> Vec<String> {
        let names = self.running.keys().filter_map(|register| register.strip_prefix(DOCUMENT_REGISTER_PREFIX));
        names.filter(|name| state.is_visible(name)).map(str::to_owned).collect()
    }

    /// The documents for which [`Consensus::check_published`] is due.
    pub(in crate::engine) fn publish_checks_due(&self, now: Now) -> Vec<String> {
        let due = self.publish_checks.iter().filter(|(_, due_us)| **due_us <= now.mono_us);
        due.map(|(name, _)| name.clone()).collect()
    }

    /// If a value that this voter accepted is missing in the document, asks a quorum for the decided value.
    pub(in crate::engine) fn check_published(&mut self, name: &str, cx: &ConsensusContext<'_>) {
        if self
            .acceptor
            .document_register(name)
            .is_some_and(|guard| !plan_unpublished(name, &guard.fields, cx.state).is_empty())
        {
            // This voter does not know if the accepted value was decided, so it asks a quorum.
            self.publish_checks.insert(name.to_owned(), self.next_publish_check_us(cx.now));
            self.propose(name, QuorumRequest::Fields(FieldsChange::read(RequestId(0))), cx);
        } else {
            self.publish_checks.remove(name);
        }
    }
}
