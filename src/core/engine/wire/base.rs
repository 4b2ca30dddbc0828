//! Finds the *base* of a new link: the ops that both sides have on their disks.
//!
//! Each side takes a frozen copy of its durable clock as its candidate. Then both send one [`Round`] after the other,
//! until the digests of the candidates are equal. A cycle has three rounds:
//!
//! 1. Each side names the rows that changed last. The receiver lowers its candidate to them.
//! 2. Each side names the rows in which it was lower. The receiver lowers its candidate again.
//! 3. If the digests still differ, the next cycle names eight times as many rows.
//!
//! Only the digests decide. So a bad choice of rows costs bytes, but never gives a wrong base. The empty clock is a
//! base that needs no answer. A node with a small clock chooses it at once.

use super::references::{References, Role};
use crate::clock::{Clock, NodeId};
use crate::document::codec::{DecodeError, Reader, Writer};
use crate::engine::members::peer::Link;
use crate::engine::message::{Message, read_all};
use crate::engine::{Mutant, Now, Replica};

const CYCLE_ROUNDS: u8 = 3;
/// After seven cycles, the base is empty. The last cycle has named [`ROWS_MAX`] rows.
const ROUNDS_MAX: u8 = 7 * CYCLE_ROUNDS;
/// A row takes at most 11 bytes, so a round fits into a message.
const ROWS_MAX: usize = 1 << 20;
/// The digest of the empty clock.
const EMPTY: u128 = 0;

/// One step of the search for a base. The default chooses the empty base.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Counts from 0.
    pub number: u8,
    /// The digest of the sender's candidate.
    pub digest: u128,
    /// Rows of the candidate: the [key](crate::clock::ReplicaId::key) of a replica, and its seq.
    pub rows: Vec<([u8; 5], u64)>,
    /// In the first round, the digests of the floor and of the freed clock. These clocks can be much older than the
    /// base, but they are often equal on both sides.
    pub resting: Vec<u128>,
}

impl Round {
    pub(crate) fn write(&self, w: &mut Writer) {
        w.u8(self.number);
        w.raw(&self.digest.to_le_bytes());
        w.varint(self.rows.len() as u64);
        for (key, seq) in &self.rows {
            w.raw(key);
            w.varint(*seq);
        }
        w.varint(self.resting.len() as u64);
        self.resting.iter().for_each(|digest| w.raw(&digest.to_le_bytes()));
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            number: r.u8()?,
            digest: u128::from_le_bytes(r.array()?),
            rows: read_all(r, 6, |r| Ok((r.array()?, r.varint()?)))?,
            resting: read_all(r, 16, |r| r.array().map(u128::from_le_bytes))?,
        })
    }
}

/// The progress of the search on one link.
#[derive(Debug, Default)]
pub struct Search {
    candidate: Option<Candidate>,
    /// The peer's first round can arrive before this node has accepted the peer.
    early: Option<Round>,
}

#[derive(Debug)]
struct Candidate {
    clock: Clock,
    /// The number and the digest of the last round that this node sent.
    round: u8,
    digest: u128,
    /// The floor and the freed clock with their digests, unless the peer has other ones.
    resting: Vec<(Role, Clock, u128)>,
}

impl Replica {
    /// Call this when the peer is known to be in the same cluster. The link is established once it has a base.
    pub(in crate::engine) fn search_base(&mut self, peer: NodeId, now: Now) {
        let Some(link) = self.new_link(peer).filter(|link| link.wire.search.candidate.is_none()) else { return };
        let early = link.wire.search.early.take();
        let mut candidate = Candidate { clock: Clock::new(), round: 0, digest: EMPTY, resting: Vec::new() };
        if self.durable().iter().nth(self.config.limits.whole_clock_rows).is_some() {
            let resting = [(Role::Floor, &self.state.floor), (Role::Freed, self.consensus.freed_clock())];
            candidate.resting = resting.map(|(role, clock)| (role, clock.clone(), self.state.digest_of(clock))).into();
            candidate.clock.clone_from(self.durable());
        }
        self.send_round(peer, candidate, Vec::new(), now);
        early.into_iter().for_each(|round| self.on_base_round(peer, round, now));
    }

