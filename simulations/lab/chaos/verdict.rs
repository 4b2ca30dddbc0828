//! The oracles that check documents. At the end of a run, they read the documents of all nodes over HTTP. They compare
//! these documents with the answers that clients got.

use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_sim::node_name;
use folkmoot_sim::trace::What;
use folkmoot_sim::workload::{COLLECTION, COUNTER, COUNTERS, Durability};
use folkmoot_terminal::exit::Error;
use serde::Serialize;
use serde_json::Value;

use crate::chaos::clients::{Acknowledged, History, MARKERS, Marker, level};
use crate::chaos::evidence::Evidence;
use crate::chaos::stage::Stage;
use crate::chaos::timeline::{Act, Timeline};
use crate::documents;
use crate::driver::NodeInfo;

/// The result of one oracle.
#[derive(Debug, Clone, Serialize)]
pub struct Verdict {
    pub oracle: String,
    /// The number of items that the oracle checked.
    pub checked: usize,
    /// The findings. The list is empty if the check passed.
    pub wrong: Vec<String>,
    /// The facts of the first finding, if it is about documents.
    #[serde(skip)]
    pub evidence: Option<Evidence>,
}

/// Each oracle reports at most this many findings. The others are only counted.
const TOLD_MAX: usize = 5;

impl Verdict {
    pub fn new(oracle: impl Into<String>, checked: usize, mut wrong: Vec<String>) -> Self {
        if wrong.len() > TOLD_MAX {
            let more = wrong.len() - TOLD_MAX;
            wrong.truncate(TOLD_MAX);
            wrong.push(format!("and {more} more"));
        }
        Self { oracle: oracle.into(), checked, wrong, evidence: None }
    }

    pub fn of_evidence(oracle: impl Into<String>, checked: usize, found: Vec<Evidence>) -> Self {
        let wrong = found.iter().map(|evidence| evidence.text.clone()).collect();
        Self { evidence: found.into_iter().next(), ..Self::new(oracle, checked, wrong) }
    }
}

/// The fields of each document, by collection and document id.
type StoredDocuments = BTreeMap<&'static str, BTreeMap<String, Value>>;

async fn held(client: &Client) -> Result<StoredDocuments, folkmoot_client::Error> {
    let mut held = StoredDocuments::new();
    for name in [MARKERS, COUNTERS, COLLECTION] {
        held.insert(name, documents::read(client, name).await?);
    }
    Ok(held)
}

/// Reads all documents of every node, and evaluates them.
pub async fn evaluate(stage: &Stage, history: &History, timeline: &Timeline) -> Result<Vec<Verdict>, Error> {
    let mut all: Vec<(String, StoredDocuments)> = Vec::new();
    let mut differ = Vec::new();
    for NodeInfo { name: node, client, .. } in stage.driver.running() {
        match held(&client).await {
            Ok(held) => all.push((node, held)),
            Err(error) => differ.push(format!("{node} cannot be read: {error}")),
        }
    }
    let Some(((first, held), others)) = all.split_first() else {
        return Err(Error::Failed("no node is running".into()));
    };
    for (node, other) in others {
        for (name, documents) in other.iter().filter(|(name, documents)| held[**name] != **documents) {
            let known = &held[name];
            let changed = documents.keys().filter(|id| known.get(*id) != documents.get(*id));
            let missing = known.keys().filter(|id| !documents.contains_key(*id));
            let ids: Vec<&str> = changed.chain(missing).take(3).map(String::as_str).collect();
            differ.push(format!("{first} and {node} hold different {name}: {}", ids.join(", ")));
        }
    }
    let documents = held.values().map(BTreeMap::len).sum();
    Ok(vec![
        Verdict::new("all nodes have the same documents", documents, differ),
        durability(history, held, timeline),
        removal(history, held),
        sums(history, held, timeline),
        Verdict::new("sessions never read older state", history.reads as usize, history.stale.clone()),
    ])
}

/// True if the write must exist at the end. A node with a rolled-back disk can lose its `local` writes, and a killed
/// node can lose its `memory` writes.
fn holds(acknowledged: Acknowledged, node: usize, timeline: &Timeline) -> bool {
    match acknowledged {
        None => false,
        Some(Durability::Memory) => {
            let stops = timeline.steps.iter().any(|step| matches!(step.act, Act::Kill(n) | Act::Leave(n) if n == node));
            !stops && !timeline.rolled_back.contains(&node)
        }
        Some(Durability::Replicas(n)) if n > 1 => true,
        Some(_) => !timeline.rolled_back.contains(&node),
    }
}

fn durability(history: &History, held: &StoredDocuments, timeline: &Timeline) -> Verdict {
    let stays = |marker: &Marker| marker.removal == What::Failed && holds(marker.acknowledged, marker.node, timeline);
    let must: Vec<_> = history.markers.iter().filter(|(_, marker)| stays(marker)).collect();
    let lost = must.iter().filter(|(id, _)| !held[MARKERS].contains_key(*id));
    let lost = lost.map(|(id, Marker { node, acknowledged, .. })| {
        format!(
            "{id} of {} was acknowledged ({}) but is missing",
            node_name(*node),
            level(acknowledged.unwrap_or_default())
        )
    });
    Verdict::new("acknowledged writes survive", must.len(), lost.collect())
}

fn removal(history: &History, held: &StoredDocuments) -> Verdict {
    let removed = history.markers.iter().filter(|(_, m)| m.removal == What::Acknowledged);
    let back = removed.clone().filter(|(id, _)| held[MARKERS].contains_key(*id));
    let back = back.map(|(id, _)| format!("{id} was removed and is back"));
    Verdict::new("removed documents stay removed", removed.count(), back.collect())
}

/// Checks that each counter is the sum of its increments. An increment may be missing if its durability was not
/// guaranteed.
fn sums(history: &History, held: &StoredDocuments, timeline: &Timeline) -> Verdict {
    let mut wrong = Vec::new();
    for (document, increments) in &history.increments {
        let mut low = 0;
        let mut high = 0;
        for (node, by, acknowledged) in increments {
            let certain = holds(*acknowledged, *node, timeline);
            low += if certain { *by } else { *by.min(&0) };
            high += if certain { *by } else { *by.max(&0) };
        }
        let id = document.trim_start_matches(COUNTERS).trim_start_matches('/');
        let value = held[COUNTERS].get(id).and_then(|fields| fields[COUNTER].as_i64()).unwrap_or(0);
        if value < low || value > high {
            wrong.push(format!("{document} is {value}, but its increments give {low} to {high}"));
        }
    }
    Verdict::new("counters are the sums of their increments", history.increments.len(), wrong)
}
