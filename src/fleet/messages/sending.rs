//! Plans the writes that put a message into its mailbox, and that make room if the mailbox is full. The caller
//! must apply the writes as one transaction, before it releases the replica's lock.

use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::{Now, Replica};
use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::xxh3_64;

use super::layout::{self, BODY, COLLECTION, COUNTER, DROPPED, ENVELOPE, Envelope, MessageKey, NUMBER, TTL_MS};
use super::message::{MESSAGES_MAX, MessageError, OutgoingMessage, Recipient, TTL_MS_DEFAULT, TTL_MS_MAX};
use super::position::NUMBER_MAX;
use super::reading::stored_position;

/// One send drops at most this many messages. A mailbox can be over its limit by more than one, because nodes send
/// concurrently.
const DROPS_MAX: usize = 64;

/// The plan for sending one message: the writes to apply, and the older messages that they drop from a shared mailbox.
#[derive(Clone, Debug, Default)]
pub struct SendPlan {
    /// Identifies the message.
    pub id: String,
    /// The first write creates the message. There are no writes if the mailbox already has the message's id.
    pub writes: Vec<(Address, Write)>,
    /// The ids of the messages that this send drops, although a receiver may not have them yet.
    pub dropped: Vec<String>,
}

/// Plans a send. The mailbox keeps `kept_max` messages of the message's priority.
pub fn plan_send(
    replica: &Replica,
    outgoing: &OutgoingMessage,
    kept_max: usize,
    now: Now,
) -> Result<SendPlan, MessageError> {
    outgoing.check()?;
    let lane = layout::lane_prefix(outgoing);
    let mut kept: Vec<MessageKey<'_>> = layout::message_keys(replica.state(), &lane, &lane).collect();
    let suffix = outgoing.id.as_ref().map_or_else(String::new, |id| layout::id_suffix(outgoing, id));
    let is_copy = |entry: &MessageKey<'_>| outgoing.id.is_some() && entry.suffix == suffix;
    let is_repeated = kept.iter().any(|entry| is_copy(entry) && !entry.is_expired(replica, now));
    if let Some(id) = outgoing.id.clone().filter(|_| is_repeated) {
        return Ok(SendPlan { id, ..SendPlan::default() });
    }
    check_room(replica)?;
    let writer = format!("{:016x}", xxh3_64(&replica.id().to_bytes()));
    let counter = Address::new(COLLECTION, if planted(replica, Mutant::MessageOvertakes) { &writer } else { COUNTER })?;
    let stream = format!("{lane}{writer}/");
    // The counter can fall if an operator discards writes. The numbers of a stream must still rise, or its readers skip
    // messages.
    let last = kept.iter().rfind(|entry| entry.stream == stream).map_or(0, |entry| entry.number);
    let number = next_number(replica, &counter, now).max(last + 1);
    let id = outgoing.id.clone().unwrap_or_else(|| format!("{number:x}-{}", &writer[..8]));
    let name = layout::message_name(&stream, number, &suffix);
    let envelope = Envelope { id: id.clone(), at_ms: now.wall_ms, outgoing: outgoing.clone() };
    let ttl_ms = outgoing.ttl_ms.unwrap_or(TTL_MS_DEFAULT);
    let message = put([(ENVELOPE, json!(envelope)), (BODY, outgoing.body.clone()), (TTL_MS, ttl_ms.into())]);
    let mut writes = vec![(Address::parse(&name)?, message), (counter, put([(NUMBER, number.into())]))];
    // Receivers would take the new message for a repeat of an expired copy.
    for expired in kept.extract_if(.., |entry| is_copy(entry)) {
        writes.push((Address::parse(expired.name)?, Write::Delete));
    }
    let mut sending = SendPlan { id, writes, dropped: Vec::new() };
    sending.make_room(replica, outgoing, kept, kept_max, now)?;
    Ok(sending)
}

/// True if the message's mailbox is full of messages from after `at_ms`. So it may have dropped an earlier copy of the
/// message, and cannot recognise a repeat.
pub fn may_have_dropped(replica: &Replica, outgoing: &OutgoingMessage, kept_max: usize, at_ms: u64) -> bool {
    let lane = layout::lane_prefix(outgoing);
    let messages = layout::message_keys(replica.state(), &lane, &lane).filter(|entry| !entry.is_notice());
    messages.filter(|entry| entry.number >= at_ms).count() >= kept_max
}

pub(super) fn check_room(replica: &Replica) -> Result<(), MessageError> {
    let is_full = replica.state().collections().any(|(name, count)| name == COLLECTION && count >= MESSAGES_MAX);
    if is_full { Err(MessageError::Full) } else { Ok(()) }
}

/// The number of the next message. It is at least the wall-clock time in ms, so concurrent messages are roughly in the
/// order of their sends. A counter near the maximum is ignored, because it is forged, and leaves no room to count.
fn next_number(replica: &Replica, counter: &Address, now: Now) -> u64 {
    let values = replica.state().document(counter.as_str()).into_iter().flat_map(|it| layout::values(it, NUMBER));
    let last = values.filter_map(|value| value.as_u64()).filter(|number| *number < NUMBER_MAX / 4 * 3).max();
    (last.unwrap_or_default() + 1).max(now.wall_ms.min(NUMBER_MAX / 2))
}

