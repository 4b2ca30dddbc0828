//! Reads the events of a watch or of a subscription, and connects again when its socket breaks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use folkmoot_contract::Subscribe;
use serde_json::Value;

use super::retry::{SessionClock, locked};
use super::rotation::HANGS;
use super::socket::Socket;
use super::{Client, Error};

#[derive(Debug)]
pub(super) struct Reader {
    /// A watch follows the rotation of its client. A subscription has a pinned client, so it does not move its session.
    pub client: Client,
    /// The owner sets `since` when it has taken an event.
    pub subscribe: Subscribe,
    /// If set, the events advance this clock, and the reader connects only to a node that has reached it.
    pub seen: Option<Arc<Mutex<SessionClock>>>,
    pub handshake_max: Duration,
    pub silence_max: Duration,
    pub socket: Option<Socket>,
}

/// A failure of a reader.
pub(super) struct Break {
    pub error: Error,
    pub node: usize,
    /// True if the node had accepted the subscription.
    pub was_open: bool,
}

impl Reader {
    /// Waits for the frame of the next event. After each failure, `pause_after` returns the pause before the next
    /// attempt, or the error with which this call ends.
    pub(super) async fn next<E>(
        &mut self,
        mut pause_after: impl FnMut(&mut Self, Break) -> Result<Duration, E>,
    ) -> Result<Value, E> {
        loop {
            let node = self.node();
            let client = self.client.clone();
            // The position of a watch without a filter is valid only at its own node, so it is better to wait there.
            let may_move = client.pinned.is_some() || self.subscribe.filter.is_some() || self.subscribe.since.is_none();
            let (error, node) = tokio::select! {
                biased;
                step = self.step() => match step {
                    Ok(Some(frame)) => return Ok(frame),
                    Ok(None) => continue,
                    Err(error) => (error, self.node()),
                },
                () = client.until_hung(node), if may_move => {
                    self.leave(node);
                    let api = client.connection.api(node).to_owned();
                    (Error::NoAnswer { api, cause: HANGS.to_owned(), is_write: false }, node)
                }
            };
            let was_open = self.socket.take().is_some();
            let pause = pause_after(self, Break { error, node, was_open })?;
            tokio::time::sleep(pause).await;
        }
    }

    /// Makes the next connection begin after `node`.
    pub(super) fn leave(&mut self, node: usize) {
        match &mut self.client.pinned {
            Some(pinned) => *pinned = self.client.rotation.after(node),
            None => _ = self.client.rotation.leave(node),
        }
    }

    fn node(&self) -> usize {
        self.socket.as_ref().map_or(&self.client, |socket| &socket.client).node()
    }

    /// Reads a frame, or else opens the socket and returns `None`.
    async fn step(&mut self) -> Result<Option<Value>, Error> {
        let Some(socket) = &mut self.socket else {
            self.subscribe.clock = self.seen.as_ref().and_then(|seen| locked(seen).clock.clone());
            let opening = Socket::open(&self.client, self.subscribe.clone(), self.handshake_max, self.silence_max);
            self.socket = Some(opening.await?);
            return Ok(None);
        };
        let frame = socket.next().await?;
        if let (Some(seen), Some(clock)) = (&self.seen, frame["clock"].as_str()) {
            // The clock of an event covers that of the event before it.
            let earlier = self.subscribe.clock.replace(clock.to_owned());
            locked(seen).advance(earlier.as_deref(), Some(clock));
        }
        Ok(Some(frame))
    }
}
