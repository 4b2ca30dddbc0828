//! `/v1/conflicts` and `/v1/ledger`: conflicts, decisions on them, and overruled values.

use std::time::Duration;

use folkmoot_contract::{ConflictFilter, Role};
use folkmoot_core::conflict::{Conflict, Status};
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::rule::Severity;
use folkmoot_node::data::conflicts::{
    COLLECTION as NOTES, conflict_with_sources, list_conflicts_where, list_ledger_where, list_resolved_where,
    missing_conflict_error,
};
use folkmoot_node::{Resolution, ResolveError, Resolved};

use super::docs::DURABILITY;
use crate::http::caller::Caller;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw, answer};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{AFTER, BEFORE, LIMIT, Parameter};
use crate::http::wire;

/// The maximum length of `by`, which names the person or program that sends a request.
const BY_BYTES_MAX: usize = 128;

/// Stands for all statuses except `settled`.
const WAITING: &str = "waiting";
const RESOLVED: &str = folkmoot_contract::Conflict::RESOLVED;

static STATUS: Parameter = Parameter::one_of(
    "status",
    &["settled", "open", "no_quorum", "unresolved", WAITING, RESOLVED],
    "Only conflicts with this status. `waiting` is any status but `settled`. With `resolved`, an admin gets the \
     conflicts that a person or the voters have ended, which are otherwise left out.",
);
static SEVERITY: Parameter =
    Parameter::one_of("severity", &["info", "warning", "critical"], "Only conflicts of this severity.");
static COLLECTION: Parameter = Parameter::text("collection", 64, "Only conflicts of this collection.");
static OLDER: Parameter =
    Parameter::number("older_than_ms", "Only conflicts whose newest sibling is at least this old.");
static INVOLVED: Parameter =
    Parameter::text("document", 600, "Only conflicts that involve this document, `collection/id`.");
static CHECK: Parameter = Parameter::flag(
    "check",
    "First wait up to 30 s until the node has checked all writes that it has acknowledged. If it has not, `behind` is true.",
);
static DRY_RUN: Parameter = Parameter::flag("dry_run", "Show what would be written, and write nothing.");
static DOCUMENT: Parameter = Parameter::text("document", 600, "Only values of this document, `collection/id`.");
pub(crate) static BY: Parameter =
    Parameter::text("by", 128, "The name of the person or program that sends the request. The name is recorded.");

/// The maximum time that a request waits for the node to apply a new policy to all conflicts. The node needs only
/// milliseconds, unless there are hundreds of thousands of conflicts.
pub(crate) const DETECTION_WAIT: Duration = Duration::from_secs(1);

/// The maximum time that `check` waits. Rules across documents are checked once a second, and less often if they read
/// over 10,000 documents.
const CHECK_WAIT: Duration = Duration::from_secs(30);

const SETTLES: &[Kind] = &[Kind::NoSuchConflict, Kind::NotFound, Kind::NotSettled, Kind::DoesNotFit];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/conflicts", "listConflicts", list)
        .needs(Role::Read, Subject::Handler)
        .description("Lists conflicts, in the order of their ids. Nodes with the same state give the same list.")
        .takes(&[&STATUS, &SEVERITY, &COLLECTION, &INVOLVED, &OLDER, &CHECK, &AFTER, &LIMIT]);
    api.on("GET /v1/conflicts/{id}", "readConflict", read)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Shows a conflict: its siblings, its resolver, and the value that readers see. If the conflict is over, \
             the error says how it ended. The document `conflicts/{id}` has the details.",
        )
        .problems(&[Kind::NoSuchConflict]);
    api.on("POST /v1/conflicts/{id}/resolve", "resolveConflict", resolve)
        .needs(Role::Write, Subject::Handler)
        .honours_locks()
        .description("Resolves a conflict: writes one of its siblings, a new value, or the result of a resolver.")
        .takes(&[&DRY_RUN, &DURABILITY])
        .gives::<folkmoot_contract::Resolved>()
        .problems(SETTLES);
    api.on("POST /v1/conflicts/{id}/reopen", "reopenConflict", reopen)
        .for_admins()
        .honours_locks()
        .description("Undoes a decision, so that the conflict is open again with all its siblings.")
        .takes(&[&DURABILITY])
        .gives::<folkmoot_contract::Reopened>()
        .problems(SETTLES);
    api.on("POST /v1/conflicts/{id}/undo", "undoConflict", undo)
        .for_admins()
        .honours_locks()
        .description(
            "Restores an overruled value, as a new write. `id` is the conflict's id, or the dot of a value in the \
             ledger. For the class `deletion`, it brings the document back with the edits.",
        )
        .takes(&[&DURABILITY])
        .gives::<folkmoot_contract::Resolved>()
        .problems(SETTLES);
    api.on("GET /v1/ledger", "readLedger", ledger)
        .needs(Role::Read, Subject::Handler)
        .description("Lists concurrent values that this node saw, and the outcome of each, the newest first.")
        .takes(&[&DOCUMENT, &BEFORE, &LIMIT])
        .gives::<folkmoot_contract::Ledger>()
        .without_session();
}