/// Without the wall clock, an age is never too high.
fn has_surely_expired(replica: &Replica, entry: &MessageKey<'_>, now: Now) -> bool {
    entry.is_expired(replica, Now { wall_ms: 0, ..now })
}

impl SendPlan {
    fn make_room(
        &mut self,
        replica: &Replica,
        outgoing: &OutgoingMessage,
        kept: Vec<MessageKey<'_>>,
        kept_max: usize,
        now: Now,
    ) -> Result<(), MessageError> {
        let (notices, mut messages): (Vec<_>, Vec<_>) = kept.into_iter().partition(MessageKey::is_notice);
        if messages.len() < kept_max {
            return Ok(());
        }
        messages.sort_by_key(|entry| entry.number);
        // Nobody knows who reads a shared mailbox, so no acknowledgement can free it.
        let Recipient::One(receiver) = &outgoing.to else {
            return self.drop_oldest(replica, outgoing, &messages, &notices, kept_max, now);
        };
        match self.clear_read(replica, outgoing, receiver, &messages, kept_max, now) {
            // A report has no sender who could try again, and its conflict stays in the list anyway.
            Err(MessageError::MailboxFull { .. })
                if outgoing.is_report() || planted(replica, Mutant::UnreadDropped) =>
            {
                self.drop_oldest(replica, outgoing, &messages, &notices, kept_max, now)
            }
            cleared => cleared,
        }
    }

    /// Deletes the acknowledged and expired messages of one receiver. Unread ones stay, even above the limit.
    fn clear_read(
        &mut self,
        replica: &Replica,
        outgoing: &OutgoingMessage,
        receiver: &str,
        messages: &[MessageKey<'_>],
        kept_max: usize,
        now: Now,
    ) -> Result<(), MessageError> {
        let acknowledged = stored_position(replica, outgoing.task.as_deref(), receiver);
        let needed = (messages.len() + 1).saturating_sub(kept_max);
        let (read, unread): (Vec<_>, Vec<_>) =
            messages.iter().partition(|entry| acknowledged.number(entry.offset().stream) >= entry.number);
        // Only the document says whether a message has expired, so the acknowledged ones come first.
        let expired = unread.into_iter().filter(|entry| has_surely_expired(replica, entry, now));
        let spare: Vec<MessageKey<'_>> = read.into_iter().chain(expired).take(needed).collect();
        if spare.len() < needed {
            return Err(MessageError::MailboxFull { receiver: receiver.to_owned(), priority: outgoing.priority });
        }
        for entry in spare.into_iter().take(DROPS_MAX) {
            self.writes.push((Address::parse(entry.name)?, Write::Delete));
        }
        Ok(())
    }

    /// Drops the oldest messages, so that each stream loses only its first ones, and leaves a notice in their place.
    fn drop_oldest(
        &mut self,
        replica: &Replica,
        outgoing: &OutgoingMessage,
        messages: &[MessageKey<'_>],
        notices: &[MessageKey<'_>],
        kept_max: usize,
        now: Now,
    ) -> Result<(), MessageError> {
        let excess = (messages.len() + 1).saturating_sub(kept_max).min(DROPS_MAX);
        let mut last_dropped: BTreeMap<&str, u64> = BTreeMap::new();
        for entry in messages.iter().take(excess) {
            self.writes.push((Address::parse(entry.name)?, Write::Delete));
            let Some(document) = replica.state().document(entry.name) else { continue };
            if !has_surely_expired(replica, entry, now) {
                self.dropped.extend(layout::envelope(document).map(|message| message.id));
                last_dropped.insert(entry.stream, entry.number);
            }
        }
        if planted(replica, Mutant::DropUntold) {
            return Ok(());
        }
        for (stream, number) in last_dropped.iter() {
            // The new notice also stands for the earlier ones of its stream.
            for old in notices.iter().filter(|old| old.stream == *stream && old.number < *number) {
                self.writes.push((Address::parse(old.name)?, Write::Delete));
            }
            let outgoing =
                OutgoingMessage { to: outgoing.to.clone(), priority: outgoing.priority, ..OutgoingMessage::default() };
            let envelope = Envelope { id: String::new(), at_ms: now.wall_ms, outgoing };
            let notice = put([(ENVELOPE, json!(envelope)), (TTL_MS, TTL_MS_MAX.into())]);
            self.writes.push((Address::parse(&layout::message_name(stream, *number, DROPPED))?, notice));
        }
        Ok(())
    }
}

pub(super) fn put<const N: usize>(fields: [(&str, Json); N]) -> Write {
    Write::Put(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

pub(super) fn planted(replica: &Replica, mutant: Mutant) -> bool {
    replica.config().hooks.planted(mutant)
}
