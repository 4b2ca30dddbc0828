//! `/v1/services`: defines the health checks of services, and shows their results.

use folkmoot_contract::{Role, ServiceEvents, ServicePage, ServiceStatus};
use folkmoot_fleet::services;
use folkmoot_fleet::services::{ServiceError, ServiceSpec};
use folkmoot_node::Receipt;

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT};

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadService, Kind::Frozen, Kind::DoesNotFit]];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/services", "listServices", list)
        .needs(Role::Read, Subject::Collection(services::COLLECTION))
        .description("Lists the services with their health and their circuit breakers, in the order of their names.")
        .takes(&[&AFTER, &LIMIT]);
    api.on("GET /v1/services/{name}", "readService", read)
        .needs(Role::Read, Subject::Item(services::COLLECTION))
        .description(
            "Shows a service: its definition, its last check and its circuit breaker. `stale` marks an old status.",
        )
        .problems(&[Kind::NotFound, Kind::BadService]);
    api.on("PUT /v1/services/{name}", "addService", add)
        .needs(Role::Write, Subject::Item(services::COLLECTION))
        .honours_key()
        .description(
            "Defines a service, or replaces its definition. Its owner checks it from now on. The settings of the owner \
             must allow the target, or define the command. Otherwise the health becomes `blocked`.",
        )
        .problems_of(WRITES);
    api.on("DELETE /v1/services/{name}", "removeService", remove)
        .needs(Role::Write, Subject::Item(services::COLLECTION))
        .honours_key()
        .description("Deletes the document of a service. This ends its checks.")
        .problems_of(WRITES);
    api.on("GET /v1/services/{name}/events", "listServiceEvents", events)
        .needs(Role::Read, Subject::Item(services::COLLECTION))
        .description("Lists the last 32 changes of a service, oldest first.")
        .problems(&[Kind::NotFound, Kind::BadService]);
}

async fn list(req: ApiRequest) -> HandlerResult<ServicePage> {
    Ok(req.node.services().list(req.params.after(), req.params.limit())?.into())
}

async fn read(req: ApiRequest) -> HandlerResult<ServiceStatus> {
    Ok(req.node.services().get(req.name())?.into())
}

async fn add(req: ApiRequest, spec: ServiceSpec) -> HandlerResult<Receipt> {
    Ok(req.node.services().add(req.name(), &spec).await?)
}

async fn remove(req: ApiRequest) -> HandlerResult<Receipt> {
    Ok(req.node.services().remove(req.name()).await?)
}

async fn events(req: ApiRequest) -> HandlerResult<ServiceEvents> {
    Ok(ServiceEvents { items: req.node.services().events(req.name())? })
}

impl From<ServiceError> for Problem {
    fn from(error: ServiceError) -> Self {
        let said = error.to_string();
        match error {
            ServiceError::NotFound(_) | ServiceError::NoInstance(_) => {
                Self::new(Kind::NotFound, format!("{said}: `folkmoot service ls` lists the services"))
            }
            ServiceError::Unreadable { .. } => Self::new(Kind::BadService, said),
            ServiceError::Address(error) => error.into(),
            ServiceError::Write(error) => error.into(),
            ServiceError::Starting => Self::new(Kind::NotReady, said),
            _ => Self::new(Kind::BadService, format!("{said}; nothing was changed")),
        }
    }
}
