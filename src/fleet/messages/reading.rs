//! Reads the next messages of a receiver's inbox, and plans its acknowledgements. The cost of a read depends on the
//! size of the page and on the number of streams in the inbox (one for each writer, mailbox and priority), and not on
//! other mailboxes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::{Now, Replica};

use super::layout::{self, BODY, MessageKey, POSITION};
use super::message::{Dropped, GROUPS_MAX, Message, MessageError, OutgoingMessage, Priority, Recipient, check_task};
use super::position::{Position, STREAMS_PRESENTED_MAX, STREAMS_STORED_MAX, StreamOffset, stream_hash};
use super::sending::{check_room, planted, put};

/// The maximum number of deliveries in a page. So the text of the position after a page names all of their streams.
pub const PAGE_MAX: usize = STREAMS_PRESENTED_MAX;

/// The mailboxes that one receiver reads: its own, those of its groups, and the mailbox for all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inbox {
    /// The name of the receiver.
    pub name: String,
    /// The groups whose messages it also gets.
    pub groups: Vec<String>,
    /// Read the mailboxes of this task, instead of the cluster's.
    pub task: Option<String>,
}

/// What a receiver gets from its inbox: a message, or a notice that messages were dropped.
#[derive(Clone, Debug, PartialEq)]
pub enum Delivery {
    /// A message for the receiver.
    Message(Box<Message>),
    /// A notice that a full mailbox lost messages.
    Dropped(Dropped),
}

/// The next messages for a receiver, the highest priority first. Within a priority, the notices about dropped messages
/// come first, and then the messages in the order of their sequence numbers.
#[derive(Clone, Debug, Default)]
pub struct Page {
    start: Position,
    /// A step without a delivery skips a message that the receiver does not get.
    steps: Vec<(StreamOffset, Option<Delivery>)>,
    /// The streams with messages that only the presented position covers, and not the stored one.
    unstored: Vec<u64>,
    /// True if more messages are waiting.
    pub more: bool,
}

impl Page {
    /// Each delivery, with the position after it. That position covers the delivery and all earlier ones.
    pub fn deliveries(&self) -> impl Iterator<Item = (&Delivery, Position)> {
        let mut position = self.start.clone();
        self.steps.iter().filter_map(move |(mark, delivery)| {
            position.advance(*mark);
            Some((delivery.as_ref()?, position.clone()))
        })
    }

    /// The messages of the page, without the notices of lost ones.
    pub fn messages(&self) -> impl Iterator<Item = &Message> {
        self.steps.iter().filter_map(|(_, delivery)| match delivery {
            Some(Delivery::Message(message)) => Some(&**message),
            _ => None,
        })
    }

    /// The position after the page.
    pub fn next(&self) -> Position {
        let mut position = self.start.clone();
        self.steps.iter().for_each(|(mark, _)| position.advance(*mark));
        // The text may leave out the streams of skipped messages, because a later read skips them again.
        self.steps.iter().filter(|(_, delivery)| delivery.is_some()).for_each(|(mark, _)| position.advance(*mark));
        position.truncate(STREAMS_STORED_MAX);
        position
    }

    /// True if the text of [`Page::next`] has no room for a stream that only the presented position covers. Its
    /// messages would come again, unless the receiver acknowledges that position first.
    pub fn overflows(&self) -> bool {
        let mut presented = self.next();
        presented.truncate(STREAMS_PRESENTED_MAX);
        self.unstored.iter().any(|stream| presented.number(*stream) == 0)
    }
}

