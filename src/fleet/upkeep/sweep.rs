//! Finds and removes old documents in small steps, so that readers and writers never wait long.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::{Address, Document, Write};
use folkmoot_core::engine::write::WriteError;
use folkmoot_core::engine::{AwaitedDurability, Liveness, Now, Replica};

use super::UpkeepHost;

/// The number of documents that one step reads and may remove. Their removal holds the lock for about a millisecond.
const DOCUMENTS_AT_ONCE: usize = 128;
/// A step also ends when it has read this many bytes of documents.
const BYTES_AT_ONCE: usize = 256 << 10;
/// The time between two steps. So a sweep reads 6,400 documents in a second, and a million in three minutes.
pub(super) const STEP_EVERY: Duration = Duration::from_millis(20);

/// The result of one step of a *sweep*, which scans documents in small batches: the documents that it has selected for
/// removal, and where the next step continues.
#[derive(Debug, Default)]
pub struct SweepStep {
    /// The documents to remove.
    pub selected: Vec<Address>,
    /// The next step continues after this name. `None` at the end.
    pub next: Option<String>,
}

impl SweepStep {
    /// Reads as many of these documents as one step allows, and selects among them.
    pub fn scan<'a>(
        documents: impl Iterator<Item = (&'a Arc<str>, &'a Document)>,
        is_selected: impl Fn(&str, &Document) -> bool,
    ) -> Self {
        let mut selected = Vec::new();
        let mut bytes = 0;
        for (count, (name, document)) in (1..).zip(documents) {
            if is_selected(name, document) {
                selected.extend(Address::parse(name));
            }
            bytes += document.live_bytes();
            if count == DOCUMENTS_AT_ONCE || bytes >= BYTES_AT_ONCE {
                return Self { selected, next: Some(name.to_string()) };
            }
        }
        Self { selected, next: None }
    }

    /// Reads the next visible documents of a collection, after the name `after`.
    pub fn in_collection(
        replica: &Replica,
        collection: &str,
        after: Option<&str>,
        is_selected: impl Fn(&str, &Document) -> bool,
    ) -> Self {
        Self::scan(replica.state().visible(&format!("{collection}/"), after), is_selected)
    }
}

/// Runs one step of a sweep. Returns [`SweepStep::next`]. `select` gets the time up to which this node has the writes
/// of its peers. So a node that is behind removes nothing that was renewed meanwhile.
pub fn sweep_step<H: UpkeepHost>(
    host: &H,
    select: impl Fn(&Replica, Now) -> SweepStep,
    remove: impl FnOnce(&mut Replica, &[Address], Now) -> Result<(), WriteError>,
) -> Option<String> {
    let SweepStep { selected: estimated, mut next } = host.read_replica(|replica| {
        replica.membership().synced_until(host.now()).map(|then| select(replica, then)).unwrap_or_default()
    });
    if estimated.is_empty() || !host.can_write() {
        return next;
    }
    // Somebody may have written a document since the read.
    let select_again = |replica: &mut Replica, now| {
        let step =
            replica.membership().synced_with_all_until(now).map(|then| select(replica, then)).unwrap_or_default();
        // Most quiet peers have not confirmed this time yet. The next sweep of the documents finds the rest.
        if step.selected.len() < estimated.len() {
            replica.probe_all_links();
        }
        next = step.next;
        step.selected
    };
    if let Err(error) = host.remove_with(select_again, remove) {
        tracing::debug!(%error, "expired documents stay for now");
    }
    next
}

/// Runs a whole sweep. `select` gets the name after which its step begins.
pub(super) async fn sweep<H: UpkeepHost>(
    host: &H,
    select: impl Fn(&Replica, Option<&str>, Now) -> SweepStep + Send,
    remove: fn(&mut Replica, &[Address], Now) -> Result<(), WriteError>,
) {
    let mut after: Option<String> = None;
    loop {
        after = sweep_step(host, |replica, now| select(replica, after.as_deref(), now), remove);
        if after.is_none() {
            return;
        }
        host.sleep(STEP_EVERY).await;
    }
}

/// Deletes documents at once, without an expiry mark. Pass it to [`sweep_step`].
pub fn delete(replica: &mut Replica, addresses: &[Address], now: Now) -> Result<(), WriteError> {
    let deletions = Vec::from_iter(addresses.iter().map(|address| (address.clone(), Write::Delete)));
    replica.write(&deletions, AwaitedDurability::Here, now).map(drop)
}

/// The number of reachable members that come before this node. Each member waits longer than the previous one. So
/// usually only the first member removes a document, and the others take over if it cannot. Permanent members come
/// first, because an ephemeral one may end before its wait does.
pub fn stagger_rank(replica: &Replica) -> u64 {
    let rank = |node| (replica.members().is_ephemeral(&node), node);
    let own = rank(replica.id().node);
    let earlier = replica.members().present().filter(|member| rank(*member) < own);
    earlier.filter(|member| replica.membership().liveness(member) != Liveness::Down).count() as u64
}

/// True if this node is the live voter with the lowest id. Work that waits for hours or days is left to this voter,
/// because each node measures the wait itself, and the member with the lowest id may be a host that lives for an hour.
pub(super) fn is_first_voter(replica: &Replica) -> bool {
    let voters = replica.consensus().voters().into_iter().flat_map(|voters| &voters.set).map(|voter| voter.node);
    voters.filter(|node| replica.membership().liveness(node) == Liveness::Alive).min() == Some(replica.id().node)
}

/// The time since the newest write of a field arrived in this process. No wall clock can change it. `None` if the field
/// has no value.
pub fn local_age_ms(replica: &Replica, document: &Document, field: &str, now: Now) -> Option<u64> {
    replica.arrival_times().age_ms(document, field, Now { wall_ms: 0, ..now })
}
