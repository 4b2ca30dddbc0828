//! Garbage collection for consensus: the voters *free* (remove) the registers that nobody uses any more.
//!
//! A register holds the lock and the decided fields of one document. Each voter has its own copy of the register. A
//! register is *idle* if all of these are true:
//!
//! - The lock is free, or its lease has ended. A waiter that is alive would have taken the lock by then.
//! - The document contains the decided fields, or is deleted. All voters have this on their disks, and so do all
//!   members that are not [away](crate::engine::members::overview).
//! - The same nodes have what the holders of the lock have written.
//! - The lock's next holder need not be warned that writes of an earlier holder may be missing.
//! - No ballot of the current epoch used the register.
//!
//! A voter with many registers frees the idle ones in three steps:
//!
//! 1. The voters begin a new epoch. The epoch has a *floor*: a number that is higher than all earlier ballots and
//!    tokens.
//! 2. The voter sends its idle registers to all voters. A voter agrees to free a register if its own copy is idle, too.
//!    The copy must have the same value or no value. After it has answered, a voter refuses ballots from earlier
//!    epochs.
//! 3. Each voter removes the registers on which all voters agreed, if they are still idle.
//!
//! Step 2 needs all voters. If a majority were enough, another voter could still have an older value, and a later
//! ballot could choose that value. The garbage collection in Rystsov, "CASPaxos" (2018) also asks all acceptors.
//!
//! If a client uses a register after its removal, the tokens start above the floor. The decided fields are restored
//! from the document. The [freed clock](super::freed) tells a proposer whether its document is new enough.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use super::freed::has_document;
use super::owners::are_of_predecessor;
use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::clock::{Clock, NodeId, ReplicaId};
use crate::crdt::{Value, quorum};
use crate::document::address::collection_of;
use crate::document::decided::{decided_cells, latest_decision, plan_decided};
use crate::document::view::{EXISTENCE_KEY, exists};
use crate::document::{CellRef, Document, collections};
use crate::engine::hooks::Mutant;
use crate::engine::paxos::fields::RegisterField;
use crate::engine::paxos::message::{IdleRegister, LISTED_MAX};
use crate::engine::paxos::request::{DOCUMENT_REGISTER_PREFIX, VotersChange};
use crate::engine::paxos::{
    ConsensusMessage, DocumentRegister, FreedClock, Handover, Lock, QuorumRequest, Voter, Voters,
};

/// The maximum number of registers to check in one step. With this limit, a step takes a few milliseconds.
const SCANNED_AT_ONCE: usize = 2_048;
/// The delay between the start of an epoch and the first voter's pass over its registers, in µs. The second voter waits
/// twice as long, and so on.
const PASS_US: u64 = 2_000_000;
/// The timeout for the answers of the voters, in µs. When it expires, the pass continues with the next registers.
const ANSWER_US: u64 = 1_000_000;
/// The longest pause between two passes, in µs. This is also the maximum age of an epoch if a voter has more than
/// `registers_max / 2` registers.
const PAUSE_US_MAX: u64 = 120_000_000;
/// An epoch that has used registers ends at this age, in µs. The longest lease must end within it.
const EPOCH_US_MAX: u64 = 28 * 3_600_000_000;

/// The longest pause between two passes if a voter has more than `registers_max / 2` registers, in µs.
const CROWDED_PAUSE_US_MAX: u64 = 2 * PASS_US;

/// A lock is kept while its next holder must be warned of missing writes. This ends when the locks that are held or
/// warned exceed this many times `Limits::registers`, which takes 8 MB by default. Some member is always absent in a
/// large fleet, and the locks of dead holders must not pile up.
const WARNINGS_FACTOR: usize = 16;

/// The maximum size of a document to check, in bytes. Checking a larger document would take too long, so its register
/// is not freed.
const CHECKED_BYTES: usize = 64 << 10;
/// The maximum number of registers to repair for one `Idle` message.
const REPAIRED_AT_ONCE: usize = 16;

