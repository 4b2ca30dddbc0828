//! A client connection: its state, its deadlines, and whether the client is still there.
//!
//! The crate `hyper` implements HTTP. [`Socket`] notices when a client is slow, [`Activity`] records the state of the
//! connection, and [`serve`] closes the connection when a deadline passes.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::Version;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use super::problem::{Kind, Problem};
use super::stream::Stream;
use super::tls::Tls;

/// The maximum time from the first byte of a request to the end of its headers. A TLS handshake has the same limit.
const HEAD_TIME_MAX: Duration = Duration::from_secs(10);
/// The maximum time that a connection may be idle. A request in progress does not count as idle time.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// The server closes the connection if the client reads no pending data within this time.
const STALL_TIME_MAX: Duration = Duration::from_secs(30);
/// A client must read an answer within this time. It gets one more second per `BYTES_PER_S_MIN` bytes.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
/// The slowest client that the server waits for. This is half of a link with 128 kbit/s.
pub(crate) const BYTES_PER_S_MIN: u64 = 8 << 10;
/// The maximum size of a request head. It covers the limits for the URL and the headers in `gate.rs`, plus separators.
const HEAD_BYTES_MAX: usize = 96 << 10;
/// Most requests have at most this size.
const FIRST_READ_BYTES: usize = 1 << 10;

/// After the last answer, the server reads and drops up to this many bytes. Closing a connection with unread bytes
/// causes a TCP reset, and the client might lose the answer.
const LINGER_BYTES_MAX: usize = 64 << 20;
const LINGER_TIME_MAX: Duration = Duration::from_secs(5);
/// After a silence of this length, the server assumes that the client has nothing more to send. A client that still
/// sends can pause for a second, if its host is busy or if it must repeat a lost packet.
const LINGER_SILENCE_MAX: Duration = Duration::from_secs(2);

/// How often to check the connection of a client that waits for an answer.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A client that shut down its sending side may still wait for its answer, or may be gone. To find out, the server
/// sends a probe after this time, and then at doubling intervals. A probe is a `100 Continue` answer, or a comment in
/// an event stream. HTTP clients ignore both.
const PROBE_AFTER: Duration = Duration::from_secs(1);
const INTERIM_ANSWER: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
const EMPTY_COMMENT: &[u8] = b"2\r\n:\n\r\n";

/// How long to wait for the TCP reset after a probe. If the client has closed, the reset arrives within one round trip.
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(200);

/// Serves a connection until the client closes it, a deadline passes, or the API stops.
pub(crate) async fn serve<S, B>(
    stream: Arc<Stream>,
    activity: Arc<Activity>,
    tls: Arc<Tls>,
    service: S,
    mut stopping: watch::Receiver<bool>,
) where
    S: hyper::service::Service<hyper::Request<Incoming>, Response = hyper::Response<B>>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    B: Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut guard = Guard::new(stream.clone(), activity.clone());
    let opened = tokio::select! {
        biased;
        opened = open(&stream, &activity, &tls) => opened,
        reason = std::future::poll_fn(|cx| guard.poll(cx)) => Err(io::Error::other(reason)),
        _ = stopping.wait_for(|stopping| *stopping) => return,
    };
    if let Err(reason) = opened {
        return tracing::debug!(%reason, "a connection was closed before its first request");
    }
    let socket = Socket { stream, filled_buffer: false, activity: activity.clone() };
    let mut builder = http1::Builder::new();
    // `Guard` enforces the deadlines.
    builder.half_close(true).max_buf_size(HEAD_BYTES_MAX).header_read_timeout(None::<Duration>);
    let mut http = std::pin::pin!(builder.serve_connection(TokioIo::new(socket.clone()), service).with_upgrades());
    let mut ending = false;
    loop {
        tokio::select! {
            // Let HTTP make progress first, then check the state that it reached.
            biased;
            _ = http.as_mut() => break,
            reason = std::future::poll_fn(|cx| guard.poll(cx)) => {
                tracing::debug!(reason, "a connection was closed");
                return socket.close_if_idle();
            }
            _ = stopping.wait_for(|stopping| *stopping), if !ending => {
                if !activity.has_request() && !socket.stream.has_unsent() {
                    return socket.close_if_idle();
                }
                ending = true;
                http.as_mut().graceful_shutdown();
            }
        }
    }
    if activity.state.lock().is_upgraded {
        return;
    }
    tokio::select! {
        () = linger(socket) => {}
        _ = stopping.wait_for(|stopping| *stopping), if !ending => {}
    }
}

