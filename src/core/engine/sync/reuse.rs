//! Keeps the cells of a catch-up that broke off, and uses them in the next session with any peer.
//!
//! The next session has another snapshot. It cannot just continue at the last name: a write to an earlier name would be
//! in the clock but not in the store. So both sides compare their cells up to that name, see [`iblt`](super::iblt). The
//! receiver reuses the equal cells, and the sender sends all others. Together they are the cells of one snapshot, so
//! the rules R2 and R3 hold.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::iblt::{Decoder, Difference, Symbol};
use super::pull::Phase;
use super::puller::Puller;
use super::staged::Staged;
use crate::clock::{Clock, HybridTime};
use crate::document::EntryRef;
use crate::engine::context::Context;
use crate::engine::message::{Compared, Message};
use crate::engine::state::{StagedCell, State};
use crate::engine::{Mutant, Now, fingerprint};

/// Kept cells are freed after this time, in ms.
pub(super) const KEPT_MS: u64 = 3_600_000;
/// For this time, a smaller catch-up does not displace the kept cells, in ms.
const PROTECTED_MS: u64 = 300_000;
/// The approximate size of an encoded symbol.
const SYMBOL_BYTES: usize = 13;

/// The cells of a catch-up that broke off.
#[derive(Debug, Default)]
pub(super) struct Kept {
    pub cells: Staged,
    since_ms: u64,
    /// The symbols of all comparisons since the last chunk. A link may break each time before a comparison pays off.
    pub symbols: usize,
}

impl Kept {
    pub fn offer(&mut self, cells: Staged, now: Now) {
        let is_old = now.mono_ms() >= self.since_ms + PROTECTED_MS;
        if cells.len() > 0 && (is_old || cells.bytes() >= self.cells.bytes()) {
            (self.cells, self.since_ms) = (cells, now.mono_ms());
        }
    }

    pub fn expire(&mut self, now: Now) {
        if now.mono_ms() >= self.since_ms + KEPT_MS {
            self.cells = Staged::default();
        }
    }

    /// False if the comparison costs more than it can save. The sender has `items` cells.
    fn is_worth_comparing(&self, items: usize) -> bool {
        let (len, bytes) = (self.cells.len(), self.cells.bytes());
        SYMBOL_BYTES.saturating_mul(self.symbols.max(items.abs_diff(len))) < bytes / len.max(1) * items.min(len)
    }
}

impl State {
    /// The hash of a cell in one session. An entry that `asked` covers travels as a dot, so only its dot counts.
    pub(super) fn cell_item<'a>(
        &self,
        (session, asked): (u64, &Clock),
        document: &str,
        key: &[u8],
        entries: impl Iterator<Item = EntryRef<'a>>,
    ) -> u64 {
        let cell_hash = fingerprint::cell_hash(fingerprint::document_hash(document), key);
        let hashes = entries.map(|entry| {
            let is_known = asked.covers(entry.dot);
            let entry = if is_known { EntryRef { at: HybridTime(0), value: None, ..entry } } else { entry };
            self.entry_hash(&entry, cell_hash).wrapping_add(u128::from(entry.value.is_none()))
        });
        // The order of the entries depends on the slots of a node. A sum does not.
        let sum = hashes.fold(0, u128::wrapping_add);
        let sum = if self.hooks.planted(Mutant::KeptByName) { u128::from(cell_hash) } else { sum };
        xxh3_64_with_seed(&sum.to_le_bytes(), session)
    }

    fn staged_item(&self, of: (u64, &Clock), document: &str, cell: &StagedCell<'_>) -> u64 {
        self.cell_item(of, document, cell.key, cell.entries.iter().map(|staged| staged.entry))
    }
}

impl Puller {
    /// Takes the next symbols of the sender's cells. `items` is the number of these cells.
    pub(super) fn compare_kept(&mut self, block: &[Symbol], items: usize, cx: &mut Context<'_>) {
        let (Some(pull), kept) = (&mut self.current, &mut self.kept) else { return };
        let (peer, session, Phase::Reusing(decoder)) = (pull.peer, pull.session, &mut pull.phase) else { return };
        if !kept.is_worth_comparing(items) {
            return self.reuse_kept(None, cx);
        }
        kept.symbols += block.len();
        let of = (session, &pull.asked);
        let decoder = decoder.get_or_insert_with(|| {
            Decoder::new(kept.cells.cells().map(|(document, cell)| cx.state.staged_item(of, document, &cell)))
        });
        match (decoder.take(block), decoder.taken()) {
            (Ok(None), have) if super::iblt::next_block(have) > 0 => {
                cx.send(peer, &Message::SyncMore { session, have });
            }
            (difference, _) => self.reuse_kept(difference.ok().flatten(), cx),
        }
    }

    /// Moves the equal cells into the session, and asks for the others. Without a difference, no cell counts as equal.
    fn reuse_kept(&mut self, difference: Option<Difference>, cx: &mut Context<'_>) {
        let (Some(pull), kept) = (&mut self.current, &mut self.kept) else { return };
        let Some(start) = &pull.start else { return };
        let whole = difference.is_none();
        let Difference { theirs: wanted, ours } = difference.unwrap_or_default();
        let surplus: BTreeSet<u64> = ours.into_iter().filter(|_| !cx.config.planted(Mutant::SurplusKept)).collect();
        let (peer, session) = (pull.peer, pull.session);
        let is_elsewhere = |dot| !start.clock.covers(dot) && !cx.state.clock.covers(dot);
        std::mem::take(&mut kept.cells).consume(|document, cells| {
            for cell in cells {
                if !whole && !surplus.contains(&cx.state.staged_item((session, &pull.asked), document, cell)) {
                    pull.reused.push(document, cell);
                } else if cell.entries.iter().any(|staged| is_elsewhere(staged.entry.dot)) {
                    // This peer lacks the cell. A session with another peer will need it.
                    kept.cells.push(document, cell);
                }
            }
        });
        pull.phase = Phase::receiving(cx.now);
        cx.out.tally.bytes_reused += pull.reused.bytes() as u64;
        cx.send(peer, &Message::SyncFound { session, of: Compared::Kept, whole, wanted });
    }
}
