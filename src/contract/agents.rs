//! `/v1/tasks/{id}/agents` and `/v1/tasks/{id}/messages`: the agents of a task.

use folkmoot_fleet::agents::Agent;
use folkmoot_fleet::messages;
use folkmoot_fleet::messages::Recipient;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A request to join a task.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentRole {
    /// The function of the agent in its task, as free text.
    pub role: Option<String>,
}

/// The agents of a task, in the order of their names.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Agents {
    /// One entry for each agent.
    pub items: Vec<Agent>,
}

/// A message to send.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Letter {
    /// The recipient. Null means all agents of the task.
    pub to: Option<String>,
    pub body: Value,
    /// The id of the message. If you set an id, you can safely repeat a request that got no answer.
    pub id: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Message {
    pub id: String,
    pub from: String,
    /// The recipient. Null means all agents of the task.
    pub to: Option<String>,
    pub body: Value,
    pub at_ms: u64,
}

/// A page of messages. Their order is the same on all nodes.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Messages {
    pub items: Vec<Message>,
    /// To get the next messages, send this value as `since`.
    pub next: String,
    /// True if there are more messages.
    pub more: bool,
    /// True if a full mailbox has dropped messages that this page would have included.
    #[serde(default)]
    pub dropped: bool,
}

impl From<messages::Message> for Message {
    fn from(messages::Message { id, at_ms, letter }: messages::Message) -> Self {
        let to = (letter.to != Recipient::All).then(|| letter.to.to_string());
        Self { id, from: letter.from, to, body: letter.body, at_ms }
    }
}
