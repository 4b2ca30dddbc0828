//! The Rust API for the messages between workers and agents: send, read, subscribe and acknowledge.

use std::fmt;
use std::sync::Arc;

use folkmoot_contract::Durability;
use folkmoot_core::document::patch::text_bytes;
use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::messages::{
    Delivery, Inbox, KEPT_MAX, MessageError, OutgoingMessage, Page, Position, Recipient, plan_send, read_task,
};
use folkmoot_fleet::name::shortened;
use futures::future::select_all;
use futures::stream::BoxStream;

use crate::data::DataNode;
use crate::data::idempotency::ReplayedAnswer;
use crate::data::watch::WatchRegistration;
use crate::data::write::{Created, ReadyWrite, SharedWrite};
use crate::fleet::agents::Agents;
use crate::runtime::callbacks;
use crate::runtime::ring::WATCHES_MAX;
use crate::runtime::watchers::WatchInterest;
use crate::{DataSources, DocumentWrite, Error, Receipt, WatchError};

/// The approximate size of a stored message without its body.
const ENVELOPE_BYTES: usize = 256;

/// A handle to the messages that workers and agents exchange through replicated mailboxes. It sends messages, reads and
/// subscribes to inboxes, and acknowledges what was received.
#[derive(Clone)]
pub struct Messages {
    node: DataNode,
    may_read: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

/// The result of sending a message: its id, the receipt of the write, and the older messages that it pushed out of a
/// full mailbox.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Sent {
    /// The id of the message.
    pub id: String,
    /// The ids of older messages that the full mailbox has dropped, although a receiver may not have them yet.
    pub dropped: Vec<String>,
    /// The receipt of the write.
    pub receipt: Receipt,
}

/// What a subscription to an inbox yields: see [`Messages::subscribe`]. Each event comes with the position after it,
/// which the receiver can acknowledge or resume from.
#[derive(Debug, Clone, PartialEq)]
pub enum InboxEvent {
    /// A message, or a notice about dropped messages.
    Delivery(Delivery, Position),
    /// The subscription has delivered all messages that were waiting.
    Synced(Position),
}

