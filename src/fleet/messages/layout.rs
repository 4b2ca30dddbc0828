//! How messages and acknowledgements are stored: the names and fields of the documents in the system collection
//! `mailboxes`. A *notice* takes the place of messages that a full mailbox has dropped.
//!
//! ```text
//! order                                              number                    the counter of the cluster
//! SPACE/MAILBOX/PRIORITY/WRITER/NUMBER[-ID]          letter, body, ttl_ms      a message
//! SPACE/MAILBOX/PRIORITY/WRITER/NUMBER-dropped       letter, ttl_ms            a notice
//! acknowledged/SPACE/to:NAME                         position                  what a receiver has acknowledged
//! ```
//!
//! `SPACE` is `_`, or the hash of a task's name. `PRIORITY` is 0 to 3, or 4 to 7 for the reports of the nodes. `WRITER`
//! is the hash of a replica id. `ID` is the hash of the sender, its token and a chosen id. So the names alone tell
//! which messages are new to a receiver, and which are repeats.

use folkmoot_core::crdt::Value;
pub use folkmoot_core::document::collections::MAILBOXES as COLLECTION;
use folkmoot_core::document::{Address, Document, exists};
use folkmoot_core::engine::state::State;
use folkmoot_core::engine::{Now, Replica};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::message::{Message, OutgoingMessage, Priority, Recipient, TTL_MS_MAX};
use super::position::{StreamOffset, stream_hash};
use crate::wall_clock::{WRONG_MS, plausible_ms};

/// The id of the counter's document.
pub const COUNTER: &str = "order";
pub(super) const NUMBER: &str = "number";
pub(super) const ENVELOPE: &str = "letter";
pub(super) const BODY: &str = "body";
pub(super) const TTL_MS: &str = "ttl_ms";
pub(super) const POSITION: &str = "position";
pub(super) const DROPPED: &str = "-dropped";
const NUMBER_LEN: usize = 12;

/// Everything about a stored message except its body: its id, its time, its sender and its recipient. It is the value
/// of the field `letter` in the message's document.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    pub id: String,
    pub at_ms: u64,
    #[serde(rename = "letter")]
    pub outgoing: OutgoingMessage,
}

/// The parsed document name of a message, or of a notice about dropped messages. The name alone tells the mailbox, the
/// priority, the writer and the number, so a reader can order and skip messages without decoding them.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageKey<'s> {
    pub name: &'s str,
    /// The common prefix of the names of one mailbox and priority.
    pub lane: &'s str,
    /// The common prefix of the names of one stream.
    pub stream: &'s str,
    pub priority: Priority,
    pub number: u64,
    /// Empty, [`DROPPED`], or the result of [`id_suffix`].
    pub suffix: &'s str,
}

impl<'s> MessageKey<'s> {
    pub fn parse(name: &'s str) -> Option<Self> {
        let (stream, last) = name.split_at(name.rfind('/')? + 1);
        let lane = &stream[..=stream[..stream.len() - 1].rfind('/')?];
        let digit = lane.as_bytes()[lane.len().checked_sub(2)?].checked_sub(b'0')?;
        let (number, suffix) = last.split_at_checked(NUMBER_LEN)?;
        let priority = Priority::ALL[usize::from(digit) % Priority::ALL.len()];
        let number = u64::from_str_radix(number, 16).ok()?;
        Some(Self { name, lane, stream, priority, number, suffix })
    }

    pub fn is_notice(&self) -> bool {
        self.suffix == DROPPED
    }

    /// True if the time to live has ended. A receiver skips such a message for good, so a wrong clock must not count.
    pub fn is_expired(&self, replica: &Replica, now: Now) -> bool {
        let Some(document) = replica.state().document(self.name) else { return false };
        let is_over_at = |wall_ms| {
            is_expired(document, |field| replica.arrival_times().age_ms(document, field, Now { wall_ms, ..now }))
        };
        // The number is at least the time of the previous message.
        let was_sender_behind = || envelope(document).is_some_and(|it| it.at_ms.saturating_add(WRONG_MS) < self.number);
        is_over_at(now.wall_ms) && (is_over_at(0) || !was_sender_behind() && is_over_at(plausible_ms(replica, now)))
    }

    pub fn offset(&self) -> StreamOffset {
        StreamOffset { stream: stream_hash(self.stream), number: self.number }
    }

    /// A mark that covers the writer's earlier messages of this priority in all mailboxes of the space.
    pub fn offset_in_space(&self) -> StreamOffset {
        let space = self.name.split('/').nth(1).unwrap_or_default();
        let priority_and_writer = &self.stream[self.lane.len() - 2..];
        StreamOffset { stream: stream_hash(&format!("{space}/{priority_and_writer}")), number: self.number }
    }
}

pub(super) fn space_prefix(task: Option<&str>) -> String {
    format!("{COLLECTION}/{}/", space_name(task))
}

fn space_name(task: Option<&str>) -> String {
    task.map_or_else(|| "_".to_owned(), |task| blake3::hash(task.as_bytes()).to_hex()[..32].to_owned())
}

pub(super) fn mailbox_prefix(task: Option<&str>, to: &Recipient) -> String {
    match to {
        Recipient::One(name) => format!("{}to:{}/", space_prefix(task), escape(name)),
        Recipient::Group(name) => format!("{}group:{}/", space_prefix(task), escape(name)),
        Recipient::All => format!("{}all/", space_prefix(task)),
    }
}

