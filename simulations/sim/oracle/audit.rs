//! Checks that a node's disk has the audit that the node signed. The audit matches all of its signed heads, including
//! the copies on other nodes. No record up to the last signed head is missing, edited or moved. A conflict that lasts
//! is reported once, even across restarts.
//!
//! The caller must leave out disks that lost or changed data, hosts that were cloned, and members that lie.

use std::collections::BTreeSet;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::keys::NodeKeys;
use folkmoot_core::history::audit::row::own_key_range;
use folkmoot_core::history::audit::{Kind, RecordRef, Report, SignedHead, verify};

use super::{Verdict, wrong};

/// Checks the audit rows of `node` against the signed heads that `holders` have.
pub fn check<'a>(
    node: NodeId,
    keys: &dyn NodeKeys,
    rows: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    holders: impl Iterator<Item = &'a Replica>,
) -> Result<Report, Verdict> {
    let (first, end) = own_key_range();
    let own: Vec<_> = rows.filter(|(key, _)| *key >= first.as_slice() && *key < end.as_slice()).collect();
    let verdict = check_reported_once(own.iter().map(|(_, row)| *row));
    if verdict.is_err() {
        return Err(verdict);
    }
    let mut signed_heads: Vec<SignedHead> =
        holders.flat_map(|holder| holder.audit().signed_heads().of(&node)).copied().collect();
    signed_heads.sort_by_key(|signed_head| (signed_head.index, signed_head.hash));
    signed_heads.dedup();
    let report = verify(node, own, &signed_heads, &|node, message, signature| keys.verify(node, message, signature));
    match report.findings.first() {
        Some(finding) => Err(wrong("audit", format!("{finding} ({} signed heads)", signed_heads.len()))),
        None => Ok(report),
    }
}

/// Checks conflicts that come from a violated rule. Such a conflict has the same id each time. It must be resolved
/// before it is reported again.
fn check_reported_once<'a>(rows: impl Iterator<Item = &'a [u8]>) -> Verdict {
    let mut open = BTreeSet::new();
    for record in rows.filter_map(|row| RecordRef::decode(row).ok()) {
        let of_rule = record.detail_value().is_ok_and(|detail| detail["rule"].is_string());
        match (record.kind, record.conflict) {
            (Kind::Detected, Some(id)) if of_rule && !open.insert(id) => {
                let text =
                    format!("record {} reports a new conflict {id}, but this conflict already existed", record.index);
                return wrong("audit", text);
            }
            (Kind::Resolved, Some(id)) => drop(open.remove(id)),
            // If many conflicts end at the same time, one record without the field `conflict` stands for all of them.
            // After damage, records of ended conflicts may be missing. So forget all open conflicts in both cases.
            (Kind::Resolved, None) | (Kind::Damage, _) => open.clear(),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use folkmoot_core::history::audit::{AuditEntry, AuditHashChain};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_conflict_may_be_reported_again_only_after_it_ended() {
        let is_right = |kinds: &[Kind]| {
            let mut chain = AuditHashChain::new(NodeId([7; 32]));
            let entry = |kind: &Kind| AuditEntry::new(*kind, "n", 1).conflict("c").detail(json!({ "rule": "r" }));
            let rows: Vec<Vec<u8>> = kinds.iter().map(|kind| chain.append(&entry(kind)).row.bytes).collect();
            check_reported_once(rows.iter().map(Vec::as_slice)).is_ok()
        };
        assert!(is_right(&[Kind::Detected, Kind::Resolved, Kind::Detected]));
        assert!(!is_right(&[Kind::Detected, Kind::Started, Kind::Detected]));
    }
}
