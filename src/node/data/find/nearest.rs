//! Finds the documents whose embeddings are most similar to a vector.
//!
//! The [matrix](super::matrix) gives an upper bound for the score of each document. The search reads the documents in
//! the order of their bounds, and computes their exact scores. It ends when no other document can get into the result.
//! If the filter refuses too many of them, the search walks through the documents that match the filter instead.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use folkmoot_contract::{NEAREST_MAX, NearestQuery};
use folkmoot_core::crdt::cell::FIELD_BYTES_MAX;
use folkmoot_core::document::address::ID_BYTES_MAX;
use folkmoot_core::document::path;
use folkmoot_core::document::schema::EMBEDDING_FIELDS;
use folkmoot_core::query::{COLUMNS_BYTES_MAX, Column, FILTER_BYTES_MAX, FieldReader, FieldSource};
use folkmoot_fleet::vector::{QueryVector, UnitVector};

use super::embedder::{EmbedError, Embedder};
use super::matrix::{EmbeddingMatrix, RankedCandidates};
use super::scan::{CandidateDocument, SearchScan};
use super::scheduler::run_on_search_thread;
use super::{FindError, Query};
#[cfg(doc)]
use crate::Node;
use crate::ResolvedDocument;
use crate::data::DataNode;

/// Besides four candidates for each result, the search reads at most this many in the order of their bounds.
const SPARE_CANDIDATES_MAX: usize = 2_048;
/// A warning counts at most this many texts that have no vector, because it must test the filter for each.
const WAITING_COUNTED_MAX: usize = 1_000;
/// The maximum size of the fields of all results, as JSON. A page of a list has the same limit.
pub(super) const RESULT_BYTES_MAX: usize = 16 << 20;

/// The documents that are most similar to a vector, as [`Node::nearest`] returns them.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Nearest {
    /// The score, the id and the contents of each document. The most similar document comes first.
    pub items: Vec<(f64, String, ResolvedDocument)>,
    /// Names a document that is left out, or explains an empty result.
    pub warning: Option<String>,
}

/// See [`Node::nearest`]. `embedder` computes the vector of a text. The result leaves out the `superseded`
/// documents.
pub(crate) async fn find_nearest(
    node: &DataNode,
    collection: &str,
    query: NearestQuery,
    embedder: Option<&Embedder>,
    superseded: impl Future<Output = BTreeSet<String>>,
) -> Result<Nearest, FindError> {
    check(&query)?;
    let (vector, model) = match (&query.vector, &query.text) {
        (Some(vector), None) => (vector.clone(), None),
        (None, Some(text)) if !text.trim().is_empty() => {
            let embedder = embedder.ok_or(FindError::Embed(EmbedError::NoEndpoint))?;
            (embedder.embed(text).await.map_err(FindError::Embed)?, Some(embedder.model().to_owned()))
        }
        _ => return Err(FindError::Combination("give either `vector`, or a `text` that is not empty")),
    };
    let probe = QueryVector::of(UnitVector::of(&vector).map_err(FindError::Vector)?);
    let scope = Exclusions { model, superseded: superseded.await };
    let collection = collection.to_owned();
    run_on_search_thread(node, move |node, turn| {
        search(SearchScan::new(node, &collection, &query.prefix, None, turn), query, probe, scope)
    })
    .await
}

/// Says which documents a vector search leaves out, even if they match its filter: statements of the agents' shared
/// knowledge that another statement has superseded, and documents whose embeddings come from another model.
struct Exclusions {
    /// The model that computed the vector of the query. The vectors of other models are not comparable.
    model: Option<String>,
    superseded: BTreeSet<String>,
}

impl Exclusions {
    fn has_other_model(&self, field: &str, reader: &FieldReader<'_>) -> bool {
        let [embedding, model, _] = EMBEDDING_FIELDS;
        let differs = |own: &str| reader.field(model).is_some_and(|it| it.as_str().is_some_and(|it| it != own));
        field == embedding && self.model.as_deref().is_some_and(differs)
    }
}

