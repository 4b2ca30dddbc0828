//! Counts the writes of the user's command that lost against concurrent ones. They break no promise of Folkmoot, so no
//! check fails, but the author of the program may not expect them.

use std::collections::BTreeSet;

use folkmoot_client::Client;
use folkmoot_contract::{Ledger, LedgerItem, Time};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_sim::Scenario;
use folkmoot_sim::workload::{COLLECTION, COUNTERS};
use folkmoot_terminal::output::{many, word};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use crate::chaos::clients::MARKERS;
use crate::chaos::input::has_clients;
use crate::driver::Driver;

/// The number of documents that a report names.
const DOCUMENTS_MAX: usize = 3;
const PAGE_LEN: usize = 1_000;

/// The overruled writes of one run. A write that its own node replaced before the others saw it is not among them.
#[derive(Debug, Default, Serialize)]
pub struct Overruled {
    /// A write counts once for each of its documents, however many fields it lost there.
    pub writes: usize,
    /// The number of documents with such a write.
    pub documents: usize,
    /// The first of these documents, by name.
    pub examples: Vec<String>,
    /// True if a ledger was unreadable, behind or full, so that there may be more.
    pub is_partial: bool,
}

/// The document, the replica that wrote it, and the time in ms. The fields of one write differ only in their dots.
type Write = (String, String, u64);

impl Overruled {
    /// Reads the ledgers of all running nodes, because each has only the values that met on that node.
    pub async fn count(driver: &Driver, scenario: &Scenario, began: Time) -> Self {
        let mut writes = BTreeSet::new();
        let mut is_partial = false;
        for node in driver.running() {
            let note = |item: LedgerItem| {
                if item.overruled && item.at >= began.0.ms() && is_of_command(&item.document, scenario) {
                    let replica = item.dot.split(':').next().unwrap_or_default().to_owned();
                    writes.insert((item.document, replica, item.at));
                }
            };
            is_partial |= !read_ledger(&node.client, note).await.unwrap_or(false);
        }
        Self::of(&writes, is_partial)
    }

    fn of(writes: &BTreeSet<Write>, is_partial: bool) -> Self {
        let documents = BTreeSet::from_iter(writes.iter().map(|(document, ..)| document));
        let examples = documents.iter().copied().take(DOCUMENTS_MAX).cloned().collect();
        Self { writes: writes.len(), documents: documents.len(), examples, is_partial }
    }

    /// The sum of several runs.
    pub fn sum<'a>(runs: impl Iterator<Item = &'a Self>) -> Self {
        runs.fold(Self::default(), |sum, run| Self {
            writes: sum.writes + run.writes,
            is_partial: sum.is_partial || run.is_partial,
            ..sum
        })
    }

    pub fn text(&self) -> String {
        let at_least = if self.is_partial { "at least " } else { "" };
        let writes = many(self.writes as u64, "write");
        let verb = if self.writes == 1 { "was" } else { "were" };
        let mut text = format!("{at_least}{writes} of the command {verb} overruled by concurrent writes");
        if !self.examples.is_empty() {
            text += &format!(", in {}", word(&self.examples.join(", ")));
        }
        if self.documents > self.examples.len() {
            text += &format!(" and {} more", self.documents - self.examples.len());
        }
        text
    }
}

/// Passes each value in the ledger of a node to `note`. Returns false if the ledger lacks some.
async fn read_ledger(client: &Client, mut note: impl FnMut(LedgerItem)) -> Result<bool, folkmoot_client::Error> {
    let mut query = json!({ "limit": PAGE_LEN });
    let mut is_behind = false;
    let mut oldest = 0;
    loop {
        let page: Ledger = client.call(Method::GET, "/v1/ledger", &query).await?;
        is_behind |= page.behind;
        oldest = page.items.last().map_or(oldest, |item| item.number);
        page.items.into_iter().for_each(&mut note);
        // The entries are numbered from 0, and a full ledger drops the oldest.
        let Some(next) = page.next else { return Ok(!is_behind && oldest == 0) };
        query["before"] = next.into();
    }
}

/// False for the records that the nodes keep themselves, and for the documents of the scenario's workload.
fn is_of_command(document: &str, scenario: &Scenario) -> bool {
    use CollectionProperty::{Internal, PerNode, SelfReconciled};
    let collection = collection_of(document);
    let is_of_nodes = [Internal, PerNode, SelfReconciled].into_iter().any(|property| property.holds_for(collection));
    let is_of_workload = has_clients(scenario) && [COLLECTION, COUNTERS, MARKERS].contains(&collection);
    !is_of_nodes && !is_of_workload
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_names_three_documents_and_admits_a_partial_count() {
        let text = |documents: &[&str], is_partial| {
            let writes = documents.iter().zip(0..).map(|(name, at)| ((*name).to_owned(), "r".to_owned(), at));
            Overruled::of(&writes.collect(), is_partial).text()
        };
        assert_eq!(text(&[], false), "0 writes of the command were overruled by concurrent writes");
        assert_eq!(text(&["a/1"], false), "1 write of the command was overruled by concurrent writes, in a/1");
        assert_eq!(
            text(&["a/1", "a/1", "a/2", "a/3", "a/4"], true),
            "at least 5 writes of the command were overruled by concurrent writes, in a/1, a/2, a/3 and 1 more"
        );
    }
}
