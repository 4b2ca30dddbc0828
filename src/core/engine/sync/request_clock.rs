//! Builds and checks the vector clocks that two nodes exchange when one requests a catch-up or a self-check.
//!
//! These clocks also carry the heads of the replicas' hash chains, which reveal a *fork*: two different batches under
//! the same seq. The clocks and ops of peers also reveal that this node's disk was rolled back or copied.

use crate::clock::{Clock, NodeId, ReplicaId, Slot};
use crate::engine::context::LinkContext;
use crate::engine::message::{ClockEntry, RequestClock};
use crate::engine::{Incident, Mutant};

/// The number of heads that a node sends after the states have diverged. They take up to 250 KB.
const SUSPECTED_HEADS_MAX: usize = 4_096;

/// This node's clock for a request. Normally it has the chain heads of only the replicas that wrote last. An older fork
/// also makes the states diverge, so many more heads are sent after a divergence.
pub(super) fn clock_for_request(has_diverged: bool, cx: &LinkContext<'_>) -> RequestClock {
    let newest = cx.state.recency().newest_rows().take(if has_diverged {
        SUSPECTED_HEADS_MAX
    } else {
        cx.membership.members().active_clock_rows()
    });
    let heads = newest.filter_map(|slot| Some((slot, short_head(slot, cx)?))).collect();
    RequestClock { clock: cx.state.clock().clone(), heads }
}

/// The rows of this node's clock that differ from `theirs`. Without the lower ones, this node would seem to have
/// removed the writes that it lacks.
pub(super) fn differing_clock_entries(theirs: &Clock, cx: &LinkContext<'_>) -> Vec<ClockEntry> {
    let lowers = !cx.config.planted(Mutant::DifferenceOnlyRaises);
    let rows = cx.state.clock().differences(theirs).filter(|(_, ours, theirs)| lowers || ours > theirs);
    Vec::from_iter(rows.map(|(slot, seq, _)| {
        let (head_seq, head) = cx.state.head(slot);
        ClockEntry { slot, seq, head_seq, head }
    }))
}

/// Looks for a rollback and for a fork. In a fork, this node and the peer have the same seq for a replica, but
/// different hashes.
pub(super) fn check_request_clock(peer: NodeId, asked: &RequestClock, cx: &mut LinkContext<'_>) {
    for (slot, seq) in Vec::from_iter(asked.clock.above(cx.state.clock())) {
        detect_rollback(peer, slot, seq, cx);
    }
    for &(slot, head) in &asked.heads {
        let seq = asked.clock.get(slot);
        if seq == cx.state.clock().get(slot) && short_head(slot, cx).is_some_and(|ours| ours != head) {
            cx.fences.freeze(slot);
            cx.out.raise(Incident::Forked { replica: cx.state.replica_table().id(slot).into(), seq }, cx.now);
        }
    }
}

/// `None` if the chain does not reach the replica's seq in the clock.
fn short_head(slot: Slot, cx: &LinkContext<'_>) -> Option<[u8; 8]> {
    let (seq, head) = cx.state.head(slot);
    head.first_chunk().copied().filter(|_| seq > 0 && seq == cx.state.clock().get(slot))
}

/// Checks if the peer has ops of this node that are missing here. If so, this disk was rolled back or copied.
pub(in crate::engine) fn detect_rollback(peer: NodeId, slot: Slot, theirs: u64, cx: &mut LinkContext<'_>) {
    let replica: ReplicaId = *cx.state.replica_table().id(slot);
    let ours = cx.state.clock().get(slot);
    if replica.node == cx.own.id.node && theirs > ours && !cx.config.rebuilt {
        let text = (&replica).into();
        if !cx.out.has_incident(|incident| matches!(incident, Incident::RolledBack { replica, .. } if *replica == text))
        {
            cx.out.raise(Incident::RolledBack { replica: text, ours, theirs, peer: peer.into() }, cx.now);
        }
    }
}

/// Raises an incident if two processes write as this node. An op reveals a second process if it comes from another
/// replica of this node and was written after this process started. An earlier run of this node cannot have written
/// such an op.
pub(in crate::engine) fn detect_cloned_node(replica: Slot, latest_ms: u64, cx: &mut LinkContext<'_>) {
    let id = *cx.state.replica_table().id(replica);
    let since_start = latest_ms > cx.own.started_ms + cx.config.max_clock_skew_ms;
    if id.node == cx.own.id.node && replica != cx.own.slot && since_start {
        cx.out.raise(Incident::Cloned { replica: (&id).into() }, cx.now);
    }
}
