//! `/v1/replicas`: lists and fences replicas.

use folkmoot_contract::{FenceReason, NewFence, Replica, Replicas, Role};
use folkmoot_node::FenceError;

use super::conflicts::{BY, by};
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_QUORUMS, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

const DECIDES: &[&[Kind]] = &[OF_WRITES, OF_QUORUMS, &[Kind::NotFound, Kind::BadFence, Kind::WrongState, Kind::Held]];

static OF: Parameter = Parameter::text("of", 256, "Only replicas of this member, by its node id or its name.");
/// The maximum length of the reason for a fence.
const REASON_BYTES_MAX: usize = 1_024;

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/replicas", "listReplicas", list)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description(
            "Lists all replicas that this node knows, in order of their ids. Each start of a node creates a replica.",
        )
        .takes(&[&OF, &AFTER, &LIMIT]);
    api.on("GET /v1/replicas/{id}", "readReplica", read)
        .needs(Role::Read, Subject::Cluster)
        .description(
            "Shows a replica, its fence, and the number of its quarantined writes. Also shows the last write that \
             this node has from the replica. `id` can be the first part of the id.",
        )
        .problems(&[Kind::NotFound]);
    api.on("POST /v1/replicas/{id}/fence", "fenceReplica", fence)
        .for_admins()
        .description(
            "Fences a replica: every node quarantines its writes after `seq`, until you release or discard them. \
             Without `seq`, the writes that this node has are accepted, and all later ones are quarantined. Do not \
             send this request to the replica's own node.",
        )
        .takes(&[&BY])
        .body::<NewFence>()
        .problems_of(DECIDES);
    api.on("POST /v1/replicas/{id}/release", "releaseReplica", release)
        .for_admins()
        .description("Applies the quarantined writes, and lets the replica continue.")
        .takes(&[&BY])
        .body::<FenceReason>()
        .problems_of(DECIDES);
    api.on("POST /v1/replicas/{id}/discard", "discardReplica", discard)
        .for_admins()
        .description(
            "Discards the quarantined writes permanently. At its next start, the replica's node sets its store aside \
             and copies the state of the other nodes.",
        )
        .takes(&[&BY])
        .body::<FenceReason>()
        .problems_of(DECIDES);
}

async fn list(req: ApiRequest) -> HandlerResult<Replicas> {
    Ok(req.node.replicas().list(req.params.text(&OF), req.params.after(), req.params.limit())?.into())
}

async fn read(req: ApiRequest) -> HandlerResult<Replica> {
    Ok(req.node.replicas().get(req.name())?)
}

async fn fence(req: ApiRequest) -> HandlerResult<Replica> {
    let NewFence { seq, reason } = req.received()?.json_or_default()?;
    let by = begin(&req, &reason).await?;
    Ok(req.node.replicas().fence(req.name(), seq, by, &reason).await?)
}

async fn release(req: ApiRequest) -> HandlerResult<Replica> {
    let FenceReason { reason } = req.received()?.json_or_default()?;
    let by = begin(&req, &reason).await?;
    Ok(req.node.replicas().release(req.name(), by, &reason).await?)
}

async fn discard(req: ApiRequest) -> HandlerResult<Replica> {
    let FenceReason { reason } = req.received()?.json_or_default()?;
    let by = begin(&req, &reason).await?;
    Ok(req.node.replicas().discard(req.name(), by, &reason).await?)
}

/// Prepares a request to the quorum. Checks the length of the reason, because the reason is stored permanently. Returns
/// the name of the person or program that sent the request.
async fn begin<'a>(req: &'a ApiRequest, reason: &str) -> Result<&'a str, Problem> {
    let by = by(req.params.text(&BY))?;
    if reason.len() > REASON_BYTES_MAX {
        let detail = format!("`reason` can have at most {REASON_BYTES_MAX} bytes; nothing was changed");
        return Err(Problem::new(Kind::BadFence, detail));
    }
    req.wait_for_others().await?;
    Ok(by)
}

impl From<FenceError> for Problem {
    fn from(error: FenceError) -> Self {
        let said = error.to_string();
        match error {
            FenceError::NoSuchReplica(_) => {
                Self::new(Kind::NotFound, format!("{said}: `folkmoot members replica ls` lists them"))
            }
            FenceError::Ambiguous { .. } | FenceError::Seq(_) => Self::new(Kind::BadFence, said),
            FenceError::Itself | FenceError::State { .. } | FenceError::Changed => Self::new(Kind::WrongState, said),
            FenceError::Address(error) => error.into(),
            FenceError::Decide(error) => error.into(),
            FenceError::Write(error) => error.into(),
            _ => Self::new(Kind::Internal, said),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_server::Server;

    #[tokio::test]
    async fn replicas_are_listed_and_no_node_fences_itself() {
        let server = Server::start().await;
        let listed = server.get("/v1/replicas").await.value();
        let id = listed["items"][0]["id"].as_str().unwrap().to_owned();
        assert_eq!((id.len(), &listed["next"]), (32, &json!(null)));
        assert_eq!(server.get(&format!("/v1/replicas/{}", &id[..8])).await.value()["id"], id.as_str());
        assert_eq!(server.get("/v1/replicas?of=nobody").await.value()["items"], json!([]));
        server.get("/v1/replicas/zz").await.problem("not-found");
        for (verb, body) in
            [("fence", json!({ "seq": 1, "reason": "odd" })), ("release", json!({})), ("discard", json!({}))]
        {
            let refused = server.json("POST", &format!("/v1/replicas/{id}/{verb}"), body).await;
            assert!(refused.problem("wrong-state").contains("Ask another node"), "{verb}");
        }
        server.ask("POST", &format!("/v1/replicas/{id}/fence"), &[], b"").await.problem("wrong-state");
        server.json("POST", &format!("/v1/replicas/{id}/fence"), json!({ "seqs": 1 })).await.problem("bad-json");
        let long = json!({ "reason": "x".repeat(REASON_BYTES_MAX + 1) });
        server.json("POST", &format!("/v1/replicas/{id}/fence"), long).await.problem("bad-fence");
    }
}
