//! Sends the requests of a session to its nodes, and moves to the next node after a failure.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::join_all;
use parking_lot::Mutex;
use reqwest::Method;
use tokio::sync::watch;

use super::http::is_read;
use super::retry::{Retry, Seen};
use super::{Answer, Body, Client, SessionError, SessionOptions, Terms};

#[derive(Debug)]
pub(super) struct Request {
    pub method: Method,
    pub path: String,
    pub body: Option<Body>,
    pub terms: Terms,
}

impl Request {
    pub(super) fn get(path: String) -> Self {
        Self { method: Method::GET, path, body: None, terms: Terms::default() }
    }
}

#[derive(Debug)]
pub(super) struct Nodes {
    /// One client for each node. There is at least one.
    pub clients: Vec<Client>,
    pub options: SessionOptions,
    /// The clock of the session's writes.
    pub seen: Mutex<Seen>,
    pub is_closed: watch::Sender<bool>,
    current: AtomicUsize,
}

impl Nodes {
    pub(super) fn new(clients: Vec<Client>, options: SessionOptions) -> Self {
        let is_closed = watch::Sender::new(false);
        Self { clients, options, seen: Mutex::default(), is_closed, current: AtomicUsize::new(0) }
    }

    pub(super) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    pub(super) fn clock(&self) -> Option<String> {
        self.seen.lock().clock.clone()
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

    /// One attempt at one node.
    pub(super) async fn send(
        &self,
        node: usize,
        request: &Request,
        clock: Option<String>,
    ) -> Result<Answer, SessionError> {
        let (client, terms) = (&self.clients[node], Terms { clock, ..request.terms.clone() });
        let sent = client.send(request.method.clone(), &request.path, request.body.clone(), &terms);
        let late = |_| SessionError::OutcomeUnknown(format!("{} did not answer in time", client.api()));
        Ok(tokio::time::timeout(self.options.timeout, sent).await.map_err(late)??)
    }

    /// Tries each node, without a pause. Only a read is repeated after a node may have received it.
    pub(super) async fn ask(&self, request: &Request) -> Result<Answer, SessionError> {
        if *self.is_closed.borrow() {
            return Err(SessionError::Unavailable("the session is closed".to_owned()));
        }
        // Allow one extra attempt, because the first may fail on an idle connection that is broken.
        let (mut node, mut failures, mut is_any_behind) = (self.current(), 0, false);
        loop {
            let error = match self.send(node, request, self.clock()).await {
                Err(SessionError::OutcomeUnknown(cause)) if is_read(&request.method, &request.path) => {
                    SessionError::Unavailable(cause)
                }
                Err(error) if error.is_temporary() => error,
                result => return result.inspect(|_| self.seen.lock().succeeded(None)),
            };
            (node, failures) = (self.leave(node), failures + 1);
            is_any_behind |= error.is_behind();
            if matches!(error, SessionError::OutcomeUnknown(_)) {
                return Err(error);
            }
            if failures > self.clients.len() {
                if !(is_any_behind && self.seen.lock().forgets_clock(self.options.failover_wait)) {
                    return Err(error);
                }
                (failures, is_any_behind) = (0, false);
            }
        }
    }

    /// False if this host seems to be offline.
    pub(super) async fn any_answers(&self) -> bool {
        let probe = Request::get("/healthz".to_owned());
        let probes: Vec<_> = (0..self.clients.len()).map(|node| self.send(node, &probe, None)).collect();
        join_all(probes).await.iter().any(Result::is_ok)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::any;

    use super::*;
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
        serve(Router::new().route("/x", any(answer))).await
    }

    #[tokio::test]
    async fn the_clock_is_forgotten_only_after_each_node_has_failed() {
        let is_lost = Arc::new(AtomicBool::new(false));
        let clients = join_all((0..3).map(|number| node(number, is_lost.clone()))).await;
        let options = SessionOptions { failover_wait: Duration::ZERO, ..SessionOptions::default() };
        for (is_write, lost) in [(false, false), (false, true), (true, false), (true, true)] {
            is_lost.store(lost, Ordering::Relaxed);
            let (nodes, request) = (Arc::new(Nodes::new(clients.clone(), options)), Request::get("/x".to_owned()));
            nodes.seen.lock().succeeded(Some("new".to_owned()));
            let number: usize = match is_write {
                true => Writes::start(nodes).add(Request { method: Method::PUT, ..request }).unwrap().await.unwrap(),
                false => serde_json::from_slice(&nodes.ask(&request).await.unwrap().body).unwrap(),
            };
            assert_eq!(number == 2, !lost, "is_write: {is_write}");
        }
    }
}