/// This voter's progress in garbage-collecting unused registers during the current epoch.
#[derive(Debug, Default)]
pub struct RegisterSweep {
    /// The time when this process learned of the current epoch, in µs.
    epoch_us: u64,
    /// The highest round of all ballots that this voter has received.
    pub round: u64,
    /// The number of registers that ballots have used in this epoch.
    pub used: usize,
    /// The lowest number of registers that remained after any pass in this epoch. `None` before the end of the first
    /// pass.
    kept: Option<usize>,
    /// The time of the next step, in µs.
    due_us: u64,
    /// The time of the next pass, in µs.
    pass_us: u64,
    pass: Option<SweepPass>,
    /// `None` until all members that are not away have reported this epoch.
    before_epoch: Option<OpsBeforeEpoch>,
}

/// The ops that the members had when the current epoch of the voters began. They tell a deleted document from one that
/// has not arrived yet: if a voter has all these ops and still lacks the document of a register, the document was
/// deleted, and the register can be freed.
#[derive(Debug)]
struct OpsBeforeEpoch {
    clock: Clock,
    /// The members that were away. `clock` may lack their ops.
    away: BTreeSet<NodeId>,
}

/// A running scan of this voter's registers for unused ones. It holds the batch that the voters are now being asked
/// about, and the registers that each voter has agreed to free.
#[derive(Debug, Default)]
struct SweepPass {
    /// The last register that was checked.
    after: Option<Arc<str>>,
    asked: Vec<IdleRegister>,
    agreed: BTreeMap<Voter, BTreeSet<String>>,
}

impl RegisterSweep {
    /// The state after a start of this process. A voter with many registers then begins a new epoch at once.
    pub fn started(now_us: u64) -> Self {
        Self { epoch_us: now_us, kept: Some(0), ..Self::default() }
    }

    /// Starts over for a new epoch. `place` is the position of this voter among the voters.
    pub fn begin(&mut self, place: Option<usize>, now_us: u64) {
        let pass_us = now_us + PASS_US * (1 + place.unwrap_or_default() as u64);
        *self = Self { epoch_us: now_us, round: self.round, pass_us, due_us: now_us, ..Self::default() };
    }

    /// The time when the current pass continues, in µs.
    pub fn due_us(&self) -> u64 {
        if self.pass.is_some() { self.due_us } else { u64::MAX }
    }
}

impl Consensus {
    /// Runs on every tick. Takes the next step if this voter has many registers.
    pub(in crate::engine) fn sweep_if_due(&mut self, cx: &ConsensusContext<'_>) {
        if self.has_old_registers() {
            self.sweep.pass = None;
            return self.remove_old_registers();
        }
        if cx.now.mono_us < self.sweep.due_us {
            return;
        }
        let len = self.acceptor.len();
        let most = cx.config.limits.registers;
        if len <= most {
            self.sweep.pass = None;
            return;
        }
        self.sweep.due_us = cx.now.mono_us + ANSWER_US;
        let own = self.own_voter();
        let Some(voters) = self.voters.as_ref().filter(|voters| voters.next.is_none() && voters.contains(&own)) else {
            return;
        };
        if !voters.set.iter().all(|voter| self.electorate().reaches(cx.peers, voter)) {
            return;
        }
        // Registers that were used in this epoch cannot be freed. If there are many of them, begin a new epoch. If
        // there are only a few, begin it after a long time, or the registers of the last burst would stay for ever.
        let age_us = cx.now.mono_us.saturating_sub(self.sweep.epoch_us);
        let is_old =
            self.has_many_registers(cx) && age_us >= PAUSE_US_MAX || self.sweep.used > 0 && age_us >= EPOCH_US_MAX;
        let is_filling = self.has_many_registers(cx) && self.sweep.used > len / 4;
        if self.sweep.kept.is_some_and(|kept| is_old || is_filling || len > most + 2 * kept) {
            let change = VotersChange::Epoch { from: voters.clone(), round: self.round.max(self.sweep.round) };
            self.change_voters(change, cx);
        } else if self.sweep.pass.is_some() || cx.now.mono_us >= self.sweep.pass_us {
            let voters = voters.clone();
            self.scan_idle_registers(&voters, cx);
        }
    }

