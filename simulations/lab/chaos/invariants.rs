//! Checks the user's invariants, and the rules of the schemas, on the documents of real nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_contract::{Conflict, ConflictFilter, RecentChanges, Time};
use folkmoot_core::document::address::collection_of;
use folkmoot_sim::Scenario;
use folkmoot_sim::invariant::{Documents, When};
use folkmoot_terminal::exit::Error;
use futures::future::join_all;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::chaos::evidence::Evidence;
use crate::chaos::observer::ANSWER_TIMEOUT;
use crate::chaos::stage::Stage;
use crate::chaos::verdict::Verdict;
use crate::documents;
use crate::driver::NodeInfo;

/// The pause between two checks of the invariants that must always hold.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// A breach in documents that keep changing must show in this many reads in a row.
const READS_MAX: usize = 10;
const PAGE_LEN: usize = 1_000;

#[derive(Debug)]
pub struct Invariants<'a> {
    stage: &'a Stage,
    scenario: &'a Scenario,
    start: Instant,
    /// The collections that some invariant reads.
    collections: BTreeSet<String>,
    /// One for each invariant.
    results: Mutex<Vec<Checks>>,
}

#[derive(Debug, Clone, Default)]
struct Checks {
    /// The number of states in which the invariant had something to check.
    states: usize,
    breach: Option<Evidence>,
}

impl<'a> Invariants<'a> {
    pub fn new(stage: &'a Stage, scenario: &'a Scenario, start: Instant) -> Self {
        let mut collections = scenario.known_collections();
        collections.retain(|name| scenario.invariants.iter().any(|invariant| invariant.reads(name)));
        let results = Mutex::new(vec![Checks::default(); scenario.invariants.len()]);
        Self { stage, scenario, start, collections, results }
    }

    /// Checks the invariants that must always hold. Never returns.
    pub async fn keep_checking(&self) {
        if self.scenario.invariants.iter().any(|invariant| invariant.when == When::Always) {
            loop {
                let nodes = self.stage.driver.running();
                join_all(nodes.iter().map(|node| timeout(ANSWER_TIMEOUT, self.sample(node)))).await;
                sleep(CHECK_EVERY).await;
            }
        }
        std::future::pending().await
    }

    /// Reading takes several requests, so the node may never have had these documents together. Therefore a breach
    /// counts only if two reads in a row are equal, or if it outlasts [`READS_MAX`] reads.
    async fn sample(&self, node: &NodeInfo) -> Result<(), folkmoot_client::Error> {
        if node.client.cluster_view().await?.lacks_data {
            return Ok(());
        }
        let mut documents = self.read(&node.client).await?;
        for _ in 1..READS_MAX {
            if !self.has_new_breach(&documents) {
                break;
            }
            let again = self.read(&node.client).await?;
            if std::mem::replace(&mut documents, again) == documents {
                break;
            }
        }
        self.check(node.index, &documents, &[When::Always]);
        Ok(())
    }

    fn has_new_breach(&self, documents: &Documents) -> bool {
        self.scenario.invariants.iter().zip(self.results.lock().iter()).any(|(invariant, checks)| {
            let is_due = invariant.when == When::Always && checks.breach.is_none();
            is_due && invariant.check(&self.collections, documents).is_err()
        })
    }

    async fn read(&self, client: &Client) -> Result<Documents, folkmoot_client::Error> {
        let mut all = Documents::new();
        for collection in &self.collections {
            for (id, fields) in documents::read(client, collection).await? {
                let Value::Object(fields) = fields else { continue };
                all.insert(format!("{collection}/{id}"), fields);
            }
        }
        Ok(all)
    }

