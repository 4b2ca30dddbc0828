//! Writes the fields that the voters have decided into their document, as ordinary replicated entries, so that every
//! node can read them without asking a quorum.
//!
//! The node that asked for a decision writes it into the document. But that node may die first. So each voter checks
//! later that the accepted value is in the document. If the value is missing, the voter asks a quorum for the decided
//! value and writes it. That check is in `answers`.

use super::owners::{self, are_of_predecessor};
use crate::crdt::quorum::DecidedEntry;
use crate::document::decided::{OWNERS, plan_decided};
use crate::document::plan::PlannedOp;
use crate::document::view::exists;
use crate::engine::paxos::DecidedFields;
use crate::engine::paxos::lock::RequestId;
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

/// True if this request has made the latest decision, and the document has all earlier ones. Only then is everything
/// that [`plan_unpublished`] writes the work of the request's author.
pub fn lacks_only_decision_of(request: RequestId, name: &str, fields: &DecidedFields, state: &State) -> bool {
    let Some(document) = state.document(name) else { return false };
    let mut earlier = fields.iter().filter(|(field, decided)| *field != OWNERS && decided.version < fields.version);
    fields.recent().last() == Some((request, fields.version))
        && earlier.all(|(field, decided)| {
            let decided = DecidedEntry { version: decided.version, value: decided.value.as_deref() };
            plan_decided(document, state.replica_table(), field, &decided).is_none()
        })
}
