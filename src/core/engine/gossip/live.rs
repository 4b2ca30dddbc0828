//! The receiving side of gossip: applies batches of ops as they arrive from peers, in causal order (rule R1).
//!
//! A batch is applied as a whole. Before that, the clock must cover the earlier batches of its replica, the
//! [dependencies](crate::engine::frontier) that it lists, and every dot that it supersedes. Until then the batch is
//! [parked](super::parked).
//!
//! While a catch-up is joined, all batches are parked. Afterwards they are applied in portions.

use super::parked::{ParkedBatch, ParkedBatches};
use crate::clock::{Dot, HybridTime, NodeId, ReplicaId, Slot};
use crate::document::batch::{Batch, Dots, FullIds, OpReader, OpRef, OwnSlots, PeerSlots, chain_hash};
use crate::document::codec::DecodeError;
use crate::engine::context::{DataContext, LinkContext};
use crate::engine::io::UnverifiedSignature;
use crate::engine::members::fence::{Fence, FenceState};
use crate::engine::message::LiveBatch;
use crate::engine::outgoing::send_live;
use crate::engine::rows::journal::PortableBatch;
use crate::engine::sync::Synchronizer;
use crate::engine::sync::pause::Congestion;
use crate::engine::sync::request_clock::detect_cloned_node;
use crate::engine::work::WorkBudget;
use crate::engine::{Incident, Mutant, Output};

/// To apply an op takes as long as to visit this many documents.
const OP_COST: usize = 8;

/// A batch that this node has received or recovered, with its decoded ops.
struct ArrivedBatch<'a> {
    /// The peer that sent it, or this node if it comes from the disk.
    from: NodeId,
    batch: &'a Batch<'a>,
    dependencies: &'a [Dot],
    /// They contain the slots of this node.
    ops: &'a [OpRef<'a>],
}

/// The reason why a batch of ops that arrived by gossip was not applied to this node's state.
enum NotApplied {
    Duplicate,
    /// The batch must wait for this dot. See [`ParkedBatch::awaited`].
    Missing(Dot),
    /// The signature of the batch is wrong, or its replica is frozen or was discarded.
    Refused,
    /// The batch is beyond a fence. The flag is true if this call added the batch to the quarantine.
    Quarantined(bool),
}

impl ParkedBatches {
    /// Handles a batch from a peer.
    pub(in crate::engine) fn on_batch(
        &mut self,
        from: NodeId,
        LiveBatch { batch, dependencies, prompt }: &LiveBatch<'_>,
        table: &PeerSlots,
        sync: &mut Synchronizer,
        cx: &mut DataContext<'_>,
    ) -> Result<(), DecodeError> {
        let last = Dot::new(batch.replica, batch.last());
        let LinkContext { peers, out, .. } = cx.link_context();
        let Some(link) = peers.link_mut(&from) else { return Ok(()) };
        link.unreported_bytes += batch.ops.len();
        if *prompt {
            link.awaited = Some(last);
            out.commit.expedite();
        }
        // If a catch-up has overtaken the batch, the next hops still need it. Otherwise they would all have to pull.
        let is_unforwarded =
            cx.membership.tree().is_some() && batch.replica != cx.own.slot && !self.forwarded.covers(last);
        if batch.last() <= applied_until(batch, cx) && !is_unforwarded {
            cx.out.statistics.batches_duplicate += 1;
            return Ok(());
        }
        // The slot in the header is already one of this node's slots. The ops still contain the slots of the peer.
        let ops = batch.read_ops(table)?;
        let arrived = ArrivedBatch { from, batch, dependencies, ops: &ops };
        let applied = try_apply(&arrived, cx);
        let is_new = match applied {
            Ok(()) | Err(NotApplied::Quarantined(true)) => true,
            Err(NotApplied::Missing(awaited)) => {
                self.pull_after_gap(&arrived, sync, &mut cx.link_context());
                let is_new = self.park(&arrived, awaited, &mut cx.link_context());
                self.report_congestion(&arrived, sync, &mut cx.link_context());
                is_new
            }
            Err(NotApplied::Duplicate) => is_unforwarded,
            Err(NotApplied::Refused | NotApplied::Quarantined(false)) => false,
        };
        if is_new && cx.membership.tree().is_some() {
            self.forwarded.raise(batch.replica, batch.last());
            relay(&arrived, &mut cx.link_context());
        }
        if applied.is_ok() {
            self.wake_until(last);
            self.unpark_portion(cx);
        }
        Ok(())
    }

