//! The *freed clock* covers the documents of all registers that the voters have freed.
//!
//! The voters do not wait for a member that is away. So a member can return with old documents, after the voters have
//! forgotten the later decisions. A proposer therefore rebuilds a register from its document only if its own clock
//! covers the freed clock.
//!
//! Each voter raises the clock on its disk before it agrees to free a register. A node sends each change of the clock
//! before its next ballot message on a link, and the receiver stores it before its own next answer. So a proposer knows
//! the clock before it learns that a register is empty, and new voters inherit the clock with the registers.

use super::request::GUARD;
use super::{Consensus, Context, Fields};
use crate::clock::{Clock, Slot};
use crate::engine::hooks::Mutant;

/// What a voter remembers about the registers that it has freed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Freed {
    /// The version of the voters after the last recovery, or 0. A recovery starts the clock again, because some ops of
    /// the old clock may be lost with the old voters.
    pub since: u64,
    /// Covers the writes that published the last decisions of these registers.
    pub clock: Clock,
}

/// `since`, and the slot and the seq of each entry of the clock.
pub(super) type Row = (u64, Vec<(u32, u64)>);

impl Freed {
    pub(super) fn to_row(&self) -> Row {
        (self.since, self.clock.iter().map(|(slot, seq)| (slot.0, seq)).collect())
    }

    /// `None` if the row names a slot that does not exist.
    pub(super) fn from_row((since, entries): Row, slots: usize) -> Option<Self> {
        let entry = |(slot, seq): (u32, u64)| ((slot as usize) < slots).then_some((Slot(slot), seq));
        Some(Self { since, clock: entries.into_iter().map(entry).collect::<Option<_>>()? })
    }
}

impl Consensus {
    pub(in crate::engine) fn raise_freed(&mut self, other: &Freed, cx: &Context<'_>) {
        let mut freed = other.clone();
        if freed.since == self.freed.since {
            freed.clock.join(&self.freed.clock);
        }
        if freed.since < self.freed.since || freed == self.freed {
            return;
        }
        self.keep_freed(freed);
        // The running attempts have read their documents under the old clock.
        let mut running = std::mem::take(&mut self.running);
        for (register, running) in &mut running {
            let published = self.published(register, running.at.needs_document, cx);
            if let Some(proposal) = running.proposal.as_mut().filter(|it| it.change.published != published) {
                proposal.change.published = None;
            }
        }
        self.running = running;
    }

    /// The decided fields in the document of a register. `None` if this node must not rebuild the register from them.
    pub(super) fn published(&self, register: &str, needs_document: bool, cx: &Context<'_>) -> Option<Fields> {
        if self.is_behind(cx) || needs_document && !has_document(register, cx) {
            return None;
        }
        let document = register.strip_prefix(GUARD).and_then(|name| cx.state.document(name));
        Some(document.map(|document| Fields::published(document, &cx.state.replica_table)).unwrap_or_default())
    }

    /// True if a document of this node may be older than a register that was freed.
    pub(super) fn is_behind(&self, cx: &Context<'_>) -> bool {
        !cx.state.clock.covers_all(&self.freed.clock) && !cx.planted(Mutant::OldDocumentTrusted)
    }
}

/// True if readers see the document of a register.
pub(super) fn has_document(register: &str, cx: &Context<'_>) -> bool {
    register.strip_prefix(GUARD).is_some_and(|name| cx.state.is_visible(name))
}
