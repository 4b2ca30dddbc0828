//! Decides which waiting writes share a request, packs them, and unpacks their results.
//!
//! The writes wait in the [backlog](super::backlog) of a session, which keeps their order, or in the
//! [lanes](super::lanes) of a plain client, which have none.

use std::sync::Arc;

use folkmoot_contract::base::address::has_dot_segment;
use folkmoot_contract::{
    CreationRoute, Durability, Receipt, SHARED_BYTES_MAX, SHARED_WRITE_BYTES_MAX, SHARED_WRITES_MAX, Sent, SharedHead,
    SharedResult, SharedResults, TaskPushed,
};
use reqwest::Method;
use serde::Serialize;

use super::nodes::Request;
use super::{Answer, Body, Client, Error, RequestOptions};

pub(super) const PATH: &str = "/v1/writes";

/// The result of one write. `None` if the node has not applied it, and wants it in a request of its own.
pub(super) type Outcome = Option<Result<Applied, Error>>;

/// What a write that has succeeded would have got as the answer to a request of its own.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub(super) enum Applied {
    Written(Receipt),
    Pushed(TaskPushed),
    Sent(Sent),
}

impl Applied {
    fn of(
        SharedResult { dot, put_as_edit, id, dropped, .. }: SharedResult,
        clock: String,
        durability: Durability,
    ) -> Self {
        let receipt = Receipt { dot, clock, durability, version: None, put_as_edit, replayed: false };
        match (id, dropped) {
            (None, _) => Self::Written(receipt),
            (Some(id), None) => Self::Pushed(TaskPushed { id, clock: receipt.clock }),
            (Some(id), Some(dropped)) => Self::Sent(Sent { id, dropped, receipt }),
        }
    }

    pub(super) fn into_answer(self) -> Answer {
        let body = serde_json::to_vec(&self).unwrap_or_default();
        let clock = match self {
            Self::Written(receipt) | Self::Sent(Sent { receipt, .. }) => receipt.clock,
            Self::Pushed(pushed) => pushed.clock,
        };
        Answer { clock: Some(clock), etag: None, replayed: false, warning: None, body }
    }
}

/// What all writes of a shared request have in common.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Terms {
    durability: Durability,
    lock_marks: Option<Arc<str>>,
}

/// Returns the request for the first of the `waiting` writes and for as many of the next ones as can share it, and the
/// number of these writes. A single write keeps its own request.
pub(super) fn pack<'w>(waiting: impl Iterator<Item = &'w Arc<Request>>) -> Option<(Arc<Request>, usize)> {
    let mut waiting = waiting.take(SHARED_WRITES_MAX).peekable();
    let first = waiting.next()?;
    let Some(terms) = waiting.peek().and_then(|_| Terms::of(first)) else { return Some((first.clone(), 1)) };
    let mut text = lines_of(first);
    let mut len = 1;
    for write in waiting.take_while(|write| Terms::of(write).as_ref() == Some(&terms)) {
        let lines = lines_of(write);
        if text.len() + lines.len() > SHARED_BYTES_MAX {
            break;
        }
        text.push_str(&lines);
        len += 1;
    }
    let request = if len == 1 { first.clone() } else { Arc::new(terms.request(text)) };
    Some((request, len))
}

impl Terms {
    /// Returns `None` if the write needs a request of its own, because it is large, or may wait for something that the
    /// others do not need.
    pub(super) fn of(Request { method, path, body, options }: &Request) -> Option<Self> {
        let (names, query) = path.split_once('?').unwrap_or((path.as_str(), ""));
        let is_write = match *method {
            Method::PUT | Method::PATCH | Method::DELETE => names.starts_with("/v1/docs/"),
            Method::POST => names == "/v1/batch" || CreationRoute::of(names).is_some(),
            _ => false,
        };
        // HTTP would change any other path on its way.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/%-._~".contains(&byte);
        let text = body.as_ref().map_or("", |body| body.text.as_str());
        let fits = text.len() < SHARED_WRITE_BYTES_MAX && !text.contains('\n');
        let has_own_terms = options.clock.is_some() || options.idempotency_key.is_some();
        if !is_write || !fits || has_own_terms || !names.bytes().all(is_plain) || has_dot_segment(names) {
            return None;
        }
        let mut durability = Durability::default();
        for parameter in query.split_terminator('&') {
            match parameter.split_once('=')? {
                ("durability", value) => durability = value.replace("%3A", ":").parse().ok()?,
                ("upsert" | "diff", _) => {}
                _ => return None,
            }
        }
        (durability != Durability::Quorum).then(|| Self { durability, lock_marks: options.lock_marks.clone() })
    }

