//! `GET /v1/watch`: sends a server-sent event whenever a change becomes visible at this node.
//!
//! The stream never skips a change silently. The first event is `ready`, which carries the start position. Every change
//! carries a position from which a client can resume. A client that is too slow gets `gap` as the last event.

use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderName, HeaderValue, header};
use axum::response::Response;
use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_contract::{Event, RESYNC, Replay, Role, SubscriptionEvent};
use folkmoot_core::query::FILTER_BYTES_MAX;
use folkmoot_node::data::filtered::FilteredWatchSpec;
use folkmoot_node::data::watch::WatchExtras;
use folkmoot_node::{Moment, Node, Position, WatchError};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::sync::watch::Receiver;

use super::history::{OF_THE_PAST, TIME_BYTES_MAX, moment};
use crate::changes::{self, Changes, KEEP_ALIVE, PREFIX_BYTES_MAX, PreparedEvent, check_typos, interest_of};
use crate::http::caller::Caller;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw};
use crate::http::permits::{AnswerBudget, Share};
use crate::http::problem::{Kind, Problem, bad_position};
use crate::http::query::Parameter;
use crate::http::{openapi, permission, wire};

static PREFIX: Parameter = Parameter::text(
    "prefix",
    PREFIX_BYTES_MAX,
    "Only documents whose `collection/id` starts with this, e.g. `vms/` or `vms/eu-`. A star stands for any text, \
     as in `jobs/*/state`. After a leading `=`, it stands for itself.",
);
static SINCE: Parameter = Parameter::text(
    "since",
    512,
    "Continue after this event: the id of the last event that you processed. `Last-Event-ID` has priority.",
);
static FROM: Parameter = Parameter::text(
    "from",
    TIME_BYTES_MAX,
    "Before `ready`, send `replay` and then the past changes from this time on. The format is that of `at`. `since` \
     has priority.",
);
static LIVE_SINCE: Parameter = Parameter::text(
    "live_since",
    512,
    "To resume a replay, send the time of its last change as `from`, and the `position` of its `replay` event here. \
     Otherwise you miss changes with earlier times that arrived meanwhile.",
);
static CONFLICTS: Parameter =
    Parameter::flag("conflicts", "Also report when conflicts begin and end, as `conflict` and `conflict-ended`.");
static MARKS: Parameter = Parameter::flag(
    "marks",
    "Send `synced` at the start and after each group of changes. At that event, the documents that you have got show \
     one state of this node, with whole transactions.",
);
static WHERE: Parameter = Parameter::text(
    "where",
    FILTER_BYTES_MAX,
    "Follow the documents that match this filter, e.g. `host == \"ash\"`. `prefix` must name a collection. The stream \
     sends `enter` for each matching document and then `synced`. After that, it sends `enter`, `update` and `leave`. \
     You can resume it at the same node for 5 minutes. Not with `from` or `conflicts`. An unknown field name is \
     refused, unless `since` is present. An empty `since` starts a new watch.",
);
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// A stream without events checks its token this often. A replay can work for a long time without an event.
const TOKEN_CHECK_PAUSE: Duration = Duration::from_secs(5);
/// If no memory is free for a large event, the stream waits this long and then tries again.
const BUDGET_PAUSE: Duration = Duration::from_millis(250);

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/watch", "watch", watch)
        .needs(Role::Read, permission::Subject::Handler)
        .description(
            "Sends changes as server-sent events: first `ready`, then a `put` or `delete` for each change that \
             becomes visible on this node. A client that is too slow gets `gap` and must resync: open a new watch \
             without `since`, then list the collections, then apply the changes from the watch. A token sees only \
             its own documents, and the stream ends when the token expires or is revoked.",
        )
        .takes(&[&PREFIX, &WHERE, &SINCE, &FROM, &LIVE_SINCE, &CONFLICTS, &MARKS])
        .headers(&[(
            "Last-Event-ID",
            "The id of the last event that was processed. Browsers send it when they reconnect.",
        )])
        .gives_as("text/event-stream", openapi::of::<Event>())
        .problems_of(&[OF_THE_PAST, &[Kind::PositionExpired, Kind::BadQuery]]);
}

