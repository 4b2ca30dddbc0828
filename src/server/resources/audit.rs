//! `/v1/audit`: the records of what this node found and decided. They form a verifiable chain.

use axum::body::Body;
use axum::http::{HeaderValue, header};
use folkmoot_contract::{AuditAnchor, AuditAnchors, AuditImported, AuditPage, AuditReport, Role, RollbackPoints};
use folkmoot_core::engine::audit::ChainImportError;
use folkmoot_core::history::audit;
use folkmoot_core::history::audit::patterns::Patterns;
use folkmoot_core::history::audit::{ImportError, Imported, Query, RecordLine, Report, SignedHead, Window};
use folkmoot_node::{AuditError, Node};

use super::history::{TIME_BYTES_MAX, ZONE, moment};
use crate::http::body::JSON_LINES;
use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw, with_clock};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{LIMIT, Parameter};

static CONFLICT: Parameter =
    Parameter::text("conflict", 64, "Only records of this conflict: its id of 32 hex digits, or at least the first 4.");
static DOCUMENT: Parameter = Parameter::text("document", 600, "Only records of this document, `collection/id`.");
static PREFIX: Parameter =
    Parameter::text("prefix", 600, "Only records of documents whose name starts with this, as in `vms/`.");
static FIELD: Parameter = Parameter::text("field", 512, "Only records of this field.");
static KIND: Parameter = Parameter::text("kind", 256, "Only records of these kinds, separated by commas.");
static ACTOR: Parameter = Parameter::text("actor", 256, "Only actions of this person or node.");
static HOST: Parameter = Parameter::text("host", 256, "Only records about the member or worker with this name.");
static SINCE: Parameter = Parameter::number("since_ms", "Only records since this time, in milliseconds since 1970.");
static UNTIL: Parameter = Parameter::number("until_ms", "Only records before this time, in milliseconds since 1970.");
static FROM: Parameter = Parameter::text("from", TIME_BYTES_MAX, "Replaces `since_ms` with a time such as `-2h`.");
static TO: Parameter = Parameter::text("to", TIME_BYTES_MAX, "Replaces `until_ms` with a time such as `-2h`.");
static NEWEST: Parameter = Parameter::flag("newest", "List the newest records first.");
static AFTER: Parameter = Parameter::number("after", "Continue here: the `next` of the previous page.");
static NODE: Parameter =
    Parameter::text("node", 64, "The id of another node. Use its imported audit instead of this node's own.");

static QUERY: &[&Parameter] = &[
    &NODE, &CONFLICT, &DOCUMENT, &PREFIX, &FIELD, &KIND, &ACTOR, &HOST, &SINCE, &UNTIL, &FROM, &TO, &ZONE, &NEWEST,
    &AFTER, &LIMIT,
];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/audit", "readAudit", read)
        .needs(Role::Read, Subject::Cluster)
        .description("Lists audit records, in the order in which this node wrote them.")
        .takes(QUERY)
        .problems(&[Kind::NotFound, Kind::BadTime, Kind::NoHistory]);
    api.on("GET /v1/audit/verify", "verifyAudit", verify)
        .for_admins()
        .description(
            "Checks the audit against all signed heads that this node knows: were records deleted, edited, reordered \
             or cut off? An imported audit may be older than the newest signed head. This is not an error. In that \
             case, `now.later` names the newer one.",
        )
        .takes(&[&NODE])
        .problems(&[Kind::NotFound]);
    api.on("GET /v1/audit/anchors", "listAuditAnchors", signed_heads)
        .for_admins()
        .description(
            "Lists the signed heads of audits. They prove later that nobody changed an audit. Ask several nodes.",
        )
        .takes(&[&NODE])
        .problems(&[Kind::NotFound]);
    api.on("GET /v1/audit/patterns", "auditPatterns", patterns)
        .needs(Role::Read, Subject::Cluster)
        .description(
            "Shows the fields with the most conflicts, recurring conflicts, flapping values, and who resolves \
             conflicts.",
        )
        .takes(&[&SINCE, &UNTIL]);
    api.on("GET /v1/audit/rollback-points", "listRollbackPoints", points)
        .needs(Role::Read, Subject::Cluster)
        .description(
            "Lists rollback points, the newest first. Each point is a change whose previous state is in the audit.",
        )
        .takes(&[&AFTER, &LIMIT]);
    api.on("GET /v1/audit/export", "exportAudit", export)
        .for_admins()
        .description("Exports the whole audit as JSON lines, with all of its signed heads that this node knows.")
        .takes(&[&NODE])
        .gives_as(JSON_LINES, TEXT)
        .problems(&[Kind::NotFound, Kind::BadAudit]);
    api.on("POST /v1/audit/import", "importAudit", import)
        .for_admins()
        .description(
            "Imports the exported audit of another node. It is refused if a line is invalid or a signed head \
             contradicts it.",
        )
        .accepts(&[(JSON_LINES, TEXT)])
        .parses_by_line()
        .problems(&[Kind::BadAudit, Kind::AuditTampered, Kind::AuditHeld]);
}

