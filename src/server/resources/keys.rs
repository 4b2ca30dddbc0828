//! `/v1/invite` and `/v1/keys`: the join string, and the rotation of the cluster key.

use folkmoot_contract::{ClusterKey, Invitation, Rotation};
use folkmoot_node::{KeysError, Rotate};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::problem::{Kind, OF_QUORUMS, Problem};
use crate::http::query::Parameter;

static CA: Parameter =
    Parameter::flag("ca", "Also replace the certificate authority of the API. All clients then need the new one.");
static FORCE: Parameter =
    Parameter::flag("force", "Replace the key even if that locks out members that are off or cut off.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/invite", "invite", invite)
        .for_admins()
        .without_data()
        .description("Returns the join string for a new host. The string contains the cluster key.")
        .problems(&[Kind::WrongState, Kind::NotReady]);
    api.on("GET /v1/keys", "readClusterKey", show)
        .for_admins()
        .without_data()
        .description("Shows the number and the fingerprint of the cluster key, and which key each member has.")
        .problems(&[Kind::WrongState]);
    api.on("POST /v1/keys/rotate", "rotateClusterKey", rotate)
        .for_admins()
        .without_data()
        .description(
            "Replaces the cluster key on all members. Needs a quorum. Earlier join strings stop working. Refuses if a \
             member would miss the rotation, unless `force` is set. The answer then names these members.",
        )
        .takes(&[&CA, &FORCE])
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::WrongState, Kind::NeedsForce, Kind::Behind, Kind::Storage, Kind::ShuttingDown]);
}

async fn invite(req: ApiRequest) -> HandlerResult<Invitation> {
    Ok(Invitation::from(&req.node.keys().invite()?))
}

async fn show(req: ApiRequest) -> HandlerResult<ClusterKey> {
    Ok(req.node.keys().status()?)
}

async fn rotate(req: ApiRequest) -> HandlerResult<Rotation> {
    let kind = match (req.params.flag(&FORCE), req.params.flag(&CA)) {
        (true, ca) => Rotate::Forced { ca },
        (false, true) => Rotate::KeyAndCa,
        (false, false) => Rotate::Key,
    };
    req.wait_for_others().await?;
    Ok(req.node.keys().rotate(kind).await?)
}

impl From<KeysError> for Problem {
    fn from(error: KeysError) -> Self {
        let kind = match error {
            KeysError::Lock(error) => return error.into(),
            KeysError::NoKey | KeysError::NoAddress | KeysError::LockedOut | KeysError::NeedsVoters(_) => {
                Kind::WrongState
            }
            KeysError::NeedsForce(ref plan) => {
                return Self::new(Kind::NeedsForce, error.to_string()).with("plan", plan.as_str());
            }
            KeysError::NoCluster => Kind::NotReady,
            KeysError::Busy => Kind::Busy,
            KeysError::WouldMiss(_) => Kind::NoQuorum,
            KeysError::Storage(_) => Kind::Storage,
            KeysError::ShuttingDown => Kind::ShuttingDown,
            _ => Kind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}
