//! `POST /v1/writes`: several writes share one request, and each gets its own result.
//!
//! A write is read with the functions of its own operation. If it is malformed, forbidden or unusual in any way, it
//! goes back to the client. The client then sends it alone, and so gets exactly the answer that the operation gives.

use std::time::Instant;

use axum::http::{HeaderMap, HeaderValue, header};
use folkmoot_contract::url::decoded;
use folkmoot_contract::{
    CreationRoute, Durability, Role, SHARED_BYTES_MAX, SHARED_WRITES_MAX, SharedHead, SharedResult, SharedResults,
};
use folkmoot_core::document::Address;
use folkmoot_node::data::idempotency::ReplayedAnswer;
use folkmoot_node::data::write::{
    AppliedWrite, MultiWriteOutcomes, SharedWrite, WriteOutcome, replayed_writes, write_each,
};
use folkmoot_node::{SessionToken, WriteBody, WriteError};

use super::docs::{self, DIFF, DURABILITY, UPSERT};
use super::{batch, messages, tasks};
use crate::http::body::{JSON, JSON_LINES, Received};
use crate::http::idempotency::is_repeatable;
use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, ParsedRequest, Raw, answer_with_clock};
use crate::http::permission::Subject;
use crate::http::permits::{BATCH_ROUTE, DOCUMENT_ROUTE};
use crate::http::problem::{APPLIED, Kind, Problem};
use crate::http::query::{Parameter, Params};

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/writes", "shareWrites", write)
        .needs(Role::Write, Subject::Handler)
        .hands_over()
        .honours_key_with(|req, first| Box::pin(async move { replay(&req, &first) }))
        .description(
            "Makes up to 256 small writes, and gives each its own result. It takes the writes of documents, batches, \
             `createTask`, `pushTask` and `postMessage`. A write takes two lines. The first is an object with `method` \
             and `path`, and if needed `content-type`, `if-match` and `if-none-match`. The second is its body. Each \
             path must name the durability of this request, which is `local` for tasks. With a key or a number, the \
             node stops at the first write that it does not apply.",
        )
        .takes(&[&DURABILITY])
        .accepts(&[(JSON_LINES, TEXT)])
        .gives::<SharedResults>();
}

/// The request that a write stands for.
struct Part<'a> {
    method: &'static str,
    route: &'static str,
    path: &'a str,
    /// Set if the write deletes this document.
    deleted: Option<Address>,
}

/// A write has `None` in both lists if it must be sent alone.
type Parsed<'a> = (Vec<Option<Part<'a>>>, Vec<Option<SharedWrite>>);

async fn write(req: ApiRequest) -> HandlerResult {
    let started = Instant::now();
    let (parts, writes) = parse(&req, req.received()?.bytes());
    // The request itself has taken the turn of the first write.
    let admit_next = || req.caller.token().is_none_or(|token| req.api.rates.admit(token).is_ok());
    let outcomes = write_each(req.node.data(), writes, req.durability(), admit_next).await?;
    Ok(answer(&req, &parts, outcomes, started))
}

fn parse<'a>(req: &ParsedRequest, body: &'a [u8]) -> Parsed<'a> {
    let within_limit = &body[..body.len().min(SHARED_BYTES_MAX)];
    // A line that lacks its line break may be cut off.
    let mut lines = within_limit.split_inclusive(|byte| *byte == b'\n').map_while(|line| line.strip_suffix(b"\n"));
    let pairs = std::iter::from_fn(|| lines.next().zip(lines.next()));
    let is_ordered = is_repeatable(&req.headers);
    let mut parsed = Parsed::default();
    for (head, body) in pairs.take(SHARED_WRITES_MAX) {
        let write = parse_write(req, head, body);
        let is_last = is_ordered && write.is_none();
        parsed.extend([write.unzip()]);
        if is_last {
            break;
        }
    }
    parsed
}

fn parse_write<'a>(req: &ParsedRequest, head: &'a [u8], body: &[u8]) -> Option<(Part<'a>, SharedWrite)> {
    let head: SharedHead<'a> = serde_json::from_slice(head).ok()?;
    let (path, query) = head.path.split_once('?').unwrap_or((head.path, ""));
    if let Some(creation) = CreationRoute::of(path) {
        let is_usual = head.method == "POST" && head.content_type == Some(JSON);
        if !is_usual || head.if_match.is_some() || head.if_none_match.is_some() {
            return None;
        }
        let (route, write) = parse_creation(req, creation, query, &Received::of_part(JSON, body))?;
        return Some((Part { method: "POST", route, path, deleted: None }, write));
    }
    let (method, parameters, media): (&'static str, &[&'static Parameter], &[&'static str]) = match head.method {
        "PUT" => ("PUT", &[&DURABILITY, &DIFF], &[JSON]),
        "PATCH" => ("PATCH", &[&DURABILITY, &UPSERT, &DIFF], &docs::PATCH_MEDIA),
        "DELETE" => ("DELETE", &[&DURABILITY], &[]),
        "POST" if path == BATCH_ROUTE => ("POST", &[&DURABILITY, &UPSERT, &DIFF], &[JSON]),
        _ => return None,
    };
    let params = params_of(req, query, parameters)?;
    let media = media.iter().copied().find(|media| head.content_type == Some(*media));
    let received = media.map(|media| Received::of_part(media, body));
    if method == "POST" {
        let writes = batch::writes_of(&received?, &params, &req.caller).ok()?;
        let part = Part { method, route: BATCH_ROUTE, path, deleted: None };
        return Some((part, SharedWrite::plain(writes, req.durability())));
    }
    let (collection, id) = path.strip_prefix("/v1/docs/")?.split_once('/')?;
    let address = Address::new(&decoded(collection, false)?, &decoded(id, false)?).ok()?;
    req.caller.check_document(address.as_str()).ok()?;
    let (body, deleted) = match method {
        "PUT" => (WriteBody::Put(received?.object().ok()?).into(), None),
        "PATCH" => (docs::patch_of(&received?).ok()?, None),
        _ => (WriteBody::Delete.into(), Some(address.clone())),
    };
    let mut headers = HeaderMap::new();
    for (name, value) in [(header::IF_MATCH, head.if_match.as_deref()), (header::IF_NONE_MATCH, head.if_none_match)] {
        if let Some(value) = value {
            headers.insert(name, HeaderValue::from_str(value).ok()?);
        }
    }
    let write = docs::write_of(address, body, &params, &headers).ok()?;
    Some((Part { method, route: DOCUMENT_ROUTE, path, deleted }, SharedWrite::plain(vec![write], req.durability())))
}

