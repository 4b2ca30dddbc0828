//! `/v1/cluster`, `/v1/peers`, `/v1/leave` and `/v1/chaos`: operations for the operator of a node. They do not
//! wait for a session's clock, because they must answer while the node is cut off.

use folkmoot_contract::{
    Block, Blocked, CLOCK_OFFSET_MS_MAX, ClockOffset, ClusterView, Evicted, GateView, Lag, Left, ParseError, Peers,
    Role, Trends,
};
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::members::eviction::NotLost;
use folkmoot_node::{ClusterError, LinkFaults};

use super::conflicts::{BY, by};
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_QUORUMS, Problem};
use crate::http::query::Parameter;

static KEEP_KEY: Parameter =
    Parameter::flag("keep_key", "Do not rotate the cluster key. If the member comes back, it joins like a new one.");
static FORCE: Parameter = Parameter::flag(
    "force",
    "Also remove a member that still runs, and rotate the key even if permanent members miss the rotation. This needs \
     a cluster key.",
);
static WRITERS: Parameter = Parameter::number(
    "writers",
    "The maximum number of columns. The node keeps the writers with the most missing writes. Use this to keep the \
     answer of a large cluster small.",
);

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/cluster", "readCluster", cluster).needs(Role::Read, Subject::Cluster).without_data().description(
        "Shows the cluster as this node sees it: members, unreachable members, digests, counts and alerts.",
    );
    api.on("POST /v1/cluster/open-gate", "openGate", open_gate)
        .for_admins()
        .without_data()
        .description(
            "Lets the cluster use the features of this version, although some members run an older one. These members \
             are then refused until they are upgraded. This cannot be undone.",
        )
        .problems(&[Kind::WrongState, Kind::Storage, Kind::Fenced, Kind::ShuttingDown]);
    api.on("GET /v1/lag", "readLag", lag)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Shows how many writes of each member every other member lacks.")
        .takes(&[&WRITERS]);
    api.on("GET /v1/trends", "readTrends", trends)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Shows the rate of writes, the lag and the number of tasks over the last 30 minutes.");
    api.on("GET /v1/peers", "listPeers", peers)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Lists the peers of this node, and the state of each connection.");
    api.on("DELETE /v1/peers/{id}", "evictPeer", evict)
        .for_admins()
        .description(
            "Removes a lost member from the cluster, so that the others stop waiting for it. A quorum decides. Then \
             rotates the cluster key, unless a permanent member would miss the rotation.",
        )
        .takes(&[&BY, &KEEP_KEY, &FORCE])
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::NotFound, Kind::NotLost, Kind::Held, Kind::Storage, Kind::ShuttingDown])
        .problems(&[Kind::WrongState]);
    api.on("POST /v1/leave", "leave", leave)
        .for_admins()
        .without_data()
        .description(
            "Removes this node from the cluster permanently. The others stop waiting for it. Its data stays on its \
             disk. A voter first hands its vote over. The node stops only after another member has saved all \
             its writes. The last member stops at once.",
        )
        .problems(&[Kind::Storage, Kind::Fenced, Kind::NoQuorum, Kind::WrongState, Kind::ShuttingDown]);
    api.on("POST /v1/chaos/block", "block", block)
        .for_admins()
        .without_data()
        .description(
            "Blocks, mutes and delays exactly these peers, and ends the faults of all others. Needs `--chaos`.",
        )
        .body::<Block>()
        .problems(&[Kind::ChaosDisabled]);
    api.on("DELETE /v1/chaos/block", "unblock", unblock)
        .for_admins()
        .without_data()
        .description("Ends all faults of the links. Needs `--chaos`.")
        .problems(&[Kind::ChaosDisabled]);
    api.on("POST /v1/chaos/clock", "shiftClock", shift_clock)
        .for_admins()
        .without_data()
        .description(
            "Makes the wall clock of this node wrong, until the next call or restart. This clock also decides when \
             access tokens expire. Needs `--chaos`.",
        )
        .problems(&[Kind::ChaosDisabled]);
}

async fn cluster(req: ApiRequest) -> HandlerResult<ClusterView> {
    Ok(req.node.cluster().status())
}

async fn open_gate(req: ApiRequest) -> HandlerResult<GateView> {
    Ok(req.node.cluster().open_gate().await?)
}

async fn lag(req: ApiRequest) -> HandlerResult<Lag> {
    Ok(match req.params.integer(&WRITERS) {
        Some(writers) => req.node.cluster().lag_of_writers(usize::try_from(writers).unwrap_or(usize::MAX)),
        None => req.node.cluster().lag(),
    })
}

async fn trends(req: ApiRequest) -> HandlerResult<Trends> {
    Ok(req.node.cluster().trends())
}

async fn peers(req: ApiRequest) -> HandlerResult<Peers> {
    Ok(Peers { peers: req.node.cluster().peers() })
}

async fn evict(req: ApiRequest) -> HandlerResult<Evicted> {
    let member: NodeId =
        req.name().parse().map_err(|error: ParseError| Problem::new(Kind::BadParameter, error.to_string()))?;
    let by = by(req.params.text(&BY))?.to_owned();
    req.wait_for_others().await?;
    if req.params.flag(&FORCE) {
        if req.params.flag(&KEEP_KEY) {
            return Err(Problem::new(Kind::BadParameter, "`force` rotates the key, so leave out `keep_key`"));
        }
        let rotation = Some(req.node.cluster().expel(member, &by).await?);
        return Ok(Evicted { evicted: member.to_string(), rotation, rotation_error: None });
    }
    if req.node.keys().has_key() && !req.params.flag(&KEEP_KEY) {
        let rotated = req.node.cluster().evict_and_rotate(member, &by).await?;
        let rotation_error = rotated.as_ref().err().map(ToString::to_string);
        return Ok(Evicted { evicted: member.to_string(), rotation: rotated.ok(), rotation_error });
    }
    req.node.cluster().evict(member, &by).await?;
    Ok(Evicted { evicted: member.to_string(), rotation: None, rotation_error: None })
}

