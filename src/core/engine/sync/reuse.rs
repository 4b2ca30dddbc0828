//! Keeps the cells of a catch-up that broke off, and uses them in the next session with any peer.
//!
//! Cells are sent in the order of their names, but the next session cannot just continue after the last name, because
//! it has a newer snapshot. A write to an earlier name would then be in the clock but not in the store, and so count as
//! removed. So both sides compare their cells up to that name, see [`iblt`](super::iblt). The receiver reuses the equal
//! cells, and the sender sends all others. Together they are the cells of one snapshot, so the rules R2 and R3 hold.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::iblt::{Decoder, SetDifference, Symbol, next_block_len};
use super::pull::{Pull, PullPhase};
use super::puller::Puller;
use super::staged::StagingBuffer;
use crate::clock::{Clock, HybridTime};
use crate::document::EntryRef;
use crate::engine::context::LinkContext;
use crate::engine::message::chunk::StagedCell;
use crate::engine::message::{ComparedSet, Message};
use crate::engine::state::State;
use crate::engine::work::{WorkBudget, count_visits};
use crate::engine::{Mutant, Now, fingerprint};

/// Kept cells are freed after this time, in ms.
pub(super) const KEPT_MS: u64 = 3_600_000;
/// For this time, a smaller catch-up does not displace the kept cells, in ms.
const PROTECTED_MS: u64 = 300_000;
/// The approximate size of an encoded symbol.
const SYMBOL_BYTES: usize = 13;
/// To hash a block of large cells takes as long as to visit this many documents.
const BLOCK_COST_MIN: usize = 128;

/// The cells that this node had received when a catch-up broke off. They are kept for a while, so that the next session
/// need not transfer them again.
#[derive(Debug, Default)]
pub(super) struct KeptCells {
    pub cells: StagingBuffer,
    since_ms: u64,
    /// The symbols of all comparisons since the last chunk. A link may break each time before a comparison pays off.
    pub symbols: usize,
}

/// The receiver's progress in finding out which cells of an interrupted catch-up are still valid. It compares them with
/// the new sender's snapshot, and then moves the equal ones into the new session. The work is spread over several steps
/// of the replica.
#[derive(Debug)]
pub(in crate::engine) enum ReuseProgress {
    Comparing {
        decoder: Decoder,
        /// The number of blocks of kept cells that the decoder has.
        hashed: usize,
        /// Symbols of the sender that the decoder has not taken yet.
        waiting: Option<Vec<Symbol>>,
    },
    /// The equal cells move from the kept cells into the session.
    Sorting {
        /// `None` if no cell counts as equal.
        difference: Option<SetDifference>,
        /// The peer lacks these cells. A session with another peer will need them.
        lacked: StagingBuffer,
    },
}

impl ReuseProgress {
    pub fn new() -> Self {
        Self::Comparing { decoder: Decoder::new([]), hashed: 0, waiting: None }
    }

    fn sorting(difference: Option<SetDifference>) -> Self {
        Self::Sorting { difference, lacked: StagingBuffer::default() }
    }

    /// True if the next symbols must begin at this index.
    pub fn expects_symbols_at(&self, start: usize) -> bool {
        matches!(self, Self::Comparing { decoder, waiting: None, .. } if decoder.symbols_received() == start)
    }
}

impl KeptCells {
    pub fn replace_if_better(&mut self, cells: StagingBuffer, now: Now) {
        let is_old = now.mono_ms() >= self.since_ms + PROTECTED_MS;
        if cells.len() > 0 && (is_old || cells.bytes() >= self.cells.bytes()) {
            self.cells = cells;
            self.since_ms = now.mono_ms();
        }
    }

    pub fn expire(&mut self, now: Now) {
        if now.mono_ms() >= self.since_ms + KEPT_MS {
            self.cells = StagingBuffer::default();
        }
    }

