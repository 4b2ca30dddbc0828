//! The replica's side of a commit, which makes all changes so far durable. The replica gathers the rows that its parts
//! need to store, starts the write to the disk, and tells the parts when it is durable.

use super::lend;
use crate::clock::Clock;
use crate::engine::consensus::Consensus;
use crate::engine::disk::persistence::{AfterCommit, FlushInfo, Persistence};
use crate::engine::members::MembershipView;
use crate::engine::members::link::report_durable;
use crate::engine::rows::persist::{Reclaim, WriteBatch};
use crate::engine::state::State;
use crate::engine::{Event, Mutant, Now, Replica};

impl Replica {
    /// The writes to the log and to the store.
    pub fn disk(&self) -> &Persistence {
        &self.disk
    }

    /// Commits the writes and the batches of peers that nobody has waited for, without the usual pause. Call this before
    /// you wait until they are durable.
    pub fn commit_now(&mut self, now: Now) {
        self.out.commit.expedite();
        self.commit_own_writes(now);
    }

    /// Like [`Replica::commit_now`], but the batches of peers alone start no commit.
    pub fn commit_own_writes(&mut self, now: Now) {
        if !self.group.is_empty() {
            self.group.end_hold();
            self.out.commit.request();
        }
        self.finish_step(now);
    }

    /// Starts a flush as soon as possible. Pass the result to [`Persistence::is_flushed`] to learn when it is done.
    pub fn flush_store(&mut self, now: Now) -> u64 {
        let commit = self.disk.request_flush();
        // The flush waits for a join, but the log can take the writes at once.
        self.out.commit.request();
        self.finish_step(now);
        commit
    }

    /// Starts to drop the tombstones: a member that lacks them then compares its whole state.
    pub fn drop_tombstones(&mut self, now: Now) {
        if self.state.counts().tombstones == 0 {
            return;
        }
        let floor = self.disk.durable().clone();
        self.collector.raise_to(&floor, &mut lend!(data, self, now));
        self.finish_step(now);
    }

    /// Like [`Replica::flush_store`], and frees space on the disk, or repairs the store.
    pub fn reclaim_disk(&mut self, reclaim: Reclaim, now: Now) {
        self.disk.request_reclaim(reclaim);
        self.finish_step(now);
    }

    /// Starts a commit if there are changes and the disk is ready for them.
    pub(super) fn persist_if_due(&mut self, now: Now) {
        // If the changes are too large for the log, the votes reach the disk before them. So those that need them wait.
        let can_vote = self.consensus.holds_back_questions()
            && self.state.journal().is_recording()
            && self.consensus.can_answer_held_back(&lend!(consensus, self, now));
        if can_vote {
            self.out.commit.request();
        }
        if !self.disk.is_commit_due(can_vote || self.consensus.has_waiting_answers(), &mut lend!(disk, self, now)) {
            return;
        }
        // A stored clock must cover only whole batches.
        lend!(links, self, now).seal_open_batch(None);
        if self.disk.can_commit(&lend!(disk, self, now)) {
            if can_vote {
                self.with_consensus(now, Consensus::answer_held_back);
            }
            self.commit_all_changes(can_vote, now);
        } else if self.consensus.has_waiting_answers() {
            // The state must wait, but the votes need not.
            self.commit_only_votes(now);
        }
    }

    fn commit_only_votes(&mut self, now: Now) {
        let Some(file) = self.disk.log_file_for_votes(&lend!(disk, self, now)) else { return };
        let mut rows = WriteBatch::default();
        let answers = self.consensus.take_rows(&mut rows);
        let waiting = AfterCommit { answers, votes: self.consensus.written_votes(), ..AfterCommit::default() };
        self.disk.commit_votes(file, rows, waiting, &mut lend!(disk, self, now));
    }

    fn commit_all_changes(&mut self, votes_need_state: bool, now: Now) {
        let mut rows = WriteBatch::default();
        self.conflicts.take_rows(&mut rows);
        self.audit.take_rows(&mut rows);
        self.fences.take_rows(&mut rows);
        self.membership.take_rows(&mut rows);
        let answers = self.consensus.take_rows(&mut rows);
        let cluster = self.membership.chosen_cluster().is_some();
        let votes = self.consensus.written_votes();
        let waiting = AfterCommit { cluster, audit: self.audit.head(), answers, votes, votes_need_state };

        // Only a flush needs the stable clock, and only a rewrite needs all rows. So the disk asks for them on demand.
        let membership = &self.membership;
        let config = &self.config;
        let own = &self.own;
        let electorate = self.consensus.electorate();
        let peers = &self.peers;
        let stable = |durable: &Clock, state: &State| {
            MembershipView { membership, config, own, state, electorate, durable, peers }.stable_clock()
        };
        let add_all_rows = |rows: &mut WriteBatch| {
            if !config.planted(Mutant::RewriteLosesVotes) {
                self.consensus.add_all_rows(rows);
            }
            self.fences.add_all_rows(rows);
            membership.add_all_rows(rows);
        };
        let info = FlushInfo { stable: &stable, add_all_rows: &add_all_rows, acceptor: *electorate.store };
        self.disk.start_commit(rows, waiting, &info, &mut lend!(disk, self, now));
    }

    pub(super) fn on_committed(&mut self, waiting: AfterCommit, now: Now) {
        if let Some(index) = waiting.audit {
            self.audit.on_stored(index, &mut lend!(audit, self, now));
        }
        if waiting.cluster
            && let Some(cluster) = self.membership.on_cluster_stored()
        {
            self.out.emit(Event::ClusterKnown(cluster));
            // These links were opened before the cluster was known.
            for peer in self.peers.linked() {
                self.membership.greet(peer, &mut lend!(members, self, now));
                // If the peer is in another cluster, it refuses this hello.
                if self.peers.link_mut(&peer).is_some_and(|link| link.greeted) {
                    self.search_base(peer, None, now);
                }
            }
        }
        self.consensus.on_votes_stored(waiting.votes);
        report_durable(&mut lend!(members, self, now));
        self.clock_reports.apply_covered_reports(self.disk.durable(), self.membership.members());
        self.with_consensus(now, |consensus, cx| consensus.handle_persisted(waiting.answers, cx));
    }
}