async fn list(req: ApiRequest) -> HandlerResult<folkmoot_contract::ConflictPage> {
    let filter = ConflictFilter {
        status: req.params.text(&STATUS).and_then(|name| Status::ALL.into_iter().find(|status| status.name() == name)),
        severity: req.params.text(&SEVERITY).and_then(|name| Severity::ALL.into_iter().find(|s| s.name() == name)),
        collection: req.params.text(&COLLECTION).map(str::to_owned),
        document: req.params.text(&INVOLVED).map(str::to_owned),
        older_than_ms: req.params.integer(&OLDER),
        after: req.params.after().map(str::to_owned),
    };
    if req.params.text(&STATUS) != Some(RESOLVED) {
        check_not_partial(&req.caller, &filter)?;
    }
    let limit = req.params.limit();
    let behind = match req.params.flag(&CHECK) {
        true => !req.node.conflicts().wait_until_checked(CHECK_WAIT).await,
        false => !req.node.conflicts().wait_until_current(DETECTION_WAIT).await,
    };
    let converted = |(items, next): (Vec<Conflict>, _)| (items.into_iter().map(Into::into).collect(), next);
    let (mut items, next) = match req.params.text(&STATUS) {
        Some(RESOLVED) => {
            req.caller.check_document(&format!("{NOTES}/"))?;
            list_resolved_where(req.node.data(), |name| req.caller.has_document(name), &filter, limit)
        }
        Some(WAITING) => converted(list_waiting(&req, &filter, limit)),
        _ => converted(list_conflicts_where(req.node.data(), |sources| req.caller.may_see(sources), &filter, limit)),
    };
    req.node.history().add_authors(&mut items);
    Ok(folkmoot_contract::ConflictPage { items, next, behind })
}

/// Refuses a token that covers only a part of the collection in `filter`. It [sees no conflicts](Caller::may_see)
/// there, so an empty list would tell it that its documents have none.
fn check_not_partial(caller: &Caller, filter: &ConflictFilter) -> Result<(), Problem> {
    let named = filter.collection.as_deref().into_iter().chain(filter.document.as_deref().map(collection_of));
    let mut readable = named.map(|collection| format!("{collection}/")).filter(|all| caller.check_any(all).is_ok());
    readable.try_for_each(|all| caller.check_all(&all))
}

/// Merges one page of each status that waits, because the node has an index for each status.
fn list_waiting(req: &ApiRequest, filter: &ConflictFilter, limit: usize) -> (Vec<Conflict>, Option<String>) {
    let mut items = Vec::new();
    let mut has_more = false;
    for status in Status::ALL.into_iter().filter(|status| status.waits()) {
        let filter = ConflictFilter { status: Some(status), ..filter.clone() };
        let (page, next) = list_conflicts_where(req.node.data(), |sources| req.caller.may_see(sources), &filter, limit);
        items.extend(page);
        has_more |= next.is_some();
    }
    items.sort_by(|a, b| a.id.cmp(&b.id));
    // The status of a conflict can change between two of the reads.
    items.dedup_by(|a, b| a.id == b.id);
    has_more |= items.len() > limit;
    items.truncate(limit);
    let next = items.last().filter(|_| has_more).map(|last| last.id.clone());
    (items, next)
}

async fn read(req: ApiRequest) -> HandlerResult<folkmoot_contract::Conflict> {
    req.node.conflicts().wait_until_current(DETECTION_WAIT).await;
    let mut conflict = folkmoot_contract::Conflict::from(named(&req)?);
    req.node.history().add_authors(std::slice::from_mut(&mut conflict));
    Ok(conflict)
}

/// The conflict that the path names, if the caller may see it.
fn named(req: &ApiRequest) -> HandlerResult<Conflict> {
    let id = req.name();
    match conflict_with_sources(req.node.data(), id) {
        Some((conflict, sources)) if req.caller.may_see(&sources) => Ok(conflict),
        // This error quotes the document `conflicts/<id>`.
        None if req.caller.has_collection(NOTES) => Err(missing_conflict_error(req.node.data(), id).into()),
        _ => Err(ResolveError::NotFound(id.to_owned()).into()),
    }
}

