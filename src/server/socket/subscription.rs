//! One subscription. Its task builds one event at a time, and hands it to the connection. The small events of an initial
//! state go in groups, which share that step and a write to the socket.
//!
//! The task never pauses in the middle of a step of its watch. Such a step can hold one of the node's turns for
//! searches, and a slow client would then block the watches of others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{EVENT_BYTES_MAX, ServerFrame, Subscribe, SubscriptionEvent, event_too_large};
use folkmoot_node::{Position, SessionToken};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::backlog::Backlog;
use super::delta::Deltas;
use super::feed::{Events, Feed};
use super::memory::{Memory, Reservation, SMALL_BYTES};
use super::pace::StateEvents;
use crate::changes::PreparedEvent;
use crate::http::caller::Caller;
use crate::http::permits::Permit;
use crate::http::problem::{Kind, Problem, bad_clock};
use crate::http::serve::Api;
use crate::http::wire;

/// How long a new subscription waits for its `clock`. The wait delays the other subscriptions of the connection.
const CLOCK_WAIT: Duration = Duration::from_millis(250);
/// A subscription gives reserved memory back if it has no event within this time.
const RESERVED_TIME_MAX: Duration = Duration::from_secs(1);
/// The text of an event starts with this prefix. A `0` follows as the placeholder for `seq`.
const BEFORE_SEQ: &str = r#"{"type":"event","seq":"#;

/// The parts of a connection that its subscriptions use.
pub(super) struct Subscriber {
    pub api: Arc<Api>,
    pub caller: Caller,
    pub memory: Memory,
    pub backlog: Mutex<Backlog>,
    pub outbox: mpsc::Sender<Box<Outgoing>>,
}

/// Events, or the problem that ended a subscription.
pub(super) struct Outgoing {
    /// Identifies the subscription. A client can reuse a `sub`, but a connection never reuses a key.
    pub key: u64,
    pub since: Instant,
    pub content: Result<Unsent, Problem>,
}

/// Events that have no sequence numbers yet. Their subscription builds the next event when this value is dropped.
pub(super) struct Unsent {
    texts: VecDeque<String>,
    pub gzip: bool,
    _memory: Option<Reservation>,
    done: Option<oneshot::Sender<()>>,
    is_of_inbox: bool,
}

impl Unsent {
    /// Takes the next text out. Keep this value until the text is sent.
    pub fn take_text(&mut self, seq: u64) -> Option<String> {
        let mut text = self.texts.pop_front()?;
        text.replace_range(BEFORE_SEQ.len()..=BEFORE_SEQ.len(), &seq.to_string());
        Some(text)
    }

    pub fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    /// For the event of an inbox, returns a value that pauses the subscription. Keep it until the client acknowledges
    /// the event. Without the pause, messages would pile up in the client's buffer and delay an urgent one.
    pub fn take_pause(&mut self) -> Option<oneshot::Sender<()>> {
        self.done.take_if(|_| self.is_of_inbox)
    }
}

pub(super) struct Subscription {
    subscriber: Arc<Subscriber>,
    key: u64,
    sub: String,
    feed: Feed,
    events: Events,
    /// The events that wait for the rest of their group.
    group: VecDeque<String>,
    /// The position of the last event that was put into a group.
    position: String,
    /// The clock that the client subscribed with. It tells which writes are the client's own.
    clock: SessionToken,
    /// The clock of the last event of `group`.
    group_clock: Option<EventClock>,
    state_events: StateEvents,
    deltas: Option<Deltas>,
    gzip: bool,
    _watches: Vec<Permit>,
}

/// The members of an event that tell its clock.
struct EventClock {
    /// The clock covers all changes up to this position of the node.
    covered: Position,
    text: String,
    dropped: Option<String>,
}

