//! Watches the changes at a node, and reconnects if the connection breaks.

use std::collections::VecDeque;
use std::time::Duration;

use folkmoot_contract::{Coverage, DocumentDeleted, DocumentPut, EVENT_BYTES_MAX, Event, Replay, event_too_large};
use serde::Serialize;
use serde_json::{Map, Value};

use super::address::query;
use super::resync::Held;
use super::{Client, Error};

/// A watch gives up after this many failures in a row, which takes about a minute.
const RECONNECTS_MAX: u32 = 12;
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// The name of a document is within this many bytes from the start of its event.
const NAME_BYTES_MAX: usize = 16 << 10;

/// The changes to watch.
#[derive(Debug, Clone, Default, Serialize)]
pub struct WatchOptions {
    /// Watch only documents whose `collection/id` starts with this prefix.
    pub prefix: Option<String>,
    /// Continue after this position. If no position is given, the watch begins now.
    pub since: Option<String>,
    /// First replay the changes from this time on. `since` has priority.
    pub from: Option<String>,
    /// After the replay, continue after this position. The client sets this field when it resumes a replay.
    pub live_since: Option<String>,
    /// Also report when conflicts begin and end.
    pub conflicts: bool,
    /// Watch the documents that match this filter, as in `host == "ash"`. `prefix` must name a collection. The watch
    /// begins with the documents that match now. Without `since`, it also survives a restart of the node.
    #[serde(rename = "where")]
    pub filter: Option<String>,
}

/// The reason why a watch ended.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The node no longer has the changes after the last event. Begin a new watch, then read the documents again.
    #[error("{0}. Changes were missed")]
    Gap(String),
    #[error(transparent)]
    Client(#[from] Error),
}

/// A stream of changes. If its connection breaks, it connects again and continues after the last event.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    options: WatchOptions,
    open: Option<(reqwest::Response, Parser)>,
    ready: VecDeque<Message>,
    /// Events that the caller gets before those in `ready`.
    translated: VecDeque<Event>,
    /// Only for a filtered watch that this client has followed from its start.
    held: Option<Held>,
    failures: u32,
}

impl Client {
    /// Watches changes. The first call of [`Watch::next`] connects.
    pub fn watch(&self, options: WatchOptions) -> Watch {
        let held = (options.filter.is_some() && options.since.is_none()).then(Held::default);
        let (ready, translated) = Default::default();
        Watch { client: self.clone(), options, open: None, ready, translated, held, failures: 0 }
    }
}

impl Watch {
    /// Waits for the next change.
    pub async fn next(&mut self) -> Result<Event, WatchError> {
        self.next_or_retry(|_, _| ()).await
    }

    /// Waits for the next change. After a failure, the watch pauses and tries again. Before each pause, it calls
    /// `on_retry` with the error and the length of the pause.
    pub async fn next_or_retry(&mut self, mut on_retry: impl FnMut(&Error, Duration)) -> Result<Event, WatchError> {
        loop {
            if let Some(event) = self.translated.pop_front() {
                return Ok(event);
            }
            if let Some(message) = self.ready.pop_front() {
                self.handle(message)?;
                continue;
            }
            let Err(error) = self.fill().await else { continue };
            if self.resync_after(&error) {
                continue;
            }
            let Some(pause) = self.pause_after(&error) else {
                return Err(match error {
                    Error::Refused(problem) if problem.status == 410 => WatchError::Gap(problem.to_string()),
                    error => error.into(),
                });
            };
            on_retry(&error, pause);
            tokio::time::sleep(pause).await;
        }
    }

    fn handle(&mut self, message: Message) -> Result<(), WatchError> {
        self.failures = 0;
        if message.id.is_some() {
            self.options.since.clone_from(&message.id);
        }
        match message.name.as_str() {
            // These messages only move the position.
            "ready" => {}
            _ if message.data.is_empty() => {}
            "gap" => return Err(WatchError::Gap(message.data)),
            _ => match (self.receive(&message)?, &mut self.held) {
                (event, Some(held)) => self.translated.extend(held.translate(event)),
                (event, None) => self.translated.push_back(event),
            },
        }
        Ok(())
    }

    /// Prepares a new watch, if the node has forgotten a filtered one. Returns false for any other error.
    fn resync_after(&mut self, error: &Error) -> bool {
        let is_forgotten = matches!(error, Error::Refused(problem) if problem.status == 410);
        let Some(held) = self.held.as_mut().filter(|_| is_forgotten) else { return false };
        held.restart();
        // With an empty position, the node accepts a field name that no document has anymore.
        self.options.since.replace(String::new()).is_some_and(|since| !since.is_empty())
    }

