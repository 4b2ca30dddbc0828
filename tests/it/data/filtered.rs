//! Filtered watches over HTTP: with broken connections, and across a restart of the node.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use folkmoot_client::{Client, Watch, WatchOptions};
use folkmoot_contract::{Durability, Event};
use folkmoot_core::document::Edit;
use folkmoot_node::{DocumentWrite, Node, WriteBody};
use folkmoot_sim::rng::Rng;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::harness::{Cluster, Http, LIMIT};

const RUNS: u64 = 1_000;
const STEPS: usize = 14;
/// Shorter than the pause between keep-alives, which would wake a watch that sleeps by mistake.
const EVENT_TIMEOUT: Duration = Duration::from_secs(9);
/// `n > 4`. The model has its own form of this filter: see [`Run::scan`].
const FILTER: &str = "n%20%3E%204";

/// A server-sent event. A keep-alive has only an id.
struct Message {
    id: Option<String>,
    name: String,
    data: String,
}

/// Splits chunks of any size into events.
#[derive(Default)]
struct Parser(Vec<u8>);

impl Parser {
    fn feed(&mut self, bytes: &[u8]) -> Vec<Message> {
        self.0.extend(bytes);
        let mut messages = Vec::new();
        while let Some(end) = self.0.windows(2).position(|pair| pair == b"\n\n") {
            let text = String::from_utf8(self.0.drain(..end + 2).collect()).unwrap();
            let line = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned);
            let name = line("event: ").unwrap_or_default();
            let data = line("data: ").unwrap_or_default();
            messages.push(Message { id: line("id: "), name, data });
        }
        messages
    }
}

/// One watch of its own collection. The reader is as simple as `curl`: it knows only the id of its last event.
struct Run<'a> {
    node: &'a Node,
    http: &'a Http,
    collection: String,
    rng: Rng,
    stream: Option<(reqwest::Response, Parser)>,
    /// A connection that the reader has given up, while the node thinks that it still works.
    abandoned: Option<reqwest::Response>,
    received: VecDeque<Message>,
    last_id: Option<String>,
    mirror: BTreeMap<String, Value>,
    /// The result of [`Run::scan`] after the last write.
    matching: BTreeMap<String, Value>,
    /// The matching states that each document has had, from the last one that the reader got.
    states: BTreeMap<String, Vec<Value>>,
    is_synced: bool,
    resumes: u64,
    /// For the message of a failure.
    trace: Vec<String>,
}

