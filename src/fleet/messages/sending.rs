//! Plans the writes that put a message into its mailbox, and that make room if the mailbox is full. The caller
//! must apply the writes as one transaction, before it releases the replica's lock.

use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::{Now, Replica};
use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::xxh3_64;

use super::layout::{self, BODY, COLLECTION, COUNTER, DROPPED, ENVELOPE, Envelope, Lane, MessageKey, NUMBER, TTL_MS};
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
    /// The number of unread messages that the plan has read, to find expired ones that make room.
    pub examined: usize,
}

/// Plans a send. The mailbox keeps `kept_max` messages of the message's priority.
pub fn plan_send(
    replica: &Replica,
    outgoing: &OutgoingMessage,
    kept_max: usize,
    now: Now,
) -> Result<SendPlan, MessageError> {
    outgoing.check()?;
    let prefix = layout::lane_prefix(outgoing);
    let mut lane = Lane::of(replica.state(), &prefix);
    let suffix = outgoing.id.as_ref().map_or_else(String::new, |id| layout::id_suffix(outgoing, id));
    let copies = if outgoing.id.is_some() { lane.take_copies(&suffix) } else { Vec::new() };
    let is_repeated = copies.iter().any(|copy| !copy.is_expired(replica, now));
    if let Some(id) = outgoing.id.clone().filter(|_| is_repeated) {
        return Ok(SendPlan { id, ..SendPlan::default() });
    }
    check_room(replica)?;
    let writer = format!("{:016x}", xxh3_64(&replica.id().to_bytes()));
    let counter = Address::new(COLLECTION, if planted(replica, Mutant::MessageOvertakes) { &writer } else { COUNTER })?;
    let stream = format!("{prefix}{writer}/");
    // The counter can fall if an operator discards writes. The numbers of a stream must still rise, or its readers skip
    // messages.
    let counted = next_number(replica, &counter, now);
    let ahead = layout::message_keys(replica.state(), &stream, &layout::message_name(&stream, counted - 1, "~"));
    let number = ahead.last().map_or(counted, |last| last.number + 1);
    let id = outgoing.id.clone().unwrap_or_else(|| format!("{number:x}-{}", &writer[..8]));
    let name = layout::message_name(&stream, number, &suffix);
    let envelope = Envelope { id: id.clone(), at_ms: now.wall_ms, outgoing: outgoing.clone() };
    let ttl_ms = outgoing.ttl_ms.unwrap_or(TTL_MS_DEFAULT);
    let message = put([(ENVELOPE, json!(envelope)), (BODY, outgoing.body.clone()), (TTL_MS, ttl_ms.into())]);
    let mut writes = vec![(Address::parse(&name)?, message), (counter, put([(NUMBER, number.into())]))];
    // Receivers would take the new message for a repeat of an expired copy.
    for expired in copies {
        writes.push((Address::parse(expired.name)?, Write::Delete));
    }
    let mut sending = SendPlan { id, writes, ..SendPlan::default() };
    sending.make_room(replica, outgoing, &lane, kept_max, now)?;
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
        lane: &Lane<'_>,
        kept_max: usize,
        now: Now,
    ) -> Result<(), MessageError> {
        let needed = (lane.message_count() + 1).saturating_sub(kept_max);
        if needed == 0 {
            return Ok(());
        }
        // Nobody knows who reads a shared mailbox, so no acknowledgement can free it.
        let Recipient::One(receiver) = &outgoing.to else {
            return self.drop_oldest(replica, outgoing, lane, needed, now);
        };
        match self.clear_read(replica, outgoing, receiver, lane, needed, now) {
            // A report has no sender who could try again, and its conflict stays in the list anyway.
            Err(MessageError::MailboxFull { .. })
                if outgoing.is_report() || planted(replica, Mutant::UnreadDropped) =>
            {
                self.drop_oldest(replica, outgoing, lane, needed, now)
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
        lane: &Lane<'_>,
        needed: usize,
        now: Now,
    ) -> Result<(), MessageError> {
        let acknowledged = stored_position(replica, outgoing.task.as_deref(), receiver);
        let is_read = |entry: &MessageKey<'_>| acknowledged.number(entry.offset().stream) >= entry.number;
        let mut spare = Vec::from_iter(lane.first_of_each_stream(needed).into_iter().filter(is_read).take(needed));
        // Only the document says whether a message has expired, so the acknowledged ones come first.
        let missing = needed - spare.len();
        if missing > 0 {
            let unread = lane.first_of_each_stream(usize::MAX).into_iter().filter(|entry| !is_read(entry));
            let examined = unread.inspect(|_| self.examined += 1);
            spare.extend(examined.filter(|entry| has_surely_expired(replica, entry, now)).take(missing));
        }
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
        lane: &Lane<'_>,
        needed: usize,
        now: Now,
    ) -> Result<(), MessageError> {
        let excess = needed.min(DROPS_MAX);
        let mut last_dropped: BTreeMap<&str, u64> = BTreeMap::new();
        for entry in lane.first_of_each_stream(excess).iter().take(excess) {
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
            for old in lane.notices().filter(|old| old.stream == *stream && old.number < *number) {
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
