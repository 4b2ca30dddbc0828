//! Sends the requests of a session to its nodes, and moves to the next node after a failure.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use folkmoot_handles::background::InFlight;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use reqwest::Method;
use tokio::sync::watch;

use super::http::is_read;
use super::retry::{Retry, SessionClock, locked};
use super::{Answer, Body, Client, Error, ProblemKind, RequestOptions, SessionError, SessionOptions};

/// After this time without an answer, the session checks that the node still runs.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The time limit of that check. Even a busy node answers it at once.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const HANGS: &str = "it hangs, and another node runs";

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

    /// True for a write of quorum fields. The voters do not recognise its repeat.
    pub(super) fn is_decision(&self) -> bool {
        self.path.split(['?', '&']).any(|parameter| parameter == "durability=quorum")
    }
}

#[derive(Debug)]
pub(super) struct Nodes {
    /// One client for each node. There is at least one.
    pub clients: Vec<Client>,
    pub options: SessionOptions,
    /// The clock of all that the session has read or written.
    pub session_clock: Mutex<SessionClock>,
    pub is_closed: watch::Sender<bool>,
    /// The releases and withdrawals that dropped guards and futures have left.
    pub cleanups: InFlight,
    current: AtomicUsize,
    /// For each node, the end of its last check, and whether it hung. All waiting requests share one check.
    checks: Vec<tokio::sync::Mutex<Option<(Instant, bool)>>>,
}

impl Nodes {
    pub(super) fn new(clients: Vec<Client>, options: SessionOptions) -> Self {
        let is_closed = watch::Sender::new(false);
        let checks = clients.iter().map(|_| tokio::sync::Mutex::default()).collect();
        Self {
            clients,
            options,
            checks,
            session_clock: Mutex::default(),
            is_closed,
            cleanups: InFlight::default(),
            current: AtomicUsize::new(0),
        }
    }

    pub(super) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    pub(super) fn clock(&self) -> Option<String> {
        locked(&self.session_clock).clock.clone()
    }

    pub(super) fn retry(&self) -> Retry {
        Retry::new(self.options, self.clients.len())
    }

    pub(super) async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// Returns the node after `node`. New requests start there too.
    pub(super) fn leave(&self, node: usize) -> usize {
        let following = (node + 1) % self.clients.len();
        let _ = self.current.compare_exchange(node, following, Ordering::Relaxed, Ordering::Relaxed);
        following
    }

    /// One attempt at one node, whose answer advances the session's clock. It ends early if this node hangs while
    /// another node answers.
    pub(super) async fn send(
        &self,
        node: usize,
        request: &Request,
        clock: Option<String>,
        number: Option<&str>,
    ) -> Result<Answer, Error> {
        let client = &self.clients[node];
        let options = RequestOptions { clock, ..request.options.clone() };
        let sent = client.exchange(request.method.clone(), &request.path, request.body.clone(), &options, number);
        let cause = tokio::select! {
            biased;
            outcome = sent => {
                locked(&self.session_clock).on_outcome(options.clock.as_deref(), &outcome);
                return outcome;
            }
            () = tokio::time::sleep(self.options.timeout) => "nothing came in time",
            () = self.until_hung(node) => HANGS,
        };
        Err(Error::NoAnswer { api: client.api().to_owned(), cause: cause.to_owned(), is_write: true })
    }

    /// Tries each node, and goes on only while one is behind the session. Only a read is repeated after a node may have
    /// received it.
    pub(super) async fn ask(&self, request: &Request) -> Result<Answer, SessionError> {
        let mut node = self.current();
        let mut failures = Vec::new();
        let mut retry = self.retry();
        let start = Instant::now();
        loop {
            if *self.is_closed.borrow() {
                return Err(SessionError::Unavailable("the session is closed".to_owned()));
            }
            let error = match self.send(node, request, self.clock(), None).await.map_err(SessionError::from) {
                Err(SessionError::OutcomeUnknown(cause)) if is_read(&request.method, &request.path) => {
                    SessionError::Unavailable(cause)
                }
                Err(error) if error.is_temporary() => error,
                result => return result,
            };
            node = self.leave(node);
            if matches!(error, SessionError::OutcomeUnknown(_)) {
                return Err(error);
            }
            failures.push(error);
            // Allow one extra attempt if the first got no answer. It may have used an idle connection that was broken.
            let has_extra = !matches!(failures[0], SessionError::Refused(_)) && start.elapsed() < self.options.timeout;
            if failures.len() < self.clients.len() + usize::from(has_extra) {
                continue;
            }
            if !retry.wait_for_catch_up(&failures, &self.session_clock).await? {
                let no_quorum = failures.iter().position(|error| error.kind() == Some(ProblemKind::NoQuorum));
                let telling = no_quorum
                    .or_else(|| failures.iter().position(SessionError::is_lasting))
                    .unwrap_or(failures.len() - 1);
                return Err(failures.swap_remove(telling));
            }
            failures.clear();
        }
    }

    /// Like [`Nodes::ask`], but waits through an outage as a queued write does. It is for the reads of an update.
    pub(super) async fn read_through_outage(&self, path: String) -> Result<Answer, SessionError> {
        let request = Request::get(path);
        let mut retry = self.retry();
        loop {
            match self.ask(&request).await {
                Err(error) if error.is_temporary() && !error.is_lasting() && !*self.is_closed.borrow() => {
                    retry.pause(&error).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// True if a node other than `besides` answers. Otherwise this host may be offline.
    pub(super) async fn any_answers(&self, besides: Option<usize>) -> bool {
        let others = (0..self.clients.len()).filter(|node| Some(*node) != besides);
        let probes: FuturesUnordered<_> = others.map(|node| self.answers(node)).collect();
        probes.any(std::future::ready).await
    }

    async fn answers(&self, node: usize) -> bool {
        let probe = tokio::time::timeout(PROBE_TIMEOUT, self.clients[node].get("/healthz")).await;
        probe.is_ok_and(|answer| answer.err().is_none_or(|error| error.status().is_some_and(|status| status < 500)))
    }

    /// Returns once `node` hangs while another node answers.
    pub(super) async fn until_hung(&self, node: usize) {
        if self.clients.len() == 1 {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(SILENCE_MAX).await;
            let mut check = self.checks[node].lock().await;
            if check.is_none_or(|(at, _)| at.elapsed() >= SILENCE_MAX) {
                // Boxed, or each waiting request would have room for these checks.
                let hangs = Box::pin(async { !self.answers(node).await && self.any_answers(Some(node)).await }).await;
                *check = Some((Instant::now(), hangs));
            }
            if check.is_some_and(|(_, hangs)| hangs) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::any;
    use futures_util::future::join_all;

    use super::*;
    use crate::Priority;
    use crate::http::tests::serve;
    use crate::writes::Writes;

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
            let nodes = Nodes::new(vec![serve(routes).await; 2], SessionOptions::default());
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
            let nodes = Arc::new(Nodes::new(clients.clone(), options));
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
