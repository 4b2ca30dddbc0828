//! Sends the requests of the tools to a node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_client::{Answer, Body, Client, Deadline, Method, RequestOptions, Route, Watch, WatchError, WatchOptions};
use folkmoot_contract::Delivery;
use folkmoot_mcp::{Events, Failure, Gateway, Reply, Request, WatchStep};
use folkmoot_node::SessionToken;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::launch;

const BEHIND: &str = "this node lacks some writes that you have seen before, so the result may be out of date";

#[derive(Debug)]
pub(super) struct OverHttp {
    api: ApiArg,
    output: Output,
    /// True if the user has named no node, so the requests go to the node on this host.
    is_local: bool,
    client: Mutex<Client>,
    /// The clock of the last answer. MCP clients do not send it back, but the next request may go to another node. It
    /// stays empty for the local node, which has all writes of this process.
    clock: Mutex<SessionToken>,
    /// True if the clock was given up, and no release has said so yet.
    has_gap: AtomicBool,
    /// Becomes true when the MCP client closes stdin.
    closed: watch::Receiver<bool>,
}

impl OverHttp {
    /// Starts the local node if necessary. Does not contact a node that the user has named.
    pub async fn connect(api: ApiArg, closed: watch::Receiver<bool>, output: Output) -> Result<Self, Error> {
        let is_local = !api.names_node();
        let client = if is_local { launch::connect(&api, output).await? } else { api.client()? };
        Ok(Self {
            api,
            output,
            is_local,
            client: Mutex::new(client),
            clock: Mutex::default(),
            has_gap: false.into(),
            closed,
        })
    }

    /// Runs `request`. If it cannot connect to the local node, starts that node and runs `request` again.
    async fn with_node<T, F>(&self, request: impl Fn(Client) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, folkmoot_client::Error>>,
    {
        let client = self.client.lock().clone();
        match request(client).await {
            Err(folkmoot_client::Error::Unreachable { .. }) if self.is_local => {}
            outcome => return outcome.map_err(failure),
        }
        let client = launch::connect(&self.api, self.output).await.map_err(|error| Failure::new(error.to_string()))?;
        *self.client.lock() = client.clone();
        request(client).await.map_err(failure)
    }

    async fn exchange(&self, request: &Request, seen: &SessionToken) -> Result<Answer, Failure> {
        let mut clock = request.clock.clone();
        clock.merge(seen);
        let lock_marks = (!request.lock_marks.is_empty()).then(|| request.lock_marks.join(",").into());
        let options = &RequestOptions {
            clock: (!clock.is_empty()).then(|| clock.to_string()),
            lock_marks,
            ..RequestOptions::default()
        };
        let Request { method, path, body, allows_provisional, .. } = request;
        let send_once = |client: Client| async move {
            client.send(method.clone(), path, body.clone().map(Body::json), options).await
        };
        let send = |client: Client| async move {
            match body.as_ref().filter(|_| *allows_provisional) {
                Some(body) => {
                    let route = Route::of(body["token"].as_u64(), body["attempt_id"].as_str());
                    client.or_provisional(route, send_once).await
                }
                None => send_once(client).await,
            }
        };
        // Cancel a waiting request when the client leaves. Other requests may finish, but this one would take a lock or
        // a task for a whole lease, and nobody would know the token.
        let waits = body.as_ref().and_then(|body| body["wait_ms"].as_u64()).is_some_and(|wait_ms| wait_ms > 0)
            || path.contains("message_wait_ms=");
        let mut closed = self.closed.clone();
        tokio::select! {
            outcome = self.with_node(send) => outcome,
            true = async { closed.wait_for(|closed| *closed).await.is_ok() }, if waits => {
                Err(Failure::new("the wait was cancelled, because the client has closed stdin"))
            }
        }
    }

    /// Replaces the clock `sent` by the clock of its answer. Another request may have moved the clock meanwhile.
    fn remember(&self, sent: &SessionToken, answered: &SessionToken) {
        let mut clock = self.clock.lock();
        if *clock == *sent { clock.clone_from(answered) } else { clock.merge(answered) }
    }
}

/// True if the request passes the agent's writes to the next holder of a lock or task.
fn ends_lease(Request { method, path, .. }: &Request) -> bool {
    match path.strip_prefix("/v1/tasks/") {
        Some(rest) => *method == Method::DELETE || rest.ends_with("/complete") || rest.ends_with("/fail"),
        None => *method == Method::DELETE && path.starts_with("/v1/locks/"),
    }
}

impl Gateway for OverHttp {
    fn send(&self, request: Request) -> BoxFuture<'_, Result<Reply, Failure>> {
        Box::pin(async move {
            let seen = self.clock.lock().clone();
            let mut warning = None;
            let mut sent = seen.clone();
            let tells_gap = ends_lease(&request) && self.has_gap.load(Ordering::Relaxed);
            if tells_gap {
                sent.merge(&SessionToken::INCOMPLETE);
            }
            let mut outcome = self.exchange(&request, &sent).await;
            // The node with the missing writes may never return. The agent must still be able to work.
            if !seen.is_empty() && outcome.as_ref().is_err_and(|failure| failure.is("behind")) {
                self.has_gap.store(true, Ordering::Relaxed);
                warning = Some(BEHIND.to_owned());
                outcome = self.exchange(&request, &SessionToken::default()).await;
            }
            let Answer { clock, etag, body, warning: of_node, .. } = outcome?;
            let mut clock: SessionToken = clock.and_then(|clock| clock.parse().ok()).unwrap_or_default();
            if tells_gap {
                self.has_gap.store(false, Ordering::Relaxed);
                clock.dropped = seen.dropped();
            }
            if !self.is_local {
                self.remember(&seen, &clock);
            }
            Ok(Reply { body, etag, clock, warning: warning.or(of_node) })
        })
    }

    fn delivery(&self, clock: SessionToken, wait_ms: u64) -> BoxFuture<'_, Result<Delivery, Failure>> {
        Box::pin(async move {
            let deadline = Deadline::after(Duration::from_millis(wait_ms));
            let clock = &clock;
            self.with_node(|client| async move { client.delivery_by(deadline, clock).await }).await
        })
    }

    fn watch(&self, prefix: String, since: Option<String>) -> BoxFuture<'_, Result<Events, Failure>> {
        Box::pin(async move {
            let options = &WatchOptions { prefix: Some(prefix), since, ..WatchOptions::default() };
            let (first, watch) = self.with_node(|client| step(client.watch(options.clone()))).await?;
            let broken = |error| Failure::new(format!("the connection to the node broke: {error}. Call again"));
            let rest =
                stream::try_unfold(watch, move |watch| async move { step(watch).await.map(Some).map_err(broken) });
            Ok(stream::iter([Ok(first)]).chain(rest).boxed())
        })
    }
}

async fn step(mut watch: Watch) -> Result<((Option<String>, WatchStep), Watch), folkmoot_client::Error> {
    let step = match watch.step().await {
        Ok(event) => event.map(Box::new).map_or(WatchStep::Idle, WatchStep::Change),
        Err(WatchError::Client(error)) => return Err(error),
        Err(WatchError::TooLarge { document }) => WatchStep::TooLarge(document),
        Err(_) => WatchStep::Gap,
    };
    Ok(((watch.position().map(str::to_owned), step), watch))
}

fn failure(error: folkmoot_client::Error) -> Failure {
    let problem = if let folkmoot_client::Error::Refused(problem) = &error { Some(problem.kind.clone()) } else { None };
    Failure { problem, message: error.to_string() }
}
