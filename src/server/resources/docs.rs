//! `/v1/docs`: reads, writes and lists documents.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use folkmoot_contract::{Coverage, Document, Durability, Findings, Indexed, Listing, Op, PATCH_OPS_MAX, Role};
use folkmoot_core::conflict::detector::id_of;
use folkmoot_core::document::address::{ID_BYTES_MAX, check_collection};
use folkmoot_core::document::{Address, Indivisible, Sibling};
use folkmoot_node::data::find::Found;
use folkmoot_node::data::read::{list_as_json, read_for_json};
use folkmoot_node::data::verbatim::Verbatim;
use folkmoot_node::data::write::decided_receipt;
use folkmoot_node::runtime::trees::{is_always_small, tree_bytes_of_text};
use folkmoot_node::{Decision, DocumentWrite, IfMatch, Missing, Read, Receipt, WriteBody};
use json_patch::PatchOperation;
use serde_json::{Map, Value};

use super::find;
use super::history::{self, AT, OF_THE_PAST};
use crate::http::body::{JSON, Received};
use crate::http::condition::quoted;
use crate::http::operation::{ApiRequest, CONSISTENCY, HandlerResult, Operations, Raw, answer_with_json};
use crate::http::permission::Subject;
use crate::http::permits::Share;
use crate::http::problem::{Kind, OF_QUORUMS, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter, Params, Takes};
use crate::http::trees::LongLists;
use crate::http::{condition, openapi, wire};

pub(crate) static DURABILITY: Parameter = Parameter {
    name: "durability",
    takes: Takes::Durability,
    description: "When the write is acknowledged. `memory`: this node has applied it. `local` (default): it is on this \
           node's disk and survives a power cut. `replicas:N`: it is on the disks of N nodes. All \
           ephemeral members count as one node. `quorum`: a majority of the voters has decided it; only for patches of \
           fields of the type `quorum`.",
};
static TOKEN: Parameter = Parameter {
    name: "token",
    takes: Takes::Integer { min: 1, max: u64::MAX },
    description: "For `durability=quorum`: the token of the document's lock. While somebody holds the lock, only writes with \
           its token are accepted.",
};
static READ_CONSISTENCY: Parameter = Parameter::one_of(
    CONSISTENCY.name,
    &["session", "local", "quorum"],
    "`session` (default): wait until this node has everything that the request's Folkmoot-Clock covers. `local`: \
     answer at once with this node's state. `quorum`: first ask a majority of the voters for the fields of the type \
     `quorum`.",
);
pub(crate) static UPSERT: Parameter =
    Parameter::flag("upsert", "Create the document if it is missing. Without this, the answer is 404.");
pub(crate) static DIFF: Parameter = Parameter::flag(
    "diff",
    "Write only the values that differ from those that this node shows. A put then merges like a patch.",
);
pub(crate) static PREFIX: Parameter = Parameter::text("prefix", ID_BYTES_MAX, "Only ids that start with this text.");

/// The maximum size of one page of a list. A page that reaches this size says where to continue. Pages are smaller
/// while slow clients hold much of the memory for answers.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// A page of large documents also ends when a client would need this much memory to parse it.
const PAGE_TREE_BYTES_MAX: usize = 64 << 20;

/// The JSON of a [`Listing`] starts with this text.
const ITEMS_START: &str = "{\"items\":[";

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const OPS: &str = "application/vnd.folkmoot.ops+json";
const UPDATE: &str = "application/vnd.folkmoot.update+json";
const TYPED: &str = "application/vnd.folkmoot.typed+json";
pub(super) const PATCH_MEDIA: [&str; 6] = [OPS, MERGE_PATCH, JSON_PATCH, UPDATE, TYPED, JSON];

const IF_MATCH: (&str, &str) = (
    "If-Match",
    "The document must have one of these tags. Otherwise the answer is 412. `*` matches any existing document.",
);
const IF_NONE_MATCH: (&str, &str) =
    ("If-None-Match", "`*`: write only if the document does not exist. Otherwise the answer is 412.");
