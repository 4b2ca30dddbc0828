//! Maps the knowledge graph to documents: one for each entity, and one for each relation.
//!
//! Each observation and each creation is a key of a map. The key is a *stamp*, which no other writer uses. So
//! concurrent writers never replace each other's data, and the keys give the order of the results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use folkmoot_contract::{MemoryReview, Op};
use folkmoot_core::document::Address;
pub(crate) use folkmoot_node::fleet::knowledge::{ENTITIES, OBSERVATIONS, RELATIONS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::graph::{Disputed, Entity, Relation};
use crate::tool::shown;

const CREATED: &str = "created";
/// An id that starts with this character is a hash.
const HASHED: char = '~';

type Stamp = String;

/// The document of an entity.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredEntity {
    pub name: String,
    pub entity_type: String,
    #[serde(default)]
    pub observations: BTreeMap<Stamp, String>,
    /// It has several stamps if several writers created the entity concurrently.
    #[serde(default)]
    created: BTreeMap<Stamp, bool>,
}

/// The document of a relation.
#[derive(Debug, Deserialize)]
pub(crate) struct StoredRelation {
    #[serde(flatten)]
    pub relation: Relation,
    created: BTreeMap<Stamp, Ends>,
}

/// The creations of the two entities of a relation. A list is empty if the entity does not exist.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ends {
    pub from: Vec<Stamp>,
    pub to: Vec<Stamp>,
}

impl StoredEntity {
    /// A new entity without observations, and the ops that write it.
    pub fn create(name: &str, entity_type: &str) -> (Self, Vec<Op>) {
        let ops = vec![set("name", name), set("entityType", entity_type), set_key(CREATED, stamp(), json!(true))];
        let name = name.to_owned();
        let entity_type = entity_type.to_owned();
        (Self { name, entity_type, observations: BTreeMap::new(), created: BTreeMap::new() }, ops)
    }

    /// Adds the texts that the entity lacks, and returns them. Appends their writes to `ops`.
    pub fn observe(&mut self, texts: &[String], ops: &mut Vec<Op>) -> Vec<String> {
        let mut known: BTreeSet<&String> = self.observations.values().collect();
        let added: Vec<String> = texts.iter().filter(|text| known.insert(*text)).cloned().collect();
        for text in &added {
            let key = stamp();
            ops.push(set_key(OBSERVATIONS, key.clone(), json!(text)));
            self.observations.insert(key, text.clone());
        }
        added
    }

    /// The ops that remove these texts. A text has several keys if several writers added it concurrently.
    /// It also removes what they have superseded, which would otherwise return.
    pub fn forget(&self, texts: &[String], memory: &str, review: &MemoryReview) -> Vec<Op> {
        let texts = texts.iter().collect::<BTreeSet<&String>>();
        let prefix = self.id_prefix(memory);
        let is_named = |id: &String| {
            id.strip_prefix(&prefix).and_then(|key| self.observations.get(key)).is_some_and(|it| texts.contains(it))
        };
        let is_forgotten = |key: &&Stamp| {
            let chain = std::iter::successors(Some(format!("{prefix}{key}")), |id| review.superseded.get(id)?.clone());
            chain.take(self.observations.len()).any(|id| is_named(&id))
        };
        let keys = self.observations.keys().filter(is_forgotten).cloned();
        keys.map(|key| Op { field: OBSERVATIONS.to_owned(), key: Some(key), unset: Some(true), ..Op::default() })
            .collect()
    }

    /// The id of an observation is this text and its key.
    pub fn id_prefix(&self, memory: &str) -> String {
        format!("{memory}/{}#", entity_id(&self.name))
    }

    /// The ids of the observations with these texts.
    pub fn ids_of(&self, texts: &[String], memory: &str) -> Vec<String> {
        let texts = texts.iter().collect::<BTreeSet<&String>>();
        let prefix = self.id_prefix(memory);
        self.observations.iter().filter(|(_, it)| texts.contains(it)).map(|(key, _)| format!("{prefix}{key}")).collect()
    }

    pub fn hide_superseded(&mut self, memory: &str, review: &MemoryReview) {
        let prefix = self.id_prefix(memory);
        self.observations.retain(|key, _| !review.superseded.contains_key(&format!("{prefix}{key}")));
    }

    pub fn disputed(&self, memory: &str, review: &MemoryReview) -> Vec<Disputed> {
        let prefix = self.id_prefix(memory);
        let disputed = |(key, text): (&Stamp, &String)| {
            let conflict = review.disputed.get(&format!("{prefix}{key}"))?.first()?.clone();
            Some(Disputed { entity_name: self.name.clone(), observation: shown(text).to_owned(), conflict })
        };
        self.observations.iter().filter_map(disputed).collect()
    }

    /// The stamps of the creations, the oldest first.
    pub fn creations(&self) -> Vec<Stamp> {
        self.created.keys().cloned().collect()
    }

    pub fn shown(&self) -> Entity {
        let mut seen = BTreeSet::new();
        let observations = self.observations.values().filter(|text| seen.insert(*text)).cloned().collect();
        Entity { name: self.name.clone(), entity_type: self.entity_type.clone(), observations }
    }
}

impl StoredRelation {
    pub fn create(Relation { from, to, relation_type }: &Relation, ends: &Ends) -> Vec<Op> {
        let created = set_key(CREATED, stamp(), json!(ends));
        vec![set("from", from), set("to", to), set("relationType", relation_type), created]
    }

    /// The stamp of the oldest creation whose entities still exist. `None` hides the relation: somebody deleted one of
    /// its entities, and had not seen the relation yet. A relation may name an entity that never existed.
    pub fn visible_since(&self, now: &Ends) -> Option<Stamp> {
        let remains = |then: &[Stamp], now: &[Stamp]| then.is_empty() || then.iter().any(|stamp| now.contains(stamp));
        let mut creations = self.created.iter();
        let visible = creations.find(|(_, then)| remains(&then.from, &now.from) && remains(&then.to, &now.to));
        visible.map(|(stamp, _)| stamp.clone())
    }
}

/// The id has the name itself if possible, so that people can find the document.
pub(crate) fn entity_id(name: &str) -> String {
    let id = format!("{ENTITIES}{name}");
    match name.is_empty() || name.starts_with(HASHED) || Address::new("any", &id).is_err() {
        true => format!("{ENTITIES}{HASHED}{}", hash(&json!(name))),
        false => id,
    }
}

pub(crate) fn relation_id(Relation { from, to, relation_type }: &Relation) -> String {
    format!("{RELATIONS}{}", hash(&json!([from, relation_type, to])))
}

/// 128 bits, as hex digits.
fn hash(value: &Value) -> String {
    blake3::hash(value.to_string().as_bytes()).to_hex()[..32].to_owned()
}

/// The time in microseconds, and a random suffix. The stamps of one process always rise.
fn stamp() -> Stamp {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    NEXT.fetch_max(now, Ordering::Relaxed);
    format!("{:014x}-{:08x}", NEXT.fetch_add(1, Ordering::Relaxed), rand::random::<u32>())
}

fn set(field: &str, text: &str) -> Op {
    Op { field: field.to_owned(), set: Some(json!(text)), ..Op::default() }
}

fn set_key(field: &str, key: Stamp, value: Value) -> Op {
    Op { field: field.to_owned(), key: Some(key), set: Some(value), ..Op::default() }
}
