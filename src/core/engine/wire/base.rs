//! Finds the *base* of a new link: a vector clock whose ops both sides have on their disks. Later clocks are sent as
//! differences from the base, so a large clock need not cross the link in full.
//!
//! Each side takes a frozen copy of its durable clock as its candidate. Then both send one [`BaseRound`] after the
//! other, until the digests of the candidates are equal. A cycle has three rounds:
//!
//! 1. Each side names the rows that changed last. The receiver lowers its candidate to them.
//! 2. Each side names the rows in which it was lower. The receiver lowers its candidate again.
//! 3. If the digests still differ, the next cycle names eight times as many rows.
//!
//! Only the digests decide. So a bad choice of rows costs bytes, but never gives a wrong base. The empty clock is a
//! base that needs no answer. A node with a small clock chooses it at once.

use super::messages::LinkCodec;
use crate::clock::Clock;
use crate::engine::message::BaseRound;
use crate::engine::message::references::{ClockRole, DeltaReferences};
use crate::engine::state::State;
use crate::engine::{Config, Mutant};

const CYCLE_ROUNDS: u8 = 3;
/// After seven cycles, the base is empty. The last cycle has named [`ROWS_MAX`] rows.
const ROUNDS_MAX: u8 = 7 * CYCLE_ROUNDS;
/// A row takes at most 11 bytes, so a round fits into a message.
const ROWS_MAX: usize = 1 << 20;
/// The digest of the empty clock.
const EMPTY: u128 = 0;

/// The state of the handshake in which the two sides of a new link find their base, a vector clock that both know.
#[derive(Debug, Default)]
pub struct BaseHandshake {
    candidate: Option<BaseCandidate>,
    /// The peer's first round can arrive before this node has accepted the peer.
    early: Option<BaseRound>,
}

/// This node's current proposal for the *base* of a link: a vector clock that both sides know, so that later clocks can
/// be sent as differences from it. It starts as the node's durable clock, and is lowered in each round of the handshake
/// until its digest equals that of the peer's proposal.
#[derive(Debug)]
struct BaseCandidate {
    clock: Clock,
    /// The number and the digest of the last round that this node sent.
    round: u8,
    digest: u128,
    /// The floor and the freed clock with their digests, unless the peer has other ones.
    reference_clocks: Vec<(ClockRole, Clock, u128)>,
}

/// The clocks and settings of the replica that the handshake of a new link reads. The handshake finds a *base*: a
/// vector clock that both sides know, so that later clocks can be sent as differences from it.
pub(in crate::engine) struct BaseHandshakeContext<'a> {
    pub config: &'a Config,
    pub state: &'a State,
    /// The number of rows that probably changed lately.
    pub active_rows: usize,
    pub durable: &'a Clock,
    pub freed: &'a Clock,
}

/// The result of one step of the handshake in which two peers agree on a *base*, the vector clock from which later
/// clocks are sent as differences. It holds the messages to send to the peer, and the base once it is found.
#[derive(Debug, Default)]
pub(in crate::engine) struct BaseHandshakeStep {
    /// The rounds to send.
    pub rounds: Vec<BaseRound>,
    /// Set if the search has ended. The link can then be established.
    pub base: Option<Clock>,
}

impl LinkCodec {
    /// True while the search waits for the peer.
    pub(in crate::engine) fn is_negotiating_base(&self) -> bool {
        self.handshake.candidate.is_some()
    }

    /// Call this with each round of the peer, and without a round when the peer is known to be in the same cluster.
    pub(in crate::engine) fn negotiate_base(
        &mut self,
        theirs: Option<BaseRound>,
        cx: &BaseHandshakeContext<'_>,
    ) -> BaseHandshakeStep {
        let mut step = BaseHandshakeStep::default();
        match theirs {
            Some(theirs) => self.on_base_round(theirs, &mut step, cx),
            None => self.start_handshake(&mut step, cx),
        }
        step
    }

    fn start_handshake(&mut self, step: &mut BaseHandshakeStep, cx: &BaseHandshakeContext<'_>) {
        if self.handshake.candidate.is_some() {
            return;
        }
        let mut candidate =
            BaseCandidate { clock: Clock::new(), round: 0, digest: EMPTY, reference_clocks: Vec::new() };
        if cx.durable.iter().nth(cx.config.limits.whole_clock_rows).is_some() {
            let resting = [(ClockRole::Floor, cx.state.floor()), (ClockRole::Freed, cx.freed)];
            candidate.reference_clocks =
                resting.map(|(role, clock)| (role, clock.clone(), cx.state.clock_digests().of(clock))).into();
            candidate.clock.clone_from(cx.durable);
        }
        self.send_round(candidate, Vec::new(), step, cx);
        if let Some(early) = self.handshake.early.take().filter(|_| step.base.is_none()) {
            self.on_base_round(early, step, cx);
        }
    }

    fn on_base_round(&mut self, theirs: BaseRound, step: &mut BaseHandshakeStep, cx: &BaseHandshakeContext<'_>) {
        if self.handshake.candidate.is_none() {
            self.handshake.early = Some(theirs);
            return;
        }
        let Some(mut ours) = self.handshake.candidate.take_if(|ours| ours.round == theirs.number) else { return };
        if theirs.digest == EMPTY || ours.round == ROUNDS_MAX {
            step.base = Some(Clock::new());
            return;
        }
        if ours.round == 0 {
            let mut digests = theirs.floor_and_freed_digests.iter();
            ours.reference_clocks.retain(|(_, _, digest)| digests.next() == Some(digest));
        }
        if ours.digest == theirs.digest || ours.round == 2 && cx.config.planted(Mutant::BaseUnchecked) {
            self.sent = DeltaReferences::new(&ours.clock);
            ours.reference_clocks.iter().for_each(|(role, clock, _)| self.sent.set(*role, clock));
            self.received = self.sent.clone();
            step.base = Some(ours.clock);
            return;
        }
        let mut lower = Vec::new();
        for (key @ [a, b, c, d, e], seq) in theirs.rows.into_iter().take(ROWS_MAX) {
            let slot = cx.state.replica_table().slot_of_key(u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]));
            match slot.map_or(0, |slot| ours.clock.get(slot)) {
                own if own < seq => lower.push((key, own)),
                _ => slot.into_iter().for_each(|slot| ours.clock.set(slot, seq)),
            }
        }
        ours.round += 1;
        self.send_round(ours, lower, step, cx);
    }

    fn send_round(
        &mut self,
        mut ours: BaseCandidate,
        mut rows: Vec<([u8; 5], u64)>,
        step: &mut BaseHandshakeStep,
        cx: &BaseHandshakeContext<'_>,
    ) {
        ours.digest = cx.state.clock_digests().of(&ours.clock);
        if ours.digest != EMPTY && ours.round.is_multiple_of(CYCLE_ROUNDS) {
            let newest = cx.state.recency().newest_rows().take((cx.active_rows << ours.round).min(ROWS_MAX));
            rows = Vec::from_iter(newest.map(|slot| {
                let [key @ .., _, _, _] = cx.state.replica_table().id(slot).key().to_le_bytes();
                (key, ours.clock.get(slot))
            }));
        }
        let floor_and_freed_digests =
            ours.reference_clocks.iter().filter(|_| ours.round == 0).map(|(_, _, digest)| *digest).collect();
        step.rounds.push(BaseRound { number: ours.round, digest: ours.digest, rows, floor_and_freed_digests });
        match ours.digest {
            EMPTY => step.base = Some(Clock::new()),
            _ => self.handshake.candidate = Some(ours),
        }
    }
}
