//! The user's own invariants. Each one is a table `[[invariant]]`, or a closure.
//!
//! The checks take plain documents. So the simulator and `folkmoot chaos` share them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use folkmoot_core::document::address::collection_of;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::expression::{Expression, Variables, variable_of};
use super::scenario::Scenario;

/// The fields of each document that one node shows, by its name `collection/id`.
pub type Documents = BTreeMap<String, Map<String, Json>>;

/// The search for the documents that break an invariant evaluates it once for each document, up to this many.
const NARROWED_MAX: usize = 256;

/// A condition that the documents of each node must meet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Invariant {
    /// Identifies the invariant in reports.
    pub name: String,
    /// When it must hold.
    #[serde(default)]
    pub when: When,
    /// A collection. The check runs for each of its documents, with the variables `doc` and `id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// The condition. Each collection is a variable: the list of its documents, each with its `id`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<Expression>,
    /// In place of `check`: the collections that a closure reads, and the closure.
    #[serde(skip)]
    closure: Option<(BTreeSet<String>, Closure<Holds>)>,
}

type Holds = dyn Fn(&Documents) -> bool + Send + Sync;

/// When an invariant must hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum When {
    /// On each node, after each change.
    #[default]
    Always,
    /// After the faults and the writes have ended, and all nodes are equal.
    Healed,
}

/// Why an invariant failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach {
    /// One sentence that names the invariant.
    pub text: String,
    /// True if the expression could not be evaluated.
    pub is_error: bool,
    /// The documents that are enough to break it.
    pub documents: Documents,
}

/// A closure in a scenario. It is equal only to its clones.
pub(super) struct Closure<F: ?Sized>(pub Arc<F>);

impl<F: ?Sized> Clone for Closure<F> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<F: ?Sized> PartialEq for Closure<F> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<F: ?Sized> fmt::Debug for Closure<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a closure")
    }
}

impl Invariant {
    /// An invariant that must always hold. `holds` gets the documents of `collections` that one node shows.
    pub fn new(name: &str, collections: &[&str], holds: impl Fn(&Documents) -> bool + Send + Sync + 'static) -> Self {
        let collections = collections.iter().map(|collection| (*collection).to_owned()).collect();
        let holds: Arc<Holds> = Arc::new(holds);
        Self { name: name.to_owned(), closure: Some((collections, Closure(holds))), ..Self::default() }
    }

    /// The collections that the invariant names outside of its expression.
    pub(super) fn named_collections(&self) -> impl Iterator<Item = &String> {
        self.each.iter().chain(self.closure.iter().flat_map(|(collections, _)| collections))
    }

    pub(super) fn is_closure(&self) -> bool {
        self.closure.is_some()
    }

    /// True if the result may depend on the documents of this collection.
    pub fn reads(&self, collection: &str) -> bool {
        self.named_collections().any(|named| named == collection)
            || self.check.as_ref().is_some_and(|check| check.uses(&variable_of(collection)))
    }

    /// Checks the documents of one node. `collections` are the [known](crate::Scenario::known_collections) ones.
    /// Returns false if there was nothing to check. An expression that cannot be evaluated is a breach.
    pub fn check(&self, collections: &BTreeSet<String>, documents: &Documents) -> Result<bool, Breach> {
        let read = documents.iter().filter(|(name, _)| self.reads(collection_of(name)));
        let read: Documents = read.map(|(name, fields)| (name.clone(), fields.clone())).collect();
        let subjects: Vec<Option<&str>> = match &self.each {
            Some(each) => read.keys().filter(|name| collection_of(name) == each).map(|it| Some(it.as_str())).collect(),
            None => vec![None],
        };
        let mut variables = lists(collections.iter().filter(|collection| self.reads(collection)), &read);
        for subject in subjects.iter().copied() {
            let result = self.evaluate(&mut variables, &read, subject);
            if result != Ok(true) {
                return Err(self.breach(collections, &read, subject, &result));
            }
        }
        Ok(!subjects.is_empty())
    }

