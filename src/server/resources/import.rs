//! `POST /v1/import`: restores documents from a backup. Each document is restored independently.

use folkmoot_contract::{Durability, Exported, Import, Imported, KeptFields, RefusedDocument, Role, WRITES_MAX};
use folkmoot_core::document::{Address, collections};
use folkmoot_node::data::requester::Requester;
use folkmoot_node::handle::with_requester;
use folkmoot_node::runtime::trees::tree_bytes_of_text;
use folkmoot_node::{ImportError, Node};
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::docs::DURABILITY;
use crate::http::body::{JSON, JSON_LINES, Line};
use crate::http::openapi;
use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::permission::Subject;
use crate::http::problem::{APPLIED, Kind, Problem};
use crate::http::query::Parameter;
use crate::http::trees::{self, COPIES_MAX, LongLists};

/// The maximum number of documents that wait for a quorum at the same time.
const AT_ONCE: usize = 128;
/// The node parses and writes this many documents together. More would delay other writes for too long.
const PART_LEN_MAX: usize = 250;
/// A part also ends before its parsed lines take this much memory, unless it has only one.
const PART_TREE_BYTES_MAX: usize = 4 << 20;
/// These problems affect the whole node, so they make the whole import fail.
const OF_THE_NODE: [Kind; 6] =
    [Kind::Internal, Kind::Storage, Kind::StorageFull, Kind::MemoryFull, Kind::Fenced, Kind::ShuttingDown];
/// A problem has this JSON member if a part of the document was written.
pub(crate) const PARTIAL: &str = "partial";

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/import", "importDocuments", import)
        .needs(Role::Write, Subject::Handler)
        .honours_locks()
        .description(
            "Restores up to 1,000 documents from a backup. Each document succeeds or fails separately. `refused` \
             lists the documents that were not written, or only partly (`partial`). The voters decide all quorum \
             fields again. VMs are restored as stopped. Claimed tasks are restored as pending. If a VM, task or lock \
             has a holder in this cluster, it does not change. Some fields cannot return to an older value, such as a \
             grow-only counter. These fields keep their current value. `kept` lists the fields that differ from the \
             backup. The body can also be the output of `folkmoot export`, up to 48 MiB.",
        )
        .takes(&[&DURABILITY, &NEW_DATA])
        .accepts(&[(JSON, openapi::of::<Import>()), (JSON_LINES, TEXT)])
        .parses_by_line()
        .gives::<Imported>();
}

static NEW_DATA: Parameter =
    Parameter::flag("new_data", "The documents are no backup: refuse those that break a rule of their schema.");

/// The fields of a document that differ from the backup, or why it was not restored.
type Restored = Result<Vec<String>, Problem>;

/// A line of an import, without its values.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LineOutline {
    collection: String,
    id: String,
    fields: LongLists,
    #[serde(default, rename = "expired_fields")]
    _expired_fields: Vec<String>,
}

async fn import(req: ApiRequest) -> HandlerResult {
    let durability = req.durability();
    if durability == Durability::Quorum {
        let detail = "an import needs durability=memory, local or replicas:N; fields of the type `quorum` are always \
                      decided by a quorum";
        return Err(Problem::new(Kind::BadParameter, detail));
    }
    let (names, restored) =
        if req.received()?.media == JSON { import_json(&req).await? } else { import_lines(&req).await? };
    let count = names.len();
    let (refused, kept) = sort_results(names, restored)?;
    // An empty write waits until all earlier writes are durable.
    req.node.write(Vec::new(), durability).await.map_err(|error| failure(error.into(), &refused))?;
    let clock = req.clock_now();
    let imported = Imported { documents: count - refused.len(), refused, kept, clock: clock.to_string() };
    Ok(answer(&clock, &imported))
}

fn importer(req: &ApiRequest) -> Node {
    let imports_new_data = req.params.flag(&NEW_DATA);
    with_requester(&req.node, Requester { imports_new_data, ..req.node.data().requester().clone() })
}