/// Reads a new task or a message, and also returns its route.
fn parse_creation(
    req: &ParsedRequest,
    route: CreationRoute<'_>,
    query: &str,
    body: &Received,
) -> Option<(&'static str, SharedWrite)> {
    match route {
        CreationRoute::Message => {
            params_of(req, query, &[&DURABILITY])?;
            Some(("/v1/messages", messages::shared_send(req, body.object().ok()?)?))
        }
        _ if !query.is_empty() || req.durability() != Durability::Local => None,
        CreationRoute::Push(queue) => {
            Some(("/v1/queues/{queue}", tasks::shared_push(req, &decoded(queue, false)?, body.object().ok()?)?))
        }
        CreationRoute::Task(id) => {
            Some(("/v1/tasks/{id}", tasks::shared_creation(req, &decoded(id, false)?, &body.object().ok()?)?))
        }
    }
}

/// Returns `None` unless the write asks for the durability of the whole request.
fn params_of(req: &ParsedRequest, query: &str, parameters: &[&'static Parameter]) -> Option<Params> {
    let params = Params::parse(Some(query), parameters).ok()?;
    (params.durability(&DURABILITY).unwrap_or_default() == req.durability()).then_some(params)
}

impl Part<'_> {
    /// The operations of tasks and messages explain a refusal in their own words, so such a write goes back.
    fn tells_refusals(&self) -> bool {
        [DOCUMENT_ROUTE, BATCH_ROUTE].contains(&self.route)
    }

    fn problem(&self, error: WriteError) -> Problem {
        match &self.deleted {
            Some(address) => docs::of_deletion(address, error.into()),
            None if self.route == BATCH_ROUTE => batch::problem_of(error),
            None => error.into(),
        }
    }
}

fn answer(req: &ParsedRequest, parts: &[Option<Part<'_>>], outcomes: MultiWriteOutcomes, started: Instant) -> Raw {
    let MultiWriteOutcomes { each, token } = outcomes;
    let took = started.elapsed();
    let mut shows_state = false;
    let result_of = |(outcome, part): (WriteOutcome, &Option<Part<'_>>)| {
        let part = part.as_ref()?;
        let result = match (outcome, &token) {
            (WriteOutcome::Applied(write), Ok(_)) => Ok(write),
            (WriteOutcome::Applied(_), Err(error)) => Err(part.problem(error.clone()).with(APPLIED, true)),
            (WriteOutcome::Refused(_), _) if !part.tells_refusals() => return None,
            (WriteOutcome::Refused(error), _) => match part.problem(error) {
                problem if problem.status().is_client_error() => Err(problem),
                // The fault lies with this node, so the client may want to wait, or to try another node.
                _ => return None,
            },
            (WriteOutcome::Returned, _) => return None,
        };
        let status = result.as_ref().map_or_else(|problem| problem.status().as_u16(), |_| 200);
        req.api.metrics.on_request(part.route, part.method, status, took);
        Some(match result {
            Ok(write) => applied(write),
            Err(problem) => {
                shows_state |= problem.shows_unseen_state();
                let problem = serde_json::from_str(&problem.body(part.path)).unwrap_or_default();
                SharedResult { problem: Some(problem), ..SharedResult::default() }
            }
        })
    };
    let results = each.into_iter().zip(parts).map(result_of).collect();
    let mut seen = token.unwrap_or_default();
    if shows_state {
        seen.merge(&req.node.token());
    }
    respond(req, results, &seen)
}

/// The record lists only the applied writes. To the client, the others look as if the node had not tried them.
fn replay(req: &ParsedRequest, first: &ReplayedAnswer) -> HandlerResult {
    let Some(writes) = replayed_writes(first) else {
        let detail = "this node has stopped during the first attempt of this request, and may have applied some of its \
                      writes. Read the documents before you repeat a write";
        return Err(Problem::new(Kind::StaleTicket, detail).with(APPLIED, true));
    };
    Ok(respond(req, writes.into_iter().map(|write| Some(applied(write))).collect(), &first.receipt.token))
}

fn applied(AppliedWrite { id, put_as_edit, created }: AppliedWrite) -> SharedResult {
    let dot = id.map(|id| id.to_string());
    let (id, dropped) = created.map_or((None, None), |created| (Some(created.id), created.dropped));
    SharedResult { dot, put_as_edit, id, dropped, problem: None }
}

fn respond(req: &ParsedRequest, results: Vec<Option<SharedResult>>, seen: &SessionToken) -> Raw {
    let durability = req.durability();
    answer_with_clock(&req.clock_with(seen), |clock| SharedResults { results, clock: clock.to_owned(), durability })
}

#[cfg(test)]
mod tests;
