//! Collects the facts for the story of a failure: the documents, and their writes from the history of a node.

use std::collections::BTreeSet;

use folkmoot_client::RequestOptions;
use folkmoot_contract::Consistency;
use folkmoot_contract::{Conflict, DiffKind, DocumentVersion, RecentChanges, Time};
use folkmoot_core::document::Address;
use folkmoot_sim::invariant::Documents;
use folkmoot_sim::story::{Origin, Outage, Story, Written};
use reqwest::Method;
use serde_json::{Map, Value, json};

use crate::driver::Driver;

/// A story uses the history of this many documents, and this many versions of each.
const DOCUMENTS_MAX: usize = 64;
const VERSIONS_MAX: u64 = 500;

/// A failed check that is about documents.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    pub text: String,
    node: Option<usize>,
    at_us: u64,
    documents: Documents,
    conflict: Option<Conflict>,
}

impl Evidence {
    /// A failure that is about no document.
    pub fn of_text(text: String, at_us: u64) -> Self {
        Self { text, at_us, ..Self::default() }
    }

    pub fn of_documents(text: String, node: usize, at_us: u64, documents: Documents) -> Self {
        Self { text, node: Some(node), at_us, documents, conflict: None }
    }

    pub fn of_conflict(conflict: Conflict, node: usize, at_us: u64) -> Self {
        let Conflict { document, rule, field, .. } = &conflict;
        let cause = conflict.cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
        let text = match (rule, field) {
            (Some(rule), _) => format!("the rule `{rule}` does not hold for {document}{cause}"),
            (None, Some(field)) => format!("{document} has a conflict in the field `{field}`"),
            (None, None) => format!("{document} has a conflict of the class `{}`", conflict.class),
        };
        Self { text, node: Some(node), at_us, documents: Documents::new(), conflict: Some(conflict) }
    }

    /// A conflict that a later write had ended before the lab could list it.
    pub fn of_ended_conflict(document: String, field: Option<&str>, node: usize, at_us: u64) -> Self {
        let place = field.map(|field| format!(" in the field `{field}`")).unwrap_or_default();
        let text = format!("{document} had a conflict{place}, until a later write replaced the values");
        Self::of_documents(text, node, at_us, [(document, Map::new())].into())
    }

    /// Asks the nodes for the documents and their writes. What they cannot tell is left out. `began` is the start of
    /// the run.
    pub async fn story(mut self, driver: &Driver, began: Time, outages: &[Outage]) -> Story {
        let mut writes = self.siblings(driver, began);
        let has_siblings = !writes.is_empty();
        let running = driver.running();
        let asked = running.iter().find(|node| Some(node.index) == self.node).or(running.first());
        let of_conflict = self.conflict.iter().flat_map(|it| [&it.document].into_iter().chain(&it.others));
        let names: Vec<String> = of_conflict.chain(self.documents.keys()).cloned().collect();
        for (index, name) in names.into_iter().enumerate() {
            let fields = self.documents.entry(name.clone()).or_default();
            let (Some(node), Ok(address), ..DOCUMENTS_MAX) = (asked, Address::parse(&name), index) else { continue };
            if (self.conflict.is_some() || fields.is_empty())
                && let Ok(document) =
                    node.client.documents().get(&address, Consistency::Session, &RequestOptions::default()).await
            {
                *fields = document.fields;
            }
            if !has_siblings && let Ok(history) = node.client.history().versions(&address, None, VERSIONS_MAX).await {
                writes.extend(history.items.iter().rev().flat_map(|version| written(&name, version, driver, began)));
            }
        }
        // The documents were read at the end of the run. A later write may have replaced the value of the conflict.
        if let Some(Conflict { document, field: Some(field), value: Some(value), .. }) = self.conflict {
            self.documents.entry(document).or_default().insert(field, value);
        }
        writes.sort_by_key(|write| write.at_us);
        Story::new(self.text, self.node, self.at_us, self.documents, &writes, outages)
    }

