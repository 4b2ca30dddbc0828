//! Keeps a node from rebuilding a consensus register from an outdated document.
//!
//! The voters garbage-collect (*free*) unused registers, and the next proposer rebuilds a register from the decided
//! fields in its document. The *freed clock* is a version vector that covers the writes to the documents of all freed
//! registers, and the writes that the holders of their locks have handed over.
//!
//! The voters do not wait for a member that is away. So a member can return with old documents, after the voters have
//! forgotten the later decisions. A proposer therefore rebuilds a register from its document only if its own clock
//! covers the freed clock.
//!
//! Each voter raises the clock on its disk before it agrees to free a register. A node sends each change of the clock
//! before its next ballot message on a link, and the receiver stores it before its own next answer. So a proposer knows
//! the clock before it learns that a register is empty, and new voters inherit the clock with the registers.

use std::collections::BTreeSet;

use super::{Consensus, ConsensusContext};
use crate::clock::{Clock, Slot};
use crate::engine::hooks::Mutant;
use crate::engine::members::peer::Link;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{DecidedFields, FreedClock};

/// One page of the freed clock, as it is stored on the disk: [`FreedClock::since`] (only in the first page), and the
/// slot and the seq of each entry. The freed clock is the version vector that a node must have reached before it
/// rebuilds a garbage-collected register.
pub(super) type FreedClockPage = (u64, Vec<(u32, u64)>);

/// The number of slots in a page. A change writes only its own page, which has about 2 KB.
const PAGE_SLOTS: u32 = 256;

/// The pages that may differ from those of `other`.
pub(super) fn changed_pages(freed: &FreedClock, other: &FreedClock) -> BTreeSet<u32> {
    let pages = freed.clock.differences(&other.clock).map(|(slot, ..)| slot.0 / PAGE_SLOTS);
    pages.chain((freed.since != other.since).then_some(0)).collect()
}

/// `None` for an empty page.
pub(super) fn page_row(freed: &FreedClock, page: u32) -> Option<FreedClockPage> {
    let entries = (page * PAGE_SLOTS..(page + 1) * PAGE_SLOTS).map(|slot| (slot, freed.clock.get(Slot(slot))));
    let row: FreedClockPage = (if page == 0 { freed.since } else { 0 }, entries.filter(|(_, seq)| *seq > 0).collect());
    (row != FreedClockPage::default()).then_some(row)
}

/// `None` if the row names a slot that does not exist.
pub(super) fn load_row(freed: &mut FreedClock, (since, entries): FreedClockPage, slots: usize) -> Option<()> {
    freed.since = freed.since.max(since);
    entries.into_iter().try_for_each(|(slot, seq)| ((slot as usize) < slots).then(|| freed.clock.set(Slot(slot), seq)))
}

impl Consensus {
    /// Covers the decided fields and the handovers of all freed registers.
    pub fn freed_clock(&self) -> &Clock {
        &self.freed.clock
    }

    /// The freed clock, if the peer on this link lacks it. Send it before the next ballot message.
    pub(in crate::engine) fn take_freed_update(&self, link: &mut Link) -> Option<FreedClock> {
        let is_old = link.established && link.freed_revision != self.freed_revision;
        is_old.then(|| {
            link.freed_revision = self.freed_revision;
            self.freed.clone()
        })
    }

    pub(in crate::engine) fn raise_freed(&mut self, other: &FreedClock, cx: &ConsensusContext<'_>) {
        let mut freed = other.clone();
        if freed.since == self.freed.since {
            freed.clock.join(&self.freed.clock);
        }
        if freed.since < self.freed.since || freed == self.freed {
            return;
        }
        self.store_freed(freed);
        // The running attempts have read their documents under the old clock.
        let mut running = std::mem::take(&mut self.running);
        for (register, running) in &mut running {
            let published = self.published_fields(register, running.current.needs_document, cx);
            if let Some(proposal) = running.proposal.as_mut().filter(|it| it.change.published != published) {
                proposal.change.published = None;
            }
        }
        self.running = running;
    }

    /// The decided fields in the document of a register. `None` if this node must not rebuild the register from them.
    pub(super) fn published_fields(
        &self,
        register: &str,
        needs_document: bool,
        cx: &ConsensusContext<'_>,
    ) -> Option<DecidedFields> {
        if self.is_behind(cx) || needs_document && !has_document(register, cx) {
            return None;
        }
        let document = register.strip_prefix(DOCUMENT_REGISTER_PREFIX).and_then(|name| cx.state.document(name));
        Some(
            document
                .map(|document| DecidedFields::from_document(document, cx.state.replica_table()))
                .unwrap_or_default(),
        )
    }

    /// True if a document of this node may be older than a register that was freed.
    pub(super) fn is_behind(&self, cx: &ConsensusContext<'_>) -> bool {
        !cx.state.clock().covers_all(&self.freed.clock) && !cx.planted(Mutant::OldDocumentTrusted)
    }
}

/// True if readers see the document of a register.
pub(super) fn has_document(register: &str, cx: &ConsensusContext<'_>) -> bool {
    register.strip_prefix(DOCUMENT_REGISTER_PREFIX).is_some_and(|name| cx.state.is_visible(name))
}
