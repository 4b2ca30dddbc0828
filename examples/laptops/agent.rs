//! An agent that brings its own node, and so keeps working offline. `agent.py` is the same agent in Python.
//!
//! `FOLKMOOT_JOIN=fm1… cargo run --example laptop -- NAME DIRECTORY`

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use folkmoot::Node;
use folkmoot::document::Edit;
use folkmoot::server::{Options, serve};
use folkmoot::tasks::{AttemptFailed, Claim, WorkOptions};
use serde_json::{Value, json};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [name, directory] = &arguments[..] else { return Err("pass a name and a directory".into()) };
    let invitation = std::env::var("FOLKMOOT_JOIN").or(Err("set FOLKMOOT_JOIN to a join string"))?;

    // The laptop does not vote, so nobody waits for it. After its first start it needs no network.
    let node = Node::builder().name(name).data_dir(directory).vote(false).join(invitation).start().await?;
    node.ready().await?;

    // The agent needs no API. It lets the laptop's owner use the commands and the dashboard.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{} {}", listener.local_addr()?, std::process::id());
    tokio::spawn(serve(node.clone(), listener, Options::default(), std::future::pending()));

    let options = WorkOptions { lease: Duration::from_secs(300), ..WorkOptions::of(name) };
    let ctrl_c = async { tokio::signal::ctrl_c().await.expect("the program can handle signals") };
    node.queue("trip").work(&options, ctrl_c, |claim| decide(&node, claim)).await?;
    Ok(node.shutdown().await?)
}

async fn decide(node: &Node, claim: Arc<Claim>) -> Result<Value, AttemptFailed> {
    let name = node.name();
    let topic: String = serde_json::from_value(claim.task().payload.clone())?;
    // A real agent would ask a language model here.
    let choice = format!("{name}'s {topic}");
    // An edit names only this field, and a set keeps the additions of all laptops.
    node.collection::<Value>("plans")?.edit("trip", vec![Edit::set(&topic, &choice)]).await?;
    node.collection::<Value>("notes")?.add("trip", "lines", format!("{name} chose the {topic}")).await?;
    Ok(json!(choice))
}
