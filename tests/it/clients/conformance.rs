//! The clients in Rust, Python and TypeScript pass the same script: `clients/conformance/run.py`.
//!
//! `FOLKMOOT_FAULTS=1000` makes the run longer, and `FOLKMOOT_SEED` chooses other faults.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use folkmoot::FencingToken;
use folkmoot::quorum::LockOptions;
use folkmoot::tasks::{AttemptFailed, Claim, WorkOptions};
use folkmoot_client::address::Address;
use folkmoot_client::{
    Backoff, Body, Change, Client, Pending, RequestOptions, Session, SessionError, SessionOptions, Target, Trust,
    WriteOptions,
};
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_contract::{Listing, NewMessage, ProblemKind, Receipt, Search, TaskProgress};
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;
use tracing_subscriber::filter::LevelFilter;

use crate::harness::{Cluster, program_path};

#[tokio::test]
#[ignore = "needs Python, Node and the packages of .ci/install"]
async fn all_clients_lose_and_repeat_nothing_while_connections_and_nodes_fail() {
    let _room = Cluster::busy().await;
    run_script(&[]);
}

pub(super) fn run_script(flags: &[&str]) {
    let mut script = script("run.py", &program_path());
    script.args(flags);
    for (variable, flag) in [("FOLKMOOT_FAULTS", "--faults"), ("FOLKMOOT_SEED", "--seed")] {
        script.args(std::env::var(variable).map(|value| format!("{flag}={value}")));
    }
    let output = script.output().expect("this test needs `python3`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The command for a script of `clients/conformance`, with nodes of this program.
pub(crate) fn script(name: &str, program: &Path) -> Command {
    let adapter =
        format!("'{}' --ignored --exact clients::conformance::adapter", std::env::current_exe().unwrap().display());
    let mut script = Command::new("python3");
    script.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/conformance").join(name));
    script.arg(program).args(["--rust", &adapter]);
    script
}

/// The adapter of the Rust client. `clients/conformance/driver.py` describes its protocol. It is a test, and not a
/// program of its own, so that the build links one program less.
#[tokio::test]
#[ignore = "the conformance script starts it"]
async fn adapter() {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut opened = None;
    while let Some(line) = lines.next_line().await.unwrap() {
        let command: Value = serde_json::from_str(&line).unwrap();
        if command["do"] == "open" {
            opened = Some(open(&command));
        }
        let (session, leases) = opened.clone().unwrap();
        let result = match text(&command, "do") {
            "work" | "lock" | "claim" => leases.run(command.clone()).boxed(),
            verb => {
                leases.is_stopped.send_modify(|is_stopped| *is_stopped |= matches!(verb, "stop" | "close"));
                start(session, command.clone())
            }
        };
        tokio::spawn(async move { say(&command, result.await.map_or_else(failure, success)) });
    }
}

/// The commands about locks and tasks.
#[derive(Clone)]
struct Leases {
    client: Client,
    session: Session,
    is_stopped: watch::Sender<bool>,
}

/// The script expects the errors of a session.
fn session_error(error: folkmoot::Error) -> SessionError {
    error.downcast::<folkmoot_client::Error>().expect("the error of a request").into()
}

impl Leases {
    async fn run(self, command: Value) -> Result<Value, SessionError> {
        let lease = Duration::from_millis(command["lease_ms"].as_u64().unwrap());
        if command["do"] == "work" {
            let mut is_stopped = self.is_stopped.subscribe();
            let stop = async move { _ = is_stopped.wait_for(|is_stopped| *is_stopped).await };
            let queue = self.session.queue(text(&command, "queue"));
            let options = WorkOptions { lease, ..WorkOptions::of("rust") };
            queue.work(&options, stop, |claim| self.handle(claim, &command)).await.map_err(session_error)?;
            return Ok(Value::Null);
        }
        let limit = Duration::from_secs_f64(command["cancel_after_ms"].as_f64().unwrap() / 1_000.0);
        let name = text(&command, "name");
        if command["do"] == "lock" {
            let lock = self.client.lock(name);
            let options = LockOptions { lease, ..LockOptions::of("rust") };
            let held = tokio::time::timeout(limit, lock.run(&options, ready)).await;
            return Ok(held.map_or("cancelled", |held| held.map(|_| "got").unwrap()).into());
        }
        let queue = self.client.queue(name);
        let options = WorkOptions { lease, ..WorkOptions::of("rust") };
        let claimed = tokio::time::timeout(limit, queue.claim(&options, Duration::from_secs(30))).await;
        let Ok(Some(claim)) = claimed.map(Result::unwrap) else { return Ok("cancelled".into()) };
        claim.give_back().await.map_err(session_error)?;
        Ok("got".into())
    }

    async fn handle(&self, claim: Arc<Claim>, command: &Value) -> Result<Value, AttemptFailed> {
        let task = claim.task().clone();
        let results = claim.results();
        // The script may cut the network before the answer arrives.
        let report = TaskProgress { attempt_id: None, token: Some(claim.token().get()), progress: task.attempt.into() };
        let _ = self.client.tasks().progress(&task.id, &report).await;
        match task.payload.as_str().unwrap() {
            "raise" => return Err(AttemptFailed { error: "raised".into(), retry: true }),
            "count" => count(&self.session, text(command, "queue")).await?,
            "large" => return Ok("x".repeat(2 << 20).into()),
            "slow" => tokio::time::sleep(Duration::from_secs(1)).await,
            "hang" => {
                let _stopped = Stopped(command);
                std::future::pending::<()>().await;
            }
            _ => {}
        }
        Ok(if results.is_empty() { "returned".into() } else { json!(results) })
    }
}

/// Reads a number, and queues the write of the next one.
async fn count(session: &Session, id: &str) -> Result<(), SessionError> {
    let address = Address::new("turns", id).unwrap();
    let mut fields = session.get(&address).await?.unwrap().fields;
    fields["n"] = json!(fields["n"].as_u64().unwrap() + 1);
    session.put(&address, fields, &WriteOptions::default()).map(drop)
}

/// Counts through a new session.
async fn count_elsewhere(id: &str, options: &Value) -> Result<(), SessionError> {
    let (other, _) = open(options);
    count(&other, id).await?;
    other.flush().await;
    Ok(())
}

/// Reads a number under a lock, and writes the next one only when the script has created a document.
async fn stall(session: &Session, command: &Value) -> Result<Value, SessionError> {
    let name = text(command, "name");
    let address = &Address::new("turns", name).unwrap();
    let go = &Address::new("turns", &format!("go-{name}")).unwrap();
    let work = |token: FencingToken| async move {
        let mut fields = session.get(address).await?.unwrap().fields;
        say(command, json!({ "event": "read", "token": token.get() }));
        while session.get(go).await?.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        fields["n"] = json!(fields["n"].as_u64().unwrap() + 1);
        session.put(address, fields, &WriteOptions::default())?.await
    };
    let options = LockOptions { lease: Duration::from_secs(3_600), ..LockOptions::of("rust") };
    match session.lock(name).run(&options, work).await.unwrap() {
        Err(error) if matches!(error.kind(), Some(ProblemKind::NotHolder | ProblemKind::NoQuorum)) => {
            Ok(LOCK_LOST.into())
        }
        written => written.map(|_| Value::Null),
    }
}

/// Tells the script that the future of a handler was dropped.
struct Stopped<'c>(&'c Value);

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        say(self.0, json!({ "event": "stopped" }));
    }
}

