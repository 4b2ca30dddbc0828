//! Remembers the answer to each write, and compares the answers with the documents of the nodes.
//!
//! Each write adds 1 to a counter in its document. So a later write cannot hide the loss of an earlier one.

use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_lab::documents;
use parking_lot::Mutex;
use serde_json::Value;

use super::report::Criterion;

pub const COLLECTION: &str = "load";
/// The field that counts the writes of a document. The id of a document is its number.
pub const COUNTER: &str = "n";

#[derive(Debug)]
pub struct Ledger(Mutex<Vec<Writes>>);

/// The writes of one document. Refused writes do not count, because a node must not apply them.
#[derive(Debug, Clone, Copy, Default)]
struct Writes {
    acknowledged: u64,
    /// Writes without a clear answer. A node may have applied them.
    unknown: u64,
}

impl Ledger {
    pub fn new(documents: usize) -> Self {
        Self(Mutex::new(vec![Writes::default(); documents]))
    }

    pub fn documents(&self) -> usize {
        self.0.lock().len()
    }

    pub fn on_acknowledged(&self, document: usize) {
        self.0.lock()[document].acknowledged += 1;
    }

    pub fn on_unknown(&self, document: usize) {
        self.0.lock()[document].unknown += 1;
    }

    /// Reads all documents of each node. Call this after the nodes have become equal.
    pub async fn check(&self, name: &str, clients: &[Client]) -> Criterion {
        let mut lost = Vec::new();
        let mut extra = Vec::new();
        for client in clients {
            let (lacks, exceeds) = match documents::read(client, COLLECTION).await {
                Ok(documents) => self.compare(&documents),
                Err(error) => return Criterion::new(name, false, error.to_string()),
            };
            lost.push(lacks);
            extra.push(exceeds);
        }
        let writes = self.0.lock();
        let acknowledged: u64 = writes.iter().map(|writes| writes.acknowledged).sum();
        let unknown: u64 = writes.iter().map(|writes| writes.unknown).sum();
        let held = acknowledged > 0 && lost.iter().chain(&extra).all(|count| *count == 0);
        let found = format!("{acknowledged} acknowledged, {unknown} unknown; by node: lost {lost:?}, extra {extra:?}");
        Criterion::new(name, held, found)
    }

    /// Returns the number of missing writes, and the number of unexpected writes.
    fn compare(&self, documents: &BTreeMap<String, Value>) -> (u64, u64) {
        let mut lost = 0;
        let mut extra = 0;
        for (id, writes) in self.0.lock().iter().enumerate() {
            let count = documents.get(&id.to_string()).and_then(|fields| fields[COUNTER].as_u64()).unwrap_or(0);
            lost += writes.acknowledged.saturating_sub(count);
            extra += count.saturating_sub(writes.acknowledged + writes.unknown);
        }
        (lost, extra)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_write_without_an_answer_may_or_may_not_count() {
        let ledger = Ledger::new(1);
        ledger.on_acknowledged(0);
        ledger.on_unknown(0);
        let compare = |count: u64| ledger.compare(&[("0".to_owned(), json!({ COUNTER: count }))].into_iter().collect());
        assert_eq!([0, 1, 2, 3].map(compare), [(1, 0), (0, 0), (0, 0), (0, 1)]);
        assert_eq!(ledger.compare(&BTreeMap::new()), (1, 0));
    }
}
