//! Runs one link: starts it, carries messages in both directions, and ends it.
//!
//! A link has three tasks: a reader, a writer, and a watcher that starts and stops the other two. Only the watcher
//! reports `LinkUp` and `LinkDown`. It reports `LinkDown` only after the reader has stopped, so the events keep their
//! order.
//!
//! A link keeps no buffer from one frame to the next. Sooner or later, each link carries the large messages of a
//! catch-up (an anti-entropy session). If the links kept those buffers, the memory of a node with many links would grow
//! for hours.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::limits::BACKLOG_MS;
use futures::FutureExt;
use futures::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use libp2p::Stream;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use super::event::{Event, LinkId};
use super::faults::{BLOCKED, DelayedMessages, FaultAction, UNMUTED, may_start_link};
use super::frame::{self, FrameHeader, FrameKind, HEADER_BYTES, write_frame};
use super::hello::{GREETING_MAX, Hello};
use super::inbox::{EventSender, InboxClosed};
use super::link_sender::{CloseRequest, LinkSender, QueuedMessage};
use super::outbox::FrameScheduler;
use super::shared::TransportState;
use super::window::SendAction;

/// The reader takes at most this many bytes from the stream at once. The multiplexer passes on no more than that.
const READ_BYTES: usize = 16 << 10;
/// After a connection is lost, the reader gets this much time to read the remaining bytes.
const LOST_GRACE: Duration = Duration::from_millis(500);
/// The maximum number of probes without an echo. The largest window has 256 pieces.
const PROBES_MAX: usize = 4_096;
const CLOSED: &str = "the peer closed the link";

/// The context that the tasks of all links share: the transport's state, the channels on which they report, and the
/// signal that closes them. Each restart of the transport creates a new `LinkTaskContext`.
#[derive(Debug, Clone)]
pub(super) struct LinkTaskContext {
    pub shared: Arc<TransportState>,
    pub inbox: Arc<EventSender>,
    pub ended: mpsc::Sender<EndedLink>,
    /// Ends every link of the run.
    pub closing: watch::Receiver<CloseRequest>,
    /// Each link holds a clone until it has reported its end. This lets the supervisor wait for all links.
    pub _alive: mpsc::Sender<()>,
}

/// Everything that is needed to start a link: the stream that both nodes have agreed to use for it, the peer, and the
/// protocol version.
#[derive(Debug)]
pub(super) struct LinkSetup {
    pub peer: NodeId,
    pub address: String,
    pub stream: Stream,
    pub protocol: u16,
    /// The answer that the acceptor still has to send.
    pub greeting: Option<Hello>,
    /// The task of the old link, if the new link replaces one. The old link must report `LinkDown` first.
    pub after: Option<JoinHandle<()>>,
}

/// The notice to the transport's event loop that the stream with a peer (its link) has ended: the peer, the link's id,
/// and the reason.
pub(super) type EndedLink = (NodeId, LinkId, LinkEndReason);

/// Why the stream with a peer (its link) ended, as a text, and whether the peer violated the protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LinkEndReason {
    pub reason: String,
    /// True if the peer violated the protocol. In that case, the connection is closed together with the link.
    pub hostile: bool,
}

impl LinkEndReason {
    fn plain(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), hostile: false }
    }
}

/// Starts a link. Its task ends after `LinkDown` was reported.
pub(super) fn spawn(start: LinkSetup, run: LinkTaskContext) -> (Arc<LinkSender>, JoinHandle<()>) {
    let shared = &run.shared;
    let traffic = shared.traffic(start.peer);
    let (sender, queue) = LinkSender::new(shared.new_link_id(), traffic, shared.config.limits.queue_bytes_max);
    let sender = Arc::new(sender);
    let task = tokio::spawn(supervise_link(start, run, sender.clone(), queue));
    (sender, task)
}

type Queue = mpsc::UnboundedReceiver<QueuedMessage>;

async fn supervise_link(start: LinkSetup, run: LinkTaskContext, sender: Arc<LinkSender>, queue: Queue) {
    let peer = start.peer;
    let link = sender.link;
    let end = match AssertUnwindSafe(run_link(start, &run, &sender, queue)).catch_unwind().await {
        Ok(end) => end,
        // Without these reports, the link would count as up, and nobody would dial the peer again.
        Err(_) => {
            let reason = "a bug ended the link";
            run.shared.unregister_link(peer, link);
            let _ = run.inbox.push(Event::LinkDown { peer, link, reason: reason.to_owned() }).await;
            LinkEndReason::plain(reason)
        }
    };
    tracing::debug!(peer = %peer.short(), ?link, reason = %end.reason, "link ended");
    let _ = run.ended.send((peer, link, end)).await;
}