async fn watch(req: ApiRequest) -> HandlerResult {
    let since = since(&req)?;
    let live_since = req.params.text(&LIVE_SINCE).map(str::parse::<Position>).transpose().map_err(bad_position)?;
    let subject = Subject::of(&req)?;
    // The check for typos is a search, and can take long. It must not hold a permit that writes need.
    req.turn.enter(&req.api.pools.watches).await?;
    subject.check_typos(&req).await?;
    let (start, changes) = subject.follow(since.or(live_since))?;
    let live = events(subject, start, changes, req.api.pools.events.clone(), req.api.stopping.clone()).boxed();
    let mut events = match moment(&req, &FROM)?.filter(|_| since.is_none()) {
        Some(from) => after_replay(&req, &from, start, live).await?,
        None => live,
    };
    let permit = req.turn.take();
    let node = req.node.clone();
    let caller = req.caller.clone();
    // This task reads the changes. The connection thread only forwards the finished events.
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let _permit = permit;
        loop {
            let event = tokio::select! {
                () = sender.closed() => return,
                event = events.next() => event,
                () = tokio::time::sleep(TOKEN_CHECK_PAUSE) => match caller.check_current(&node) {
                    Ok(()) => continue,
                    Err(_) => return,
                },
            };
            let Some(event) = event.filter(|_| caller.check_current(&node).is_ok()) else { return };
            if sender.send(event).await.is_err() {
                return;
            }
        }
    });
    let body = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::from_stream(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Otherwise nginx holds the events back until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(Raw(response))
}

/// Puts the past changes before the `live` events. The live watch began first, so no change falls between the two.
async fn after_replay(
    req: &ApiRequest,
    from: &Moment,
    start: Position,
    live: BoxStream<'static, Bytes>,
) -> HandlerResult<BoxStream<'static, Bytes>> {
    let budget = req.api.pools.events.clone();
    let stopping = req.api.stopping.clone();
    let prefix = req.params.text(&PREFIX).unwrap_or("");
    let (past, coverage) = changes::replay(&req.node, req.caller.clone(), prefix, from).await?;
    let events = async_stream::stream! {
        // With an `id`, a browser would skip the rest of the replay when it reconnects.
        let replay = SubscriptionEvent::Replay(Replay { coverage, position: start.to_string() });
        yield Bytes::from(framed(None, replay.into()));
        for await change in past {
            let event = match change {
                Ok(change) => framed(None, changes::past_event(change, String::new())),
                Err(error) => {
                    yield Bytes::from(named("gap", None, json!({ "detail": error.to_string() })));
                    return;
                }
            };
            // Without memory for a large event, the stream ends. The client resumes from the time of its last event.
            let Some(share) = budget.take(event.len()).filter(|_| !*stopping.borrow()) else { return };
            yield Bytes::from_owner(Unsent { event, _share: share });
        }
        for await event in live {
            yield event;
        }
    };
    Ok(events.boxed())
}

fn since(req: &ApiRequest) -> Result<Option<Position>, Problem> {
    let header = req.headers.get(&LAST_EVENT_ID).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let text = header.as_deref().or(req.params.text(&SINCE)).filter(|text| !text.is_empty());
    text.map(str::parse).transpose().map_err(bad_position)
}

/// Describes which changes a client watches.
struct Subject {
    node: Node,
    caller: Caller,
    prefix: String,
    extras: WatchExtras,
    /// Set if the watch has a filter.
    interest: Option<FilteredWatchSpec>,
}

