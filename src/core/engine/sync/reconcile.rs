//! The receiving side of a comparison. It compares its entries with the peer's entries before the peer sends any cells.
//!
//! The peer sends symbols until this side knows which entries differ. In a catch-up below the peer's collection floor
//! (rule R3), the entries that only this side has are dead. A repair fetches the entries that only the peer has.
//! [`check`](super::check) decides whether the repair also drops the entries that only this side has.

use super::compare::{Repair, Repaired};
use super::iblt::{self, Decoder, Difference};
use super::pull::{Aim, Finished, Phase, Pull};
use super::puller::Puller;
use crate::clock::NodeId;
use crate::document::codec::{DecodeError, Reader};
use crate::engine::Incident;
use crate::engine::context::Context;
use crate::engine::disk::journal::Change;
use crate::engine::message::{Compared, Message, WANTED_MAX};

/// A loss of fewer symbols says little about the link. They have 13 KB.
const LOST_SYMBOLS_MIN: usize = 1_024;

impl Puller {
    pub(super) fn on_sync_symbols(
        &mut self,
        peer: NodeId,
        (session, of): (u64, Compared),
        start: usize,
        items: usize,
        body: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), DecodeError> {
        // A comparison starts again after each break of the link, but a transfer of all cells keeps its progress. An
        // entry that both sides have costs about as much as a symbol.
        let is_too_costly = self.lost_symbols > items.max(LOST_SYMBOLS_MIN);
        let Some(pull) = self.pull_mut(peer, session) else { return Ok(()) };
        let gives_up = is_too_costly && pull.aim == Aim::CatchUp;
        match (&pull.phase, of) {
            (Phase::Reconciling(decoder), Compared::States) if decoder.taken() == start => {}
            (Phase::Reusing(decoder), Compared::Kept) if decoder.as_ref().map_or(0, Decoder::taken) == start => {}
            _ => return Ok(()),
        }
        pull.touched_ms = cx.now.mono_ms();
        let block = iblt::read_symbols(&mut Reader::new(body), start, items)?;
        // A peer that sends blocks that are too small could keep the session open for ever.
        if block.len() < iblt::next_block(start) {
            return Err(DecodeError::Bounds("the symbols of a block"));
        }
        let Phase::Reconciling(decoder) = &mut pull.phase else {
            self.compare_kept(&block, items, cx);
            return Ok(());
        };
        let have = start + block.len();
        match decoder.take(&block) {
            Ok(Some(difference)) => self.on_difference(peer, session, difference, cx),
            Ok(None) if !gives_up && iblt::next_block(have) > 0 => cx.send(peer, &Message::SyncMore { session, have }),
            _ => self.on_no_difference(peer, session, cx),
        }
        Ok(())
    }

    fn on_difference(&mut self, peer: NodeId, session: u64, difference: Difference, cx: &mut Context<'_>) {
        cx.out.tally.compared += 1;
        let Some(pull) = self.pull_mut(peer, session) else { return };
        pull.expect_cells(cx.now);
        if let Some((_, ours)) = &mut pull.compared {
            *ours = difference.ours.into_iter().collect();
        }
        // In a catch-up, the entries that only the peer has are dead, because this node's clock covers them. The peer
        // learns this later.
        let wanted = match pull.aim {
            Aim::CatchUp => Vec::new(),
            Aim::Repair(..) => difference.theirs.into_iter().take(WANTED_MAX).collect(),
        };
        cx.send(peer, &Message::SyncFound { session, of: Compared::States, whole: false, wanted });
    }

    /// Called when the comparison fails because the two states differ too much.
    fn on_no_difference(&mut self, peer: NodeId, session: u64, cx: &mut Context<'_>) {
        let Some(pull) = self.pull_mut(peer, session) else { return };
        pull.expect_cells(cx.now);
        pull.compared = None;
        match &pull.aim {
            Aim::CatchUp => {
                if let Some(start) = &mut pull.start {
                    start.complete = true;
                }
                cx.send(peer, &Message::SyncFound { session, of: Compared::States, whole: true, wanted: Vec::new() });
            }
            Aim::Repair(shards, how) => {
                // Try again with half of the shards. They hold about half of the difference.
                let (how, shards): (Repair, Vec<usize>) = (*how, shards.iter().collect());
                self.abandon_pull(cx);
                if shards.len() > 1 {
                    let half = shards.len() / 2;
                    self.want_repair(peer, shards.into_iter().take(half).collect(), how, cx);
                }
            }
        }
    }

    /// Repairs the state in one step. Documents that changed since the comparison stay as they are.
    pub(super) fn finish_repair(&mut self, pull: Pull, how: Repair, cx: &mut Context<'_>) {
        let (Some(start), Some((scope, ours))) = (&pull.start, &pull.compared) else { return };
        cx.flush_group();
        let mut repaired = Repaired::default();
        // Repair only if `scope.meet` covers the collection floors of both sides. If it does not, a missing entry may
        // be harmless. An op may have removed the entry, and the removal record may have been deleted since.
        if scope.meet.covers_all(&cx.state.floor) && scope.meet.covers_all(&start.floor) {
            if how == Repair::Take {
                repaired.dropped += cx.state.strike(scope, ours, true);
            }
            pull.staged.consume(|document, staged| {
                cx.state.repair_document(document, staged, scope, &mut repaired);
            });
            cx.state.index_added();
        }
        if repaired != Repaired::default() {
            cx.state.journal.push(&Change::Repaired);
            cx.out.commit.touch();
            cx.out.tally.entries_mended += (repaired.added + repaired.dropped) as u64;
            let Repaired { added, dropped } = repaired;
            cx.out.raise(
                Incident::Mended { peer: pull.peer.into(), added, dropped, by_majority: how == Repair::Take },
                cx.now,
            );
        }
        self.finished = Some(Finished::Repair);
    }
}