const IF_CHANGED: (&str, &str) = ("If-None-Match", "If the document still has one of these tags, the answer is 304.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/docs/{collection}/{*id}", "readDocument", read)
        .needs(Role::Read, Subject::Document)
        .description(
            "Reads a document from this node. `stale` lists fields of the type `quorum` that may be out of date, \
             because this node reaches no quorum.",
        )
        .takes(&[&READ_CONSISTENCY, &AT])
        .headers(&[IF_MATCH, IF_CHANGED])
        .gives::<Document>()
        .problems_of(&[OF_QUORUMS, OF_THE_PAST])
        .problems(&[Kind::NotFound, Kind::PreconditionFailed]);
    api.on("PUT /v1/docs/{collection}/{*id}", "putDocument", put)
        .needs(Role::Write, Subject::Document)
        .honours_key()
        .description(
            "Writes every field of a document, even if its value is unchanged, and removes the fields that are not in \
             the body. So it competes with a concurrent change of any field. To write only the differences, send a \
             patch, `diff=true`, or If-Match with the tag that you have read. A missing document is created. With \
             `If-None-Match: *`, an existing one is refused.",
        )
        .takes(&[&DURABILITY, &DIFF])
        .body::<Map<String, Value>>()
        .headers(&[IF_MATCH, IF_NONE_MATCH])
        .problems(&[Kind::Frozen, Kind::DoesNotFit, Kind::BadSchema, Kind::BadPolicy, Kind::BadModel]);
    api.on("PATCH /v1/docs/{collection}/{*id}", "patchDocument", patch)
        .needs(Role::Write, Subject::Document)
        .honours_key()
        .description(
            "Changes fields of a document. A body of the type `application/json` is a merge patch. The `update` of \
             the clients sends the type `application/vnd.folkmoot.update+json` with If-Match: a JSON Patch whose \
             steps `add` and `remove` members of objects. It writes only the values that then differ, and is \
             refused if it would change a counter. Typed collections send `application/vnd.folkmoot.typed+json`: the \
             `fields` of a put, the `steps` of an update or the `ops` of an edit, and in `indivisible` the paths of \
             the objects to store as one value each.",
        )
        .takes(&[&DURABILITY, &UPSERT, &DIFF, &TOKEN])
        .headers(&[IF_MATCH, IF_NONE_MATCH])
        .accepts(&[
            (OPS, openapi::of::<Indexed<Op, PATCH_OPS_MAX>>()),
            (MERGE_PATCH, openapi::of::<Map<String, Value>>()),
            (JSON_PATCH, openapi::of::<Indexed<Map<String, Value>, PATCH_OPS_MAX>>()),
            (UPDATE, openapi::of::<Vec<Map<String, Value>>>()),
            (TYPED, openapi::of::<Map<String, Value>>()),
            (JSON, openapi::of::<Map<String, Value>>()),
        ])
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::NotFound, Kind::PatchConflict, Kind::Frozen, Kind::DoesNotFit, Kind::NotHolder]);
    api.on("DELETE /v1/docs/{collection}/{*id}", "deleteDocument", delete)
        .needs(Role::Write, Subject::Document)
        .honours_key()
        .description("Deletes a document. A concurrent patch on another node does not bring it back.")
        .takes(&[&DURABILITY])
        .headers(&[IF_MATCH])
        .problems(&[Kind::NotFound, Kind::Frozen, Kind::DoesNotFit, Kind::BadModel]);
    api.on("GET /v1/docs/{collection}", "listDocuments", list)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Lists, finds or counts the documents of a collection. No document is on two pages, and a document that \
             matches all the time is on one page, even while documents change.",
        )
        .takes(&[&PREFIX, &LIMIT, &AFTER, &AT])
        .takes(&find::PARAMETERS)
        .problems_of(&[OF_THE_PAST, find::OF_SEARCHES])
        .gives::<Listing>();
}

async fn read(req: ApiRequest) -> HandlerResult {
    if let Some(at) = history::moment(&req, &AT)? {
        return Box::pin(history::read(&req, &at)).await;
    }
    let address = req.address()?;
    let condition_of = |name| condition::of(&req.headers, &name);
    let conditions = (condition_of(header::IF_MATCH)?, condition_of(header::IF_NONE_MATCH)?);
    if req.params.text(&READ_CONSISTENCY) == Some("quorum") {
        req.wait_for_others().await?;
        Box::pin(req.node.quorum().read(&address)).await?;
    }
    // Encoding a large document as JSON takes milliseconds, and this request may run on the front thread.
    let answered = read_for_json(req.node.data(), &address, |mut read, verbatim| {
        let missing = add_authors(&req, &address, &mut read);
        if missing.is_empty() { Ok(answer_read(&req, &address, read, verbatim, &conditions)) } else { Err(missing) }
    })?;
    let missing = match answered {
        Ok(answer) => return answer,
        Err(missing) => missing,
    };
    Box::pin(req.node.history().search_authors(&address, missing)).await;
    read_for_json(req.node.data(), &address, |mut read, verbatim| {
        add_authors(&req, &address, &mut read);
        answer_read(&req, &address, read, verbatim, &conditions)
    })?
}

/// Returns the siblings whose authors must be searched in the history first.
fn add_authors(req: &ApiRequest, address: &Address, read: &mut Read) -> Vec<Sibling> {
    let Some(resolved) = read.document.as_mut().filter(|it| !it.view.siblings.is_empty()) else { return Vec::new() };
    req.node.history().add_remembered_authors(address, &mut resolved.view.siblings)
}

