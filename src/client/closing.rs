//! Sends the queued writes of a session that is closed or dropped.
//!
//! The time limits count from the last result, so a long queue at a working node is never cut short.

use std::time::{Duration, Instant};

use super::writes::Writes;
use super::{Client, Session, SessionError};

/// A node restarts within this time, and most supervisors allow a program at least as long to stop.
const CLOSE_WAIT: Duration = Duration::from_secs(10);
/// A drop blocks its thread, and so other tasks. A working node answers within this time.
const DROP_WAIT: Duration = Duration::from_secs(2);
const DROP_LOOK: Duration = Duration::from_millis(1);

impl Session {
    /// Sends the queued writes and updates, waits for the releases of dropped guards, and closes the session and all its
    /// clones. New writes are refused at once, and subscriptions end afterwards.
    ///
    /// It gives up when no write has got its result for 10 s, or for [`timeout`](super::SessionOptions::timeout) if
    /// that is shorter. To wait through any outage, call [`Session::flush`] first.
    ///
    /// Fails if some writes were not sent, or have an unknown outcome. The error counts both kinds, and the session is
    /// closed all the same. A write that a node refuses has that error as its own result.
    pub async fn close(&self) -> Result<(), SessionError> {
        let limit = CLOSE_WAIT.min(self.nodes.options.timeout);
        self.writes.seal();
        let releases = tokio::time::timeout(limit, self.nodes.cleanups.clone().wait_with_successors());
        let ((), released) = tokio::join!(drain(&self.writes, limit), releases);
        if released.is_err() {
            tracing::warn!("a release outlasts the session: its lock or task may stay until its lease ends");
        }
        self.nodes.is_closed.send_replace(true);
        self.writes.close().await.into_result()
    }
}

impl Client {
    /// [Closes](Session::close) the session that the collections, locks and queues of this client and its clones share.
    /// Call it before your program ends. Single requests still work afterwards.
    pub async fn close(&self) -> Result<(), SessionError> {
        match self.handles.get() {
            Some(session) => session.close().await,
            None => Ok(()),
        }
    }
}

async fn drain(writes: &Writes, limit: Duration) {
    let mut left = writes.queued();
    while tokio::time::timeout(limit, writes.flush()).await.is_err() && writes.queued() < left {
        left = writes.queued();
    }
}

/// Counts the writes that have failed since a session began to close.
#[derive(Debug, Default)]
pub(super) struct Losses {
    pub unsent: usize,
    unknown: usize,
}

impl Losses {
    pub(super) fn note(&mut self, error: &SessionError) {
        match error {
            SessionError::OutcomeUnknown(_) => self.unknown += 1,
            SessionError::Refused(_) if !error.is_temporary() => {}
            _ => self.unsent += 1,
        }
    }

    fn into_result(self) -> Result<(), SessionError> {
        let Self { unsent, unknown } = self;
        let text = format!(
            "the session was closed before a node confirmed all its writes: {unsent} not sent, {unknown} with an \
             unknown outcome. To wait through an outage, call `flush` first. See \"Handle the error of `close`\" in \
             CHANGELOG.md"
        );
        match (unsent, unknown) {
            (0, 0) => Ok(()),
            (_, 0) => Err(SessionError::Unavailable(text)),
            _ => Err(SessionError::OutcomeUnknown(text)),
        }
    }
}

/// The clones of a session share this value. Its drop waits for their writes, because the program may be about to end,
/// and with it the thread that sends them.
#[derive(Debug)]
pub(super) struct FlushOnDrop(pub Writes);

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        let mut left = self.0.queued();
        let mut progressed = Instant::now();
        // An update needs its caller's runtime, which this drop may be blocking.
        while self.0.has_ready() {
            if self.0.queued() < left {
                left = self.0.queued();
                progressed = Instant::now();
            }
            if progressed.elapsed() > DROP_WAIT {
                let advice = "They are lost if the program ends before a node answers: await `close` to find out";
                tracing::warn!("a client of Folkmoot was dropped with {left} queued writes. {advice}");
                return;
            }
            std::thread::sleep(DROP_LOOK);
        }
    }
}
