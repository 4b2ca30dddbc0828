//! Packs several writes into one request, and unpacks their results. Sessions and [lanes](super::lanes) both use this.

use folkmoot_contract::base::address::has_dot_segment;
use folkmoot_contract::{
    Durability, Receipt, SHARED_BYTES_MAX, SHARED_WRITE_BYTES_MAX, SHARED_WRITES_MAX, SharedHead, SharedResult,
    SharedResults,
};
use reqwest::Method;

use super::nodes::Request;
use super::{Answer, Body, Client, Error, RequestOptions};

pub(super) const PATH: &str = "/v1/writes";

/// The result of one write. `None` if the node has not applied it, and wants it in a request of its own.
pub(super) type Outcome = Option<Result<Receipt, Error>>;

/// A shared request while it is being filled.
#[derive(Debug)]
pub(super) struct SharedRequest {
    durability: Durability,
    text: String,
    len: usize,
}

impl SharedRequest {
    pub(super) fn new(durability: Durability) -> Self {
        Self { durability, text: String::new(), len: 0 }
    }

    /// Takes the result of [`lines_of`]. Returns false if the write does not fit.
    pub(super) fn add(&mut self, lines: &str) -> bool {
        let fits = self.len < SHARED_WRITES_MAX && self.text.len() + lines.len() <= SHARED_BYTES_MAX;
        if fits {
            self.text.push_str(lines);
            self.len += 1;
        }
        fits
    }

    pub(super) fn finish(self) -> Request {
        let path = match self.durability {
            Durability::Local => PATH.to_owned(),
            durability => format!("{PATH}?durability={durability}"),
        };
        Request { method: Method::POST, path, body: Some(Body::lines(self.text)), options: RequestOptions::default() }
    }
}

/// Only writes with the same durability can share a request. Returns `None` if the write needs a request of its own,
/// because it is large, or may wait for something that the others do not need.
pub(super) fn durability_of(Request { method, path, body, options }: &Request) -> Option<Durability> {
    let (names, query) = path.split_once('?').unwrap_or((path.as_str(), ""));
    let is_write = match *method {
        Method::PUT | Method::PATCH | Method::DELETE => names.starts_with("/v1/docs/"),
        Method::POST => names == "/v1/batch",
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
    (durability != Durability::Quorum).then_some(durability)
}

/// The two lines of a write.
pub(super) fn lines_of(Request { method, path, body, options }: &Request) -> String {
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
    let result_of = |SharedResult { dot, put_as_edit, problem }: SharedResult| match problem {
        None => Ok(Receipt { dot, clock: clock.clone(), durability, version: None, put_as_edit, replayed: false }),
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
    fn a_write_that_may_wait_or_could_be_misread_travels_alone() {
        let put = |path: &str| Request { method: Method::PUT, ..Request::get(path.to_owned()) };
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
