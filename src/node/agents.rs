//! The Rust API for the agents of a task. [`domain::agents`](crate::domain::agents) describes how their documents
//! merge.
//!
//! A reader keeps its position among the messages as a [`Token`]. For each replica, the token records the last message
//! that the reader has seen. The token works at any node. The reader also gets messages that arrive late after a
//! partition, and gets no message twice. There is one exception: with more than
//! [`ENTRIES_MAX`](super::token::ENTRIES_MAX) replicas, some messages are repeated.

use std::ops::Bound;

use super::handle::Node;
use super::read::{Shown, show};
use super::token::Token;
use super::write::{DocumentWrite, Durability, Missing, Receipt, WriteBody, WriteError};
use crate::document::{Address, Document, Edit};
use crate::domain::agents::{
    AGENTS_MAX, Agent, AgentChange, AgentError, COLLECTION, Letter, Message, address, agent_of, join, leave, messages,
    prefix, sort,
};
use crate::engine::state::State;

/// The maximum number of agents to read for one task. Each side of a partition may have added [`AGENTS_MAX`] agents.
const READ_MAX: usize = 2 * AGENTS_MAX;

#[derive(Clone, Debug)]
pub struct Agents {
    node: Node,
    task: String,
}

/// A page of sorted messages, and the position where the next page starts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inbox {
    pub messages: Vec<Message>,
    /// The position to continue from. It covers this page and all earlier pages.
    pub next: Token,
    /// True if there are messages that `next` does not cover.
    pub more: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentsError {
    #[error("task `{task}` has no agent `{agent}` on this node")]
    NotFound { task: String, agent: String },
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Node {
    /// The agents that work on `task`. The task does not have to exist.
    pub fn agents(&self, task: &str) -> Agents {
        Agents { node: self.clone(), task: task.to_owned() }
    }
}

impl Agents {
    /// Adds the agent to the task. The agent must write something before its heartbeat expires. Every write counts as a
    /// heartbeat.
    pub async fn join(&self, agent: &str, role: Option<&str>) -> Result<Receipt, AgentsError> {
        let now_ms = self.node.wall_ms();
        let change = |_| {
            let others = self.list()?.iter().filter(|other| other.agent != agent).count();
            Ok(WriteBody::Edits(join(role, others, now_ms)?))
        };
        self.node.change(&address(&self.task, agent)?, Missing::Create, Durability::Local, change).await
    }

    /// Changes the state and data of an agent. An empty change is only a heartbeat.
    pub async fn change(&self, agent: &str, change: &AgentChange) -> Result<Receipt, AgentsError> {
        let now_ms = self.node.wall_ms();
        self.edit(agent, |now| Ok(now.change(change, now_ms)?)).await
    }

    /// Sends a message, and returns its id. If you do not know whether a call succeeded, repeat it with the same id.
    pub async fn send(&self, from: &str, letter: &Letter, id: Option<&str>) -> Result<(String, Receipt), AgentsError> {
        let id = id.map_or_else(|| format!("{:016x}", rand::random::<u64>()), str::to_owned);
        self.node.remember_id(&id);
        let now_ms = self.node.wall_ms();
        let receipt = self.edit(from, |now| {
            let own = self.messages_of(&address(&self.task, from)?, from);
            Ok(now.send(&own, &id, letter, now_ms)?)
        });
        Ok((id.clone(), receipt.await?))
    }

    /// Records that the agent leaves. Its messages stay.
    pub async fn leave(&self, agent: &str) -> Result<Receipt, AgentsError> {
        self.edit(agent, |_| Ok(leave())).await
    }

    /// Deletes the agent and its messages.
    pub async fn forget(&self, agent: &str) -> Result<Receipt, AgentsError> {
        let write = DocumentWrite::new(address(&self.task, agent)?, WriteBody::Delete);
        match self.node.write(vec![write], Durability::Local).await {
            Err(WriteError::NotFound { .. }) => Err(self.not_found(agent)),
            written => Ok(written?),
        }
    }

    /// The agent as this node knows it.
    pub fn get(&self, agent: &str) -> Result<Agent, AgentsError> {
        let shown = self.node.read(&address(&self.task, agent)?).document;
        shown.map(|shown| self.read(agent, &shown)).ok_or_else(|| self.not_found(agent))
    }

    /// The agents that this node knows, sorted by name. The list includes agents that have left.
    pub fn list(&self) -> Result<Vec<Agent>, AgentsError> {
        let now = self.node.now();
        let replica = self.node.inner.replica.read();
        let read = |(agent, name, document): (&str, &str, &Document)| {
            show(&replica, name, document, now).map(|shown| self.read(agent, &shown))
        };
        Ok(self.documents(replica.state()).into_iter().filter_map(read).collect())
    }

    /// Returns the task's messages after the position `since`. `limit` is the page size.
    pub fn messages(&self, since: &Token, limit: usize) -> Inbox {
        self.page(since, limit, |_| true)
    }

    /// Returns the messages that were sent to `agent`, and the broadcasts of the other agents.
    pub fn inbox(&self, agent: &str, since: &Token, limit: usize) -> Inbox {
        self.page(since, limit, |message| message.is_for(agent))
    }

    fn page(&self, since: &Token, limit: usize, wanted: impl Fn(&Message) -> bool) -> Inbox {
        let mut all = Vec::new();
        let replica = self.node.inner.replica.read();
        for (agent, _, document) in self.documents(replica.state()) {
            all.extend(messages(agent, document, &replica.state().replica_table).into_iter().filter(&wanted));
        }
        drop(replica);
        sort(&mut all);
        page(all, since, limit)
    }

    /// The task's agents in order, with the names of their documents.
    fn documents<'s>(&self, state: &'s State) -> Vec<(&'s str, &'s str, &'s Document)> {
        let from = format!("{COLLECTION}/{}", prefix(&self.task));
        let below = state.names_from(Bound::Included(from.as_str()));
        let below = below.take_while(|(name, _)| name.starts_with(&from)).take(READ_MAX);
        let agent = |name: &'s str| agent_of(&self.task, name.strip_prefix(COLLECTION)?.strip_prefix('/')?);
        below.filter_map(|(name, document)| Some((agent(name)?, &**name, document))).collect()
    }

    fn messages_of(&self, address: &Address, agent: &str) -> Vec<Message> {
        let replica = self.node.inner.replica.read();
        let document = replica.state().document(address.as_str());
        document.map(|document| messages(agent, document, &replica.state().replica_table)).unwrap_or_default()
    }

    fn read(&self, agent: &str, shown: &Shown) -> Agent {
        Agent::of(&self.task, agent, &shown.view.fields, shown.is_current("agent_heartbeat"))
    }

    fn not_found(&self, agent: &str) -> AgentsError {
        AgentsError::NotFound { task: self.task.clone(), agent: agent.to_owned() }
    }

    /// Edits an agent that has already joined.
    async fn edit(
        &self,
        agent: &str,
        edits: impl Fn(&Agent) -> Result<Vec<Edit>, AgentsError>,
    ) -> Result<Receipt, AgentsError> {
        let change = |shown: Option<Shown>| {
            let shown = shown.ok_or_else(|| self.not_found(agent))?;
            Ok(WriteBody::Edits(edits(&self.read(agent, &shown))?))
        };
        self.node.change(&address(&self.task, agent)?, Missing::Refuse, Durability::Local, change).await
    }
}

