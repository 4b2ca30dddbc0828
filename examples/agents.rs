//! Two agents work on one task. Each uses its own node, as if the nodes were on two hosts.
//!
//! Ada sends a list of test shards to Bob. Bob reports the result of each, and Ada waits for all reports. At the end,
//! both nodes have the same messages in the same order.
//!
//! `cargo run --example agents`

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use folkmoot::agents::AgentChange;
use folkmoot::messages::{Delivery, Inbox, InboxEvent, Message, OutgoingMessage, Position};
use folkmoot::testing::TestCluster;
use folkmoot::{Durability, Node, SessionToken};
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::{Value, json};

const TASK: &str = "build/7";
const SHARDS: [u64; 4] = [0, 1, 2, 3];
/// Much longer than any step of this example takes.
const PATIENCE: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let cluster = TestCluster::start(2).await?;
    let [hall, field] = cluster.nodes() else { unreachable!() };

    let (ada, bob) = tokio::join!(lead(hall), work(field));
    let written_here = ada?;
    let written_there = bob?;
    hall.wait_for(&written_there, PATIENCE).await?;
    field.wait_for(&written_here, PATIENCE).await?;

    let read = |node: &Node| {
        let page = node.messages().read_task(TASK, &Position::default(), 100);
        page.map(|page| page.messages().cloned().collect::<Vec<_>>())
    };
    let here = read(hall)?;
    let there = read(field)?;
    for Message { outgoing, .. } in &here {
        println!("{} -> {}: {}", outgoing.from, outgoing.to, outgoing.body);
    }
    assert_eq!(here, there, "both nodes have the same order");
    // The request comes first, and then the reports: an answer never comes before its question.
    assert_eq!(here.len(), 1 + SHARDS.len());
    assert_eq!(here[0].outgoing.from, "ada");
    for agent in field.agents(TASK).list()? {
        println!("{}, the {}, is {}", agent.agent, agent.role.unwrap_or_default(), agent.state.unwrap_or_default());
    }
    cluster.shutdown().await;
    Ok(())
}

/// Ada gives the shards to Bob and waits until he has reported all of them.
async fn lead(node: &Node) -> Result<SessionToken, Box<dyn Error>> {
    let agents = node.agents(TASK);
    agents.join("ada", Some("lead")).await?;
    send(node, "ada", "bob", json!({ "test": SHARDS })).await?;
    let mut inbox = node.messages().subscribe(inbox_of("ada"), Position::default())?;
    let mut reports = BTreeMap::new();
    while reports.len() < SHARDS.len() {
        let report = next_body(&mut inbox).await?;
        reports.insert(report["shard"].as_u64().ok_or("a report names its shard")?, report["passed"] == true);
    }
    let red: Vec<u64> = reports.into_iter().filter(|(_, passed)| !passed).map(|(shard, _)| shard).collect();
    let change = AgentChange { state: Some("done".into()), data: [("red".into(), json!(red))].into(), role: None };
    Ok(agents.change("ada", &change).await?.token)
}

/// Bob tests the shards of one message, and leaves.
async fn work(node: &Node) -> Result<SessionToken, Box<dyn Error>> {
    let agents = node.agents(TASK);
    agents.join("bob", Some("tester")).await?;
    let mut inbox = node.messages().subscribe(inbox_of("bob"), Position::default())?;
    let order = next_body(&mut inbox).await?;
    for shard in order["test"].as_array().ok_or("an order names shards")? {
        let testing = AgentChange { state: Some(format!("testing shard {shard}")), ..AgentChange::default() };
        agents.change("bob", &testing).await?;
        send(node, "bob", "ada", json!({ "shard": shard, "passed": *shard != 2 })).await?;
    }
    Ok(agents.leave("bob").await?.token)
}

/// Sends a message among the agents of the task. It is also a heartbeat of its sender.
async fn send(node: &Node, from: &str, to: &str, body: Value) -> Result<(), Box<dyn Error>> {
    let message = OutgoingMessage { task: Some(TASK.into()), ..OutgoingMessage::new(from, to, body) };
    node.messages().send(&message, Durability::Local).await?;
    Ok(())
}

fn inbox_of(agent: &str) -> Inbox {
    Inbox { task: Some(TASK.into()), ..Inbox::of(agent) }
}

/// Waits for the next message, and returns its body.
async fn next_body(inbox: &mut BoxStream<'static, InboxEvent>) -> Result<Value, Box<dyn Error>> {
    loop {
        match tokio::time::timeout(PATIENCE, inbox.next()).await?.ok_or("the subscription ended")? {
            InboxEvent::Delivery(Delivery::Message(message), _) => return Ok(message.outgoing.body),
            InboxEvent::Delivery(Delivery::Dropped(_), _) => return Err("the mailbox was full".into()),
            InboxEvent::Synced(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn two_agents_at_two_nodes_finish_one_task() {
        super::main().expect("the example runs");
    }
}
