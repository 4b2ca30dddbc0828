//! Keeps counters small in a cluster whose hosts restart, come and go. A counter has one *share* for each start that
//! has incremented it. This task *folds* the shares of forgotten members, and of starts that have [ended], into one
//! entry. It may do so only once these shares are final.
//!
//! The *mark* that names such a writer does not make its share final. A member that was cut off together with the
//! writer may hold a later share, or may have reset the counter without knowing the last one. So the first voter waits
//! until each member has reported that it has the voter's clock, and until the voter has all that the member had by
//! then. If that has brought no further op of a marked writer, everybody has seen the same shares, and nobody can get
//! another one.
//!
//! An expired member is awaited too, until it returns or is forgotten. In a fleet whose hosts come and go, that takes a
//! day, so the wait continues after a restart.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::{Clock, NodeId};
use folkmoot_core::document::Address;
use folkmoot_core::engine::members::ended::{self, EndedStartSearch};
use folkmoot_core::engine::{AwaitedDurability, Mutant, Replica};
use serde::{Deserialize, Serialize};

use super::sweep::{STEP_EVERY, SweepStep, is_first_voter};
use super::waiting::{until_members, wait_at_most};
use super::{StateFile, UpkeepHost};

/// The pauses of a wait grow from the first of these times to the second.
const PAUSE: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(60)];
/// One look at the replica finds the documents of this many ops.
const OPS_AT_ONCE: u64 = 16_384;
/// The number of searches for ended starts in each `Limits::ended_ms`. By default, there is one every six hours.
const SEARCHES: u64 = 4;

/// The wait before counters are compacted by merging (*folding*) the entries of writers that have ended for good. It
/// says which writers are covered, and which members must still confirm that they have the same ops of these writers.
/// It is saved, because the wait can outlast a restart.
#[derive(Debug, Serialize, Deserialize)]
struct FoldBarrier {
    /// The number of the last mark when the wait began.
    last: u64,
    /// The number of ops of the writers up to that mark.
    ops: u64,
    awaited: BTreeSet<NodeId>,
}

/// How far this process has compacted the CRDT counters, by merging (*folding*) the entries of writers that have ended
/// for good into one. It has the vector clock of the writers that are done and the total number of their ops, so that
/// the next pass can skip them.
#[derive(Debug, Default)]
struct FoldProgress {
    clock: Clock,
    ops: u64,
}

impl FoldProgress {
    /// Adds the rows of the writers up to the mark `last`. Visits only the rows that are not folded yet.
    fn until(&self, replica: &Replica, last: u64) -> Self {
        let state = replica.state();
        let marks = replica.members().forgotten().fold_marks();
        let mut next = Self { clock: self.clock.clone(), ops: self.ops };
        for (slot, seq) in state.clock().above(&self.clock) {
            if marks.of_replica(state.replica_table().id(slot)).is_some_and(|mark| mark <= last) {
                next.ops += seq - self.clock.get(slot);
                next.clock.set(slot, seq);
            }
        }
        next
    }
}

pub(super) async fn fold_shares<H: UpkeepHost>(host: H) {
    let search_every = Duration::from_millis(host.read_replica(|replica| replica.config().limits.ended_ms) / SEARCHES);
    let mut search_at = host.monotonic_now();
    let mut folded = FoldProgress::default();
    loop {
        until_members(&host, is_first_voter).await;
        let changes = host.member_change_count();
        if host.monotonic_now() >= search_at && host.read_replica(|it| ended::may_mark(it.membership(), host.now())) {
            mark_ended_starts(&host).await;
            search_at = host.monotonic_now() + search_every;
        }
        let last = host.read_replica(|replica| replica.members().forgotten().last_fold_mark());
        if last == 0 || host.read_replica(|replica| folded.until(replica, last).ops == folded.ops) {
            let now = host.monotonic_now();
            let pause = if now < search_at { search_at - now } else { search_every.min(PAUSE[1]) };
            wait_at_most(&host, pause, host.wait_for_member_change(changes)).await;
        } else if let Some(next) = fold_next(&host, &folded).await {
            folded = next;
        }
        host.sleep(2 * PAUSE[0]).await;
    }
}