/// The first `limit` messages that `since` does not cover. The resulting `next` token may also cover further messages.
/// The next page would skip those messages, so this page includes them.
fn page(all: Vec<Message>, since: &Token, limit: usize) -> Inbox {
    let mut inbox = Inbox { next: since.clone(), ..Inbox::default() };
    for message in all {
        let dots = || std::iter::once(&message.dot).chain(&message.more);
        if dots().any(|(replica, seq)| since.covers(replica, *seq)) {
            continue;
        }
        let (replica, seq) = message.dot;
        if inbox.messages.len() >= limit && !inbox.next.covers(&replica, seq) {
            inbox.more = true;
            continue;
        }
        inbox.next.see(&replica, seq);
        inbox.messages.push(message);
    }
    inbox
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::{HybridTime, Incarnation, NodeId, ReplicaId};

    fn letter(to: Option<&str>, body: &str) -> Letter {
        Letter { to: to.map(str::to_owned), body: body.into() }
    }

    fn bodies(inbox: &Inbox) -> Vec<&str> {
        inbox.messages.iter().map(|message| message.body.as_str().unwrap()).collect()
    }

    #[tokio::test]
    async fn an_inbox_lists_the_messages_for_its_agent_and_resumes_from_a_token() {
        let node = Node::builder().start().await.unwrap();
        let agents = node.agents("build/7");
        for agent in ["ada", "bob"] {
            agents.join(agent, None).await.unwrap();
        }
        let none = Token::default();
        agents.send("ada", &letter(None, "all"), None).await.unwrap();
        agents.send("bob", &letter(Some("ada"), "ada"), None).await.unwrap();
        let (id, _) = agents.send("ada", &letter(Some("bob"), "bob"), None).await.unwrap();
        let read = agents.inbox("bob", &none, 9);
        assert_eq!((bodies(&read), read.more), (vec!["all", "bob"], false));
        assert_eq!(bodies(&agents.inbox("ada", &none, 9)), ["ada"]);
        assert_eq!(bodies(&agents.messages(&none, 9)), ["all", "ada", "bob"]);
        assert_eq!(agents.inbox("bob", &read.next, 9).messages, []);
        // A message with the same id is the same message.
        agents.send("ada", &letter(Some("bob"), "twice"), Some(&id)).await.unwrap();
        assert_eq!(agents.inbox("bob", &read.next, 9).messages, []);
        agents.send("ada", &letter(None, "more"), None).await.unwrap();
        assert_eq!(bodies(&agents.inbox("bob", &read.next, 9)), ["more"]);
        // Reading page by page gives the same messages.
        let (mut seen, mut place) = (Vec::new(), none);
        loop {
            let page = agents.messages(&place, 1);
            seen.extend(bodies(&page).into_iter().map(str::to_owned));
            place = page.next.to_string().parse().unwrap();
            if !page.more {
                break;
            }
        }
        assert_eq!(seen, ["all", "ada", "bob", "more"]);
        node.shutdown().await;
    }

    fn dot(replica: u8, seq: u64) -> (ReplicaId, u64) {
        (ReplicaId { node: NodeId([replica; 32]), incarnation: Incarnation([1; 16]) }, seq)
    }

    fn message(replica: u8, seq: u64, ms: u64) -> Message {
        let id = format!("{replica}-{seq}");
        let (body, at) = (id.as_str().into(), HybridTime::from_ms(ms));
        Message { id, from: "ada".into(), to: None, body, at, number: seq, dot: dot(replica, seq), more: Vec::new() }
    }

    #[test]
    fn an_old_message_that_arrives_late_is_still_shown() {
        let here = page(vec![message(1, 1, 10), message(1, 5, 20)], &Token::default(), 9);
        // The other side of a partition wrote between these messages.
        let both = vec![message(1, 1, 10), message(2, 3, 15), message(1, 5, 20)];
        let late = page(both.clone(), &here.next, 9);
        assert_eq!(bodies(&late), ["2-3"]);
        assert_eq!(bodies(&page(both.clone(), &Token::default(), 9)), ["1-1", "2-3", "1-5"]);
        assert_eq!(page(both, &late.next, 9).messages, []);
        // A page never skips an earlier write of a replica. Messages with the same timestamp are sorted by their ids.
        let together = page(vec![message(1, 9, 10), message(1, 8, 10), message(1, 10, 10)], &Token::default(), 1);
        assert_eq!((bodies(&together), together.more), (vec!["1-9", "1-8"], true));
    }

    #[test]
    fn one_id_written_at_two_nodes_is_seen_once() {
        let read = page(vec![message(2, 7, 1)], &Token::default(), 9);
        // Another node wrote this id earlier. Readers see that message from now on.
        let again = page(vec![Message { more: vec![dot(2, 7)], ..message(1, 3, 1) }], &read.next, 9);
        assert_eq!(again.messages, []);
    }
}
