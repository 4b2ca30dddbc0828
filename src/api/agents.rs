//! `/v1/tasks/{id}/agents` and `/v1/tasks/{id}/messages`: the agents of a task, and their messages.

use super::operation::{Ask, Operations, Outcome, Raw};
use super::problem::{Kind, OF_WRITES, Problem};
use super::query::{LIMIT, Parameter};
use crate::contract::{self, AgentRole, Letter, Message, Messages, Sent};
use crate::domain::agents::{self, Agent, AgentChange, AgentError};
use crate::node::{Agents, AgentsError, Inbox, Receipt, Token};

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadAgent, Kind::Frozen, Kind::DoesNotFit]];

static SINCE: Parameter = Parameter::text(
    "since",
    8 << 10,
    "Continue after the messages that you have read: the `next` of an earlier answer, from any node. Messages that \
     arrive late after a network partition are included.",
);
static FORGET: Parameter = Parameter::flag("forget", "Also delete the agent and its messages.");

pub(super) fn operations(api: &mut Operations) {
    api.on("GET /v1/tasks/{id}/agents", "listAgents", list)
        .says("Lists the agents of a task, in order of their names. Agents that left are included.");
    api.on("GET /v1/tasks/{id}/agents/{agent}", "readAgent", read)
        .says("Shows an agent of a task, and whether it is alive by this node's clock.")
        .problems(&[Kind::NotFound, Kind::BadAgent]);
    api.on("PUT /v1/tasks/{id}/agents/{agent}", "joinAgent", join)
        .honours_key()
        .says(
            "Adds an agent to a task, or brings it back. Every write of an agent is also a heartbeat. An agent that \
             writes nothing for 15 s counts as gone. To send only a heartbeat, use an empty PATCH.",
        )
        .problems_of(WRITES);
    api.on("PATCH /v1/tasks/{id}/agents/{agent}", "changeAgent", change)
        .honours_key()
        .says(
            "Changes the role, the state or the data of an agent. Missing fields do not change. An empty body is only \
             a heartbeat.",
        )
        .problems_of(WRITES);
    api.on("DELETE /v1/tasks/{id}/agents/{agent}", "leaveAgent", leave)
        .honours_key()
        .says("Removes an agent from the task. Its messages stay, unless you set `forget`.")
        .takes(&[&FORGET])
        .problems_of(WRITES);
    api.on("POST /v1/tasks/{id}/agents/{agent}/messages", "sendMessage", send)
        .honours_key_with(|ask, first| Box::pin(async move { Ok(sent(&ask, first.created_id, first.receipt)) }))
        .says(
            "Sends a message to another agent, or to all agents of the task. If you choose an `id`, you can safely \
             send the message again when no answer came. The last 256 messages of each agent are kept.",
        )
        .gives::<Sent>()
        .problems_of(WRITES);
    api.on("GET /v1/tasks/{id}/agents/{agent}/messages", "readInbox", inbox)
        .says(
            "Lists the messages that were sent to this agent. Broadcasts from other agents are included. The order \
             is the same on every node.",
        )
        .takes(&[&SINCE, &LIMIT])
        .problems(&[Kind::BadAgent]);
    api.on("GET /v1/tasks/{id}/messages", "listMessages", messages)
        .says("Lists all messages of a task. The order is the same on every node.")
        .takes(&[&SINCE, &LIMIT]);
}

/// The agents of the task that the path names.
fn agents(ask: &Ask) -> Agents {
    ask.node.agents(ask.name())
}

async fn list(ask: Ask) -> Outcome<contract::Agents> {
    Ok(contract::Agents { items: agents(&ask).list()? })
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

async fn send(ask: Ask, Letter { to, body, id }: Letter) -> Outcome {
    let letter = agents::Letter { to, body };
    let (id, written) = agents(&ask).send(ask.second_name(), &letter, id.as_deref()).await?;
    Ok(sent(&ask, id, written))
}

fn sent(ask: &Ask, id: String, written: Receipt) -> Raw {
    ask.written_with(written, |receipt| Sent { id, receipt })
}

async fn inbox(ask: Ask) -> Outcome<Messages> {
    let (since, limit) = place(&ask)?;
    Ok(shown(agents(&ask).inbox(ask.second_name(), &since, limit)))
}

async fn messages(ask: Ask) -> Outcome<Messages> {
    let (since, limit) = place(&ask)?;
    Ok(shown(agents(&ask).messages(&since, limit)))
}

fn place(ask: &Ask) -> Result<(Token, usize), Problem> {
    let since = ask.params.text(&SINCE).unwrap_or_default().parse().map_err(|_| {
        let detail = "`since` is not a valid position: send the `next` of an earlier answer unchanged, or leave it out";
        Problem::new(Kind::BadParameter, detail).with("parameter", SINCE.name)
    })?;
    Ok((since, ask.params.limit()))
}

fn shown(inbox: Inbox) -> Messages {
    let Inbox { messages, next, more } = inbox;
    Messages { items: messages.into_iter().map(Message::from).collect(), next: next.to_string(), more }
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
        }
    }
}
