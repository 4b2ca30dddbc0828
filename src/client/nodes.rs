//! Sends the requests of a session to its nodes, with the clock of all that it has read or written.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use folkmoot_handles::background::InFlight;
use reqwest::Method;
use tokio::sync::watch;
use tokio::time::sleep;

use super::retry::{Retry, SessionClock, locked};
use super::rotation::Verdict;
use super::{Answer, Body, Client, Error, ProblemKind, RequestOptions, SessionError, SessionOptions};

#[derive(Debug)]
pub(super) struct Request {
    pub method: Method,
    pub path: String,
    pub body: Option<Body>,
    pub options: RequestOptions,
}

impl Request {
    pub(super) fn get(path: String) -> Self {
        Self { method: Method::GET, path, body: None, options: RequestOptions::default() }
    }

    /// True if the request changes nothing, so that it is safe to repeat.
    pub(super) fn is_read(&self) -> bool {
        self.method == Method::GET || self.path.starts_with("/v1/nearest/") || self.path == "/v1/results"
    }

    /// True for a write of quorum fields. The voters do not recognise its repeat.
    pub(super) fn is_decision(&self) -> bool {
        self.path.split(['?', '&']).any(|parameter| parameter == "durability=quorum")
    }
}

#[derive(Debug)]
pub(super) struct Nodes {
    /// Its rotation belongs to the session.
    pub client: Client,
    pub options: SessionOptions,
    /// The clock of all that the session has read or written.
    pub session_clock: Arc<Mutex<SessionClock>>,
    pub is_closed: watch::Sender<bool>,
    /// The releases and withdrawals that dropped guards and futures have left.
    pub cleanups: InFlight,
}

impl Nodes {
    pub(super) fn new(client: &Client, options: SessionOptions) -> Self {
        let client = client.with_own_rotation();
        let is_closed = watch::Sender::new(false);
        Self { client, options, session_clock: Arc::default(), is_closed, cleanups: InFlight::default() }
    }

    pub(super) fn clock(&self) -> Option<String> {
        locked(&self.session_clock).clock.clone()
    }

    pub(super) fn retry(&self) -> Retry {
        Retry::new(self.options, self.client.rotation.len())
    }

    pub(super) async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// One attempt at one node, whose answer advances the session's clock.
    pub(super) async fn send(
        &self,
        node: usize,
        request: &Request,
        clock: Option<String>,
        number: Option<&str>,
    ) -> Result<Answer, Error> {
        let client = self.client.at(node);
        let sent = client.exchange(request, clock.as_deref(), number);
        let outcome = client.attempt(node, self.options.timeout, sent).await;
        locked(&self.session_clock).on_outcome(clock.as_deref(), &outcome);
        outcome
    }

    /// Tries each node, and goes on only while one is behind the session. Only a read is repeated after a node may have
    /// received it.
    pub(super) async fn ask(&self, request: &Request) -> Result<Answer, SessionError> {
        let rotation = &self.client.rotation;
        let ask = |node| self.ask_at(node, request);
        let mut retry = self.retry();
        let start = Instant::now();
        loop {
            let mut failures = match rotation.in_turn(rotation.len(), ask, verdict).await {
                Ok(outcome) => return outcome,
                Err(failures) => failures,
            };
            // Allow one extra attempt if the first got no answer. It may have used an idle connection that was broken.
            if !matches!(failures[0], SessionError::Refused(_)) && start.elapsed() < self.options.timeout {
                match rotation.in_turn(1, ask, verdict).await {
                    Ok(outcome) => return outcome,
                    Err(extra) => failures.extend(extra),
                }
            }
            if *self.is_closed.borrow() {
                return Err(closed());
            }
            let Some(pause) = retry.pause_to_catch_up(&failures, &self.session_clock)? else {
                return Err(most_telling(failures));
            };
            sleep(pause).await;
        }
    }

    async fn ask_at(&self, node: usize, request: &Request) -> Result<Answer, SessionError> {
        if *self.is_closed.borrow() {
            return Err(closed());
        }
        match self.send(node, request, self.clock(), None).await.map_err(SessionError::from) {
            Err(SessionError::OutcomeUnknown(cause)) if request.is_read() => Err(SessionError::Unavailable(cause)),
            outcome => outcome,
        }
    }

    /// Like [`Nodes::ask`], but waits through an outage as a queued write does.
    pub(super) async fn read_through_outage(&self, request: Request) -> Result<Answer, SessionError> {
        let mut retry = self.retry();
        loop {
            match self.ask(&request).await {
                Err(error) if error.is_temporary() && !error.is_lasting() && !*self.is_closed.borrow() => {
                    sleep(retry.pause(&error)).await;
                }
                outcome => return outcome,
            }
        }
    }
}

