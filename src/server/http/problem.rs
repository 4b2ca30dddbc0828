//! Errors as RFC 9457 problem details.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
pub use folkmoot_contract::ProblemKind as Kind;
use folkmoot_contract::base::error::{Classified, Error, ErrorKind};
use folkmoot_contract::base::lock::{LockError, QuorumError};
use folkmoot_contract::{ParseError, RESYNC, redact};
use folkmoot_core::document::{AddressError, PlanError};
use folkmoot_core::engine::schemas::{ADVISOR, POLICIES};
use folkmoot_fleet::cache::CacheError;
use folkmoot_fleet::write::{Broken, DefinitionError};
use folkmoot_node::{
    AgentError, Behind, CapacityError, CheckpointsError, ClusterError, DecideError, FindError, IdempotencyError,
    KeysError, KnowledgeError, MessageError, PartitionError, PastError, ResolveError, ServiceError, SessionToken,
    TaskError, TokensError, VmError, WatchError, WorkerError, WriteError,
};
use serde_json::{Map, Value, json};

use super::operation::with_clock;

/// The media type of a problem.
pub const MEDIA_TYPE: &str = "application/problem+json";

/// This member says whether the request has changed anything, where the status does not tell.
pub(crate) const APPLIED: &str = "applied";

/// Any operation can return these problems.
pub(crate) const ANY: &[Kind] = &[
    Kind::BadRequest,
    Kind::BadParameter,
    Kind::BadClock,
    Kind::NoToken,
    Kind::BadToken,
    Kind::Forbidden,
    Kind::RateLimited,
    Kind::NotReady,
    Kind::ForeignHost,
    Kind::ForeignOrigin,
    Kind::TlsRequired,
    Kind::MethodNotAllowed,
    Kind::UrlTooLong,
    Kind::HeadersTooLarge,
    Kind::Internal,
    Kind::Busy,
    Kind::TimedOut,
];
/// Operations that take a body can return these problems.
pub(crate) const OF_BODIES: &[Kind] = &[Kind::BadJson, Kind::BodyTimeout, Kind::BodyTooLarge, Kind::MediaType];
/// Operations that write can return these problems.
pub(crate) const OF_WRITES: &[Kind] =
    &[Kind::Storage, Kind::StorageFull, Kind::MemoryFull, Kind::Fenced, Kind::ShuttingDown];
/// If the client chooses the durability, a write can return these problems in addition to [`OF_WRITES`].
pub(crate) const OF_DURABLE_WRITES: &[Kind] =
    &[Kind::PreconditionFailed, Kind::BodyTooLarge, Kind::Held, Kind::NotReplicated];
/// Operations that need a quorum can return these problems.
pub(crate) const OF_LOCKED_WRITES: &[Kind] = &[Kind::NotHolder, Kind::NoQuorum, Kind::Behind, Kind::Unconfirmed];
pub(crate) const OF_QUORUMS: &[Kind] = &[Kind::NoQuorum, Kind::Undecided, Kind::TooNew];

/// An error response. Its `detail` explains the cause and tells the user what to do.
#[derive(Debug, Clone)]
pub struct Problem {
    kind: Kind,
    detail: String,
    members: Map<String, Value>,
    seen: Option<SessionToken>,
}

impl Problem {
    pub fn new(kind: Kind, detail: impl Into<String>) -> Self {
        Self { kind, detail: detail.into(), members: Map::new(), seen: None }
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.kind.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    pub fn has_member(&self, member: &str) -> bool {
        self.members.contains_key(member)
    }

    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Adds a JSON property for programs to read, such as `field` or `index`.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.members.insert(name.to_owned(), value.into());
        self
    }

    /// Adds a sentence to the detail.
    #[must_use]
    pub(crate) fn and_say(mut self, sentence: &str) -> Self {
        self.detail = format!("{}. {sentence}", self.detail.trim_end_matches('.'));
        self
    }

    /// Records which write of a batch failed.
    #[must_use]
    pub fn at(mut self, index: usize) -> Self {
        self.detail = format!("write {index}: {}", self.detail);
        self.with("index", index)
    }

    /// Sets the session clock that the response carries. An error can reveal state too: for example, it can show that a
    /// document is missing.
    #[must_use]
    pub fn seen(mut self, clock: SessionToken) -> Self {
        self.seen = Some(clock);
        self
    }