impl Subscription {
    pub async fn open(subscriber: Arc<Subscriber>, key: u64, request: Subscribe) -> Result<Self, Problem> {
        let Subscriber { api, caller, .. } = &*subscriber;
        caller.token().map_or(Ok(()), |token| api.rates.admit(token))?;
        let sent = request.clock.as_deref().unwrap_or_default();
        let clock: SessionToken = sent.parse().map_err(bad_clock)?;
        if !sent.is_empty() {
            api.node.wait_for(&clock, CLOCK_WAIT).await?;
        }
        let feed = Feed::of(api, caller, &request).await?;
        let token = caller.token().map(|token| token.id.as_str());
        let _watches =
            (0..feed.watches()).map(|_| api.sockets.watches.try_enter_as(token)).collect::<Result<_, _>>()?;
        let since = request.since.as_deref().filter(|since| !since.is_empty());
        let (position, events) = resume(&subscriber, &feed, since)?;
        if let Feed::Messages(inbox) = &feed {
            subscriber.backlog.lock().inboxes.insert(key, (inbox.clone(), position.clone()));
        }
        let state_events = StateEvents::new(since.is_none());
        let deltas = request.deltas.then(|| Deltas::new(api.sockets.deltas.clone()));
        let Subscribe { sub, gzip, .. } = request;
        Ok(Self {
            subscriber,
            key,
            sub,
            feed,
            events,
            group: VecDeque::new(),
            position,
            clock,
            group_clock: None,
            state_events,
            deltas,
            gzip,
            _watches,
        })
    }

    /// Runs until the subscription fails, and then tells the connection.
    pub async fn run(mut self) {
        let mut reserved = None;
        let problem = loop {
            match self.step(reserved).await {
                Ok(for_next) => reserved = for_next,
                Err(problem) => break problem,
            }
        };
        // The node can free the watch now, even if the client is slow.
        self.events = futures::stream::empty().boxed();
        self.send_group(None).await;
        self.hand_over(Err(problem)).await;
    }

    /// Sends the next event. If there is no memory for it, drops the event and waits for memory. It then returns this
    /// memory, and the next step builds the event again.
    async fn step(&mut self, reserved: Option<Reservation>) -> Result<Option<Reservation>, Problem> {
        let limit = if reserved.is_some() { RESERVED_TIME_MAX } else { Duration::MAX };
        let Ok(next) = tokio::time::timeout(limit, self.next()).await else { return Ok(None) };
        let (position, text) = next?;
        let len = text.len();
        let memory = &self.subscriber.memory;
        let Some(reserved) = reserved.filter(|reserved| reserved.len >= len).or_else(|| memory.try_reserve(len)) else {
            drop(text);
            self.send_group(None).await;
            // The document can grow during the wait.
            let reserved = self.subscriber.memory.reserve(len + len / 8).await;
            (_, self.events) = resume(&self.subscriber, &self.feed, Some(&self.position))?;
            return Ok(Some(reserved));
        };
        if let Some((_, reached)) = self.subscriber.backlog.lock().inboxes.get_mut(&self.key) {
            reached.clone_from(&position);
        }
        self.position = position;
        self.deltas.iter_mut().for_each(Deltas::on_sent);
        self.group.push_back(text);
        let has_room = self.group.iter().map(String::len).sum::<usize>() < SMALL_BYTES;
        if !has_room || !self.state_events.has_more() || self.is_of_inbox() {
            self.send_group(Some(reserved)).await;
        }
        self.subscriber.api.sockets.pace.wait(&self.state_events).await;
        Ok(None)
    }

    /// Waits until the connection has sent the group. Only its last event can be large enough to need `_memory`.
    async fn send_group(&mut self, _memory: Option<Reservation>) {
        self.group_clock = None;
        let texts = std::mem::take(&mut self.group);
        if texts.is_empty() {
            return;
        }
        let (done, is_done) = oneshot::channel();
        let unsent = Unsent { texts, gzip: self.gzip, _memory, done: Some(done), is_of_inbox: self.is_of_inbox() };
        self.hand_over(Ok(unsent)).await;
        let _ = is_done.await;
    }

