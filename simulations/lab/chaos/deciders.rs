//! The workload `decide`: clients write a quorum field over HTTP. Some writes first test its current value.
//!
//! Every value is written only once. So the result of a read identifies one decision.

use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_sim::decisions::{DOCUMENTS, FIELD, name};
use folkmoot_sim::rng::Rng;
use folkmoot_terminal::exit::Error;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};

use crate::chaos::history::{Answer, RecordedRequest, Recorder};
use crate::chaos::stage::Stage;
use crate::chaos::verdict::Verdict;
use crate::documents;
use crate::documents::put;

#[derive(Debug)]
pub struct Deciders(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    rng: Rng,
    /// For each document, the highest version that any client has received so far.
    latest: [u64; DOCUMENTS],
    /// For each client and document, the last value that the client has seen.
    seen: BTreeMap<(usize, usize), Option<String>>,
    /// Maps each attempted write (document and value) to the version that the node returned. If the node repeated the
    /// request, the version can belong to a later write.
    asked: BTreeMap<(usize, String), Option<u64>>,
    /// The value that replaced each tested value.
    replaced: BTreeMap<String, String>,
    requests: u64,
    reads: usize,
    writes: usize,
    tests: usize,
    failed: usize,
    wrong: Vec<String>,
    broken_tests: Vec<String>,
}

#[derive(Debug)]
struct Set {
    value: String,
    /// The value that the write expects, if it has a test.
    test: Option<String>,
}

/// Creates the schema and the documents.
pub async fn prepare(node: &Client) -> Result<(), Error> {
    let schema = json!({ "fields": { FIELD: { "type": "quorum" } } });
    node.call::<Value>(Method::PUT, "/v1/schemas/decided", &schema).await?;
    let documents = (0..DOCUMENTS).map(|document| put(&name(document), json!({ "n": document })));
    documents::send(node, &documents.collect::<Vec<_>>(), "local").await?;
    Ok(())
}

impl Deciders {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(State { rng: Rng::of(seed, "decisions"), ..State::default() }))
    }

    /// Lets one client read or write one document. Returns a description, and `true` if it succeeded.
    pub async fn act(&self, client: usize, node: &Client, recorder: &Recorder) -> (String, bool) {
        let (at, set, known) = self.0.lock().next_request(client);
        let (did, done) = match &set {
            None => (format!("asks a quorum for {}", name(at)), read(recorder, node, at).await),
            Some(set) => (format!("has {} decided as {}", name(at), set.value), write(recorder, node, at, set).await),
        };
        let is_done = done.is_ok();
        self.0.lock().on_answer(client, at, set, known, done);
        (did, is_done)
    }

    /// Reads every document at every node, and evaluates the history. Returns the verdicts and a summary, or `None` if
    /// no client asked for a decision.
    pub async fn evaluate(&self, stage: &Stage, recorder: &Recorder) -> Option<(Vec<Verdict>, String)> {
        if self.0.lock().requests == 0 {
            return None;
        }
        for at in 0..DOCUMENTS {
            let known = self.0.lock().latest[at];
            for node in stage.driver.running() {
                let answer = read(recorder, &node.client, at).await;
                let mut state = self.0.lock();
                match answer {
                    Ok((value, _)) => state.read(at, known, value.as_deref()),
                    Err(error) => {
                        state.wrong.push(format!("{} cannot read the decision on {}: {error}", node.name, name(at)));
                    }
                }
            }
        }
        let state = self.0.lock();
        let State { requests, reads, writes, failed, .. } = &*state;
        let idle = (writes + reads == 0).then(|| format!("none of {requests} requests succeeded"));
        let verdicts = vec![
            Verdict::new("decisions: one history", writes + reads, state.wrong.clone()),
            Verdict::new("decisions: tested values are current", state.tests, state.broken_tests.clone()),
            Verdict::new("decisions: some requests succeed", writes + reads, idle.into_iter().collect()),
        ];
        let text = format!("decisions: {writes} writes and {reads} reads done, {failed} not done or unknown");
        Some((verdicts, text))
    }
}

