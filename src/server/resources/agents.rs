//! `/v1/tasks/{id}/agents`: the agents of a task.

use folkmoot_contract::{AgentRole, Role};
use folkmoot_fleet::agents::{Agent, AgentChange, AgentError};
use folkmoot_fleet::tasks;
use folkmoot_node::{Agents, Receipt};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::Parameter;

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadAgent, Kind::Frozen, Kind::DoesNotFit]];

static FORGET: Parameter = Parameter::flag("forget", "Also delete the agent and its messages.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/tasks/{id}/agents", "listAgents", list)
        .needs(Role::Read, Subject::Item(tasks::COLLECTION))
        .description("Lists the agents of a task, in order of their names. Agents that left are included.");
    api.on("GET /v1/tasks/{id}/agents/{agent}", "readAgent", read)
        .needs(Role::Read, Subject::Item(tasks::COLLECTION))
        .description("Shows an agent of a task, and whether it is alive by this node's clock.")
        .problems(&[Kind::NotFound, Kind::BadAgent]);
    api.on("PUT /v1/tasks/{id}/agents/{agent}", "joinAgent", join)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .honours_key()
        .description(
            "Adds an agent to a task, or brings it back. Every write of an agent is also a heartbeat. An agent that \
             writes nothing for 15 s counts as gone. To send only a heartbeat, use an empty PATCH.",
        )
        .problems_of(WRITES);
    api.on("PATCH /v1/tasks/{id}/agents/{agent}", "changeAgent", change)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .honours_key()
        .description(
            "Changes the role, the state or the data of an agent. Missing fields do not change. An empty body is only \
             a heartbeat.",
        )
        .problems_of(WRITES);
    api.on("DELETE /v1/tasks/{id}/agents/{agent}", "leaveAgent", leave)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .honours_key()
        .description("Removes an agent from the task. Its messages stay, unless you set `forget`.")
        .takes(&[&FORGET])
        .problems_of(WRITES);
}

/// The agents of the task that the path names.
fn agents(req: &ApiRequest) -> Agents {
    req.node.agents(req.name())
}

async fn list(req: ApiRequest) -> HandlerResult<folkmoot_contract::AgentList> {
    Ok(folkmoot_contract::AgentList { items: agents(&req).list()? })
}

async fn read(req: ApiRequest) -> HandlerResult<Agent> {
    Ok(agents(&req).get(req.second_name())?)
}

async fn join(req: ApiRequest, AgentRole { role }: AgentRole) -> HandlerResult<Receipt> {
    Ok(agents(&req).join(req.second_name(), role.as_deref()).await?)
}

async fn change(req: ApiRequest, change: AgentChange) -> HandlerResult<Receipt> {
    Ok(agents(&req).change(req.second_name(), &change).await?)
}

async fn leave(req: ApiRequest) -> HandlerResult<Receipt> {
    let agents = agents(&req);
    Ok(match req.params.flag(&FORGET) {
        true => agents.forget(req.second_name()).await?,
        false => agents.leave(req.second_name()).await?,
    })
}

impl From<AgentError> for Problem {
    fn from(error: AgentError) -> Self {
        let said = error.to_string();
        match error {
            AgentError::NotFound { .. } => {
                Self::new(Kind::NotFound, format!("{said}: add it with `folkmoot agent join`"))
            }
            AgentError::Address(error) => error.into(),
            AgentError::Write(error) => error.into(),
            _ => Self::new(Kind::BadAgent, format!("{said}; nothing was changed")),
        }
    }
}