    /// Finds the next idle registers and asks all voters about them.
    fn scan_idle_registers(&mut self, voters: &Voters, cx: &ConsensusContext<'_>) {
        self.sweep.due_us = cx.now.mono_us + ANSWER_US;
        let mut pass = SweepPass { after: self.sweep.pass.take().and_then(|pass| pass.after), ..SweepPass::default() };
        let mut last = None;
        let settled = self.settled_clock(cx);
        let mut stay = Vec::new();
        for register in self.acceptor.registers_after(pass.after.as_ref()).take(SCANNED_AT_ONCE) {
            last = Some(register.clone());
            match self.idle(register, false, &settled, cx) {
                Some(idle) => pass.asked.push(idle),
                None => stay.push(register.clone()),
            }
            if pass.asked.len() == LISTED_MAX {
                break;
            }
        }
        // The documents of these registers may lack their decided fields. Check that later.
        stay.iter().for_each(|register| self.schedule_fields_check(register, cx.now));
        if last.is_none() {
            let pause_us_max = if self.has_many_registers(cx) { CROWDED_PAUSE_US_MAX } else { PAUSE_US_MAX };
            let sweep = &mut self.sweep;
            let len = self.acceptor.len();
            sweep.kept = Some(sweep.kept.map_or(len, |kept| kept.min(len)));
            // Some leases have not ended yet. Wait longer before each further pass.
            sweep.pass_us = cx.now.mono_us + (cx.now.mono_us - sweep.epoch_us).clamp(PASS_US, pause_us_max);
            return;
        }
        pass.after = last;
        let registers = pass.asked.clone();
        self.sweep.pass = Some(pass);
        if registers.is_empty() {
            self.sweep.due_us = cx.now.mono_us;
            return;
        }
        self.send_to_voters(voters, &ConsensusMessage::Idle { version: voters.version, registers }, cx);
    }

    fn send_to_voters(&mut self, voters: &Voters, message: &ConsensusMessage, cx: &ConsensusContext<'_>) {
        voters.set.iter().for_each(|voter| self.send(voter.node, message.clone(), cx));
    }

    /// The register, if it is idle at this voter. `is_decided` is true if the register has decided fields at another
    /// voter.
    fn idle(
        &self,
        register: &str,
        is_decided: bool,
        settled: &Clock,
        cx: &ConsensusContext<'_>,
    ) -> Option<IdleRegister> {
        if !register.starts_with(DOCUMENT_REGISTER_PREFIX) {
            return None;
        }
        let floor = self.voters.as_ref()?.floor();
        let frees_early = cx.planted(Mutant::FreedEarly);
        let record = self.acceptor.get(register);
        let is_used_in_epoch = record.is_some_and(|record| record.promised.round > floor);
        if is_used_in_epoch && !frees_early {
            return None;
        }
        let value = record.and_then(|record| record.accepted.as_ref()).map(|accepted| accepted.value.as_slice());
        let guard = DocumentRegister::decode(value).ok()?;
        let is_decided = is_decided || !guard.fields.is_empty();
        if !frees_early && !self.may_forget(register, &guard, is_decided, floor, settled, cx) {
            return None;
        }
        Some(IdleRegister { register: register.to_owned(), is_decided, value: value.map(xxh3_128) })
    }

