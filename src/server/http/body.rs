//! The body of a request: its media type, its size, its JSON.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, header};
use folkmoot_core::crdt::value::LEVELS_MAX;
use folkmoot_core::document::json;
use folkmoot_node::Node;
use folkmoot_node::runtime::trees::BodyShare;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::connection::BYTES_PER_S_MIN;
use super::depth::{LINE_DEPTH_MAX, check_depth};
use super::openapi::Shape;
use super::problem::{Kind, Problem};
use super::trees;

/// The maximum size of a body, unless the body consists of JSON lines.
pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a body that consists of JSON lines. A whole audit of 65,536 records has 34 MiB.
pub(crate) const LINES_BYTES_MAX: usize = 48 << 20;
pub(crate) const JSON: &str = "application/json";
/// The media type for one JSON value on each line.
pub(crate) const JSON_LINES: &str = "application/x-ndjson";
/// The maximum total size of all bodies in memory. It is enough for six JSON bodies of the largest size. Their parsed
/// JSON has [a budget of its own](super::trees).
pub(crate) const BODIES_BYTES_MAX: usize = LINES_BYTES_MAX;
/// A body up to this size needs no permit, so that small requests get through while large ones are slow.
const SMALL_BODY_BYTES: usize = 16 << 10;
/// A body may fall this far behind [`BYTES_PER_S_MIN`].
const BODY_LAG_MAX: Duration = Duration::from_secs(20);
const BUDGET_WAIT_MAX: Duration = Duration::from_secs(2);
/// If a body is too large, the server reads and drops up to this many bytes before it closes the connection. Otherwise
/// a client that is still sending would lose the error answer.
const DISCARDED_BYTES_MAX: usize = 8 * BODY_BYTES_MAX;
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

/// A media type and the schema of its body.
pub(crate) type Accepted = (&'static str, Shape);

/// A received body. Until it is dropped, its bytes count against [`BODIES_BYTES_MAX`].
#[derive(Debug)]
pub(crate) struct Received {
    pub media: &'static str,
    bytes: Vec<u8>,
    _permit: Taken,
    tree: Option<BodyShare>,
}

impl Received {
    /// A part of a body that is already in memory.
    pub fn of_part(media: &'static str, bytes: &[u8]) -> Self {
        Self { media, bytes: bytes.to_vec(), _permit: Taken::default(), tree: None }
    }

    /// Waits until the node has memory for parsing the whole body, and keeps it until the body is dropped.
    pub async fn with_room(self, node: &Node, copies: usize) -> Result<Self, Problem> {
        Ok(Self { tree: trees::reserve(node, &self.bytes, copies).await?, ..self })
    }

    pub fn has_share(&self) -> bool {
        self.tree.is_some()
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        self.check_depth()?;
        json::parse(&self.bytes).map_err(wrong_shape)
    }

    fn check_depth(&self) -> Result<(), Problem> {
        check_depth(&self.bytes, LEVELS_MAX).map_err(|cause| Problem::new(Kind::BadJson, cause))
    }

    /// Reads a JSON object. Refuses an array, which serde would accept as the fields of a struct.
    pub fn object<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        if self.bytes.trim_ascii_start().starts_with(b"[") {
            self.json::<serde_json::Map<String, serde_json::Value>>()?;
        }
        self.json()
    }

    /// The lines that are not empty.
    pub fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        let lines = self.bytes.split(|byte| *byte == b'\n').zip(1..).map(|(text, number)| Line { text, number });
        lines.filter(|line| !line.text.trim_ascii().is_empty())
    }

    /// Reads a JSON body. An empty body is valid, too, because all members of the type are optional.
    pub fn json_or_default<T: DeserializeOwned + Default>(&self) -> Result<T, Problem> {
        if self.bytes.is_empty() {
            return Ok(T::default());
        }
        self.object()
    }

    pub fn text(&self) -> Result<&str, Problem> {
        std::str::from_utf8(&self.bytes).map_err(|error| {
            let line = 1 + self.bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
            Problem::new(Kind::BadJson, format!("the body is not UTF-8 at line {line}")).with("line", line)
        })
    }
}

/// One line of a body that consists of JSON lines.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Line<'a> {
    pub text: &'a [u8],
    number: usize,
}

impl Line<'_> {
    pub fn json<T: DeserializeOwned>(self) -> Result<T, Problem> {
        let Self { text, number } = self;
        let refuse =
            |cause: String| Problem::new(Kind::BadJson, format!("line {number}: {cause}")).with("line", number);
        check_depth(text, LINE_DEPTH_MAX).map_err(refuse)?;
        json::parse(text).map_err(|error| refuse(error.to_string()))
    }
}

fn wrong_shape(error: json::JsonError) -> Problem {
    let problem = Problem::new(Kind::BadJson, format!("the body does not fit this operation: {error}"));
    problem.with("line", error.line).with("column", error.column)
}

