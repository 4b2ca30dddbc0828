//! Records that a store was damaged and replaced. The record describes the data that was lost. The node continues with
//! data from its peers.

use serde_json::{Map, Value as Json, json};

use super::{Audit, Context};
use crate::history::audit::{Entry, Finding, Kind};

/// Details about a damaged store. Empty if nothing is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The damage that was found.
    pub reason: String,
    /// The directory to which the damaged store was moved. It is next to the new store.
    pub set_aside: String,
    /// The numbers of rows that could still be read. Not every tree is listed.
    pub trees: Vec<ReadBack>,
}

/// Counts the rows that could still be read from one tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadBack {
    /// The name of the tree in the store.
    pub tree: &'static str,
    /// The number of readable rows.
    pub rows: u64,
    /// The number of rows that exist but cannot be trusted.
    pub bad: u64,
    /// True if all of the tree could be read, as far as the backend knows.
    pub whole: bool,
}

const TEXT: &str = "the store was damaged, and this node set it aside. It gets the documents from its peers, and sends \
                    them its own writes that it could still read. The ledger is lost, and so are all other writes that \
                    only this node had";

impl Audit {
    pub(super) fn record_loss(&mut self, loss: Loss, own_batches: usize, cx: &mut Context<'_>) {
        let trees: Map<String, Json> = loss.trees.iter().map(ReadBack::json_entry).collect();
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
        self.record(Entry::new(Kind::Damage, self.chain.node().to_string(), cx.now.wall_ms).detail(detail), cx);
    }
}

impl ReadBack {
    fn json_entry(&self) -> (String, Json) {
        (self.tree.to_owned(), json!({ "rows": self.rows, "bad": self.bad, "whole": self.whole }))
    }
}
