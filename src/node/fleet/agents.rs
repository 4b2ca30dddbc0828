//! The Rust API for agents, the programs that work together on one task. [`folkmoot_fleet::agents`] describes how their
//! documents merge. They exchange [`messages`](super::messages) through the mailboxes of the task.

use folkmoot_core::document::{Document, Edit};
use folkmoot_core::engine::state::State;
use folkmoot_fleet::agents;
use folkmoot_fleet::agents::{
    AGENTS_MAX, Agent, AgentChange, AgentError, COLLECTION, address, agent_of, join, leave, prefix,
};
use folkmoot_fleet::messages::sent_by;
use folkmoot_fleet::presence::PresenceFields;

use crate::Error;
use crate::data::DataNode;
use crate::data::read::{ResolvedDocument, resolve_document};
use crate::data::write::{DocumentWrite, Durability, Missing, Receipt, Unchanged, WriteBody, WriteError};
use crate::fleet::presence::Heartbeat;

/// The maximum number of agents to read for one task. Each side of a partition may have added [`AGENTS_MAX`] agents.
const READ_MAX: usize = 2 * AGENTS_MAX;

/// A handle to the agents that work together on one task. Through it, an agent joins the task, shares its state and
/// data, reads those of the others, and leaves.
#[derive(Clone, Debug)]
pub struct Agents {
    node: DataNode,
    task: String,
}

impl Agents {
    pub(crate) fn of(node: &DataNode, task: &str) -> Self {
        Self { node: node.clone(), task: task.to_owned() }
    }

    /// Adds the agent to the task. The agent must write something before its heartbeat expires. Every write counts as a
    /// heartbeat.
    pub async fn join(&self, agent: &str, role: Option<&str>) -> Result<Receipt, Error> {
        let address = address(&self.task, agent)?;
        let now_ms = self.node.wall_ms();
        let beat = Heartbeat::new(&self.node, PresenceFields::AGENT, &address);
        let change = |_| {
            let others = self.list()?.iter().filter(|other| other.agent != agent).count();
            Ok(WriteBody::Edits(beat.record(join(role, others, now_ms)?)))
        };
        self.node.read_modify_write(&address, Missing::Create, Unchanged::Skip, Durability::Local, change).await
    }

    /// Changes the state and data of an agent. An empty change is only a heartbeat.
    pub async fn change(&self, agent: &str, change: &AgentChange) -> Result<Receipt, Error> {
        let address = address(&self.task, agent)?;
        let now_ms = self.node.wall_ms();
        let beat = Heartbeat::new(&self.node, PresenceFields::AGENT, &address);
        self.edit(agent, |now| Ok(beat.record(agents::change(now, change, now_ms)?))).await
    }

    /// Counts a heartbeat of an agent that has joined and not left. Returns its write, if it needs one.
    pub(crate) fn heartbeat(&self, agent: &str) -> Option<DocumentWrite> {
        let edits = agents::change(&self.get(agent).ok()?, &AgentChange::default(), self.node.wall_ms()).ok()?;
        let address = address(&self.task, agent).ok()?;
        let edits = Heartbeat::new(&self.node, PresenceFields::AGENT, &address).record(edits);
        (!edits.is_empty()).then(|| DocumentWrite::edit(address, edits))
    }

    /// Records that the agent leaves. Its messages stay.
    pub async fn leave(&self, agent: &str) -> Result<Receipt, Error> {
        self.edit(agent, |_| Ok(leave())).await
    }

    /// Deletes the agent and its messages.
    pub async fn forget(&self, agent: &str) -> Result<Receipt, Error> {
        let mut addresses = vec![address(&self.task, agent)?];
        let written = self.node.write_from_state(Durability::Local, |replica, _| {
            addresses.extend(sent_by(replica, &self.task, agent));
            Ok(addresses.into_iter().map(|address| DocumentWrite::new(address, WriteBody::Delete)).collect())
        });
        match written.await {
            Err(WriteError::NotFound { .. }) => Err(self.not_found(agent).into()),
            written => Ok(written?),
        }
    }

    /// The agent as this node knows it.
    pub fn get(&self, agent: &str) -> Result<Agent, Error> {
        let resolved = self.node.read(&address(&self.task, agent)?)?.document;
        Ok(resolved.map(|resolved| self.read(agent, &resolved)).ok_or_else(|| self.not_found(agent))?)
    }

    /// The agents that this node knows, sorted by name. The list includes agents that have left.
    pub fn list(&self) -> Result<Vec<Agent>, Error> {
        let now = self.node.now();
        let replica = self.node.read_data()?;
        let read = |(agent, name, document): (&str, &str, &Document)| {
            resolve_document(&replica, name, document, now).map(|resolved| self.read(agent, &resolved))
        };
        Ok(self.documents(replica.state()).into_iter().filter_map(read).collect())
    }

    /// The task's agents in order, with the names of their documents.
    fn documents<'s>(&self, state: &'s State) -> Vec<(&'s str, &'s str, &'s Document)> {
        let from = format!("{COLLECTION}/{}", prefix(&self.task));
        let below = state.visible(&from, None).take(READ_MAX);
        let agent = |name: &'s str| agent_of(&self.task, name.strip_prefix(COLLECTION)?.strip_prefix('/')?);
        below.filter_map(|(name, document)| Some((agent(name)?, &**name, document))).collect()
    }

    fn read(&self, agent: &str, resolved: &ResolvedDocument) -> Agent {
        let fields = &resolved.view.fields;
        let presence = PresenceFields::AGENT;
        let contact = address(&self.task, agent)
            .ok()
            .and_then(|address| self.node.state.tables.heartbeats.last_heartbeat(&address));
        let mut agent = Agent::of(&self.task, agent, fields, resolved.is_current(presence.heartbeat));
        agent.heartbeat_ms = presence.last_heartbeat_ms(fields).max(contact.map(|at| at.wall_ms));
        agent
    }

    fn not_found(&self, agent: &str) -> AgentError {
        AgentError::NotFound { task: self.task.clone(), agent: agent.to_owned() }
    }

    /// Edits an agent that has already joined.
    async fn edit(
        &self,
        agent: &str,
        edits: impl Fn(&Agent) -> Result<Vec<Edit>, AgentError>,
    ) -> Result<Receipt, Error> {
        let change = |resolved: Option<ResolvedDocument>| {
            let resolved = resolved.ok_or_else(|| self.not_found(agent))?;
            Ok(WriteBody::Edits(edits(&self.read(agent, &resolved))?))
        };
        self.node
            .read_modify_write(
                &address(&self.task, agent)?,
                Missing::Refuse,
                Unchanged::Skip,
                Durability::Local,
                change,
            )
            .await
    }
}