impl Run<'_> {
    async fn run(&mut self) {
        for _ in 0..self.rng.below(4) {
            self.change().await;
        }
        for _ in 0..STEPS {
            match self.rng.below(10) {
                0..=4 => self.change().await,
                5..=7 if self.is_behind() => drop(self.receive().await),
                8..=9 => self.disconnect().await,
                _ => tokio::task::yield_now().await,
            }
        }
        // Events after this one show the final state. So when the mirror is right, no further event may come.
        self.write("end", put(json!({ "n": 9 }))).await;
        while self.is_behind() {
            self.receive().await;
        }
        self.write("end", WriteBody::Delete).await;
        assert_eq!(self.receive().await, "leave end", "{:#?}", self.trace);
        assert_eq!(self.mirror, self.scan(), "{:#?}", self.trace);
    }

    /// The fields and the siblings of each matching document.
    fn scan(&self) -> BTreeMap<String, Value> {
        let documents = self.node.list(&self.collection, "", None, 100).unwrap().0.into_iter();
        let documents = documents.map(|(id, resolved)| (id, json!([resolved.view.fields, resolved.view.siblings])));
        documents.filter(|(_, state)| state[0]["n"].as_u64().is_some_and(|n| n > 4)).collect()
    }

    fn is_behind(&self) -> bool {
        !self.is_synced || self.mirror != self.matching
    }

    async fn change(&mut self) {
        let id = self.rng.below(3).to_string();
        let n = self.rng.below(10);
        let body = match self.rng.below(12) {
            0..=1 => WriteBody::Delete,
            2..=3 => {
                let values = vec![json!(n), json!(self.rng.below(10))];
                WriteBody::Edits(vec![Edit::Siblings { field: "n".into(), key: None, values }])
            }
            4 => {
                let field = json!({ "type": "contested", "resolver": if n < 5 { "min" } else { "max" } });
                let schema = put(json!({ "definition": { "fields": { "n": field } } }));
                return self.write_at(format!("schemas/{}", self.collection), schema).await;
            }
            _ => put(json!({ "n": n, "step": self.trace.len() })),
        };
        if matches!(body, WriteBody::Put(_))
            || self.node.read(&self.name(&id).parse().unwrap()).unwrap().document.is_some()
        {
            self.write(&id, body).await;
        }
    }

    fn name(&self, id: &str) -> String {
        format!("{}/{id}", self.collection)
    }

    async fn write(&mut self, id: &str, body: WriteBody) {
        self.write_at(self.name(id), body).await;
    }

    async fn write_at(&mut self, name: String, body: WriteBody) {
        self.trace.push(format!("write {name} {body:?}"));
        self.node.write(vec![DocumentWrite::new(name.parse().unwrap(), body)], Durability::Memory).await.unwrap();
        self.matching = self.scan();
        for (id, state) in &self.matching {
            let states = self.states.entry(id.clone()).or_default();
            states.extend((states.last() != Some(state)).then(|| state.clone()));
        }
    }

    /// Breaks the connection. If an event is due, the break comes at a random byte of the next chunk.
    async fn disconnect(&mut self) {
        let is_due = self.received.is_empty() && self.is_behind();
        let Some((mut response, mut parser)) = self.stream.take() else { return };
        self.received.clear();
        if is_due {
            let bytes = timeout(EVENT_TIMEOUT, response.chunk()).await.unwrap().unwrap().unwrap();
            for message in parser.feed(&bytes[..self.rng.index(bytes.len() + 1)]) {
                self.handle(&message);
            }
        }
        self.trace.push(format!("disconnect at {:?}", self.last_id));
        self.abandoned = self.rng.happens(0.5).then_some(response);
    }

    /// Handles messages up to the next event that changes the mirror, or up to `synced`.
    async fn receive(&mut self) -> String {
        loop {
            while let Some(message) = self.received.pop_front() {
                if let Some(line) = self.handle(&message) {
                    return line;
                }
            }
            if self.stream.is_none() {
                let headers: Vec<_> = self.last_id.iter().map(|id| ("last-event-id", id.as_str())).collect();
                let path = format!("/v1/watch?prefix={}&where={FILTER}", self.collection);
                let response = self.http.open(&path, &headers).await;
                assert_eq!(response.status(), 200, "{:#?}", self.trace);
                self.resumes += headers.len() as u64;
                self.stream = Some((response, Parser::default()));
            }
            let (response, parser) = self.stream.as_mut().unwrap();
            let Ok(Ok(Some(bytes))) = timeout(EVENT_TIMEOUT, response.chunk()).await else {
                panic!("an event is missing: {:?}, {:#?}", self.mirror, self.trace);
            };
            self.received.extend(parser.feed(&bytes));
        }
    }

    /// Checks that an event fits the earlier ones, and that it shows a state that has existed.
    fn handle(&mut self, message: &Message) -> Option<String> {
        self.trace.push(format!("{} {}", message.name, message.data));
        self.last_id.clone_from(&message.id);
        let data: Value = serde_json::from_str(&message.data).unwrap_or_default();
        let id = data["id"].as_str().unwrap_or_default();
        let fits = match message.name.as_str() {
            "ready" | "" => return None,
            "synced" => !std::mem::replace(&mut self.is_synced, true) && data["documents"] == self.mirror.len(),
            "leave" => self.mirror.remove(id).is_some(),
            "enter" | "update" => {
                let states = self.states.entry(id.to_owned()).or_default();
                let state = json!([data["fields"], data["siblings"]]);
                let at = states.iter().position(|known| *known == state);
                states.drain(..at.unwrap_or(0));
                let before = self.mirror.insert(id.to_owned(), state.clone());
                at.is_some() && before != Some(state) && before.is_some() == (message.name == "update")
            }
            _ => false,
        };
        assert!(fits, "the last event is wrong: {:#?}", self.trace);
        Some(format!("{} {id}", message.name))
    }
}

