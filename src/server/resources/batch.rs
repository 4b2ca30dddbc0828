//! `POST /v1/batch`: writes several documents, all or none.

use folkmoot_contract::{Batch, Indexed, Role, WRITES_MAX};
use folkmoot_core::document::Address;
use folkmoot_node::{DocumentWrite, Receipt, WriteError};
use serde::Deserialize;

use super::docs::{DIFF, DURABILITY, UPSERT};
use crate::http::body::Received;
use crate::http::caller::Caller;
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::Params;
use crate::http::trees::LongLists;
use crate::http::wire;

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/batch", "writeBatch", write)
        .needs(Role::Write, Subject::Handler)
        .honours_key()
        .description(
            "Writes up to 1,000 documents, all or none. No reader sees a part of the batch. If a write fails, the \
             error gives its `index`.",
        )
        .takes(&[&DURABILITY, &UPSERT, &DIFF])
        .body::<Batch>()
        .problems(&[
            Kind::NotFound,
            Kind::PatchConflict,
            Kind::Frozen,
            Kind::DoesNotFit,
            Kind::BadSchema,
            Kind::BadPolicy,
            Kind::BadModel,
        ]);
}

async fn write(req: ApiRequest) -> HandlerResult<Receipt> {
    check_lists(&req)?;
    let writes = writes_of(req.received()?, &req.params, &req.caller)?;
    req.node
        .write(writes, req.durability())
        .await
        .map_err(|error| error.downcast().map_or_else(Problem::from, problem_of))
}

/// What [`check_lists`] reads of a batch.
#[derive(Default, Deserialize)]
struct BatchOutline {
    writes: Indexed<WriteOutline, WRITES_MAX>,
}

#[derive(Default, Deserialize)]
struct WriteOutline {
    collection: String,
    id: String,
    fields: Option<LongLists>,
}

fn check_lists(req: &ApiRequest) -> HandlerResult<()> {
    let BatchOutline { writes } = LongLists::outline(req.received()?.bytes());
    for (index, WriteOutline { collection, id, fields }) in writes.0.into_iter().enumerate() {
        if let (Some(lists), Ok(address)) = (fields.filter(|lists| !lists.is_empty()), Address::new(&collection, &id)) {
            req.caller.check_document(address.as_str()).map_err(|problem| problem.at(index))?;
            lists.check(&req.node, index, &address).map_err(problem_of)?;
        }
    }
    Ok(())
}

/// Reads a batch, and checks that the caller may write each of its documents.
pub(super) fn writes_of(received: &Received, params: &Params, caller: &Caller) -> HandlerResult<Vec<DocumentWrite>> {
    let batch: wire::Batch = received.object()?;
    let upsert = params.flag(&UPSERT);
    let diff = params.flag(&DIFF);
    let writes: Vec<_> = batch.writes.0.into_iter().map(|write| write.write(upsert, diff)).collect();
    if writes.is_empty() {
        return Err(Problem::new(Kind::BadJson, "the batch holds no writes: give at least one"));
    }
    for (index, write) in writes.iter().enumerate() {
        caller.check_document(write.address.as_str()).map_err(|problem| problem.at(index))?;
    }
    Ok(writes)
}

pub(super) fn problem_of(error: WriteError) -> Problem {
    match index_of(&error) {
        Some(index) => Problem::from(error).at(index),
        None => error.into(),
    }
}

/// The index of the write that failed. Returns `None` if the error concerns the whole batch.
fn index_of(error: &WriteError) -> Option<usize> {
    match error {
        WriteError::NotFound { index, .. }
        | WriteError::Precondition { index, .. }
        | WriteError::Frozen { index, .. }
        | WriteError::Reserved { index, .. }
        | WriteError::Prerequisites { index, .. }
        | WriteError::TaskField { index, .. }
        | WriteError::GateClosed { index, .. }
        | WriteError::UnknownClock { index, .. }
        | WriteError::Unrelated { index, .. }
        | WriteError::BreaksRule { index, .. }
        | WriteError::PathAsField { index, .. }
        | WriteError::NotDeleted { index, .. }
        | WriteError::Definition { index, .. }
        | WriteError::Runs { index, .. }
        | WriteError::Plan { index, .. }
        | WriteError::Patch { index, .. } => Some(*index),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::test_server::Server;

    #[tokio::test]
    async fn a_batch_with_one_bad_write_writes_nothing_and_names_it() {
        let server = Server::start().await;
        let good = json!({"op": "put", "collection": "jobs", "id": "a", "fields": {"n": 1}});
        let post = async |bad: Value| server.json("POST", "/v1/batch", json!({"writes": [good, bad]})).await;
        let missing = post(json!({"op": "delete", "collection": "jobs", "id": "gone"})).await;
        assert!(missing.problem("not-found").starts_with("write 1: "));
        assert_eq!(missing.value()["index"], 1);
        let refused =
            post(json!({"op": "patch", "collection": "jobs", "id": "a", "ops": [{"field": "n", "add": 1}]})).await;
        assert!(refused.problem("does-not-fit").contains("`n`"));
        let stale =
            post(json!({"op": "put", "collection": "jobs", "id": "a", "fields": {}, "if_match": "\"x\""})).await;
        assert_eq!((stale.problem("precondition-failed").is_empty(), &stale.value()["index"]), (false, &json!(1)));
        for bad in [
            json!({"op": "put", "collection": "jobs", "id": "b"}),
            json!({"op": "put", "collection": "jobs", "id": "b", "fields": {}, "ops": []}),
            json!({"op": "delete", "collection": "jobs", "id": "b", "fields": {}}),
            json!({"op": "move", "collection": "jobs", "id": "b"}),
            json!({"op": "put", "collection": "jobs", "id": "", "fields": {}}),
            json!({"op": "put", "collection": "jobs", "id": "b", "fields": {}, "extra": 1}),
            json!(7),
        ] {
            assert!(post(bad.clone()).await.problem("bad-json").contains("item 1: "), "{bad}");
        }
        server.get("/v1/docs/jobs/a").await.problem("not-found");
    }

    #[tokio::test]
    async fn a_batch_takes_a_thousand_writes_and_no_more() {
        let server = Server::start().await;
        let batch = |len: usize| {
            let writes: Vec<_> = (0..len)
                .map(|i| json!({"op": "put", "collection": "jobs", "id": format!("{i}"), "fields": {"i": i}}))
                .collect();
            json!({ "writes": writes })
        };
        assert!(server.json("POST", "/v1/batch", batch(1_001)).await.problem("bad-json").contains("more than 1000"));
        server.get("/v1/docs/jobs/0").await.problem("not-found");
        assert_eq!(server.json("POST", "/v1/batch", batch(1_000)).await.status, 200);
        assert!(server.json("POST", "/v1/batch", batch(0)).await.problem("bad-json").contains("at least one"));
    }
}
