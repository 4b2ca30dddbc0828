//! Sends and receives the messages of a link. A replica is announced before the first message that names it.

use std::sync::Arc;

use super::base::Search;
use super::references::References;
use crate::clock::{NodeId, ReplicaId, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::DecodeError;
use crate::engine::message::Message;
use crate::engine::{LinkId, Now, Output, Replica};

/// The maximum number of replicas in one announcement, which then has about 200 KB.
const ANNOUNCED_MAX: usize = 4_096;
/// The start of a catch-up has a row for each replica that the receiver lacks. It travels in parts of this size.
const PART_BYTES: usize = 1 << 20;
/// The maximum size of such a row: 48 bytes in the clock, and 10 in the floor.
const ROW_BYTES_MAX: usize = 58;

/// The state that encodes and decodes the messages of one link.
#[derive(Debug, Default)]
pub struct Wire {
    pub(super) search: Search,
    pub(super) sent: References,
    pub(super) received: References,
    /// A bit for each of our slots that the peer knows.
    announced: Vec<u64>,
    slots: PeerSlots,
    /// The beginning of a message that arrives in parts.
    parts: Vec<u8>,
    /// After a malformed message, the references of the two sides may differ. So no further message counts.
    is_broken: bool,
}

impl Wire {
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

    /// Returns true if the peer did not know the slot before.
    fn announce(&mut self, slot: Slot) -> bool {
        let (word, bit) = (slot.index() / 64, 1 << (slot.index() % 64));
        if self.announced.len() <= word {
            self.announced.resize(word + 1, 0);
        }
        let is_new = self.announced[word] & bit == 0;
        self.announced[word] |= bit;
        is_new
    }
}

impl Replica {
    /// Does nothing without a link. Until the link is established, it carries only the messages that establish it.
    pub(in crate::engine) fn send(&mut self, peer: NodeId, message: &Message<'_>) {
        let Some(link) = self.peers.get_mut(&peer).and_then(|peer| peer.link.as_mut()) else { return };
        if !link.established && !matches!(message, Message::Hello(_) | Message::Refuse(_) | Message::Base(_)) {
            return;
        }
        let mut named = message.slots();
        let bytes = message.encode_with(&mut link.wire.sent, &mut named);
        if bytes.len() <= PART_BYTES || !matches!(message, Message::SyncStart { .. }) {
            return self.send_bytes(peer, &named, bytes.into());
        }
        let mut parts = bytes.chunks(PART_BYTES).peekable();
        while let Some(body) = parts.next() {
            let part = Message::Part { last: parts.peek().is_none(), body };
            self.send_bytes(peer, &std::mem::take(&mut named), part.encode().into());
        }
    }

    /// Sends an encoded message. `named` must contain all its slots.
    pub(in crate::engine) fn send_bytes(&mut self, peer: NodeId, named: &[Slot], message: Arc<[u8]>) {
        let Some(open) = self.peers.get_mut(&peer).and_then(|peer| peer.link.as_mut()) else { return };
        let new = named.iter().filter(|slot| open.wire.announce(**slot));
        let new = Vec::from_iter(new.map(|slot| (*slot, *self.state.replica_table.id(*slot))));
        let link = open.id;
        for replicas in new.chunks(ANNOUNCED_MAX) {
            self.output(Output::Send { peer, link, message: Message::Announce(replicas.to_vec()).encode().into() });
        }
        self.output(Output::Send { peer, link, message });
    }

    pub(in crate::engine) fn on_message(&mut self, peer: NodeId, link: LinkId, bytes: &[u8], now: Now) {
        let Some(wire) = self.wire(peer, link) else { return };
        let mut slots = std::mem::take(&mut wire.slots);
        let mut whole = Vec::new();
        let message = wire.decode(bytes, &slots, &mut whole);
        let done = message.and_then(|message| self.on_decoded(peer, message, &mut slots, now));
        if let Some(wire) = self.wire(peer, link) {
            wire.slots = slots;
            wire.is_broken = done.is_err();
        }
        if let Err(error) = done {
            self.tally.malformed += 1;
            self.output(Output::Disconnect { peer, link, reason: format!("malformed message: {error}") });
        }
    }

    pub(in crate::engine) fn on_announce(
        &mut self,
        replicas: &[(Slot, ReplicaId)],
        slots: &mut PeerSlots,
    ) -> Result<(), DecodeError> {
        replicas.iter().try_for_each(|(theirs, id)| {
            slots.insert(*theirs, self.state.intern(*id).ok_or(DecodeError::Bounds("the number of replicas"))?)
        })
    }

    fn wire(&mut self, peer: NodeId, link: LinkId) -> Option<&mut Wire> {
        let open = self.peers.get_mut(&peer)?.link.as_mut().filter(|open| open.id == link)?;
        Some(&mut open.wire).filter(|wire| !wire.is_broken)
    }
}
