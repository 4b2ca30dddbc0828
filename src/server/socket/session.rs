//! One WebSocket connection: the frames of the client, the window of unacknowledged events, and the timeouts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use folkmoot_contract::{ClientFrame, ServerFrame, Subscribe};
use folkmoot_core::document::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_tungstenite::tungstenite::Message;

use super::backlog::Backlog;
use super::link::{End, Link, error_frame};
use super::memory::Memory;
use super::subscription::{Outgoing, Subscriber, Subscription, Unsent};
use crate::http::caller::Caller;
use crate::http::permits::Permit;
use crate::http::problem::{Kind, Problem};
use crate::http::serve::Api;

/// The node sends no further event while this many bytes are unacknowledged. With a round trip of 10 ms, a client can
/// get 6 MB per second.
const WINDOW_BYTES: usize = 64 << 10;
const SUBSCRIPTIONS_MAX: usize = 64;
const SUB_BYTES_MAX: usize = 64;
/// An idle connection checks its token and its timeout at least this often.
const LOOK_EVERY_MAX: Duration = Duration::from_secs(5);

pub(super) struct Session {
    subscriber: Arc<Subscriber>,
    link: Link,
    timeout: Duration,
    subscriptions: Vec<Running>,
    next_key: u64,
    outbox: mpsc::Receiver<Box<Outgoing>>,
    /// The next events, while the window is full. The `Arc` counts this connection as waiting in the metrics.
    waiting: Option<(Box<Outgoing>, Arc<()>)>,
    window: Window,
    heard: Instant,
    /// The time of the unanswered ping. Anything from the client clears it.
    pinged: Option<Instant>,
}

/// A subscription's task. It ends when this value is dropped.
struct Running {
    key: u64,
    sub: String,
    task: JoinHandle<()>,
    /// The task waits until the client has acknowledged the event with this `seq`.
    pause: Option<(u64, oneshot::Sender<()>)>,
    _permit: Permit,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Session {
    pub fn new(api: Arc<Api>, caller: Caller, link: Link, timeout: Duration) -> Self {
        let (sender, outbox) = mpsc::channel(1);
        let memory = Memory::new(api.sockets.pools.clone());
        let backlog = Backlog { address: link.peer_address(), ..Backlog::default() }.into();
        Self {
            subscriber: Arc::new(Subscriber { api, caller, memory, backlog, outbox: sender }),
            link,
            timeout,
            subscriptions: Vec::new(),
            next_key: 0,
            outbox,
            waiting: None,
            window: Window::default(),
            heard: Instant::now(),
            pinged: None,
        }
    }

    pub async fn serve(&mut self) {
        let number = self.subscriber.api.sockets.on_open(&self.subscriber);
        let mut stopping = self.subscriber.api.stopping.clone();
        let end = tokio::select! {
            _ = stopping.wait_for(|stopping| *stopping) => End::Stopping,
            end = self.run() => end,
        };
        tracing::debug!(reason = end.name(), "a WebSocket was closed");
        self.subscriber.api.sockets.on_close(number, end.name());
        self.subscriptions.clear();
        self.waiting = None;
        Box::pin(self.link.close(&end)).await;
    }

    async fn run(&mut self) -> End {
        let node = self.subscriber.api.node.name().to_owned();
        let timeout_ms = self.timeout.as_millis() as u64;
        let window_bytes = WINDOW_BYTES as u64;
        let mut outcome = self.link.send(&ServerFrame::Hello { node, timeout_ms, window_bytes }).await;
        let mut look = tokio::time::interval((self.timeout / 6).min(LOOK_EVERY_MAX));
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if let Err(end) = outcome {
                return end;
            }
            self.note_backlog();
            outcome = tokio::select! {
                message = self.link.receive() => match message {
                    // The box keeps the state of this large future out of idle connections.
                    Ok(message) => Box::pin(self.on_message(message)).await,
                    Err(end) => Err(end),
                },
                Some(outgoing) = self.outbox.recv(), if self.waiting.is_none() => self.deliver(outgoing).await,
                _ = look.tick() => self.look().await,
            };
        }
    }

    fn note_backlog(&self) {
        let mut backlog = self.subscriber.backlog.lock();
        backlog.inboxes.retain(|key, _| self.subscriptions.iter().any(|running| running.key == *key));
        backlog.subscriptions = self.subscriptions.len();
        backlog.unacknowledged = self.window.lens.len() + usize::from(self.waiting.is_some());
        backlog.since = self.window.since;
    }

    async fn on_message(&mut self, message: Message) -> Result<(), End> {
        self.heard = Instant::now();
        self.pinged = None;
        let acknowledged = self.window.acknowledged;
        match message {
            Message::Text(text) => self.on_frame(parse(&text)?).await?,
            Message::Binary(_) => return Err(End::BadFrame("the message is binary: send JSON as text".to_owned())),
            Message::Close(_) => return Err(End::Left),
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {}
        }
        self.link.pace(self.window.acknowledged > acknowledged).await;
        Ok(())
    }

    async fn on_frame(&mut self, frame: ClientFrame) -> Result<(), End> {
        match frame {
            ClientFrame::Subscribe(request) => self.subscribe(*request).await?,
            ClientFrame::Unsubscribe { sub } => {
                // An unknown name is allowed: an `error` may have ended the subscription just now.
                self.subscriptions.retain(|running| running.sub != sub);
                self.link.send(&ServerFrame::Unsubscribed { sub }).await?;
            }
            ClientFrame::Ack { seq } => {
                self.window.acknowledge(seq)?;
                for running in &mut self.subscriptions {
                    running.pause.take_if(|(awaited, _)| *awaited <= seq);
                }
            }
            ClientFrame::Ping => self.link.send(&ServerFrame::Pong).await?,
        }
        match self.waiting.take().map(|(outgoing, _)| outgoing) {
            Some(outgoing) => self.deliver(outgoing).await,
            None => Ok(()),
        }
    }

