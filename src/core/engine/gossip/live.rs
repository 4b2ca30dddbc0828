//! The live path: applies batches as they arrive (rule R1).
//!
//! A batch is applied as a whole. Before that, the clock must cover the earlier batches of its replica and every dot
//! that the batch supersedes. Until then the batch is parked, and the missing ops are pulled. If too many batches are
//! parked already, the new batch is dropped. The clock then shows that its ops are missing, so a later catch-up brings
//! them.

use std::collections::BTreeMap;

use crate::clock::{Dot, HybridTime, NodeId, Slot};
use crate::document::batch::{Batch, FullIds, OpRef, OwnSlots, PeerSlots, chain};
use crate::document::codec::DecodeError;
use crate::engine::disk::journal::Change;
use crate::engine::disk::rows::PortableBatch;
use crate::engine::io::Signed;
use crate::engine::members::fence::FenceState;
use crate::engine::{Incident, Limits, Mutant, Now, Output, Replica};

/// Batches that wait for missing dots, by replica and first seq. Their ops contain the slots of this node.
#[derive(Debug, Default)]
pub struct Parked {
    batches: BTreeMap<(Slot, u64), ParkedBatch>,
    bytes: usize,
}

#[derive(Debug)]
struct ParkedBatch {
    count: usize,
    signature: [u8; 64],
    ops: Vec<u8>,
    from: NodeId,
}

impl Parked {
    pub fn len(&self) -> usize {
        self.batches.len()
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `Some(true)` if the batch is new, and `None` if it would exceed a limit.
    fn insert(&mut self, key: (Slot, u64), batch: ParkedBatch, limits: &Limits, unbounded: bool) -> Option<bool> {
        let fits = unbounded
            || self.batches.len() < limits.parked_batches && self.bytes + batch.ops.len() <= limits.parked_bytes;
        let new = !self.batches.contains_key(&key);
        if fits && new {
            self.bytes += batch.ops.len();
            self.batches.insert(key, batch);
        }
        fits.then_some(new)
    }

    fn remove(&mut self, key: (Slot, u64)) -> Option<ParkedBatch> {
        let batch = self.batches.remove(&key)?;
        self.bytes -= batch.ops.len();
        Some(batch)
    }

    /// Removes all batches of one replica.
    pub(in crate::engine) fn forget(&mut self, slot: Slot) {
        let keys: Vec<_> = self.batches.range((slot, 0)..=(slot, u64::MAX)).map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|key| drop(self.remove(key)));
    }
}

/// Why a batch was not applied.
enum NotYet {
    Duplicate,
    /// This node lacks an earlier batch of the replica, or a dot that the batch supersedes.
    Missing,
    /// The signature of the batch is wrong, or its replica is frozen or was discarded.
    Refused,
    /// The batch is beyond a fence. The flag is true if this call added the batch to the quarantine.
    Quarantined(bool),
}

impl Replica {
    pub(in crate::engine) fn on_batch(
        &mut self,
        from: NodeId,
        batch: &Batch<'_>,
        prompt: bool,
        table: &PeerSlots,
        now: Now,
    ) -> Result<(), DecodeError> {
        let Some(link) = self.peers.get_mut(&from).and_then(|peer| peer.link.as_mut()) else { return Ok(()) };
        link.untold_bytes += batch.ops.len();
        if prompt {
            link.awaited = Some(Dot::new(batch.replica, batch.last()));
            self.persistence.hurry();
        }
        if batch.last() <= self.state.clock.get(batch.replica) && !self.config.hooks.planted(Mutant::AppliedTwice) {
            self.tally.batches_duplicate += 1;
            return Ok(());
        }
        // The slot in the header is already one of this node's slots. The ops still contain the slots of the peer.
        let ops = batch.read_ops(table)?;
        match self.try_apply(from, batch, &ops, now) {
            Ok(()) => {
                self.relay(from, batch, &ops);
                self.unpark(now);
            }
            Err(NotYet::Missing) => {
                if self.park(from, batch, &ops, now) {
                    self.relay(from, batch, &ops);
                }
            }
            Err(NotYet::Quarantined(true)) => self.relay(from, batch, &ops),
            Err(NotYet::Duplicate | NotYet::Refused | NotYet::Quarantined(false)) => {}
        }
        Ok(())
    }

    /// The received batches that wait for earlier ones.
    pub fn parked(&self) -> &Parked {
        &self.parked
    }

