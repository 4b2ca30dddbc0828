//! The documents of agents, and the edits with which an agent joins a task, reports its state and data, and leaves. An
//! *agent* is one of several programs, such as AI agents, that work together on one task.
//!
//! Each agent has one document, `tasks/<task>/agents/<agent>`, and is its only writer. So conflicts occur only if two
//! programs run as the same agent. In that case, both values stay visible.
//!
//! | field | merges | rule |
//! |---|---|---|
//! | `agent_role`, `agent_state` | `contested`, last writer wins | |
//! | `agent_data` | `map` | each key merges separately |
//! | `agent_heartbeat` | `lww`, with a time to live | an agent without a recent heartbeat counts as absent |
//!
//! The field names start with `agent_` because the schema of `tasks` also covers these documents, and a task has its
//! own `state`.
//!
//! The agents exchange [`messages`](super::messages) through the mailboxes of their task.

pub use folkmoot_base::agents::{Agent, AgentChange, LEFT};
use folkmoot_core::document::{Address, AddressError, Edit};
use serde_json::Value as Json;

use super::name::{self, NAME_MAX, shortened};
use crate::broken_as_write_error;
use crate::write::WriteError;

/// The collection that holds the tasks and their agents.
pub const COLLECTION: &str = "tasks";
/// The maximum number of agents in one task, including agents that have left.
pub const AGENTS_MAX: usize = 64;
/// The maximum size of a value in an agent's data, measured as JSON text.
pub const VALUE_BYTES_MAX: usize = 4 << 10;
/// The maximum number of keys in an agent's data.
pub const DATA_MAX: usize = 64;
/// The state of an agent that has not reported a state yet.
pub const JOINED: &str = "joined";

const MIDDLE: &str = "/agents/";

/// The reason why an operation on an agent failed. Nothing was changed, unless the cause says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AgentError {
    /// A name is not valid.
    #[error(
        "`{name}` is not a valid name for {what}: use 1 to {NAME_MAX} bytes without control characters and slashes"
    )]
    Name {
        /// What it should name.
        what: &'static str,
        /// The refused name.
        name: String,
    },
    /// The task has reached its limit of agents.
    #[error("a task can have at most {AGENTS_MAX} agents: delete old ones with `folkmoot agent leave --forget`")]
    TooManyAgents,
    /// The data of the agent has too many keys.
    #[error("the data of an agent can have at most {DATA_MAX} keys: remove one first")]
    TooMuchData,
    /// A value exceeds the size limit.
    #[error("{what} can have at most {VALUE_BYTES_MAX} bytes of JSON, but has {len}: store it in a document")]
    TooLong {
        /// Which value.
        what: &'static str,
        /// Its size, in bytes of JSON.
        len: usize,
    },
    /// The agent with this name must join again first.
    #[error("agent `{0}` has left this task: add it again with `folkmoot agent join`")]
    Left(String),
    /// Only leaving can set the state `left`.
    #[error("an agent cannot set its state to `{LEFT}`: use `folkmoot agent leave`, or choose another state")]
    SetsLeft,
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The agent has not joined the task, as far as this node knows.
    #[error("task `{task}` has no agent `{agent}` on this node")]
    NotFound {
        /// The id of the task.
        task: String,
        /// The name of the agent.
        agent: String,
    },
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

broken_as_write_error!(AgentError);

/// Returns the address of an agent's document.
pub fn address(task: &str, agent: &str) -> Result<Address, AgentError> {
    check_name("an agent", agent)?;
    Address::new(COLLECTION, task)?;
    Ok(Address::new(COLLECTION, &format!("{task}{MIDDLE}{agent}"))?)
}

/// Returns the document id prefix that all agents of a task share.
pub fn prefix(task: &str) -> String {
    format!("{task}{MIDDLE}")
}

/// Extracts the agent's name from a document id. Returns `None` if the document belongs to another task.
pub fn agent_of<'i>(task: &str, id: &'i str) -> Option<&'i str> {
    let agent = id.strip_prefix(task)?.strip_prefix(MIDDLE)?;
    (!agent.is_empty() && !agent.contains('/')).then_some(agent)
}

/// Extracts the names of the task and the agent from a document id. Returns `None` for the id of a task.
pub fn task_and_agent(id: &str) -> Option<(&str, &str)> {
    let (task, _) = id.rsplit_once(MIDDLE)?;
    Some((task, agent_of(task, id)?))
}

/// Returns the edits that apply a change. They also write a heartbeat.
pub fn change(agent: &Agent, change: &AgentChange, now_ms: u64) -> Result<Vec<Edit>, AgentError> {
    check_not_left(agent)?;
    let mut edits = vec![heartbeat_edit(now_ms)];
    edits.extend(role_and_state_edits(change)?);
    let mut keys: Vec<&String> = agent.data.keys().collect();
    for (key, value) in &change.data {
        check_name("a key of the data", key)?;
        let field = "agent_data".to_owned();
        let known = agent.data.contains_key(key);
        match value {
            Json::Null if !known => {}
            Json::Null => {
                keys.retain(|other| *other != key);
                edits.push(Edit::UnsetKey { field, key: key.clone() });
            }
            value => {
                check_length("a value of the data", value)?;
                if !known {
                    keys.push(key);
                }
                edits.push(Edit::SetKey { field, key: key.clone(), value: value.clone() });
            }
        }
    }
    if keys.len() > DATA_MAX { Err(AgentError::TooMuchData) } else { Ok(edits) }
}

