//! Writes the ops of an [expiry](crate::document::expiry). The caller decides when a document has expired.

use super::write::WriteError;
use super::{Awaited, Now, Replica};
use crate::document::expiry::{plan_cleanup, plan_mark};
use crate::document::{Address, PlannedOp};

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

    fn commit_any(&mut self, planned: &[(&Address, PlannedOp)], now: Now) -> Result<(), WriteError> {
        if !planned.is_empty() {
            self.commit(planned, Awaited::Here, now)?;
            self.settle(now);
        }
        Ok(())
    }
}