/// Reads all documents, and marks the starts that have counter shares and ended long ago.
async fn mark_ended_starts<H: UpkeepHost>(host: &H) {
    // A start has ended only if its node has had two later ones.
    if host.read_replica(|replica| replica.state().replica_table().len() < replica.members().present_len() + 2) {
        return;
    }
    let mut search = EndedStartSearch::default();
    let mut after = None::<String>;
    loop {
        after = host.read_replica(|replica| {
            let search = RefCell::new(&mut search);
            let rest = replica.state().documents_from(after.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
            let step = SweepStep::scan(rest, |_, document| {
                search.borrow_mut().add(replica.membership(), document);
                false
            });
            step.next
        });
        if after.is_none() {
            break;
        }
        host.sleep(STEP_EVERY).await;
    }
    let plan = |replica: &Replica, now| Vec::from_iter(search.plan_mark(replica.membership(), now));
    if !host.can_write() || host.read_replica(|replica| plan(replica, host.now()).is_empty()) {
        return;
    }
    let select = |replica: &mut Replica, now| Vec::from_iter(plan(replica, now).into_iter().map(|(name, _)| name));
    let write = |replica: &mut Replica, _: &[Address], now| {
        let mark = plan(replica, now);
        replica.write(&mark, AwaitedDurability::Here, now).map(drop)
    };
    if let Err(error) = host.remove_with(select, write) {
        tracing::debug!(%error, "the counter shares of ended starts stay for now");
    }
}

/// Returns `None` if the wait must begin again.
async fn fold_next<H: UpkeepHost>(host: &H, folded: &FoldProgress) -> Option<FoldProgress> {
    let saved = host.load(StateFile::Folding).and_then(|bytes| serde_json::from_slice::<FoldBarrier>(&bytes).ok());
    let mut wait = host.read_replica(|replica| {
        let members = replica.members();
        let last = members.forgotten().last_fold_mark();
        let is_open =
            |it: &FoldBarrier| it.last <= last && it.ops > folded.ops && it.ops == folded.until(replica, it.last).ops;
        let awaited = members.present().chain(members.expired().copied()).collect();
        saved.filter(is_open).unwrap_or_else(|| FoldBarrier { last, ops: folded.until(replica, last).ops, awaited })
    });
    wait_for_barrier(host, &mut wait, |_, _| true).await?;
    // Meanwhile, nodes may have joined through a member that was behind, and another voter may have folded.
    wait.awaited = host.read_replica(|it| it.members().present().chain(it.members().expired().copied()).collect());
    let settled = wait_for_barrier(host, &mut wait, |replica, node| !replica.members().is_ephemeral(node)).await?;
    let next =
        Some(host.read_replica(|replica| folded.until(replica, wait.last))).filter(|next| next.ops == wait.ops)?;
    let names = documents(host, &folded.clock, &next.clock).await;
    let mut after = None::<String>;
    loop {
        let step = host.read_replica(|replica| {
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let rest = names.range::<str, _>((from, Bound::Unbounded));
            let rest = rest.filter_map(|name| Some((name, replica.state().document(name)?)));
            SweepStep::scan(rest, |name, _| !replica.plan_folds(name, wait.last, &settled).is_empty())
        });
        if !step.selected.is_empty() {
            let fold = |it: &mut Replica, selected: &[Address], now| it.fold_shares(selected, wait.last, &settled, now);
            host.can_write().then(|| host.remove_with(|_, _| step.selected, fold))?.ok()?;
        }
        after = step.next;
        if after.is_none() {
            return Some(next);
        }
        host.sleep(STEP_EVERY).await;
    }
}

/// Waits until each awaited member has the present clock of this node, and this node has all that the member had by
/// then. Returns that clock. `may_return` says which of the expired members to wait for.
async fn wait_for_barrier<H: UpkeepHost>(
    host: &H,
    wait: &mut FoldBarrier,
    may_return: fn(&Replica, &NodeId) -> bool,
) -> Option<Clock> {
    let clock = host.read_replica(|replica| replica.state().clock().clone());
    let started = host.monotonic_now();
    let mut reports = BTreeMap::<NodeId, Clock>::new();
    let mut saved_len = 0;
    while host.read_replica(is_first_voter) {
        host.read_replica(|replica| {
            let members = replica.members();
            wait.awaited.retain(|node| {
                if let Some(peer) = replica.peers().get(node).filter(|peer| peer.durable.covers_all(&clock)) {
                    // A busy member is always ahead, so its first report counts, unless its disk was set back since.
                    reports.entry(*node).or_insert_with(|| peer.durable.clone()).meet(&peer.durable);
                }
                let is_member = members.is_present(node) || members.has_expired(node) && may_return(replica, node);
                let is_heard = reports.get(node).is_some_and(|report| replica.state().clock().covers_all(report));
                is_member && !is_heard && *node != replica.id().node
            });
        });
        if wait.awaited.is_empty() || host.planted(Mutant::FoldedEarly) {
            return Some(clock);
        }
        if std::mem::replace(&mut saved_len, wait.awaited.len()) != wait.awaited.len()
            && let Err(error) = host.save(StateFile::Folding, serde_json::to_vec(&*wait).unwrap_or_default()).await
        {
            tracing::debug!(error, "after a restart, the wait for the fold of counters begins again");
        }
        host.sleep(((host.monotonic_now() - started) / 8).clamp(PAUSE[0], PAUSE[1])).await;
    }
    None
}

/// The documents with ops between these clocks, and those with copies of removed shares.
async fn documents<H: UpkeepHost>(host: &H, low: &Clock, high: &Clock) -> BTreeSet<Arc<str>> {
    let mut names: BTreeSet<Arc<str>> = host.read_replica(|replica| {
        replica.state().leftovers_from(Bound::Unbounded).map(|(name, _)| name.clone()).collect()
    });
    let mut read = 0;
    for (slot, seq) in Vec::from_iter(high.above(low)) {
        for from in (low.get(slot)..seq).step_by(OPS_AT_ONCE as usize) {
            let found =
                host.read_replica(|replica| replica.state().names_with_ops(slot, from, seq.min(from + OPS_AT_ONCE)));
            read += 1 + found.len() as u64;
            names.extend(found);
            if read >= OPS_AT_ONCE {
                read = 0;
                host.sleep(STEP_EVERY).await;
            }
        }
    }
    names
}