fn put(fields: Value) -> WriteBody {
    WriteBody::Put(fields.as_object().unwrap().clone())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_filtered_watch_misses_and_invents_nothing_in_random_runs_with_disconnects() {
    let mut resumes = 0;
    // Each schema makes later schemas slower to declare, so a node serves only some of the runs.
    for first in (0..RUNS).step_by(100) {
        let node = Node::builder().start().await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = Http::new(&format!("http://{}", listener.local_addr().unwrap()));
        let stopping = node.clone();
        let stopping = async move { stopping.stopping().await };
        let api = tokio::spawn(folkmoot_server::serve(node.clone(), listener, Default::default(), stopping));
        for seed in first..first + 100 {
            let collection = format!("seed-{seed}");
            let rng = Rng::new(seed);
            let trace = vec![format!("seed {seed}")];
            let node = &node;
            let http = &http;
            let is_synced = false;
            let mut run = Run {
                node,
                http,
                collection,
                rng,
                stream: None,
                abandoned: None,
                received: VecDeque::new(),
                last_id: None,
                mirror: BTreeMap::new(),
                matching: BTreeMap::new(),
                states: BTreeMap::new(),
                is_synced,
                resumes,
                trace,
            };
            run.run().await;
            resumes = run.resumes;
        }
        node.shutdown().await.unwrap();
        api.await.unwrap().unwrap();
    }
    assert!(resumes > RUNS, "only {resumes} resumes");
}

async fn expect(watch: &mut Watch, wanted: &[&str]) {
    for wanted in wanted {
        let event: Event = timeout(LIMIT, watch.next()).await.unwrap().unwrap();
        let event = json!(event);
        let subject = event["id"].as_str().map_or_else(|| event["documents"].to_string(), str::to_owned);
        assert_eq!(format!("{} {subject}", event["event"].as_str().unwrap()), *wanted);
    }
}

#[tokio::test]
async fn after_a_restart_the_client_gets_only_the_differences_and_an_old_position_is_refused() {
    let mut cluster = Cluster::start(1).await;
    for id in ["changed", "left", "same"] {
        cluster[0].http.put(&format!("c/{id}"), json!({ "n": 5 })).await.ok();
    }
    let options = WatchOptions { prefix: Some("c".into()), filter: Some("n > 4".into()), ..WatchOptions::default() };
    let mut watch = Client::new(&cluster[0].http.base).unwrap().watch(options);
    expect(&mut watch, &["enter changed", "enter left", "enter same", "synced 3"]).await;
    let position = cluster[0].cli(&["watch", "c", "--where", "n > 4", "--limit", "1", "--json"]).await.json();
    let resume = ["watch", "c", "--where", "n > 4", "--limit", "2", "--since", position["position"].as_str().unwrap()];
    assert_eq!(cluster[0].cli(&resume).await.ok(), "enter\tc/left\t{\"n\":5}\nenter\tc/same\t{\"n\":5}\n");

    cluster[0].kill();
    cluster.restart(0).await;
    for (name, n) in [("c/changed", 6), ("c/left", 0), ("c/new", 5)] {
        cluster[0].http.put(name, json!({ "n": n })).await.ok();
    }
    expect(&mut watch, &["update changed", "enter new", "leave left", "synced 3"]).await;
    cluster[0].http.delete("c/same").await.ok();
    expect(&mut watch, &["leave same"]).await;
    assert!(cluster[0].cli(&resume).await.failed(1).contains("cannot resume this filtered watch"));
    assert!(cluster[0].cli(&["watch", "c", "--where", "n = 4"]).await.failed(2).contains("column 3"));
    assert!(cluster[0].cli(&["watch", "c", "--where", "m > 4"]).await.failed(2).contains("fields: n"));
    for query in ["where=true", "prefix=c&where=true&from=-1h", "prefix=c&where=true&conflicts=true"] {
        cluster[0].http.get(&format!("/v1/watch?{query}")).await.refused(400, "bad-parameter");
    }
}
