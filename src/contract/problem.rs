//! The kinds of problems (RFC 9457) with which a node refuses a request.

const URN: &str = "urn:folkmoot:problem:";

/// Generates [`ProblemKind`] from a table. The columns are the variant, the HTTP status, the name used in `type`, and the
/// title.
macro_rules! kinds {
    ($($kind:ident $status:literal $name:literal $title:literal,)*) => {
        /// The kinds of problems that the API returns. Programs rely on the `type` of a problem, so it never changes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum ProblemKind {
            $(#[doc = $title] $kind,)*
        }

        impl ProblemKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            const fn facts(self) -> (&'static str, u16, &'static str) {
                match self {
                    $(Self::$kind => ($name, $status, $title),)*
                }
            }
        }
    };
}

kinds! {
    BadRequest 400 "bad-request" "The request is malformed",
    BadParameter 400 "bad-parameter" "A query parameter is unknown, repeated or malformed",
    BadJson 400 "bad-json" "The body does not parse or has the wrong shape",
    BadName 400 "bad-name" "The collection or id is malformed",
    BadClock 400 "bad-clock" "The Folkmoot-Clock header is malformed",
    BadIdempotencyKey 400 "bad-idempotency-key" "The Idempotency-Key header is malformed",
    IdempotencyKeyUnsupported 400 "idempotency-key-unsupported" "This request cannot have an Idempotency-Key",
    BadTicket 400 "bad-ticket" "The ticket or the Folkmoot-Write header is malformed",
    BadTime 400 "bad-time" "The time is malformed or unknown",
    BadVector 400 "bad-vector" "The vector is not a valid embedding, or has the wrong number of dimensions",
    BadQuery 400 "bad-query" "The filter or a list of fields is malformed, or names an unknown field",
    NoToken 401 "no-token" "The request needs a token",
    BadToken 401 "invalid-token" "The token is unknown, expired or revoked",
    Forbidden 403 "forbidden" "The token does not allow this",
    ForeignHost 403 "foreign-host" "The Host header does not name this API",
    ForeignOrigin 403 "foreign-origin" "The request may come from a foreign web page",
    TlsRequired 403 "tls-required" "Connections from other hosts must use TLS",
    NotFound 404 "not-found" "Nothing with this name exists",
    NoSuchPath 404 "no-such-path" "The API has no such path",
    ChaosDisabled 404 "chaos-disabled" "Chaos is not enabled on this node",
    MethodNotAllowed 405 "method-not-allowed" "The path does not take this method",
    BodyTimeout 408 "body-timeout" "The body did not arrive in time",
    PatchConflict 409 "patch-conflict" "The patch does not apply to the document as it is",
    Frozen 409 "frozen" "The field is frozen until its conflict is resolved",
    NotHolder 409 "not-holder" "The lock is not held under this token",
    NotLost 409 "not-lost" "The member or the majority is not lost",
    Drained 409 "drained" "The worker is drained or has left, and gets no new work",
    KeptStopped 409 "kept-stopped" "An operator has stopped the VM",
    NoRoom 409 "no-room" "The worker has too little free capacity",
    MailboxFull 409 "mailbox-full" "The receiver has too many unread messages",
    NeedsForce 409 "needs-force" "The request would harm other nodes, and does not have `force`",
    UnreliableTime 409 "unreliable-time" "The time is in the future, or its history is incomplete",
    PositionExpired 410 "position-expired" "The watch cannot resume from this position",
    StaleTicket 410 "stale-ticket" "The node cannot tell whether this numbered write is new",
    CursorExpired 410 "cursor-expired" "The sorted list cannot continue from this cursor",
    PreconditionFailed 412 "precondition-failed" "The document is not in the expected state",
    BodyTooLarge 413 "body-too-large" "The body or the document is too large",
    UrlTooLong 414 "url-too-long" "The URL is too long",
    MediaType 415 "media-type" "This operation does not accept this Content-Type",
    DoesNotFit 422 "does-not-fit" "The write does not fit the document's types",
    IdempotencyKeyReused 422 "idempotency-key-reused" "The Idempotency-Key was used for a different request",
    QueryTooLarge 422 "query-too-large" "There are too many documents to sort or return, or too many values to count",
    BadSchema 422 "bad-schema" "The schema is not valid",
    BadPolicy 422 "bad-policy" "The policy is not valid",
    BadAudit 422 "bad-audit" "The audit export is not valid",
    AuditTampered 422 "audit-tampered" "Somebody changed the audit records",
    AuditHeld 422 "audit-held" "This node already has this audit",
    CheckpointUnusable 422 "checkpoint-unusable" "The checkpoint cannot be restored",
    BadModel 422 "bad-model" "The advisor's model is not valid",
    BadItem 422 "bad-item" "The knowledge item is not valid",
    BadVm 422 "bad-vm" "The change to the VM is not valid",
    BadTask 422 "bad-task" "The task is not valid",
    WrongState 409 "wrong-state" "The current state does not allow this",
    BadService 422 "bad-service" "The definition of the service is not valid",
    BadWorker 422 "bad-worker" "The data about the worker is not valid",
    BadAgent 422 "bad-agent" "The data about the agent is not valid",
    BadMessage 422 "bad-message" "The message, the inbox or the position is not valid",
    BadCapacity 422 "bad-capacity" "The change to the worker's capacity is not valid",
    BadEntry 422 "bad-entry" "The request to the cache is not valid",
    BadFence 422 "bad-fence" "The request about the replica is not valid",
    BadGrant 422 "bad-grant" "The request for a token is not valid",
    TooFewDecisions 422 "too-few-decisions" "There are too few decisions to learn from",
    AdvisorOff 404 "advisor-off" "The advisor is off",
    NoSuchConflict 404 "no-such-conflict" "There is no such conflict",
    NotSettled 422 "not-settled" "The conflict cannot be resolved in this way",
    Held 423 "held" "Somebody else holds the lock",
    RateLimited 429 "rate-limited" "The limit of requests for this token is exceeded",
    HeadersTooLarge 431 "headers-too-large" "The headers are too large",
    Internal 500 "internal" "A bug in this node",
    Storage 500 "storage" "The store failed",
    Busy 503 "busy" "The node is at one of its limits",
    NoQuorum 503 "no-quorum" "This node does not reach a majority of the voters",
    NoEmbeddings 502 "no-embeddings" "The embeddings endpoint of this node failed",
    NoHistory 503 "no-history" "This node cannot read the history",
    TooNew 503 "too-new" "A newer version of this program wrote this data",
    Behind 503 "behind" "This node has not caught up with the session",
    Fenced 503 "fenced" "A quorum fenced this node",
    NotReady 503 "not-ready" "The node is not ready",
    ShuttingDown 503 "shutting-down" "The node is shutting down",
    NotReplicated 504 "not-replicated" "The write has not reached the requested number of nodes",
    Unconfirmed 504 "unconfirmed" "The write is applied, but the next holder of its lock may not see it",
    Undecided 504 "undecided" "The outcome of the decision is unknown",
    TimedOut 504 "timed-out" "The request took too long",
    StorageFull 507 "storage-full" "The disk is full",
    MemoryFull 507 "memory-full" "The memory budget is used up",
}

impl ProblemKind {
    /// Reads the `type` of a problem. Returns `None` for a type of a proxy, or of a newer node.
    pub fn of_urn(urn: &str) -> Option<Self> {
        let name = urn.strip_prefix(URN)?;
        Self::ALL.iter().copied().find(|kind| kind.facts().0 == name)
    }

    /// The `type` of such a problem.
    pub fn urn(self) -> String {
        format!("{URN}{}", self.facts().0)
    }

    /// The HTTP status of such a problem.
    pub fn status(self) -> u16 {
        self.facts().1
    }

    /// The `title` of such a problem.
    pub fn title(self) -> &'static str {
        self.facts().2
    }
}
