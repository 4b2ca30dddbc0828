//! `/v1/tasks/{id}/agents`: the agents of a task.

use folkmoot_base::agents::Agent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request to join a task.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AgentRole {
    /// The function of the agent in its task, as free text.
    pub role: Option<String>,
}

/// The agents of a task, in the order of their names.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Agents")]
pub struct AgentList {
    /// One entry for each agent.
    pub items: Vec<Agent>,
}