impl Subject {
    fn of(req: &ApiRequest) -> Result<Self, Problem> {
        let prefix = req.params.text(&PREFIX).unwrap_or("");
        let extras = WatchExtras { conflicts: req.params.flag(&CONFLICTS), marks: req.params.flag(&MARKS) };
        let interest = req.params.text(&WHERE).map(|filter| interest(req, prefix, filter)).transpose()?;
        match &interest {
            Some(interest) => req.caller.check_any(&interest.prefix)?,
            None => req.caller.check_any(NamePattern::new(prefix).start())?,
        }
        Ok(Self { node: req.node.clone(), caller: req.caller.clone(), prefix: prefix.to_owned(), extras, interest })
    }

    async fn check_typos(&self, req: &ApiRequest) -> Result<(), Problem> {
        let is_new = req.params.text(&SINCE).is_none() && !req.headers.contains_key(LAST_EVENT_ID);
        match &self.interest {
            Some(interest) if is_new => check_typos(&self.node, &self.caller, interest).await,
            _ => Ok(()),
        }
    }

    /// Returns the start position and the stream of later changes. The start is `since`, or by default the newest
    /// position.
    fn follow(&self, since: Option<Position>) -> Result<(Position, Changes), WatchError> {
        if let Some(interest) = &self.interest {
            return changes::filtered(&self.node, interest, since);
        }
        let start = since.unwrap_or_else(|| self.node.newest_position());
        Ok((start, changes::live(&self.node, &self.caller, &self.prefix, self.extras, start)?))
    }
}

fn interest(req: &ApiRequest, prefix: &str, filter: &str) -> Result<FilteredWatchSpec, Problem> {
    let refuse = |detail: &str| Err(Problem::new(Kind::BadParameter, detail).with("parameter", WHERE.name));
    if req.params.text(&FROM).or(req.params.text(&LIVE_SINCE)).is_some() {
        return refuse(
            "a filtered watch begins with the present documents, and cannot replay the past: leave out `from`",
        );
    }
    if req.params.flag(&CONFLICTS) {
        return refuse("a filtered watch does not report conflicts: open a second watch for them");
    }
    Ok(FilteredWatchSpec { marks: req.params.flag(&MARKS), ..interest_of(&req.caller, prefix, filter)? })
}

fn too_slow() -> String {
    format!("this stream lost changes because it was too slow; {RESYNC}")
}

/// Turns the changes after `start` into events. The stream ends if it loses changes or if the API stops.
fn events(
    subject: Subject,
    start: Position,
    mut changes: Changes,
    budget: AnswerBudget,
    mut stopping: Receiver<bool>,
) -> impl Stream<Item = Bytes> + Send {
    async_stream::stream! {
        yield Bytes::from(named("ready", Some(start), json!({ "position": start.to_string() })));
        let mut last = start;
        let detail = loop {
            // The position of a filtered watch moves only with its events.
            let newest = if subject.interest.is_some() { last } else { subject.node.newest_position() };
            let next = tokio::select! {
                biased;
                _ = stopping.wait_for(|stopping| *stopping) => return,
                next = tokio::time::timeout(KEEP_ALIVE, changes.next()) => next,
            };
            let (position, event) = match next {
                // There was no change for this client up to `newest`. Send that position, so that the client can still
                // resume after its old position has expired.
                Err(_) => (newest, format!(": keep-alive\nid: {newest}\n\n")),
                Ok(Some(Ok((position, event)))) => (position, framed(Some(position), event)),
                Ok(Some(Err(WatchError::Expired { .. }))) => break too_slow(),
                Ok(Some(Err(error))) => break error.to_string(),
                // Another connection has resumed this filtered watch.
                Ok(None) => return,
            };
            if let Some(share) = budget.take(event.len()) {
                last = position;
                yield Bytes::from_owner(Unsent { event, _share: share });
                continue;
            }
            // Slow clients have used up the memory for large events. Drop this event, so that it uses no memory during
            // the pause. After the pause, resume from the last position and build the event again.
            drop(event);
            tokio::time::sleep(BUDGET_PAUSE).await;
            changes = match subject.follow(Some(last)) {
                Ok((_, again)) => again,
                // The client of a filtered watch learns at its next connection whether it can resume.
                Err(_) if subject.interest.is_some() => return,
                Err(_) => break too_slow(),
            };
        };
        yield Bytes::from(named("gap", None, json!({ "detail": detail })));
    }
}