fn check(NearestQuery { field, limit, prefix, filter, select, .. }: &NearestQuery) -> Result<(), FindError> {
    let len = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    for (part, len, min, max) in [
        ("`limit`", *limit, 1, NEAREST_MAX),
        ("the length of `field`", field.len(), 1, FIELD_BYTES_MAX),
        ("the length of `prefix`", prefix.len(), 0, ID_BYTES_MAX),
        ("the length of `where`", len(filter), 0, FILTER_BYTES_MAX),
        ("the length of `select`", len(select), 0, COLUMNS_BYTES_MAX),
    ] {
        if !(min..=max).contains(&len) {
            return Err(FindError::OutOfRange { part, min, max });
        }
    }
    Ok(())
}

fn search(
    mut walk: SearchScan<'_>,
    query: NearestQuery,
    probe: QueryVector,
    exclusions: Exclusions,
) -> Result<Nearest, FindError> {
    let NearestQuery { field, limit, filter, select, .. } = query;
    let texts = Query { filter, select, ..Query::default() };
    let columns = walk.parse(&texts)?;
    walk.check_names(&texts, &columns)?;
    let matrix = walk.node.state.searches.matrices.get_or_create(walk.collection, &field);
    matrix.update(&walk)?;
    let ranking = matrix.rank(&walk.scope, &probe, 4 * limit + SPARE_CANDIDATES_MAX);
    let warning = explain(&ranking, &field, &probe)?;
    let waiting = explain_waiting(&walk, &matrix, &exclusions)?;
    let (items, of_other_model) = Default::default();
    let best = TopResults { field: &field, probe: &probe, exclusions, limit, items, of_other_model };
    best.fill(&walk, &matrix, &ranking)?;
    // The matrix can be newer than the state of the search, so its bounds do not hold for these documents.
    walk.visit_matching(Box::new(std::iter::once(Ok(walk.copy_changed()))), &mut |copy, reader| {
        best.offer(copy, reader);
        Ok(ControlFlow::Continue(()))
    })?;
    let items = show(&walk, best.items.into_inner(), &field, &columns.select)?;
    if items.is_empty() {
        walk.check_types()?;
    }
    walk.warn_of_unseen_paths();
    let of_other_model = best.of_other_model.into_inner();
    let of_other_model = of_other_model.map(|name| format!("{name} is left out: its vector comes from another model"));
    let warnings = Vec::from_iter(walk.warning.take().or(warning).into_iter().chain(waiting).chain(of_other_model));
    Ok(Nearest { items, warning: (!warnings.is_empty()).then(|| warnings.join("; ")) })
}

