//! The receiving side of set reconciliation between two states. This node finds out which entries differ from the
//! peer's before the peer sends any cells.
//!
//! The peer sends the coded symbols of an [`iblt`] until this side knows the difference. A catch-up needs this if this
//! node's clock is below the peer's collection floor, because the peer may have deleted tombstones that this node never
//! saw (rule R3). The compared entries that only this side has were then removed at the peer, and are dropped. A repair
//! fetches the entries that only the peer has. [`check`](super::check) decides whether the repair also drops the
//! entries that only this side has.

use super::iblt::{self, Decoder, Difference, Symbol};
use super::pull::{Aim, Finished, Phase, Pull};
use super::puller::Puller;
use crate::clock::NodeId;
use crate::document::codec::{DecodeError, Reader};
use crate::engine::Incident;
use crate::engine::context::{DataContext, LinkContext};
use crate::engine::message::{Compared, Message, WANTED_MAX};
use crate::engine::state::compare::{Repair, Repaired};
use crate::engine::state::{Listing, State};
use crate::engine::work::{Budget, cost_of};

/// A catch-up does not give up on comparing states before this many symbols (13 KB) were wasted on comparisons that
/// broke off. A smaller loss says little about the link.
const LOST_SYMBOLS_MIN: usize = 1_024;

/// The receiver's progress in the set reconciliation of its state with a peer's. It hashes its own entries over several
/// steps of the replica, and then decodes the peer's symbols. Each block of symbols needs another pass over the hashes.
#[derive(Debug)]
pub(in crate::engine) struct Reconciliation {
    /// The documents that are not hashed yet.
    listing: Listing,
    pub decoder: Decoder,
    waiting: Option<Block>,
}

/// A block of the peer's IBLT symbols that waits to be decoded.
#[derive(Debug)]
struct Block {
    symbols: Vec<Symbol>,
    /// If these symbols do not show the difference, the comparison ends.
    is_last: bool,
}

impl Reconciliation {
    pub fn new(state: &State) -> Self {
        Self { listing: state.list_all(), decoder: Decoder::new([]), waiting: None }
    }
}

impl Puller {
    pub(super) fn on_sync_symbols(
        &mut self,
        peer: NodeId,
        (session, of): (u64, Compared),
        start: usize,
        items: usize,
        body: &[u8],
        cx: &mut LinkContext<'_>,
    ) -> Result<(), DecodeError> {
        // A comparison starts again after each break of the link, but a transfer of all cells keeps its progress. An
        // entry that both sides have costs about as much as a symbol.
        let is_too_costly = self.lost_symbols > items.max(LOST_SYMBOLS_MIN);
        let Some(pull) = self.pull_mut(peer, session) else { return Ok(()) };
        let gives_up = is_too_costly && pull.aim == Aim::CatchUp;
        match (&pull.phase, of) {
            (Phase::Reconciling(own), Compared::States) if own.decoder.taken() == start && own.waiting.is_none() => {}
            (Phase::Reusing(reuse), Compared::Kept) if reuse.awaits(start) => {}
            _ => return Ok(()),
        }
        pull.touched_ms = cx.now.mono_ms();
        let block = iblt::read_symbols(&mut Reader::new(body), start, items)?;
        // A peer that sends blocks that are too small could keep the session open for ever.
        if block.len() < iblt::next_block(start) {
            return Err(DecodeError::Bounds("the symbols of a block"));
        }
        let Phase::Reconciling(own) = &mut pull.phase else {
            self.compare_kept(block, items, cx);
            return Ok(());
        };
        let is_last = gives_up || iblt::next_block(start + block.len()) == 0;
        own.waiting = Some(Block { symbols: block, is_last });
        self.reconcile(cx);
        Ok(())
    }

    /// True if [`Puller::reconcile`] has work to do.
    pub(super) fn is_reconciling(&self) -> bool {
        let Some(Pull { phase: Phase::Reconciling(own), link: Some(_), .. }) = &self.current else { return false };
        !own.listing.is_done() || own.waiting.is_some()
    }

    /// Does one slice of the comparison. Answers the peer when its symbols are decoded.
    pub(super) fn reconcile(&mut self, cx: &mut LinkContext<'_>) {
        let Some(pull) = &mut self.current else { return };
        let (Phase::Reconciling(own), Some((scope, _))) = (&mut pull.phase, &pull.compared) else { return };
        // This work is not the fault of the peer.
        pull.touched_ms = cx.now.mono_ms();
        let peer = pull.peer;
        let session = pull.session;
        let budget = &mut Budget::of_step(&cx.config.limits);
        while !own.listing.is_done() {
            if !budget.is_left() {
                return;
            }
            let mut documents = own.listing.next_group(budget);
            documents.retain(|(name, _)| scope.holds_document(name));
            budget.spend(documents.iter().map(|(_, document)| cost_of(document)).sum());
            own.decoder.own.add(scope.items(&documents, &cx.state));
        }
        let is_ready = |block: &mut Block| own.decoder.own.prepare(block.symbols.len(), budget);
        let Some(Block { symbols, is_last }) = own.waiting.take_if(is_ready) else { return };
        match (own.decoder.take(&symbols), own.decoder.taken()) {
            (Ok(Some(difference)), _) => self.on_difference(peer, session, difference, cx),
            (Ok(None), have) if !is_last => cx.send(peer, &Message::SyncMore { session, have }),
            _ => self.on_no_difference(peer, session, cx),
        }
    }

    fn on_difference(&mut self, peer: NodeId, session: u64, difference: Difference, cx: &mut LinkContext<'_>) {
        cx.out.statistics.compared += 1;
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
    fn on_no_difference(&mut self, peer: NodeId, session: u64, cx: &mut LinkContext<'_>) {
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
                let how: Repair = *how;
                let shards: Vec<usize> = shards.iter().collect();
                self.abandon_pull(cx);
                if shards.len() > 1 {
                    let half = shards.len() / 2;
                    self.want_repair(peer, shards.into_iter().take(half).collect(), how, cx);
                }
            }
        }
    }

    /// Repairs the state in one step. Documents that changed since the comparison stay as they are.
    pub(super) fn finish_repair(&mut self, pull: Pull, how: Repair, cx: &mut DataContext<'_>) -> Option<Finished> {
        let (start, (scope, ours)) = pull.start.as_ref().zip(pull.compared.as_ref())?;
        cx.links().flush_group();
        let mut repaired = Repaired::default();
        // Repair only if `scope.meet` covers the collection floors of both sides. If it does not, a missing entry may
        // be harmless. An op may have removed the entry, and the tombstone may have been deleted since.
        if scope.meet.covers_all(cx.state.floor()) && scope.meet.covers_all(&start.floor) {
            if how == Repair::Take {
                repaired.dropped += cx.state.strike(scope, ours, true);
            }
            pull.staged.consume(|document, staged| {
                cx.state.repair_document(document, staged, scope, &mut repaired);
            });
            cx.state.index_added();
        }
        if repaired != Repaired::default() {
            cx.state.log_repair();
            cx.out.commit.touch();
            cx.out.statistics.entries_mended += (repaired.added + repaired.dropped) as u64;
            let Repaired { added, dropped } = repaired;
            cx.out.raise(
                Incident::Mended { peer: pull.peer.into(), added, dropped, by_majority: how == Repair::Take },
                cx.now,
            );
        }
        Some(Finished::Repair)
    }
}