async fn run_link(start: LinkSetup, run: &LinkTaskContext, sender: &Arc<LinkSender>, queue: Queue) -> LinkEndReason {
    let LinkSetup { peer, address, stream, protocol, greeting, after } = start;
    if let Some(after) = after {
        let _ = after.await;
    }
    let (reader, mut writer) = stream.split();
    if let Some(greeting) = greeting {
        let answer = async {
            writer.write_all(&greeting.to_bytes()).await?;
            writer.flush().await
        };
        if let Err(error) = within(GREETING_MAX, answer).await {
            return LinkEndReason::plain(format!("the stream broke before the link was ready: {error}"));
        }
    }
    if !may_start_link(&run.shared, peer).await {
        return LinkEndReason::plain("the test that runs this cluster has not accepted this node");
    }
    let mut closing = sender.closing.subscribe();
    let mut run_closing = run.closing.clone();
    if matches!(*closing.borrow(), CloseRequest::Now(_)) || *run_closing.borrow() != CloseRequest::No {
        return LinkEndReason::plain("the link was closed before it was ready");
    }
    let shared = &run.shared;
    let link = sender.link;
    shared.register_link(peer, sender.clone());
    if run.inbox.push(Event::LinkUp { peer, link, address, protocol }).await.is_err() {
        shared.unregister_link(peer, link);
        return LinkEndReason::plain("the node no longer listens");
    }
    shared.counters.links_up.add(1);
    let mut tasks = JoinSet::new();
    tasks.spawn(read(reader, peer, sender.clone(), run.clone()));
    tasks.spawn(write(writer, queue, sender.clone(), run.clone()));
    let end = tokio::select! {
        Some(end) = tasks.join_next() => {
            end.unwrap_or_else(|error| LinkEndReason::plain(format!("a bug ended the link: {error}")))
        }
        reason = end_requested(&mut closing) => LinkEndReason::plain(reason),
        reason = end_requested(&mut run_closing) => LinkEndReason::plain(reason),
    };
    shared.unregister_link(peer, link);
    // Stop both tasks before `LinkDown` is reported: no message of the link may follow it.
    tasks.shutdown().await;
    shared.counters.links_down.add(1);
    let end = match requested_close_reason(sender) {
        Some(reason) if end.reason != CLOSED && !end.hostile => LinkEndReason::plain(reason),
        _ => end,
    };
    let _ = run.inbox.push(Event::LinkDown { peer, link, reason: end.reason.clone() }).await;
    end
}

/// If the link was asked to close, returns the reason given. This reason is more precise than the error of the broken
/// stream.
fn requested_close_reason(sender: &LinkSender) -> Option<String> {
    match &*sender.closing.borrow() {
        CloseRequest::Lost(reason) | CloseRequest::Now(reason) => Some(reason.clone()),
        _ => None,
    }
}

async fn end_requested(closing: &mut watch::Receiver<CloseRequest>) -> String {
    loop {
        let request = closing.borrow_and_update().clone();
        match request {
            CloseRequest::Now(reason) => return reason,
            CloseRequest::Lost(reason) => {
                tokio::time::sleep(LOST_GRACE).await;
                return reason;
            }
            CloseRequest::No | CloseRequest::Flush => {}
        }
        if closing.changed().await.is_err() {
            return "the transport ended".to_owned();
        }
    }
}