    /// True if nobody needs the lock or the decided fields in `guard`, the value of a register, any more.
    fn may_forget(
        &self,
        register: &str,
        guard: &DocumentRegister,
        is_decided: bool,
        floor: u64,
        settled: &Clock,
        cx: &ConsensusContext<'_>,
    ) -> bool {
        let DocumentRegister { lock, fields, .. } = guard;
        let is_watched = is_decided && has_document(register, cx);
        if let Some(held) = &lock.held {
            // If a document has decided fields, its lock stays even after its lease has ended, because voters find the
            // tasks and VMs of lost workers by their expired locks.
            if is_watched {
                return false;
            }
            // This voter accepted the last renewal before this epoch began, so count the lease from the epoch's start.
            if cx.now.mono_us < self.sweep.epoch_us + held.takeover_wait_us() {
                return false;
            }
        }
        // The tokens and versions of a freed register start again just above the floor, and must never shrink.
        if lock.token > floor || fields.version > floor {
            return false;
        }
        if is_decided && !self.is_settled(register, guard, settled, cx) {
            return false;
        }
        if self.missing_writes(&lock.confirmed, settled, cx).next().is_some() {
            return false;
        }
        self.is_handed_over(lock, is_decided, is_watched, settled, cx)
    }

    /// True if `settled` can take the place of the lock's handover. `has_document` is true if the register has decided
    /// fields, and their document still exists.
    fn is_handed_over(
        &self,
        lock: &Lock,
        is_decided: bool,
        has_document: bool,
        settled: &Clock,
        cx: &ConsensusContext<'_>,
    ) -> bool {
        let Handover { is_incomplete, warning, .. } = &lock.handover;
        let unsettled = unsettled_writes(&lock.handover, settled, cx);
        if unsettled.is_empty() && lock.held.is_none() && !is_incomplete && warning.is_none() {
            return true;
        }

        // While there is room, keep a lock whose next holder may have to be warned of missing writes. The lock of a
        // deleted task gets no further holder.
        let may_get_holder = !is_decided || has_document;
        let must_warn = may_get_holder && (warning.is_some() || unsettled.iter().any(|write| write.may_arrive(cx)));
        let is_any_absent = !cx.overview.away.is_empty() || cx.members.expired().next().is_some();
        let should_stay = must_warn || is_any_absent && !is_decided;
        if should_stay && self.has_room_to_keep(lock, cx) {
            return false;
        }

        // Any member may have writes of a dead holder. A write that none of them has reported is lost, unless its node
        // was away and could not report it.
        let Some(OpsBeforeEpoch { clock, away }) = &self.sweep.before_epoch else { return false };
        if !settled.covers_all(clock) {
            return false;
        }
        !unsettled.iter().filter_map(|write| write.node).any(|node| away.contains(&node))
    }

    /// True if this voter can afford to keep a lock only to warn its next holder. See [`WARNINGS_FACTOR`].
    fn has_room_to_keep(&self, lock: &Lock, cx: &ConsensusContext<'_>) -> bool {
        if self.has_many_registers(cx) {
            return false;
        }
        let most = WARNINGS_FACTOR.saturating_mul(cx.config.limits.registers);
        if self.acceptor.len() <= most {
            return true;
        }
        // A burst of finished tasks or released locks must not push out the lock of a dead holder.
        let is_of_dead_holder = lock.held.is_some() || lock.handover.warning.is_some();
        is_of_dead_holder && self.held.len() + self.warnings.count() < most
    }

    /// The ops that all voters have on their disks, and all members that are not away.
    fn settled_clock(&mut self, cx: &ConsensusContext<'_>) -> Clock {
        let Some(voters) = &self.voters else { return Clock::new() };
        // Start again when a member has come back or has gone away.
        let earlier = self.sweep.before_epoch.take().filter(|earlier| earlier.away == cx.overview.away);
        self.sweep.before_epoch = earlier.or_else(|| self.ops_before_epoch(voters.version, cx));
        let mut clock =
            if cx.planted(Mutant::AwayAwaited) { &cx.overview.stable } else { &cx.overview.cleanup }.clone();
        for voter in voters.set.iter().filter(|voter| voter.node != self.id.node) {
            clock.meet(cx.peers.get(&voter.node).map_or(&Clock::new(), |peer| &peer.durable));
        }
        clock
    }