/// Takes a connection out of HTTP. Also returns the bytes that came after the last request.
pub(crate) fn take_over(upgraded: Upgraded) -> Option<(Arc<Stream>, Vec<u8>)> {
    let parts = upgraded.downcast::<TokioIo<Socket>>().ok()?;
    Some((parts.io.into_inner().stream, parts.read_buf.to_vec()))
}

/// Waits for the first byte. If the client asks for TLS, runs the handshake.
async fn open(stream: &Stream, activity: &Activity, tls: &Arc<Tls>) -> io::Result<()> {
    let Some(address) = stream.asks_for_tls().await? else { return Ok(()) };
    activity.turn(ConnectionState::Head);
    stream.encrypt(tls.accept(&stream.transport, address).await?);
    activity.turn(ConnectionState::Idle);
    Ok(())
}

/// `hyper` refuses a request head that it cannot parse with an answer that has no body. Given the start of such an
/// answer, returns a problem that explains the refusal.
fn explain_refusal(answer: &[u8]) -> Option<Problem> {
    let too_large =
        format!("the request head has over {HEAD_BYTES_MAX} bytes or over 100 headers: shorten the URL or the headers");
    match answer.get("HTTP/1.1 ".len()..)?.get(..3)? {
        b"400" => Some(Problem::new(
            Kind::BadRequest,
            "this is not valid HTTP/1.1: check the URL and the headers. In a URL, encode spaces, quotes, < and >, for \
             example with `curl --get --data-urlencode`",
        )),
        b"414" => Some(Problem::new(Kind::UrlTooLong, too_large)),
        b"431" => Some(Problem::new(Kind::HeadersTooLarge, too_large)),
        _ => None,
    }
}

/// Shuts down the sending side of the connection. Then reads and drops data until the client closes its side, stays
/// silent, or exceeds a limit.
async fn linger(mut socket: Socket) {
    socket.stream.shut_down_sending();
    let mut bytes = vec![0; 16 << 10];
    let mut left = LINGER_BYTES_MAX;
    let reading = async {
        while left > 0
            && let Ok(Ok(len @ 1..)) = tokio::time::timeout(LINGER_SILENCE_MAX, socket.read(&mut bytes)).await
        {
            left = left.saturating_sub(len);
        }
    };
    let _ = tokio::time::timeout(LINGER_TIME_MAX, reading).await;
}

/// The state of a connection.
#[derive(Debug)]
pub(crate) struct Activity {
    /// The reference is weak, so that the connection closes as soon as nobody serves it.
    stream: Weak<Stream>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    doing: ConnectionState,
    /// When [`State::since`] first saw `doing`. A request passes most states within one poll, and they need no time.
    seen: Option<Instant>,
    /// The time at which the client stopped reading. It is `None` while the client keeps reading.
    stalled: Option<Instant>,
    /// True if the current request allows probes. HTTP/1.0 clients support neither interim answers nor chunks.
    takes_probes: bool,
    /// True if `hyper` has written all answers, and no new request has begun.
    is_answered: bool,
    /// True if a WebSocket takes the connection over after the current answer.
    is_upgraded: bool,
}

impl State {
    /// The start of the current state. The [`Guard`] asks for it after each poll of the connection.
    fn since(&mut self) -> Instant {
        *self.seen.get_or_insert_with(Instant::now)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    /// No request has started since the last answer, or since the client connected.
    Idle,
    /// Part of a request head or of a TLS handshake has arrived.
    Head,
    /// The head is complete, and the request has no permit. For example, its body is arriving.
    Request,
    /// The request waits for a permit.
    Waiting,
    /// The connection is being closed to make room for another one. Its request must not run.
    Replaced,
    /// The request holds a permit: it is running, or waits for something.
    Work,
    /// An answer is being sent.
    Answer { time_max: Duration, holds_permit: bool },
    /// Events are being sent, for as long as the client wants.
    Events,
}

impl ConnectionState {
    fn is_replaceable(self) -> bool {
        !matches!(self, Self::Work | Self::Answer { holds_permit: true, .. } | Self::Events)
    }
}

impl Activity {
    pub fn new(stream: &Arc<Stream>) -> Arc<Self> {
        let state = Mutex::new(State {
            doing: ConnectionState::Idle,
            seen: Some(Instant::now()),
            stalled: None,
            takes_probes: false,
            is_answered: true,
            is_upgraded: false,
        });
        Arc::new(Self { stream: Arc::downgrade(stream), state })
    }

