//! The channel from the links to the node. It limits both the number of queued events and their total size.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::event::Event;

/// The size of an event without its message.
const EVENT_BYTES: usize = 128;

/// A network event that waits in the channel from the transport to the node. Its semaphore permit counts the event's
/// bytes against the channel's limit until the node receives it.
type QueuedEvent = (Event, Option<OwnedSemaphorePermit>);

/// The sending end of the bounded channel on which the links pass their events to the node.
#[derive(Debug)]
pub(super) struct EventSender {
    sender: mpsc::Sender<QueuedEvent>,
    free_bytes: Arc<Semaphore>,
    bytes_max: usize,
}

/// The receiving end of the transport's event channel. The node reads received messages and the changes of its links
/// from it.
#[derive(Debug)]
pub struct EventReceiver {
    pub(super) receiver: mpsc::Receiver<QueuedEvent>,
}

impl EventReceiver {
    /// The next event. Returns `None` after the transport has stopped.
    pub async fn recv(&mut self) -> Option<Event> {
        self.receiver.recv().await.map(|(event, _)| event)
    }

    /// The next event, if it has arrived already.
    pub fn try_recv(&mut self) -> Option<Event> {
        self.receiver.try_recv().ok().map(|(event, _)| event)
    }
}

/// The error that an event cannot be queued, because the node has dropped the receiving end of the event channel.
#[derive(Debug)]
pub(super) struct InboxClosed;

impl EventSender {
    pub fn new(events_max: usize, bytes_max: usize) -> (Self, EventReceiver) {
        let (sender, receiver) = mpsc::channel(events_max);
        let bytes_max = bytes_max.min(u32::MAX as usize);
        (Self { sender, free_bytes: Arc::new(Semaphore::new(bytes_max)), bytes_max }, EventReceiver { receiver })
    }

    /// Queues the event, and waits if the inbox is full. If the future is dropped, the event is lost. The other events
    /// keep their order.
    pub async fn push(&self, event: Event) -> Result<(), InboxClosed> {
        let size = match &event {
            Event::Message { bytes, .. } => EVENT_BYTES + bytes.len(),
            _ => EVENT_BYTES,
        };
        // An event that is larger than the limit waits until the inbox is empty.
        let size = size.min(self.bytes_max) as u32;
        let taken = tokio::select! {
            biased;
            taken = self.free_bytes.clone().acquire_many_owned(size) => taken.map_err(|_| InboxClosed)?,
            () = self.closed() => return Err(InboxClosed),
        };
        self.sender.send((event, Some(taken))).await.map_err(|_| InboxClosed)
    }

    /// Queues a small event without waiting, and ignores the limit on bytes. Returns false if the inbox is full or
    /// closed.
    pub fn try_push(&self, event: Event) -> bool {
        self.sender.try_send((event, None)).is_ok()
    }

    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::clock::NodeId;
    use futures::FutureExt;

    use super::*;
    use crate::net::LinkId;

    fn message(length: usize) -> Event {
        Event::Message { peer: NodeId([1; 32]), link: LinkId(1), bytes: vec![0; length] }
    }

    #[tokio::test]
    async fn a_full_inbox_waits_for_the_reader_and_goes_on() {
        let (inbox, mut events) = EventSender::new(100, 10_000);
        for _ in 0..10 {
            inbox.push(message(1_000 - EVENT_BYTES)).await.unwrap();
        }
        assert!(inbox.push(message(0)).now_or_never().is_none(), "bytes are full");
        events.recv().await.unwrap();
        inbox.push(message(0)).now_or_never().unwrap().unwrap();
        assert!(inbox.push(message(1_000)).now_or_never().is_none());
    }

    #[tokio::test]
    async fn one_message_larger_than_the_bound_still_passes() {
        let (inbox, mut events) = EventSender::new(100, 10);
        inbox.push(message(1_000)).await.unwrap();
        assert!(inbox.push(message(1)).now_or_never().is_none());
        events.recv().await.unwrap();
        inbox.push(message(1_000)).await.unwrap();
    }

    #[tokio::test]
    async fn events_are_bounded_too() {
        let (inbox, _events) = EventSender::new(2, 1 << 20);
        assert!(inbox.try_push(message(0)));
        assert!(inbox.try_push(message(0)));
        assert!(!inbox.try_push(message(0)));
    }
}
