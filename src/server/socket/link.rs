//! The bytes of a WebSocket. The crate `tungstenite` implements the framing. This file keeps its buffers small, limits
//! the rate of the client, and closes the connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Bytes;
use folkmoot_contract::{CLOSE_BAD_FRAME, CLOSE_BAD_TOKEN, CLOSE_TIMEOUT, ServerFrame};
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::http::connection::BYTES_PER_S_MIN;
use crate::http::problem::{Kind, Problem};
use crate::http::stream::{Stream, Transport};
use crate::http::{gzip, wire};

/// The largest frame of a client subscribes with a filter of 16 KiB, which the escapes of JSON can double. Its names,
/// its position and its clock take up to 14 KiB.
const MESSAGE_BYTES_MAX: usize = 48 << 10;
/// The size limit of a message, including its fragment headers. It stops an endless series of empty fragments.
const MESSAGE_WIRE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
const READ_BYTES: usize = 1 << 10;
/// The write buffer is sent once it has this many bytes. It grows to twice that at most, and never shrinks.
const FRAGMENT_BYTES: usize = 8 << 10;
/// A client may send 100 frames per second, and 200 at once.
const FRAME_TIME: Duration = Duration::from_millis(10);
const BURST_TIME: Duration = Duration::from_secs(2);
/// This many bytes count as one more frame.
const BYTES_PER_FRAME: usize = 1 << 10;
/// Up to this size, an acknowledgement of new events does not count for the rate.
const ACK_BYTES: usize = 64;
/// The node waits this long for the client to take the close frame and to close its side.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
/// Meanwhile, it reads and drops this many bytes. Unread bytes cause a TCP reset, which can destroy the close frame.
const CLOSE_BYTES_MAX: usize = 1 << 20;

/// The reason why a connection ends.
#[derive(Debug)]
pub(super) enum End {
    /// The client closed the connection, or the connection broke.
    Left,
    Stopping,
    TooLarge,
    BadFrame(String),
    BadToken,
    Silent,
    Slow,
}

impl End {
    /// All results of [`End::name`].
    pub const NAMES: [&str; 6] = ["left", "stopping", "bad_frame", "bad_token", "silent", "slow"];

    /// The label in the metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Left => "left",
            Self::Stopping => "stopping",
            Self::TooLarge | Self::BadFrame(_) => "bad_frame",
            Self::BadToken => "bad_token",
            Self::Silent => "silent",
            Self::Slow => "slow",
        }
    }

    /// A client reconnects after a close frame. This error tells the client not to send the bad frame again.
    fn problem(&self) -> Option<Problem> {
        match self {
            Self::BadFrame(detail) => {
                Some(Problem::new(Kind::BadRequest, format!("{detail}. See docs/data/websocket.md")))
            }
            Self::TooLarge => {
                let detail = "a frame can have at most 48 KiB: shorten the filter or the other options of `subscribe`";
                Some(Problem::new(Kind::BodyTooLarge, detail))
            }
            _ => None,
        }
    }

    fn frame(&self) -> Option<CloseFrame> {
        let (code, reason) = match self {
            Self::Left => return None,
            Self::Stopping => (1001, "the node stops"),
            Self::TooLarge => (1009, "a message can have at most 48 KiB"),
            Self::BadFrame(_) => (CLOSE_BAD_FRAME, "invalid frame"),
            Self::BadToken => (CLOSE_BAD_TOKEN, "the token expired or was revoked"),
            Self::Silent => (CLOSE_TIMEOUT, "the client did not answer a ping"),
            Self::Slow => (CLOSE_TIMEOUT, "the client did not read or acknowledge its events in time"),
        };
        Some(CloseFrame { code: code.into(), reason: reason.into() })
    }
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        match error {
            Error::Capacity(_) => Self::TooLarge,
            Error::Io(error) if error.kind() == io::ErrorKind::FileTooLarge => Self::TooLarge,
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => Self::Left,
            Error::Protocol(_) | Error::Utf8(_) => Self::BadFrame(error.to_string()),
            _ => Self::Left,
        }
    }
}

pub(super) struct Link {
    socket: WebSocketStream<Io>,
    timeout: Duration,
    /// Each frame of the client moves this time forward. It may be [`BURST_TIME`] ahead of the clock.
    paid_until: Instant,
}