    /// Returns true if the client closed the connection before it got the answer. A client that only shut down its
    /// sending side still reads. A probe tells the two cases apart: it fails only on a closed connection.
    pub async fn client_left(&self) -> bool {
        let Some(stream) = self.stream.upgrade() else { return true };
        if !stream.is_read_closed() {
            return false;
        }
        let can_probe = {
            let state = self.state.lock();
            state.takes_probes && state.stalled.is_none()
        };
        if can_probe && let Err(error) = stream.try_write(INTERIM_ANSWER) {
            // A full buffer means that the client has not read its last answer yet.
            return error.kind() != io::ErrorKind::WouldBlock;
        }
        // The event does not come while the front is busy, nor if the `Guard` has already taken the error.
        tokio::time::timeout(REFUSAL_TIME_MAX, stream.transport.ready(Interest::ERROR)).await.is_ok()
            || stream.has_failed()
    }

    /// Returns false if the connection was replaced. That state is final.
    fn turn(&self, doing: ConnectionState) -> bool {
        let mut state = self.state.lock();
        if state.doing == ConnectionState::Replaced {
            return false;
        }
        state.doing = doing;
        state.seen = None;
        true
    }

    /// Call this when the head of a request is complete. When the returned exchange is dropped, the connection is idle
    /// again.
    pub fn begin(self: &Arc<Self>, version: Version) -> Exchange {
        self.turn(ConnectionState::Request);
        let mut state = self.state.lock();
        state.takes_probes = version == Version::HTTP_11;
        state.is_answered = false;
        Exchange(self.clone())
    }

    /// Records that the current request waits for a permit.
    pub fn begin_wait(&self) {
        self.turn(ConnectionState::Waiting);
    }

    /// Records whether the request got its permit. Returns false if the connection was replaced meanwhile.
    pub fn end_wait(&self, has_permit: bool) -> bool {
        self.turn(if has_permit { ConnectionState::Work } else { ConnectionState::Request })
    }

    pub fn on_permit_released(&self) {
        self.turn(ConnectionState::Request);
    }

    /// Call this before you close the connection to make room for another one. A waiting request gets the answer
    /// `busy`, so its client knows that it may try again. Returns false if the connection has just got a permit.
    pub fn replace(&self) -> bool {
        let mut state = self.state.lock();
        if !state.doing.is_replaceable() {
            return false;
        }
        // Unless the connection is stalled, hyper has no unsent data.
        if (state.doing, state.stalled) == (ConnectionState::Waiting, None)
            && let Some(stream) = self.stream.upgrade()
        {
            let detail =
                "this node has too many connections, so the request did not run: try again, or ask another node";
            let _ = stream.try_write(Problem::new(Kind::Busy, detail).last_answer().as_bytes());
        }
        state.doing = ConnectionState::Replaced;
        true
    }

    /// True if the connection has a complete request head, and its answer is not yet sent.
    fn has_request(&self) -> bool {
        !matches!(self.state.lock().doing, ConnectionState::Idle | ConnectionState::Head)
    }

    /// Returns the time at which the connection entered its current state. Returns `None` while its request or answer
    /// holds a permit. A connection with a permit must not be replaced by a new one.
    pub fn replaceable_since(&self) -> Option<Instant> {
        let mut state = self.state.lock();
        state.doing.is_replaceable().then(|| state.since())
    }

    fn on_read(&self) {
        if self.state.lock().doing == ConnectionState::Idle {
            self.turn(ConnectionState::Head);
        }
    }

    /// `hyper` flushes the socket only after it has written everything in its buffer.
    fn on_flush(&self) {
        let mut state = self.state.lock();
        state.is_answered = matches!(state.doing, ConnectionState::Idle | ConnectionState::Head);
    }

    fn on_write(&self, is_pending: bool) {
        let mut state = self.state.lock();
        state.stalled = if is_pending { state.stalled.or_else(|| Some(Instant::now())) } else { None };
    }
}

/// Represents a request until the last byte of its answer is sent.
#[derive(Debug)]
pub(crate) struct Exchange(Arc<Activity>);

impl Exchange {
    /// Records that the connection stays open when HTTP ends. See [`take_over`].
    pub fn upgrade(&self) {
        self.0.state.lock().is_upgraded = true;
    }

