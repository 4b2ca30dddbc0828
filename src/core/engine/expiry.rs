//! Writes the ops of an [expiry](crate::document::expiry). The caller decides when a document has expired.
//! The same holds for the end of [leftovers](crate::document::leftovers).

use super::write::WriteError;
use super::{Awaited, Now, Replica};
use crate::document::cell::is_removed_shares;
use crate::document::expiry::{MARK_KEY, plan_cleanup, plan_mark};
use crate::document::{Address, CellRef, Document, PlannedOp};

impl Replica {
    /// Deletes these documents, unless a concurrent write renews them.
    pub fn expire(&mut self, addresses: &[Address], now: Now) -> Result<(), WriteError> {
        let mut planned = Vec::new();
        for address in addresses {
            let schema = self.schemas.of(address.collection()).0;
            planned.extend(self.state.document(address.as_str()).map(|it| (address, plan_mark(it, schema))));
        }
        self.commit_any(&planned, now)
    }

    /// Frees the entries of expired documents. A renewal that arrives afterwards is lost.
    pub fn clean_up_expired(&mut self, addresses: &[Address], now: Now) -> Result<(), WriteError> {
        let mut planned = Vec::new();
        for address in addresses {
            let ops = self.state.document(address.as_str()).into_iter().flat_map(plan_cleanup);
            planned.extend(ops.map(|op| (address, op)));
        }
        self.commit_any(&planned, now)
    }

    /// Frees the cells that `select` returns for each document: its leftovers, or records of removed increments.
    pub fn free_leftovers(
        &mut self,
        addresses: &[Address],
        select: impl for<'d> Fn(&Self, &str, &'d Document) -> Vec<CellRef<'d>>,
        now: Now,
    ) -> Result<(), WriteError> {
        let mut planned = Vec::new();
        for address in addresses {
            let Some(document) = self.state.document(address.as_str()) else { continue };
            let cells = select(self, address.as_str(), document);
            // The history shows no version for a removal that names the cell of the marks.
            if cells.iter().any(|cell| !is_removed_shares(cell.key)) {
                planned.push((address, PlannedOp { key: MARK_KEY.to_vec(), value: None, supersedes: Vec::new() }));
            }
            planned.extend(cells.into_iter().map(|cell| (address, PlannedOp::removal_of(cell))));
        }
        self.commit_any(&planned, now)
    }

    fn commit_any(&mut self, planned: &[(&Address, PlannedOp)], now: Now) -> Result<(), WriteError> {
        if !planned.is_empty() {
            self.commit(planned, Awaited::Here, now)?;
            self.settle(now);
        }
        Ok(())
    }
}