/// The headers `If-Match` and `If-None-Match`.
type Conditions = (Option<IfMatch>, Option<IfMatch>);

fn answer_read(
    req: &ApiRequest,
    address: &Address,
    read: Read,
    verbatim: &Verbatim,
    conditions: &Conditions,
) -> HandlerResult {
    let (if_match, if_none_match) = conditions;
    let clock = req.clock_with(&read.token);
    let Some(resolved) = read.document else {
        if if_match.is_some() {
            let detail = format!("{address} does not exist, but If-Match requires an existing document");
            return Err(Problem::new(Kind::PreconditionFailed, detail).with("etag", Value::Null).seen(clock));
        }
        let advice = "create it with `folkmoot put`, or find a deleted version with `folkmoot history`";
        let detail = format!("{address} does not exist on this node: {advice}");
        return Err(Problem::new(Kind::NotFound, detail).seen(clock));
    };
    let etag = quoted(&resolved.etag);
    if if_match.as_ref().is_some_and(|condition| !condition::matches(condition, &resolved.etag)) {
        let detail =
            format!("{address} has changed: its tag is {etag}, which If-Match does not contain. Read it again");
        return Err(Problem::new(Kind::PreconditionFailed, detail).with("etag", etag).seen(clock));
    }
    // The tag does not change when a field expires or becomes stale. So never answer 304 if there is such a field.
    let tag_tells_all = resolved.expired.is_empty() && resolved.stale.is_empty();
    let unchanged =
        tag_tells_all && if_none_match.as_ref().is_some_and(|condition| condition::matches(condition, &resolved.etag));
    let Raw(mut response) = answer_with_json(&clock, |clock| {
        let collection = Some(address.collection().to_owned());
        let clock = Some(clock.to_owned());
        verbatim.to_json(&(!unchanged).then(|| Document {
            collection,
            clock,
            ..wire::document(address.id(), resolved)
        }))
    });
    if unchanged {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = Body::empty();
    }
    let etag = HeaderValue::try_from(etag);
    let etag = etag.map_err(|_| Problem::new(Kind::Internal, "the document's tag is not ASCII: this is a bug"))?;
    response.headers_mut().insert(header::ETAG, etag);
    Ok(Raw(response))
}

async fn put(req: ApiRequest) -> HandlerResult<Receipt> {
    check_lists(&req)?;
    let fields = req.json()?;
    write(req, WriteBody::Put(fields).into()).await
}

async fn patch(req: ApiRequest) -> HandlerResult<Receipt> {
    if [MERGE_PATCH, JSON].contains(&req.received()?.media) {
        check_lists(&req)?;
    }
    let body = patch_of(req.received()?)?;
    write(req, body).await
}

/// For a body that consists of the fields of the document.
fn check_lists(req: &ApiRequest) -> HandlerResult<()> {
    let lists: LongLists = LongLists::outline(req.received()?.bytes());
    if lists.is_empty() { Ok(()) } else { Ok(lists.check(&req.node, 0, &req.address()?)?) }
}

pub(super) fn patch_of(received: &Received) -> HandlerResult<(WriteBody, Indivisible)> {
    let body = match received.media {
        TYPED => return received.object::<wire::TypedWrite>().map(|typed| (typed.body, typed.indivisible)),
        OPS => WriteBody::Edits(wire::edits(received.json::<Indexed<wire::Op, PATCH_OPS_MAX>>()?)),
        JSON_PATCH => {
            WriteBody::JsonPatch(json_patch::Patch(received.json::<Indexed<PatchOperation, PATCH_OPS_MAX>>()?.0))
        }
        UPDATE => WriteBody::Update(wire::update(received.json()?)),
        // A merge patch that is not an object would replace the whole document, so it is refused.
        _ => WriteBody::MergePatch(Value::Object(received.json()?)),
    };
    Ok(body.into())
}

async fn delete(req: ApiRequest) -> HandlerResult<Receipt> {
    let address = req.address()?;
    write(req, WriteBody::Delete.into()).await.map_err(|problem| of_deletion(&address, problem))
}

/// The usual advice for a missing document does not fit a deletion.
pub(super) fn of_deletion(address: &Address, problem: Problem) -> Problem {
    match problem.kind() {
        Kind::NotFound => {
            let detail = format!("{address} does not exist: `folkmoot ls {}` lists what exists", address.collection());
            Problem::new(Kind::NotFound, detail)
        }
        _ => problem,
    }
}

pub(super) fn write_of(
    address: Address,
    (body, indivisible): (WriteBody, Indivisible),
    params: &Params,
    headers: &HeaderMap,
) -> HandlerResult<DocumentWrite> {
    let (if_match, create_only) = condition::of_write(headers)?;
    let missing = if params.flag(&UPSERT) { Missing::Create } else { Missing::Refuse };
    Ok(DocumentWrite {
        if_match,
        create_only,
        missing,
        diff: params.flag(&DIFF),
        indivisible,
        ..DocumentWrite::new(address, body)
    })
}