    /// Records that an answer of `len` bytes is being sent. If `len` is `None`, the answer is a stream of events.
    pub fn answer(&self, len: Option<u64>, holds_permit: bool) {
        let time = |len: u64| ANSWER_TIME_MAX + Duration::from_secs(len / BYTES_PER_S_MIN);
        self.0.turn(match len {
            Some(len) => ConnectionState::Answer { time_max: time(len), holds_permit },
            None => ConnectionState::Events,
        });
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.0.turn(ConnectionState::Idle);
    }
}

/// Decides when a connection must end: a deadline passed, or the client is gone.
struct Guard {
    stream: Arc<Stream>,
    activity: Arc<Activity>,
    timer: Pin<Box<Sleep>>,
    /// The last value of [`State::since`]. When this value changes, `next_look` and `next_probe` are reset.
    since: Instant,
    next_look: Instant,
    next_probe: Instant,
}

impl Guard {
    fn new(stream: Arc<Stream>, activity: Arc<Activity>) -> Self {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now));
        Self { stream, activity, timer, since: now, next_look: now, next_probe: now }
    }

    /// Returns `Ready` with the reason when the connection must end.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<&'static str> {
        loop {
            let due = self.due();
            // The deadline changes with every request. It is cheaper to let the timer fire early than to reset it each
            // time.
            if due < self.timer.deadline() {
                self.timer.as_mut().reset(due);
            }
            ready!(self.timer.as_mut().poll(cx));
            if due > self.timer.deadline() {
                self.timer.as_mut().reset(due);
            } else if let Some(reason) = self.look(Instant::now()) {
                return Poll::Ready(reason);
            }
        }
    }

    /// The time of the next check.
    fn due(&mut self) -> Instant {
        let mut state = self.activity.state.lock();
        let since = state.since();
        if since != self.since {
            self.since = since;
            self.next_look = since + LOOK_EVERY;
            self.next_probe = since + PROBE_AFTER;
        }
        let stalled = state.stalled.map(|since| since + STALL_TIME_MAX);
        let own = match state.doing {
            ConnectionState::Idle => since + IDLE_TIME_MAX,
            ConnectionState::Head => since + HEAD_TIME_MAX,
            // The wait has its own timeout. Checking thousands of waiting requests would slow an overloaded front.
            ConnectionState::Waiting => self.next_look.max(since + PROBE_AFTER),
            ConnectionState::Request | ConnectionState::Replaced => self.next_look,
            ConnectionState::Work | ConnectionState::Events => self.next_look,
            ConnectionState::Answer { time_max, .. } => since + time_max,
        };
        stalled.map_or(own, |stalled| stalled.min(own))
    }

    fn look(&mut self, now: Instant) -> Option<&'static str> {
        let (doing, stalled, takes_probes) = {
            let state = self.activity.state.lock();
            (state.doing, state.stalled, state.takes_probes)
        };
        if stalled.is_some_and(|since| now >= since + STALL_TIME_MAX) {
            return Some("the client stopped reading");
        }
        let probe = match doing {
            ConnectionState::Idle => return Some("it was idle"),
            ConnectionState::Head => return Some("the headers of a request did not arrive in time"),
            ConnectionState::Answer { .. } => return Some("the client took its answer too slowly"),
            ConnectionState::Replaced => return Some("a new connection replaced it"),
            ConnectionState::Request | ConnectionState::Waiting | ConnectionState::Work => INTERIM_ANSWER,
            ConnectionState::Events => EMPTY_COMMENT,
        };
        if self.stream.has_failed() {
            return Some("the client is gone");
        }
        // Unless the connection is stalled, hyper has no unsent data. So the probe cannot land inside a message.
        if self.stream.is_read_closed() && takes_probes && stalled.is_none() && now >= self.next_probe {
            if !matches!(self.stream.try_write(probe), Ok(len) if len == probe.len()) {
                return Some("the client is gone");
            }
            self.next_probe = now + (now - self.since);
        }
        self.next_look = now + LOOK_EVERY;
        None
    }
}

/// The client's socket, as hyper sees it.
#[derive(Clone)]
struct Socket {
    stream: Arc<Stream>,
    /// True if the last read filled its buffer.
    filled_buffer: bool,
    activity: Arc<Activity>,
}

impl Socket {
    /// Tells an idle TLS client that the connection ends, if that is possible without waiting. An incomplete answer
    /// must not get this message, because the client could take the answer as complete.
    fn close_if_idle(&self) {
        if !self.activity.has_request() {
            self.stream.queue_close();
            let _ = self.stream.try_flush();
        }
    }