/// The number of hex digits in the id of a conflict. A request may shorten the id to `ID_LEN_MIN` digits.
const ID_LEN: usize = 32;
const ID_LEN_MIN: usize = 4;
/// The maximum number of pages to read when searching for an id prefix. A node's own audit has fewer pages.
const PAGES_MAX: usize = 80;
/// The maximum number of ids that the error lists if a prefix is ambiguous.
const CANDIDATES_MAX: usize = 5;

/// Expands the parameter `conflict` to a full id. An unknown id is returned unexpanded, and matches no records.
async fn conflict(req: &ApiRequest) -> Result<Option<String>, Problem> {
    let Some(typed) = req.params.text(&CONFLICT) else { return Ok(None) };
    let refuse = |description: String| Problem::new(Kind::BadParameter, description).with("parameter", "conflict");
    if !(ID_LEN_MIN..=ID_LEN).contains(&typed.len()) || !typed.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let description = format!(
            "`{typed}` is not the id of a conflict: give its {ID_LEN} hex digits, or at least the first {ID_LEN_MIN}"
        );
        return Err(refuse(description));
    }
    let prefix = typed.to_ascii_lowercase();
    if prefix.len() == ID_LEN {
        return Ok(Some(prefix));
    }
    let node = req.node.clone();
    let of = req.params.text(&NODE).map(str::to_owned);
    let start = prefix.clone();
    // The search may read a whole audit. It runs on a separate thread, so that it does not block other requests.
    let found = tokio::task::spawn_blocking(move || conflicts_with_prefix(&node, of.as_deref(), &start)).await;
    let lost = |_| Problem::new(Kind::Internal, "the search for the id ended without a result");
    let found = found.map_err(lost)??;
    match &found[..] {
        [] => Ok(Some(prefix)),
        [id] => Ok(Some(id.clone())),
        several => Err(refuse(format!("several conflicts begin with `{prefix}`: {}", several.join(", ")))),
    }
}

/// Searches an audit for conflict ids that begin with `prefix`.
fn conflicts_with_prefix(node: &Node, of: Option<&str>, prefix: &str) -> Result<Vec<String>, AuditError> {
    let mut found = std::collections::BTreeSet::new();
    let mut query = Query { newest_first: true, ..Query::default() };
    for _ in 0..PAGES_MAX {
        let page = node.audit().list(of, &query)?;
        let ids = page.records.into_iter().filter_map(|record| record.conflict);
        found.extend(ids.filter(|id| id.starts_with(prefix)));
        query.cursor = page.next;
        if query.cursor.is_none() || found.len() > CANDIDATES_MAX {
            break;
        }
    }
    Ok(found.into_iter().take(CANDIDATES_MAX).collect())
}

fn document(req: &ApiRequest) -> Result<Option<String>, Problem> {
    let Some(name) = req.params.text(&DOCUMENT) else { return Ok(None) };
    if name.split_once('/').is_none_or(|(collection, id)| collection.is_empty() || id.is_empty()) {
        let description = format!(
            "`{name}` is not a document: write collection/id, as in vms/vm-1. To match all names that start with a \
             text, use `prefix`"
        );
        return Err(Problem::new(Kind::BadParameter, description).with("parameter", "document"));
    }
    Ok(Some(name.to_owned()))
}

async fn wall_ms(req: &ApiRequest, parameter: &Parameter) -> Result<Option<u64>, Problem> {
    let Some(moment) = moment(req, parameter)? else { return Ok(None) };
    Ok(Some(req.node.history().time_of(&moment).await?.ms()))
}

async fn query(req: &ApiRequest) -> Result<Query, Problem> {
    let text = |parameter| req.params.text(parameter).map(str::to_owned);
    let kinds = req.params.text(&KIND).unwrap_or_default().split(',').map(str::trim).filter(|name| !name.is_empty());
    let kinds = kinds.map(str::parse).collect::<Result<_, folkmoot_core::crdt::UnknownName>>();
    let kinds = kinds.map_err(|error| Problem::new(Kind::BadParameter, error.to_string()).with("parameter", "kind"))?;
    Ok(Query {
        conflict: conflict(req).await?,
        document: document(req)?,
        document_prefix: text(&PREFIX),
        field: text(&FIELD),
        kinds,
        actor: text(&ACTOR),
        host: text(&HOST),
        from_ms: wall_ms(req, &FROM).await?.or(req.params.integer(&SINCE)),
        until_ms: wall_ms(req, &TO).await?.or(req.params.integer(&UNTIL)),
        newest_first: req.params.flag(&NEWEST),
        limit: req.params.limit(),
        cursor: req.params.integer(&AFTER),
    })
}

async fn read(req: ApiRequest) -> HandlerResult<AuditPage> {
    let query = query(&req).await?;
    let audit::Page { records, next, unreadable } = req.node.audit().list(req.params.text(&NODE), &query)?;
    let (texts, authors) = req.node.audit().describe_with_authors(&records);
    let items = records.into_iter().map(RecordLine::from).collect();
    Ok(AuditPage { items, texts, authors, next, conflict: query.conflict, unreadable })
}