/// Lists the documents that differ from the backup. Fails if the node itself has failed, because it would fail for the
/// next request, too.
fn sort_results(
    names: Vec<String>,
    results: Vec<Restored>,
) -> Result<(Vec<RefusedDocument>, Vec<KeptFields>), Problem> {
    let mut refused = Vec::new();
    let mut kept = Vec::new();
    let mut of_the_node = None;
    for (index, (document, result)) in names.into_iter().zip(results).enumerate() {
        match result {
            Ok(fields) if fields.is_empty() => {}
            Ok(fields) => kept.push(KeptFields { index, document, fields }),
            Err(problem) if of_the_node.is_none() && OF_THE_NODE.contains(&problem.kind()) => {
                of_the_node = Some(problem)
            }
            Err(problem) => {
                let cause = problem.detail().to_owned();
                let partial = problem.has_member(PARTIAL);
                refused.push(RefusedDocument { index, document, cause, partial });
            }
        }
    }
    match of_the_node {
        Some(problem) => Err(failure(problem, &refused)),
        None => Ok((refused, kept)),
    }
}

/// The answer of an import that has failed as a whole. It has no list of documents, so its text names those that are
/// only partly written.
fn failure(problem: Problem, refused: &[RefusedDocument]) -> Problem {
    let partial = Vec::from_iter(refused.iter().filter(|it| it.partial).map(|it| it.document.as_str()));
    let problem = problem.with(APPLIED, true);
    if partial.is_empty() {
        return problem;
    }
    problem.and_say(&format!("These documents are only partly written: {}", partial.join(", "))).with(PARTIAL, true)
}

/// Returns the names of the documents, and the result for each.
async fn import_json(req: &ApiRequest) -> HandlerResult<(Vec<String>, Vec<Restored>)> {
    let documents = req.received()?.json::<Import>()?.documents.0;
    let names = Vec::from_iter(documents.iter().map(|it| format!("{}/{}", it.collection, it.id)));
    admit(req, &names).await?;
    let mut restored = Vec::new();
    let mut documents = documents.into_iter();
    while documents.len() > 0 {
        let part = Vec::from_iter(documents.by_ref().take(PART_LEN_MAX));
        restored.extend(restore(req, part).await);
    }
    Ok((names, restored))
}

/// Like [`import_json`]. It first checks all lines without their values, and then parses a few at a time.
async fn import_lines(req: &ApiRequest) -> HandlerResult<(Vec<String>, Vec<Restored>)> {
    let received = req.received()?;
    let len = received.lines().count();
    if len > WRITES_MAX {
        return Err(Problem::new(Kind::BodyTooLarge, format!("{len} documents: send at most {WRITES_MAX} at once")));
    }
    let lines = Vec::from_iter(received.lines());
    let outlines = lines.iter().map(|line| line.json()).collect::<Result<Vec<LineOutline>, _>>()?;
    let names = Vec::from_iter(outlines.iter().map(|it| format!("{}/{}", it.collection, it.id)));
    admit(req, &names).await?;
    let sizes = Vec::from_iter(lines.iter().map(|line| tree_bytes_of_text(line.text)));
    let mut restored = Vec::new();
    while restored.len() < len {
        let start = restored.len();
        let mut end = start + 1;
        let mut bytes = sizes[start];
        // A line with a long list is alone in its part, so its check sees the schemas of the earlier lines.
        while end < len.min(start + PART_LEN_MAX)
            && bytes + sizes[end] <= PART_TREE_BYTES_MAX
            && outlines[start].fields.is_empty()
            && outlines[end].fields.is_empty()
        {
            bytes += sizes[end];
            end += 1;
        }
        match restore_lines(req, &outlines[start], &lines[start..end], bytes).await {
            Ok(part) => restored.extend(part),
            Err(problem) if end == start + 1 && problem.kind() != Kind::Busy => restored.push(Err(problem)),
            Err(problem) => return Err(problem.with(APPLIED, start > 0)),
        }
    }
    Ok((names, restored))
}

/// Checks that the caller may write all documents.
async fn admit(req: &ApiRequest, names: &[String]) -> HandlerResult<()> {
    for (index, name) in names.iter().enumerate() {
        req.caller.check_document(name).map_err(|error| error.at(index))?;
    }
    // This request waits for voters. Free its permit for requests that only need this node.
    req.wait_for_others().await
}

