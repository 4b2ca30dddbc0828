//! Lists and searches the statements of the shared knowledge, by their words (BM25) and by their meaning (embeddings).
//! The results leave out superseded statements, and mark those with an open conflict as disputed.

use std::collections::BTreeSet;
use std::ops::Bound;

use folkmoot_contract::{KnowledgeFilter, KnowledgeListing, MemoryQuestion, MemoryReview};
use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::schema::EMBEDDING_FIELDS;
use folkmoot_fleet::knowledge::conflicts::KnowledgeView;
use folkmoot_fleet::knowledge::statement::{COLLECTION, ENTITIES};
use folkmoot_fleet::knowledge::{TermFrequencies, TextQuery};
use serde_json::{Map, Value as Json, json};

use super::handle::{Knowledge, KnowledgeError};
use super::state::{KnowledgeState, with_state};
use super::statement::read;
use super::upkeep::check;
use super::vectors::try_embed;
use crate::Error;
use crate::data::find::texts::ModelEmbedding;

/// A page ends when it has this many bytes of texts.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// A statement that lacks a word of the search must be among this many best ones.
const PARTIAL_MAX: usize = 100;
/// A search adds at most this many statements because of their meaning.
const NEAR_MAX: usize = 5;
/// These statements need at least this cosine. With all-MiniLM-L6-v2, most unrelated texts stay far below it.
const NEAR_COSINE_MIN: f64 = 0.35;
/// The number of observations that one review compares at once. The others are compared in the background.
const CHECKED_MAX: usize = 16;

impl Knowledge {
    /// Returns a page of statements: first the items, then the observations. With a `text`, the best come first. A page
    /// can have fewer than `limit` statements even if it is not the last page.
    pub async fn list(&self, filter: KnowledgeFilter, limit: usize) -> Result<KnowledgeListing, Error> {
        let text = filter.text.as_deref().unwrap_or_default().trim().to_owned();
        let vector = try_embed(self, &text).await;
        Ok(self
            .read(move |knowledge, state| {
                let is_wanted = |it: &Statement| is_selected(knowledge, state, &filter, it);
                let warning = missing_vectors(knowledge, state, &text, vector.as_ref(), is_wanted);
                let after = filter.after.as_deref().unwrap_or_default();
                // The cursor of a ranking is a position. An id would be lost if its statement were deleted.
                let start = after.parse::<usize>().unwrap_or_default();
                let found: Box<dyn Iterator<Item = StatementMatch<'_>>> = match text.is_empty() {
                    true => Box::new(selected(knowledge, state, &filter, after).map(|(it, _)| (it, None))),
                    false => Box::new(ranked(knowledge, state, &filter, &text, vector).into_iter().skip(start)),
                };
                let mut items = Vec::new();
                let mut last = None::<&Statement>;
                let mut bytes = 0;
                for (statement, cosine) in found {
                    if items.len() == limit || bytes > PAGE_BYTES_MAX {
                        let next = last
                            .map(|it| if text.is_empty() { it.id.clone() } else { (start + items.len()).to_string() });
                        return KnowledgeListing { items, next, warning };
                    }
                    let mut item = shown(knowledge, state, &filter, statement);
                    item.extend(cosine.map(|cosine| ("score".to_owned(), json!(cosine))));
                    items.push(item);
                    last = Some(statement);
                    bytes += statement.content.len();
                }
                KnowledgeListing { items, next: None, warning }
            })
            .await?)
    }

    /// Tells which observations of a memory are superseded or disputed, and which entities fit the meaning of a text.
    #[doc(hidden)]
    pub async fn review(&self, memory: &str, question: MemoryQuestion) -> Result<MemoryReview, KnowledgeError> {
        let prefix = format!("{memory}/{ENTITIES}");
        for name in question.check.iter().take(CHECKED_MAX) {
            if name.starts_with(&prefix) {
                check(&self.clone().within(None), name).await;
            }
        }
        let text = question.text.as_deref().unwrap_or_default().trim().to_owned();
        let vector = try_embed(self, &text).await;
        self.read(move |knowledge, state| {
            let is_wanted =
                |it: &Statement| it.document.starts_with(&prefix) && state.is_current_for(knowledge, it.name());
            let warning = missing_vectors(knowledge, state, &text, vector.as_ref(), is_wanted);
            let similar = near(state, vector, is_wanted).into_iter().filter_map(|(_, it)| it.entity.clone()).collect();
            let mut review = MemoryReview { similar, warning, ..MemoryReview::default() };
            let names: Vec<&String> = match question.check.is_empty() {
                true => state.conflicts.by_statement.keys().collect(),
                false => question.check.iter().collect(),
            };
            for name in names.into_iter().filter(|name| name.starts_with(&prefix)) {
                if let Some(next) = state.successor_for(knowledge, name) {
                    review.superseded.insert(name.clone(), next.entity.as_ref().map(|_| next.id.clone()));
                } else if let conflicts @ [_, ..] = &state.open_conflicts(knowledge, name)[..] {
                    review.disputed.insert(name.clone(), conflicts.to_vec());
                }
            }
            review
        })
        .await
    }

    /// The documents of a collection that a search by meaning leaves out.
    pub(crate) async fn superseded_in(&self, collection: &str) -> BTreeSet<String> {
        if collection != COLLECTION {
            return BTreeSet::new();
        }
        with_state(self, |caller, state| {
            let disputed = state.conflicts.by_statement.keys();
            disputed.filter(|name| state.successor_for(caller, name).is_some()).cloned().collect()
        })
        .await
    }
}