impl From<ClusterError> for Problem {
    fn from(error: ClusterError) -> Self {
        let said = error.to_string();
        match error {
            ClusterError::NotLost(NotLost::NoSuchMember(_)) => {
                Self::new(Kind::NotFound, format!("{said}: `folkmoot status` lists the members"))
            }
            ClusterError::NotLost(NotLost::Address(error)) => error.into(),
            ClusterError::NotLost(NotLost::Alive(_)) => {
                Self::new(Kind::NotLost, format!("{said}. If you cannot stop it, use --force"))
            }
            ClusterError::NotLost(_) => Self::new(Kind::NotLost, said),
            ClusterError::ShuttingDown => Self::new(Kind::ShuttingDown, said),
            ClusterError::Storage { .. } | ClusterError::NotDurable(_) => Self::new(Kind::Storage, said),
            ClusterError::Fenced(_) => Self::new(Kind::Fenced, said),
            ClusterError::MembersDown(_)
            | ClusterError::NoSuccessor
            | ClusterError::StillNeeded
            | ClusterError::CutOff
            | ClusterError::Unconfirmed => Self::new(Kind::NoQuorum, said),
            ClusterError::NoData | ClusterError::Unsent(_) => Self::new(Kind::WrongState, said),
            ClusterError::Keys(error) => error.into(),
            ClusterError::Decide(error) => error.into(),
            ClusterError::Write(error) => error.into(),
            _ => Self::new(Kind::Internal, said),
        }
    }
}

async fn leave(req: ApiRequest) -> HandlerResult<Left> {
    Ok(req.node.cluster().leave().await?)
}

async fn block(req: ApiRequest) -> HandlerResult<Blocked> {
    chaos_enabled(&req)?;
    let faults = LinkFaults::try_from(req.json::<Block>()?).map_err(|error| Problem::new(Kind::BadJson, error))?;
    Ok(set_faults(&req, faults))
}

async fn unblock(req: ApiRequest) -> HandlerResult<Blocked> {
    chaos_enabled(&req)?;
    Ok(set_faults(&req, LinkFaults::default()))
}

async fn shift_clock(req: ApiRequest, offset: ClockOffset) -> HandlerResult<ClockOffset> {
    chaos_enabled(&req)?;
    if !(-CLOCK_OFFSET_MS_MAX..=CLOCK_OFFSET_MS_MAX).contains(&offset.offset_ms) {
        return Err(Problem::new(Kind::BadJson, "`offset_ms` is more than a year: choose a smaller offset"));
    }
    req.node.chaos().set_clock_offset(offset.offset_ms);
    Ok(offset)
}

fn set_faults(req: &ApiRequest, faults: LinkFaults) -> Blocked {
    let blocked = faults.blocked.iter().map(NodeId::to_string).collect();
    req.node.chaos().set_link_faults(faults);
    Blocked { blocked }
}

fn chaos_enabled(req: &ApiRequest) -> Result<(), Problem> {
    if req.node.chaos().is_enabled() {
        return Ok(());
    }
    Err(Problem::new(Kind::ChaosDisabled, "this node does not allow tests to cause faults: start it with --chaos"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_server::{FOREIGN_CLOCK, Server};

    const CHAOS: &str = "/v1/chaos/block";

    #[tokio::test]
    async fn cluster_operations_do_not_wait_for_the_session_clock() {
        let server = Server::start().await;
        for path in ["/v1/cluster", "/v1/peers", "/v1/alerts", "/healthz"] {
            let answer = server.ask("GET", path, &[("folkmoot-clock", FOREIGN_CLOCK)], b"").await;
            assert_eq!((answer.status, answer.header("folkmoot-clock")), (200, FOREIGN_CLOCK), "{path}");
        }
        assert_eq!(server.get("/v1/cluster").await.value()["partitioned"], false);
        assert!(server.get("/v1/peers").await.value()["peers"].is_array());
        assert_eq!(server.ask("POST", "/v1/leave", &[], b"").await.value()["left"], true);
    }

    #[tokio::test]
    async fn peers_are_blocked_by_their_ids() {
        let server = Server::with_chaos().await;
        let peer = NodeId([3; 32]).to_string();
        let blocked = server.json("POST", CHAOS, json!({ "peers": [peer] })).await;
        assert_eq!(blocked.value(), json!({ "blocked": [peer] }));
        let wrong = server.json("POST", CHAOS, json!({"peers": [peer, "nonsense"]})).await;
        assert!(wrong.problem("bad-json").contains("item 1: `nonsense` is not a node id"));
        let wrong = server.json("POST", CHAOS, json!({"peers": [], "muted": ["nonsense"]})).await;
        assert!(wrong.problem("bad-json").contains("`muted`, item 0"));
        let wrong = server.json("POST", CHAOS, json!({"peers": [], "delays_ms": {&peer: 60_001}})).await;
        assert!(wrong.problem("bad-json").contains("above 60000 ms"));
        server.json("POST", CHAOS, json!({"peers": [], "more": 1})).await.problem("bad-json");
        assert_eq!(server.ask("DELETE", CHAOS, &[], b"").await.value(), json!({"blocked": []}));
    }
}