/// Warns of the documents that match the search, but whose texts have no vector yet.
fn explain_waiting(
    walk: &SearchScan<'_>,
    matrix: &EmbeddingMatrix,
    exclusions: &Exclusions,
) -> Result<Option<String>, FindError> {
    let waiting = matrix.waiting(&walk.scope);
    let current = waiting.iter().filter(|name| !exclusions.superseded.contains(&***name));
    let mut first = None;
    let mut count = 0;
    walk.visit_matching(Box::new(current.map(|name| walk.copy(name))), &mut |(name, _), _| {
        first.get_or_insert_with(|| name.clone());
        count += 1;
        Ok(if count < WAITING_COUNTED_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    let Some(first) = first else { return Ok(None) };
    let lack = match count {
        1 => format!("the text of {first} has no vector yet"),
        WAITING_COUNTED_MAX => format!("at least {count} texts have no vector yet, such as {first}"),
        _ => format!("{count} texts have no vector yet, such as {first}"),
    };
    Ok(Some(format!("the result may be incomplete, because {lack}")))
}

/// Warns of documents that cannot be compared. Fails if the vector of the query seems to come from another model.
fn explain(
    RankedCandidates { ranked, misfit, .. }: &RankedCandidates,
    field: &str,
    probe: &QueryVector,
) -> Result<Option<String>, FindError> {
    let asked = probe.unit.dimensions();
    Ok(match misfit {
        None => (*ranked == 0).then(|| format!("no document has an embedding in the field `{field}`")),
        Some((name, Ok(stored))) if *ranked == 0 => {
            return Err(FindError::Dimensions { asked, document: name.to_string(), stored: *stored });
        }
        Some((name, Ok(stored))) => {
            Some(format!("{name} is left out: its field `{field}` has {stored} dimensions, and the vector has {asked}"))
        }
        Some((name, Err(error))) => Some(format!("{name} is left out: its field `{field}` {error}")),
    })
}

/// The top results of a vector search so far: at most `limit` documents, with their exact similarity scores.
struct TopResults<'a> {
    field: &'a str,
    probe: &'a QueryVector,
    exclusions: Exclusions,
    limit: usize,
    /// Sorted by descending score, and then by name.
    items: RefCell<Vec<(f64, CandidateDocument)>>,
    /// The first candidate whose vector another model has computed.
    of_other_model: OnceCell<Arc<str>>,
}

impl TopResults<'_> {
    fn fill(
        &self,
        walk: &SearchScan<'_>,
        matrix: &EmbeddingMatrix,
        RankedCandidates { best, ranked, .. }: &RankedCandidates,
    ) -> Result<(), FindError> {
        let candidates = best.iter().take_while(|(bound, _)| self.has_room_for(*bound));
        walk.visit_matching(Box::new(candidates.map(|(_, name)| walk.copy(name))), &mut |copy, reader| {
            self.offer(copy, reader);
            Ok(ControlFlow::Continue(()))
        })?;
        if best.len() == *ranked || best.last().is_some_and(|(bound, _)| !self.has_room_for(*bound)) {
            return Ok(());
        }
        let tested: BTreeSet<&Arc<str>> = best.iter().map(|(_, name)| name).collect();
        walk.for_each_match(None, None, &mut |copy, reader| {
            let may_fit = matrix.bound(&copy.0, self.probe).is_some_and(|bound| self.has_room_for(bound));
            if may_fit && !tested.contains(&copy.0) {
                self.offer(copy, reader);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn has_room_for(&self, score: f64) -> bool {
        self.items.borrow().get(self.limit - 1).is_none_or(|(lowest, _)| score >= *lowest)
    }

    /// Reads the embeddings from the copy, because the document may have changed after the update of the matrix.
    fn offer(&self, copy: &CandidateDocument, reader: &FieldReader<'_>) {
        if self.exclusions.superseded.contains(&*copy.0) {
            return;
        }
        if self.exclusions.has_other_model(self.field, reader) {
            self.of_other_model.get_or_init(|| copy.0.clone());
            return;
        }
        let units = reader.field(self.field).and_then(|value| UnitVector::all_of(&value).ok()).unwrap_or_default();
        let Some(score) = units.iter().filter_map(|unit| unit.cosine(&self.probe.unit)).reduce(f64::max) else {
            return;
        };
        let mut items = self.items.borrow_mut();
        let at = items.partition_point(|(other, (name, _))| *other > score || *other == score && *name < copy.0);
        if items.get(at).is_none_or(|(_, (name, _))| *name != copy.0) {
            items.insert(at, (score, copy.clone()));
            items.truncate(self.limit);
        }
    }
}

fn show(
    walk: &SearchScan<'_>,
    best: Vec<(f64, CandidateDocument)>,
    field: &str,
    columns: &[Column],
) -> Result<Vec<(f64, String, ResolvedDocument)>, FindError> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for (score, copy) in best {
        walk.permit.yield_point()?;
        let resolved = if columns.is_empty() { walk.resolve(&copy) } else { walk.resolve_selected(&copy, columns) };
        let Some((id, mut resolved)) = resolved else { continue };
        if columns.is_empty() {
            resolved.view.fields.retain(|name, _| name != field && name != EMBEDDING_FIELDS[2]);
            resolved.view.siblings.retain(|name, _| path::field(name) != field);
            resolved.view.inferred.retain(|name| name != field);
        }
        bytes += serde_json::to_vec(&resolved.view).map_or(0, |json| json.len());
        if bytes > RESULT_BYTES_MAX {
            return Err(FindError::ResultTooLarge);
        }
        items.push((score, id, resolved));
    }
    Ok(items)
}