    /// The ops from before the epoch, or `None` until all members that are not away have reported `version`. Before a
    /// member reports a version of the voters, it writes this version and all its earlier ops to its disk.
    fn ops_before_epoch(&self, version: u64, cx: &ConsensusContext<'_>) -> Option<OpsBeforeEpoch> {
        let mut clock = cx.state.clock().clone();
        for node in cx.members.present().filter(|node| *node != self.id.node && !cx.overview.away.contains(node)) {
            clock.join(&cx.peers.get(&node).filter(|peer| peer.voters >= version)?.durable);
        }
        Some(OpsBeforeEpoch { clock, away: cx.overview.away.clone() })
    }

    /// True if the ops in `settled` have written the decided fields into the document, or have deleted the document.
    fn is_settled(&self, register: &str, guard: &DocumentRegister, settled: &Clock, cx: &ConsensusContext<'_>) -> bool {
        let Some(name) = register.strip_prefix(DOCUMENT_REGISTER_PREFIX) else { return false };
        let document = cx.state.document(name);
        if let Some(document) = document {
            if document.live_bytes() > CHECKED_BYTES || could_revive_old_decision(name, document, guard, cx) {
                return false;
            }
            if are_of_predecessor(name, &guard.fields, cx.state) {
                // Without the register, nothing would clear an old decision that reaches the document later.
                return self.has_ops_of_writer(guard, settled)
                    && document.cell(EXISTENCE_KEY).is_some_and(|cell| covers_cell(settled, cell))
                    && covers_decisions(settled, document);
            }
            if exists(document) {
                return covers_decisions(settled, document) && is_published(guard, document, cx);
            }
        }
        // A document that has not arrived yet looks like a deleted one.
        if !self.has_ops_of_writer(guard, settled) {
            return false;
        }
        // The tombstones of a deleted one may be gone already, but the collection floor covers all that were dropped.
        let is_deletion_settled = settled.covers_all(cx.state.floor())
            && document.is_none_or(|document| document.cells().all(|cell| covers_cell(settled, cell)));
        is_deletion_settled && !is_kept(name, guard, cx)
    }

    /// True if `settled` covers all ops that the register's writer had before this epoch.
    fn has_ops_of_writer(&self, guard: &DocumentRegister, settled: &Clock) -> bool {
        let Some(OpsBeforeEpoch { clock, away }) = &self.sweep.before_epoch else { return false };
        settled.covers_all(clock) && guard.writer.is_none_or(|node| !away.contains(&node))
    }

    /// Answers which of these registers are idle at this voter, too.
    pub(super) fn on_idle(
        &mut self,
        peer: NodeId,
        version: u64,
        registers: Vec<IdleRegister>,
        cx: &ConsensusContext<'_>,
    ) {
        let Some(first) = registers.first().map(|idle| idle.register.clone()) else { return };
        if !self.may_sweep(&peer, version) {
            return;
        }
        let settled = self.settled_clock(cx);
        let mut agreed = Vec::new();
        let mut outdated = Vec::new();
        for theirs in registers {
            match self.idle(&theirs.register, theirs.is_decided, &settled, cx) {
                Some(ours) if ours.value.is_none() || ours.value == theirs.value => agreed.push(ours),
                Some(_) => outdated.push(theirs.register),
                None => {}
            }
        }
        let lock_of = |idle: &IdleRegister| Some(self.acceptor.get(&idle.register)?.document_register()?.lock);
        let has_writes =
            |lock: Lock| lock.held.is_some() || lock.handover != Handover::default() || !lock.confirmed.last.is_empty();
        if agreed.iter().any(|idle| idle.is_decided || lock_of(idle).is_some_and(has_writes)) {
            self.raise_freed(&FreedClock { since: self.freed.since, clock: settled }, cx);
        }
        let agreed = agreed.into_iter().map(|idle| idle.register).collect();
        // The epoch and the freed clock must be on the disk before this answer is sent.
        self.actions.push(Action::Persist);
        self.answer_when_durable(
            peer,
            ConsensusMessage::Agreed { version, store: self.store(), first, registers: agreed },
        );
        // This voter or the peer missed the last value. Ask all voters to accept that value again.
        for register in outdated.iter().take(REPAIRED_AT_ONCE) {
            self.propose_to_register(register, QuorumRequest::Reaccept, cx);
        }
        if peer != self.id.node && self.sweep.pass.is_none() {
            // Another voter frees registers now. Wait until it is done.
            self.sweep.pass_us = self.sweep.pass_us.max(cx.now.mono_us + PASS_US);
        }
    }