    fn check(&self, node: usize, documents: &Documents, due: &[When]) {
        let at_us = self.start.elapsed().as_micros() as u64;
        let mut results = self.results.lock();
        for (invariant, checks) in self.scenario.invariants.iter().zip(results.iter_mut()) {
            if checks.breach.is_some() || !due.contains(&invariant.when) {
                continue;
            }
            let result = invariant.check(&self.collections, documents);
            checks.states += usize::from(result != Ok(false));
            checks.breach = result.err().map(|it| Evidence::of_documents(it.text, node, at_us, it.documents));
        }
    }

    /// Checks the last state of each node. `began` is the start of the run.
    pub async fn verdicts(&self, began: Time) -> Result<Vec<Verdict>, Error> {
        for node in self.stage.driver.running() {
            self.check(node.index, &self.read(&node.client).await?, &[When::Always, When::Healed]);
        }
        let written = written_since(&self.stage.first()?.client, &self.collections, began).await?;
        let results = self.results.lock().clone();
        let verdicts = self.scenario.invariants.iter().zip(results).map(|(invariant, Checks { states, breach })| {
            let name = format!("invariant: {}", invariant.name);
            match breach {
                Some(breach) => Verdict::of_evidence(name, states, vec![breach]),
                None => {
                    let unchecked = invariant.check_coverage(self.scenario, states > 0, &written).err();
                    Verdict::new(name, states, Vec::from_iter(unchecked))
                }
            }
        });
        Ok(verdicts.collect())
    }
}

/// The collections in which a document has changed.
async fn written_since(
    client: &Client,
    collections: impl IntoIterator<Item = &String>,
    began: Time,
) -> Result<BTreeSet<String>, Error> {
    let mut written = BTreeSet::new();
    for name in collections {
        // A page leaves out the writes that changed nothing, so it can be empty before the end.
        let mut query = json!({ "documents": format!("{name}/"), "from": began.to_string(), "limit": 100 });
        loop {
            let changes: RecentChanges = client.call(Method::GET, "/v1/changes", &query).await?;
            written.extend(changes.items.first().map(|_| name.clone()));
            let Some(next) = changes.next.filter(|_| changes.items.is_empty()) else { break };
            query["after"] = next.into();
        }
    }
    Ok(written)
}

/// All conflicts that a node lists.
pub async fn conflicts(client: &Client) -> Result<Vec<Conflict>, Error> {
    let mut all = Vec::new();
    let mut filter = ConflictFilter::default();
    loop {
        let page = client.conflicts().list(&filter, PAGE_LEN).await?;
        all.extend(page.items);
        filter.after = page.next;
        if filter.after.is_none() {
            return Ok(all);
        }
    }
}

/// Judges the rules of all schemas, also of those that the command has declared. `None` if there is no rule.
pub async fn check_rules(
    node: &NodeInfo,
    scenario: &Scenario,
    conflicts: &[Conflict],
    (began, at_us): (Time, u64),
) -> Result<Option<Verdict>, Error> {
    let count = |definition: &Value| definition["rules"].as_array().map_or(0, Vec::len);
    let schemas = node.client.schemas().list().await?.items;
    let rules: usize = schemas.iter().filter(|it| it.origin == "declared").map(|it| count(&it.definition)).sum();
    let broken = conflicts.iter().filter(|conflict| conflict.rule.is_some());
    let broken: Vec<Evidence> = broken.map(|it| Evidence::of_conflict(it.clone(), node.index, at_us)).collect();
    let name = "the rules of the schemas hold";
    if !broken.is_empty() {
        return Ok(Some(Verdict::of_evidence(name, rules, broken)));
    }
    let ruled = scenario.collections.iter().filter(|(_, schema)| count(&schema.to_json()) > 0).map(|(name, _)| name);
    let written = written_since(&node.client, ruled.clone(), began).await?;
    let is_empty =
        |name: &&String| !written.contains(*name) && scenario.documents.keys().all(|it| collection_of(it) != *name);
    let empty = ruled.filter(is_empty).map(|name| format!("the rules of `{name}` had no document to check"));
    Ok((rules > 0).then(|| Verdict::new(name, rules, empty.collect())))
}
