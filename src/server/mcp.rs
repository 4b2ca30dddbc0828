//! `/mcp`: serves the tools of [`folkmoot_mcp`] with the transport Streamable HTTP. The endpoint stores no sessions, so
//! any node can answer any request.

pub(crate) mod cancellation;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use axum::http::{self, HeaderValue, Method, header};
use axum::response::Response;
use folkmoot_contract::{Event, Role};
use folkmoot_contract::{LOCK_HEADER, PROVISIONAL, url::query};
use folkmoot_core::document::address::{COLLECTION_BYTES_MAX, check_collection};
use folkmoot_mcp::{Events, Failure, Gateway, MEMORY_DEFAULT, Reply, Request, Server, WatchStep};
use folkmoot_node::SessionToken;
use folkmoot_node::runtime::trees::BodyShare;
use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::watch;

use self::cancellation::Message;
use crate::http::body::{BODY_BYTES_MAX, JSON};
use crate::http::openapi::OBJECT;
use crate::http::operation::{ApiRequest, CLOCK, HandlerResult, OnlyRead, Operations, Raw, clock_of, with_clock};
use crate::http::permission::{Permission, Subject};
use crate::http::problem::{Kind, Problem};
use crate::http::query::Parameter;
use crate::http::routes::Route;
use crate::http::trees;

/// The maximum size of the answer to one request of a tool. A page of documents has at most 16 MiB, unless its first
/// document is larger.
const REPLY_BYTES_MAX: usize = 64 << 20;

static MEMORY: Parameter =
    Parameter::text("memory", COLLECTION_BYTES_MAX, "The collection of the knowledge graph (default `memory`).");

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /mcp", "mcp", serve)
        // A tool calls other operations, and they check their own permissions, and whether the node has data.
        .needs(Role::Read, Subject::Handler)
        .without_data()
        .description(
            "Serves tools for AI agents with the Model Context Protocol. That protocol defines the headers, the bodies \
             and further errors. A tool can do only what the request's token allows.",
        )
        .takes(&[&MEMORY])
        .accepts(&[(JSON, OBJECT)])
        .problems(&[Kind::BadName]);
}

async fn serve(req: ApiRequest) -> HandlerResult {
    let memory = req.params.text(&MEMORY).unwrap_or(MEMORY_DEFAULT);
    check_collection(memory)?;
    // This checks the depth, and refuses numbers that parsing would round.
    req.received()?.json::<IgnoredAny>()?;
    let message = Message::of(&req, req.received()?.bytes());
    if let Message::Cancellation(name) = message {
        // This takes no permit for waiting, because the requests that it should end may have them all.
        req.api.cancellations.cancel(name);
    } else {
        // The requests of the tool need permits for work, so this request must not hold one.
        req.turn.enter(&req.api.pools.long_polls).await?;
    }
    let (answering, is_answered) = watch::channel(false);
    let gateway = Arc::new(InProcess {
        req: req.clone(),
        seen: Mutex::new(req.clock.clone()),
        has_written: AtomicBool::new(false),
        reply: Mutex::default(),
        is_answered,
    });
    let server = Server::new(gateway.clone(), memory);
    let mut request = http::Request::new(Body::from(req.received()?.bytes().to_vec()));
    *request.method_mut() = Method::POST;
    *request.headers_mut() = req.headers.clone();
    let mut response = tokio::select! {
        // A request that its cancellation has overtaken must not begin.
        biased;
        () = req.api.cancellations.cancelled(message) => cancellation::no_answer(),
        // The gate has checked `Host` and `Origin`.
        response = server.answer(request, BODY_BYTES_MAX) => {
            answering.send_replace(true);
            response
        }
    };
    if matches!(message, Message::Initialize) {
        cancellation::begin_session(&mut response);
    }
    if !gateway.has_written.load(Ordering::Relaxed) {
        response.extensions_mut().insert(OnlyRead);
    }
    let clock = req.clock_with(&gateway.seen.lock());
    Ok(Raw(with_clock(response, &clock)))
}

/// Calls the operations of this API as the sender of an MCP request. They check the role and the scopes.
struct InProcess {
    req: ApiRequest,
    seen: Mutex<SessionToken>,
    has_written: AtomicBool,
    /// The memory in which the tool parses its latest reply.
    reply: Mutex<Option<BodyShare>>,
    /// Becomes true when the client gets the tool's result, and closes if it never will.
    is_answered: watch::Receiver<bool>,
}