    async fn subscribe(&mut self, request: Subscribe) -> Result<(), End> {
        let sub = request.sub.clone();
        if !(1..=SUB_BYTES_MAX).contains(&sub.len()) {
            return Err(End::BadFrame(format!("`sub` must have 1 to {SUB_BYTES_MAX} bytes")));
        }
        if self.subscriptions.iter().any(|running| running.sub == sub) {
            return Err(End::BadFrame(format!("the subscription `{sub}` is open already: choose another `sub`")));
        }
        let started = self.start(request).await;
        // Check the token again: the start can take a long time, and the answer can reveal field names.
        self.check_token()?;
        let answer = match started {
            Ok(()) => ServerFrame::Subscribed { sub },
            Err(problem) => error_frame(Some(sub), &problem),
        };
        self.link.send(&answer).await
    }

    async fn start(&mut self, request: Subscribe) -> Result<(), Problem> {
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            let detail = format!("a connection can have {SUBSCRIPTIONS_MAX} subscriptions: end one, or connect again");
            return Err(Problem::new(Kind::BadRequest, detail));
        }
        let subscriber = self.subscriber.clone();
        let token = subscriber.caller.token().map(|token| token.id.as_str());
        let _permit = subscriber.api.sockets.subscriptions.enter_as(token).await?;
        self.next_key += 1;
        let key = self.next_key;
        let sub = request.sub.clone();
        let task = tokio::spawn(Subscription::open(subscriber, key, request).await?.run());
        self.subscriptions.push(Running { key, sub, task, pause: None, _permit });
        Ok(())
    }

    /// Sends events, and keeps those for which the window has no room.
    async fn deliver(&mut self, mut outgoing: Box<Outgoing>) -> Result<(), End> {
        // The client may have unsubscribed.
        let Some(index) = self.subscriptions.iter().position(|running| running.key == outgoing.key) else {
            return Ok(());
        };
        if !self.window.is_full() {
            self.check_token()?;
            match &mut outgoing.content {
                Ok(unsent) => {
                    self.send_events(index, unsent).await?;
                    if unsent.is_empty() {
                        return Ok(());
                    }
                }
                Err(problem) => {
                    let sub = self.subscriptions.remove(index).sub.clone();
                    return self.link.send(&error_frame(Some(sub), problem)).await;
                }
            }
            outgoing.since = Instant::now();
        }
        self.waiting = Some((outgoing, self.subscriber.api.sockets.waiting.clone()));
        Ok(())
    }

    /// Sends events of the subscription at `index` until the window is full.
    async fn send_events(&mut self, index: usize, unsent: &mut Unsent) -> Result<(), End> {
        while !self.window.is_full() {
            let seq = self.window.sent() + 1;
            let Some(text) = unsent.take_text(seq) else { break };
            self.subscriptions[index].pause = unsent.take_pause().map(|pause| (seq, pause));
            self.window.push(text.len());
            self.subscriber.api.sockets.events.fetch_add(1, Ordering::Relaxed);
            self.link.feed_text(text, unsent.gzip).await?;
        }
        self.link.flush().await
    }

    async fn look(&mut self) -> Result<(), End> {
        self.check_token()?;
        if self.waiting.as_ref().is_some_and(|(outgoing, _)| outgoing.since.elapsed() >= self.timeout) {
            return Err(End::Slow);
        }
        let silence = self.heard.elapsed();
        let third = self.timeout / 3;
        match self.pinged {
            // If this node was stalled itself, the client still gets time for its answer.
            Some(pinged) if silence >= self.timeout && pinged.elapsed() >= third => Err(End::Silent),
            None if silence >= third => {
                self.pinged = Some(Instant::now());
                self.link.ping().await
            }
            _ => Ok(()),
        }
    }

    fn check_token(&self) -> Result<(), End> {
        self.subscriber.caller.check_current(&self.subscriber.api.node).map_err(|_| End::BadToken)
    }
}

fn parse(text: &str) -> Result<ClientFrame, End> {
    json::parse(text).map_err(|error| End::BadFrame(format!("the frame is not valid: {error}")))
}

/// The events that were sent and are not acknowledged.
#[derive(Default)]
struct Window {
    acknowledged: u64,
    /// The time since which the node waits for the next acknowledgement.
    since: Option<Instant>,
    lens: VecDeque<usize>,
    bytes: usize,
}

impl Window {
    fn sent(&self) -> u64 {
        self.acknowledged + self.lens.len() as u64
    }

    fn is_full(&self) -> bool {
        self.bytes >= WINDOW_BYTES
    }

    fn push(&mut self, len: usize) {
        self.since.get_or_insert_with(Instant::now);
        self.lens.push_back(len);
        self.bytes += len;
    }

    fn acknowledge(&mut self, seq: u64) -> Result<(), End> {
        if seq > self.sent() {
            let detail = format!("the client acknowledged event {seq}, but this connection has sent {}", self.sent());
            return Err(End::BadFrame(detail));
        }
        let count = seq.saturating_sub(self.acknowledged);
        self.bytes -= self.lens.drain(..count as usize).sum::<usize>();
        self.acknowledged += count;
        if count > 0 {
            self.since = (!self.lens.is_empty()).then(Instant::now);
        }
        Ok(())
    }
}