    fn poll_write_with<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl Fn(&Stream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        // Any free space in the socket proves that the client reads, even if this write does not fit.
        let written = self.stream.poll_write_with(cx, |stream| {
            self.activity.on_write(false);
            write(stream)
        });
        self.activity.on_write(written.is_pending());
        written
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // The buffer must be zeroed first, so use only a small part of it for small requests.
        let wanted = if self.filled_buffer { buf.remaining() } else { buf.remaining().min(FIRST_READ_BYTES) };
        let len = ready!(self.stream.poll_read(cx, buf, wanted))?;
        if len > 0 {
            self.filled_buffer = len == wanted;
            self.activity.on_read();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // An answer without a request is a refusal by `hyper` itself, and the last answer on this connection.
        if self.activity.state.lock().is_answered
            && let Some(problem) = slices.first().and_then(|answer| explain_refusal(answer))
        {
            ready!(self.poll_write_with(cx, |stream| stream.try_write(problem.last_answer().as_bytes())))?;
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
        self.poll_write_with(cx, |stream| stream.try_write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity.on_flush();
        if self.stream.has_unsent() { self.poll_write_with(cx, Stream::try_flush) } else { Poll::Ready(Ok(())) }
    }

    /// Ends only TLS, because [`linger`] ends the connection.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.queue_close();
        self.poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Both ends of a connection: the client's and the server's.
    async fn pair() -> (TcpStream, Arc<Stream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, peer) = listener.accept().await.unwrap();
        (client, Arc::new(Stream::tcp(socket, peer)))
    }

    #[tokio::test]
    async fn each_step_of_a_request_has_its_own_deadline() {
        let start = Instant::now();
        let (_client, stream) = pair().await;
        let activity = Activity::new(&stream);
        let mut guard = Guard::new(stream, activity.clone());
        let is_due_in = |guard: &mut Guard, time: Duration| {
            let due = guard.due();
            start + time <= due && due <= Instant::now() + time
        };
        assert!(is_due_in(&mut guard, IDLE_TIME_MAX));
        activity.on_read();
        assert!(is_due_in(&mut guard, HEAD_TIME_MAX));
        let exchange = activity.begin(Version::HTTP_11);
        let much_later = Instant::now() + Duration::from_secs(3_600);
        activity.end_wait(true);
        assert_eq!(guard.look(much_later), None, "a running request has no deadline here");
        exchange.answer(None, true);
        assert_eq!(guard.look(much_later), None, "a watch may send nothing for a long time");
        activity.on_write(true);
        assert!(guard.look(Instant::now() + STALL_TIME_MAX).is_some());
        activity.on_write(false);
        exchange.answer(Some(10 * BYTES_PER_S_MIN), true);
        assert!(is_due_in(&mut guard, ANSWER_TIME_MAX + Duration::from_secs(10)));
        drop(exchange);
        assert!(is_due_in(&mut guard, IDLE_TIME_MAX));
    }

    #[tokio::test]
    async fn only_a_connection_without_a_permit_can_be_replaced() {
        let activity = Activity::new(&pair().await.1);
        let replaceable = || activity.replaceable_since().is_some();
        assert!(replaceable());
        let exchange = activity.begin(Version::HTTP_11);
        assert!(replaceable(), "its body may never arrive");
        activity.end_wait(true);
        assert!(!replaceable());
        exchange.answer(Some(1 << 20), true);
        assert!(!replaceable());
        exchange.answer(Some(100), false);
        assert!(replaceable());
        exchange.answer(None, true);
        assert!(!replaceable());
        drop(exchange);
        assert!(replaceable());
    }

    #[tokio::test]
    async fn a_client_that_is_still_sending_gets_the_last_answer() {
        let (mut client, stream) = pair().await;
        let client = tokio::spawn(async move {
            // Send more data than fits into the socket buffers of both sides.
            client.write_all(&vec![7; 32 << 20]).await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.map(|_| answer)
        });
        let mut socket = Socket { filled_buffer: false, activity: Activity::new(&stream), stream };
        socket.read_u8().await.unwrap();
        socket.write_all(b"no").await.unwrap();
        linger(socket).await;
        assert_eq!(client.await.unwrap().unwrap(), "no");
        // The server does not wait for a silent client.
        let (_silent, stream) = pair().await;
        let socket = Socket { filled_buffer: false, activity: Activity::new(&stream), stream };
        tokio::time::timeout(LINGER_TIME_MAX / 2, linger(socket)).await.unwrap();
    }
}