/// Receives a whole body, if its headers are acceptable.
pub(crate) async fn receive(
    headers: &HeaderMap,
    body: Body,
    accepts: &'static [Accepted],
    budget: &BodyBudget,
) -> Result<Received, Problem> {
    let media = media_type(headers, accepts)?;
    let announced = announced_bytes(headers)?;
    let most = if media == JSON_LINES { LINES_BYTES_MAX } else { BODY_BYTES_MAX };
    if announced.is_some_and(|bytes| bytes > most) {
        // A client that sent `Expect` has not sent its body yet.
        if !headers.contains_key(header::EXPECT) {
            discard(body.into_data_stream()).await;
        }
        return Err(too_large(most));
    }
    let (mut bytes, permit) = read(body, announced.unwrap_or(0), most, budget).await?;
    // Some operations look at the bytes, or pass them to a library.
    if bytes.starts_with(json::BOM.as_bytes()) {
        bytes.drain(..json::BOM.len());
    }
    Ok(Received { media, bytes, _permit: permit, tree: None })
}

/// The memory that the bodies of all requests share.
#[derive(Debug, Clone)]
pub(crate) struct BodyBudget {
    bytes: Arc<Semaphore>,
    /// An extra permit that lets one body continue when the shared memory is full. Without this permit, half-received
    /// bodies could block each other.
    last: Arc<Semaphore>,
}

impl BodyBudget {
    pub fn new(bytes: usize) -> Self {
        Self { bytes: Arc::new(Semaphore::new(bytes)), last: Arc::new(Semaphore::new(1)) }
    }

    /// Waits for `bytes` of free memory or for the extra permit `last`. The returned flag is true for the extra permit.
    async fn take(&self, bytes: usize) -> Option<(OwnedSemaphorePermit, bool)> {
        let many = u32::try_from(bytes).ok()?;
        if let Ok(permit) = Arc::clone(&self.bytes).try_acquire_many_owned(many) {
            return Some((permit, false));
        }
        tokio::select! {
            biased;
            last = Arc::clone(&self.last).acquire_owned() => Some((last.ok()?, true)),
            permit = Arc::clone(&self.bytes).acquire_many_owned(many) => Some((permit.ok()?, false)),
        }
    }
}

/// The permits that one body holds.
#[derive(Debug, Default)]
struct Taken {
    permit: Option<OwnedSemaphorePermit>,
    last: Option<OwnedSemaphorePermit>,
}

/// Reads the body. Reserves memory only for bytes that have arrived. So a client cannot block others just by announcing
/// a large body.
async fn read(body: Body, announced: usize, most: usize, budget: &BodyBudget) -> Result<(Vec<u8>, Taken), Problem> {
    let mut bytes = Vec::with_capacity(announced.min(64 << 10));
    let mut taken = Taken::default();
    let mut patience = BUDGET_WAIT_MAX;
    let mut chunks = body.into_data_stream();
    let mut deadline = Instant::now() + BODY_LAG_MAX;
    while let Some(chunk) = tokio::time::timeout_at(deadline.into(), chunks.next()).await.map_err(|_| too_slow())? {
        let chunk = chunk.map_err(|error| {
            Problem::new(Kind::BadRequest, format!("the body ended early ({error}): send it whole"))
        })?;
        if bytes.len() + chunk.len() > most {
            discard(chunks).await;
            return Err(too_large(most));
        }
        let beyond = (bytes.len() + chunk.len()).saturating_sub(SMALL_BODY_BYTES).min(chunk.len());
        if beyond > 0 && taken.last.is_none() {
            let since = Instant::now();
            let Ok(Some((more, is_last))) = tokio::time::timeout(patience, budget.take(beyond)).await else {
                return Err(Problem::new(Kind::Busy, "this node is receiving too many large requests: try again"));
            };
            patience = patience.saturating_sub(since.elapsed());
            match &mut taken.permit {
                _ if is_last => taken.last = Some(more),
                Some(permit) => permit.merge(more),
                None => taken.permit = Some(more),
            }
        }
        bytes.extend_from_slice(&chunk);
        deadline = extended(deadline, chunk.len(), Instant::now());
    }
    Ok((bytes, taken))
}

/// The deadline of a body after `bytes` have arrived. A fast start earns no time for a long pause.
fn extended(deadline: Instant, bytes: usize, now: Instant) -> Instant {
    (deadline + Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_S_MIN)).min(now + BODY_LAG_MAX)
}

fn too_slow() -> Problem {
    let detail = format!("the body arrived too slowly: send at least {} KiB/s, without pauses", BYTES_PER_S_MIN >> 10);
    Problem::new(Kind::BodyTimeout, detail)
}

/// Reads and drops the rest of a body, within limits. If the connection closes while the client still sends, the client
/// gets a reset instead of the answer.
async fn discard(mut chunks: BodyDataStream) {
    let mut left = DISCARDED_BYTES_MAX;
    let reading = async {
        while left > 0
            && let Some(Ok(chunk)) = chunks.next().await
        {
            left = left.saturating_sub(chunk.len());
        }
    };
    let _ = tokio::time::timeout(DISCARD_TIME_MAX, reading).await;
}