impl Messages {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self { node: node.clone(), may_read: Arc::new(|_| true) }
    }

    /// Returns a handle that skips a message if `may_read` returns false for the sources of the data that it quotes.
    /// It also skips the message, and logs an error, if `may_read` panics or calls the node.
    #[doc(hidden)]
    pub fn limited_to(self, may_read: impl Fn(&DataSources) -> bool + Send + Sync + 'static) -> Self {
        let may_read = move |about: &str| {
            callbacks::run_isolated(|| may_read(&DataSources::from(about))).unwrap_or_else(|fault| {
                tracing::error!("a message about {about} is skipped, because the function of `limited_to` {fault}");
                false
            })
        };
        Self { may_read: Arc::new(may_read), ..self }
    }

    /// Sends a message. If you do not know whether a call succeeded, repeat it with the same [`OutgoingMessage::id`].
    ///
    /// If the sender is an agent of the message's task, the message is also its heartbeat.
    pub async fn send(&self, outgoing: &OutgoingMessage, durability: Durability) -> Result<Sent, Error> {
        Ok(self.send_with(outgoing, Vec::from_iter(self.heartbeat_of(outgoing)), None, durability).await?)
    }

    /// Like [`Messages::send`], as a write of a shared request. Returns `None` if the recipient is not valid.
    #[doc(hidden)]
    pub fn shared_send(&self, outgoing: OutgoingMessage, durability: Durability) -> Option<SharedWrite> {
        check_recipient(&outgoing.to).ok()?;
        let heartbeat = self.heartbeat_of(&outgoing);
        Some(SharedWrite::from_state(ENVELOPE_BYTES + text_bytes(&outgoing.body), move |replica, now| {
            let sending = plan_send(replica, &outgoing, KEPT_MAX, now).ok()?;
            let writes = heartbeat.iter().cloned().chain(sending.writes.into_iter().map(DocumentWrite::from_workflow));
            let created = Created { id: sending.id, dropped: Some(sending.dropped) };
            let write = ReadyWrite::of_owner(writes.collect(), durability, Some(created));
            Some(write.after_reading(sending.examined * ENVELOPE_BYTES))
        }))
    }

    fn heartbeat_of(&self, outgoing: &OutgoingMessage) -> Option<DocumentWrite> {
        Agents::of(&self.node, outgoing.task.as_deref()?).heartbeat(&outgoing.from)
    }

    /// Sends a message in one transaction with `writes`. The result has `id`, or else the id of the message.
    pub(crate) async fn send_with(
        &self,
        outgoing: &OutgoingMessage,
        mut writes: Vec<DocumentWrite>,
        id: Option<&str>,
        durability: Durability,
    ) -> Result<Sent, MessageError> {
        check_recipient(&outgoing.to)?;
        let mut sent_id = String::new();
        let mut dropped = Vec::<String>::new();
        let plan = |replica: &Replica, now| {
            let sending = plan_send(replica, outgoing, KEPT_MAX, now)?;
            sent_id = id.map_or(sending.id, str::to_owned);
            dropped = sending.dropped;
            // The answer to a repeat must also report the drops. No id contains a line break.
            self.node.record_created_id(&dropped.iter().fold(sent_id.clone(), |text, id| text + "\n" + id));
            writes.extend(sending.writes.into_iter().map(DocumentWrite::from_workflow));
            Ok::<_, MessageError>(writes)
        };
        let receipt = self.node.write_from_state(durability, plan).await?;
        Ok(Sent { id: sent_id, dropped, receipt })
    }

    /// Reads the next messages that neither `since` nor the stored acknowledgement covers. Changes nothing.
    pub async fn read(&self, inbox: &Inbox, since: &Position, limit: usize) -> Result<Page, Error> {
        check_names(inbox)?;
        let now = self.node.now();
        let page = inbox.read(&*self.node.read_data()?, since, limit, &*self.may_read, now)?;
        // If a crash lost a message after the receiver got it, the sender's repeat would be a second message. A node
        // with a failed disk still delivers.
        if page.messages().next().is_some() {
            let _ = Host::wait_durable(&self.node).await;
        }
        Ok(page)
    }

    /// Reads the messages of all agents of a task.
    pub fn read_task(&self, task: &str, since: &Position, limit: usize) -> Result<Page, Error> {
        let now = self.node.now();
        Ok(read_task(&*self.node.read_data()?, task, since, limit, &*self.may_read, now))
    }

    /// Stores in the cluster that the receiver has handled all messages up to `position`.
    pub async fn acknowledge(
        &self,
        inbox: &Inbox,
        position: &Position,
        durability: Durability,
    ) -> Result<Receipt, Error> {
        check_names(inbox)?;
        let written = self.node.write_from_state(durability, |replica, _| {
            let write = inbox.plan_acknowledgement(replica, position)?;
            Ok(write.into_iter().map(DocumentWrite::from_workflow).collect())
        });
        written.await
    }

    /// Yields the messages after `since`, and then waits for new ones. The stream ends only if the node has stopped.
    ///
    /// It reads a message only when you ask for it. So a slow reader needs no queue, and an urgent message overtakes
    /// all waiting ones.
    pub fn subscribe(&self, inbox: Inbox, since: Position) -> Result<BoxStream<'static, InboxEvent>, Error> {
        check_names(&inbox)?;
        self.node.check_has_data()?;
        let mut watches = Vec::new();
        for prefix in inbox.prefixes()? {
            watches.push((
                WatchRegistration::new(&self.node, &prefix, WatchInterest::Documents).map_err(MessageError::from)?,
                self.node.inner.ring.newest_position(),
            ));
        }
        let messages = self.clone();
        let mut position = since;
        let mut is_synced = false;
        Ok(Box::pin(async_stream::stream! {
            loop {
                // The changes only wake the stream. It reads the mailboxes themselves, so it may skip any change.
                for (watch, count) in &mut watches {
                    while watch.next_document(count) != Ok(None) {
                        *count = messages.node.inner.ring.newest_position();
                    }
                }
                // `prefixes` has accepted the inbox, so the read fails only on a node that has stopped.
                let Ok(page) = messages.read(&inbox, &position, 1).await else { return };
                position = page.next();
                let event = page.deliveries().next().map(|(it, after)| InboxEvent::Delivery(it.clone(), after));
                match event {
                    Some(event) => yield event,
                    None if !std::mem::replace(&mut is_synced, true) => yield InboxEvent::Synced(position.clone()),
                    None => _ = select_all(watches.iter().map(|(watch, _)| Box::pin(watch.changed()))).await,
                }
            }
        }))
    }
}

impl fmt::Debug for Messages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Messages").finish_non_exhaustive()
    }
}

impl From<ReplayedAnswer> for Sent {
    fn from(ReplayedAnswer { receipt, created_id }: ReplayedAnswer) -> Self {
        let mut ids = created_id.split('\n').map(str::to_owned);
        Self { id: ids.next().unwrap_or_default(), dropped: ids.collect(), receipt }
    }
}

fn check_recipient(to: &Recipient) -> Result<(), MessageError> {
    if let Recipient::Group(name) = to { check_no_prefix(name) } else { Ok(()) }
}

fn check_names(inbox: &Inbox) -> Result<(), MessageError> {
    inbox.groups.iter().chain([&inbox.name]).try_for_each(|name| check_no_prefix(name))
}

/// Rejects the prefix `group:`. A reader that names its group `group:x` would never get the messages for the group `x`.
fn check_no_prefix(name: &str) -> Result<(), MessageError> {
    match Recipient::from(name) {
        Recipient::Group(_) => Err(MessageError::GroupPrefix(shortened(name))),
        _ => Ok(()),
    }
}

impl From<WatchError> for MessageError {
    /// A watch that starts at the newest change can fail only in these two ways.
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Broken(broken) => broken.into(),
            _ => Self::TooManyWatches(WATCHES_MAX),
        }
    }
}
