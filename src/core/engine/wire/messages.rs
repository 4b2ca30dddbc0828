//! Encodes and decodes the messages on a link to a peer. Messages name replicas by small numbers, so the sender
//! announces the full id of a replica before the first message that uses its number.

use std::sync::Arc;

use super::base::BaseHandshake;
use crate::clock::{NodeId, ReplicaId, ReplicaTable, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::DecodeError;
use crate::engine::message::Message;
use crate::engine::message::references::DeltaReferences;
use crate::engine::outbox::Outbox;
use crate::engine::state::State;
use crate::engine::{LinkId, Output};

/// The maximum number of replicas in one announcement, which then has about 200 KB.
const ANNOUNCED_MAX: usize = 4_096;
/// The start of a catch-up has a row for each replica that the receiver lacks. It travels in parts of this size.
const PART_BYTES: usize = 1 << 20;
/// The maximum size of such a row: 48 bytes in the clock, and 10 in the floor.
const ROW_BYTES_MAX: usize = 58;

/// Encodes and decodes the messages on the link to one peer. To keep them small, it remembers which replica ids and
/// vector clocks both sides already know.
#[derive(Debug, Default)]
pub struct LinkCodec {
    pub(super) handshake: BaseHandshake,
    pub(super) sent: DeltaReferences,
    pub(super) received: DeltaReferences,
    /// A bit for each of our slots that the peer knows.
    announced: Vec<u64>,
    slots: PeerSlots,
    /// The beginning of a message that arrives in parts.
    parts: Vec<u8>,
    /// After a malformed message, the references of the two sides may differ. So no further message counts.
    pub(in crate::engine) is_broken: bool,
}

impl LinkCodec {
    /// Decodes a message. Pass the returned slots to [`LinkCodec::finish_receive`] when the message is handled.
    pub fn receive<'a>(
        &mut self,
        bytes: &'a [u8],
        whole: &'a mut Vec<u8>,
    ) -> (Result<Message<'a>, DecodeError>, PeerSlots) {
        let slots = std::mem::take(&mut self.slots);
        (self.decode(bytes, &slots, whole), slots)
    }

    pub fn finish_receive(&mut self, slots: PeerSlots, is_malformed: bool) {
        self.slots = slots;
        self.is_broken = is_malformed;
    }

    /// For the last part of a message, returns the whole message. `whole` then holds its bytes.
    fn decode<'a>(
        &mut self,
        bytes: &'a [u8],
        slots: &PeerSlots,
        whole: &'a mut Vec<u8>,
    ) -> Result<Message<'a>, DecodeError> {
        let message = Message::decode_with(bytes, slots, &mut self.received)?;
        let Message::Part { last, body } = message else { return Ok(message) };
        if self.parts.len() + body.len() > PART_BYTES + slots.count() * ROW_BYTES_MAX {
            return Err(DecodeError::Bounds("the parts of a message"));
        }
        self.parts.extend_from_slice(body);
        if !last {
            return Ok(message);
        }
        *whole = std::mem::take(&mut self.parts);
        Message::decode_with(whole, slots, &mut self.received)
    }

    /// Encodes a message for this link, and sends it.
    pub(in crate::engine) fn send(
        &mut self,
        to: (NodeId, LinkId),
        message: &Message<'_>,
        table: &ReplicaTable,
        out: &mut Outbox,
    ) {
        let mut named = message.slots();
        let bytes = message.encode_with(&mut self.sent, &mut named);
        if bytes.len() <= PART_BYTES || !matches!(message, Message::SyncStart { .. }) {
            return self.send_bytes(to, &named, bytes.into(), table, out);
        }
        let mut parts = bytes.chunks(PART_BYTES).peekable();
        while let Some(body) = parts.next() {
            let part = Message::Part { last: parts.peek().is_none(), body };
            self.send_bytes(to, &std::mem::take(&mut named), part.encode().into(), table, out);
        }
    }

    /// Sends an encoded message. `named` must contain all its slots.
    pub(in crate::engine) fn send_bytes(
        &mut self,
        (peer, link): (NodeId, LinkId),
        named: &[Slot],
        message: Arc<[u8]>,
        table: &ReplicaTable,
        out: &mut Outbox,
    ) {
        let new = named.iter().filter(|slot| self.announce(**slot));
        let new = Vec::from_iter(new.map(|slot| (*slot, *table.id(*slot))));
        for replicas in new.chunks(ANNOUNCED_MAX) {
            out.push(Output::Send { peer, link, message: Message::Announce(replicas.to_vec()).encode().into() });
        }
        out.push(Output::Send { peer, link, message });
    }

    /// Returns true if the peer did not know the slot before.
    fn announce(&mut self, slot: Slot) -> bool {
        let word = slot.index() / 64;
        let bit = 1 << (slot.index() % 64);
        if self.announced.len() <= word {
            self.announced.resize(word + 1, 0);
        }
        let is_new = self.announced[word] & bit == 0;
        self.announced[word] |= bit;
        is_new
    }
}

pub(in crate::engine) fn on_announce(
    replicas: &[(Slot, ReplicaId)],
    slots: &mut PeerSlots,
    state: &mut State,
) -> Result<(), DecodeError> {
    replicas.iter().try_for_each(|(theirs, id)| {
        slots.insert(*theirs, state.intern(*id).ok_or(DecodeError::Bounds("the number of replicas"))?)
    })
}