fn check_not_left(agent: &Agent) -> Result<(), AgentError> {
    if agent.has_left() { Err(AgentError::Left(agent.agent.clone())) } else { Ok(()) }
}

/// Returns the edits with which an agent joins or rejoins a task. `others` is the number of other agents of the task.
pub fn join(role: Option<&str>, others: usize, now_ms: u64) -> Result<Vec<Edit>, AgentError> {
    if others >= AGENTS_MAX {
        return Err(AgentError::TooManyAgents);
    }
    let mut edits = vec![heartbeat_edit(now_ms), set("agent_state", JOINED)];
    if let Some(role) = role {
        check_name("a role", role)?;
        edits.push(set("agent_role", role));
    }
    Ok(edits)
}

/// The edits that mark an agent as left.
pub fn leave() -> Vec<Edit> {
    vec![set("agent_state", LEFT)]
}

fn role_and_state_edits(change: &AgentChange) -> Result<Vec<Edit>, AgentError> {
    let mut edits = Vec::new();
    if let Some(role) = &change.role {
        check_name("a role", role)?;
        edits.push(set("agent_role", role));
    }
    if let Some(state) = &change.state {
        if state == LEFT {
            return Err(AgentError::SetsLeft);
        }
        check_name("a state", state)?;
        edits.push(set("agent_state", state));
    }
    Ok(edits)
}

fn set(field: &str, value: &str) -> Edit {
    Edit::Set { field: field.into(), value: value.into() }
}

fn heartbeat_edit(now_ms: u64) -> Edit {
    Edit::Set { field: "agent_heartbeat".into(), value: now_ms.into() }
}

fn check_length(what: &'static str, value: &Json) -> Result<(), AgentError> {
    let len = value.to_string().len();
    if len > VALUE_BYTES_MAX { Err(AgentError::TooLong { what, len }) } else { Ok(()) }
}

fn check_name(what: &'static str, name: &str) -> Result<(), AgentError> {
    let fits = name::check_name(what, name).is_ok() && !name.contains('/');
    if fits { Ok(()) } else { Err(AgentError::Name { what, name: shortened(name) }) }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::builtin;
    use serde_json::{Map, json};

    use super::*;

    fn agent(fields: Json) -> Agent {
        Agent::of("7", "ada", fields.as_object().unwrap(), true)
    }

    #[test]
    fn agent_fields_are_declared_and_differ_from_task_fields() {
        let schema = builtin(COLLECTION).unwrap();
        for name in ["agent_role", "agent_state", "agent_data", "agent_heartbeat"] {
            assert!(schema.field(name).is_some(), "{name}");
        }
        assert!(schema.field("agent_heartbeat").unwrap().ttl_ms.is_some());
    }

    #[test]
    fn an_agent_document_belongs_to_exactly_one_task() {
        assert_eq!(address("7", "ada").unwrap().as_str(), "tasks/7/agents/ada");
        assert_eq!(agent_of("7", "7/agents/ada"), Some("ada"));
        assert_eq!(agent_of("7", "7/agents/ada/agents/bob"), None, "an agent of the task `7/agents/ada`");
        assert_eq!(agent_of("7", "77/agents/ada"), None);
        assert!(address("7", "a/b").is_err() && address("", "ada").is_err() && address("7", "").is_err());
    }

    #[test]
    fn an_agent_that_left_is_absent_and_cannot_write_until_it_rejoins() {
        let left = agent(json!({ "agent_state": LEFT }));
        assert!(!left.alive && agent(json!({ "agent_state": "busy" })).alive);
        let refused = Err(AgentError::Left("ada".into()));
        assert_eq!(change(&left, &AgentChange::default(), 7), refused);
        assert!(join(Some("tester"), 3, 7).unwrap().contains(&set("agent_state", JOINED)));
        let leaving = AgentChange { state: Some(LEFT.into()), ..AgentChange::default() };
        assert_eq!(change(&agent(json!({})), &leaving, 7), Err(AgentError::SetsLeft));
        assert_eq!(join(None, AGENTS_MAX, 7), Err(AgentError::TooManyAgents));
    }

    #[test]
    fn data_changes_key_by_key_and_is_bounded() {
        let ada = agent(json!({ "agent_data": { "old": 1 } }));
        let change = |data: Json| {
            let data = serde_json::from_value(data).unwrap();
            change(&ada, &AgentChange { data, ..AgentChange::default() }, 7)
        };
        let field = || "agent_data".to_owned();
        let edits = change(json!({ "old": null, "new": [1], "no": null })).unwrap();
        let made = Edit::SetKey { field: field(), key: "new".into(), value: json!([1]) };
        let taken = Edit::UnsetKey { field: field(), key: "old".into() };
        assert_eq!(edits, [heartbeat_edit(7), made, taken]);
        let many: Map<String, Json> = (0..DATA_MAX).map(|n| (n.to_string(), n.into())).collect();
        assert_eq!(change(Json::Object(many)), Err(AgentError::TooMuchData));
        assert!(matches!(change(json!({ "x": "x".repeat(VALUE_BYTES_MAX) })), Err(AgentError::TooLong { .. })));
    }
}
