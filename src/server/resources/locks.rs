//! `/v1/locks` and `/v1/voters`: locks, and the voters that decide about them.

use std::time::{Duration, Instant};

use folkmoot_contract::{
    HELD_ADVICE, LockGrant, LockRelease, LockReleased, LockRequest, LockToken, Locks, Role, Voters, VotersVersion,
};
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::engine::paxos::QuorumError;
use folkmoot_core::engine::paxos::lock::{NAME_MAX, RequestId};
use folkmoot_fleet::runs::document_of_lock;
use folkmoot_node::cluster::lock::{RawLock, acquire_for_client, release_undelivered};
use folkmoot_node::{Grant, LockError};
use futures::FutureExt;

use super::waits::{WAIT, withdrawn};
use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_QUORUMS, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

static SEARCH: Parameter = Parameter::text("search", NAME_MAX, "Only locks whose names contain this text.");
static PLAIN: Parameter = Parameter::flag("plain", "Leave out the locks of tasks, VMs and other built-in documents.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/locks/{*id}", "acquireLock", acquire)
        .needs(Role::Write, Subject::Lock)
        .description(
            "Acquires a lock for a lease. If another holder has it, the request waits in the queue, for at most \
             `wait_ms`. Pass the token to the resource that the lock protects. The resource must reject any token \
             lower than the highest one it has seen: the lease alone does not prevent two writers. \
             Send the grant's `mark` with your reads and writes: you then see the marked writes of the earlier \
             holders at any node, and every later holder sees yours. The node answers once it \
             has the writes of the earlier holders, and waits up to 4 s for them. If it then lacks marked ones, it \
             passes the lock on, and answers `behind`. If it lacks others, or if the last lease ran out, \
             `writes_may_be_missing` is true. Later holders are warned too, until these writes have arrived or a \
             release has `dismiss_warning`.",
        )
        .gives::<LockGrant>()
        .headers(&[WAIT])
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::Held]);
    api.on("PUT /v1/locks/{*id}", "renewLock", renew)
        .needs(Role::Write, Subject::Lock)
        .hands_over_at_once()
        .description("Renews the lease. This needs the token that the holder got.")
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::NotHolder]);
    api.on("DELETE /v1/locks/{*id}", "releaseLock", release)
        .needs(Role::Write, Subject::Lock)
        .hands_over_at_once()
        .needs_no_key()
        .description(
            "Releases the lock. The next holder in the queue gets it, together with the writes that Folkmoot-Clock \
             covers. Without this header, it gets all that this node has. Repeating the request is safe.",
        )
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::NotHolder]);
    api.on("GET /v1/locks/{*id}", "readLock", read)
        .needs(Role::Read, Subject::Lock)
        .description("Shows a lock, as a quorum knows it. A lock that nobody ever held has the token 0.")
        .problems_of(&[OF_QUORUMS]);
    api.on("GET /v1/locks", "listLocks", list)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Lists the locks that have a holder, in order of their names. The node must be a voter. It does not ask \
             the other voters, so the list may be out of date.",
        )
        .takes(&[&SEARCH, &PLAIN, &AFTER, &LIMIT]);
    api.on("GET /v1/voters", "readVoters", voters)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Lists the voters, and shows whether this node reaches a majority of them.");
    api.on("POST /v1/voters/recover", "recoverVoters", recover)
        .for_admins()
        .without_data()
        .description(
            "Declares that a majority of the voters is lost. From then on this node decides alone, until other nodes \
             become voters. If the lost voters are still running, both sides decide independently.",
        )
        .problems(&[Kind::NotLost]);
}

async fn acquire(req: ApiRequest, LockRequest { holder, lease_ms, wait_ms, request }: LockRequest) -> HandlerResult {
    let withdrawn = withdrawn(&req);
    let lease = Duration::from_millis(lease_ms);
    let wait = req.wait(wait_ms).await?;
    let lock = RawLock::of(req.node.data(), req.name());
    let id = request.as_deref().map(request_id).transpose()?;
    let grant = acquire_for_client(&lock, id, &holder, lease, wait, || req.client_left(), withdrawn).await?;
    // With a request id, keep the grant if the client disconnects: it can repeat the request at any node.
    if request.is_none() || req.caller.check_current(&req.node).is_err() {
        req.undo_if_left(release_undelivered(lock, grant.token).map(drop)).await?;
    }
    let clock = grant.clock.to_string();
    let writes_may_be_missing = grant.writes_may_be_missing;
    let mark = req.node.data().lock_mark(&grant);
    Ok(answer(&req.clock_with(&grant.clock), &LockGrant { clock, mark, writes_may_be_missing, ..granted(grant) }))
}