fn verdict(error: &SessionError) -> Verdict {
    match error {
        SessionError::OutcomeUnknown(_) => Verdict::Leave,
        _ if error.is_temporary() => Verdict::PassOn,
        _ => Verdict::Stay,
    }
}

fn most_telling(mut failures: Vec<SessionError>) -> SessionError {
    let no_quorum = failures.iter().position(|error| error.kind() == Some(ProblemKind::NoQuorum));
    let lasting = failures.iter().position(SessionError::is_lasting);
    failures.swap_remove(no_quorum.or(lasting).unwrap_or(failures.len() - 1))
}

pub(super) fn closed() -> SessionError {
    SessionError::Unavailable("the session is closed".to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::any;
    use futures_util::future::join_all;

    use super::*;
    use crate::http::tests::serve;
    use crate::writes::Writes;
    use crate::{Priority, Target};

    fn client_of(nodes: &[Client]) -> Client {
        let addresses = nodes.iter().map(|node| node.api().to_owned()).collect();
        Client::of(&Target { addresses, ..Target::default() }).unwrap()
    }

    /// A node that answers with its number. Only node 2 has the data of the clock.
    async fn node(number: usize, is_lost: Arc<AtomicBool>) -> Client {
        let answer = move |headers: HeaderMap| async move {
            let code = match number {
                2 if is_lost.load(Ordering::Relaxed) => "busy",
                0 | 1 if headers.contains_key("folkmoot-clock") => "behind",
                _ => return (StatusCode::OK, number.to_string()),
            };
            (StatusCode::SERVICE_UNAVAILABLE, format!(r#"{{"type":"urn:folkmoot:problem:{code}","title":"No"}}"#))
        };
        serve(Router::new().route("/x", any(answer)).route("/v1/ticket", any(async || r#"{"ticket":"t"}"#))).await
    }

    #[tokio::test]
    async fn a_write_that_cannot_succeed_ends_without_a_pause() {
        // The status, the code, the member `applied`, whether the write is refused, and its attempts at two nodes.
        for (status, code, applied, is_refused, expected) in [
            (507, "memory-full", None, true, 2),
            (507, "storage-full", Some(false), true, 2),
            (500, "storage", Some(false), true, 2),
            (503, "fenced", None, true, 2),
            (502, "no-embeddings", None, true, 2),
            (422, "does-not-fit", None, true, 1),
            (507, "storage-full", Some(true), false, 1),
            (504, "not-replicated", None, false, 1),
            (500, "internal", None, false, 2),
        ] {
            let kind = format!("urn:folkmoot:problem:{code}");
            let problem = serde_json::json!({ "type": kind, "title": "No", "applied": applied }).to_string();
            let attempts = Arc::new(AtomicUsize::new(0));
            let counted = attempts.clone();
            let refuse = move || async move {
                counted.fetch_add(1, Ordering::Relaxed);
                (StatusCode::from_u16(status).unwrap(), problem)
            };
            let routes = Router::new().route("/x", any(refuse)).route("/v1/ticket", any(async || r#"{"ticket":"t"}"#));
            let nodes = Nodes::new(&client_of(&vec![serve(routes).await; 2]), SessionOptions::default());
            let request = Request { method: Method::PUT, ..Request::get("/x".to_owned()) };
            let write = Writes::start(Arc::new(nodes)).add::<()>(request, Priority::Normal).unwrap();
            let error = tokio::time::timeout(Duration::from_secs(30), write).await.expect(code).unwrap_err();
            assert_eq!((error.code().is_some(), attempts.load(Ordering::Relaxed)), (is_refused, expected), "{code}");
        }
    }

    #[tokio::test]
    async fn the_clock_is_forgotten_only_after_each_node_has_failed() {
        let is_lost = Arc::new(AtomicBool::new(false));
        let clients = join_all((0..3).map(|number| node(number, is_lost.clone()))).await;
        let options = SessionOptions { failover_wait: Duration::ZERO, stale_reads: true, ..SessionOptions::default() };
        for (is_write, lost) in [(false, false), (false, true), (true, false), (true, true)] {
            is_lost.store(lost, Ordering::Relaxed);
            let nodes = Arc::new(Nodes::new(&client_of(&clients), options));
            let request = Request::get("/x".to_owned());
            locked(&nodes.session_clock).advance(None, Some("new"));
            let number: usize = match is_write {
                true => Writes::start(nodes)
                    .add(Request { method: Method::PUT, ..request }, Priority::Normal)
                    .unwrap()
                    .await
                    .unwrap(),
                false => serde_json::from_slice(&nodes.ask(&request).await.unwrap().body).unwrap(),
            };
            assert_eq!(number == 2, !lost, "is_write: {is_write}");
        }
    }
}