    /// Call this at the end of a run. Fails if the run says nothing about the invariant. `was_checked` is true if
    /// [`Invariant::check`] ever returned true. `written` are the collections that changed after the first documents.
    pub fn check_coverage(
        &self,
        scenario: &Scenario,
        was_checked: bool,
        written: &BTreeSet<String>,
    ) -> Result<(), String> {
        let mut read = scenario.known_collections();
        read.retain(|collection| self.reads(collection));
        let has_first = |collection: &str| scenario.documents.keys().any(|name| collection_of(name) == collection);
        let empty = read.iter().find(|collection| !written.contains(*collection) && !has_first(collection));
        let cause = match empty.or(self.each.as_ref().filter(|_| !was_checked)) {
            Some(empty) => format!("`{empty}` had no document"),
            None if !read.is_disjoint(written) => return Ok(()),
            None => "nobody wrote to its collections".to_owned(),
        };
        Err(format!("the invariant `{}` had nothing to check: {cause}", self.name))
    }

    fn evaluate(&self, lists: &mut Variables, documents: &Documents, subject: Option<&str>) -> Result<bool, String> {
        if let Some((_, holds)) = &self.closure {
            return Ok(holds.0(documents));
        }
        subject.into_iter().for_each(|name| add_document(lists, documents, name));
        self.check.as_ref().ok_or("it has no `check`")?.holds(lists)
    }

    /// Leaves out each document without which the result is the same.
    fn breach(
        &self,
        collections: &BTreeSet<String>,
        read: &Documents,
        subject: Option<&str>,
        result: &Result<bool, String>,
    ) -> Breach {
        let is_same = |some: &Documents| self.evaluate(&mut lists(collections, some), some, subject) == *result;
        let is_listed =
            |name: &str| self.check.as_ref().is_none_or(|check| check.uses(&variable_of(collection_of(name))));
        let mut documents = read.clone();
        documents.retain(|name, _| Some(name.as_str()) == subject || is_listed(name));
        let (others, alone): (Documents, Documents) =
            documents.clone().into_iter().partition(|(name, _)| Some(name.as_str()) != subject);
        // If the invariant also fails without the others, such as a sum that must be 100, they all matter.
        if others.len() <= NARROWED_MAX && !is_same(&alone) {
            for (name, fields) in others {
                documents.remove(&name);
                if !is_same(&documents) {
                    documents.insert(name, fields);
                }
            }
        }
        let place = subject.map(|name| format!(" for {name}")).unwrap_or_default();
        let name = &self.name;
        let check = self.check.as_ref().map(|check| format!(": {}", check.text())).unwrap_or_default();
        let text = match result {
            Ok(_) => format!("the invariant `{name}` does not hold{place}{check}"),
            Err(cause) => format!("the invariant `{name}` cannot be evaluated{place}: {cause}"),
        };
        Breach { text, is_error: result.is_err(), documents }
    }
}

/// A variable for each collection: its documents in the order of their ids. Each has its `id`.
pub(super) fn lists<'a>(collections: impl IntoIterator<Item = &'a String>, documents: &Documents) -> Variables {
    let list = |collection: &String| {
        let prefix = format!("{collection}/");
        let items = documents.range(prefix.clone()..).map_while(|(name, fields)| {
            let mut fields = fields.clone();
            fields.insert("id".into(), name.strip_prefix(&prefix)?.into());
            Some(Json::Object(fields))
        });
        (variable_of(collection), items.collect())
    };
    collections.into_iter().map(list).collect()
}

/// Sets `doc` and `id`. A missing document has no fields.
pub(super) fn add_document(variables: &mut Variables, documents: &Documents, name: &str) {
    variables.insert("doc".into(), documents.get(name).cloned().unwrap_or_default().into());
    variables.insert("id".into(), name.split_once('/').map_or(name, |(_, id)| id).into());
}
