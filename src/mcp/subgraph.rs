//! Reads the knowledge graph, or a part of it. The node selects the documents of that part, so the others are not sent.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_contract::{Listing, MemoryQuestion};
use folkmoot_core::query::FILTER_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::call::{Call, Failure};
use crate::graph::{Disputed, Entity, Graph, Relation, parse, review};
use crate::layout::{ENTITIES, Ends, RELATIONS, StoredEntity, StoredRelation, entity_id};
use crate::tool::{PAGE_LEN_MAX, ToolResult, shown, too_large};

/// The number of documents in one page of a scan: the most that the API allows.
const SCAN_LEN: usize = 1_000;

/// A graph without its superseded observations.
#[derive(Debug, Serialize)]
pub(crate) struct Reviewed {
    #[serde(flatten)]
    pub graph: Graph,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    disputed: Vec<Disputed>,
}

impl Reviewed {
    /// Reads all entities and relations, also those between entities that do not exist.
    pub async fn whole(call: &Call, bytes_max: usize) -> ToolResult<Self> {
        let mut room = Room { bytes_max, left: bytes_max };
        let Entities { shown, disputed, creations, .. } = Entities::read(call, None, &mut room).await?;
        let mut relations = Vec::new();
        scan(call, RELATIONS, None, |_, stored: StoredRelation| {
            if let Some(since) = stored.visible_since(&ends_of(&stored.relation, &creations)) {
                room.take(&stored.relation)?;
                relations.push((since, stored.relation));
            }
            Ok(())
        })
        .await?;
        Ok(Self { graph: Graph { entities: shown, relations: in_order(relations) }, disputed })
    }

    /// Reads the entities with these names, and each relation that starts or ends at one of them.
    pub async fn around(call: &Call, names: &BTreeSet<&str>, bytes_max: usize) -> ToolResult<Self> {
        let mut room = Room { bytes_max, left: bytes_max };
        let entities = Entities::read(call, Some(names), &mut room).await?;
        let relations = entities.relations_of(call, &entities.shown).await?;
        room.take(&relations)?;
        Ok(Self { graph: Graph { entities: entities.shown, relations }, disputed: entities.disputed })
    }

    /// Limits the list of disputed observations.
    pub fn limited(mut self, call: &Call) -> Self {
        if self.disputed.len() > PAGE_LEN_MAX {
            call.warn(format!("{} observations are disputed; list_conflicts has all of them", self.disputed.len()));
        }
        self.disputed.truncate(PAGE_LEN_MAX);
        self
    }
}

/// The stamps of the creations of each entity, by its name.
type Creations = BTreeMap<String, Vec<String>>;

/// Entities without their superseded observations, in the order of their creation.
#[derive(Debug)]
pub(crate) struct Entities {
    pub shown: Vec<Entity>,
    disputed: Vec<Disputed>,
    creations: Creations,
    /// True if the memory has no other entities.
    are_all: bool,
}

impl Entities {
    pub async fn all(call: &Call) -> ToolResult<Self> {
        Self::read(call, None, &mut Room { bytes_max: usize::MAX, left: usize::MAX }).await
    }

    async fn read(call: &Call, names: Option<&BTreeSet<&str>>, room: &mut Room) -> ToolResult<Self> {
        let review = review(call, MemoryQuestion::default()).await?;
        let mut entities = Vec::new();
        let mut disputed = Vec::new();
        let mut creations = Creations::new();
        scan_entities(call, names, |mut stored| {
            stored.hide_superseded(&call.memory, &review);
            let entity = stored.shown();
            room.take_entity(&entity)?;
            disputed.extend(stored.disputed(&call.memory, &review));
            entities.push((stored.creations(), entity));
            creations.insert(stored.name.clone(), stored.creations());
            Ok(())
        })
        .await?;
        Ok(Self { shown: in_order(entities), disputed, creations, are_all: names.is_none() })
    }

    /// Reads each relation that starts or ends at one of the `chosen` entities.
    pub async fn relations_of(&self, call: &Call, chosen: &[Entity]) -> ToolResult<Vec<Relation>> {
        let mut stored = Vec::new();
        scan_relations_of(call, &chosen.iter().map(|it| it.name.as_str()).collect(), |_, it| stored.push(it)).await?;
        let mut creations = Creations::new();
        let mut unread = BTreeSet::new();
        for name in stored.iter().flat_map(|it| [&it.relation.from, &it.relation.to]) {
            match self.creations.get(name) {
                Some(known) => _ = creations.insert(name.clone(), known.clone()),
                None => unread.extend((!self.are_all).then_some(name.as_str())),
            }
        }
        scan_entities(call, Some(&unread), |entity| {
            creations.insert(entity.name.clone(), entity.creations());
            Ok(())
        })
        .await?;
        let visible = |it: StoredRelation| Some((it.visible_since(&ends_of(&it.relation, &creations))?, it.relation));
        Ok(in_order(stored.into_iter().filter_map(visible).collect()))
    }