fn chosen(resolution: folkmoot_contract::Resolution) -> Result<Resolution, Problem> {
    let refuse = |detail: String| Problem::new(Kind::NotSettled, detail);
    let folkmoot_contract::Resolution { choose, value, resolver, criteria, order, .. } = resolution;
    let has_settings = !criteria.is_empty() || !order.is_empty();
    match (choose, value, resolver) {
        (None, None, Some(name)) if has_settings && name == Resolver::Prioritize.name() => {
            Ok(Resolution::Prioritize { by: criteria, order })
        }
        _ if has_settings => Err(refuse("`criteria` and `order` need the resolver `prioritize`".to_owned())),
        (Some(dot), None, None) => Ok(Resolution::Choose(dot)),
        (None, Some(value), None) => Ok(Resolution::Value(value)),
        (None, None, Some(name)) => {
            name.parse::<Resolver>().map(Resolution::With).map_err(|error| refuse(error.to_string()))
        }
        _ => Err(refuse("give exactly one of `choose` (a dot), `value` and `resolver` (a name)".to_owned())),
    }
}

/// Checks the name of the person or program that sends the request. The name is stored with the decision.
pub(crate) fn by(given: Option<&str>) -> Result<&str, Problem> {
    match given {
        None => Ok("api"),
        Some(by) if by.len() <= BY_BYTES_MAX && !by.chars().any(char::is_control) => Ok(by),
        Some(_) => {
            let detail = format!("`by` can have at most {BY_BYTES_MAX} bytes, and no control characters");
            Err(Problem::new(Kind::BadJson, detail))
        }
    }
}

async fn resolve(req: ApiRequest, body: folkmoot_contract::Resolution) -> HandlerResult {
    let who = req.caller.actor(by(body.by.as_deref())?);
    let resolution = chosen(body)?;
    named(&req)?;
    let dry_run = req.params.flag(&DRY_RUN);
    Ok(tell(&req, req.node.conflicts().resolve(req.name(), &resolution, &who, dry_run, req.durability()).await?))
}

fn tell(req: &ApiRequest, resolved: Resolved) -> Raw {
    let Resolved { conflict, value, receipt: written, .. } = resolved;
    let clock = written.as_ref().map_or_else(|| req.clock_now(), |written| req.clock_with(&written.token));
    let receipt = written.map(|written| wire::receipt(written, &clock.to_string()));
    let written = receipt.is_some();
    answer(&clock, &folkmoot_contract::Resolved { conflict: conflict.into(), value, written, receipt })
}

async fn reopen(req: ApiRequest, body: folkmoot_contract::By) -> HandlerResult {
    let who = req.caller.actor(by(body.by.as_deref())?);
    let (written, conflict) = req.node.conflicts().reopen(req.name(), &who, req.durability()).await?;
    Ok(req.written_with(written, |receipt| folkmoot_contract::Reopened { receipt, conflict }))
}

async fn undo(req: ApiRequest, body: folkmoot_contract::Undo) -> HandlerResult {
    let who = req.caller.actor(by(body.by.as_deref())?);
    Ok(tell(&req, req.node.conflicts().undo(req.name(), body.dot.as_deref(), &who, req.durability()).await?))
}

async fn ledger(req: ApiRequest) -> HandlerResult {
    let document = req.params.text(&DOCUMENT);
    let limit = req.params.limit();
    document.map_or(Ok(()), |document| req.caller.check_document(document))?;
    let wanted = |name: &str| document.map_or_else(|| req.caller.has_document(name), |document| name == document);
    let behind = !req.node.conflicts().wait_until_current(DETECTION_WAIT).await;
    let mut items = list_ledger_where(req.node.data(), wanted, req.params.integer(&BEFORE), limit + 1);
    let next = (items.len() > limit).then(|| items[limit - 1].number);
    items.truncate(limit);
    let requester = req.caller.requester();
    items.retain(|item| !requester.hides(&item.document, &item.field));
    Ok(answer(&req.clock_now(), &folkmoot_contract::Ledger { items, next, behind }))
}

impl From<ResolveError> for Problem {
    fn from(error: ResolveError) -> Self {
        let kind = match &error {
            ResolveError::NotFound(_)
            | ResolveError::Over { .. }
            | ResolveError::NotDecided(_)
            | ResolveError::NotInLedger(_) => Kind::NoSuchConflict,
            ResolveError::Reopened { .. } | ResolveError::WrittenSince { .. } => Kind::PreconditionFailed,
            ResolveError::Write(error) => return error.clone().into(),
            ResolveError::Address(error) => return error.clone().into(),
            _ => Kind::NotSettled,
        };
        Problem::new(kind, error.to_string())
    }
}