    /// If the author itself has left out ops, no gossip will bring them.
    fn pull_after_gap(&self, arrived: &ArrivedBatch<'_>, sync: &mut Synchronizer, cx: &mut LinkContext<'_>) {
        let ArrivedBatch { from, batch, dependencies, .. } = *arrived;
        let previous = Dot::new(batch.replica, batch.first - 1);
        let follows_gap = !cx.state.clock().covers(previous) && !self.has_batch_until(previous);
        let needs_catch_up = follows_gap || dependencies.contains(&Dot::new(batch.replica, batch.last()));
        let is_from_author = cx.state.replica_table().id(batch.replica).node == from;
        // A running join has probably closed the gap.
        let is_clock_current = cx.state.join_stage().is_none();
        if needs_catch_up && is_from_author && is_clock_current && !cx.config.planted(Mutant::NeverAskedAgain) {
            sync.queue_pull(from, cx);
        }
    }

    /// Tells the catch-ups about a batch that cannot be applied, so that they can [pause](crate::engine::sync::pause)
    /// its sender.
    fn report_congestion(&self, arrived: &ArrivedBatch<'_>, sync: &mut Synchronizer, cx: &mut LinkContext<'_>) {
        let ArrivedBatch { from, batch, .. } = *arrived;
        if !self.has_batch_until(Dot::new(batch.replica, batch.last())) {
            // A batch that has found no room does not come again.
            if !cx.config.planted(Mutant::NeverAskedAgain) {
                sync.queue_pull(from, cx);
            }
            return sync.on_congestion(from, Congestion::Full, cx);
        }
        // Other nodes need the batches that this one forwards, although it cannot apply them itself.
        if next_hops(arrived, cx).is_empty()
            && let Some(since_ms) = self.waits_since_ms(batch.replica)
        {
            let waited_ms = cx.now.mono_ms().saturating_sub(since_ms);
            sync.on_congestion(from, Congestion::Waiting { waited_ms, bytes: self.bytes() }, cx);
        }
    }

    /// Returns true if the batch was parked now. Returns false if it was parked before, or if it would exceed a limit.
    fn park(&mut self, arrived: &ArrivedBatch<'_>, awaited: Dot, cx: &mut LinkContext<'_>) -> bool {
        let ArrivedBatch { from, batch, dependencies, ops } = *arrived;
        let parked = ParkedBatch {
            count: batch.count,
            signature: batch.signature,
            ops: batch.encode_ops(ops, OwnSlots),
            dependencies: Dots::from_slice(dependencies),
            from,
            awaited,
            parked_ms: cx.now.mono_ms(),
            pulls: 0,
        };
        let done = self.insert(Dot::new(batch.replica, batch.first), parked, cx.config);
        cx.out.statistics.batches_parked += u64::from(done == Some(true));
        cx.out.statistics.batches_dropped += u64::from(done.is_none());
        done == Some(true)
    }

    /// Applies a batch from this node's disk, or parks it. The disk does not have its dependencies.
    pub(super) fn apply_stored(&mut self, replica: ReplicaId, row: &[u8], cx: &mut DataContext<'_>) {
        let Ok(PortableBatch { first, count, signature, ops }) = PortableBatch::decode(row) else { return };
        let Some(slot) = cx.state.intern(replica).filter(|slot| *slot != cx.own.slot) else { return };
        let batch = Batch { replica: slot, first, count, signature, ops };
        let names = FullIds { replica_table: cx.state.replica_table() };
        // Drop the batch if one of its ops supersedes an op of an unknown replica, because nobody has that op.
        let Ok(ops) = OpReader::new(&batch, names).collect::<Result<Vec<_>, _>>() else { return };
        let arrived = ArrivedBatch { from: cx.own.id.node, batch: &batch, dependencies: &[], ops: &ops };
        match try_apply(&arrived, cx) {
            Ok(()) => self.wake_until(Dot::new(slot, batch.last())),
            Err(NotApplied::Missing(awaited)) => _ = self.park(&arrived, awaited, &mut cx.link_context()),
            Err(_) => {}
        }
    }

