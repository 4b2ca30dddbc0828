//! Chooses the part of a memory that `search_nodes` returns.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_fleet::knowledge::{TermFrequencies, TextQuery};
use serde::Serialize;

use crate::graph::{Entity, Graph, Relation};
use crate::subgraph::size;
use crate::tool::{EXCERPT_BYTES_MAX, PAGE_LEN_DEFAULT};

/// The entities and relations of a result have at most this much JSON. That is about 8,000 tokens.
const FOUND_BYTES_MAX: usize = 32 << 10;
/// A ranked result has at most this many relations.
const RELATIONS_MAX: usize = 50;

/// The index of an entity, and of one of its observations. `None` stands for the entity's name and type.
type Place = (usize, Option<usize>);

/// The result of the reference server: the entities that contain the query literally. `None` if it is empty or large.
pub(crate) fn literal(all: &[Entity], query: &str) -> Option<Vec<Entity>> {
    // Nearly each text contains a given letter. Whoever asks for `C` or `R` means the language.
    if matches!(query.as_bytes(), [letter] if letter.is_ascii_alphabetic()) {
        return None;
    }
    let found: BTreeSet<usize> = containing(all, query).map(|(entity, _)| entity).collect();
    let entities: Vec<Entity> = found.into_iter().map(|it| all[it].clone()).collect();
    (!entities.is_empty() && fits(&entities)).then_some(entities)
}

pub(crate) fn fits(found: &impl Serialize) -> bool {
    size(found) <= FOUND_BYTES_MAX
}

/// The best matches of a search.
pub(crate) struct Ranked {
    pub found: Graph,
    /// True if a match, a part of an entity or a relation was left out.
    pub is_cut: bool,
}

/// The entities with the best observations, the best first. The `similar` entities follow.
pub(crate) fn ranked(all: &[Entity], text: &str, similar: &BTreeSet<String>) -> Ranked {
    let query = TextQuery::of(text);
    let mut places = query.as_ref().map(|query| rank(all, query)).unwrap_or_default();
    let mut seen: BTreeSet<Place> = places.iter().copied().collect();
    places.extend(containing(all, text).filter(|place| seen.insert(*place)));
    let mut is_cut = places.len() > PAGE_LEN_DEFAULT;
    places.truncate(PAGE_LEN_DEFAULT);
    let is_similar = |entity: usize| similar.contains(&all[entity].name);
    places.extend((0..all.len()).filter(|it| is_similar(*it)).map(|it| (it, None)));

    let mut order = Vec::new();
    let mut best = BTreeMap::<usize, Vec<String>>::new();
    for (entity, observation) in places {
        order.extend((!best.contains_key(&entity)).then_some(entity));
        let text = observation.map(|it| &all[entity].observations[it]);
        best.entry(entity)
            .or_default()
            .extend(text.map(|it| TextQuery::excerpt(query.as_ref(), it, EXCERPT_BYTES_MAX)));
    }
    let mut found = Graph::default();
    let mut fits = room_beside(&found);
    for index in order {
        let whole = &all[index];
        let name = whole.name.clone();
        let entity_type = whole.entity_type.clone();
        let part = Entity { name, entity_type, observations: best.remove(&index).unwrap_or_default() };
        // Nothing tells which observation has a similar meaning.
        if (is_similar(index) || size(whole) <= EXCERPT_BYTES_MAX) && fits(size(whole)) {
            found.entities.push(whole.clone());
        } else {
            is_cut = true;
            found.entities.extend(fits(size(&part)).then_some(part));
        }
    }
    Ranked { found, is_cut }
}

impl Ranked {
    /// Adds as many relations as fit, first those between two of the entities.
    pub fn add_relations(&mut self, mut relations: Vec<Relation>) {
        let is_shown = |name: &String| self.found.entities.iter().any(|it| it.name == *name);
        relations.sort_by_cached_key(|it| !(is_shown(&it.from) && is_shown(&it.to)));
        let len = relations.len();
        let mut fits = room_beside(&self.found);
        self.found.relations = relations.into_iter().filter(|it| fits(size(it))).take(RELATIONS_MAX).collect();
        self.is_cut |= self.found.relations.len() < len;
    }
}

/// Returns a function that takes the room for another item of this size, if there is that much.
fn room_beside(found: &Graph) -> impl FnMut(usize) -> bool + use<> {
    let mut room = FOUND_BYTES_MAX.saturating_sub(size(found));
    move |bytes| room.checked_sub(bytes + 1).map(|left| room = left).is_some()
}

fn rank(all: &[Entity], query: &TextQuery) -> Vec<Place> {
    let words = |(entity, observation): Place| {
        let Entity { name, entity_type, observations } = &all[entity];
        let Some(content) = observation.map(|it| observations[it].clone()) else {
            return TermFrequencies::of(&format!("{name} {entity_type}"));
        };
        TermFrequencies::of_statement(&Statement { entity: Some(name.clone()), content, ..Statement::default() })
    };
    let (places, words): (Vec<Place>, Vec<TermFrequencies>) = places(all).map(|it| (it, words(it))).unzip();
    query.rank(&words.iter().collect::<Vec<_>>()).into_iter().map(|hit| places[hit.index]).collect()
}

fn places(all: &[Entity]) -> impl Iterator<Item = Place> {
    all.iter().enumerate().flat_map(|(index, entity)| {
        [None].into_iter().chain((0..entity.observations.len()).map(Some)).map(move |it| (index, it))
    })
}

fn containing(all: &[Entity], query: &str) -> impl Iterator<Item = Place> {
    let lower = query.to_lowercase();
    places(all).filter(move |(entity, observation)| {
        let entity = &all[*entity];
        let has = |text: &str| text.to_lowercase().contains(&lower);
        observation.map_or_else(|| has(&entity.name) || has(&entity.entity_type), |it| has(&entity.observations[it]))
    })
}