    /// False if the comparison costs more than it can save. The sender has `items` cells.
    fn is_worth_comparing(&self, items: usize) -> bool {
        let len = self.cells.len();
        let bytes = self.cells.bytes();
        SYMBOL_BYTES.saturating_mul(self.symbols.max(items.abs_diff(len))) < bytes / len.max(1) * items.min(len)
    }
}

/// The hash of a cell in one session. An entry that `asked` covers travels as a dot, so only its dot counts.
pub(super) fn salted_cell_hash<'a>(
    state: &State,
    (session, asked): (u64, &Clock),
    document: &str,
    key: &[u8],
    entries: impl Iterator<Item = EntryRef<'a>>,
) -> u64 {
    let cell_hash = fingerprint::cell_hash(fingerprint::document_hash(document), key);
    let hashes = entries.map(|entry| {
        let is_known = asked.covers(entry.dot);
        let entry = if is_known { EntryRef { at: HybridTime(0), value: None, ..entry } } else { entry };
        state.entry_hash(&entry, key, cell_hash).wrapping_add(u128::from(entry.value.is_none()))
    });
    // The order of the entries depends on the slots of a node. A sum does not.
    let sum = hashes.fold(0, u128::wrapping_add);
    let sum = if state.planted(Mutant::KeptByName) { u128::from(cell_hash) } else { sum };
    xxh3_64_with_seed(&sum.to_le_bytes(), session)
}

fn staged_item(state: &State, of: (u64, &Clock), document: &str, cell: &StagedCell<'_>) -> u64 {
    salted_cell_hash(state, of, document, cell.key, cell.entries.iter().map(|staged| staged.entry))
}

impl Puller {
    /// Takes the next symbols of the sender's cells. `items` is the number of these cells.
    pub(super) fn compare_kept(&mut self, block: Vec<Symbol>, items: usize, cx: &mut LinkContext<'_>) {
        let Some(Pull { phase: PullPhase::Reusing(reuse), .. }) = &mut self.current else { return };
        if !self.kept.is_worth_comparing(items) {
            *reuse = ReuseProgress::sorting(None);
        } else if let ReuseProgress::Comparing { waiting, .. } = reuse {
            self.kept.symbols += block.len();
            *waiting = Some(block);
        }
        self.reuse_kept(cx);
    }

    /// True if [`Puller::reuse_kept`] has work to do.
    pub(super) fn is_reusing(&self) -> bool {
        let Some(Pull { phase: PullPhase::Reusing(reuse), link: Some(_), .. }) = &self.current else { return false };
        !matches!(reuse, ReuseProgress::Comparing { waiting: None, .. })
    }

    /// Does one slice of the work on the kept cells.
    pub(super) fn reuse_kept(&mut self, cx: &mut LinkContext<'_>) {
        // This work is not the fault of the peer.
        self.current.iter_mut().for_each(|pull| pull.touched_ms = cx.now.mono_ms());
        let budget = &mut WorkBudget::of_step(&cx.config.limits);
        self.decode_kept(budget, cx);
        self.sort_kept(budget, cx);
    }

    /// Hashes the kept cells, and subtracts them from the waiting symbols.
    fn decode_kept(&mut self, budget: &mut WorkBudget, cx: &mut LinkContext<'_>) {
        let Some(Pull { peer, session, request_clock, phase: PullPhase::Reusing(reuse), .. }) = &mut self.current
        else {
            return;
        };
        let ReuseProgress::Comparing { decoder, hashed, waiting } = reuse else { return };
        while let Some(cells) = self.kept.cells.block(*hashed) {
            if !budget.has_remaining() {
                return;
            }
            let before = decoder.own.len();
            decoder
                .own
                .add(cells.map(|(document, cell)| staged_item(&cx.state, (*session, request_clock), document, &cell)));
            budget.spend((decoder.own.len() - before).max(BLOCK_COST_MIN));
            *hashed += 1;
        }
        let Some(block) = waiting.take_if(|block| decoder.own.prepare(block.len(), budget)) else { return };
        match (decoder.receive(&block), decoder.symbols_received()) {
            (Ok(None), have) if next_block_len(have) > 0 => {
                cx.send(*peer, &Message::SyncMore { session: *session, have })
            }
            (difference, _) => *reuse = ReuseProgress::sorting(difference.ok().flatten()),
        }
    }

