//! `/v1/capacity`: the capacity limits of workers, and the reservations on these workers.

use folkmoot_contract::{Capacity, CapacityPage, CapacityReclaim, GivenBack, Reclaimed, Released, Role};
use folkmoot_fleet::capacity::{self, Amounts, CapacityError, Placed};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_QUORUMS, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT};

pub(super) const PROBLEMS: &[&[Kind]] = &[
    OF_WRITES,
    OF_QUORUMS,
    &[Kind::NotFound, Kind::BadCapacity, Kind::NoRoom, Kind::Drained, Kind::Held, Kind::BodyTooLarge, Kind::DoesNotFit],
];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/capacity", "listCapacity", list)
        .needs(Role::Read, Subject::Collection(capacity::COLLECTION))
        .description("Lists the workers that have limits, in order of their names.")
        .takes(&[&AFTER, &LIMIT]);
    api.on("GET /v1/capacity/{name}", "readCapacity", read)
        .needs(Role::Read, Subject::Item(capacity::COLLECTION))
        .description(
            "Shows a worker's limits, rights and placements. A right is one replica's share of the limits. Placements \
             under `void` do not count: do not start them.",
        )
        .problems(&[Kind::NotFound, Kind::TooNew]);
    api.on("PUT /v1/capacity/{name}", "setCapacity", set)
        .needs(Role::Write, Subject::Item(capacity::COLLECTION))
        .description(
            "Sets the limits of a worker, by resource. A quorum decides. The limits must cover the reservations, and \
             the rights of unreachable nodes. The other nodes give back what they do not use.",
        )
        .problems_of(PROBLEMS);
    api.on("PUT /v1/capacity/{name}/placements/{*id}", "place", place)
        .needs(Role::Write, Subject::Item(capacity::COLLECTION))
        .description(
            "Reserves capacity on a worker, or changes a reservation. This node decides alone if its share of the \
             limits is large enough. Otherwise it asks a quorum for more. The answer comes after the reservation is on \
             this node's disk.",
        )
        .problems_of(PROBLEMS);
    api.on("DELETE /v1/capacity/{name}/placements/{*id}", "releasePlacement", release)
        .needs(Role::Write, Subject::Item(capacity::COLLECTION))
        .description(
            "Releases a reservation. If another replica made it, `released` is `asked`: that replica or a quorum \
             releases it later. Repeating the request is safe.",
        )
        .problems_of(PROBLEMS);
    api.on("POST /v1/capacity/{name}/give-back", "giveBackCapacity", give_back)
        .needs(Role::Write, Subject::Item(capacity::COLLECTION))
        .description("Gives back the unused part of this node's right (its share of the worker's limits).")
        .problems_of(PROBLEMS);
    api.on("POST /v1/capacity/{name}/reclaim", "reclaimCapacity", reclaim)
        .for_admins()
        .description(
            "Takes back the right of a replica that is gone. A quorum decides. The replica's reservations stay valid \
             if this node knows them. All others become void.",
        )
        .problems_of(&[OF_QUORUMS])
        .problems(&[Kind::NotFound, Kind::BadCapacity, Kind::NotLost, Kind::Held, Kind::ShuttingDown]);
}

async fn list(req: ApiRequest) -> HandlerResult<CapacityPage> {
    let (items, next) = req.node.capacity().list(req.params.after(), req.params.limit())?;
    Ok(CapacityPage { items, next })
}

async fn read(req: ApiRequest) -> HandlerResult<Capacity> {
    Ok(req.node.capacity().get(req.name())?)
}

async fn set(req: ApiRequest, limits: Amounts) -> HandlerResult<Capacity> {
    req.wait_for_others().await?;
    Ok(req.node.capacity().set_limits(req.name(), &limits).await?)
}

async fn place(req: ApiRequest, amounts: Amounts) -> HandlerResult<Placed> {
    req.wait_for_others().await?;
    Ok(req.node.capacity().place(req.name(), req.second_name(), &amounts).await?)
}

async fn release(req: ApiRequest) -> HandlerResult<Released> {
    req.wait_for_others().await?;
    let released = req.node.capacity().release(req.name(), req.second_name()).await?;
    Ok(Released { released })
}

async fn give_back(req: ApiRequest) -> HandlerResult<GivenBack> {
    req.wait_for_others().await?;
    let given = req.node.capacity().give_back(req.name()).await?;
    Ok(GivenBack { given })
}

async fn reclaim(req: ApiRequest, CapacityReclaim { replica }: CapacityReclaim) -> HandlerResult<Reclaimed> {
    let gone = req.node.replicas().find(&replica).map_err(|error| {
        Problem::new(
            Kind::BadCapacity,
            format!("{error}: `folkmoot worker capacity show` lists the replicas with rights"),
        )
    })?;
    req.wait_for_others().await?;
    Ok(req.node.capacity().reclaim(req.name(), gone).await?)
}

impl From<CapacityError> for Problem {
    fn from(error: CapacityError) -> Self {
        let said = error.to_string();
        let unchanged = format!("{said}; nothing was changed");
        match error {
            CapacityError::NoWorker(_) => {
                Self::new(Kind::NotFound, format!("{said}: set its limits with `folkmoot worker capacity set`"))
            }
            CapacityError::NotGone(_) => Self::new(Kind::NotLost, said),
            CapacityError::Contended(_) | CapacityError::TooManyWorkers => Self::new(Kind::Busy, said),
            CapacityError::Withheld(_) => Self::new(Kind::Drained, said),
            CapacityError::Address(error) => error.into(),
            CapacityError::Decide(error) => error.into(),
            CapacityError::Write(error) => error.into(),
            CapacityError::NoRoom { resource, needed, free, others } => {
                let problem = Self::new(Kind::NoRoom, unchanged).with("resource", resource).with("needed", needed);
                problem.with("free", free).with("others", others)
            }
            CapacityError::Occupied { resource, needed, free, .. } => {
                Self::new(Kind::NoRoom, unchanged).with("resource", resource).with("needed", needed).with("free", free)
            }
            CapacityError::TooLow { resource, .. } => Self::new(Kind::NoRoom, unchanged).with("resource", resource),
            CapacityError::NoRight(_) => Self::new(Kind::NotFound, unchanged),
            CapacityError::Unreadable => Self::new(Kind::TooNew, unchanged),
            _ => Self::new(Kind::BadCapacity, unchanged),
        }
    }
}