impl Link {
    /// `unread` are the bytes that came after the request.
    pub async fn new(stream: Arc<Stream>, unread: Vec<u8>, timeout: Duration) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(FRAGMENT_BYTES)
            .max_write_buffer_size(3 * FRAGMENT_BYTES)
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX));
        let io = Io { stream, unpaid_bytes: 0 };
        let socket = WebSocketStream::from_partially_read(io, unread, Role::Server, Some(config)).await;
        Self { socket, timeout, paid_until: Instant::now() }
    }

    pub fn peer_address(&self) -> Option<String> {
        match &self.socket.get_ref().stream.transport {
            Transport::Tcp(socket) => socket.peer_addr().ok().map(|address| address.to_string()),
            Transport::Unix(_) => None,
        }
    }

    /// Waits for the next message. Nothing is lost if this future is dropped.
    pub async fn receive(&mut self) -> Result<Message, End> {
        Ok(self.socket.next().await.ok_or(End::Left)??)
    }

    /// Call this after each message. Waits while the client is over its rate, so that TCP slows the client down.
    pub async fn pace(&mut self, is_new_ack: bool) {
        let unpaid = &mut self.socket.get_mut().unpaid_bytes;
        let bytes = unpaid.saturating_sub(if is_new_ack { ACK_BYTES } else { 0 });
        *unpaid = bytes % BYTES_PER_FRAME;
        let frames = u32::from(!is_new_ack) + (bytes / BYTES_PER_FRAME) as u32;
        let now = Instant::now();
        self.paid_until = self.paid_until.max(now) + FRAME_TIME * frames;
        if self.paid_until > now + BURST_TIME {
            tokio::time::sleep_until(self.paid_until - BURST_TIME).await;
        }
    }

    pub async fn send(&mut self, frame: &ServerFrame) -> Result<(), End> {
        self.feed_text(wire::text(frame), false).await?;
        self.flush().await
    }

    pub async fn flush(&mut self) -> Result<(), End> {
        Ok(timeout(self.timeout, self.socket.flush()).await.map_err(|_| End::Slow)??)
    }

    /// The end of the message can stay in the buffer until [`Link::flush`], so that small messages share a write.
    pub async fn feed_text(&mut self, text: String, accepts_gzip: bool) -> Result<(), End> {
        let (mut kind, mut rest) = match accepts_gzip && text.len() >= gzip::BYTES_MIN {
            true => (Data::Binary, Box::pin(gzip::compress(text.into())).await.map_err(|_| End::Stopping)?),
            false => (Data::Text, Bytes::from(text)),
        };
        let limit = self.timeout + Duration::from_secs(rest.len() as u64 / BYTES_PER_S_MIN);
        let sending = async {
            while !rest.is_empty() {
                let fragment = rest.split_to(rest.len().min(FRAGMENT_BYTES));
                let frame = Message::Frame(Frame::message(fragment, OpCode::Data(kind), rest.is_empty()));
                timeout(self.timeout, self.socket.feed(frame)).await.map_err(|_| End::Slow)??;
                kind = Data::Continue;
            }
            Ok(())
        };
        timeout(limit, sending).await.unwrap_or(Err(End::Slow))
    }

    pub async fn ping(&mut self) -> Result<(), End> {
        Ok(timeout(self.timeout, self.socket.send(Message::Ping(Bytes::new()))).await.map_err(|_| End::Slow)??)
    }

    /// Tells the client why the connection ends, if it listens.
    pub async fn close(&mut self, end: &End) {
        let closing = async {
            if let Some(problem) = end.problem() {
                self.send(&error_frame(None, &problem)).await.ok()?;
            }
            match end.frame() {
                Some(frame) => self.socket.close(Some(frame)).await.ok()?,
                // This sends the answer to the client's close frame.
                None => self.socket.flush().await.ok()?,
            }
            let io = self.socket.get_mut();
            io.shutdown().await.ok()?;
            let mut dropped = vec![0; READ_BYTES];
            let mut left = CLOSE_BYTES_MAX;
            loop {
                io.unpaid_bytes = 0;
                left = left.checked_sub(io.read(&mut dropped).await.ok().filter(|len| *len > 0)?)?;
            }
        };
        let _: Result<Option<()>, _> = timeout(CLOSE_TIME_MAX, closing).await;
    }
}

pub(super) fn error_frame(sub: Option<String>, problem: &Problem) -> ServerFrame {
    ServerFrame::Error { sub, problem: serde_json::from_str(&problem.body("/v1/ws")).unwrap_or_default() }
}

/// The client's socket, as `tungstenite` sees it.
struct Io {
    stream: Arc<Stream>,
    /// The bytes that were read, and that [`Link::pace`] has not counted yet.
    unpaid_bytes: usize,
}

impl AsyncRead for Io {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unpaid_bytes > MESSAGE_WIRE_BYTES_MAX {
            return Poll::Ready(Err(io::ErrorKind::FileTooLarge.into()));
        }
        let wanted = buf.remaining();
        let len = ready!(self.stream.poll_read(cx, buf, wanted))?;
        self.unpaid_bytes += len;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Io {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream.poll_write_with(cx, |stream| stream.try_write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.stream.has_unsent() { self.stream.poll_write_with(cx, Stream::try_flush) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.queue_close();
        ready!(self.as_mut().poll_flush(cx))?;
        self.stream.shut_down_sending();
        Poll::Ready(Ok(()))
    }
}
