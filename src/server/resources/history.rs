//! `/v1/history`, `/v1/diff`, `/v1/restore` and the parameter `at`: past states of documents.

use folkmoot_contract::base::shell;
use folkmoot_contract::{
    Diff, Document, Findings, Horizon, Listing, RecentChanges, RestoreReport, RestoreRequest, Role, Time, VersionPage,
};
use folkmoot_core::document::address::{COLLECTION_BYTES_MAX, ID_BYTES_MAX};
use folkmoot_core::history::archive::Selection;
use folkmoot_node::data::past::{Moment, PastError, PastPage, parse_selection, typed_time};
use serde_json::json;

use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::permission::Subject;
use crate::http::problem::{APPLIED, Kind, OF_WRITES, Problem};
use crate::http::query::{LIMIT, Parameter};
use crate::http::wire;

/// A clock token is the longest way to name a time.
pub(crate) const TIME_BYTES_MAX: usize = 4 << 10;
const NAME_BYTES_MAX: usize = COLLECTION_BYTES_MAX + 2 + ID_BYTES_MAX;

pub(crate) static AT: Parameter = Parameter::text(
    "at",
    TIME_BYTES_MAX,
    "Read the state at this time: an ISO time with a zone, an age such as `-2h`, `now`, a checkpoint id, the `dot` of \
     a write, or a clock token. The answer has `coverage`, and an empty `etag`.",
);
static FROM: Parameter = Parameter::text("from", TIME_BYTES_MAX, "The first time, written like `at`. Required.");
static TO: Parameter = Parameter::text("to", TIME_BYTES_MAX, "The second time, written like `at` (default `now`).");
pub(crate) static ZONE: Parameter = Parameter::text(
    "zone",
    100,
    "The time zone of the user, such as `Europe/Berlin` or `+01:00`, or several of which the node takes the first that \
     it knows. With it, a time can have each form that the commands take, such as `14:03`, `yesterday` or `2h ago`.",
);
static BEFORE: Parameter =
    Parameter::text("before", TIME_BYTES_MAX, "Only versions before this time: the `next` of the previous page.");
static AFTER: Parameter =
    Parameter::text("after", NAME_BYTES_MAX, "Continue after this document: the `next` of the previous page.");
static AFTER_CHANGE: Parameter =
    Parameter::text("after", TIME_BYTES_MAX, "Continue after this change: the `next` of the previous page.");
static DOCUMENTS: Parameter = Parameter::text(
    "documents",
    NAME_BYTES_MAX,
    "A document (`vms/vm-1`), a collection (`vms/`), the start of names (`vms/eu-*`), or everything (`*`, default).",
);

/// Operations that take a time can return these problems.
pub(crate) const OF_THE_PAST: &[Kind] = &[Kind::BadName, Kind::BadTime, Kind::NoHistory];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/history/{collection}/{*id}", "listVersions", history)
        .needs(Role::Read, Subject::Document)
        .description("Lists the versions of a document, the newest first. It also works for a deleted document.")
        .takes(&[&BEFORE, &LIMIT])
        .problems(OF_THE_PAST);
    api.on("GET /v1/diff", "diffDocuments", diff)
        .needs(Role::Read, Subject::Handler)
        .description("Lists the documents and fields that differ between two times.")
        .takes(&[&DOCUMENTS, &FROM, &TO, &AFTER, &LIMIT])
        .problems(OF_THE_PAST);
    api.on("GET /v1/changes", "listChanges", changes)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Lists the changes of documents since a time, the newest first, each with the node that wrote it. System \
             documents, workers, services and capacity appear only if `documents` names their collection.",
        )
        .takes(&[&DOCUMENTS, &FROM, &ZONE, &AFTER_CHANGE, &LIMIT])
        .problems(OF_THE_PAST);
    api.on("GET /v1/horizon", "readHorizon", horizon).needs(Role::Read, Subject::Nothing).description(
        "Tells up to which time this node has the writes of all members. Before you delete data that looks unused, \
         subtract `lag_ms` from its age. The node asks the members first, which takes up to 7 s.",
    );
    api.on("POST /v1/restore", "restoreDocuments", restore)
        .needs(Role::Write, Subject::Handler)
        .honours_locks()
        .description(
            "Writes the past values of documents again, and deletes documents that were created since. The writes are \
             ordinary writes, in batches. The restore continues if the client disconnects. `left_alone` lists \
             documents that still differ. A restore to `undo_at` undoes it.",
        )
        .may_take(RestoreRequest::TIME_MAX)
        .problems_of(&[OF_THE_PAST, OF_WRITES, &[Kind::UnreliableTime, Kind::NotFound]]);
}

async fn horizon(req: ApiRequest) -> HandlerResult<Horizon> {
    req.wait_for_others().await?;
    Ok(Horizon { lag_ms: req.node.history().horizon().await.map(|lag| lag.as_millis() as u64) })
}

pub(crate) fn moment(req: &ApiRequest, parameter: &Parameter) -> HandlerResult<Option<Moment>> {
    let Some(text) = req.params.text(parameter) else { return Ok(None) };
    let text = match req.params.text(&ZONE) {
        Some(zones) => typed_time::resolve(text.trim(), || typed_time::first_known_zone(zones))
            .map_err(|cause| Problem::new(Kind::BadTime, cause))?,
        None => text.to_owned(),
    };
    Ok(Some(text.parse::<Moment>().map_err(PastError::from)?))
}