    /// The concurrent values of a conflict. No node had the value of another when it wrote its own.
    fn siblings(&self, driver: &Driver, began: Time) -> Vec<Written> {
        let Some(conflict) = self.conflict.as_ref().filter(|conflict| conflict.rule.is_none()) else {
            return Vec::new();
        };
        let siblings = conflict.siblings.iter().filter_map(|sibling| {
            let node = driver.host_of(sibling.replica.split('/').next()?)?;
            let change = match &conflict.field {
                Some(field) => format!("set {}", json!({ field: sibling.own_value() })),
                None => format!("set {}", sibling.value),
            };
            let at_us = sibling.at.saturating_sub(began.0.ms()) * 1_000;
            let document = conflict.document.clone();
            Some(Written { at_us, node, document, change, origin: Some(Origin { writer: node, ..Origin::default() }) })
        });
        // A deletion is no sibling, but the history has it.
        Some(Vec::from_iter(siblings)).filter(|_| conflict.class != "deletion").unwrap_or_default()
    }
}

/// The writes to the user's documents since `began`, in the order of time. Some are listed twice.
pub async fn all_writes(driver: &Driver, began: Time) -> Result<Vec<Written>, String> {
    let client = driver.running().into_iter().next().ok_or("no node is running")?.client;
    let unreadable = |error: folkmoot_client::Error| format!("cannot read the history of the run: {error}");
    let mut writes = Vec::new();
    let mut query = json!({ "from": began.to_string(), "limit": 1_000 });
    loop {
        let page = client.call::<RecentChanges>(Method::GET, "/v1/changes", &query).await;
        let page = page.map_err(unreadable)?;
        for change in page.items {
            let at_us = change.at.0.ms().saturating_sub(began.0.ms()) * 1_000;
            let write = |node| Written { at_us, node, document: change.diff.document.clone(), ..Written::default() };
            writes.extend(change.by.iter().filter_map(|name| driver.host_of(name)).map(write));
        }
        let Some(next) = page.next else { break };
        query["after"] = next.into();
    }
    // A write of the same value is no change, but it is work. Such a loop begins early, and repeats its documents.
    let mut seen = BTreeSet::new();
    let oldest = writes.iter().rev().map(|write| write.document.clone()).filter(|name| seen.insert(name.clone()));
    for name in Vec::from_iter(oldest.take(DOCUMENTS_MAX)) {
        let Ok(address) = Address::parse(&name) else { continue };
        let history = client.history().versions(&address, None, VERSIONS_MAX).await.map_err(unreadable)?;
        writes.extend(history.items.iter().flat_map(|version| written(&name, version, driver, began)));
    }
    writes.sort_by_key(|write| write.at_us);
    Ok(writes)
}

/// The writes that made a version. The first documents of the scenario are no writes of the run.
fn written(document: &str, version: &DocumentVersion, driver: &Driver, began: Time) -> Vec<Written> {
    let Some(at_ms) = version.at.0.ms().checked_sub(began.0.ms()) else { return Vec::new() };
    let change = match (&version.diff, &version.written) {
        (_, Some(written)) => format!("set {}", json!(written)),
        (Some(diff), _) if diff.change == DiffKind::Deleted => "delete".to_owned(),
        (Some(diff), _) => {
            let values = diff.fields.iter().map(|it| (it.field.clone(), it.after.clone().unwrap_or_default()));
            let values = Value::Object(Map::from_iter(values));
            // The history has no operations. A count in it includes the increments that its writer had not seen.
            match diff.change {
                DiffKind::Created => format!("creates it with {values}"),
                _ => format!("changes it; merged with all earlier writes, that gives {values}"),
            }
        }
        (None, None) => "writes, but readers see no change".to_owned(),
    };
    let nodes = version.by.iter().filter_map(|name| driver.host_of(name));
    let write = |node| Written {
        at_us: at_ms * 1_000,
        node,
        document: document.to_owned(),
        change: change.clone(),
        origin: None,
    };
    nodes.map(write).collect()
}