/// Reads until the stream ends or the peer violates the protocol. Reading pauses while the inbox is full, so the peer's
/// writer must wait too.
async fn read(reader: ReadHalf<Stream>, peer: NodeId, sender: Arc<LinkSender>, run: LinkTaskContext) -> LinkEndReason {
    let counters = &run.shared.counters;
    let max = run.shared.config.limits.message_bytes_max;
    let mut reader = BufReader::with_capacity(READ_BYTES, reader);
    let mut pieces = Vec::new();
    let mut delayed = DelayedMessages::default();
    let mut has_dropped = false;
    let fate = || run.shared.faults.action_for(&run.shared, &peer);
    let on_backlog = || {
        if matches!(fate(), FaultAction::Delivered(_)) {
            run.inbox.try_push(Event::Backlog { peer, link: sender.link });
        }
    };
    let lie = |error: frame::FrameError| {
        run.shared.counters.malformed.add(1);
        LinkEndReason { reason: format!("the peer sent {error}"), hostile: true }
    };
    loop {
        if deliver_delayed(&mut delayed, &mut reader, &run.inbox).await.is_err() {
            return LinkEndReason::plain("the node no longer listens");
        }
        let mut head = [0; HEADER_BYTES];
        match read_head(&mut reader, &mut head).await {
            Ok(true) => {}
            Ok(false) => return LinkEndReason::plain(CLOSED),
            Err(error) => return end_from_io_error(&error),
        }
        let header = match FrameHeader::parse(head, max) {
            Ok(header) => header,
            Err(error) => return lie(error),
        };
        let mut whole = Vec::new();
        let mut scratch = Vec::new();
        let buffer = match header.kind {
            FrameKind::Plain | FrameKind::Compressed => &mut whole,
            FrameKind::Piece => &mut pieces,
            FrameKind::Backlog => {
                on_backlog();
                continue;
            }
            FrameKind::Probe | FrameKind::Echo => {
                let count =
                    if header.kind == FrameKind::Probe { &sender.signals.probes } else { &sender.signals.echoes };
                if count.fetch_add(1, Ordering::Relaxed) >= PROBES_MAX {
                    return lie(frame::FrameError::Probes);
                }
                sender.signals.arrived.notify_one();
                continue;
            }
        };
        if let Err(error) = read_body(&mut reader, buffer, header.body_bytes, on_backlog).await {
            return end_from_io_error(&error);
        }
        let (header, body) = match (header.kind == FrameKind::Piece).then(|| FrameHeader::of_pieces(buffer, max)) {
            None => (header, &buffer[..]),
            Some(Ok(Some(header))) => (header, &buffer[HEADER_BYTES..]),
            Some(Ok(None)) => continue,
            Some(Err(error)) => return lie(error),
        };
        let payload = match frame::decode_payload(header, body, &mut scratch, max) {
            Ok(payload) => payload,
            Err(error) => return lie(error),
        };
        counters.frames_in.add(1);
        counters.bytes_in.add(HEADER_BYTES + body.len());
        counters.payload_bytes_in.add(payload.len());
        let delay = match fate() {
            FaultAction::Blocked => return LinkEndReason::plain(BLOCKED),
            FaultAction::Muted => None,
            // A link must not deliver messages after a gap, so it ends once it has dropped some.
            FaultAction::Delivered(_) if has_dropped => return LinkEndReason::plain(UNMUTED),
            FaultAction::Delivered(delay) => Some(delay),
        };
        has_dropped = delay.is_none();
        for message in frame::messages(payload, max) {
            let Some(delay) = delay else { break };
            counters.messages_in.add(1);
            sender.traffic.bytes_in.add(message.len());
            let event = Event::Message { peer, link: sender.link, bytes: message.to_vec() };
            if !delay.is_zero() || delayed.next_due().is_some() {
                delayed.push(event, message.len(), delay);
            } else if run.inbox.push(event).await.is_err() {
                return LinkEndReason::plain("the node no longer listens");
            }
        }
        *buffer = Vec::new();
    }
}

/// Delivers each delayed message at its time. Returns when none is left, or when there is more to read.
async fn deliver_delayed(
    delayed: &mut DelayedMessages,
    reader: &mut BufReader<ReadHalf<Stream>>,
    inbox: &EventSender,
) -> Result<(), InboxClosed> {
    while let Some(due) = delayed.next_due() {
        if due > Instant::now() {
            tokio::select! {
                () = sleep_until(due) => {}
                _ = reader.fill_buf(), if !delayed.is_full() => break,
            }
        }
        if let Some(event) = delayed.pop() {
            inbox.push(event).await?;
        }
    }
    Ok(())
}

fn end_from_io_error(error: &std::io::Error) -> LinkEndReason {
    LinkEndReason::plain(match error.kind() {
        std::io::ErrorKind::UnexpectedEof => "the stream ended inside a frame".to_owned(),
        _ => format!("the stream broke: {error}"),
    })
}

/// Reads the header of a frame. Returns false if the stream ended between two frames.
async fn read_head(reader: &mut BufReader<ReadHalf<Stream>>, head: &mut [u8; HEADER_BYTES]) -> std::io::Result<bool> {
    if reader.read(&mut head[..1]).await? == 0 {
        return Ok(false);
    }
    reader.read_exact(&mut head[1..]).await?;
    Ok(true)
}

/// Appends to `body`. Allocates memory only for the bytes that arrive, not for the length that the peer claims.
async fn read_body(
    reader: &mut BufReader<ReadHalf<Stream>>,
    body: &mut Vec<u8>,
    bytes: usize,
    on_backlog: impl Fn(),
) -> std::io::Result<()> {
    let bytes = body.len() + bytes;
    let mut since = None;
    while body.len() < bytes {
        let arrived = reader.fill_buf().await?;
        let count = arrived.len().min(bytes - body.len());
        if count == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        body.extend_from_slice(&arrived[..count]);
        reader.consume_unpin(count);
        // A large control message holds up the heartbeats behind it, so tell the node that bytes still arrive.
        if body.len() < bytes && since.get_or_insert_with(Instant::now).elapsed().as_millis() >= BACKLOG_MS.into() {
            since = Some(Instant::now());
            on_backlog();
        }
    }
    Ok(())
}

