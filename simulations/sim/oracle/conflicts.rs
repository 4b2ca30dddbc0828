//! Conflicts depend on the state alone. Nodes with equal clocks list the same conflicts, with the same ids and results.
//! A node updates its list incrementally. The result equals a list that is computed from scratch. Every overruled value
//! is in the ledger.

use std::collections::BTreeMap;
use std::ops::Bound;

use folkmoot_core::conflict::{Conflict, Status};
use folkmoot_core::document::{Document, DocumentView};
use folkmoot_core::engine::Replica;

use super::{Verdict, Violation, wrong};

/// All conflicts of a node, by id. Two conflicts with the same id are an error.
fn listed(replica: &Replica) -> Result<BTreeMap<String, Conflict>, Violation> {
    let mut by_id = BTreeMap::new();
    for conflict in replica.conflicts().iter() {
        if let Some(other) = by_id.insert(conflict.id.clone(), conflict) {
            wrong("conflicts", format!("two conflicts have the id {}", other.id))?;
        }
    }
    Ok(by_id)
}

/// Checks that nodes with equal clocks list equal conflicts.
pub fn check_alike<'a>(mut replicas: impl Iterator<Item = &'a Replica>) -> Verdict {
    let Some(expected) = replicas.next().map(listed).transpose()? else { return Ok(()) };
    for other in replicas {
        let found = listed(other)?;
        let differs = |(id, conflict): &(&String, &Conflict)| expected.get(*id) != Some(*conflict);
        if let Some((id, conflict)) = found.iter().find(differs) {
            let text = format!("{conflict:?} at one node, {:?} at another", expected.get(id));
            return wrong("conflicts", text);
        }
        if let Some((_, lacks)) = expected.iter().find(|(id, _)| !found.contains_key(*id)) {
            return wrong("conflicts", format!("one node lists {lacks:?}, another does not"));
        }
    }
    Ok(())
}

/// Checks the conflict list of a node and its cached reads against its state.
pub fn check_list(replica: &Replica) -> Verdict {
    let list = replica.conflicts();
    for status in Status::ALL {
        let all = list.iter_after(None).map(|listed| listed.unpack());
        let indexed = list.with_status(status, None).map(|listed| listed.unpack());
        if !indexed.eq(all.filter(|conflict| conflict.status == status)) {
            return wrong("conflicts", format!("the index of the status {status} differs from the list"));
        }
    }
    for (name, document) in replica.state().documents_from(Bound::Unbounded) {
        let kept = replica.conflicts().of(name);
        let anew = replica.documents().detect_conflicts(name);
        if kept != anew {
            return wrong("conflicts", format!("{name}: the list has {kept:?}, but the state gives {anew:?}"));
        }
        let frozen = list.frozen_in(name).map(|listed| listed.unpack());
        if !frozen.eq(anew.into_iter().filter(Conflict::is_frozen)) {
            return wrong("conflicts", format!("{name}: the index of frozen fields differs from the list"));
        }
        check_read(replica, name, document)?;
    }
    Ok(())
}

/// Like [`check_list`], but only for documents with conflicts. If the node's conflict list is not up to date, only
/// reads are checked.
pub fn check_open(replica: &Replica) -> Verdict {
    for conflict in replica.conflicts().in_single_documents().map(|listed| listed.unpack()) {
        let anew = replica.documents().detect_conflicts(&conflict.document);
        if !replica.conflicts().is_behind() && !anew.contains(&conflict) {
            return wrong("conflicts", format!("the list has {conflict:?}, but the state gives {anew:?}"));
        }
        if let Some(document) = replica.state().document(&conflict.document) {
            check_read(replica, &conflict.document, document)?;
        }
    }
    Ok(())
}

fn check_read(replica: &Replica, name: &str, document: &Document) -> Verdict {
    let read = replica.documents().view_of(name, document);
    let anew = replica.documents().view_uncached(name, document);
    let fields = |view: &Option<DocumentView>| view.as_ref().map(|view| view.fields.clone());
    let read = fields(&read);
    let anew = fields(&anew);
    if read == anew {
        return Ok(());
    }
    wrong("conflicts", format!("a read of {name} returns {read:?}, but resolving it again gives {anew:?}"))
}

/// Checks that the ledger contains all siblings of the named documents.
pub fn check_ledger(replica: &Replica, names: &[std::sync::Arc<str>]) -> Verdict {
    let ledger = replica.conflicts().ledger();
    for conflict in names.iter().flat_map(|name| replica.conflicts().of(name)) {
        // An edit that lost against a deletion is in the list only.
        let Some(field) = conflict.field.as_deref() else { continue };
        // Of a `text` or `json` field, the ledger has only the versions that have lost a change.
        let has_lost = |dot: &String| conflict.overruled.iter().any(|lost| lost.dots.contains(dot));
        let is_merged = matches!(conflict.resolver, Some("json" | "new_history"));
        let mut due = conflict.siblings.iter().filter(|it| !is_merged || has_lost(&it.dot));
        if let Some(sibling) = due.find(|sibling| !ledger.contains(&sibling.dot, field)) {
            let text = format!("{} {field}: the sibling {} is missing in the ledger", conflict.document, sibling.dot);
            return wrong("ledger", text);
        }
    }
    Ok(())
}
