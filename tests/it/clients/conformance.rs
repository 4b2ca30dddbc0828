//! The clients in Rust, Python and TypeScript pass the same script: `clients/conformance/run.py`.
//!
//! `FOLKMOOT_FAULTS=1000` makes the run longer, and `FOLKMOOT_SEED` chooses other faults.

use std::io::Write;
use std::process::Command;
use std::time::Duration;

use folkmoot_client::address::Address;
use folkmoot_client::{
    Backoff, Body, Change, Client, Pending, Session, SessionError, SessionOptions, Target, Terms, Trust, WriteOptions,
};
use folkmoot_contract::{NewMessage, Search};
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::harness::{Cluster, program};

#[tokio::test]
#[ignore = "needs Python, Node and the packages of .ci/install"]
async fn all_clients_lose_and_repeat_nothing_while_connections_and_nodes_fail() {
    let _room = Cluster::busy().await;
    let adapter =
        format!("'{}' --ignored --exact clients::conformance::adapter", std::env::current_exe().unwrap().display());
    let mut script = Command::new("python3");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/conformance/run.py"));
    script.arg(program().get_program()).args(["--rust", &adapter]);
    for (variable, flag) in [("FOLKMOOT_FAULTS", "--faults"), ("FOLKMOOT_SEED", "--seed")] {
        script.args(std::env::var(variable).map(|value| format!("{flag}={value}")));
    }
    let output = script.output().expect("this test needs `python3`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The adapter of the Rust client. `clients/conformance/driver.py` describes its protocol. It is a test, and not a
/// program of its own, so that the build links one program less.
#[tokio::test]
#[ignore = "the conformance script starts it"]
async fn adapter() {
    let (mut lines, mut session) = (BufReader::new(tokio::io::stdin()).lines(), None);
    while let Some(line) = lines.next_line().await.unwrap() {
        let command: Value = serde_json::from_str(&line).unwrap();
        if command["do"] == "open" {
            session = Some(open(&command));
        }
        let result = start(session.clone().unwrap(), command.clone());
        tokio::spawn(async move { say(&command, result.await.map_or_else(failure, |value| json!({ "ok": value }))) });
    }
}

fn open(command: &Value) -> Session {
    let time = |name: &str| Duration::from_millis(command[name].as_u64().unwrap());
    let target = Target {
        addresses: serde_json::from_value(command["nodes"].clone()).unwrap(),
        token: command["token"].as_str().map(str::to_owned),
        trust: command["ca_file"].as_str().map_or(Trust::System, |file| Trust::File(file.into())),
    };
    Client::of(&target).unwrap().session(SessionOptions {
        queue_max: command["queue_max"].as_u64().unwrap() as usize,
        failover_wait: time("failover_wait_ms"),
        timeout: time("timeout_ms"),
        backoff: Backoff { first: time("first_ms"), max: time("max_ms"), ..Backoff::default() },
    })
}

type Started = BoxFuture<'static, Result<Value, SessionError>>;

/// Queues a write at once, so that the writes keep the order of the commands.
fn start(session: Session, command: Value) -> Started {
    let terms = Terms { if_match: command["if_match"].as_str().map(str::to_owned), ..Terms::default() };
    let options = WriteOptions { upsert: command["upsert"] == true, terms, ..WriteOptions::default() };
    let session = session.with_priority(command["priority"].as_str().unwrap_or("normal").parse().unwrap());
    match text(&command, "do") {
        "put" => queued(session.put(&address(&command), command["fields"].as_object().unwrap().clone(), &options)),
        "patch" => {
            let body = if command["patch"].is_array() { Body::operations } else { Body::merge_patch };
            queued(session.patch(&address(&command), body(command["patch"].clone()), &options))
        }
        "delete" => queued(session.delete(&address(&command), &options)),
        "write" => {
            let (method, body) = (text(&command, "method").parse().unwrap(), Body::json(command["body"].clone()));
            queued(session.write(method, text(&command, "path"), Some(body)))
        }
        "send" => {
            let (from, priority) = (text(&command, "sender").to_owned(), text(&command, "priority").parse().unwrap());
            let message = NewMessage::new(text(&command, "to"), command["body"].clone());
            queued(session.send(&NewMessage { from: Some(from), priority: Some(priority), ..message }))
        }
        "acknowledge" => queued(session.inbox(text(&command, "name")).acknowledge(text(&command, "position"))),
        _ => run(session, command).boxed(),
    }
}

fn queued<T: DeserializeOwned + 'static>(pending: Result<Pending<T>, SessionError>) -> Started {
    ready(pending).and_then(|pending| pending.map_ok(|_| Value::Null)).boxed()
}

async fn run(session: Session, command: Value) -> Result<Value, SessionError> {
    let filter = command["where"].as_str();
    match text(&command, "do") {
        "get" => return Ok(json!(session.get(&address(&command)).await?)),
        "queued" => return Ok(json!(session.queued())),
        "find" => {
            let search = Search { filter: filter.map(str::to_owned), ..Search::default() };
            let found: Vec<_> = session.find(text(&command, "collection"), &search).try_collect().await?;
            return Ok(found.into_iter().map(|document| document.id).collect());
        }
        "subscribe" => {
            let mut changes = session.subscribe(text(&command, "prefix"), filter);
            while let Some(change) = changes.try_next().await? {
                say(&command, event(change));
            }
        }
        "receive" => {
            let groups = command["groups"].as_array().unwrap().iter().map(|group| group.as_str().unwrap());
            let mut items = session.inbox(text(&command, "name")).groups(groups).subscribe(command["since"].as_str());
            while let Some(item) = items.try_next().await? {
                say(&command, json!(item));
            }
        }
        "request" => {
            _ = session.request(text(&command, "method").parse().unwrap(), text(&command, "path"), None).await?
        }
        "flush" => session.flush().await,
        "close" => session.close().await,
        verb => assert_eq!(verb, "open"),
    }
    Ok(Value::Null)
}

fn text<'c>(command: &'c Value, name: &str) -> &'c str {
    command[name].as_str().unwrap()
}

fn address(command: &Value) -> Address {
    text(command, "name").parse().unwrap()
}

fn event(change: Change) -> Value {
    match change {
        Change::Enter(document) => json!({ "event": "enter", "id": document.id, "fields": document.fields }),
        Change::Update(document) => json!({ "event": "update", "id": document.id, "fields": document.fields }),
        Change::Leave { id } => json!({ "event": "leave", "id": id }),
        Change::Synced => json!({ "event": "synced" }),
    }
}

fn failure(error: SessionError) -> Value {
    let name = match &error {
        SessionError::Refused(problem) => {
            return json!({ "error": "refused", "code": problem.code(), "detail": problem.detail });
        }
        SessionError::Unavailable(_) => "unavailable",
        SessionError::Untrusted(_) => "untrusted",
        SessionError::OutcomeUnknown(_) => "outcome-unknown",
        SessionError::QueueFull { .. } => "queue-full",
        SessionError::Invalid(_) => "invalid",
        _ => panic!("the driver has no name for {error:?}"),
    };
    json!({ "error": name, "detail": error.to_string() })
}

/// Starts with a line break, because the test harness does not end its own line.
fn say(command: &Value, mut message: Value) {
    message["n"] = command["n"].clone();
    std::io::stdout().write_all(format!("\n{message}\n").as_bytes()).unwrap();
}
