//! The schema of each collection. It comes from the replicated document `schemas/<collection>`. Without this document,
//! the built-in schema applies, if there is one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::conflicts::collection_of;
use super::members::fence;
use super::{Event, Now, Replica};
use crate::conflict::advisor::TrainedModel;
use crate::conflict::detect::across;
use crate::conflict::{ConflictDetector, Policies, Policy};
use crate::document::address::split_name;
use crate::document::builtin::{builtins, in_force};
use crate::document::collections::Property;
use crate::document::{CellKey, DocumentView, Schema};

/// The collection that holds the declared schemas.
pub const COLLECTION: &str = "schemas";
/// Policies choose the resolvers of conflicts.
pub const POLICIES: &str = "policies";
/// The collection of the advisor. Its only document is [`ADVISOR_MODEL`].
pub const ADVISOR: &str = "advisor";
/// The id of the advisor's model: the document is `advisor/model`.
pub const ADVISOR_MODEL: &str = "model";
/// The field that holds the definition of a schema, a policy or a model, as JSON.
pub const DEFINITION: &str = "definition";

/// The source of a schema.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// Written by a user.
    Declared,
    /// The schema comes with Folkmoot.
    Builtin,
    /// There is no schema. The type of each field is inferred.
    Inferred,
}

/// The documents that must be checked for conflicts again.
#[derive(Debug)]
enum ToCheck {
    Nothing,
    Collection(String),
    Everything,
}

impl ToCheck {
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (ToCheck::Nothing, other) | (other, ToCheck::Nothing) => other,
            (ToCheck::Collection(a), ToCheck::Collection(b)) if a == b => ToCheck::Collection(a),
            _ => ToCheck::Everything,
        }
    }
}

/// The schemas and policies in use.
#[derive(Debug)]
pub struct Schemas {
    declared: BTreeMap<Box<str>, Arc<Schema>>,
    builtin: BTreeMap<&'static str, Arc<Schema>>,
    none: Arc<Schema>,
    /// The detector of each collection that has a schema.
    detectors: BTreeMap<Box<str>, Arc<ConflictDetector>>,
    default_detector: Arc<ConflictDetector>,
    pub(super) policies: Policies,
    /// The collections that have rules, and the collections that these rules read.
    pub(super) with_rules: BTreeSet<Box<str>>,
    /// The collections that have renamed fields.
    pub(super) with_renames: BTreeSet<Box<str>>,
    /// The collections with new names or defaults, until watchers have been told about all their documents.
    pub(super) reshaped: BTreeSet<Box<str>>,
    /// The hash of each declared schema.
    hashes: BTreeMap<Box<str>, u64>,
    /// `None`: no model was trained, and the advisor is off.
    pub(super) advisor: Option<Arc<TrainedModel>>,
    /// See [`Replica::rule_changes`].
    pub(super) changes: u64,
}

impl Default for Schemas {
    fn default() -> Self {
        let builtin: BTreeMap<_, _> =
            builtins().iter().map(|(name, schema)| (name.as_str(), Arc::new(schema.clone()))).collect();
        let detector = |(name, schema): (&&str, &Arc<Schema>)| ((*name).into(), Arc::new(ConflictDetector::of(schema)));
        let detectors: BTreeMap<Box<str>, Arc<ConflictDetector>> = builtin.iter().map(detector).collect();
        let with_rules = collections_with_rules(&detectors);
        Self {
            declared: BTreeMap::new(),
            builtin,
            none: Arc::default(),
            detectors,
            default_detector: Arc::default(),
            policies: Policies::default(),
            with_rules,
            with_renames: BTreeSet::new(),
            reshaped: BTreeSet::new(),
            hashes: BTreeMap::new(),
            advisor: None,
            changes: 0,
        }
    }
}

impl Schemas {
    /// The schema of a collection, and where it comes from.
    pub fn of(&self, collection: &str) -> (&Arc<Schema>, Origin) {
        if let Some(schema) = self.declared.get(collection) {
            return (schema, Origin::Declared);
        }
        match self.builtin.get(collection) {
            Some(schema) => (schema, Origin::Builtin),
            None => (&self.none, Origin::Inferred),
        }
    }

