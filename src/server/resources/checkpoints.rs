//! `/v1/checkpoints`: the checkpoints in this node's destination. Clients name ids, never paths.

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use folkmoot_contract::{CheckpointPage, CheckpointView, ForgetCheckpoints, ForgottenCheckpoints, NewCheckpoint, Role};
use folkmoot_node::recovery::checkpoints::CheckpointsError;
use tokio::sync::Semaphore;

use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{AFTER, LIMIT};

const OF_DESTINATIONS: &[Kind] = &[Kind::WrongState, Kind::Storage];
const OF_CHAINS: &[Kind] = &[Kind::NotFound, Kind::CheckpointUnusable];
const BINARY: &str = "application/octet-stream";
const WAIT_MS_DEFAULT: u64 = 5_000;

/// Each download keeps a thread and some buffers until the client has read it.
static DOWNLOADS: Semaphore = Semaphore::const_new(2);

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/checkpoints", "listCheckpoints", list)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Lists the checkpoints in this node's destination, the newest first.")
        .takes(&[&AFTER, &LIMIT])
        .problems(OF_DESTINATIONS);
    api.on("POST /v1/checkpoints", "createCheckpoint", create)
        .for_admins()
        .description(
            "Waits for the writes of all members, then writes a checkpoint and verifies it. `missing` names the \
             members that did not answer. The checkpoint stays until somebody deletes it.",
        )
        .body::<NewCheckpoint>()
        .problems_of(&[OF_DESTINATIONS, OF_CHAINS, &[Kind::NotReady, Kind::StorageFull]]);
    api.on("POST /v1/checkpoints/forget", "forgetCheckpoints", forget)
        .for_admins()
        .description(
            "Deletes checkpoints. Refuses to break a chain, or to delete the cluster's last intact checkpoint. \
             Without `force`, it also refuses to delete those of other nodes.",
        )
        .problems_of(&[OF_DESTINATIONS, &[Kind::NotFound, Kind::NeedsForce, Kind::NotReady]]);
    api.on("GET /v1/checkpoints/{id}", "readCheckpoint", read)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Describes a checkpoint.")
        .problems_of(&[OF_DESTINATIONS, &[Kind::NotFound]]);
    api.on("POST /v1/checkpoints/{id}/verify", "verifyCheckpoint", verify)
        .for_admins()
        .without_data()
        .needs_no_key()
        .description("Reads a checkpoint again, and makes all checks of a restore.")
        .problems_of(&[OF_DESTINATIONS, OF_CHAINS]);
    api.on("GET /v1/checkpoints/{id}/export", "exportCheckpoint", export)
        .for_admins()
        .without_data()
        .description("Returns a checkpoint as one file that needs no other files.")
        .gives_as(BINARY, TEXT)
        .problems_of(&[OF_DESTINATIONS, OF_CHAINS]);
}

async fn list(req: ApiRequest) -> HandlerResult<CheckpointPage> {
    req.wait_for_others().await?;
    Ok(req.node.checkpoints().list(req.params.after(), req.params.limit()).await?)
}

async fn create(req: ApiRequest) -> HandlerResult<CheckpointView> {
    let NewCheckpoint { full, wait_ms } = req.received()?.json_or_default()?;
    let wait = req.wait(wait_ms.unwrap_or(WAIT_MS_DEFAULT)).await?;
    Ok(req.node.checkpoints().create(full, wait).await?)
}

async fn forget(req: ApiRequest, request: ForgetCheckpoints) -> HandlerResult<ForgottenCheckpoints> {
    req.wait_for_others().await?;
    Ok(req.node.checkpoints().forget(&request).await?)
}

async fn read(req: ApiRequest) -> HandlerResult<CheckpointView> {
    req.wait_for_others().await?;
    Ok(req.node.checkpoints().get(req.name()).await?)
}

async fn verify(req: ApiRequest) -> HandlerResult<CheckpointView> {
    req.wait_for_others().await?;
    Ok(req.node.checkpoints().verify(req.name()).await?)
}

async fn export(req: ApiRequest) -> HandlerResult {
    let busy = |_| Problem::new(Kind::Busy, "other clients are downloading checkpoints: try again");
    let permit = DOWNLOADS.try_acquire().map_err(busy)?;
    req.wait_for_others().await?;
    let file = req.node.checkpoints().export(req.name()).await?;
    let mut response = Response::new(Body::from_stream(async_stream::stream! {
        let _permit = permit;
        for await piece in file {
            yield piece;
        }
    }));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(BINARY));
    Ok(Raw(response))
}

impl From<CheckpointsError> for Problem {
    fn from(error: CheckpointsError) -> Self {
        let kind = match error {
            CheckpointsError::NotFound(_) => Kind::NotFound,
            CheckpointsError::NotReady(_) => Kind::NotReady,
            CheckpointsError::Refused(_)
            | CheckpointsError::Location(_)
            | CheckpointsError::NeedsKey(_)
            | CheckpointsError::OlderEncryption(_) => Kind::WrongState,
            CheckpointsError::NeedsForce(ref plan) => {
                return Self::new(Kind::NeedsForce, error.to_string()).with("plan", plan.as_str());
            }
            CheckpointsError::Unusable(_) => Kind::CheckpointUnusable,
            CheckpointsError::Broken(_) => Kind::Internal,
            CheckpointsError::Full(_) => Kind::StorageFull,
            CheckpointsError::Io { .. } | CheckpointsError::ReadOnly(_) | CheckpointsError::NoAnswer(_) => {
                Kind::Storage
            }
            _ => Kind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}