async fn verify(req: ApiRequest) -> HandlerResult<AuditReport> {
    let verified = req.node.audit().verify(req.params.text(&NODE))?;
    let reports = verified.at_start.iter().chain([&verified.now]);
    let messages = reports.flat_map(|report| &report.findings).map(ToString::to_string).collect();
    Ok(AuditReport { verified, messages })
}

async fn signed_heads(req: ApiRequest) -> HandlerResult<AuditAnchors> {
    let signed_heads = req.node.audit().signed_heads(req.params.text(&NODE))?;
    Ok(AuditAnchors { items: signed_heads.into_iter().map(signed_head_of).collect() })
}

async fn patterns(req: ApiRequest) -> HandlerResult<Patterns> {
    let from = req.params.integer(&SINCE).unwrap_or(0);
    let until = req.params.integer(&UNTIL).unwrap_or(u64::MAX);
    Ok(req.node.audit().patterns(Window::new(from, until)))
}

async fn points(req: ApiRequest) -> HandlerResult<RollbackPoints> {
    let limit = req.params.limit();
    let (items, next) = req.node.audit().rollback_points(limit, req.params.integer(&AFTER))?;
    Ok(RollbackPoints { items, next })
}

async fn export(req: ApiRequest) -> HandlerResult {
    let lines = req.node.audit().export(req.params.text(&NODE))?;
    let mut response = axum::response::Response::new(Body::from(lines.join("\n") + "\n"));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON_LINES));
    Ok(Raw(with_clock(response, &req.clock)))
}

async fn import(req: ApiRequest) -> HandlerResult<AuditImported> {
    let Imported { node, signed_heads, report, .. } = req.node.audit().import(req.received()?.text()?)?;
    let Report { records, proven, later, .. } = report;
    let node = node.to_string();
    let signed_heads = signed_heads.len();
    Ok(AuditImported { node, records, anchors: signed_heads, proven, later })
}

impl From<AuditError> for Problem {
    fn from(error: AuditError) -> Self {
        let kind = match &error {
            AuditError::Node(_) => {
                return Problem::new(Kind::BadParameter, error.to_string()).with("parameter", "node");
            }
            AuditError::Broken(_) => Kind::Internal,
            AuditError::NotHeld(_) => Kind::NotFound,
            AuditError::Import(ChainImportError::Import(error)) => refused_for(error),
            AuditError::Import(ChainImportError::Full { .. }) => Kind::BodyTooLarge,
            AuditError::Import(_) | AuditError::Export(_) => Kind::BadAudit,
            _ => Kind::Internal,
        };
        match kind {
            Kind::AuditTampered => Problem::new(kind, format!("somebody changed the audit records: {error}")),
            _ => Problem::new(kind, error.to_string()),
        }
    }
}

/// If the first line is wrong, the file is not an audit. If a later line is wrong, somebody changed the audit.
fn refused_for(error: &ImportError) -> Kind {
    match error {
        ImportError::Malformed { line: 1, .. } | ImportError::Order { line: 1, .. } => Kind::BadAudit,
        ImportError::Long { .. } | ImportError::ManySignedHeads { .. } => Kind::BadAudit,
        ImportError::Own | ImportError::NotBeyond { .. } => Kind::AuditHeld,
        ImportError::Malformed { .. }
        | ImportError::Order { .. }
        | ImportError::Edited { .. }
        | ImportError::Found { .. }
        | ImportError::ForeignSignedHead { .. }
        | ImportError::WrongEnd { .. }
        | ImportError::CutShort { .. }
        | ImportError::Contradicts { .. } => Kind::AuditTampered,
        _ => Kind::BadAudit,
    }
}

fn signed_head_of(signed_head: SignedHead) -> AuditAnchor {
    let SignedHead { node, index, at_ms, .. } = signed_head;
    AuditAnchor { node: node.to_string(), index, at_ms, anchor: signed_head.to_hex() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::test_server::Server;

    #[tokio::test]
    async fn invalid_filters_and_unknown_nodes_are_refused() {
        let server = Server::start().await;
        assert!(server.get("/v1/audit?kind=solved").await.problem("bad-parameter").contains("unknown kind `solved`"));
        server.get("/v1/audit?node=x").await.problem("bad-parameter");
        for conflict in ["4f0", "4f0g", &"0".repeat(33)] {
            let refused = server.get(&format!("/v1/audit?conflict={conflict}")).await.problem("bad-parameter");
            assert!(refused.contains("32 hex digits"), "{refused}");
        }
        assert_eq!(server.get("/v1/audit?conflict=4F0C").await.value()["items"], json!([]));
        for document in ["vms", "vms/", "/1"] {
            let refused = server.get(&format!("/v1/audit?document={document}")).await.problem("bad-parameter");
            assert!(refused.contains("collection/id"), "{refused}");
        }
        let other = folkmoot_core::clock::NodeId([7; 32]);
        server.get(&format!("/v1/audit/verify?node={other}")).await.problem("not-found");
    }
}