async fn restore_lines(
    req: &ApiRequest,
    first: &LineOutline,
    lines: &[Line<'_>],
    tree_bytes: usize,
) -> HandlerResult<Vec<Restored>> {
    if !first.fields.is_empty() {
        first.fields.check(&req.node, 0, &Address::new(&first.collection, &first.id)?)?;
    }
    let _share = trees::reserve_bytes(&req.node, tree_bytes, COPIES_MAX).await?;
    let documents = lines.iter().map(|line| line.json()).collect::<Result<Vec<Exported>, _>>()?;
    Ok(restore(req, documents).await)
}

/// Restores one part of an import. The built-in documents come first, because the others may need their schemas.
async fn restore(req: &ApiRequest, documents: Vec<Exported>) -> Vec<Restored> {
    let mut restored = Vec::new();
    let mut builtin = Vec::new();
    let mut places = Vec::new();
    let mut of_user = Vec::new();
    for (index, Exported { collection, id, fields, .. }) in documents.into_iter().enumerate() {
        match Address::new(&collection, &id) {
            Err(error) => restored.push((index, Err(error.into()))),
            Ok(address) if collections::find(&collection).is_some() => builtin.push((index, (address, fields))),
            Ok(address) => {
                places.push(index);
                of_user.push((address, fields));
            }
        }
    }
    restored.extend(restore_each(req, builtin).await);
    let together = importer(req).import_together(&of_user).await;
    let mut alone = Vec::new();
    for ((index, document), kept) in places.into_iter().zip(of_user).zip(together) {
        match kept {
            Some(kept) => restored.push((index, Ok(kept))),
            None => alone.push((index, document)),
        }
    }
    restored.extend(restore_each(req, alone).await);
    restored.sort_by_key(|(index, _)| *index);
    restored.into_iter().map(|(_, result)| result).collect()
}

/// A document, after its place in its part.
type Placed = (usize, (Address, Map<String, Value>));

async fn restore_each(req: &ApiRequest, documents: Vec<Placed>) -> Vec<(usize, Restored)> {
    stream::iter(documents).map(|document| restore_alone(req, document)).buffered(AT_ONCE).collect().await
}

async fn restore_alone(req: &ApiRequest, (index, (address, fields)): Placed) -> (usize, Restored) {
    (index, importer(req).import(&address, fields).await.map_err(Problem::from))
}

impl From<ImportError> for Problem {
    fn from(error: ImportError) -> Self {
        let said = error.to_string();
        match error {
            ImportError::Write(error) => error.into(),
            ImportError::Capacity(error) => error.into(),
            ImportError::Contended(_) => Self::new(Kind::Busy, said),
            ImportError::Decide(error) => error.into(),
            ImportError::Partial { cause, .. } => {
                let kind = cause.map_or(Kind::Busy, |cause| Self::from(*cause).kind());
                Self::new(kind, said).with(PARTIAL, true).with(APPLIED, true)
            }
            _ => Self::new(Kind::Internal, said),
        }
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::paxos::QuorumError;
    use folkmoot_node::{DecideError, WriteError};

    use super::*;

    #[test]
    fn a_partial_import_has_the_kind_of_its_cause() {
        let cause = Some(Box::new(ImportError::Write(WriteError::ShuttingDown)));
        let problem = Problem::from(ImportError::Partial { address: "c/a".parse().unwrap(), cause });
        assert!(problem.kind() == Kind::ShuttingDown && problem.has_member(PARTIAL), "{problem:?}");
        assert!(!problem.detail().contains("nothing was written"), "{problem:?}");
    }

    #[test]
    fn an_import_that_fails_as_a_whole_names_each_partly_written_document() {
        let stopping = || ImportError::Write(WriteError::ShuttingDown);
        let partial = |name: &str, cause| ImportError::Partial { address: name.parse().unwrap(), cause };
        let errors = [partial("c/before", None), stopping(), stopping(), partial("c/after", Some(stopping().into()))];
        let names = ["c/before", "c/first", "c/unwritten", "c/after"].map(String::from);
        let problem = sort_results(names.into(), errors.map(|error| Err(error.into())).into()).unwrap_err();
        assert!(problem.kind() == Kind::ShuttingDown && problem.has_member(PARTIAL), "{problem:?}");
        assert!(problem.detail().ends_with("only partly written: c/before, c/after"), "{problem:?}");
    }

    #[test]
    fn a_partial_import_does_not_say_that_nothing_was_changed() {
        for error in [QuorumError::NoQuorum { reached: 1, voters: 3 }, QuorumError::NoVoters, QuorumError::Busy] {
            let cause = Some(Box::new(ImportError::Decide(DecideError::Quorum(error))));
            let said = ImportError::Partial { address: "c/a".parse().unwrap(), cause }.to_string();
            assert!(said.contains("only partly written") && !said.contains("Nothing was changed"), "{said}");
        }
    }
}
