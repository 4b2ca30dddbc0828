//! `/v1/tasks/{id}/agents`: the agents of a task.

use folkmoot_contract::Role;
use folkmoot_fleet::tasks;
use folkmoot_contract::AgentRole;
use folkmoot_fleet::agents::{Agent, AgentChange, AgentError};
use folkmoot_node::{Agents, AgentsError, Receipt};

use crate::http::operation::{Ask, Operations, Outcome};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::Parameter;

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadAgent, Kind::Frozen, Kind::DoesNotFit]];

static FORGET: Parameter = Parameter::flag("forget", "Also delete the agent and its messages.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/tasks/{id}/agents", "listAgents", list)
        .needs(Role::Read, Subject::Item(tasks::COLLECTION))
        .says("Lists the agents of a task, in order of their names. Agents that left are included.");
    api.on("GET /v1/tasks/{id}/agents/{agent}", "readAgent", read)
        .needs(Role::Read, Subject::Item(tasks::COLLECTION))
        .says("Shows an agent of a task, and whether it is alive by this node's clock.")
        .problems(&[Kind::NotFound, Kind::BadAgent]);
    api.on("PUT /v1/tasks/{id}/agents/{agent}", "joinAgent", join)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .honours_key()
        .says(
            "Adds an agent to a task, or brings it back. Every write of an agent is also a heartbeat. An agent that \
             writes nothing for 15 s counts as gone. To send only a heartbeat, use an empty PATCH.",
        )
        .problems_of(WRITES);
    api.on("PATCH /v1/tasks/{id}/agents/{agent}", "changeAgent", change)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .honours_key()
        .says(
            "Changes the role, the state or the data of an agent. Missing fields do not change. An empty body is only \
             a heartbeat.",
        )
        .problems_of(WRITES);
    api.on("DELETE /v1/tasks/{id}/agents/{agent}", "leaveAgent", leave)
        .needs(Role::Write, Subject::Item(tasks::COLLECTION))
        .honours_key()
        .says("Removes an agent from the task. Its messages stay, unless you set `forget`.")
        .takes(&[&FORGET])
        .problems_of(WRITES);
}

/// The agents of the task that the path names.
fn agents(ask: &Ask) -> Agents {
    ask.node.agents(ask.name())
}

async fn list(ask: Ask) -> Outcome<folkmoot_contract::Agents> {
    Ok(folkmoot_contract::Agents { items: agents(&ask).list()? })
}

async fn read(ask: Ask) -> Outcome<Agent> {
    Ok(agents(&ask).get(ask.second_name())?)
}

async fn join(ask: Ask, AgentRole { role }: AgentRole) -> Outcome<Receipt> {
    Ok(agents(&ask).join(ask.second_name(), role.as_deref()).await?)
}

async fn change(ask: Ask, change: AgentChange) -> Outcome<Receipt> {
    Ok(agents(&ask).change(ask.second_name(), &change).await?)
}

async fn leave(ask: Ask) -> Outcome<Receipt> {
    let agents = agents(&ask);
    Ok(match ask.params.flag(&FORGET) {
        true => agents.forget(ask.second_name()).await?,
        false => agents.leave(ask.second_name()).await?,
    })
}

impl From<AgentsError> for Problem {
    fn from(error: AgentsError) -> Self {
        let said = error.to_string();
        match error {
            AgentsError::NotFound { .. } => {
                Self::new(Kind::NotFound, format!("{said}: add it with `folkmoot agent join`"))
            }
            AgentsError::Agent(AgentError::Address(error)) => error.into(),
            AgentsError::Agent(_) => Self::new(Kind::BadAgent, format!("{said}; nothing was changed")),
            AgentsError::Write(error) => error.into(),
            _ => Self::new(Kind::Internal, said),
        }
    }
}