fn request_id(text: &str) -> Result<RequestId, Problem> {
    let id = Some(text).filter(|text| text.len() == 32).and_then(|text| u128::from_str_radix(text, 16).ok());
    id.map(RequestId).ok_or_else(|| Problem::new(Kind::BadParameter, "`request` must be 32 random hex digits"))
}

fn granted(grant: Grant) -> LockGrant {
    let Grant { token, holder, name, expires, .. } = grant;
    LockGrant {
        token,
        holder,
        name,
        expires_in_ms: left_ms(expires),
        clock: String::new(),
        writes_may_be_missing: false,
        mark: None,
    }
}

/// Milliseconds until a lease ends.
pub(crate) fn left_ms(expires: Instant) -> u64 {
    expires.saturating_duration_since(Instant::now()).as_millis() as u64
}

async fn renew(req: ApiRequest, LockToken { token }: LockToken) -> HandlerResult<LockGrant> {
    Ok(granted(RawLock::of(req.node.data(), req.name()).renew(token).await?))
}

async fn release(req: ApiRequest, LockRelease { token, dismiss_warning }: LockRelease) -> HandlerResult<LockReleased> {
    let lock = RawLock::of(req.node.data(), req.name());
    if dismiss_warning {
        lock.release_and_dismiss_warning(token).await?;
    } else {
        lock.release(token).await?;
    }
    Ok(LockReleased { released: true, name: req.name().to_owned() })
}

async fn read(req: ApiRequest) -> HandlerResult<folkmoot_contract::LockView> {
    Ok(RawLock::of(req.node.data(), req.name()).read().await?)
}

async fn list(req: ApiRequest) -> HandlerResult<Locks> {
    let search = req.params.text(&SEARCH).unwrap_or_default();
    let only_plain = req.params.flag(&PLAIN);
    let is_plain =
        |name: &str| name.split_once('/').is_none_or(|(first, _)| !CollectionProperty::OwnDecisions.holds_for(first));
    let is_visible = |name: &str| {
        name.contains(search) && (!only_plain || is_plain(name)) && req.caller.has_document(&document_of_lock(name))
    };
    let (items, next) = req.node.quorum().locks_held(is_visible, req.params.after(), req.params.limit());
    let voters = req.node.quorum().voters();
    Ok(Locks { items, next, is_voter: voters.is_voter, stale: !voters.quorum })
}

async fn recover(req: ApiRequest, VotersVersion { version }: VotersVersion) -> HandlerResult<Voters> {
    let recovered = req.node.cluster().recover_voters(version);
    recovered.map_err(|error| Problem::new(Kind::NotLost, format!("{error}; nothing was changed")))
}

async fn voters(req: ApiRequest) -> HandlerResult<Voters> {
    Ok(req.node.quorum().voters())
}

impl From<LockError> for Problem {
    fn from(error: LockError) -> Self {
        let said = error.to_string();
        match error {
            LockError::Held { holder, token } => {
                Self::new(Kind::Held, format!("{said}; {HELD_ADVICE}")).with("holder", holder).with("token", token)
            }
            LockError::NotHolder { now, .. } => Self::new(Kind::NotHolder, said).with("token", now),
            LockError::Reserved(_) => Self::new(Kind::DoesNotFit, said),
            LockError::Full => Self::new(Kind::Busy, said),
            LockError::Invalid(_) => Self::new(Kind::BadParameter, said),
            LockError::Quorum(error) => error.into(),
            _ => Self::new(Kind::Internal, said),
        }
    }
}

impl From<QuorumError> for Problem {
    fn from(error: QuorumError) -> Self {
        let kind = match error {
            QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters => Kind::NoQuorum,
            QuorumError::OldKey | QuorumError::VotersCannotWrite => Kind::NoQuorum,
            QuorumError::Unknown => Kind::Undecided,
            QuorumError::Busy | QuorumError::Full => Kind::Busy,
            QuorumError::Broken => Kind::Internal,
            QuorumError::Unreadable => Kind::TooNew,
            QuorumError::Behind => Kind::Behind,
            _ => Kind::Internal,
        };
        let problem = Self::new(kind, error.to_string());
        match error {
            QuorumError::NoQuorum { reached, voters } => problem.with("reached", reached).with("voters", voters),
            _ => problem,
        }
    }
}