/// An event and its memory reservation. The reservation lasts until the event is sent.
struct Unsent {
    event: String,
    _share: Share,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        self.event.as_bytes()
    }
}

/// Formats a server-sent event. Its name is the member `event`, and the other members are its data.
fn framed(position: Option<Position>, PreparedEvent { event, document }: PreparedEvent) -> String {
    // Serde writes the tag first.
    let text = wire::text(&event);
    let (name, members) = text.trim_start_matches(r#"{"event":""#).split_once(r#"","#).unwrap_or_default();
    PreparedEvent::complete(document.as_ref(), named(name, position, format_args!("{{{members}")))
}

/// The data must fit on one line, as compact JSON does.
fn named(name: &str, position: Option<Position>, data: impl Display) -> String {
    let id = position.map(|position| format!("id: {position}\n")).unwrap_or_default();
    format!("event: {name}\n{id}data: {data}\n\n")
}

#[cfg(test)]
mod tests {
    use folkmoot_node::data::watch::overflow_ring;

    use super::*;
    use crate::http::permits::RequestLimits;
    use crate::test_server;
    use crate::test_server::Server;

    fn subject(node: Node) -> Subject {
        Subject {
            node,
            caller: Caller::Trusted(None),
            prefix: "jobs/".to_owned(),
            extras: WatchExtras::default(),
            interest: None,
        }
    }

    #[tokio::test]
    async fn a_watch_reports_changes_and_resumes_after_the_last_event() {
        let server = Server::start().await;
        let mut events = server.events("/v1/watch?prefix=jobs/", "").await;
        let (name, start, _) = events.next().await.unwrap();
        assert_eq!(name, "ready");
        server.json("PUT", "/v1/docs/notes/t", json!({})).await;
        server.json("PUT", "/v1/docs/jobs/a", json!({"n": 1})).await;
        let (name, id, data) = events.next().await.unwrap();
        assert_eq!((&*name, &data["position"]), ("put", &json!(id)));
        assert_eq!(
            (&data["collection"], &data["id"], &data["fields"]),
            (&json!("jobs"), &json!("a"), &json!({"n": 1}))
        );
        drop(events);

        server.ask("DELETE", "/v1/docs/jobs/a", &[], b"").await;
        let mut resumed =
            server.events(&format!("/v1/watch?prefix=jobs/&since={start}"), &format!("last-event-id: {id}\r\n")).await;
        assert_eq!(
            resumed.next().await.unwrap(),
            ("ready".into(), id.clone(), json!({ "position": id })),
            "the header wins"
        );
        let (name, _, data) = resumed.next().await.unwrap();
        assert_eq!((&*name, &data["id"], data.get("fields")), ("delete", &json!("a"), None));
        let mut from_start = server.events(&format!("/v1/watch?prefix=jobs/&since={start}"), "").await;
        assert_eq!(from_start.next().await.unwrap().0, "ready");
        let (name, _, data) = from_start.next().await.unwrap();
        assert_eq!((&*name, &data["id"]), ("delete", &json!("a")), "a change shows the document as it is now");
    }

    #[tokio::test]
    async fn a_star_selects_the_live_changes_and_the_replayed_ones() {
        let server = Server::start().await;
        let mut live = server.events("/v1/watch?prefix=jobs/*/state", "").await;
        assert_eq!(live.next().await.unwrap().0, "ready");
        for id in ["7/log", "7/state"] {
            server.json("PUT", &format!("/v1/docs/jobs/{id}"), json!({})).await;
        }
        assert_eq!(live.next().await.unwrap().2["id"], "7/state");
        let mut past = server.events("/v1/watch?prefix=jobs/*/state&from=-1h", "").await;
        assert_eq!(past.next().await.unwrap().0, "replay");
        assert_eq!(past.next().await.unwrap().2["id"], "7/state");
    }

    #[tokio::test]
    async fn a_resumed_replay_has_the_changes_that_arrived_meanwhile() {
        let server = Server::start().await;
        let (name, _, first) = server.events("/v1/watch?prefix=jobs/&from=-1h", "").await.next().await.unwrap();
        assert_eq!(name, "replay");
        server.json("PUT", "/v1/docs/jobs/a", json!({})).await;
        let position = first["position"].as_str().unwrap();
        let path = format!("/v1/watch?prefix=jobs/&from=2999-01-01T00:00:00Z&live_since={position}");
        let mut resumed = server.events(&path, "").await;
        for name in ["replay", "ready"] {
            let event = resumed.next().await.unwrap();
            assert_eq!((&*event.0, &event.2["position"]), (name, &first["position"]));
        }
        assert_eq!(resumed.next().await.unwrap().2["id"], "a");
    }

    #[tokio::test]
    async fn a_watch_ends_without_a_gap_event_when_the_api_stops() {
        let server = Server::start().await;
        let mut events = server.events("/v1/watch", "").await;
        assert_eq!(events.next().await.unwrap().0, "ready");
        server.stop().await;
        assert_eq!(events.next().await, None);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_keep_alive_carries_the_newest_position() {
        let server = Server::start().await;
        let subject = subject(server.node.clone());
        let (start, changes) = subject.follow(None).unwrap();
        let (_running, stopping) = tokio::sync::watch::channel(false);
        let mut events = std::pin::pin!(events(subject, start, changes, RequestLimits::of(64).events, stopping));
        events.next().await.unwrap();
        server.json("PUT", "/v1/docs/notes/t", json!({})).await;
        // The next event is the keep-alive, which comes after `KEEP_ALIVE`.
        let event = String::from_utf8(events.next().await.unwrap().to_vec()).unwrap();
        let position: Position = event.lines().find_map(|line| line.strip_prefix("id: ")).unwrap().parse().unwrap();
        assert!(position > start, "{event}");
    }

    #[tokio::test]
    async fn a_watch_that_lost_changes_ends_with_a_gap() {
        let subject = subject(test_server::node(false).await);
        let (start, lost) = subject.follow(None).unwrap();
        let (_running, stopping) = tokio::sync::watch::channel(false);
        overflow_ring(subject.node.data());
        let events: Vec<_> = events(subject, start, lost, RequestLimits::of(64).events, stopping).collect().await;
        assert_eq!(events.len(), 2, "ready, then gap: {events:?}");
        let gap = String::from_utf8_lossy(&events[1]);
        assert!(gap.starts_with("event: gap") && gap.contains("then list"), "{gap}");
    }

    #[tokio::test]
    async fn a_large_event_is_sent_once_memory_is_free() {
        let budget = AnswerBudget::new(1 << 20, 1);
        let server = Server::within(RequestLimits { events: budget.clone(), ..RequestLimits::of(64) }).await;
        let mut events = server.events("/v1/watch", "").await;
        assert_eq!(events.next().await.unwrap().0, "ready");
        let others = budget.take(1 << 20);
        server.json("PUT", "/v1/docs/jobs/a", json!({ "text": "x".repeat(100_000) })).await;
        server.json("PUT", "/v1/docs/jobs/b", json!({ "n": 1 })).await;
        let mut small = server.events("/v1/watch", "").await;
        assert_eq!(small.next().await.unwrap().0, "ready", "other watches are not blocked");
        drop(others);
        assert_eq!(events.next().await.unwrap().2["id"], "a");
        assert_eq!(events.next().await.unwrap().2["id"], "b");
    }
}
