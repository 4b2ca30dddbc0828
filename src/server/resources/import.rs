//! `POST /v1/import`: restores documents from a backup. Each document is restored independently.

use folkmoot_contract::{Durability, Exported, Import, Imported, KeptFields, RefusedDocument, Role, WRITES_MAX};
use folkmoot_core::document::Address;
use folkmoot_node::ImportError;
use futures::{StreamExt, stream};

use super::docs::DURABILITY;
use crate::http::body::{JSON, JSON_LINES, Received};
use crate::http::openapi;
use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::permission::Subject;
use crate::http::problem::{APPLIED, Kind, Problem};

/// The maximum number of documents that wait for a quorum at the same time.
const AT_ONCE: usize = 128;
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
        .takes(&[&DURABILITY])
        .accepts(&[(JSON, openapi::of::<Import>()), (JSON_LINES, TEXT)])
        .gives::<Imported>();
}

fn documents(received: &Received) -> Result<Vec<Exported>, Problem> {
    if received.media == JSON {
        return received.json::<Import>().map(|import| import.documents.0);
    }
    let documents: Vec<Exported> = received.json_lines()?;
    match documents.len() {
        ..=WRITES_MAX => Ok(documents),
        len => Err(Problem::new(Kind::BodyTooLarge, format!("{len} documents: send at most {WRITES_MAX} at once"))),
    }
}

async fn import(req: ApiRequest) -> HandlerResult {
    let documents = documents(req.received()?)?;
    let durability = req.durability();
    if durability == Durability::Quorum {
        let detail = "an import needs durability=memory, local or replicas:N; fields of the type `quorum` are always \
                      decided by a quorum";
        return Err(Problem::new(Kind::BadParameter, detail));
    }
    // This request waits for voters. Free its permit for requests that only need this node.
    req.wait_for_others().await?;
    let names: Vec<String> = documents.iter().map(|of| format!("{}/{}", of.collection, of.id)).collect();
    names
        .iter()
        .enumerate()
        .try_for_each(|(at, name)| req.caller.check_document(name).map_err(|error| error.at(at)))?;
    let restored = stream::iter(documents).map(|document| restore(&req, document)).buffered(AT_ONCE);
    let restored: Vec<Result<Vec<String>, Problem>> = restored.collect().await;
    let count = names.len();
    let (refused, kept) = sort_results(names, restored)?;
    // An empty write waits until all earlier writes are durable.
    req.node.write(Vec::new(), durability).await.map_err(|error| failure(error.into(), &refused))?;
    let clock = req.clock_now();
    let imported = Imported { documents: count - refused.len(), refused, kept, clock: clock.to_string() };
    Ok(answer(&clock, &imported))
}

/// Lists the documents that differ from the backup. Fails if the node itself has failed, because it would fail for the
/// next request, too.
fn sort_results(
    names: Vec<String>,
    results: Vec<Result<Vec<String>, Problem>>,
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

async fn restore(req: &ApiRequest, Exported { collection, id, fields, .. }: Exported) -> Result<Vec<String>, Problem> {
    Ok(req.node.import(&Address::new(&collection, &id)?, fields).await?)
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