    /// True if the problem tells the client something about the data, and has no clock that covers this.
    pub(crate) fn shows_unseen_state(&self) -> bool {
        self.seen.is_none() && SHOWS_STATE.contains(&self.status())
    }

    pub(crate) fn body(&self, instance: &str) -> String {
        let mut body = self.members.clone();
        body.insert("type".into(), self.kind.urn().into());
        body.insert("title".into(), self.kind.title().into());
        body.insert("status".into(), self.kind.status().into());
        body.insert("detail".into(), self.detail.as_str().into());
        body.insert("instance".into(), instance.into());
        redact(&Value::Object(body).to_string()).into_owned()
    }

    /// The complete HTTP answer to a request that no handler gets. The connection ends after it. It has no clock,
    /// because an empty clock would make the client forget its session.
    pub(crate) fn last_answer(&self) -> String {
        let status = self.status();
        let body = self.body("");
        let headers = format!("content-type: {MEDIA_TYPE}\r\ncontent-length: {}\r\nconnection: close", body.len());
        let advice = if self.kind == Kind::Busy { "retry-after: 1\r\n" } else { "" };
        format!("HTTP/1.1 {status}\r\n{advice}{headers}\r\n\r\n{body}")
    }

    /// Builds the HTTP response. `instance` is the path of the request.
    pub(crate) fn render(&self, instance: &str) -> Response<Body> {
        let mut response = Response::new(Body::from(self.body(instance)));
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
        let advice = match self.status() {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => Some((header::RETRY_AFTER, "1")),
            StatusCode::UNAUTHORIZED => Some((header::WWW_AUTHENTICATE, "Bearer")),
            _ => None,
        };
        headers.extend(advice.map(|(name, value)| (name, HeaderValue::from_static(value))));
        match &self.seen {
            Some(clock) => with_clock(response, clock),
            None => response,
        }
    }
}

/// These refusals depend on the data. For example, a write may not fit the value or the schema that this node has.
const SHOWS_STATE: [StatusCode; 4] =
    [StatusCode::NOT_FOUND, StatusCode::CONFLICT, StatusCode::PRECONDITION_FAILED, StatusCode::UNPROCESSABLE_ENTITY];

/// The handles of a node wrap the errors of its layers. Each of these has its own problems, with advice and details.
impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        fn of<E: Classified + Into<Problem>>(error: Error) -> Result<Problem, Error> {
            error.downcast::<E>().map(Into::into)
        }
        of::<WriteError>(error)
            .or_else(of::<AddressError>)
            .or_else(of::<AgentError>)
            .or_else(of::<Broken>)
            .or_else(of::<CacheError>)
            .or_else(of::<CapacityError>)
            .or_else(of::<CheckpointsError>)
            .or_else(of::<ClusterError>)
            .or_else(of::<DecideError>)
            .or_else(of::<FindError>)
            .or_else(of::<IdempotencyError>)
            .or_else(of::<KeysError>)
            .or_else(of::<KnowledgeError>)
            .or_else(of::<LockError>)
            .or_else(of::<MessageError>)
            .or_else(of::<PartitionError>)
            .or_else(of::<PastError>)
            .or_else(of::<QuorumError>)
            .or_else(of::<ResolveError>)
            .or_else(of::<ServiceError>)
            .or_else(of::<TaskError>)
            .or_else(of::<TokensError>)
            .or_else(of::<VmError>)
            .or_else(of::<WatchError>)
            .or_else(of::<WorkerError>)
            .unwrap_or_else(|error| {
                let kind = if error.kind() == ErrorKind::Invalid { Kind::BadParameter } else { Kind::Internal };
                Self::new(kind, error.to_string())
            })
    }
}

impl From<AddressError> for Problem {
    fn from(error: AddressError) -> Self {
        Self::new(Kind::BadName, error.to_string())
    }
}

pub(crate) fn bad_clock(error: ParseError) -> Problem {
    Problem::new(Kind::BadClock, error.to_string())
}

pub(crate) fn bad_position(error: ParseError) -> Problem {
    Problem::new(Kind::BadParameter, format!("{error}; {RESYNC}"))
}

