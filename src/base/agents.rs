//! The agents of a task.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

/// The state of an agent that has left. All other states are free text.
pub const LEFT: &str = "left";

/// An agent, as read from its document.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[non_exhaustive]
pub struct Agent {
    /// The id of the task that the agent works on.
    pub task: String,
    /// The name of the agent within its task.
    pub agent: String,
    /// The function of the agent in its task, as free text.
    pub role: Option<String>,
    /// The state that the agent reported. It is `left` after the agent has left the task.
    pub state: Option<String>,
    /// The values that the agent has published, by key.
    pub data: BTreeMap<String, Json>,
    /// True if the agent has not left and its heartbeat has not expired. The answering node checks the heartbeat
    /// against its own clock.
    pub alive: bool,
    /// The time of the last heartbeat that this node knows, by the clock of the node that got it. Other nodes learn
    /// only the first and the last one of a series, so use `alive`.
    pub heartbeat_ms: Option<u64>,
}

/// Changes the data of an agent. Fields that you leave out stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentChange {
    /// The new role. `None` keeps the current one.
    #[serde(default)]
    pub role: Option<String>,
    /// The new state. `None` keeps the current one.
    #[serde(default)]
    pub state: Option<String>,
    /// The keys to change. The value `null` removes a key.
    #[serde(default)]
    pub data: BTreeMap<String, Json>,
}

impl Agent {
    /// Reads an agent from its document. `heard` means that its heartbeat has not expired.
    #[doc(hidden)]
    pub fn of(task: &str, agent: &str, fields: &Map<String, Json>, heard: bool) -> Self {
        let text = |field: &str| fields.get(field).and_then(Json::as_str).map(str::to_owned);
        let data = fields.get("agent_data").and_then(Json::as_object).cloned().unwrap_or_default();
        let state = text("agent_state");
        Self {
            task: task.to_owned(),
            agent: agent.to_owned(),
            role: text("agent_role"),
            alive: heard && state.as_deref() != Some(LEFT),
            state,
            data: data.into_iter().collect(),
            heartbeat_ms: fields.get("agent_heartbeat").and_then(Json::as_u64),
        }
    }

    /// True if the agent no longer takes part in its task.
    pub fn has_left(&self) -> bool {
        self.state.as_deref() == Some(LEFT)
    }
}
