//! Watches the changes at a node, and reconnects if the connection breaks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{Event, ProblemKind, Subscribe};
use serde_json::Value;

use super::http::STREAM_SILENCE_MAX;
use super::reader::{Break, Reader};
use super::resync::Held;
use super::retry::{locked, surviving_clock};
use super::{Client, Error};

/// A watch gives up after this many failures in a row, which takes about a minute.
const RECONNECTS_MAX: u32 = 12;
const BACKOFF_MAX: Duration = Duration::from_secs(8);
const FORGOTTEN: &str = "this node cannot resume this filtered watch: the position is too old, or is from another \
                         node, run, filter or token. Forget the documents that you hold, and watch without `since`";

/// The changes to watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// Watch only documents whose `collection/id` starts with this prefix. A star stands for any text, as in
    /// `jobs/*/state`. After a leading `=`, it stands for itself.
    pub prefix: Option<String>,
    /// Continue after this position. If no position is given, the watch begins now.
    pub since: Option<String>,
    /// First replay the changes from this time on. `since` has priority.
    pub from: Option<String>,
    /// Also report when conflicts begin and end.
    pub conflicts: bool,
    /// Watch the documents that match this filter, as in `host == "ash"`. `prefix` must name a collection. The watch
    /// begins with the documents that match now. Without `since`, it also survives a restart of the node,
    /// and moves to another node if that has everything that the watch has shown.
    pub filter: Option<String>,
}

/// The reason why a watch ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The node no longer has the changes after the last event. Begin a new watch, then read the documents again.
    #[error("{0}. Changes were missed")]
    Gap(String),
    /// A document is too large for an event. A watch without a filter skips this change if you call it again.
    #[error("{}", folkmoot_contract::event_too_large(document))]
    TooLarge {
        /// The document, as `collection/id`.
        document: String,
    },
    /// The node refused the watch, or could not be reached.
    #[error(transparent)]
    Client(#[from] Error),
}

/// A stream of changes. If its connection breaks, it connects again and continues after the last event.
#[derive(Debug)]
pub struct Watch {
    reader: Reader,
    /// The events that the caller has not taken yet.
    ready: VecDeque<Event>,
    /// Only for a filtered watch that this client has followed from its start.
    held: Option<Held>,
    failures: Failures,
}

/// Decides what a watch does after a failure.
#[derive(Debug, Default)]
struct Failures {
    in_a_row: u32,
    /// The number of answers `behind` since the last event.
    behind_answers: usize,
}

impl Client {
    /// Watches changes. The first call of [`Watch::next`] connects.
    pub fn watch(&self, options: WatchOptions) -> Watch {
        let WatchOptions { prefix, since, from, conflicts, filter } = options;
        let held = (filter.is_some() && since.is_none()).then(Held::default);
        let kind = if filter.is_some() { "docs" } else { "watch" }.to_owned();
        let reader = Reader {
            client: self.clone(),
            subscribe: Subscribe { kind, prefix, filter, since, from, conflicts, ..Subscribe::default() },
            // Only a watch that knows what its caller holds can continue at another node.
            seen: held.is_some().then(Arc::default),
            handshake_max: STREAM_SILENCE_MAX,
            silence_max: STREAM_SILENCE_MAX,
            socket: None,
        };
        Watch { reader, ready: VecDeque::new(), held, failures: Failures::default() }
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
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            let reading = self.reader.next(|reader, failure| {
                let error = self.failures.note(reader, failure)?;
                let Some(pause) = self.failures.pause_after(reader, &error) else {
                    return Err(WatchError::Client(error));
                };
                on_retry(&error, pause);
                Ok(pause)
            });
            let frame = reading.await?;
            self.on_event(frame)?;
        }
    }

    /// Waits for one event of the node, and does not try again after a failure. Returns `None` if only the
    /// [position](Watch::position) has moved. Without a filter and `from`, this happens as soon as the watch has begun.
    pub async fn step(&mut self) -> Result<Option<Event>, WatchError> {
        if self.ready.is_empty() {
            let reading =
                self.reader.next(|reader, failure| Err(WatchError::Client(self.failures.note(reader, failure)?)));
            let frame = reading.await?;
            self.on_event(frame)?;
        }
        Ok(self.ready.pop_front())
    }

    /// The value of [`WatchOptions::since`] with which a new watch continues this one. It also moves while only other
    /// documents change. `None` for a filtered watch: use the position of its last event.
    pub fn position(&self) -> Option<&str> {
        self.reader.subscribe.since.as_deref().filter(|_| self.reader.subscribe.filter.is_none())
    }

    fn on_event(&mut self, mut frame: Value) -> Result<(), WatchError> {
        let position = frame["position"].as_str().map(str::to_owned);
        // The clock belongs to the frame, and not to its document.
        frame["clock"] = Value::Null;
        self.failures.behind_answers = 0;
        if frame["event"] == "synced" {
            self.failures.in_a_row = 0;
        }
        match (frame["event"].as_str(), &mut self.held) {
            (Some("gap"), Some(held)) => held.restart(),
            (Some("gap"), None) => {
                self.reader.socket = None;
                return Err(WatchError::Gap(FORGOTTEN.to_owned()));
            }
            (Some("synced"), _) if self.reader.subscribe.filter.is_none() => {}
            (_, held) => {
                let event = serde_json::from_value(frame).map_err(|error| self.reader.client.malformed(error))?;
                match held {
                    Some(held) => self.ready.extend(held.translate(event)),
                    None => self.ready.push_back(event),
                }
            }
        }
        self.reader.subscribe.since = position;
        Ok(())
    }
}