    /// Moves the equal cells into the session, and then asks for the others.
    fn sort_kept(&mut self, budget: &mut WorkBudget, cx: &mut LinkContext<'_>) {
        let (Some(pull), kept) = (&mut self.current, &mut self.kept.cells) else { return };
        let (PullPhase::Reusing(ReuseProgress::Sorting { difference, lacked }), Some(start)) =
            (&mut pull.phase, &pull.start)
        else {
            return;
        };
        let peer = pull.peer;
        let session = pull.session;
        let keeps_surplus = cx.config.planted(Mutant::SurplusKept);
        let is_elsewhere = |dot| !start.clock.covers(dot) && !cx.state.clock().covers(dot);
        while kept.len() > 0 {
            if !budget.has_remaining() {
                return;
            }
            let before = kept.len();
            kept.consume_block(|document, cell| {
                let item = || staged_item(&cx.state, (session, &pull.request_clock), document, cell);
                if difference.as_ref().is_some_and(|it| keeps_surplus || it.ours.binary_search(&item()).is_err()) {
                    pull.reused.push(document, cell);
                } else if cell.entries.iter().any(|staged| is_elsewhere(staged.entry.dot)) {
                    lacked.push(document, cell);
                }
            });
            count_visits(before - kept.len());
            budget.spend((before - kept.len()).max(BLOCK_COST_MIN));
        }
        *kept = std::mem::take(lacked);
        let whole = difference.is_none();
        let wanted = difference.take().unwrap_or_default().theirs;
        pull.phase = PullPhase::receiving(cx.now);
        cx.out.statistics.bytes_reused += pull.reused.bytes() as u64;
        cx.send(peer, &Message::SyncFound { session, of: ComparedSet::Kept, whole, wanted });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::Limits;
    use crate::engine::test_cluster::TestCluster;

    fn puller(world: &TestCluster) -> &Puller {
        world.replica(1).sync().puller()
    }

    /// Delivers single messages and ticks until the condition holds, and then restarts the sender.
    fn break_off_when(world: &mut TestCluster, is_due: impl Fn(&Puller) -> bool) {
        for step in 0..20_000 {
            if is_due(puller(world)) {
                world.partition(&[0], &[1]);
                world.restart(0, None);
                return world.heal();
            }
            match step % 3 {
                0 => _ = world.deliver(0, 1),
                1 => _ = world.deliver(1, 0),
                _ => world.advance_time(1),
            }
        }
        panic!("the catch-up never gets there");
    }

    #[test]
    fn a_break_while_the_kept_cells_are_sorted_loses_none() {
        let limits = Limits { visited_at_once: 128, chunk_bytes: 1_024, ..Limits::default() };
        let mut world = TestCluster::with_limits(1, limits);
        (0..1_000).for_each(|n| world.put(0, &format!("things/{n}"), json!({ "v": n })));
        world.settle();
        world.join_as("n1");
        let holds = |puller: &Puller, has: &dyn Fn(&Pull) -> bool| puller.current.as_ref().is_some_and(has);
        break_off_when(&mut world, |it| holds(it, &|pull| pull.staged.len() > 1_000));
        let is_half_sorted = |pull: &Pull| matches!(pull.phase, PullPhase::Reusing(_)) && pull.reused.len() > 400;
        break_off_when(&mut world, |it| holds(it, &is_half_sorted));
        break_off_when(&mut world, |it| holds(it, &|pull| pull.start.is_none() && pull.link.is_some()));
        // The sender has changed a few cells of its own member at its start.
        assert!(puller(&world).kept.cells.len() > 980, "{} cells", puller(&world).kept.cells.len());
        world.run(20_000);
        assert!(world.has_converged() && world.replica(1).statistics().bytes_reused > 0);
    }
}