/// The value of a document, and the version if the answer names it.
type Decided = (Option<String>, Option<u64>);

async fn read(recorder: &Recorder, node: &Client, document: usize) -> Result<Decided, Error> {
    match recorder.send(node, &name(document), RecordedRequest::Read { consistency: "quorum".to_owned() }).await? {
        Answer::Value { value } => Ok((value, None)),
        answer => Err(Error::Failed(format!("a read has no value: {}", json!(answer)))),
    }
}

async fn write(recorder: &Recorder, node: &Client, document: usize, set: &Set) -> Result<Decided, Error> {
    let request = RecordedRequest::Write { value: set.value.clone(), test: set.test.clone() };
    match recorder.send(node, &name(document), request).await? {
        Answer::Written { version: Some(version) } => Ok((Some(set.value.clone()), Some(version))),
        answer => Err(Error::Failed(format!("a decision has no version: {}", json!(answer)))),
    }
}

impl State {
    /// Chooses a random request. Returns the document, the write (`None` for a read), and the highest version known so
    /// far.
    fn next_request(&mut self, client: usize) -> (usize, Option<Set>, u64) {
        let document = self.rng.index(DOCUMENTS);
        self.requests += 1;
        let known = self.latest[document];
        if self.rng.happens(0.15) {
            return (document, None, known);
        }
        let value = format!("c{client}-{}", self.requests);
        // A patch cannot test a field that does not exist.
        let test = self.seen.get(&(client, document)).cloned().flatten();
        let test = test.filter(|_| self.rng.happens(0.5));
        self.asked.insert((document, value.clone()), None);
        (document, Some(Set { value, test }), known)
    }

    fn on_answer(&mut self, client: usize, at: usize, set: Option<Set>, known: u64, answer: Result<Decided, Error>) {
        let Ok((value, version)) = answer else {
            self.failed += 1;
            return;
        };
        match set.zip(version) {
            Some((set, version)) => self.written(at, known, version, set),
            None => self.read(at, known, value.as_deref()),
        }
        self.seen.insert((client, at), value);
    }

    fn written(&mut self, at: usize, known: u64, version: u64, Set { value, test }: Set) {
        self.writes += 1;
        if version <= known {
            self.wrong
                .push(format!("{} was decided as version {version}, but version {known} was already known", name(at)));
        }
        self.latest[at] = self.latest[at].max(version);
        self.asked.insert((at, value.clone()), Some(version));
        let Some(test) = test else { return };
        self.tests += 1;
        // Each value is written once. So at most one write that tests for this value can succeed.
        if let Some(other) = self.replaced.insert(test.clone(), value.clone()) {
            self.broken_tests.push(format!("{other} and {value} both replaced {test} in {}", name(at)));
        }
    }

    fn read(&mut self, at: usize, known: u64, value: Option<&str>) {
        self.reads += 1;
        let name = name(at);
        let wrong = match value.map(|value| (value, self.asked.get(&(at, value.to_owned())))) {
            None if known > 0 => format!("{name} reads as empty, but version {known} was already known"),
            Some((value, None)) => format!("{name} reads {value}, which nobody wrote"),
            Some((_, Some(Some(version)))) if *version < known => {
                format!("{name} reads version {version}, but version {known} was already known")
            }
            _ => return,
        };
        self.wrong.push(wrong);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inconsistent_history_is_found() {
        let set = |value: &str, test: Option<&str>| Set { value: value.into(), test: test.map(String::from) };
        let mut state = State::default();
        state.written(0, 0, 1, set("a", None));
        state.written(0, 1, 2, set("b", Some("a")));
        state.read(0, 2, Some("b"));
        assert_eq!((state.wrong.len(), state.broken_tests.len()), (0, 0));
        state.read(0, 2, Some("a"));
        state.read(0, 2, None);
        state.read(0, 2, Some("x"));
        state.written(0, 2, 2, set("c", None));
        assert_eq!(state.wrong.len(), 4, "{:?}", state.wrong);
        state.written(0, 2, 3, set("d", Some("a")));
        assert_eq!(state.broken_tests, ["b and d both replaced a in decided/d0"]);
    }
}