    fn try_apply(&mut self, from: NodeId, batch: &Batch<'_>, ops: &[OpRef<'_>], now: Now) -> Result<(), NotYet> {
        let covered = self.state.clock.get(batch.replica);
        if batch.last() <= covered && !self.config.hooks.planted(Mutant::AppliedTwice) {
            self.tally.batches_duplicate += 1;
            return Err(NotYet::Duplicate);
        }
        if self.frozen.contains_key(&batch.replica) || batch.replica == self.slot {
            self.tally.refused += 1;
            return Err(NotYet::Refused);
        }
        match self.fences.bars(batch.replica, batch.last()) {
            Some(_) if self.config.hooks.planted(Mutant::FenceIgnored) => {}
            Some(FenceState::Fenced) => return Err(NotYet::Quarantined(self.quarantine(batch, ops))),
            Some(_) => {
                self.tally.refused += 1;
                return Err(NotYet::Refused);
            }
            None => {}
        }
        let hooks = &self.config.hooks;
        let next = batch.first == covered + 1
            || (hooks.planted(Mutant::SkipGap) && batch.first > covered)
            || (hooks.planted(Mutant::AppliedTwice) && batch.last() <= covered);
        if !next || !ops.iter().zip(batch.first..).all(|(op, seq)| self.may_supersede(batch.replica, seq, op)) {
            return Err(NotYet::Missing);
        }
        self.check_signature(from, batch, ops, now)?;
        for (op, seq) in ops.iter().zip(batch.first..) {
            if self.config.hooks.planted(Mutant::UnknownFieldLost) && !self.declares(op.document, op.key) {
                continue;
            }
            self.state.apply(Dot::new(batch.replica, seq), op);
        }
        self.state.clock.raise(batch.replica, batch.last());
        self.arrivals.note(batch.replica, batch.last(), true, now);
        let report_bytes = self.config.limits.report_bytes;
        match self.peers.get(&from).and_then(|peer| peer.established()) {
            Some(link) if !link.waits_for_report(report_bytes) => self.touch_lazily(),
            _ => self.persistence.touch(),
        }
        self.tally.batches_applied += 1;
        self.tally.ops_applied += ops.len() as u64;
        if let Some(latest) = ops.iter().map(|op| op.at).filter(|at| !at.is_raised()).max() {
            self.observe_stamp(batch.replica, latest, now);
            self.check_twin(batch.replica, latest.ms(), now);
        }
        Ok(())
    }

    /// True if this node has every op that `op` supersedes. Earlier ops of the same replica count as present, because
    /// they may be in the same batch. `seq`: the sequence number of `op`.
    fn may_supersede(&self, replica: Slot, seq: u64, op: &OpRef<'_>) -> bool {
        let earlier = |dot: &Dot| dot.slot() == replica && dot.seq() < seq;
        let hooks = &self.config.hooks;
        let nearly = |dot: &Dot| dot.seq() <= self.state.clock.get(dot.slot()) + 1;
        hooks.planted(Mutant::NoCausalWait)
            || (hooks.planted(Mutant::CoversOneMore) && op.supersedes.iter().all(nearly))
            || op.supersedes.iter().all(|dot| earlier(dot) || self.state.clock.covers(*dot))
    }

    /// Appends the batch to its replica's chain. If the author sent the batch, the connection authenticates it, so the
    /// signature is checked later. If another node forwarded the batch, the signature is checked now.
    fn check_signature(&mut self, from: NodeId, batch: &Batch<'_>, ops: &[OpRef<'_>], now: Now) -> Result<(), NotYet> {
        let signed = batch.encode_ops(ops, FullIds { replica_table: &self.state.replica_table });
        let replica = *self.state.replica_table.id(batch.replica);
        let (head_seq, previous) = self.state.heads[batch.replica.index()];
        let hash = chain(&previous, &replica, batch.first, batch.count, &signed);
        // The signature also covers the previous batch. If this node does not know the hash of that batch, it cannot
        // check the signature. In that case, the chain restarts with the new batch.
        // Batches from this node's own log have no signature.
        let checkable = head_seq + 1 == batch.first && (from, replica.node) != (self.id.node, self.id.node);
        // A peer vouches only for its current replica. It relays the batches of its node's other replicas unchecked.
        let is_from_author = self.peers.get(&from).is_some_and(|peer| peer.replica == Some(replica));
        if checkable && is_from_author {
            let claim = Signed { replica, seq: batch.last(), hash, signature: batch.signature };
            self.output(Output::Verify(claim));
        } else if checkable
            && !self.config.hooks.planted(Mutant::SignatureUnchecked)
            && !self.keys.verify(&replica.node, &hash, &batch.signature)
        {
            self.tally.refused += 1;
            self.raise(Incident::Forged { replica: (&replica).into(), seq: batch.last() }, now);
            return Err(NotYet::Refused);
        }
        // The log must have each op before the ops that replace it. A hostile peer can guess a dot that is not sent yet.
        let is_unsent = |dot: &Dot| dot.slot() == self.slot && dot.seq() > self.state.head(self.slot).0;
        if ops.iter().flat_map(|op| &op.supersedes).any(is_unsent) {
            self.flush_group(now);
        }
        self.extend_chain(batch, &signed, hash);
        Ok(())
    }

    /// Makes `head` the end of the replica's chain, and logs the batch. `ops` are its ops with full ids.
    pub(super) fn extend_chain(&mut self, batch: &Batch<'_>, ops: &[u8], head: [u8; 32]) {
        let (_, previous) = std::mem::replace(&mut self.state.heads[batch.replica.index()], (batch.last(), head));
        let replica = *self.state.replica_table.id(batch.replica);
        let batch = PortableBatch { first: batch.first, count: batch.count, signature: batch.signature, ops };
        self.state.journal.push(&Change::Batch { replica, previous, batch });
    }

    /// Raises an incident if two processes write as this node. An op reveals a second process if it comes from another
    /// replica of this node and was written after this process started. An earlier run of this node cannot have written
    /// such an op.
    pub(in crate::engine) fn check_twin(&mut self, replica: Slot, latest_ms: u64, now: Now) {
        let id = *self.state.replica_table.id(replica);
        let since_start = latest_ms > self.started_ms + self.config.max_clock_skew_ms;
        if id.node == self.id.node && replica != self.slot && since_start {
            self.raise(Incident::Cloned { replica: (&id).into() }, now);
        }
    }

    fn observe_stamp(&mut self, replica: Slot, latest: HybridTime, now: Now) {
        if self.config.hooks.planted(Mutant::FutureFolded) {
            let _ = self.hybrid.observe(latest, latest.ms());
        }
        if !self.hybrid.observe(latest, now.wall_ms) {
            let replica = *self.state.replica_table.id(replica);
            let text = (&replica).into();
            let known = |incident: &Incident| matches!(incident, Incident::Skewed { replica, .. } if *replica == text);
            if !self.has_incident(known) {
                let ahead_ms = latest.ms() - now.wall_ms;
                let host = self.members.get(&replica.node).map_or_else(String::new, |member| member.name.clone());
                self.raise(Incident::Skewed { host, replica: (&replica).into(), ahead_ms }, now);
            }
        } else if self.has_incident(|incident| matches!(incident, Incident::Skewed { .. }))
            // Use half the limit, so that a clock near the limit does not raise the incident again and again.
            && latest.ms() <= now.wall_ms + self.config.max_clock_skew_ms / 2
        {
            let node = self.state.replica_table.id(replica).node.to_string();
            self.lift_incidents(
                |incident| matches!(incident, Incident::Skewed { replica, .. } if replica.0.starts_with(&node)),
            );
        }
    }

    /// Returns true if the batch was parked now. Returns false if it was parked before, or if it would exceed a limit.
    pub(in crate::engine) fn park(&mut self, from: NodeId, batch: &Batch<'_>, ops: &[OpRef<'_>], now: Now) -> bool {
        let parked =
            ParkedBatch { count: batch.count, signature: batch.signature, ops: batch.encode_ops(ops, OwnSlots), from };
        let unbounded = self.config.hooks.planted(Mutant::ParkingUnbounded);
        let done = self.parked.insert((batch.replica, batch.first), parked, &self.config.limits, unbounded);
        self.tally.batches_parked += u64::from(done == Some(true));
        if self.config.hooks.planted(Mutant::DetectedBeyondClock) {
            ops.iter().for_each(|op| self.detect_beyond(op.document));
        }
        self.tally.batches_dropped += u64::from(done.is_none());
        // If the author sent this batch after a gap, request the missing batches from the author. A missing superseded
        // dot may still arrive from a third node. If that dot never arrives, the reports of the peers reveal the gap.
        let asks = !self.config.hooks.planted(Mutant::NeverAskedAgain);
        if asks
            && self.state.replica_table.id(batch.replica).node == from
            && batch.first > self.state.clock.get(batch.replica) + 1
        {
            self.want_pull(from, now);
        }
        done == Some(true)
    }

    /// Applies the parked batches that no longer wait for anything. Drops those that a catch-up has brought meanwhile.
    pub(in crate::engine) fn unpark(&mut self, now: Now) {
        let mut progress = !self.parked.is_empty();
        while progress {
            progress = false;
            let mut keys: Vec<(Slot, u64)> = self.parked.batches.keys().copied().collect();
            if self.config.hooks.rare() {
                keys.reverse();
            }
            for key in keys {
                let (slot, first) = key;
                if first > self.state.clock.get(slot) + 1 {
                    continue;
                }
                let Some(parked) = self.parked.remove(key) else { continue };
                if self.config.hooks.planted(Mutant::ParkedLost) && first == self.state.clock.get(slot) + 1 {
                    self.state.clock.set(slot, first + parked.count as u64 - 1);
                    continue;
                }
                let batch =
                    Batch { replica: slot, first, count: parked.count, signature: parked.signature, ops: &parked.ops };
                // This node encoded the ops itself, so decoding them does not fail.
                let Ok(ops) = batch.read_ops(OwnSlots) else { continue };
                match self.try_apply(parked.from, &batch, &ops, now) {
                    Ok(()) => progress = true,
                    Err(NotYet::Missing) if first == self.state.clock.get(slot) + 1 => {
                        self.parked.insert(key, parked, &self.config.limits, false);
                    }
                    Err(_) => {}
                }
            }
        }
    }
}
