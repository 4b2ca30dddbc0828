//! Records that a store was damaged and replaced. The record describes the data that was lost. The node continues with
//! data from its peers.

use serde_json::{Map, Value as Json, json};

use super::{Audit, AuditContext};
use crate::engine::disk::salvage::{SalvagedRowCounts, StoreLoss};
use crate::history::audit::{AuditEntry, Finding, Kind};

const TEXT: &str = "the store was damaged, and this node set it aside. It gets the documents from its peers, and sends \
                    them its own writes that it could still read. The ledger is lost, and so are all other writes that \
                    only this node had";

impl Audit {
    pub(super) fn record_loss(&mut self, loss: StoreLoss, own_batches: usize, cx: &mut AuditContext<'_>) {
        let entry =
            |it: &SalvagedRowCounts| (it.tree.to_owned(), json!({ "rows": it.rows, "bad": it.bad, "whole": it.whole }));
        let trees: Map<String, Json> = loss.trees.iter().map(entry).collect();
        let missing = self.at_start.findings.iter().map(|finding| match finding {
            Finding::Deleted { first, last } => last - first + 1,
            _ => 0,
        });
        let detail = json!({
            "alarm": "store_rebuilt", "text": TEXT, "reason": loss.reason, "set_aside": loss.set_aside,
            "read_back": trees, "own_batches": own_batches,
            "audit": {
                "records": self.at_start.records, "missing": missing.sum::<u64>(),
                "findings": self.at_start.findings.len() as u64 + self.at_start.more_findings,
            },
        });
        self.record(AuditEntry::new(Kind::Damage, self.chain.node().to_string(), cx.now.wall_ms).detail(detail), cx);
    }
}