    fn request(self, lines: String) -> Request {
        let path = match self.durability {
            Durability::Local => PATH.to_owned(),
            durability => format!("{PATH}?durability={durability}"),
        };
        let options = RequestOptions { lock_marks: self.lock_marks, ..RequestOptions::default() };
        Request { method: Method::POST, path, body: Some(Body::lines(lines)), options }
    }
}

/// The two lines of a write.
fn lines_of(Request { method, path, body, options }: &Request) -> String {
    let head = SharedHead {
        method: method.as_str(),
        path: path.as_str(),
        content_type: body.as_ref().map(|body| body.media),
        if_match: options.if_match.clone(),
        if_none_match: options.create_only.then_some("*"),
    };
    let head = serde_json::to_string(&head).unwrap_or_default();
    [head.as_str(), "\n", body.as_ref().map_or("", |body| body.text.as_str()), "\n"].concat()
}

/// The outcomes of the first writes. The node has not tried the others.
pub(super) fn results_of(client: &Client, answer: &Answer) -> Result<Vec<Outcome>, Error> {
    let SharedResults { results, clock, durability } = client.parse(answer)?;
    let result_of = |mut result: SharedResult| match result.problem.take() {
        None => Ok(Applied::of(result, clock.clone(), durability)),
        Some(problem) => {
            Err(serde_json::from_value(problem).map_or_else(|error| client.malformed(error), Error::Refused))
        }
    };
    Ok(results.into_iter().map(|result| result.map(result_of)).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_ends_at_other_terms_and_at_its_limits() {
        let put = |path: &str, size: usize| {
            let body = Some(Body::json(json!("x".repeat(size))));
            Arc::new(Request { method: Method::PUT, body, ..Request::get(format!("/v1/docs/a/{path}")) })
        };
        let small = put("b", 1);
        let replicated = put("b?durability=replicas%3A2", 1);
        let (request, len) = pack([&small, &small, &replicated, &small].into_iter()).unwrap();
        assert_eq!((request.path.as_str(), len), (PATH, 2));
        let (request, len) = pack([&replicated, &small].into_iter()).unwrap();
        assert!(Arc::ptr_eq(&request, &replicated) && len == 1);
        assert_eq!(pack(std::iter::repeat(&small)).unwrap().1, SHARED_WRITES_MAX);
        let (request, len) = pack(std::iter::repeat(&put("b", SHARED_WRITE_BYTES_MAX - 3))).unwrap();
        assert!(len > 1 && request.body.as_ref().unwrap().size() <= SHARED_BYTES_MAX);
    }

    #[test]
    fn only_writes_under_the_same_locks_share_a_request() {
        let put = |marks| {
            Arc::new(Request { method: Method::PUT, ..Request::get("/v1/docs/a/b".to_owned()) }.marked_with(marks))
        };
        let (request, len) = pack([put(Some("a,b")), put(Some("b, a")), put(Some("a"))].iter()).unwrap();
        assert_eq!((request.options.lock_marks.as_deref(), len), (Some("a,b"), 2));
        assert_eq!(pack([put(None), put(Some("a"))].iter()).unwrap().1, 1);
    }

    #[test]
    fn a_write_that_may_wait_or_could_be_misread_travels_alone() {
        let put = |path: &str| Request { method: Method::PUT, ..Request::get(path.to_owned()) };
        let durability_of = |write: &Request| Terms::of(write).map(|terms| terms.durability);
        assert_eq!(durability_of(&put("/v1/docs/a/b%20c?diff=true")), Some(Durability::Local));
        assert_eq!(durability_of(&put("/v1/docs/a/b?durability=replicas%3A2")), Some(Durability::Replicas(2)));
        let with_body = |body| Request { body: Some(body), ..put("/v1/docs/a/b") };
        let with_options = |options| Request { options, ..put("/v1/docs/a/b") };
        for alone in [
            put("/v1/docs/a/b?durability=quorum"),
            put("/v1/docs/a/b?wait_ms=0"),
            put("/v1/docs/a/../b"),
            put("/v1/docs/a/b#c"),
            put("/v1/schemas/a"),
            with_body(Body::lines("{}\n{}".to_owned())),
            with_body(Body::json(json!("x".repeat(SHARED_WRITE_BYTES_MAX)))),
            with_options(RequestOptions { clock: Some("AQ".to_owned()), ..RequestOptions::default() }),
            with_options(RequestOptions { idempotency_key: "k".parse().ok(), ..RequestOptions::default() }),
        ] {
            assert_eq!(durability_of(&alone), None, "{} {:?}", alone.path, alone.options);
        }
    }
}