/// Reports have their own lanes. A writer of documents can cause many reports, and must not displace messages.
pub(super) fn lane_prefix(outgoing: &OutgoingMessage) -> String {
    let digit = outgoing.priority as usize + if outgoing.is_report() { Priority::ALL.len() } else { 0 };
    format!("{}{digit}/", mailbox_prefix(outgoing.task.as_deref(), &outgoing.to))
}

pub(super) fn acknowledgement_name(task: Option<&str>, name: &str) -> String {
    format!("{COLLECTION}/acknowledged/{}/to:{}", space_name(task), escape(name))
}

pub(super) fn message_name(stream: &str, number: u64, suffix: &str) -> String {
    format!("{stream}{number:0NUMBER_LEN$x}{suffix}")
}

/// Anybody can choose `from`. Without the token in the hash, a sender could suppress the message of another sender by
/// using its id first. The hash is cryptographic, so nobody can compute another id with the same suffix.
pub(super) fn id_suffix(outgoing: &OutgoingMessage, id: &str) -> String {
    let text = format!("{}\n{}\n{id}", outgoing.from, outgoing.token.as_deref().unwrap_or_default());
    format!("-{}", &blake3::hash(text.as_bytes()).to_hex()[..16])
}

/// Without this, the mailbox of `a` would contain the mailbox of `a/1`.
fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2F")
}

/// The names of the visible documents that start with `prefix` and sort after `after`.
pub(super) fn names<'s>(state: &'s State, prefix: &'s str, after: &str) -> impl Iterator<Item = &'s str> + use<'s> {
    state.visible(prefix, Some(after)).map(|(name, _)| &**name)
}

/// Like [`names`], for messages and notices.
pub(super) fn message_keys<'s>(
    state: &'s State,
    prefix: &'s str,
    after: &str,
) -> impl Iterator<Item = MessageKey<'s>> + use<'s> {
    names(state, prefix, after).filter_map(MessageKey::parse)
}

/// The names in one *lane*, which has the messages of one mailbox and priority. A mailbox in use is always full, because
/// read messages stay until their room is needed. So this parses only the few names that a send asks for.
pub(super) struct Lane<'s> {
    /// Sorted by stream, and then by number.
    messages: Vec<&'s str>,
    notices: Vec<&'s str>,
}

impl<'s> Lane<'s> {
    pub fn of(state: &'s State, prefix: &'s str) -> Self {
        let mut lane = Self { messages: Vec::new(), notices: Vec::new() };
        for name in names(state, prefix, prefix) {
            if name.ends_with(DROPPED) { lane.notices.push(name) } else { lane.messages.push(name) }
        }
        lane
    }

    pub fn message_count(&self) -> usize {
        self.messages.len()
    }

    pub fn notices(&self) -> impl Iterator<Item = MessageKey<'s>> {
        self.notices.iter().copied().filter_map(MessageKey::parse)
    }

    /// Takes out the messages with this [`id_suffix`].
    pub fn take_copies(&mut self, suffix: &str) -> Vec<MessageKey<'s>> {
        self.messages.extract_if(.., |name| name.ends_with(suffix)).filter_map(MessageKey::parse).collect()
    }

    /// The first `count` messages of each stream, the oldest first.
    pub fn first_of_each_stream(&self, count: usize) -> Vec<MessageKey<'s>> {
        let mut firsts = Vec::new();
        let mut rest = &self.messages[..];
        while let Some(first) = rest.first() {
            let stream = &first[..first.rfind('/').map_or(0, |at| at + 1)];
            let (of_stream, others) = rest.split_at(rest.partition_point(|name| name.starts_with(stream)));
            firsts.extend(of_stream.iter().copied().take(count).filter_map(MessageKey::parse));
            rest = others;
        }
        firsts.sort_by_key(|entry| entry.number);
        firsts
    }
}

/// All values of a field. Concurrent writes leave several.
pub(super) fn values<'d>(document: &'d Document, field: &'d str) -> impl Iterator<Item = Json> + 'd {
    let entries = document.cells_of(field).flat_map(|cell| cell.live_entries());
    entries.filter_map(|entry| Value::decode(entry.value?).ok()).map(Value::into_json)
}

/// Reads a message without its body. Returns `None` if the document is not a message or a notice.
pub(super) fn envelope(document: &Document) -> Option<Message> {
    let Envelope { id, at_ms, outgoing } = serde_json::from_value(values(document, ENVELOPE).next()?).ok()?;
    Some(Message { id, at_ms, outgoing })
}

/// True if a document of the collection has expired. `age_ms` returns the age of one of its fields.
pub fn is_expired(document: &Document, age_ms: impl Fn(&str) -> Option<u64>) -> bool {
    let (field, ttl_ms) = match values(document, TTL_MS).next() {
        Some(ttl_ms) => (TTL_MS, ttl_ms.as_u64().unwrap_or_default()),
        // An acknowledgement must outlive the messages that it covers. The counter has neither field, and stays.
        None => (POSITION, 2 * TTL_MS_MAX),
    };
    exists(document) && age_ms(field).is_some_and(|age_ms| age_ms >= ttl_ms)
}

/// The messages that an agent has sent to the mailboxes of its task.
pub fn sent_by(replica: &Replica, task: &str, agent: &str) -> Vec<Address> {
    let state = replica.state();
    let space = space_prefix(Some(task));
    let is_own = |entry: &MessageKey<'_>| {
        !entry.is_notice() && state.document(entry.name).and_then(envelope).is_some_and(|it| it.outgoing.from == agent)
    };
    message_keys(state, &space, &space).filter(is_own).filter_map(|entry| Address::parse(entry.name).ok()).collect()
}