impl InProcess {
    async fn respond(
        &self,
        Request { method, path, body, mut clock, lock_marks, allows_provisional }: Request,
    ) -> Result<Response, Problem> {
        clock.merge(&self.req.clock);
        let mut request = http::Request::builder().method(method).uri(path);
        request = request.header(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
        if !clock.is_empty() {
            request = request.header(CLOCK, clock.to_string());
        }
        if allows_provisional {
            request = request.header(PROVISIONAL.0, PROVISIONAL.1);
        }
        for marks in self.req.headers.get_all(LOCK_HEADER) {
            request = request.header(LOCK_HEADER, marks);
        }
        for mark in lock_marks {
            let mark = HeaderValue::try_from(mark);
            request =
                request.header(LOCK_HEADER, mark.map_err(|_| Problem::new(Kind::BadParameter, "a mark is not valid"))?);
        }
        let request = request.body(body.map_or_else(Body::empty, |body| body.to_string().into()));
        let request = request.map_err(|_| Problem::new(Kind::UrlTooLong, "an argument is too long: shorten it"))?;
        let operation = Route::of(request.uri().path()).operation(request.method());
        let operation = operation.ok_or_else(|| Problem::new(Kind::BadName, "a name is not valid: choose another"))?;
        if !matches!(operation.permission, Permission::Needs(Role::Read, _)) {
            self.has_written.store(true, Ordering::Relaxed);
        }
        let turn = self.req.turn.for_tool(self.is_answered.clone());
        operation.serve(&self.req.api, self.req.caller.clone(), self.req.remote, turn, request).await
    }
}

impl Gateway for InProcess {
    fn send(&self, request: Request) -> BoxFuture<'_, Result<Reply, Failure>> {
        Box::pin(async move {
            let warning = self.req.node.lacks_data().map(str::to_owned);
            let is_read = request.method == Method::GET;
            self.reply.lock().take();
            let (head, body) = self.respond(request).await?.into_parts();
            let body = axum::body::to_bytes(body, REPLY_BYTES_MAX).await.map_err(unreadable)?;
            // The tool must learn the outcome of a write even if memory is short.
            // A request that has a share for its own body would wait for itself.
            if is_read && !self.req.received()?.has_share() {
                let share = trees::reserve(&self.req.node, &body, trees::COPIES_OF_PUT).await?;
                *self.reply.lock() = share;
            }
            let etag = head.headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).map(str::to_owned);
            let clock = clock_of(&head.headers)?;
            self.seen.lock().merge(&clock);
            Ok(Reply { body: body.into(), etag, clock, warning })
        })
    }

    fn watch(&self, prefix: String, since: Option<String>) -> BoxFuture<'_, Result<Events, Failure>> {
        Box::pin(async move {
            let path = format!("/v1/watch{}", query(&json!({ "prefix": prefix, "since": since })));
            let response = self.respond(Request {
                method: Method::GET,
                path,
                body: None,
                clock: SessionToken::default(),
                lock_marks: Vec::new(),
                allows_provisional: false,
            });
            Ok(response
                .await?
                .into_body()
                .into_data_stream()
                .map(|event| watch_step(&event.map_err(unreadable)?))
                .boxed())
        })
    }
}

/// Reads a server-sent event. The body has crossed no network, so each of its chunks is one whole event.
fn watch_step(event: &[u8]) -> Result<(Option<String>, WatchStep), Failure> {
    let text = String::from_utf8_lossy(event);
    let line = |start: &str| text.lines().find_map(|line| line.strip_prefix(start));
    let data = line("data: ").unwrap_or_default();
    let change = |event| WatchStep::Change(Box::new(event));
    let step = match line("event: ") {
        Some("put") => serde_json::from_str(data).map(Event::Put).map(change),
        Some("delete") => serde_json::from_str(data).map(Event::Delete).map(change),
        Some("gap") => Ok(WatchStep::Gap),
        _ => Ok(WatchStep::Idle),
    };
    Ok((line("id: ").map(str::to_owned), step.map_err(unreadable)?))
}

impl std::fmt::Debug for InProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InProcess").finish_non_exhaustive()
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self { problem: Some(problem.kind().urn()), message: problem.detail().to_owned() }
    }
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot read the node's answer: {error}. Ask for less"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::http::permits::{AnswerBudget, RequestLimits};
    use crate::test_server::Server;

    #[tokio::test]
    async fn a_large_result_needs_memory_unless_the_tool_has_written() {
        const BUDGET: usize = 1 << 20;
        let budget = AnswerBudget::new(BUDGET, 4);
        let server = Server::within(RequestLimits { answers: budget.clone(), ..RequestLimits::of(64) }).await;
        let call = async |tool: &str, arguments: Value| {
            let params = json!({ "name": tool, "arguments": arguments });
            let body = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params }).to_string();
            let headers = [("content-type", "application/json"), ("accept", "application/json, text/event-stream")];
            server.ask("POST", "/mcp", &headers, body.as_bytes()).await
        };
        let others = budget.take(BUDGET);
        // The document fits into a small answer. The result does not, because it has the text twice.
        let entity = json!({ "name": "ada", "entityType": "person", "observations": ["x".repeat(40_000)] });
        assert_eq!(call("create_entities", json!({ "entities": [entity] })).await.status, 200);
        call("read_graph", json!({})).await.problem("busy");
        drop(others);
        assert_eq!(call("read_graph", json!({})).await.status, 200);
    }
}
