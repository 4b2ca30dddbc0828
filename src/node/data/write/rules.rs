//! Refuses the writes of clients that would break a rule of a schema, or that mistake a path for a field.

use std::collections::BTreeMap;

use folkmoot_core::document::field_path::FieldPath;
use folkmoot_core::document::{Edit, PlannedOp};
use folkmoot_core::engine::{BrokenRule, Replica};

use super::apply::Transaction;
use super::{DocumentWrite, WriteBody, WriteError};
use crate::data::requester::Requester;

/// Checks the ops of a transaction, each of which comes with the index of its write.
pub(super) fn check_rules(
    requester: &Requester,
    replica: &Replica,
    Transaction { writes, origin, .. }: &Transaction,
    ops: &[(usize, PlannedOp)],
) -> Result<(), WriteError> {
    let is_checked = |write: &DocumentWrite| {
        let is_restore = !origin.is_client() || matches!(write.body, WriteBody::Restore(_));
        (requester.imports_new_data || !is_restore)
            && !replica.schemas().of(write.address.collection()).0.rules.is_empty()
    };
    if !writes.iter().any(is_checked) {
        return Ok(());
    }
    let mut changes = BTreeMap::<_, (usize, Vec<_>)>::new();
    for (position, (index, op)) in ops.iter().enumerate() {
        changes.entry(&writes[*index].address).or_insert((*index, Vec::new())).1.push((position, op));
    }
    for (address, (index, ops)) in changes.into_iter().filter(|(_, (index, _))| is_checked(&writes[*index])) {
        if let Some(BrokenRule { rule, cause }) = replica.broken_rule(address.as_str(), &ops) {
            return Err(WriteError::BreaksRule { index, address: address.clone(), rule, cause });
        }
    }
    Ok(())
}

/// Refuses to start a counter named `env.count` beside the field `env`, whose key the writer probably means.
pub(super) fn check_counter_names(replica: &Replica, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    for (index, write) in writes.iter().enumerate() {
        let WriteBody::Edits(edits) = &write.body else { continue };
        for edit in edits {
            let Edit::Incr { field, .. } = edit else { continue };
            let Some(path) = field.contains(['.', '[']).then(|| FieldPath::of_schema(field)) else { continue };
            let schema = replica.schemas().of(write.address.collection()).0;
            let document = replica.state().document(write.address.as_str());
            let is_known = |name: &str| {
                schema.field(name).is_some() || document.is_some_and(|it| schema.cells_of(it, name).next().is_some())
            };
            if let Some(outer) = path.field().filter(|outer| is_known(outer) && !is_known(field)) {
                return Err(WriteError::PathAsField { index, field: field.clone(), outer: outer.to_owned() });
            }
        }
    }
    Ok(())
}