impl Inbox {
    /// An inbox without groups.
    pub fn of(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// The name prefixes of all documents that a read can return.
    #[doc(hidden)]
    pub fn prefixes(&self) -> Result<Vec<String>, MessageError> {
        if self.groups.len() > GROUPS_MAX {
            return Err(MessageError::TooManyGroups);
        }
        check_task(self.task.as_deref())?;
        let mut mailboxes = vec![Recipient::One(self.name.clone()), Recipient::All];
        mailboxes.extend(self.groups.iter().cloned().map(Recipient::Group));
        mailboxes.iter().try_for_each(Recipient::check)?;
        mailboxes.sort();
        mailboxes.dedup();
        Ok(mailboxes.iter().map(|to| layout::mailbox_prefix(self.task.as_deref(), to)).collect())
    }

    /// Reads up to `limit` deliveries that neither `since` nor the stored acknowledgement covers. `may_read` says if
    /// the reader has access to a document. The receiver does not get its own messages to groups and to all.
    #[doc(hidden)]
    pub fn read(
        &self,
        replica: &Replica,
        since: &Position,
        limit: usize,
        may_read: &dyn Fn(&str) -> bool,
        now: Now,
    ) -> Result<Page, MessageError> {
        let prefixes = self.prefixes()?;
        let firsts: Vec<_> = prefixes.iter().flat_map(|prefix| first_keys(replica, prefix)).collect();
        let mut start = stored_position(replica, self.task.as_deref(), &self.name);
        let is_unstored =
            |first: &StreamOffset| since.number(first.stream) >= first.number.max(start.number(first.stream) + 1);
        let unstored = firsts.iter().map(MessageKey::offset).filter(is_unstored).map(|first| first.stream).collect();
        if !planted(replica, Mutant::PositionIgnored) {
            start.merge(since);
        }
        let is_wanted = |outgoing: &OutgoingMessage| {
            let is_echo = outgoing.from == self.name && !matches!(outgoing.to, Recipient::One(_));
            !is_echo && outgoing.about.as_deref().is_none_or(may_read)
        };
        let reader = StreamMerger { replica, is_wanted: &is_wanted, reads_space: false, now };
        Ok(Page { unstored, ..reader.page(&firsts, start, limit) })
    }

    /// Plans the write that stores an acknowledgement. Returns `None` if the stored one covers `position`.
    #[doc(hidden)]
    pub fn plan_acknowledgement(
        &self,
        replica: &Replica,
        position: &Position,
    ) -> Result<Option<(Address, Write)>, MessageError> {
        self.prefixes()?;
        let mut stored = stored_position(replica, self.task.as_deref(), &self.name);
        if stored.covers(position) {
            return Ok(None);
        }
        stored.merge(position);
        let address = Address::parse(&layout::acknowledgement_name(self.task.as_deref(), &self.name))?;
        if !replica.state().is_visible(address.as_str()) {
            check_room(replica)?;
        }
        Ok(Some((address, put([(POSITION, stored.text(STREAMS_STORED_MAX).into())]))))
    }
}

/// Reads the messages of all mailboxes of a task.
pub fn read_task(
    replica: &Replica,
    task: &str,
    since: &Position,
    limit: usize,
    may_read: &dyn Fn(&str) -> bool,
    now: Now,
) -> Page {
    let is_wanted = |outgoing: &OutgoingMessage| outgoing.about.as_deref().is_none_or(may_read);
    let space = layout::space_prefix(Some(task));
    let firsts: Vec<_> = first_keys(replica, &space).collect();
    StreamMerger { replica, is_wanted: &is_wanted, reads_space: true, now }.page(&firsts, since.clone(), limit)
}

/// The first entry of each stream under `prefix`. `~` sorts after all characters that can follow in a name.
fn first_keys<'s>(replica: &'s Replica, prefix: &'s str) -> impl Iterator<Item = MessageKey<'s>> {
    let first_after = move |after: &str| layout::message_keys(replica.state(), prefix, after).next();
    std::iter::successors(first_after(prefix), move |first| first_after(&format!("{}~", first.stream)))
}

/// Merges the acknowledgements that a receiver has stored at any node.
pub(super) fn stored_position(replica: &Replica, task: Option<&str>, name: &str) -> Position {
    let document = replica.state().document(&layout::acknowledgement_name(task, name));
    let values = document.into_iter().flat_map(|document| layout::values(document, POSITION));
    let mut positions = values.filter_map(|value| value.as_str()?.parse::<Position>().ok());
    let mut stored = positions.next().unwrap_or_default();
    positions.for_each(|other| stored.merge(&other));
    stored
}

/// Builds one page of messages in the order of delivery, for one receiver or from all mailboxes of a task. To do so, it
/// merges the sorted *streams* in which messages are stored, one for each writer, mailbox and priority.
struct StreamMerger<'a> {
    replica: &'a Replica,
    is_wanted: &'a dyn Fn(&OutgoingMessage) -> bool,
    /// A reader of all mailboxes needs one mark for each writer and priority, however many mailboxes there are.
    reads_space: bool,
    now: Now,
}