/// Passes each line of the log to the script, as an event of this command.
struct WarningReporter(Value);

impl Write for WarningReporter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        say(&self.0, json!({ "event": "warning", "text": String::from_utf8_lossy(line) }));
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn open(command: &Value) -> (Session, Leases) {
    let time = |name: &str| command[name].as_u64().map(Duration::from_millis);
    let target = Target {
        addresses: serde_json::from_value(command["nodes"].clone()).unwrap(),
        token: command["token"].as_str().map(str::to_owned),
        trust: command["ca_file"].as_str().map_or(Trust::System, |file| Trust::File(file.into())),
    };
    let client = Client::of(&target).unwrap();
    let usual = Backoff::default();
    let first = time("first_ms").unwrap_or(usual.first);
    let max = time("max_ms").unwrap_or(usual.max);
    let session = client.session(SessionOptions {
        queue_max: command["queue_max"].as_u64().unwrap() as usize,
        failover_wait: time("failover_wait_ms").unwrap(),
        stale_reads: command["stale_reads"] == true,
        timeout: time("timeout_ms").unwrap(),
        backoff: Backoff { first, max, ..usual },
    });
    (session.clone(), Leases { client, session, is_stopped: watch::Sender::new(false) })
}

type Started = BoxFuture<'static, Result<Value, SessionError>>;

/// Queues a write at once, so that the writes keep the order of the commands.
fn start(session: Session, command: Value) -> Started {
    let request =
        RequestOptions { if_match: command["if_match"].as_str().map(str::to_owned), ..RequestOptions::default() };
    let durability = command["durability"].as_str().map(|it| it.parse().unwrap());
    let options = WriteOptions { durability, upsert: command["upsert"] == true, request, ..WriteOptions::default() };
    let session = session.with_priority(command["priority"].as_str().unwrap_or("normal").parse().unwrap());
    match text(&command, "do") {
        "put" => dot(session.put(&address(&command), command["fields"].as_object().unwrap().clone(), &options)),
        "create" => dot(session.create(&address(&command), command["fields"].as_object().unwrap().clone(), &options)),
        "patch" if command["patch"][0]["op"].is_string() => {
            dot(session.patch(&address(&command), Body::json_patch(command["patch"].clone()), &options))
        }
        "patch" => {
            let body = if command["patch"].is_array() { Body::operations } else { Body::merge_patch };
            dot(session.patch(&address(&command), body(command["patch"].clone()), &options))
        }
        "delete" => dot(session.delete(&address(&command), &options)),
        "write" => {
            let method = text(&command, "method").parse().unwrap();
            let body = Body::json(command["body"].clone());
            queued(session.write(method, text(&command, "path"), Some(body)))
        }
        "send" => {
            let from = text(&command, "sender").to_owned();
            let priority = text(&command, "priority").parse().unwrap();
            let message = NewMessage::new(text(&command, "to"), command["body"].clone());
            queued(session.send(&NewMessage { from: Some(from), priority: Some(priority), ..message }))
        }
        "acknowledge" => queued(session.inbox(text(&command, "name")).acknowledge(text(&command, "position"))),
        _ => run(session, command).boxed(),
    }
}

