//! `notifications/cancelled`: ends a request whose client leaves the connection open, but will ignore the answer.
//!
//! All clients number their requests in the same way, so a number needs a session to name a request. The answer to
//! `initialize` therefore has a random session id. No node stores it, and every node accepts it.

use std::future::pending;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, header};
use axum::response::Response;
use lru::LruCache;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::http::operation::ApiRequest;

const SESSION: HeaderName = HeaderName::from_static("mcp-session-id");
/// A request misses its cancellation only if this many others arrive before it has woken.
const RECENT_MAX: NonZeroUsize = NonZeroUsize::new(1_024).unwrap();
/// A cancellation has its own connection, so it can overtake its request. It does not count for longer than this,
/// because a client that resumes a session may start its numbers again.
const LEAD_MAX: Duration = Duration::from_secs(2);

/// The hash of a request's token, session and id.
type RequestName = blake3::Hash;

/// What a message of a client means for cancellations.
#[derive(Debug, Clone, Copy)]
pub(super) enum Message {
    Initialize,
    Request(RequestName),
    Cancellation(RequestName),
    /// Another notification, an invalid message, or one without a session.
    Other,
}

impl Message {
    pub fn of(req: &ApiRequest, body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Head {
            method: String,
            id: Option<Value>,
            params: Option<Params>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Params {
            request_id: Option<Value>,
        }
        let Ok(Head { method, id, params }) = serde_json::from_slice(body) else { return Self::Other };
        if method == "initialize" {
            return Self::Initialize;
        }
        let Some(session) = req.headers.get(SESSION).and_then(|session| session.to_str().ok()) else {
            return Self::Other;
        };
        match (id, params.and_then(|params| params.request_id)) {
            (Some(id), _) => Self::Request(name_of(req, session, &id)),
            (None, Some(id)) if method == "notifications/cancelled" => Self::Cancellation(name_of(req, session, &id)),
            (None, _) => Self::Other,
        }
    }
}

fn name_of(req: &ApiRequest, session: &str, id: &Value) -> RequestName {
    let token = req.caller.token().map(|token| &token.id);
    blake3::hash(json!([token, session, id]).to_string().as_bytes())
}

/// The latest cancellations that this node has received, each with its time. Its clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Cancellations(watch::Sender<LruCache<RequestName, Instant>>);

impl Default for Cancellations {
    fn default() -> Self {
        Self(watch::Sender::new(LruCache::new(RECENT_MAX)))
    }
}

impl Cancellations {
    pub(super) fn cancel(&self, name: RequestName) {
        self.0.send_modify(|recent| _ = recent.put(name, Instant::now()));
    }

    /// Completes when the client cancels this message.
    pub(super) async fn cancelled(&self, message: Message) {
        let Message::Request(name) = message else { return pending().await };
        let begun = Instant::now();
        let mut recent = self.0.subscribe();
        // This cannot fail, because `self` has the sender.
        let _ = recent.wait_for(|recent| recent.peek(&name).is_some_and(|at| *at + LEAD_MAX >= begun)).await;
    }
}

pub(super) fn begin_session(response: &mut Response) {
    let id = HeaderValue::try_from(hex::encode(rand::random::<[u8; 16]>())).expect("hex digits are valid in a header");
    response.headers_mut().insert(SESSION, id);
}

/// The protocol wants no answer to a cancelled request, but HTTP needs one. So this is a stream without events.
pub(super) fn no_answer() -> Response {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response
}
