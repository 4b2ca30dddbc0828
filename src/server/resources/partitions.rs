//! `/v1/partitions`: what happened while members could not reach each other.

use folkmoot_contract::{Page, PartitionPage, PartitionResolution, ResolvedClash, Role};
use folkmoot_fleet::partitions::Partition;
use folkmoot_fleet::partitions::findings::{Finding, FindingKind};
use folkmoot_node::PartitionError;

use super::conflicts::{DETECTION_WAIT, by};
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

static BEFORE: Parameter = Parameter::text("before", 64, "Continue before this id: the `next` of the previous page.");
static KIND: Parameter = Parameter::one_of("kind", &FindingKind::NAMES, "The kind of findings (default `ran_twice`).");

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/partitions", "listPartitions", list)
        .needs(Role::Read, Subject::Cluster)
        .description(
            "Lists finished partitions, the newest first: the time, the members on each side, and how many documents \
             diverged.",
        )
        .takes(&[&BEFORE, &LIMIT]);
    api.on("GET /v1/partitions/{id}", "readPartition", read)
        .needs(Role::Read, Subject::Cluster)
        .description(
            "Shows a finished partition: the members on each side, the tasks that ran twice, lost leases, what was \
             overruled, and how each conflict was resolved. `id` can be the id of any observation of the partition. \
             Nodes with the same state give the same report.",
        )
        .problems(&[Kind::NotFound]);
    api.on("GET /v1/partitions/{id}/findings", "listPartitionFindings", list_findings)
        .needs(Role::Read, Subject::Cluster)
        .description("Lists all findings of one kind of a finished partition, such as the tasks that ran twice.")
        .takes(&[&KIND, &AFTER, &LIMIT])
        .problems(&[Kind::NotFound]);
    api.on("POST /v1/partitions/{id}/resolve", "resolvePartition", resolve)
        .for_admins()
        .honours_locks()
        .description(
            "Resolves the conflicting writes of the sides of a partition by one rule. Writes made \
             after the partition stay. Each request handles one page: repeat it with `after` until `next` is null.",
        )
        .problems_of(&[OF_WRITES, &[Kind::NotFound, Kind::NotSettled, Kind::NoHistory]]);
}

async fn list(req: ApiRequest) -> HandlerResult<PartitionPage> {
    Ok(req.node.partitions().list(req.params.text(&BEFORE), req.params.limit()).into())
}

async fn read(req: ApiRequest) -> HandlerResult<Partition> {
    let node = &req.node;
    let id = req.name();
    node.conflicts().wait_until_current(DETECTION_WAIT).await;
    let mut partition = node.partitions().get(id).ok_or_else(|| PartitionError::NotFound(id.to_owned()))?;
    // Only admins may read the values of system documents. The reason can quote them too.
    for conflict in partition.conflicts.iter_mut().filter(|conflict| !req.caller.has_document(&conflict.document)) {
        conflict.value = None;
        conflict.excerpt = None;
        conflict.writes.clear();
        conflict.deleted_by.clear();
        conflict.why = "Only an admin can see the values of this document.".to_owned();
    }
    Ok(partition)
}

async fn list_findings(req: ApiRequest) -> HandlerResult<Page<Finding>> {
    let kind = req.params.text(&KIND).and_then(|name| name.parse().ok()).unwrap_or(FindingKind::RanTwice);
    Ok(req.node.partitions().findings(req.name(), kind, req.params.after(), req.params.limit())?)
}

async fn resolve(req: ApiRequest, body: PartitionResolution) -> HandlerResult<Page<ResolvedClash>> {
    by(body.by.as_deref())?;
    req.wait_for_others().await?;
    req.node.conflicts().wait_until_current(DETECTION_WAIT).await;
    Ok(req.node.partitions().resolve(req.name(), &body).await?)
}

impl From<PartitionError> for Problem {
    fn from(error: PartitionError) -> Self {
        let kind = match error {
            PartitionError::Archive(_) | PartitionError::Incomplete => Kind::NoHistory,
            PartitionError::Write(error) => return error.into(),
            PartitionError::NotFound(_) => Kind::NotFound,
            PartitionError::NoSuchSide(_) => Kind::BadJson,
            PartitionError::OneSide | PartitionError::NoMajority | PartitionError::UncertainSides => Kind::NotSettled,
            _ => Kind::Internal,
        };
        Problem::new(kind, error.to_string())
    }
}