impl Failures {
    /// Prepares the next attempt, and returns the error of the client. Fails if the caller would miss a change.
    fn note(&mut self, reader: &mut Reader, Break { error, node, was_open }: Break) -> Result<Error, WatchError> {
        // A refusal keeps the count, or a watch that the node accepts and then ends would try forever.
        if was_open && error.status().is_none() {
            self.in_a_row = 0;
        }
        let Error::Refused(problem) = &error else { return Ok(error) };
        if problem.kind() == Some(ProblemKind::Behind) {
            self.behind_answers += 1;
            match (surviving_clock(problem), &reader.seen) {
                // The watch gives up lost writes only after each node has had its turn.
                (Some(surviving), Some(seen)) if self.behind_answers >= reader.client.rotation.len() => {
                    tracing::warn!("a node has lost writes that this watch has shown: continuing without them");
                    locked(seen).reset(Some(surviving));
                }
                _ => reader.leave(node),
            }
        }
        let text = |name: &str| problem.extensions.get(name)?.as_str().map(str::to_owned);
        match (problem.status, text("document"), text("position")) {
            (410, ..) => Err(WatchError::Gap(problem.to_string())),
            (413, Some(document), Some(position)) => {
                if reader.subscribe.filter.is_none() {
                    reader.subscribe.since = Some(position);
                }
                Err(WatchError::TooLarge { document })
            }
            _ => Ok(error),
        }
    }

    /// The pause before the next attempt. `None` if another attempt would not help.
    fn pause_after(&mut self, reader: &Reader, error: &Error) -> Option<Duration> {
        self.in_a_row += 1;
        let lasting = match error {
            Error::Refused(problem) => problem.status < 500 || problem.kind() == Some(ProblemKind::NoHistory),
            Error::Unreachable { .. } => reader.subscribe.since.is_none(),
            Error::NoAnswer { .. } => false,
            _ => true,
        };
        // Clients wait for different times, so that they do not all reconnect to a restarted node at once.
        let jitter = rand::random_range(0.5..=1.0);
        let pause = Duration::from_millis(100 << self.in_a_row.min(7)).min(BACKOFF_MAX).mul_f64(jitter);
        (!lasting && self.in_a_row <= RECONNECTS_MAX).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_contract::DocumentDeleted;
    use futures_util::{SinkExt, StreamExt};
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;

    /// A node that sends one frame on each connection, and then closes it. The frame depends on `since`.
    async fn watch(frame_after: fn(Option<&str>) -> Value) -> Watch {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(&listener.local_addr().unwrap().to_string()).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut socket = tokio_tungstenite::accept_async(stream).await.unwrap();
                let asked: Value = serde_json::from_slice(&socket.next().await.unwrap().unwrap().into_data()).unwrap();
                for frame in [json!({ "type": "subscribed" }), frame_after(asked["since"].as_str())] {
                    socket.send(frame.to_string().into()).await.unwrap();
                }
            }
        });
        client.watch(WatchOptions::default())
    }

    fn event(name: &str, position: &str) -> Value {
        json!({ "type": "event", "seq": 1, "event": name, "collection": "vms", "id": "a", "position": position })
    }

    fn deleted(position: &str) -> Event {
        Event::Delete(DocumentDeleted { collection: "vms".into(), id: "a".into(), at: None, position: position.into() })
    }

    #[tokio::test]
    async fn a_watch_resumes_a_broken_connection_and_ends_at_an_expired_position() {
        let mut watch = watch(|since| match since {
            None => event("synced", "0"),
            Some("0") => event("delete", "1"),
            Some("1") => event("delete", "2"),
            _ => json!({ "type": "error", "problem": { "status": 410, "detail": "expired" } }),
        })
        .await;
        for position in ["1", "2"] {
            assert_eq!(watch.next().await.unwrap(), deleted(position));
        }
        let mut retries = 0;
        let error = watch.next_or_retry(|_, _| retries += 1).await.unwrap_err();
        assert!(matches!(&error, WatchError::Gap(why) if why == "expired"), "{error}");
        assert_eq!(retries, 1);
    }

    #[tokio::test]
    async fn a_document_over_the_limit_is_named_and_can_be_skipped() {
        let mut watch = watch(|since| match since {
            Some("1") => event("delete", "2"),
            _ => json!({ "type": "error", "problem": { "status": 413, "document": "fat/a", "position": "1" } }),
        })
        .await;
        let error = watch.next().await.unwrap_err().to_string();
        assert!(error.contains("the document fat/a is too large") && error.contains("16 MiB"), "{error}");
        assert_eq!(watch.next().await.unwrap(), deleted("2"));
    }
}