/// One result of a search in the knowledge that agents share: a statement, and the cosine similarity of its embedding
/// to the query if it was found by its meaning.
type StatementMatch<'a> = (&'a Statement, Option<f64>);

/// The statements that match a text, the best first. Matches by words and matches by meaning alternate. Only the
/// statements that pass the filter influence the order.
fn ranked<'a>(
    caller: &'a Knowledge,
    state: &'a KnowledgeState,
    filter: &'a KnowledgeFilter,
    text: &str,
    vector: Option<ModelEmbedding>,
) -> Vec<StatementMatch<'a>> {
    let (statements, words): (Vec<&Statement>, Vec<&TermFrequencies>) = selected(caller, state, filter, "").unzip();
    let mut found: Vec<StatementMatch<'_>> = match TextQuery::of(text) {
        Some(query) => {
            let hits = query.rank(&words).into_iter().enumerate();
            let hits = hits.filter(|(rank, hit)| *rank < PARTIAL_MAX || hit.is_complete);
            hits.map(|(_, hit)| (statements[hit.index], None)).collect()
        }
        None => statements.into_iter().filter(|it| it.content.contains(text)).map(|it| (it, None)).collect(),
    };
    for (rank, (cosine, statement)) in
        near(state, vector, |it| is_selected(caller, state, filter, it)).into_iter().enumerate()
    {
        let old = found.iter().position(|(it, _)| it.name() == statement.name());
        if let Some(old) = old {
            found.remove(old);
        }
        found.insert(old.unwrap_or(found.len()).min(2 * rank + 1), (statement, Some(cosine)));
    }
    found
}

/// The statements that pass the filter, behind the one with the id `after`.
fn selected<'a>(
    caller: &'a Knowledge,
    state: &'a KnowledgeState,
    filter: &'a KnowledgeFilter,
    after: &str,
) -> impl Iterator<Item = (&'a Statement, &'a TermFrequencies)> + use<'a> {
    let after = after.to_owned();
    let item = format!("{COLLECTION}/{after}");
    let memory = filter.memory.as_ref().filter(|it| *it != COLLECTION);
    let mut parts = vec![(format!("{COLLECTION}/"), item.clone())];
    match memory.map(|memory| format!("{memory}/{ENTITIES}")) {
        Some(prefix) if after.starts_with(&prefix) && state.statement(&item).is_none() => parts = vec![(prefix, after)],
        prefix => parts.extend(prefix.map(|prefix| (prefix.clone(), prefix))),
    }
    parts.into_iter().flat_map(move |(prefix, after)| {
        let later = state.statements.range((Bound::Excluded(after), Bound::Unbounded));
        let later = later.take_while(move |(name, _)| name.starts_with(&prefix));
        later
            .map(|(_, (statement, _, words))| (statement, words))
            .filter(move |(it, _)| is_selected(caller, state, filter, it))
    })
}