/// Writes frames until the link closes.
async fn write(
    mut writer: WriteHalf<Stream>,
    queue: Queue,
    sender: Arc<LinkSender>,
    run: LinkTaskContext,
) -> LinkEndReason {
    let stall_max = run.shared.config.limits.write_stall_max;
    match write_queue(&mut writer, queue, &sender, &run).await {
        Ok(()) => {
            let _ = timeout(stall_max, writer.close()).await;
            LinkEndReason::plain("this node shuts down")
        }
        Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
            run.shared.counters.write_stalls.add(1);
            LinkEndReason::plain(format!("the peer read nothing for {} s", stall_max.as_secs_f32()))
        }
        Err(error) => end_from_io_error(&error),
    }
}

/// Builds each frame from the messages that are already queued, and never waits for more. New messages queue up while
/// a frame is written. Returns when the transport shuts down and all messages are written.
async fn write_queue(
    writer: &mut WriteHalf<Stream>,
    mut queue: Queue,
    sender: &LinkSender,
    run: &LinkTaskContext,
) -> std::io::Result<()> {
    let stall_max = run.shared.config.limits.write_stall_max;
    let signals = &sender.signals;
    let started = Instant::now();
    let started_us = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
    let now_us = || started_us + started.elapsed().as_micros() as u64;
    let instant = |at_us: u64| started + Duration::from_micros(at_us.saturating_sub(started_us));
    let mut outbox = FrameScheduler::new(run.shared.clone(), sender.traffic.clone());
    let mut run_closing = run.closing.clone();
    let mut is_open = true;
    let mut first = None;
    loop {
        let now_us = now_us();
        (0..signals.echoes.swap(0, Ordering::Relaxed)).for_each(|_| outbox.window.on_echo(now_us));
        (0..signals.probes.swap(0, Ordering::Relaxed))
            .for_each(|_| write_frame(&mut outbox.wire, FrameKind::Echo, &[]));
        // Echoes alone never fill the outbox, so `first` is always taken.
        while !outbox.is_full()
            && let Some(queued) = first.take().or_else(|| queue.try_recv().ok())
        {
            outbox.push(queued, now_us);
        }
        let turn = outbox.fill(now_us);
        if !outbox.wire.is_empty() {
            write_all(writer, &std::mem::take(&mut outbox.wire), stall_max).await?;
            within(stall_max, writer.flush()).await?;
        }
        let wake = match turn {
            Some(SendAction::Send(_) | SendAction::Probe) => continue,
            Some(SendAction::Pause { until_us }) => Some(instant(until_us)),
            Some(SendAction::Full { since_us }) if instant(now_us) >= instant(since_us) + stall_max => {
                return Err(std::io::ErrorKind::TimedOut.into());
            }
            Some(SendAction::Full { since_us }) => Some(instant(since_us) + stall_max),
            // An echo to a closed socket would reset the connection, and the peer could lose the last messages.
            None if !is_open && !outbox.window.awaits_echo() => return Ok(()),
            None => None,
        };
        tokio::select! {
            biased;
            queued = next(&mut queue, &mut run_closing), if is_open => {
                is_open = queued.is_some();
                first = queued;
            }
            () = signals.arrived.notified() => {}
            () = sleep_until(wake.unwrap_or(started)), if wake.is_some() => {}
        }
    }
}

/// The next message; `None` once the transport shuts down and the queue is empty.
async fn next(queue: &mut Queue, run_closing: &mut watch::Receiver<CloseRequest>) -> Option<QueuedMessage> {
    if *run_closing.borrow_and_update() == CloseRequest::Flush {
        queue.close();
    }
    tokio::select! {
        biased;
        message = queue.recv() => message,
        () = flush_requested(run_closing), if !queue.is_closed() => {
            queue.close();
            queue.recv().await
        }
    }
}

async fn flush_requested(run_closing: &mut watch::Receiver<CloseRequest>) {
    let _ = run_closing.wait_for(|closing| *closing != CloseRequest::No).await;
}

async fn write_all(writer: &mut WriteHalf<Stream>, mut bytes: &[u8], stall_max: Duration) -> std::io::Result<()> {
    while !bytes.is_empty() {
        let written = within(stall_max, writer.write(bytes)).await?;
        if written == 0 {
            return Err(std::io::ErrorKind::WriteZero.into());
        }
        bytes = &bytes[written..];
    }
    Ok(())
}

/// Fails with `TimedOut` if the action takes longer than `max`.
async fn within<T>(max: Duration, action: impl Future<Output = std::io::Result<T>>) -> std::io::Result<T> {
    timeout(max, action).await.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}