    /// Enforces a fence, unless it must wait for a join. The parked batches beyond it are then quarantined or dropped.
    pub(in crate::engine) fn on_fence(
        &mut self,
        replica: ReplicaId,
        fence: Fence,
        sync: &mut Synchronizer,
        cx: &mut DataContext<'_>,
    ) {
        let Some(fence) = sync.delay_fence(replica, fence, cx.state) else { return };
        let Some(slot) = cx.state.intern(replica) else { return };
        cx.fences.enforce(slot, fence, cx.state.replica_table(), &cx.peers, cx.out, cx.now);
        self.wake_batches_of(slot);
    }

    /// Applies the quarantined batches of released replicas, and pulls the batches that did not fit into the
    /// quarantine.
    pub(in crate::engine) fn apply_released(&mut self, sync: &mut Synchronizer, cx: &mut DataContext<'_>) {
        if cx.state.join_stage().is_some() {
            return;
        }
        for slot in cx.fences.take_released() {
            let replica = *cx.state.replica_table().id(slot);
            // The rows stay on the disk until the clock covers them.
            for row in cx.fences.quarantined(slot) {
                self.apply_stored(replica, &row, cx);
            }
            self.unpark(&mut WorkBudget::unlimited(), cx);
            cx.fences.forget_covered(cx.state.clock(), cx.out);
            if replica.node != cx.own.id.node {
                sync.queue_pull(replica.node, &mut cx.link_context());
            }
        }
    }

    /// The documents that the parked batches change. Only a planted bug reads them.
    pub(in crate::engine) fn documents(&self) -> Vec<String> {
        let mut names = Vec::new();
        for batch in self.iter() {
            names.extend(OpReader::new(&batch, OwnSlots).flatten().map(|op| op.document.to_owned()));
        }
        names
    }

    /// Applies some of the parked batches that no longer wait for anything, and drops those that a catch-up has brought
    /// meanwhile. Call this again while there is a [backlog](ParkedBatches::has_backlog).
    pub(in crate::engine) fn unpark_portion(&mut self, cx: &mut DataContext<'_>) {
        self.unpark(&mut WorkBudget::of_step(&cx.config.limits), cx);
    }

    fn unpark(&mut self, budget: &mut WorkBudget, cx: &mut DataContext<'_>) {
        while budget.has_remaining()
            && let Some((first, parked)) = self.take_woken(cx.config)
        {
            let batch = parked.batch(first);
            let last = Dot::new(batch.replica, batch.last());
            if cx.config.planted(Mutant::ParkedLost) && batch.first == cx.state.clock().get(batch.replica) + 1 {
                cx.state.advance_clock(batch.replica, batch.last());
                continue;
            }
            // This node encoded the ops itself, so decoding them does not fail.
            let Ok(ops) = batch.read_ops(OwnSlots) else { continue };
            let arrived =
                ArrivedBatch { from: parked.from, batch: &batch, dependencies: &parked.dependencies, ops: &ops };
            let applied = try_apply(&arrived, cx);
            budget.spend(ops.len() * if applied.is_ok() { OP_COST } else { 1 });
            drop(ops);
            match applied {
                Ok(()) => self.wake_until(last),
                Err(NotApplied::Missing(awaited)) => {
                    _ = self.insert(first, ParkedBatch { awaited, ..parked }, cx.config)
                }
                Err(_) => {}
            }
        }
    }
}

/// Rule R1: applies the batch as a whole, or not at all.
fn try_apply(arrived: &ArrivedBatch<'_>, cx: &mut DataContext<'_>) -> Result<(), NotApplied> {
    let ArrivedBatch { from, batch, dependencies, ops } = *arrived;
    let last = Dot::new(batch.replica, batch.last());
    let applied = applied_until(batch, cx);
    if batch.last() <= applied {
        cx.out.statistics.batches_duplicate += 1;
        return Err(NotApplied::Duplicate);
    }
    let is_fenced = check_author(batch, cx)?;
    if is_fenced {
        // The quarantine does not store dependencies, so a batch enters it only when they are here.
        require_covered(dependencies.iter().copied(), cx)?;
        let is_new = cx.fences.quarantine(batch, ops, cx.state, &cx.config.limits, cx.out);
        return Err(NotApplied::Quarantined(is_new));
    }

    // The clock has one number for each replica, so it cannot record a batch that follows a gap.
    if batch.first > applied + 1 {
        return Err(NotApplied::Missing(Dot::new(batch.replica, batch.first - 1)));
    }
    // No batch is applied in part, and none during a join. With its own last dot, it waits for the end of a catch-up.
    if batch.first <= applied || cx.state.join_stage().is_some() {
        return Err(NotApplied::Missing(last));
    }
    require_covered(dependencies.iter().copied(), cx)?;
    // An op removes only the entries that are here. One that came later would stay, although it was replaced.
    let dots = (batch.first..).map(|seq| Dot::new(batch.replica, seq));
    let superseded = ops.iter().zip(dots.clone()).flat_map(|(op, dot)| superseded_by(dot, op));
    require_covered(superseded, cx)?;
    check_signature(from, batch, ops, cx)?;

    for (op, dot) in ops.iter().zip(dots) {
        apply(dot, op, cx);
    }
    cx.state.advance_clock(batch.replica, batch.last());
    cx.open_batch.frontier.add_batch(last, dependencies);
    on_applied(from, batch, ops, cx);
    Ok(())
}