    /// Parses an event. During a replay, notes the time and the position from which a new connection continues.
    fn receive(&mut self, message: &Message) -> Result<Event, Error> {
        let event = message.event().map_err(|error| self.client.malformed(error))?;
        if let Event::Replay(replay) = &event {
            self.options.live_since = Some(replay.position.clone());
        }
        if let Event::Replay(Replay { coverage: Coverage { at, .. }, .. })
        | Event::Put(DocumentPut { at: Some(at), .. })
        | Event::Delete(DocumentDeleted { at: Some(at), .. }) = &event
        {
            self.options.from = Some(at.to_string());
        }
        Ok(event)
    }

    async fn fill(&mut self) -> Result<(), Error> {
        if self.open.is_none() {
            // The query has `since` too, because some proxies drop `Last-Event-ID`.
            let path = format!("/v1/watch{}", query(&self.options));
            let response = self.client.open(&path, self.options.since.as_deref()).await?;
            self.open = Some((response, Parser::default()));
        }
        let Some((response, parser)) = &mut self.open else { return Ok(()) };
        let api = self.client.api();
        let ended =
            || Error::NoAnswer { api: api.to_owned(), cause: String::from("the stream ended"), is_write: false };
        let bytes = self.client.next(response).await?.ok_or_else(ended)?;
        self.ready.extend(parser.feed(&bytes).map_err(Error::TooLarge)?);
        Ok(())
    }

    /// The pause before the next attempt. `None` if another attempt would not help.
    fn pause_after(&mut self, error: &Error) -> Option<Duration> {
        self.open = None;
        self.failures += 1;
        let lasting = match error {
            Error::Refused(problem) => problem.status < 500 || problem.kind.ends_with(":no-history"),
            Error::Unreachable { .. } => self.options.since.is_none(),
            Error::NoAnswer { .. } => false,
            _ => true,
        };
        // Clients wait for different times, so that they do not all reconnect to a restarted node at once.
        let jitter = rand::random_range(0.5..=1.0);
        let pause = Duration::from_millis(100 << self.failures.min(7)).min(BACKOFF_MAX).mul_f64(jitter);
        (!lasting && self.failures <= RECONNECTS_MAX).then_some(pause)
    }
}

/// A message of an event stream. A message with only an id is a position to resume from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    pub id: Option<String>,
    /// The name of the event; empty for a plain message.
    pub name: String,
    pub data: String,
}

impl Message {
    /// The change in this message.
    pub fn event(&self) -> Result<Event, serde_json::Error> {
        let mut event: Map<String, Value> = serde_json::from_str(&self.data)?;
        event.insert("event".to_owned(), self.name.clone().into());
        serde_json::from_value(Value::Object(event))
    }
}

/// Turns the bytes of an event stream into messages (WHATWG HTML, "Server-sent events"). The bytes can arrive in chunks
/// of any size.
#[derive(Debug, Default)]
pub struct Parser {
    line: Vec<u8>,
    event: Message,
    bytes: usize,
    has_data: bool,
}

impl Parser {
    /// Adds received bytes and returns the completed events, or an error if an event is too large.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Message>, String> {
        let mut events = Vec::new();
        for &byte in bytes {
            if byte != b'\n' {
                self.line.push(byte);
                self.bytes += 1;
                if self.bytes > EVENT_BYTES_MAX {
                    let name = document_name(&self.line[..self.line.len().min(NAME_BYTES_MAX)]);
                    return Err(event_too_large(name.as_deref().unwrap_or("of the next change")));
                }
                continue;
            }
            let line = std::mem::take(&mut self.line);
            let line = line.strip_suffix(b"\r").unwrap_or(&line);
            events.extend(self.handle_line(&String::from_utf8_lossy(line)));
        }
        Ok(events)
    }

    fn handle_line(&mut self, line: &str) -> Option<Message> {
        if line.is_empty() {
            self.bytes = 0;
            let event = std::mem::take(&mut self.event);
            let has_data = std::mem::take(&mut self.has_data);
            return (has_data || event.id.is_some()).then_some(event);
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "data" => {
                if self.has_data {
                    self.event.data.push('\n');
                }
                self.event.data.push_str(value);
                self.has_data = true;
            }
            "event" => self.event.name = value.to_owned(),
            "id" => self.event.id = Some(value.to_owned()),
            // This line is a keep-alive comment, a `retry` field or an unknown field. Reset the byte count, so that
            // many comments in a row do not count as one large event.
            _ if !self.has_data => self.bytes = 0,
            _ => {}
        }
        None
    }
}