impl From<Behind> for Problem {
    fn from(behind: Behind) -> Self {
        if let Some(surviving) = behind.surviving {
            let advice = "these writes are lost, so continue with `surviving_clock` as your Folkmoot-Clock";
            let problem = Self::new(Kind::Behind, format!("{}; {advice}", behind.reason));
            return problem.with("surviving_clock", surviving.to_string());
        }
        let advice = "try again, set a longer `wait_ms`, ask the node that took the write, or read this node's state \
                      with `consistency=local`";
        Self::new(Kind::Behind, format!("{}; {advice}", behind.reason))
    }
}

impl From<WatchError> for Problem {
    fn from(error: WatchError) -> Self {
        match &error {
            WatchError::Expired { oldest } => {
                let problem = Self::new(Kind::PositionExpired, format!("{error}; {RESYNC}"));
                match oldest {
                    Some(oldest) => problem.with("oldest", oldest.to_string()),
                    None => problem,
                }
            }
            WatchError::TooMany => Self::new(Kind::Busy, format!("{error}; close one, or ask another node")),
            WatchError::Forgotten => {
                let advice = "Forget the documents that you hold, and watch without `since` and `Last-Event-ID`";
                Self::new(Kind::PositionExpired, format!("{error}. {advice}"))
            }
            WatchError::NoCollection => Self::new(Kind::BadParameter, error.to_string()).with("parameter", "prefix"),
            WatchError::Filter(error) => FindError::Query { part: "where", error: error.clone() }.into(),
            WatchError::Broken(_) => Self::new(Kind::NotReady, error.to_string()),
            WatchError::TooLarge => Self::new(Kind::Busy, error.to_string()),
            _ => Self::new(Kind::Internal, error.to_string()),
        }
    }
}