    fn is_of_inbox(&self) -> bool {
        matches!(self.feed, Feed::Messages(_))
    }

    /// Returns the position and the text of the next event.
    async fn next(&mut self) -> Result<(String, String), Problem> {
        let mut prepared = loop {
            match self.events.next().await {
                Some(Ok(event)) => break event,
                Some(Err(problem)) if self.feed.restarts_after(&problem) => {
                    (_, self.events) = after_gap(&self.subscriber, &self.feed)?;
                }
                Some(Err(problem)) => return Err(problem),
                None => {
                    let detail = "another connection resumed this subscription, or the node stops: subscribe again";
                    return Err(Problem::new(Kind::Busy, detail));
                }
            }
        };
        self.state_events.count(&prepared.event);
        let position = prepared.event.position().to_owned();
        let (clock, clock_dropped) = self.read_clock();
        let sub = self.sub.clone();
        let delta = self.deltas.as_mut().and_then(|deltas| deltas.encode(&mut prepared));
        let PreparedEvent { event, document } = prepared;
        let frame = ServerFrame::Event { seq: 0, sub, clock, clock_dropped, delta, event: Box::new(event) };
        let mut text = PreparedEvent::complete(document.as_ref(), wire::text(&frame));
        // Leave room for the digits of `seq`, and no more.
        let len = text.len() + 20;
        // Some libraries drop the connection at a huge message, and hide the reason. Their client would never stop.
        if len > EVENT_BYTES_MAX
            && let ServerFrame::Event { event, .. } = frame
            && let SubscriptionEvent::Enter(put) | SubscriptionEvent::Update(put) | SubscriptionEvent::Put(put) = *event
        {
            let name = format!("{}/{}", put.collection, put.document.id);
            let problem = Problem::new(Kind::BodyTooLarge, event_too_large(&name));
            return Err(problem.with("document", name).with("position", position));
        }
        text.shrink_to(len);
        Ok((position, text))
    }

    /// Returns `clock` and `clock_dropped` for an event. Call this after the event was read, so that the clock covers it.
    fn read_clock(&mut self) -> (String, Option<String>) {
        let node = &self.subscriber.api.node;
        let covered = node.newest_position();
        self.group_clock.take_if(|clock| clock.covered != covered);
        let EventClock { text, dropped, .. } = self.group_clock.get_or_insert_with(|| {
            let mut clock = self.clock.clone();
            clock.merge(&node.token());
            node.compact(&mut clock);
            EventClock { covered, text: clock.to_string(), dropped: clock.dropped().map(|dropped| dropped.to_string()) }
        });
        (text.clone(), dropped.clone())
    }

    async fn hand_over(&mut self, content: Result<Unsent, Problem>) {
        // This fails only if the connection has ended. Then this task is being cancelled.
        let _ = self.subscriber.outbox.send(Box::new(Outgoing { key: self.key, since: Instant::now(), content })).await;
    }
}

/// Continues after `since` if that is possible.
fn resume(subscriber: &Subscriber, feed: &Feed, since: Option<&str>) -> Result<(String, Events), Problem> {
    match feed.follow(&subscriber.api, &subscriber.caller, since) {
        Err(problem) if feed.restarts_after(&problem) => after_gap(subscriber, feed),
        followed => followed,
    }
}

/// Begins again with `gap` and the current state. The position before `gap` is invalid, so it leads to `gap` again.
fn after_gap(subscriber: &Subscriber, feed: &Feed) -> Result<(String, Events), Problem> {
    let (start, events) = feed.follow(&subscriber.api, &subscriber.caller, None)?;
    let detail = "this node cannot continue after the last position: it is too old, or is from another node, an \
                  earlier run, other options or another token. The current state follows";
    let gap = SubscriptionEvent::Gap { detail: detail.to_owned(), position: start };
    Ok((String::new(), futures::stream::iter([Ok(gap.into())]).chain(events).boxed()))
}
