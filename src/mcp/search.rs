//! Chooses the part of a memory that `search_nodes` returns.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_fleet::knowledge::{TermFrequencies, TextQuery};
use serde::Serialize;
use serde_json::json;

use crate::graph::{Entity, Graph, Relation};
use crate::tool::{EXCERPT_BYTES_MAX, PAGE_LEN_DEFAULT};

/// The entities and relations of a result have at most this much JSON. That is about 8,000 tokens.
const FOUND_BYTES_MAX: usize = 32 << 10;
/// A ranked result has at most this many relations.
const RELATIONS_MAX: usize = 50;

/// The index of an entity, and of one of its observations. `None` stands for the entity's name and type.
type Place = (usize, Option<usize>);

/// The result of the reference server: the entities that contain the query literally. `None` if it is empty or large.
pub(crate) fn literal(graph: &Graph, query: &str) -> Option<Graph> {
    // Nearly each text contains a given letter. Whoever asks for `C` or `R` means the language.
    if matches!(query.as_bytes(), [letter] if letter.is_ascii_alphabetic()) {
        return None;
    }
    let found: BTreeSet<usize> = containing(graph, query).map(|(entity, _)| entity).collect();
    let entities: Vec<Entity> = found.into_iter().map(|it| graph.entities[it].clone()).collect();
    let found = Graph { relations: relations_of(graph, &entities).cloned().collect(), entities };
    (!found.entities.is_empty() && size(&found) <= FOUND_BYTES_MAX).then_some(found)
}

/// The entities with the best observations, the best first. The `similar` entities follow. Also returns true if a match
/// or a part of an entity was left out.
pub(crate) fn ranked(graph: &Graph, text: &str, similar: &BTreeSet<String>) -> (Graph, bool) {
    let query = TextQuery::of(text);
    let mut places = query.as_ref().map(|query| rank(graph, query)).unwrap_or_default();
    let mut seen: BTreeSet<Place> = places.iter().copied().collect();
    places.extend(containing(graph, text).filter(|place| seen.insert(*place)));
    let mut is_cut = places.len() > PAGE_LEN_DEFAULT;
    places.truncate(PAGE_LEN_DEFAULT);
    let is_similar = |entity: usize| similar.contains(&graph.entities[entity].name);
    places.extend((0..graph.entities.len()).filter(|it| is_similar(*it)).map(|it| (it, None)));

    let mut order = Vec::new();
    let mut best = BTreeMap::<usize, Vec<String>>::new();
    for (entity, observation) in places {
        order.extend((!best.contains_key(&entity)).then_some(entity));
        let text = observation.map(|it| &graph.entities[entity].observations[it]);
        best.entry(entity)
            .or_default()
            .extend(text.map(|it| TextQuery::excerpt(query.as_ref(), it, EXCERPT_BYTES_MAX)));
    }
    let mut found = Graph::default();
    let mut room = FOUND_BYTES_MAX - size(&Graph::default());
    let mut fits = |bytes: usize| room.checked_sub(bytes + 1).map(|left| room = left).is_some();
    for index in order {
        let whole = &graph.entities[index];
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
    let mut relations: Vec<&Relation> = relations_of(graph, &found.entities).collect();
    let is_shown = |name: &String| found.entities.iter().any(|it| it.name == *name);
    relations.sort_by_cached_key(|it| !(is_shown(&it.from) && is_shown(&it.to)));
    found.relations = relations.iter().filter(|it| fits(size(it))).take(RELATIONS_MAX).copied().cloned().collect();
    is_cut |= found.relations.len() < relations.len();
    (found, is_cut)
}

fn rank(graph: &Graph, query: &TextQuery) -> Vec<Place> {
    let words = |(entity, observation): Place| {
        let Entity { name, entity_type, observations } = &graph.entities[entity];
        let Some(content) = observation.map(|it| observations[it].clone()) else {
            return TermFrequencies::of(&format!("{name} {entity_type}"));
        };
        TermFrequencies::of_statement(&Statement { entity: Some(name.clone()), content, ..Statement::default() })
    };
    let (places, words): (Vec<Place>, Vec<TermFrequencies>) = places(graph).map(|it| (it, words(it))).unzip();
    query.rank(&words.iter().collect::<Vec<_>>()).into_iter().map(|hit| places[hit.index]).collect()
}

fn places(graph: &Graph) -> impl Iterator<Item = Place> {
    graph.entities.iter().enumerate().flat_map(|(index, entity)| {
        [None].into_iter().chain((0..entity.observations.len()).map(Some)).map(move |it| (index, it))
    })
}

fn containing(graph: &Graph, query: &str) -> impl Iterator<Item = Place> {
    let lower = query.to_lowercase();
    places(graph).filter(move |(entity, observation)| {
        let entity = &graph.entities[*entity];
        let has = |text: &str| text.to_lowercase().contains(&lower);
        observation.map_or_else(|| has(&entity.name) || has(&entity.entity_type), |it| has(&entity.observations[it]))
    })
}

fn relations_of<'a>(graph: &'a Graph, entities: &[Entity]) -> impl Iterator<Item = &'a Relation> + use<'a> {
    let names: BTreeSet<String> = entities.iter().map(|it| it.name.clone()).collect();
    graph.relations.iter().filter(move |it| names.contains(&it.from) || names.contains(&it.to))
}

fn size(value: &impl Serialize) -> usize {
    json!(value).to_string().len()
}