    /// A part of these entities, with those of its observations that are disputed.
    pub fn reviewed(&self, graph: Graph) -> Reviewed {
        let is_shown = |it: &&Disputed| {
            let mut named = graph.entities.iter().filter(|entity| entity.name == it.entity_name);
            named.any(|entity| entity.observations.iter().any(|text| text.starts_with(&it.observation)))
        };
        Reviewed { disputed: self.disputed.iter().filter(is_shown).cloned().collect(), graph }
    }
}

/// The bytes of JSON that a result may have.
struct Room {
    bytes_max: usize,
    left: usize,
}

impl Room {
    fn take(&mut self, part: &impl Serialize) -> ToolResult<()> {
        self.left = self.left.checked_sub(size(part)).ok_or_else(too_large)?;
        Ok(())
    }

    fn take_entity(&mut self, entity: &Entity) -> ToolResult<()> {
        match self.take(entity) {
            // A narrower search does not help here.
            Err(_) if size(entity) > self.bytes_max => Err(Failure::new(format!(
                "the entity `{}` is larger than {} MiB. Ask the user to print it with `folkmoot mcp export`, and to split \
                 it",
                shown(&entity.name),
                self.bytes_max >> 20
            ))),
            taken => taken,
        }
    }
}

/// The length of a value as JSON.
pub(crate) fn size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |text| text.len())
}

fn ends_of(Relation { from, to, .. }: &Relation, creations: &Creations) -> Ends {
    let of = |name: &String| creations.get(name).cloned().unwrap_or_default();
    Ends { from: of(from), to: of(to) }
}

/// Visits the entities with these names, or else all.
async fn scan_entities(
    call: &Call,
    names: Option<&BTreeSet<&str>>,
    mut visit: impl FnMut(StoredEntity) -> ToolResult<()>,
) -> ToolResult<()> {
    if names.is_some_and(BTreeSet::is_empty) {
        return Ok(());
    }
    let filter = names.map(|names| format!("id in {}", json!(Vec::from_iter(names.iter().map(|it| entity_id(it))))));
    scan(call, ENTITIES, filter, |_, stored: StoredEntity| {
        if names.is_none_or(|names| names.contains(&*stored.name)) { visit(stored) } else { Ok(()) }
    })
    .await
}

/// Visits the relations that start or end at one of these names, also the hidden ones, each with its id.
pub(crate) async fn scan_relations_of(
    call: &Call,
    names: &BTreeSet<&str>,
    mut visit: impl FnMut(String, StoredRelation),
) -> ToolResult<()> {
    if names.is_empty() {
        return Ok(());
    }
    // The node answers a filter of this form from its indexes of both ends.
    let filter = format!("from in {0} || to in {0}", json!(names));
    scan(call, RELATIONS, Some(filter), |id, stored: StoredRelation| {
        if names.contains(&*stored.relation.from) || names.contains(&*stored.relation.to) {
            visit(id, stored);
        }
        Ok(())
    })
    .await
}

/// Visits the documents whose ids start with `prefix`. A malformed document gives a warning, and hides no other one.
/// A filter that is too long for the node is left out, so `visit` must select too.
async fn scan<T: DeserializeOwned>(
    call: &Call,
    prefix: &str,
    filter: Option<String>,
    mut visit: impl FnMut(String, T) -> ToolResult<()>,
) -> ToolResult<()> {
    let path = format!("/v1/docs/{}", call.memory);
    let filter = filter.filter(|filter| filter.len() <= FILTER_BYTES_MAX);
    let mut after = None;
    loop {
        let query = json!({ "prefix": prefix, "where": filter, "after": after, "limit": SCAN_LEN });
        let page: Listing = call.get(&path, query).await?;
        for document in page.items {
            let id = document.id.clone();
            match parse(call, document) {
                Ok(stored) => visit(id, stored)?,
                Err(failure) => call.warn(failure.message),
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

fn in_order<K: Ord, T>(mut items: Vec<(K, T)>) -> Vec<T> {
    items.sort_by(|a, b| a.0.cmp(&b.0));
    items.into_iter().map(|(_, item)| item).collect()
}