/// The advice for a write that is applied, but not as durable as requested.
const REPEAT: &str = "Do not repeat an increment, unless it had an idempotency key and you send it to this node again";

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        let said = error.to_string();
        let applied = match error {
            WriteError::MemoryFull | WriteError::Storage(_) | WriteError::LockUnchecked { .. } => Some(false),
            WriteError::NotDurable(_) | WriteError::NotReplicated { .. } | WriteError::Unconfirmed { .. } => Some(true),
            WriteError::LockLost { is_applied, .. } => Some(is_applied),
            _ => None,
        };
        let advised = |kind, advice: &str| {
            let problem = Self::new(kind, format!("{said}; {advice}"));
            applied.into_iter().fold(problem, |problem, applied| problem.with(APPLIED, applied))
        };
        match error {
            WriteError::NotFound { .. } => {
                advised(Kind::NotFound, "`folkmoot put` creates it. `patch --upsert` creates it with only these fields")
            }
            WriteError::Precondition { etag, .. } => {
                let problem = advised(Kind::PreconditionFailed, "read the document and decide again");
                problem.with("etag", etag.map_or(Value::Null, |etag| json!(super::condition::quoted(&etag))))
            }
            WriteError::Frozen { field, .. } => {
                advised(Kind::Frozen, "`folkmoot conflicts resolve` resolves it").with("field", field)
            }
            WriteError::Runs { host, .. } => {
                advised(Kind::Held, "stop it first (`folkmoot vm stop`)").with("holder", host)
            }
            WriteError::Plan { error: PlanError::Missing, .. } => Self::new(Kind::NotFound, said),
            // The error does not name the document, and the advice of the core is wrong for built-in collections.
            WriteError::Plan { error: PlanError::ByBallot { field }, .. } => {
                let detail = format!(
                    "field `{field}` is of type quorum: a majority of the voters decides it; nothing was written. \
                     Change a task with `folkmoot task …`, and a VM with `folkmoot vm …`. In your own collections, use \
                     `folkmoot patch --durability quorum`, and write other fields separately"
                );
                Self::new(Kind::DoesNotFit, detail).with("field", field)
            }
            WriteError::Plan { error, .. } => {
                let problem = Self::new(Kind::DoesNotFit, said);
                match field_of(&error) {
                    Some(field) => problem.with("field", field),
                    None => problem,
                }
            }
            WriteError::Patch { .. } => advised(Kind::PatchConflict, "read the document and create a new patch"),
            WriteError::TooLarge { .. } => Self::new(Kind::BodyTooLarge, said),
            WriteError::MemoryFull => advised(
                Kind::MemoryFull,
                "delete documents (messages are in `mailboxes`), or give the node more memory and check its setting \
                 `memory_budget`; reads and deletions still work",
            ),
            WriteError::Storage(trouble) => match trouble.is_full {
                true => advised(
                    Kind::StorageFull,
                    "free some disk space, or raise `disk_budget` if it is set; reads still work",
                ),
                false => advised(Kind::Storage, "see this node's log"),
            },
            WriteError::NotDurable(trouble) => match trouble.is_full {
                true => advised(Kind::StorageFull, &format!("free some space. {REPEAT}")),
                false => advised(Kind::Storage, &format!("see this node's log. {REPEAT}")),
            },
            WriteError::Reserved { .. }
            | WriteError::Prerequisites { .. }
            | WriteError::TaskField { .. }
            | WriteError::GateClosed { .. }
            | WriteError::UnknownClock { .. }
            | WriteError::PathAsField { .. }
            | WriteError::Unrelated { .. } => Self::new(Kind::DoesNotFit, said),
            WriteError::BreaksRule { rule, .. } => Self::new(Kind::DoesNotFit, said).with("rule", rule),
            WriteError::Definition { address, error, .. } => of_definition(address.collection(), &error, said),
            WriteError::Broken(broken) => broken.into(),
            WriteError::Busy { .. } => advised(Kind::Busy, "try again"),
            WriteError::NotDeleted { error: DecideError::Quorum(error), .. } => {
                let mut problem = Self::from(error);
                problem.detail = format!("{said}. Repeat the deletion when this node reaches a majority of the voters");
                problem
            }
            WriteError::NotDeleted { error, .. } => error.into(),
            WriteError::Decide(error) => error.into(),
            WriteError::NotReplicated { wanted, reached } => {
                let advice = "other members get the write once they can be reached: `folkmoot status` lists them";
                advised(Kind::NotReplicated, &format!("{advice}. {REPEAT}"))
                    .with("wanted", wanted)
                    .with("reached", reached)
            }
            WriteError::LockLost { lock, .. } => {
                advised(Kind::NotHolder, "stop the work, take the lock again, and read before you write")
                    .with("lock", lock)
            }
            WriteError::LockUnchecked { lock, cause } => {
                // Only the check has an unknown outcome.
                let kind = if cause == QuorumError::Unknown { Kind::Busy } else { Self::from(cause).kind };
                advised(kind, "try again, or ask another node").with("lock", lock)
            }
            WriteError::Unconfirmed { lock } => {
                advised(Kind::Unconfirmed, &format!("a repeat asks the voters again. {REPEAT}")).with("lock", lock)
            }
            WriteError::Fenced(_) => advised(Kind::Fenced, "send writes to another node"),
            WriteError::ShuttingDown => advised(Kind::ShuttingDown, "ask another node"),
            _ => Self::new(Kind::Internal, said),
        }
    }
}

fn of_definition(collection: &str, error: &DefinitionError, said: String) -> Problem {
    let kind = match (collection, error) {
        (ADVISOR, _) => Kind::BadModel,
        (_, DefinitionError::Form(_)) => Kind::DoesNotFit,
        (POLICIES, _) => Kind::BadPolicy,
        _ => Kind::BadSchema,
    };
    match error {
        DefinitionError::Invalid(at) => Problem::new(kind, said).with("line", at.line).with("column", at.column),
        DefinitionError::NeedsForce(_) => Problem::new(kind, said).with("needs_force", true),
        _ => Problem::new(kind, said),
    }
}

impl From<Broken> for Problem {
    fn from(broken: Broken) -> Self {
        if broken.lacks_data() {
            return Self::new(Kind::NotReady, broken.to_string()).with(APPLIED, false);
        }
        Self::new(if broken.is_bug() { Kind::Internal } else { Kind::ShuttingDown }, broken.to_string())
    }
}