    /// True if both nodes are voters, `version` is the current version of the voters, and no change of voters is
    /// pending.
    fn may_sweep(&self, peer: &NodeId, version: u64) -> bool {
        let voters = self.voters.as_ref().filter(|voters| voters.version == version && voters.next.is_none());
        voters.is_some_and(|voters| voters.contains(&self.own_voter()) && voters.with_node(peer).next().is_some())
    }

    /// Handles a voter's answer to `IdleRegister`. `first` is the first register of the question.
    pub(super) fn on_agreed(
        &mut self,
        voter: Voter,
        version: u64,
        first: &str,
        registers: Vec<String>,
        cx: &ConsensusContext<'_>,
    ) {
        let Some(voters) = self.voters.clone().filter(|voters| voters.version == version && voters.contains(&voter))
        else {
            return;
        };
        // A late answer can belong to an earlier question.
        let is_asked = |pass: &&mut SweepPass| pass.asked.first().is_some_and(|idle| idle.register == first);
        let Some(pass) = self.sweep.pass.as_mut().filter(is_asked) else { return };
        pass.agreed.insert(voter, registers.into_iter().collect());
        if !voters.set.iter().all(|voter| pass.agreed.contains_key(voter)) {
            return;
        }
        let is_agreed = |idle: &IdleRegister| pass.agreed.values().all(|agreed| agreed.contains(&idle.register));
        let registers: Vec<IdleRegister> = std::mem::take(&mut pass.asked).into_iter().filter(is_agreed).collect();
        if !registers.is_empty() {
            self.send_to_voters(&voters, &ConsensusMessage::Free { version, registers }, cx);
        }
        self.scan_idle_registers(&voters, cx);
    }

    /// Removes the registers on which all voters agreed, if they are still idle here.
    pub(super) fn on_free(
        &mut self,
        peer: NodeId,
        version: u64,
        registers: &[IdleRegister],
        cx: &ConsensusContext<'_>,
    ) {
        if !self.may_sweep(&peer, version) {
            return;
        }
        let settled = self.settled_clock(cx);
        let would_warn =
            |lock: Lock| lock.handover.warning.is_some() || lock.held.is_some() && !cx.overview.away.is_empty();
        let mut lost_warnings = 0;
        for theirs in registers {
            let ours = self.idle(&theirs.register, theirs.is_decided, &settled, cx);
            if ours.is_some_and(|ours| ours.value.is_none() || ours.value == theirs.value) {
                let plain = self.acceptor.get(&theirs.register).filter(|_| !theirs.is_decided);
                let lock = plain.and_then(|held| held.document_register()).map(|register| register.lock);
                lost_warnings += usize::from(lock.is_some_and(would_warn));
                self.remove_register(&theirs.register);
            }
        }
        if lost_warnings > 0 {
            tracing::warn!(
                locks = lost_warnings,
                "too many locks have dead holders, so the next holders of some will not be warned of missing writes. \
                 Start or evict the members that are away"
            );
        }
        self.actions.push(Action::Persist);
    }