pub(crate) async fn read(req: &ApiRequest, at: &Moment) -> HandlerResult {
    let address = req.address()?;
    req.wait_for_others().await?;
    let (resolved, coverage) = req.node.history().read(&address, at).await?;
    let clock = req.clock_now();
    let Some(resolved) = resolved else {
        let mut detail = vec![format!("{address} was not found at {}", coverage.at)];
        detail.extend(coverage.warnings());
        detail.push(format!("`folkmoot history {}` lists its versions", shell::document(address.as_str())));
        return Err(Problem::new(Kind::NotFound, detail.join("; ")).with("coverage", json!(coverage)).seen(clock));
    };
    let collection = Some(address.collection().to_owned());
    let coverage = Some(Box::new(coverage));
    let document = wire::past_document(address.id(), resolved);
    Ok(answer(&clock, &Document { collection, clock: Some(clock.to_string()), coverage, ..document }))
}

pub(crate) async fn list(req: &ApiRequest, prefix: &str, at: &Moment) -> HandlerResult {
    req.wait_for_others().await?;
    let PastPage { items, next, coverage, .. } =
        req.node.history().list(req.name(), prefix, req.params.after(), req.params.limit(), at).await?;
    let items = items.into_iter().map(|(id, resolved)| wire::past_document(&id, resolved)).collect();
    let clock = req.clock_now();
    let coverage = Some(coverage);
    let findings = Findings::default();
    Ok(answer(&clock, &Listing { items, next, clock: clock.to_string(), coverage, findings }))
}

async fn history(req: ApiRequest) -> HandlerResult<VersionPage> {
    req.wait_for_others().await?;
    let before = match moment(&req, &BEFORE)? {
        Some(before) => Some(Time(req.node.history().time_of(&before).await?)),
        None => None,
    };
    Ok(req.node.history().versions(&req.address()?, before, req.params.limit()).await?)
}

fn first_moment(req: &ApiRequest) -> HandlerResult<Moment> {
    let missing = || Problem::new(Kind::BadParameter, "the parameter `from` is missing: give a time, such as -1h");
    moment(req, &FROM)?.ok_or_else(missing)
}

async fn changes(req: ApiRequest) -> HandlerResult<RecentChanges> {
    let from = first_moment(&req)?;
    let selection = parse_selection(req.params.text(&DOCUMENTS).unwrap_or("*"))?;
    let after = req.params.text(&AFTER_CHANGE).map(last_change).transpose()?;
    req.caller.check_any(&selection.prefix)?;
    req.wait_for_others().await?;
    let is_visible = |name: &str| req.caller.has_document(name);
    Ok(req.node.history().changes(&selection, is_visible, &from, after, req.params.limit()).await?)
}

fn last_change(next: &str) -> HandlerResult<(Time, &str)> {
    let change = next.split_once(',').and_then(|(at, document)| Some((at.parse().ok()?, document)));
    change.ok_or_else(|| Problem::new(Kind::BadParameter, "`after` is not valid: use the `next` of the previous page"))
}

async fn diff(req: ApiRequest) -> HandlerResult<Diff> {
    let from = first_moment(&req)?;
    let to = moment(&req, &TO)?.unwrap_or(Moment::Now);
    let after = req.params.text(&AFTER).map(str::to_owned);
    let selection = Selection { after, ..parse_selection(req.params.text(&DOCUMENTS).unwrap_or("*"))? };
    req.caller.check_selection(&selection)?;
    req.wait_for_others().await?;
    Ok(req.node.history().diff(&selection, &from, &to, req.params.limit()).await?)
}

async fn restore(req: ApiRequest, request: RestoreRequest) -> HandlerResult<RestoreReport> {
    req.caller.check_selection(&parse_selection(&request.documents)?)?;
    req.wait_for_others().await?;
    // The task keeps the request's permit, so clients that hang up cannot start an unlimited number of restores.
    let restored = tokio::spawn(async move { req.node.history().restore(&request).await }).await;
    Ok(restored.map_err(|_| Problem::new(Kind::Internal, "the restore failed: see this node's log"))??)
}

impl From<PastError> for Problem {
    fn from(error: PastError) -> Self {
        let said = error.to_string();
        match error {
            PastError::Name(error) => error.into(),
            PastError::Write(error) => error.into(),
            PastError::Moment(_)
            | PastError::NoCheckpoint(_)
            | PastError::WrongClock(_)
            | PastError::OtherCluster { .. }
            | PastError::NoWrite => Self::new(Kind::BadTime, said),
            PastError::NoDocument { .. } => Self::new(Kind::NotFound, said),
            PastError::Ambiguous(_) => Self::new(Kind::BadName, said),
            PastError::Archive(_) => Self::new(Kind::NoHistory, said),
            PastError::Unreliable(coverage) | PastError::BeforeCluster(coverage) => {
                Self::new(Kind::UnreliableTime, said).with("coverage", json!(coverage))
            }
            PastError::Partial(error) => Self::from(*error),
            PastError::Interrupted { cause, undo_at, partial } => {
                let is_partial = !partial.is_empty() || matches!(*cause, PastError::Partial(_));
                let problem = Self::new(Self::from(*cause).kind(), said);
                let problem = problem.with("undo_at", undo_at.to_string()).with(APPLIED, true);
                if is_partial { problem.with(super::import::PARTIAL, true) } else { problem }
            }
            _ => Self::new(Kind::Internal, said),
        }
    }
}