fn too_large(most: usize) -> Problem {
    let detail = format!("the body is larger than {} MiB: split it into several requests", most >> 20);
    Problem::new(Kind::BodyTooLarge, detail)
}

fn announced_bytes(headers: &HeaderMap) -> Result<Option<usize>, Problem> {
    let Some(length) = headers.get(header::CONTENT_LENGTH) else { return Ok(None) };
    let length = length.to_str().ok().and_then(|text| text.parse().ok());
    length.map(Some).ok_or_else(|| Problem::new(Kind::BadRequest, "the Content-Length is not a number of bytes"))
}

/// curl and other clients send this type by default, so it does not describe the body. A web page of another origin can
/// send this type, too, but the `Origin` check refuses such a request.
const DEFAULT_FORM_TYPE: &str = "application/x-www-form-urlencoded";

/// Returns the media type of the body, one of `accepts`. A request may leave out the type if `accepts` has only one
/// entry. It may also do so if the only choices are JSON and JSON lines. In this case, the default is JSON.
fn media_type(headers: &HeaderMap, accepts: &'static [Accepted]) -> Result<&'static str, Problem> {
    let refuse = |what: String| {
        let names: Vec<_> = accepts.iter().map(|(media, _)| *media).collect();
        let detail = format!("{what}: this operation takes {}", names.join(", "));
        Problem::new(Kind::MediaType, detail).with("accepted", names)
    };
    if headers.get(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(refuse("the body has a Content-Encoding, which this API does not support".to_owned()));
    }
    let unsaid = |what: &str| match accepts {
        [(only, _)] | [(only @ JSON, _), (JSON_LINES, _)] => Ok(*only),
        _ => Err(refuse(what.to_owned())),
    };
    let Some(given) = headers.get(header::CONTENT_TYPE) else { return unsaid("the Content-Type is missing") };
    if let Some((media, _)) = accepts.iter().find(|(media, _)| given.as_bytes() == media.as_bytes()) {
        return Ok(*media);
    }
    let given = String::from_utf8_lossy(given.as_bytes()).to_ascii_lowercase();
    let (essence, parameters) = given.split_once(';').unwrap_or((&given, ""));
    let charset = parameters.split(';').find_map(|parameter| parameter.trim().strip_prefix("charset="));
    if charset.is_some_and(|charset| charset.trim_matches('"') != "utf-8") {
        return Err(refuse("the charset is not utf-8".to_owned()));
    }
    let shown: String = essence.trim().chars().take(80).collect();
    if essence.trim() == DEFAULT_FORM_TYPE {
        return unsaid("the Content-Type does not describe the body");
    }
    let known = accepts.iter().find(|(media, _)| *media == essence.trim());
    known.map(|(media, _)| *media).ok_or_else(|| refuse(format!("the Content-Type is `{shown}`")))
}

#[cfg(test)]
mod tests {
    use super::super::openapi::TEXT;
    use super::*;

    static FIELDS: [Accepted; 1] = [(JSON, TEXT)];

    /// Parses every prefix of every file in the fuzzer's corpus.
    #[test]
    fn no_body_of_the_corpus_makes_a_reader_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fuzz/corpus/body");
        for file in std::fs::read_dir(corpus).unwrap() {
            let bytes = std::fs::read(file.unwrap().path()).unwrap();
            (0..=bytes.len()).for_each(|len| crate::read_any_body(&bytes[..len]));
        }
    }

    #[test]
    fn a_body_may_be_slow_but_must_not_trickle() {
        for (bytes_per_s, expected) in [(14_000, None), (100, Some(21))] {
            let start = Instant::now();
            let mut deadline = extended(start + BODY_LAG_MAX, 1 << 20, start);
            let late = (1..90).find(|second| {
                let now = start + Duration::from_secs(*second);
                let due = deadline;
                deadline = extended(deadline, bytes_per_s, now);
                now > due
            });
            assert_eq!(late, expected);
        }
    }

    #[tokio::test]
    async fn large_bodies_reserve_memory_until_dropped_and_small_bodies_do_not() {
        let budget = BodyBudget::new(10);
        let last = Arc::clone(&budget.last).acquire_owned().await.unwrap();
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_LENGTH, "8000000".parse().unwrap());
        let body = |beyond: usize| Body::from(vec![b' '; SMALL_BODY_BYTES + beyond]);
        let first = receive(&headers, body(7), &FIELDS, &budget).await.unwrap();
        assert_eq!(budget.bytes.available_permits(), 3, "announced bytes that did not arrive take no room");
        let refused = receive(&headers, body(7), &FIELDS, &budget).await.unwrap_err();
        assert_eq!(refused.kind(), Kind::Busy);
        assert!(receive(&headers, body(0), &FIELDS, &budget).await.is_ok(), "a small body needs no permit");
        drop(last);
        let beyond = receive(&headers, body(70), &FIELDS, &budget).await;
        assert!(beyond.is_ok(), "one body at a time may continue without room");
        drop((first, beyond));
        assert_eq!(budget.bytes.available_permits(), 10);
        assert!(receive(&headers, body(7), &FIELDS, &budget).await.is_ok());
    }
}