    /// The schema of each collection that has one.
    pub fn active(&self) -> impl Iterator<Item = (&str, &Arc<Schema>)> {
        let builtin = self.builtin.iter().filter(|(name, _)| !self.declared.contains_key(**name));
        self.declared
            .iter()
            .map(|(name, schema)| (&**name, schema))
            .chain(builtin.map(|(name, schema)| (*name, schema)))
    }

    /// Finds and resolves the conflicts of a collection.
    pub fn detector(&self, collection: &str) -> Arc<ConflictDetector> {
        self.detectors.get(collection).unwrap_or(&self.default_detector).clone()
    }

    /// The detectors of collections that have a schema, in order.
    pub(super) fn detectors(&self) -> impl Iterator<Item = (&str, &Arc<ConflictDetector>)> {
        self.detectors.iter().map(|(name, detector)| (&**name, detector))
    }

    /// The collections with a rule that adds up values from `collection`.
    pub(super) fn collections_that_sum(&self, collection: &str) -> Vec<Box<str>> {
        let looks = |detector: &ConflictDetector| across::looks_at(detector).any(|other| other == collection);
        self.detectors.iter().filter(|(_, detector)| looks(detector)).map(|(name, _)| name.clone()).collect()
    }

    fn declare(&mut self, collection: &str, schema: Option<(Schema, u64)>) {
        let before = self.of(collection).0.clone();
        match schema {
            Some((schema, hash)) => {
                self.hashes.insert(collection.into(), hash);
                self.declared.insert(collection.into(), Arc::new(in_force(collection, schema)));
            }
            None => {
                self.hashes.remove(collection);
                self.declared.remove(collection);
            }
        }
        let schema = self.of(collection).0.clone();
        self.reshaped.extend((!schema.has_shape_of(&before)).then(|| Box::from(collection)));
        self.with_renames.remove(collection);
        self.with_renames.extend(schema.has_renames().then(|| Box::from(collection)));
        if *schema == Schema::default() {
            self.detectors.remove(collection);
        } else {
            self.detectors.insert(collection.into(), Arc::new(ConflictDetector::of(&schema)));
        }
        self.with_rules = collections_with_rules(&self.detectors);
    }
}

/// The schema in a document, and its hash. A definition from a newer version may not parse here. Then the fields are
/// still replicated, and their types are inferred.
fn declared(view: &DocumentView) -> Option<(Schema, u64)> {
    let text = view.fields.get(DEFINITION)?.to_string();
    let winner = Schema::from_json(&text).ok()?;
    let (mut schema, siblings) = (winner.clone(), view.siblings.get(DEFINITION).into_iter().flatten());
    siblings.filter_map(|it| Schema::from_json(&it.value.to_string()).ok()).for_each(|it| schema.absorb(&it));
    let text = if schema == winner { text } else { schema.to_json().to_string() };
    Some((schema, xxh3_64(text.as_bytes())))
}

fn collections_with_rules(detectors: &BTreeMap<Box<str>, Arc<ConflictDetector>>) -> BTreeSet<Box<str>> {
    let with_rules = detectors.iter().filter(|(_, detector)| !detector.rules().is_empty());
    with_rules.flat_map(|(name, detector)| across::looks_at(detector).map(Box::from).chain([name.clone()])).collect()
}

impl Replica {
    /// The current schema of a collection.
    pub fn schema(&self, collection: &str) -> (&Arc<Schema>, Origin) {
        self.schemas.of(collection)
    }

    /// The hash of the schema that is declared for a collection, or 0.
    pub fn schema_hash(&self, collection: &str) -> u64 {
        self.schemas.hashes.get(collection).copied().unwrap_or_default()
    }

    /// The policies in use.
    pub fn policies(&self) -> &Policies {
        &self.schemas.policies
    }

    /// The number of times that a schema, a policy or the advisor's model changed since the start, or a vote timed
    /// out. Such a change can affect the values that readers see, even if nobody wrote to the document.
    pub fn rule_changes(&self) -> u64 {
        self.schemas.changes
    }

    /// The detector of a collection. It finds and resolves the conflicts of the collection's documents.
    pub fn detector(&self, collection: &str) -> Arc<ConflictDetector> {
        self.schemas.detector(collection)
    }

    /// The current model of the advisor. `None`: the advisor is off.
    pub fn advisor(&self) -> Option<&Arc<TrainedModel>> {
        self.schemas.advisor.as_ref()
    }

