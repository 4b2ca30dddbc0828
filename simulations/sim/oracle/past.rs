//! A complete answer about the time T equals the join of all ops that the node has and that are stamped up to T.

use folkmoot_core::clock::{Dot, HybridTime, ReplicaId};
use folkmoot_core::crdt::creation;
use folkmoot_core::document::expiry::MARK_KEY;
use folkmoot_core::engine::{Replica, fingerprint};
use folkmoot_core::history::archive::{PastState, Selection};

use super::ledger::{GlobalDot, Ledger, Op};
use super::{Verdict, Violation, wrong};

/// Compares all entries of an answer with the ledger.
pub fn check(past: &PastState<'_>, at: HybridTime, replica: &Replica, ledger: &Ledger) -> Verdict {
    let committed: Vec<u64> = ledger.all().map(|(id, _)| committed(replica, id)).collect();
    let counts =
        |dot: &GlobalDot| dot.1 <= committed[dot.0 as usize] && ledger.op(*dot).is_some_and(|op| op.stamp <= at);
    let mut found = entries(past, replica, ledger)?;
    found.sort_unstable();
    let mut expected = 0;
    for ((_, ops), number) in ledger.all().zip(0..) {
        for (op, seq) in ops.iter().zip(1..) {
            let Some(entry) = op.entry else { continue };
            let is_alive = counts(&(number, seq)) && !op.killed_by.iter().any(counts) && has_history(op, replica);
            expected += usize::from(is_alive);
            if is_alive != found.binary_search(&entry).is_ok() {
                let verb = if is_alive { "lacks" } else { "wrongly has" };
                let name = ledger.name((number, seq));
                return wrong("history", format!("the state at {at:?} {verb} {name}, which is stamped {:?}", op.stamp));
            }
        }
    }
    if expected == found.len() { Ok(()) } else { wrong("history", format!("the state at {at:?} has unknown entries")) }
}

/// Checks a node that calls the time `at` final: it must have all ops of `writer` up to that time.
pub fn check_final(at: HybridTime, replica: &Replica, writer: &ReplicaId, ledger: &Ledger) -> Verdict {
    let ops = ledger.all().filter(|(id, _)| *id == writer).flat_map(|(_, ops)| ops);
    match ops.skip(committed(replica, writer) as usize).find(|op| op.lives && op.stamp <= at) {
        Some(op) => wrong("history", format!("{at:?} counts as final, but an earlier write of {} is missing", op.cell)),
        None => Ok(()),
    }
}

fn committed(replica: &Replica, writer: &ReplicaId) -> u64 {
    replica.state().replica_table().slot(writer).map_or(0, |slot| replica.disk().durable().get(slot))
}

fn has_history(op: &Op, replica: &Replica) -> bool {
    let collection = op.cell.split('/').next().unwrap_or_default();
    let field = op.cell.rsplit(' ').next().unwrap_or_default();
    replica.schemas().of(collection).0.field(field.trim_end_matches("[…]")).is_none_or(|field| field.has_history)
}

/// The hashes of all entries.
fn entries(past: &PastState<'_>, replica: &Replica, ledger: &Ledger) -> Result<Vec<u128>, Violation> {
    let replicas: Vec<u64> =
        replica.state().replica_table().iter().map(|(_, id)| fingerprint::replica_hash(id)).collect();
    let mut hashes = Vec::new();
    for document in past.documents(&Selection::default()) {
        let (name, document) = document.map_err(|error| Violation { oracle: "history", text: error.to_string() })?;
        for cell in document.cells() {
            let cell_hash = fingerprint::cell_hash(fingerprint::document_hash(&name), cell.key);
            // The history takes the fields that it omits out of an expiry mark. So only the dot of a mark counts.
            if cell.key == MARK_KEY {
                let number =
                    |dot: Dot| ledger.all().position(|(id, _)| id == replica.state().replica_table().id(dot.slot()));
                hashes.extend(cell.entries().map(|it| {
                    number(it.dot).and_then(|number| ledger.op((number as _, it.dot.seq()))?.entry).unwrap_or(0)
                }));
                continue;
            }
            hashes.extend(cell.entries().map(|entry| {
                let replica = replicas.get(entry.dot.slot().index()).copied().unwrap_or_default();
                let value = creation::value_for_digest(cell.key, entry.value.unwrap_or_default());
                fingerprint::entry_hash(replica, entry.dot.seq(), cell_hash, entry.at, value)
            }));
        }
    }
    Ok(hashes)
}