/// Reads `collection/id` from the start of a data line. The rest of the line may be missing.
fn document_name(line: &[u8]) -> Option<String> {
    let line = String::from_utf8_lossy(line);
    let string_after = |key: &str| -> Option<String> {
        serde_json::Deserializer::from_str(line.split_once(key)?.1).into_iter::<String>().next()?.ok()
    };
    Some(format!("{}/{}", string_after(r#""collection":"#)?, string_after(r#""id":"#)?))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::extract::RawQuery;
    use axum::http::{HeaderMap, StatusCode};
    use axum::response::IntoResponse;
    use axum::routing::get;
    use serde_json::json;

    use super::*;
    use crate::http::tests::serve;

    /// Sends only one change per connection: the change that follows `Last-Event-ID`.
    fn one_event_at_a_time(connections: Arc<AtomicUsize>) -> Router {
        Router::new().route(
            "/v1/watch",
            get(move |headers: HeaderMap| async move {
                connections.fetch_add(1, Ordering::SeqCst);
                let last = headers.get("last-event-id").map_or(0, |id| id.to_str().unwrap().parse().unwrap());
                match last {
                    2 => (StatusCode::GONE, r#"{"title":"Gone","detail":"expired","status":410}"#).into_response(),
                    last => {
                        let ready = format!("event: ready\nid: {last}\ndata: {{}}\n\n");
                        let next = last + 1;
                        let data = json!({"collection": "vms", "id": "a", "position": next.to_string()});
                        format!("{ready}event: delete\nid: {next}\ndata: {data}\n\n").into_response()
                    }
                }
            }),
        )
    }

    #[tokio::test]
    async fn a_watch_resumes_a_broken_stream_and_ends_at_an_expired_position() {
        let connections = Arc::new(AtomicUsize::new(0));
        let client = serve(one_event_at_a_time(connections.clone())).await;
        let mut watch = client.watch(WatchOptions::default());
        for n in 1..=2 {
            let (collection, id) = ("vms".to_owned(), "a".to_owned());
            let deleted = DocumentDeleted { collection, id, at: None, position: n.to_string() };
            assert_eq!(watch.next().await.unwrap(), Event::Delete(deleted));
        }
        let error = watch.next().await.unwrap_err();
        assert!(matches!(&error, WatchError::Gap(why) if why.contains("expired")), "{error}");
        assert_eq!(connections.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn a_broken_replay_resumes_at_its_live_position() {
        let replay = |RawQuery(query): RawQuery| async move {
            let replay = Replay { coverage: Coverage::default(), position: "7".to_owned() };
            match query {
                Some(query) if query.contains("live_since=7") => "event: gap\ndata: resumed\n\n".to_owned(),
                _ => format!("event: replay\ndata: {}\n\n", json!(replay)),
            }
        };
        let mut watch = serve(Router::new().route("/v1/watch", get(replay))).await.watch(WatchOptions::default());
        assert!(matches!(watch.next().await, Ok(Event::Replay(_))));
        assert!(matches!(watch.next().await, Err(WatchError::Gap(why)) if why == "resumed"));
    }

    #[tokio::test]
    async fn a_gap_event_ends_the_watch_with_an_error() {
        let gap = || async { "event: ready\nid: 1\ndata: {}\n\nevent: gap\ndata: {\"detail\":\"too slow\"}\n\n" };
        let client = serve(Router::new().route("/v1/watch", get(gap))).await;
        let error = client.watch(WatchOptions::default()).next().await.unwrap_err();
        assert!(error.to_string().contains("too slow"), "{error}");
    }

    const STREAM: &[u8] = b": hello\n\nid: 7\nevent: change\ndata: {\"a\":\ndata: 1}\r\n\r\ndata:x\n\nid: 9\n\n";

    #[test]
    fn events_are_the_same_however_the_bytes_are_cut() {
        let whole = Parser::default().feed(STREAM).unwrap();
        let change = Message { id: Some("7".into()), name: "change".into(), data: "{\"a\":\n1}".into() };
        let position = Message { id: Some("9".into()), ..Message::default() };
        assert_eq!(whole, [change, Message { data: "x".into(), ..Message::default() }, position]);
        for size in 1..STREAM.len() {
            let mut parser = Parser::default();
            let cut: Vec<Message> = STREAM.chunks(size).flat_map(|chunk| parser.feed(chunk).unwrap()).collect();
            assert_eq!(cut, whole, "cut every {size} bytes");
        }
    }

    #[tokio::test]
    async fn an_event_over_the_bound_ends_the_watch_and_names_its_document() {
        const START: &str = r#"data: {"collection":"fat","id":"a\"b","fields":{"id":""#;
        let endless = || async { format!("{START}{}", "x".repeat(EVENT_BYTES_MAX)) };
        let client = serve(Router::new().route("/v1/watch", get(endless))).await;
        let error = client.watch(WatchOptions::default()).next().await.unwrap_err().to_string();
        assert!(error.contains("the document fat/a\"b is too large"), "{error}");
        assert!(error.contains("16 MiB") && !error.contains("version"), "{error}");
    }

    #[test]
    fn comments_do_not_count_against_the_size_limit() {
        let mut parser = Parser::default();
        let comment = [b": ".as_slice(), &vec![b'x'; 1 << 20], b"\n"].concat();
        assert!((0..40).all(|_| parser.feed(&comment).unwrap().is_empty()));
    }
}
