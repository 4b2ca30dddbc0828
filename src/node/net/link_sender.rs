//! The sending end of a link. It has a queue with a limit in bytes, and a signal that closes the link.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Lane;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::event::LinkId;
use super::handle::SendError;
use super::statistics::Counter;

/// The overhead of a queued message: its pointer, its reference counts, its prefix on the wire.
pub(super) const MESSAGE_BYTES: usize = 64;

/// A request to close a link. The variants are ordered from weakest to strongest. A request replaces only a weaker one.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CloseRequest {
    #[default]
    No,
    /// Send the queued messages, then end.
    Flush,
    /// The connection is gone. Deliver the messages that have arrived, then end.
    Lost(String),
    Now(String),
}

/// Asks a link to close. A request cannot be taken back. If two requests have the same kind, the link keeps the reason
/// of the first request.
pub(super) fn request_close(switch: &watch::Sender<CloseRequest>, closing: CloseRequest) {
    switch.send_if_modified(|current| {
        let stronger = std::mem::discriminant(current) != std::mem::discriminant(&closing) && closing > *current;
        if stronger {
            *current = closing;
        }
        stronger
    });
}

/// The total size of the messages exchanged with one peer. It includes earlier links with that peer.
#[derive(Debug, Default)]
pub(super) struct PeerTraffic {
    pub bytes_in: Counter,
    pub bytes_out: Counter,
}

/// The sending end of one link: its send queue, which is limited in bytes, and the signal that closes the link.
#[derive(Debug)]
pub(super) struct LinkSender {
    pub link: LinkId,
    pub closing: watch::Sender<CloseRequest>,
    pub traffic: Arc<PeerTraffic>,
    pub signals: FlowControlSignals,
    queue: mpsc::UnboundedSender<QueuedMessage>,
    free_bytes: Arc<Semaphore>,
    queue_bytes_max: usize,
}

/// Counts the flow control frames that a link's reader task has received, and its writer task has not handled yet. The
/// writer answers each probe with an echo, and uses each echo to adjust its send window.
#[derive(Debug, Default)]
pub(super) struct FlowControlSignals {
    pub probes: AtomicUsize,
    pub echoes: AtomicUsize,
    pub arrived: Notify,
}

#[derive(Debug)]
pub(super) struct QueuedMessage {
    pub lane: Lane,
    pub message: Arc<[u8]>,
    /// Reserves space in the queue until the message is written.
    pub permit: OwnedSemaphorePermit,
}

impl LinkSender {
    pub fn new(
        link: LinkId,
        traffic: Arc<PeerTraffic>,
        queue_bytes_max: usize,
    ) -> (Self, mpsc::UnboundedReceiver<QueuedMessage>) {
        let (queue, receiver) = mpsc::unbounded_channel();
        let queue_bytes_max = queue_bytes_max.min(u32::MAX as usize);
        let free_bytes = Arc::new(Semaphore::new(queue_bytes_max));
        (
            Self {
                link,
                closing: watch::Sender::default(),
                traffic,
                signals: FlowControlSignals::default(),
                queue,
                free_bytes,
                queue_bytes_max,
            },
            receiver,
        )
    }

    /// Queues a message if it fits into the free bytes. An empty queue accepts a message of any size. Because the bytes
    /// are limited, the channel itself can be unbounded.
    pub fn push(&self, peer: NodeId, lane: Lane, message: Arc<[u8]>) -> Result<(), SendError> {
        let cost = (message.len() + MESSAGE_BYTES).min(self.queue_bytes_max) as u32;
        let taken = self.free_bytes.clone().try_acquire_many_owned(cost);
        let permit = taken.map_err(|_| SendError::QueueFull { peer, queued: self.queued_bytes() })?;
        self.queue.send(QueuedMessage { lane, message, permit }).map_err(|_| SendError::UnknownLink { peer })
    }

    pub fn queued_bytes(&self) -> usize {
        self.queue_bytes_max - self.free_bytes.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_is_bounded_in_bytes_and_takes_one_message_of_any_size() {
        let (sender, mut queue) = LinkSender::new(LinkId(1), Arc::default(), 1_000);
        let peer = NodeId([1; 32]);
        let push = |bytes: usize| sender.push(peer, Lane::Data, vec![0; bytes].into());
        assert_eq!(push(5_000), Ok(()));
        assert!(matches!(push(1), Err(SendError::QueueFull { .. })));
        drop(queue.try_recv().unwrap());
        assert_eq!(sender.queued_bytes(), 0);
        let accepted = (0..100).filter(|_| push(36).is_ok()).count();
        assert_eq!(accepted, 10);
        drop(queue);
        assert_eq!(push(1), Err(SendError::UnknownLink { peer }));
    }

    #[test]
    fn closing_only_gets_stronger_and_keeps_its_first_reason() {
        let switch = watch::Sender::default();
        for request in [
            CloseRequest::Flush,
            CloseRequest::Now("first".into()),
            CloseRequest::Now("second".into()),
            CloseRequest::Lost("late".into()),
            CloseRequest::Flush,
        ] {
            request_close(&switch, request);
        }
        assert_eq!(*switch.borrow(), CloseRequest::Now("first".into()));
    }
}