/// The nodes to which this one forwards a batch. In a full mesh, nobody forwards.
fn next_hops(arrived: &ArrivedBatch<'_>, cx: &LinkContext<'_>) -> Vec<NodeId> {
    let origin = cx.state.replica_table().id(arrived.batch.replica).node;
    cx.membership.tree().map(|tree| tree.next_hops(Some(&arrived.from), &origin)).unwrap_or_default()
}

/// Forwards a batch along the tree, with the signature of its origin.
fn relay(arrived: &ArrivedBatch<'_>, cx: &mut LinkContext<'_>) {
    let ArrivedBatch { batch, dependencies, ops, .. } = *arrived;
    let to = next_hops(arrived, cx);
    if !to.is_empty() {
        let batch = Batch { ops: &batch.encode_ops(ops, OwnSlots), ..*batch };
        let live = LiveBatch { batch, dependencies: Dots::from_slice(dependencies), prompt: false };
        cx.out.statistics.batches_relayed += send_live(&live, &to, &cx.state, cx.peers, cx.config, cx.out);
    }
}

/// The seq up to which this node has applied the ops of the batch's replica.
fn applied_until(batch: &Batch<'_>, cx: &DataContext<'_>) -> u64 {
    match cx.state.clock().get(batch.replica) {
        seq if cx.config.planted(Mutant::SkipGap) && batch.first > seq => batch.first - 1,
        seq if cx.config.planted(Mutant::AppliedTwice) && batch.last() <= seq => batch.first - 1,
        seq => seq,
    }
}

/// Refuses the batches of a frozen or discarded replica, and those that claim to be this replica's. Returns true if the
/// batch belongs in the quarantine.
fn check_author(batch: &Batch<'_>, cx: &mut DataContext<'_>) -> Result<bool, NotApplied> {
    let is_trusted = !cx.fences.is_frozen(batch.replica) && batch.replica != cx.own.slot;
    let ignores_fences = cx.config.planted(Mutant::FenceIgnored);
    let fence = if ignores_fences { None } else { cx.fences.barring_state(batch.replica, batch.last()) };
    match fence {
        None | Some(FenceState::Fenced) if is_trusted => Ok(fence.is_some()),
        _ => {
            cx.out.statistics.refused += 1;
            Err(NotApplied::Refused)
        }
    }
}

/// The dots that the op with this dot supersedes. Leaves out the earlier ops of the same replica, because they may be
/// in the same batch.
///
/// The dependencies of a batch imply these dots. But a salvaged batch, or one with health results, lists none.
fn superseded_by(own: Dot, op: &OpRef<'_>) -> impl Iterator<Item = Dot> {
    op.supersedes.iter().copied().filter(move |dot| dot.slot() != own.slot() || dot.seq() >= own.seq())
}

/// Fails with the first of these dots that the clock does not cover.
fn require_covered(dots: impl Iterator<Item = Dot>, cx: &DataContext<'_>) -> Result<(), NotApplied> {
    if cx.config.planted(Mutant::NoCausalWait) {
        return Ok(());
    }
    let slack = u64::from(cx.config.planted(Mutant::CoversOneMore));
    for dot in dots {
        if dot.seq() > cx.state.clock().get(dot.slot()) + slack {
            return Err(NotApplied::Missing(dot));
        }
    }
    Ok(())
}

fn apply(dot: Dot, op: &OpRef<'_>, cx: &mut DataContext<'_>) {
    if !cx.config.planted(Mutant::UnknownFieldLost) || cx.schemas.declares(op.document, op.key) {
        cx.state.apply(dot, op);
    }
}