impl From<DecideError> for Problem {
    fn from(error: DecideError) -> Self {
        let said = error.to_string();
        match error {
            DecideError::NotFound(_) => Self::new(Kind::NotFound, format!("{said}; `folkmoot put` creates it")),
            DecideError::NotArrived(_) => {
                let advice = "try again, or ask another node. If the node that created it is lost, `folkmoot put` \
                              creates it again";
                Self::new(Kind::NotReady, format!("{said}; nothing was changed: {advice}"))
            }
            DecideError::Field { field, .. } => Self::new(Kind::DoesNotFit, said).with("field", field),
            DecideError::Differs { field, .. } => {
                let advice = "read the document with `consistency=quorum` and decide again";
                Self::new(Kind::PatchConflict, format!("{said}; nothing was changed: {advice}")).with("field", field)
            }
            DecideError::Held { holder, token, .. } => {
                let advice =
                    "until it is released, a write must give its token, with `--token` or the parameter `token`";
                Self::new(Kind::Held, format!("{said}; {advice}")).with("holder", holder).with("token", token)
            }
            DecideError::NotHolder { now, .. } => Self::new(Kind::NotHolder, said).with("token", now),
            DecideError::TooLarge(_) => Self::new(Kind::BodyTooLarge, said),
            DecideError::Invalid(_) => Self::new(Kind::BadParameter, said),
            DecideError::Reserved(_) => Self::new(Kind::DoesNotFit, said),
            DecideError::Quorum(error) => error.into(),
            DecideError::ShuttingDown => Self::new(Kind::ShuttingDown, format!("{said}; ask another node")),
            _ => Self::new(Kind::Internal, said),
        }
    }
}

fn field_of(error: &PlanError) -> Option<&str> {
    match error {
        PlanError::Type { field, .. }
        | PlanError::Edit { field, .. }
        | PlanError::Count { field, .. }
        | PlanError::CounterInUpdate { field }
        | PlanError::AlreadyWritten { field }
        | PlanError::GrowOnly { field }
        | PlanError::TwoNames { field }
        | PlanError::Misfit { field, .. }
        | PlanError::TooLong { field, .. }
        | PlanError::TooDeep { field, .. }
        | PlanError::Text { field, .. } => Some(field),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use folkmoot_node::StorageTrouble;
    use folkmoot_node::store::{StoreError, WriteEffect};

    use super::*;

    #[test]
    fn every_kind_has_its_own_type_and_an_error_status() {
        let urns: BTreeSet<_> = Kind::ALL.iter().map(|kind| kind.urn()).collect();
        assert_eq!(urns.len(), Kind::ALL.len());
        assert!(Kind::ALL.iter().all(|kind| kind.status() >= 400));
    }

    #[test]
    fn a_storage_error_says_whether_the_write_was_applied() {
        let said = |error: WriteError| Problem::from(error).detail;
        // The store's error message describes a batch of disk writes. The problem must describe only the client's
        // write.
        let error = StoreError::Full { cause: "No space left on device".into(), changed: WriteEffect::Nothing };
        let trouble = StorageTrouble { is_full: true, cause: error.cause() };
        let refused = said(WriteError::Storage(trouble.clone()));
        assert!(refused.contains("nothing was written") && !refused.contains("applied"), "{refused}");
        let kept = said(WriteError::NotDurable(trouble));
        assert!(kept.contains("is applied here") && !kept.contains("nothing was written"), "{kept}");
    }

    #[test]
    fn a_full_node_says_whether_it_has_applied_the_write() {
        let applied = |error: WriteError| Problem::from(error).members[APPLIED].clone();
        let trouble = || StorageTrouble { is_full: true, cause: "no room".into() };
        assert_eq!(applied(WriteError::MemoryFull), false);
        assert_eq!(applied(WriteError::Storage(trouble())), false);
        assert_eq!(applied(WriteError::NotDurable(trouble())), true);
    }

    #[test]
    fn failures_of_the_store_keep_their_status() {
        let status = |error: WriteError| Problem::from(error).kind().status();
        let trouble = |is_full| StorageTrouble { is_full, cause: "no room".into() };
        assert_eq!(status(WriteError::Storage(trouble(true))), 507);
        assert_eq!(status(WriteError::Storage(trouble(false))), 500);
        assert_eq!(status(WriteError::NotDurable(trouble(true))), 507);
        assert_eq!(status(WriteError::Busy { detail: "queue full".into() }), 503);
        assert_eq!(status(WriteError::NotReplicated { wanted: 3, reached: 1 }), 504);
        assert_eq!(status(WriteError::ShuttingDown), 503);
        assert_eq!(status(WriteError::TooLarge { detail: "2 MiB".into() }), 413);
    }
}
