//! `/v1/nearest`: finds documents by their embeddings. It is a POST, because a vector does not fit into a URL.

use std::sync::Arc;

use axum::body::HttpBody;
use folkmoot_contract::{NearestQuery, Neighbour, Neighbours, Role};
use folkmoot_core::document::address::check_collection;
use folkmoot_node::data::find::Nearest;
use serde_json::{Map, Value};

use super::find;
use super::knowledge::knowledge_of;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::wire;

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/nearest/{collection}", "findNearest", nearest)
        .needs(Role::Read, Subject::Handler)
        .needs_no_key()
        .description(
            "Finds the documents whose embeddings have the highest cosine similarity to a vector. The result is exact. \
             The request changes nothing.",
        )
        .body::<NearestQuery>()
        .gives::<Neighbours>()
        .problems(&[Kind::BadVector, Kind::BadQuery, Kind::QueryTooLarge, Kind::NoEmbeddings]);
}

async fn nearest(req: ApiRequest) -> HandlerResult {
    check_collection(req.name())?;
    // As in other operations, a missing permission is reported before a mistake in the request.
    let body: Map<String, Value> = req.json()?;
    let prefix = body.get("prefix").and_then(Value::as_str).unwrap_or_default();
    req.caller.check_all(&format!("{}/{prefix}", req.name()))?;
    let query: NearestQuery = serde_json::from_value(Value::Object(body))
        .map_err(|error| Problem::new(Kind::BadJson, format!("the body does not fit this operation: {error}")))?;

    let _permit = find::enter(&req).await?;
    let Nearest { items, warning, .. } = knowledge_of(&req).nearest(req.name(), query).await?;
    req.caller.check_current(&req.node)?;
    let items =
        items.into_iter().map(|(score, id, resolved)| Neighbour { score, document: wire::document(&id, resolved) });
    let mut answer = answer(&req.clock_now(), &Neighbours { items: items.collect(), warning });

    // Other answers to a POST are sent even if no memory is left, because they report a write.
    let share = req.api.pools.answers.take(answer.0.body().size_hint().lower() as usize).ok_or_else(|| {
        Problem::new(Kind::Busy, "slow clients occupy the memory for large answers: try again, or request less")
    })?;
    answer.0.extensions_mut().insert(Arc::new(share));
    Ok(answer)
}