    pub(in crate::engine) fn on_base_round(&mut self, peer: NodeId, theirs: Round, now: Now) {
        let Some(search) = self.new_link(peer).map(|link| &mut link.wire.search) else { return };
        if search.candidate.is_none() {
            search.early = Some(theirs);
            return;
        }
        let Some(mut ours) = search.candidate.take_if(|ours| ours.round == theirs.number) else { return };
        if theirs.digest == EMPTY || ours.round == ROUNDS_MAX {
            return self.establish(peer, now);
        }
        if ours.round == 0 {
            let mut digests = theirs.resting.iter();
            ours.resting.retain(|(_, _, digest)| digests.next() == Some(digest));
        }
        if ours.digest == theirs.digest || ours.round == 2 && self.config.hooks.planted(Mutant::BaseUnchecked) {
            return self.adopt_base(peer, &ours, now);
        }
        let mut lower = Vec::new();
        for (key @ [a, b, c, d, e], seq) in theirs.rows.into_iter().take(ROWS_MAX) {
            let slot = self.state.replica_table.slot_of_key(u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]));
            match slot.map_or(0, |slot| ours.clock.get(slot)) {
                own if own < seq => lower.push((key, own)),
                _ => slot.into_iter().for_each(|slot| ours.clock.set(slot, seq)),
            }
        }
        ours.round += 1;
        self.send_round(peer, ours, lower, now);
    }

    /// The number of rows that usually change: one for each member, and a few for the last restarts.
    pub(in crate::engine) fn active_rows(&self) -> usize {
        self.members.present().count() + 4
    }

    fn send_round(&mut self, peer: NodeId, mut ours: Candidate, mut rows: Vec<([u8; 5], u64)>, now: Now) {
        ours.digest = self.state.digest_of(&ours.clock);
        if ours.digest != EMPTY && ours.round.is_multiple_of(CYCLE_ROUNDS) {
            let newest = self.state.newest_rows().take((self.active_rows() << ours.round).min(ROWS_MAX));
            rows = Vec::from_iter(newest.map(|slot| {
                let [key @ .., _, _, _] = self.state.replica_table.id(slot).key().to_le_bytes();
                (key, ours.clock.get(slot))
            }));
        }
        let resting = ours.resting.iter().filter(|_| ours.round == 0).map(|(_, _, digest)| *digest).collect();
        self.send(peer, &Message::Base(Round { number: ours.round, digest: ours.digest, rows, resting }));
        if ours.digest == EMPTY {
            self.establish(peer, now);
        } else if let Some(link) = self.new_link(peer) {
            link.wire.search.candidate = Some(ours);
        }
    }

    fn adopt_base(&mut self, peer: NodeId, base: &Candidate, now: Now) {
        let Some(link) = self.new_link(peer) else { return };
        let mut references = References::new(&base.clock);
        base.resting.iter().for_each(|(role, clock, _)| references.set(*role, clock));
        (link.wire.sent, link.wire.received) = (references.clone(), references);
        link.told.clone_from(&base.clock);
        // The base counts as a report. These rows also have other effects than the peer's durable clock.
        let Some(record) = self.peers.get_mut(&peer) else { return };
        record.durable.join(&base.clock);
        let own = record.replica.and_then(|replica| self.state.replica_table.slot(&replica));
        let rows = self.fences.slots().chain(own).map(|slot| (slot, base.clock.get(slot)));
        let report = Vec::from_iter(rows.filter(|(_, seq)| *seq > 0));
        self.on_report(peer, &report, now);
        self.establish(peer, now);
    }

    fn new_link(&mut self, peer: NodeId) -> Option<&mut Link> {
        self.peers.get_mut(&peer)?.link.as_mut().filter(|link| !link.established)
    }
}
