//! The replica's interface to the records of its past: the [`archive`](crate::history::archive) of old ops, checkpoints
//! (backups of the whole state), and the audit log.

use std::sync::Arc;

use super::lend;
use crate::clock::{HybridTime, NodeId};
use crate::engine::audit::{Audit, ChainImportError};
use crate::engine::checkpoint::{self, CheckpointError, CheckpointMark, ShippingBaseline};
use crate::engine::message::Message;
use crate::engine::past::ClockReports;
use crate::engine::paxos::Registers;
use crate::engine::{Deferred, Mutant, Now, Replica};
use crate::history::archive::{ArchiveContext, ArchiveMutant, LiveStateInfo, LiveStateSnapshot};
use crate::history::audit::Imported;

impl Replica {
    /// The audit log of this node.
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Imports the exported chain of another node.
    pub fn import_audit(&mut self, text: &str, now: Now) -> Result<Imported, ChainImportError> {
        self.audit.import(text, &mut self.out).inspect(|_| self.finish_step(now))
    }

    /// The times up to which this node has heard from the members.
    pub fn clock_reports(&self) -> &ClockReports {
        &self.clock_reports
    }

    /// The other members that may still have unknown ops with stamps up to `at`.
    pub fn members_with_unknown_ops(&self, at: HybridTime) -> impl Iterator<Item = NodeId> {
        self.clock_reports.unreported_members(at, self.members(), self.own.id.node)
    }

    /// Asks the neighbours for a clock report that is later than `at`.
    pub fn request_clock_reports(&mut self, at: HybridTime, now: Now) {
        let _ = self.hybrid.observe(at, now.wall_ms);
        self.out.commit.expedite();
        let neighbours = Vec::from_iter(self.peers.established_ids());
        self.clock_reports.request_reports(&neighbours, self.consensus.electorate(), &mut lend!(links, self, now));
        self.finish_step(now);
    }

    /// Describes the committed state for the archive: its clock, its replicas, and the fields that have no history.
    pub fn live_state_info(&self) -> LiveStateInfo {
        let flaws = [
            (Mutant::AnyBase, ArchiveMutant::AnyBase),
            (Mutant::GapsIgnored, ArchiveMutant::GapsIgnored),
            (Mutant::ReplacedAcrossCells, ArchiveMutant::ReplacedAcrossCells),
            (Mutant::DiscardedReturn, ArchiveMutant::DiscardedReturn),
        ];
        LiveStateInfo {
            replica_table: self.state.replica_table().clone(),
            clock: self.disk.durable().clone(),
            omitted: self.schemas.omitted_fields(),
            mutant: flaws.into_iter().find(|(mutant, _)| self.config.planted(*mutant)).map(|(_, flaw)| flaw),
        }
    }

    /// The state, the trusted peers and the time, for the upkeep of the archive.
    pub fn archive_context(&self, now: Now) -> ArchiveContext {
        // A fenced replica is not trusted.
        let is_fenced = |id| {
            self.state.replica_table().slot(&id).is_some_and(|slot| self.fences.barring_state(slot, u64::MAX).is_some())
        };
        let trusted =
            self.peers.iter().filter(|(_, peer)| peer.established().is_some() && !peer.replica.is_some_and(is_fenced));
        let peers = trusted.map(|(node, _)| *node).collect();
        let repaired = self.out.statistics.entries_mended;
        let is_link_needed = self.sync.needs_link();
        ArchiveContext {
            live: self.live_state_info(),
            peers,
            is_link_needed,
            wall_ms: now.wall_ms,
            mono_ms: now.mono_ms(),
            repaired,
        }
    }

    /// The present state, as a base of the archive.
    pub fn base_snapshot(&self) -> Deferred<LiveStateSnapshot> {
        let live = LiveStateInfo { clock: self.state.clock().clone(), ..self.live_state_info() };
        let documents = self.state.snapshot();
        let latest = self.state.latest_stamp();
        Deferred::new(move || LiveStateSnapshot { live, documents: documents.finish(), latest })
    }

    /// Sends a message of the archive. Does nothing without an established link to the peer.
    pub fn send_for_archive(&mut self, peer: NodeId, message: &[u8]) {
        self.peers.send(peer, &Message::Archive(message), self.state.replica_table(), &mut self.out);
    }

    /// True if more than reports have changed since `baseline`. Then moves `baseline` to the present, unless a
    /// catch-up is being joined, which counts as a change.
    pub fn has_changed_since(&mut self, baseline: &mut ShippingBaseline) -> bool {
        self.state.join_stage().is_some() || baseline.advance(&mut self.change_log, &mut self.state, &self.schemas)
    }

    /// A checkpoint needs the writes of all members up to this time. The wall clock is not enough: if a member's clock
    /// is a little ahead, its old clock report would count as a new one.
    pub fn checkpoint_stamp(&mut self, now: Now) -> HybridTime {
        self.hybrid.stamp(now.wall_ms).max(HybridTime::end_of_ms(now.wall_ms))
    }

    /// Takes a snapshot of the changes since a mark. Without a valid mark, the snapshot is a full one. `registers` is
    /// the result of [`Replica::read_registers`], or `None` if no majority answered.
    pub fn checkpoint(
        &mut self,
        since: Option<&CheckpointMark>,
        registers: Option<Arc<Registers>>,
        now: Now,
    ) -> Result<Deferred<checkpoint::CheckpointSnapshot>, CheckpointError> {
        let token_max = self.consensus.token_max();
        checkpoint::CheckpointSnapshot::take(
            since,
            registers,
            token_max,
            &mut self.change_log,
            &mut lend!(data, self, now),
        )
    }
}