    /// True if this voter has more than half of the maximum number of registers.
    pub(super) fn has_many_registers(&self, cx: &ConsensusContext<'_>) -> bool {
        self.acceptor.len() > cx.config.limits.registers_max / 2
    }
}

/// A write that a lock's handover names, and that the settled clock does not cover.
struct UnsettledWrite {
    /// True if a holder has made the write, and has not just read it.
    is_own: bool,
    /// The node of the replica that took the write. `None` if this voter does not know that replica.
    node: Option<NodeId>,
}

impl UnsettledWrite {
    /// True if this is a holder's write, and its node may still deliver it.
    fn may_arrive(&self, cx: &ConsensusContext<'_>) -> bool {
        self.is_own && self.node.is_none_or(|node| !cx.members.is_gone_for_good(&node))
    }
}

fn unsettled_writes(handover: &Handover, settled: &Clock, cx: &ConsensusContext<'_>) -> Vec<UnsettledWrite> {
    let replica_table = cx.state.replica_table();
    let mut unsettled = Vec::new();
    for entry in &handover.writes.entries {
        let dot = replica_table.dot_of_session_entry(entry);
        if dot.is_some_and(|dot| settled.covers(dot)) {
            continue;
        }
        let node = dot.map(|dot| replica_table.id(dot.slot()).node);
        unsettled.push(UnsettledWrite { is_own: entry.is_own, node });
    }
    unsettled
}

fn covers_cell(clock: &Clock, cell: CellRef<'_>) -> bool {
    cell.entries().all(|entry| clock.covers(entry.dot))
}

fn covers_decisions(clock: &Clock, document: &Document) -> bool {
    decided_cells(document).all(|(_, cell)| covers_cell(clock, cell))
}

/// True if no decided field of the register remains to be written into the document.
fn is_published(guard: &DocumentRegister, document: &Document, cx: &ConsensusContext<'_>) -> bool {
    guard.fields.iter().all(|(field, decided)| {
        let decided = quorum::DecidedEntry { version: decided.version, value: decided.value.as_deref() };
        plan_decided(document, cx.state.replica_table(), field, &decided).is_none()
    })
}

/// True if a user's document has an older decision than its register. A deletion may have missed that entry, and a
/// concurrent put would make it visible again, so the register must stay to correct it.
fn could_revive_old_decision(
    name: &str,
    document: &Document,
    register: &DocumentRegister,
    cx: &ConsensusContext<'_>,
) -> bool {
    let is_older_in_document = |(field, decided): (&str, &RegisterField)| {
        latest_decision(document, cx.state.replica_table(), field).is_some_and(|entry| entry.version < decided.version)
    };
    collections::find(collection_of(name)).is_none() && register.fields.iter().any(is_older_in_document)
}

/// True if the decided fields stay although their document is deleted.
fn is_kept(name: &str, guard: &DocumentRegister, cx: &ConsensusContext<'_>) -> bool {
    match name.split_once('/') {
        // A node that lacks the deletion can still use its right.
        Some(("capacity", _)) => {
            holders_of_rights(guard).any(|node| cx.overview.away.contains(&node) || cx.members.has_expired(&node))
        }
        Some(("members", id)) => !id.parse().is_ok_and(|node| cx.members.is_forgotten(&node)),
        other => matches!(other, Some(("replicas", _))),
    }
}

/// The nodes with a right in the register of a worker's capacity.
fn holders_of_rights(guard: &DocumentRegister) -> impl Iterator<Item = NodeId> {
    let values = guard.fields.iter().filter_map(|(_, decided)| Value::decode(decided.value.as_deref()?).ok());
    let rights = values.filter_map(|escrow| escrow.into_json().get("rights")?.as_object().cloned()).flatten();
    rights.filter_map(|(replica, _)| Some(replica.parse::<ReplicaId>().ok()?.node))
}