fn is_in_scope(filter: &KnowledgeFilter, statement: &Statement) -> bool {
    statement.entity.is_none() || filter.memory.as_deref() == Some(collection_of(&statement.document))
}

fn is_selected(caller: &Knowledge, state: &KnowledgeState, filter: &KnowledgeFilter, statement: &Statement) -> bool {
    is_in_scope(filter, statement)
        && filter.kind.as_ref().is_none_or(|kind| *kind == statement.kind)
        && filter.source.as_ref().is_none_or(|source| statement.sources.contains(source))
        && (filter.superseded || state.successor_for(caller, statement.name()).is_none())
}

fn near(
    state: &KnowledgeState,
    vector: Option<ModelEmbedding>,
    is_wanted: impl Fn(&Statement) -> bool,
) -> Vec<(f64, &Statement)> {
    let Some(ModelEmbedding { embedding, model }) = vector else { return Vec::new() };
    let all = state.index.nearest(&embedding, model.as_deref(), NEAR_COSINE_MIN);
    let all = all.filter_map(|(score, item)| Some((score, state.statement(&item.id).filter(|it| is_wanted(it))?)));
    let mut best: Vec<_> = all.take(NEAR_MAX).collect();
    best.sort_by(|a, b| b.0.total_cmp(&a.0));
    best
}

/// The warning for a search for `text` that cannot compare the meaning of all wanted statements.
fn missing_vectors(
    knowledge: &Knowledge,
    state: &KnowledgeState,
    text: &str,
    vector: Option<&ModelEmbedding>,
    is_wanted: impl Fn(&Statement) -> bool,
) -> Option<String> {
    if text.is_empty() || knowledge.shared.embedder.is_none() {
        return None;
    }
    if vector.is_none() {
        return Some("the embeddings endpoint gave no vector for this search, so it compared only words".to_owned());
    }
    let lacking = state.without_vector.iter().filter_map(|name| state.statement(name));
    match lacking.filter(|it| is_wanted(it)).count() {
        0 => None,
        1 => Some("1 statement has no vector yet, so this search compared only its words".to_owned()),
        count => Some(format!("{count} statements have no vector yet, so this search compared only their words")),
    }
}

fn shown(
    knowledge: &Knowledge,
    state: &KnowledgeState,
    filter: &KnowledgeFilter,
    statement: &Statement,
) -> Map<String, Json> {
    let stored = statement.entity.is_none().then(|| read(&knowledge.node, &statement.document)).flatten();
    let mut fields = stored.map(|resolved| resolved.view.fields).unwrap_or_default();
    fields.retain(|name, _| !EMBEDDING_FIELDS.contains(&name.as_str()));
    let successor = state.successor_for(knowledge, statement.name());
    let successor = successor.map(|it| if is_in_scope(filter, it) { it.id.as_str() } else { "memory" });
    let conflicts = Some(state.open_conflicts(knowledge, statement.name())).filter(|all| !all.is_empty());
    let more = [
        ("id", json!(statement.id)),
        ("type", json!(statement.kind)),
        ("content", json!(statement.content)),
        ("entity", json!(statement.entity)),
        ("superseded_by", json!(successor)),
        ("disputed", json!(conflicts)),
    ];
    fields.extend(more.into_iter().filter(|(_, it)| !it.is_null()).map(|(name, it)| (name.to_owned(), it)));
    fields
}
