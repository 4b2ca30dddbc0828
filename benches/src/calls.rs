//! The adapter of the Rust client for `benches/breadth`, whose `store.py` describes the calls.

use std::io;
use std::time::Duration;

use clap::Args;
use folkmoot_client::{Address, Body, Change, Client, Session, SessionOptions, Subscription, WriteOptions};
use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_contract::{InboxItem, NearestQuery, NewMessage, Search};
use folkmoot_handles::{LockOptions, Query, WorkOptions};
use folkmoot_terminal::exit::Error;
use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// Make the calls of benches/breadth with the Rust client.
///
/// Each line of stdin is a list of calls, and gets a line with the list of their answers.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "Examples:\n  folkmoot-bench calls")]
pub struct CallsArgs {}

type Fields = Map<String, Value>;
type Answer = Result<Value, Box<dyn std::error::Error>>;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Call {
    Get(String, String),
    Put(String, Fields),
    Patch(String, Fields),
    Update(String, String, Value),
    Incr(String, String),
    Add(String, String, String),
    Splice(String, String, usize, String),
    Delete([String; 1]),
    Find(String, String, Value),
    Top(String, String),
    Nearest(String, Value),
    Snapshot([String; 1]),
    Notify(String, Fields),
    Lock([String; 1]),
    Push(String, Value),
    Take([String; 1]),
    Send(String, Value),
    Receive([String; 1]),
}

#[derive(Debug, Deserialize)]
struct Line {
    api: String,
    calls: Vec<Call>,
}

struct Connection {
    api: String,
    session: Session,
    changes: Option<Subscription<Change>>,
}

pub async fn calls(_: &CallsArgs) -> Result<(), Error> {
    let mut kept: Option<Connection> = None;
    for line in io::stdin().lines() {
        let Line { api, calls } = serde_json::from_str(&line?).map_err(|error| Error::Usage(error.to_string()))?;
        let mut connection = match kept.take() {
            Some(connection) if connection.api == api => connection,
            _ => Connection { session: Client::new(&api)?.session(SessionOptions::default()), api, changes: None },
        };
        let mut answers = Vec::new();
        for call in calls {
            answers.push(connection.make(call).await.unwrap_or_else(|error| json!({ "error": error.to_string() })));
        }
        // A line without calls ends the connection.
        kept = (!answers.is_empty()).then_some(connection);
        println!("{}", Value::Array(answers));
    }
    Ok(())
}

impl Connection {
    async fn make(&mut self, call: Call) -> Answer {
        let session = &self.session;
        let options = WriteOptions::default();
        let written = match call {
            Call::Put(name, fields) => session.put(&name.parse()?, fields, &options)?,
            Call::Patch(name, fields) => session.patch(&name.parse()?, Body::merge_patch(fields.into()), &options)?,
            Call::Incr(name, field) => session.incr(&name.parse()?, &field, 1, &options)?,
            Call::Add(name, field, element) => session.add(&name.parse()?, &field, element, &options)?,
            Call::Splice(name, field, at, text) => {
                session.edit(&name.parse()?, vec![Edit::replace_range(field, at..at, text)], &options)?
            }
            Call::Delete([name]) => session.delete(&name.parse()?, &options)?,
            Call::Get(name, field) => return get(session, &name.parse()?, &field).await,
            Call::Update(name, field, value) => return update(session, &name.parse()?, &field, &value).await,
            Call::Find(collection, field, value) => return find(session, &collection, &field, &value).await,
            Call::Top(collection, field) => return top(session, &collection, &field).await,
            Call::Nearest(collection, vector) => return nearest(session, &collection, vector).await,
            Call::Snapshot([prefix]) => return Ok(until_synced(&mut session.subscribe(&prefix, None)).await?.into()),
            Call::Notify(name, fields) => return self.notify(&name, fields).await,
            Call::Lock([name]) => return lock(session, &name).await,
            Call::Push(queue, payload) => return push(session, &queue, payload).await,
            Call::Take([queue]) => return take(session, &queue).await,
            Call::Send(to, body) => return send(session, &to, body).await,
            Call::Receive([name]) => return receive(session, &name).await,
        };
        written.await?;
        Ok(Value::Null)
    }

    async fn notify(&mut self, name: &str, fields: Fields) -> Answer {
        let mut changes = match self.changes.take() {
            Some(changes) => changes,
            None => {
                let mut changes = self.session.subscribe(name.split('/').next().unwrap_or(name), None);
                until_synced(&mut changes).await?;
                changes
            }
        };
        self.session.put(&name.parse()?, fields, &WriteOptions::default())?.await?;
        let Some(Change::Update(document)) = changes.try_next().await? else { return Err("no update came".into()) };
        self.changes = Some(changes);
        Ok(document.id.into())
    }
}

/// Returns the number of documents.
async fn until_synced(changes: &mut Subscription<Change>) -> Result<usize, folkmoot_client::SessionError> {
    let mut documents = 0;
    while let Some(Change::Enter(_)) = changes.try_next().await? {
        documents += 1;
    }
    Ok(documents)
}

async fn get(session: &Session, address: &Address, field: &str) -> Answer {
    let document = session.get(address).await?;
    Ok(document.and_then(|mut document| document.fields.remove(field)).into())
}

async fn update(session: &Session, address: &Address, field: &str, value: &Value) -> Answer {
    let change = |fields: &mut Fields| {
        fields.insert(field.to_owned(), value.clone());
    };
    session.update(address, change, &WriteOptions::default()).await?;
    Ok(Value::Null)
}

async fn find(session: &Session, collection: &str, field: &str, value: &Value) -> Answer {
    let search = Search { filter: Some(format!("{field} == {value}")), ..Search::default() };
    let ids: Vec<String> = session.find(collection, &search).map_ok(|document| document.id).try_collect().await?;
    Ok(ids.into())
}

async fn top(session: &Session, collection: &str, field: &str) -> Answer {
    let query = Query::default().sort(format!("-{field}")).limit(10);
    let found = session.collection::<Value>(collection)?.find(query).await?;
    Ok(found.into_iter().map(|(id, _)| id).collect())
}

async fn nearest(session: &Session, collection: &str, vector: Value) -> Answer {
    let found = session.nearest(collection, &NearestQuery::of(serde_json::from_value(vector)?)).await?;
    Ok(found.items.into_iter().next().map(|best| best.document.id).into())
}

async fn lock(session: &Session, name: &str) -> Answer {
    Ok(session.lock(name).run(&LockOptions::of("rust"), |_| async { true }).await?.into())
}

async fn push(session: &Session, queue: &str, payload: Value) -> Answer {
    session.push(queue, &TaskSpec { queue: queue.to_owned(), payload, ..TaskSpec::default() })?.await?;
    Ok(Value::Null)
}

async fn take(session: &Session, queue: &str) -> Answer {
    let claim =
        session.queue(queue).claim(&WorkOptions::of("rust"), Duration::ZERO).await?.ok_or("no task is ready")?;
    let payload = claim.task().payload.clone();
    claim.complete(Value::Null).await?;
    Ok(payload)
}

async fn send(session: &Session, to: &str, body: Value) -> Answer {
    session.send(&NewMessage::new(to, body))?.await?;
    Ok(Value::Null)
}

async fn receive(session: &Session, name: &str) -> Answer {
    let inbox = session.inbox(name);
    let first = inbox.subscribe(None).try_next().await?;
    let Some(InboxItem::Message(message)) = first else { return Err("no message came".into()) };
    inbox.acknowledge(&message.position)?.await?;
    Ok(message.body)
}