/// The frontier of a merge of message streams: the next unread message or notice of each stream, sorted in the order of
/// delivery.
type StreamHeads<'s> = BTreeMap<(Reverse<Priority>, u64, &'s str), MessageKey<'s>>;

impl<'a> StreamMerger<'a> {
    fn page(&self, firsts: &[MessageKey<'a>], start: Position, limit: usize) -> Page {
        let mut heads = StreamHeads::new();
        firsts.iter().for_each(|first| self.add_head(first.stream, self.covered(first, &start), &mut heads));
        let mut position = start.clone();
        let mut room = limit.min(PAGE_MAX);
        let mut page = Page { start, ..Page::default() };
        while let Some((_, entry)) = heads.pop_first() {
            let delivery = self.deliver(&entry).filter(|_| !self.is_repeat(&entry, &position));
            if delivery.is_some() && room == 0 {
                page.more = true;
                break;
            }
            room -= usize::from(delivery.is_some());
            position.advance(self.offset(&entry));
            page.steps.push((self.offset(&entry), delivery));
            self.add_head(entry.stream, entry.number, &mut heads);
        }
        page
    }

    /// The highest number that `position` covers in the stream of `entry`.
    fn covered(&self, entry: &MessageKey<'_>, position: &Position) -> u64 {
        let marks = [self.offset(entry), entry.offset(), entry.offset_in_space()];
        marks.iter().map(|mark| position.number(mark.stream)).max().unwrap_or_default()
    }

    /// Adds the first entry of a stream whose number is above `number`.
    fn add_head(&self, stream: &'a str, number: u64, heads: &mut StreamHeads<'a>) {
        let after = layout::message_name(stream, number, "~");
        if let Some(entry) = layout::message_keys(self.replica.state(), stream, &after).next() {
            // A notice also stands for earlier messages, and another node may still have them. So the receiver must
            // pass the notice before any later message. But the mark of a space would skip other mailboxes' messages.
            let rank = if entry.is_notice() && !self.reads_space { 0 } else { entry.number };
            heads.insert((Reverse(entry.priority), rank, entry.name), entry);
        }
    }

    fn offset(&self, entry: &MessageKey<'_>) -> StreamOffset {
        match planted(self.replica, Mutant::LateMessageSkipped) {
            true => StreamOffset { stream: stream_hash(entry.lane), number: entry.number },
            false if self.reads_space => entry.offset_in_space(),
            false => entry.offset(),
        }
    }

    fn deliver(&self, entry: &MessageKey<'_>) -> Option<Delivery> {
        let document = self.replica.state().document(entry.name)?;
        let mut message = layout::envelope(document)?;
        if entry.is_notice() {
            return Some(Delivery::Dropped(Dropped { to: message.outgoing.to, priority: entry.priority }));
        }
        if entry.is_expired(self.replica, self.now) || !(self.is_wanted)(&message.outgoing) {
            return None;
        }
        message.outgoing.body = layout::values(document, BODY).next().unwrap_or_default();
        Some(Delivery::Message(Box::new(message)))
    }

    /// True if another node has written a message with the same chosen id, and `position` covers that message.
    fn is_repeat(&self, entry: &MessageKey<'a>, position: &Position) -> bool {
        if entry.suffix.is_empty() || entry.is_notice() {
            return false;
        }
        let names = layout::names(self.replica.state(), entry.lane, entry.lane);
        let mut copies = names.filter(|name| name.ends_with(entry.suffix)).filter_map(MessageKey::parse);
        copies.any(|copy| self.covered(&copy, position) >= copy.number)
    }
}