async fn write(req: ApiRequest, body: (WriteBody, Indivisible)) -> HandlerResult<Receipt> {
    let write = write_of(req.address()?, body, &req.params, &req.headers)?;
    let token = req.params.integer(&TOKEN);
    if req.durability() == Durability::Quorum {
        return Box::pin(decide(&req, &write, token)).await;
    }
    if token.is_some() {
        return Err(Problem::new(Kind::BadParameter, "`token` is only valid with the durability `quorum`"));
    }
    Ok(req.node.write(vec![write], req.durability()).await?)
}

/// Asks a quorum to decide the changes of a patch.
async fn decide(req: &ApiRequest, write: &DocumentWrite, token: Option<u64>) -> HandlerResult<Receipt> {
    req.wait_for_others().await?;
    let decision = Decision { token, ..write.decision()? };
    let decided = req.node.quorum().decide(&write.address, &decision).await?;
    Ok(decided_receipt(req.node.data(), &decided))
}

async fn list(req: ApiRequest) -> HandlerResult {
    check_collection(req.name())?;
    let prefix = req.params.text(&PREFIX).unwrap_or("");
    let after = req.params.after();
    req.caller.check_all(&format!("{}/{prefix}", req.name()))?;
    if find::is_search(&req) {
        return Ok(Raw(found_page(&req, Box::pin(find::search(&req, PAGE_BYTES_MAX)).await?)));
    }
    if let Some(at) = history::moment(&req, &AT)? {
        return history::list(&req, prefix, &at).await;
    }
    let share = req.api.pools.answers.take_page(PAGE_BYTES_MAX);
    let limits = (req.params.limit(), share.len);
    let shape = |name: &str, resolved| wire::document(id_of(name), resolved);
    let listed = list_as_json(req.node.data(), (req.name(), prefix), after, limits, shape, |items, has_more| {
        let items = items.map(|(name, json)| (id_of(&name).to_owned(), json));
        page(&req, items, has_more, (None, Findings::default()), share)
    });
    Ok(Raw(listed?))
}

fn found_page(req: &ApiRequest, found: Found) -> Response {
    let Found { items, verbatim, after_items, next, groups, warning, explanation, coverage } = found;
    let findings = Findings { groups, warning, explain: req.params.flag(&find::EXPLAIN).then_some(explanation) };
    let document = if coverage.is_some() { wire::past_document } else { wire::document };
    let texts = items.into_iter().map(|(id, resolved)| verbatim.to_json(&document(&id, resolved)));
    let share = req.api.pools.answers.take_page(PAGE_BYTES_MAX);
    page(req, after_items.into_iter().zip(texts), next.is_some(), (coverage, findings), share)
}

/// Fills a [`Listing`] with as many items as fit into `share`, but at least one. Each item is the JSON of a document,
/// after the value of `next` for a page that ends with it.
fn page(
    req: &ApiRequest,
    items: impl Iterator<Item = (String, Vec<u8>)>,
    mut has_more: bool,
    (coverage, findings): (Option<Coverage>, Findings),
    share: Share,
) -> Response {
    // The documents are copies already, so the clock covers them.
    let clock = req.clock_now();
    let mut rest = Listing { items: Vec::new(), next: None, clock: clock.to_string(), coverage, findings };
    // Leave space for the other members of the answer, and for an id in `next`. Each character of the id may need an
    // escape.
    let items_bytes_max = share.len.saturating_sub(wire::text(&rest).len() + 2 * ID_BYTES_MAX);
    let mut body = Vec::from(ITEMS_START);
    let mut tree_bytes = 0;
    let mut last = None;
    for (after, item) in items {
        if !is_always_small(item.len()) {
            tree_bytes += tree_bytes_of_text(&item);
        }
        if last.is_some() {
            if body.len() + item.len() > items_bytes_max || tree_bytes > PAGE_TREE_BYTES_MAX {
                has_more = true;
                break;
            }
            body.push(b',');
        }
        body.extend_from_slice(&item);
        last = Some(after);
    }
    rest.next = last.filter(|_| has_more);
    body.extend_from_slice(wire::text(&rest).strip_prefix(ITEMS_START).unwrap_or_default().as_bytes());
    // The buffer grew by doubling. Shrink it, because it stays in memory until the client has read the answer.
    body.shrink_to_fit();
    let len = body.len();
    let Raw(mut response) = answer_with_json(&clock, |_| body);
    // If the first document alone is larger than the share, `Operation::held` reserves memory for the whole answer.
    if len <= share.len {
        response.extensions_mut().insert(Arc::new(share.trimmed(len)));
    }
    response
}

#[cfg(test)]
mod tests;