/// Notes the arrival, asks for a commit, and checks the stamps.
fn on_applied(from: NodeId, batch: &Batch<'_>, ops: &[OpRef<'_>], cx: &mut DataContext<'_>) {
    let highest_stamp = ops.iter().map(|op| op.at).max().unwrap_or_default();
    cx.arrivals.record_live(batch.replica, batch.last(), highest_stamp, cx.now);
    match cx.peers.established(&from) {
        Some(link) if !link.waits_for_report(cx.config.limits.report_bytes) => {
            cx.out.commit.request_lazily(cx.membership.members().present_len());
        }
        _ => cx.out.commit.request(),
    }
    cx.out.statistics.batches_applied += 1;
    cx.out.statistics.ops_applied += ops.len() as u64;
    if let Some(latest) = ops.iter().map(|op| op.at).filter(|at| !at.is_raised()).max() {
        let cx = &mut cx.link_context();
        observe_stamp(batch.replica, latest, cx);
        detect_cloned_node(batch.replica, latest.ms(), cx);
    }
}

/// Appends the batch to its replica's chain. If the author sent the batch, the connection authenticates it, so the
/// signature is checked later. If another node forwarded the batch, the signature is checked now.
fn check_signature(
    from: NodeId,
    batch: &Batch<'_>,
    ops: &[OpRef<'_>],
    cx: &mut DataContext<'_>,
) -> Result<(), NotApplied> {
    let signed = batch.encode_ops(ops, FullIds { replica_table: cx.state.replica_table() });
    let replica = *cx.state.replica_table().id(batch.replica);
    let (head_seq, previous) = cx.state.head(batch.replica);
    let hash = chain_hash(&previous, &replica, batch.first, batch.count, &signed);
    // The signature also covers the previous batch. If this node does not know the hash of that batch, it cannot
    // check the signature. In that case, the chain restarts with the new batch.
    // Batches from this node's own log have no signature.
    let checkable = head_seq + 1 == batch.first && (from, replica.node) != (cx.own.id.node, cx.own.id.node);
    // A peer vouches only for its current replica. It relays the batches of its node's other replicas unchecked.
    let is_from_author = cx.peers.get(&from).is_some_and(|peer| peer.replica == Some(replica));
    if checkable && is_from_author {
        let claim = UnverifiedSignature { replica, seq: batch.last(), hash, signature: batch.signature };
        cx.out.push(Output::Verify(claim));
    } else if checkable
        && !cx.config.planted(Mutant::SignatureUnchecked)
        && !cx.own.keys.verify(&replica.node, &hash, &batch.signature)
    {
        cx.out.statistics.refused += 1;
        cx.out.raise(Incident::Forged { replica: (&replica).into(), seq: batch.last() }, cx.now);
        return Err(NotApplied::Refused);
    }
    // The log must have each op before the ops that replace it. A hostile peer can guess a dot that is not sent yet.
    let is_unsent = |dot: &Dot| dot.slot() == cx.own.slot && dot.seq() > cx.state.head(cx.own.slot).0;
    if ops.iter().flat_map(|op| &op.supersedes).any(is_unsent) {
        cx.link_context().flush_open_batch();
    }
    cx.state.extend_chain(batch, &signed, hash);
    Ok(())
}

fn observe_stamp(replica: Slot, latest: HybridTime, cx: &mut LinkContext<'_>) {
    if cx.config.planted(Mutant::FutureFolded) {
        let _ = cx.hybrid.observe(latest, latest.ms());
    }
    if !cx.hybrid.observe(latest, cx.now.wall_ms) {
        let replica = *cx.state.replica_table().id(replica);
        let text = (&replica).into();
        let known = |incident: &Incident| matches!(incident, Incident::Skewed { replica, .. } if *replica == text);
        if !cx.out.has_incident(known) {
            let ahead_ms = latest.ms() - cx.now.wall_ms;
            let host =
                cx.membership.members().get(&replica.node).map_or_else(String::new, |member| member.name.clone());
            cx.out.raise(Incident::Skewed { host, replica: (&replica).into(), ahead_ms }, cx.now);
        }
    } else if cx.out.has_incident(|incident| matches!(incident, Incident::Skewed { .. }))
        // Use half the limit, so that a clock near the limit does not raise the incident again and again.
        && latest.ms() <= cx.now.wall_ms + cx.config.max_clock_skew_ms / 2
    {
        let node = cx.state.replica_table().id(replica).node.to_string();
        cx.out.clear_incidents(
            |incident| matches!(incident, Incident::Skewed { replica, .. } if replica.0.starts_with(&node)),
        );
    }
}