    /// The current fields of a document. `None` if the document is hidden.
    pub fn view(&self, name: &str) -> Option<DocumentView> {
        self.show(name, self.state.document(name)?)
    }

    /// Returns true if the schema declares the field of a cell, or declares no fields at all. Only a planted bug uses
    /// this.
    pub(super) fn declares(&self, document: &str, key: &[u8]) -> bool {
        let schema = self.schemas.of(collection_of(document)).0;
        let field = CellKey::decode(key).map_or("", |key| key.field);
        field.is_empty() || schema.fields.is_empty() || schema.field(field).is_some()
    }

    fn definition(&self, name: &str) -> Option<String> {
        let view = self.view(name)?;
        view.fields.get(DEFINITION).map(|json| json.to_string())
    }

    fn reread_schema(&mut self, collection: &str, name: &str) {
        // The types of the system's own collections are fixed, even if somebody wrote a schema for them.
        let schema = self.view(name).filter(|_| !Property::System.holds_for(collection)).and_then(|it| declared(&it));
        self.schemas.declare(collection, schema);
        self.declare_indexes(collection);
    }

    fn reread_policy(&mut self, policy: &str, name: &str) {
        match self.definition(name).and_then(|text| Policy::parse(&text).ok()) {
            Some(definition) => self.schemas.policies.put(policy, definition),
            None => self.schemas.policies.remove(policy),
        }
    }

    fn reread_advisor(&mut self, name: &str) {
        // A model from a newer version may not parse here. Then the advisor is off on this node.
        let trained_model = self.definition(name).and_then(|text| TrainedModel::parse(&text).ok());
        self.schemas.advisor = trained_model.map(Arc::new);
    }

    /// Reads all documents that the engine itself uses. Runs when the node starts.
    pub(super) fn reread_system_documents(&mut self, now: Now) {
        for collection in [super::members::member::COLLECTION, COLLECTION, POLICIES, ADVISOR, fence::COLLECTION] {
            let names: Vec<_> = self.state.collection(collection).map(|(name, _)| name.clone()).collect();
            names.iter().for_each(|name| drop(self.reread(name, now)));
        }
        self.detect_in_all(now);
        self.declare_all_indexes();
    }

    /// Counts the members again, because policies may depend on their number.
    fn recount_members(&mut self) -> ToCheck {
        let members = self.members.present().count();
        if std::mem::replace(&mut self.schemas.policies.members, members) == members || self.schemas.policies.is_empty()
        {
            return ToCheck::Nothing;
        }
        ToCheck::Everything
    }

    /// Reads a changed document, if the engine uses it. Returns the documents that must now be checked for conflicts
    /// again.
    fn reread(&mut self, name: &str, now: Now) -> ToCheck {
        match split_name(name) {
            Some((super::members::member::COLLECTION, _)) => {
                self.reread_member(name, now);
                self.recount_members()
            }
            Some((fence::COLLECTION, _)) => {
                self.reread_fence(name, now);
                ToCheck::Nothing
            }
            Some((COLLECTION, collection)) => {
                self.reread_schema(collection, name);
                ToCheck::Collection(collection.to_owned())
            }
            Some((POLICIES, policy)) => {
                self.reread_policy(policy, name);
                ToCheck::Everything
            }
            Some((ADVISOR, ADVISOR_MODEL)) => {
                self.reread_advisor(name);
                ToCheck::Everything
            }
            _ => ToCheck::Nothing,
        }
    }

    /// Emits the names of the changed documents. Before that, the engine reads those that it uses itself.
    pub(super) fn tell_changes(&mut self, now: Now) {
        let mut changed = self.state.take_changed();
        if changed.is_empty() {
            if self.state.has_unsifted() {
                self.detect_in_changed(&[], now);
            }
            return;
        }
        let mut to_check = ToCheck::Nothing;
        for name in &changed {
            to_check = to_check.and(self.reread(name, now));
            self.record_document(name, now);
        }
        self.schemas.changes += u64::from(!matches!(to_check, ToCheck::Nothing));
        match &to_check {
            ToCheck::Nothing => {}
            ToCheck::Collection(collection) => self.queue_detection(Some(collection)),
            ToCheck::Everything => self.queue_detection(None),
        }
        self.detect_in_changed(&changed, now);
        // A join may change a document many times. Only consecutive duplicates are removed.
        changed.dedup();
        self.emit(Event::Changed(changed));
    }
}