fn dot(pending: Result<Pending<Receipt>, SessionError>) -> Started {
    ready(pending).and_then(|pending| pending.map_ok(|receipt| json!(receipt.dot))).boxed()
}

fn queued<T: DeserializeOwned + 'static>(pending: Result<Pending<T>, SessionError>) -> Started {
    ready(pending).and_then(|pending| pending.map_ok(|_| Value::Null)).boxed()
}

async fn run(session: Session, command: Value) -> Result<Value, SessionError> {
    let filter = command["where"].as_str();
    match text(&command, "do") {
        "count" => {
            let name = text(&command, "name");
            let guard = session.lock(name).acquire(&LockOptions::of("rust")).await.unwrap();
            let counted = guard.protect(count(&session, name)).await.map(|()| json!(guard.writes_may_be_missing()));
            // The script may have cut the network, and then the end of the lease frees the lock.
            let _ = guard.release().await;
            return counted;
        }
        "count_elsewhere" => {
            let name = text(&command, "name");
            let guard = session.lock(name).acquire(&LockOptions::of("rust")).await.unwrap();
            let counted = guard.protect(count_elsewhere(name, &command["options"])).await;
            guard.release().await.unwrap();
            return counted.map(|()| Value::Null);
        }
        "stall" => return stall(&session, &command).await,
        "update" => {
            let field = text(&command, "field");
            let add = |fields: &mut Map<String, Value>| fields[field] = json!(fields[field].as_u64().unwrap() + 1);
            return Ok(session.update(&address(&command), add, &WriteOptions::default()).await?.into());
        }
        "get" if command["consistency"] == "quorum" => {
            return Ok(json!(session.get_decided(&address(&command)).await?));
        }
        "get" => return Ok(json!(session.get(&address(&command)).await?)),
        "queued" => return Ok(json!(session.queued())),
        "find" => {
            let search = Search { filter: filter.map(str::to_owned), ..Search::default() };
            let found: Vec<_> = session.find(text(&command, "collection"), &search).try_collect().await?;
            return Ok(found.into_iter().map(|document| document.id).collect());
        }
        "list" => {
            // `find` takes no prefix in Rust.
            let path = format!("/v1/docs/{}?prefix={}", text(&command, "collection"), text(&command, "prefix"));
            let answer = session.request("GET".parse().unwrap(), &path, None).await?;
            let page: Listing = serde_json::from_slice(&answer.body).unwrap();
            return Ok(page.items.into_iter().map(|document| (document.id, Value::Object(document.fields))).collect());
        }
        "first_state" => {
            let mut state = Map::new();
            let mut changes = session.subscribe(text(&command, "prefix"), None);
            while let Some(change) = changes.try_next().await? {
                match change {
                    Change::Enter(it) | Change::Update(it) => state.insert(it.id, Value::Object(it.fields)),
                    Change::Leave { id } => state.remove(&id),
                    Change::Synced => return Ok(Value::Object(state)),
                };
            }
        }
        "report_warnings" => {
            let writer = Mutex::new(WarningReporter(command));
            tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_writer(writer).init();
        }
        "subscribe" => {
            let subscribe = if command["marks"] == true { Session::subscribe_with_marks } else { Session::subscribe };
            let mut changes = subscribe(&session, text(&command, "prefix"), filter);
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
        "push" => {
            let payload = command["payload"].clone();
            let after = serde_json::from_value(command["after"].clone()).unwrap_or_default();
            let spec = TaskSpec { payload, after, max_attempts: 2, backoff_ms: 1, ..TaskSpec::default() };
            return Ok(session.push(text(&command, "queue"), &spec)?.await?.id.into());
        }
        "result" => {
            let task = session.finished_task(text(&command, "id")).await?;
            return Ok(if task.state == TaskState::Done { json!(task.result) } else { TASK_FAILED.into() });
        }
        "cancel" => _ = session.cancel_task(text(&command, "id")).await?,
        "reset_session" => session.reset(),
        "flush" => session.flush().await,
        "close" => session.close().await?,
        verb => assert!(matches!(verb, "open" | "stop"), "{verb}"),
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

/// In Rust, a failed task is no error of the call.
const TASK_FAILED: &str = "task-failed";
/// Nor is the failed write of a lock's future.
const LOCK_LOST: &str = "lock-lost";

fn success(value: Value) -> Value {
    if value == TASK_FAILED || value == LOCK_LOST { json!({ "error": value }) } else { json!({ "ok": value }) }
}

fn failure(error: SessionError) -> Value {
    let name = match &error {
        SessionError::Refused(problem) => {
            return json!({ "error": "refused", "code": problem.code(), "detail": problem.detail });
        }
        SessionError::Unavailable(_) => "unavailable",
        SessionError::Behind(_) => "session-behind",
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
