//! Decides when to write to the disk.
//!
//! A commit makes all changes since the previous commit durable. Only one commit runs at a time, and new changes wait
//! for the next one (group commit). Now and then a commit also takes the changed pages, and ends its log file. Once
//! its record is synced, a flush writes these pages to the store. Later commits do not wait for the flush.
//!
//! In three cases, a commit skips the log and is a flush itself: the store is new, the node has just got its cluster,
//! or the changes exceed [`Limits::record_bytes`]. A large flush goes through a redo file. The commit is durable as
//! soon as this file is, and later commits use the log while the store takes the rows.
//!
//! At times the state cannot be committed: in the second stage of a join, while it must skip the log and no flush can
//! start, or while that flush runs. Commits then carry only this node's votes, so that leases do not expire. For this,
//! a commit that is too large for the log still leaves its votes there. So the log has no gap, and its later votes fit
//! the store with and without the flush.
//!
//! A *rewrite* is a flush that writes a whole new store from memory. It needs nothing of the old store or the log, so it
//! is the way out of a store that is damaged or mostly garbage, and it can take the place of writes that keep failing.

use std::collections::VecDeque;
use std::sync::Arc;

use super::replay::LoadedLog;
use crate::clock::{Clock, ClusterId, NodeId, Slot};
use crate::document::codec::ByteWriter;
use crate::engine::keys::ReplicaIdentity;
use crate::engine::limits::PERSIST_RETRY_MS;
use crate::engine::outbox::Outbox;
use crate::engine::paxos::{DeferredAnswer, StoreId};
use crate::engine::rows::journal::JournalChange;
use crate::engine::rows::keys::{CLUSTER, POSITION, RESTORED};
use crate::engine::rows::log::{LogAppend, LogFileHeader};
use crate::engine::rows::persist::{DiskWrite, Flush, Reclaim, StoreTree, StoreWrite, WriteBatch};
use crate::engine::state::{JoinStage, State};
use crate::engine::{Config, DiskWriteId, Event, Limits, Mutant, Now, Output};

/// The maximum number of flushed log files to keep. With one flush per minute, they cover almost three days.
const KEPT_FILES_MAX: usize = 4_096;
/// During a rewrite, the log may grow by at most this many times [`Limits::flush_bytes`] more than during a flush.
const REWRITE_FLUSHES_MAX: usize = 16;

/// The part of the replica that schedules commits to the write-ahead log and flushes to the store. It tracks the writes
/// in flight, repeats those that fail, and knows which ops are durable.
#[derive(Debug)]
pub struct Persistence {
    /// The clock of the state on this disk.
    durable: Clock,
    /// The size of the replica table at the last commit of the state.
    committed_replicas: usize,
    /// No commit starts while a restore prepares the state.
    is_paused: bool,
    next_write_id: u64,
    /// The writes that the disk has not confirmed yet.
    in_flight: Vec<InFlightWrite>,
    /// The header of the current log file. `None` until the first commit of a new store.
    header: Option<LogFileHeader>,
    /// The number of the next commit.
    next: u64,
    /// The store contains all commits below this number.
    flushed: u64,
    /// The time of the next flush, in ms. `None` if there was no commit since the last flush.
    flush_due_ms: Option<u64>,
    /// The row changes that are in the log, but not yet in the store.
    rows: Vec<StoreWrite>,
    /// The log files, oldest first.
    files: VecDeque<LogFile>,
    /// Covers the ops that this node wrote before this start.
    earlier: Clock,
    /// What the next flush must do beside its usual work.
    reclaim: Reclaim,
    /// The additional room of the log during the last rewrite.
    rewrite_log_bytes: usize,
    /// True from a failed commit until a commit succeeds.
    has_commit_failed: bool,
    /// The id of the checkpoint from which the store was restored.
    restored_from: Option<String>,
}

#[derive(Debug)]
struct LogFile {
    first: u64,
    bytes: usize,
    /// This replica's seq at the end of the file.
    own_seq: u64,
}

/// A write that was handed to the disk, and that the disk has not confirmed yet.
#[derive(Debug)]
struct InFlightWrite {
    write_id: DiskWriteId,
    write: DiskWrite,
    /// The number of the last commit in the write.
    number: u64,
    commit: Option<PendingCommit>,
    has_failed: bool,
    /// The time of the next attempt, in ms. `None` while the disk works on the write.
    retry_ms: Option<u64>,
}

impl InFlightWrite {
    /// The flush that this write is, or that follows it.
    fn flush(&self) -> Option<&Flush> {
        match &self.write {
            DiskWrite::Flush(flush) => Some(flush),
            DiskWrite::Append(_) => self.commit.as_ref()?.flush.as_ref(),
        }
    }

    fn is_rewrite(&self) -> bool {
        self.flush().is_some_and(|flush| flush.is_rewrite)
    }

    /// The record of the commit, or nothing for a flush that follows its commit.
    fn record(&self) -> &[u8] {
        match &self.write {
            DiskWrite::Flush(flush) => &flush.record,
            DiskWrite::Append(append) => &append.record,
        }
    }

    /// True if commits of votes alone need not wait for this write.
    fn lets_votes_pass(&self) -> bool {
        self.commit.is_none() || matches!(&self.write, DiskWrite::Flush(flush) if flush.are_votes_logged)
    }
}

pub(in crate::engine) struct PersistenceContext<'a> {
    pub now: Now,
    pub config: &'a Config,
    pub own: &'a ReplicaIdentity,
    /// The id of the cluster, also before it is on the disk.
    pub cluster: Option<ClusterId>,
    pub state: &'a mut State,
    pub out: &'a mut Outbox,
}

/// What a flush needs to know from other parts of the replica: the stable clock, which decides which log files can be
/// deleted, and the id under which this node votes. Few commits have a flush, so the clock is computed on demand.
pub(in crate::engine) struct FlushInfo<'a> {
    /// Returns the stable clock, given the durable clock and the state.
    pub stable: &'a dyn Fn(&Clock, &State) -> Clock,
    /// Adds all rows of the other parts that a rewrite must take from memory.
    pub add_all_rows: &'a dyn Fn(&mut WriteBatch),
    pub acceptor: StoreId,
}

/// What other parts of the replica have put off until a commit is durable, such as the answers of this node as a voter.
/// They hand it in with the commit, and get it back when the disk has confirmed the commit.
#[derive(Debug, Default)]
pub(in crate::engine) struct AfterCommit {
    /// True if the commit stores the id of the cluster.
    pub cluster: bool,
    /// The index of the newest audit record in the commit.
    pub audit: Option<u64>,
    /// This node's answers as a voter.
    pub answers: Vec<DeferredAnswer>,
    /// The number of commits so far in which this node, as a voter, has changed a register.
    pub votes: u64,
    /// True if a vote confirms writes of this commit, so that it must not reach the disk without them.
    pub votes_need_state: bool,
}

impl AfterCommit {
    /// Takes over the work that has waited for an earlier commit, which has failed.
    fn take_over(&mut self, mut earlier: Self) {
        self.audit = self.audit.max(earlier.audit);
        earlier.answers.append(&mut self.answers);
        self.answers = earlier.answers;
    }

    /// Takes the part that waits only for the votes.
    fn take_votes(&mut self) -> Self {
        Self { answers: std::mem::take(&mut self.answers), votes: self.votes, ..Self::default() }
    }
}

/// A commit that is on its way to the disk, with what happens once it is durable: `clock` becomes the durable clock,
/// the waiting work is released, and the flush, if any, starts.
#[derive(Debug)]
struct PendingCommit {
    /// `None` if the commit has only votes.
    clock: Option<Clock>,
    after_commit: AfterCommit,
    /// The store must not get ahead of the log, so this flush waits for the record.
    flush: Option<Flush>,
}

impl Persistence {
    /// Call this before the first change of `state`.
    pub(in crate::engine) fn new(state: &mut State, log: LoadedLog, node: NodeId, limits: &Limits) -> Self {
        state.restart_journal(limits.record_bytes);
        let next = log.next.map_or(1, |header| header.first);
        let files = log.files.into_iter().filter(|(first, _)| *first < next);
        Self {
            durable: state.clock().clone(),
            committed_replicas: state.replica_table().len(),
            is_paused: log.is_restoring,
            next_write_id: 1,
            in_flight: Vec::new(),
            header: log.next,
            next,
            flushed: next - log.replayed,
            flush_due_ms: (log.replayed > 0).then_some(0),
            rows: log.rows,
            files: files.map(|(first, bytes)| LogFile { first, bytes, own_seq: 0 }).collect(),
            earlier: state.clock().iter().filter(|(slot, _)| state.replica_table().id(*slot).node == node).collect(),
            reclaim: Reclaim::default(),
            rewrite_log_bytes: 0,
            has_commit_failed: false,
            restored_from: log.restored_from,
        }
    }

    fn current_file_bytes(&self) -> usize {
        let is_current = |file: &&LogFile| self.header.is_some_and(|header| header.first == file.first);
        self.files.back().filter(is_current).map_or(0, |file| file.bytes)
    }

    fn record_append(&mut self, append: &LogAppend, own_seq: u64) {
        match self.files.back_mut() {
            Some(file) if !append.starts_file() => {
                file.bytes += append.bytes();
                file.own_seq = own_seq;
            }
            _ => self.files.push_back(LogFile { first: append.number, bytes: append.bytes(), own_seq }),
        }
    }

    /// True if there are changes and the disk is ready for them. `has_answers` is true if answers of this voter wait
    /// for the commit.
    pub(in crate::engine) fn is_commit_due(&self, has_answers: bool, cx: &mut PersistenceContext<'_>) -> bool {
        let is_touched = cx.out.commit.is_due(cx.now);
        if self.is_paused {
            return false;
        }
        if self.reclaim.store && self.can_flush(cx) {
            return true;
        }
        // Only one commit runs at a time. The changes that come meanwhile share the next one.
        if self.is_committing() && !(has_answers && self.in_flight.iter().all(InFlightWrite::lets_votes_pass)) {
            return false;
        }
        if !is_touched && !self.is_flush_due(cx) {
            return false;
        }
        if self.in_flight.is_empty() {
            return true;
        }
        // If the store falls behind, commits wait for it. This limits the size of the log. Votes get more room, so
        // that leases do not expire meanwhile.
        let file_bytes_max = cx.config.limits.flush_bytes * if has_answers { 4 } else { 2 };
        self.bytes_behind_flush() < file_bytes_max
    }

    fn is_committing(&self) -> bool {
        self.in_flight.iter().any(|running| running.commit.is_some())
    }

    /// The size of the records that have come since the running flush began. A rewrite takes longer than other flushes,
    /// so some of them do not count then. Otherwise it would stop the writers of a large state.
    fn bytes_behind_flush(&self) -> usize {
        let is_rewriting = self.in_flight.iter().any(|running| running.is_rewrite() && !running.has_failed);
        self.current_file_bytes().saturating_sub(if is_rewriting { self.rewrite_log_bytes } else { 0 })
    }

    /// False if the state must wait for the end of a join or for an earlier commit, or must skip the log while no flush
    /// can start.
    pub(in crate::engine) fn can_commit(&self, cx: &PersistenceContext<'_>) -> bool {
        let can_append = self.log_file(cx).is_some() && !self.is_committing();
        cx.state.join_stage() != Some(JoinStage::Revealed) && (can_append || self.can_flush(cx))
    }

    fn can_flush(&self, cx: &PersistenceContext<'_>) -> bool {
        let gives_way = |running: &InFlightWrite| self.reclaim.store && running.retry_ms.is_some();
        self.in_flight.iter().all(gives_way)
            && (cx.state.join_stage().is_none() || cx.config.planted(Mutant::HalfJoinedFlushed))
    }

    fn is_flush_due(&self, cx: &PersistenceContext<'_>) -> bool {
        self.can_flush(cx)
            && (self.current_file_bytes() >= cx.config.limits.flush_bytes
                || cx.state.needs_flush()
                || self.flush_due_ms.is_some_and(|due_ms| due_ms <= cx.now.mono_ms()))
    }

    /// Makes a flush due. Returns the number of its commit.
    pub(in crate::engine) fn request_flush(&mut self) -> u64 {
        self.flush_due_ms = Some(0);
        self.next
    }

    /// Like [`Self::request_flush`], and the flush also does this.
    pub(in crate::engine) fn request_reclaim(&mut self, reclaim: Reclaim) {
        self.reclaim.log |= reclaim.log;
        self.reclaim.store |= reclaim.store;
        self.request_flush();
    }

    /// Gives up the failed writes, because a rewrite follows. It keeps their rows for the trees that the rewrite does not
    /// take from memory. Returns the records of the failed commits, and what has waited for them.
    fn give_up_failed_writes(&mut self) -> Option<(Vec<u8>, AfterCommit)> {
        let failed = std::mem::take(&mut self.in_flight);
        let rows = failed.iter().filter_map(InFlightWrite::flush).flat_map(|flush| &flush.rows.writes);
        self.rows.splice(..0, rows.filter(|row| row.tree != StoreTree::Cells).cloned());
        let mut given_up: Option<(Vec<u8>, AfterCommit)> = None;
        for mut failed in failed {
            let Some(mut commit) = failed.commit.take() else { continue };
            let (records, after_commit) = given_up.get_or_insert_default();
            records.extend_from_slice(failed.record());
            commit.after_commit.take_over(std::mem::take(after_commit));
            *after_commit = commit.after_commit;
        }
        given_up
    }

    /// Allows commits, after a restore has prepared the state.
    pub(in crate::engine) fn resume(&mut self) {
        self.is_paused = false;
    }

    /// The file for the next commit. `None` if the commit must skip the log.
    fn log_file(&self, cx: &PersistenceContext<'_>) -> Option<LogFileHeader> {
        self.log_file_for_votes(cx).filter(|_| cx.state.journal().is_recording())
    }

    /// The file for [`Self::commit_votes`]. Log files name their cluster, so the store must learn a new id first.
    pub(in crate::engine) fn log_file_for_votes(&self, cx: &PersistenceContext<'_>) -> Option<LogFileHeader> {
        self.header.filter(|header| header.cluster == cx.cluster)
    }

    /// Starts a commit of this voter's `rows`, which leaves the state on the disk as it is.
    pub(in crate::engine) fn commit_votes(
        &mut self,
        file: LogFileHeader,
        rows: WriteBatch,
        after_commit: AfterCommit,
        cx: &mut PersistenceContext<'_>,
    ) {
        let append = self.append_votes(file, &rows, cx);
        let number = self.take_number(rows, cx);
        self.start_write(append, number, Some(PendingCommit { clock: None, after_commit, flush: None }), cx);
    }

    /// Makes the next record of the log from the votes among `rows`. It has no checksum, because a start may replay it
    /// on the state before a running flush, or on the state after it.
    fn append_votes(&mut self, file: LogFileHeader, rows: &WriteBatch, cx: &PersistenceContext<'_>) -> DiskWrite {
        let mut record = ByteWriter::new();
        // The rows can name these replicas by their slots. The state's own record will repeat them, which does no harm.
        for slot in self.committed_replicas..cx.state.replica_table().len() {
            JournalChange::Replica(*cx.state.replica_table().id(Slot(slot as u32))).write(&mut record);
        }
        // The log takes no empty record.
        JournalChange::Replica(cx.own.id).write(&mut record);
        write_rows(rows.writes.iter().filter(|row| row.tree == StoreTree::Ballots), &mut record);
        let append = LogAppend { file, number: self.next, record: record.bytes };
        self.record_append(&append, self.durable.get(cx.own.slot));
        DiskWrite::Append(Arc::new(append))
    }

    /// Returns the number of a new commit, and keeps its rows for the next flush.
    fn take_number(&mut self, mut rows: WriteBatch, cx: &PersistenceContext<'_>) -> u64 {
        self.rows.append(&mut rows.writes);
        self.flush_due_ms.get_or_insert(cx.now.mono_ms() + cx.config.limits.flush_ms);
        self.next += 1;
        self.next - 1
    }

    /// Starts a commit of all changes so far. `rows` are the changed rows that are not part of the state.
    pub(in crate::engine) fn start_commit(
        &mut self,
        rows: WriteBatch,
        mut after_commit: AfterCommit,
        info: &FlushInfo<'_>,
        cx: &mut PersistenceContext<'_>,
    ) {
        let own_seq = cx.state.clock().get(cx.own.slot);
        let mut file = self.log_file(cx);
        let mut file_for_votes =
            self.log_file_for_votes(cx).filter(|_| file.is_none() && !after_commit.votes_need_state);
        let with_flush = self.is_flush_due(cx);
        let mut record = cx.state.restart_journal(cx.config.limits.record_bytes).unwrap_or_default();
        if with_flush && let Some((earlier_record, earlier)) = self.give_up_failed_writes() {
            // The log lacks that commit, so it cannot take this one.
            file = file.filter(|_| cx.config.planted(Mutant::FailedCommitSkipped));
            file_for_votes = None;
            if file.is_none() {
                record.bytes.splice(..0, earlier_record);
            }
            after_commit.take_over(earlier);
        }
        if file.is_some() {
            write_rows(&rows.writes, &mut record);
        }
        JournalChange::End { at_ms: cx.now.wall_ms, checksum: cx.state.checksum() }.write(&mut record);
        let votes = file_for_votes.map(|file| self.append_votes(file, &rows, cx));
        self.committed_replicas = cx.state.replica_table().len();
        cx.out.commit.on_commit(cx.now);
        let number = self.take_number(rows, cx);
        let (write, flush) = match file {
            Some(file) => {
                let append = LogAppend { file, number, record: record.bytes };
                self.record_append(&append, own_seq);
                let flush = if with_flush { Some(self.take_flush(info, cx)) } else { None };
                (DiskWrite::Append(Arc::new(append)), flush)
            }
            None => {
                let flush = self.take_flush(info, cx);
                let flush = Flush { is_commit: true, are_votes_logged: votes.is_some(), record: record.bytes, ..flush };
                match votes {
                    Some(votes) => (votes, Some(flush)),
                    None => (DiskWrite::Flush(Arc::new(flush)), None),
                }
            }
        };
        let clock = cx.state.clock().clone();
        if cx.config.planted(Mutant::AckBeforeDisk) {
            self.durable = clock.clone();
            cx.out.emit(Event::Durable { seq: own_seq });
        }
        let commit = PendingCommit { clock: Some(clock), after_commit, flush };
        self.start_write(write, number, Some(commit), cx);
    }

    /// Takes everything that the store lacks. The next record starts a new file.
    fn take_flush(&mut self, info: &FlushInfo<'_>, cx: &mut PersistenceContext<'_>) -> Flush {
        let stable = (info.stable)(&self.durable, cx.state);
        let reclaim = std::mem::take(&mut self.reclaim);
        if reclaim.log {
            self.files.clear();
        }
        let is_rewrite = reclaim.store || cx.config.hooks.takes_rare_path();
        let mut flush = Flush { is_rewrite, keep_from: self.forget_log_files(&stable, cx), ..Flush::default() };
        let store = self.header.map_or(cx.own.id.incarnation.0, |header| header.store);
        let header = LogFileHeader { store, acceptor: info.acceptor.0, first: self.next, cluster: cx.cluster };
        self.header = Some(header);
        self.flush_due_ms = None;
        flush.rows.writes = std::mem::take(&mut self.rows);
        flush.rows.put(StoreTree::Meta, POSITION, header.encode());
        if let Some(cluster) = &cx.cluster {
            flush.rows.put(StoreTree::Meta, CLUSTER, cluster.0);
        }
        if let Some(checkpoint) = &self.restored_from {
            flush.rows.put(StoreTree::Meta, RESTORED, checkpoint.as_str());
        }
        if is_rewrite {
            (info.add_all_rows)(&mut flush.rows);
            self.rewrite_log_bytes = (cx.state.bytes() / 2).min(REWRITE_FLUSHES_MAX * cx.config.limits.flush_bytes);
        }
        cx.state.take_rows(&mut flush);
        if cx.config.planted(Mutant::PagesNotWritten) && header.first.is_multiple_of(2) {
            flush.pages.clear();
        }
        flush
    }

    /// Returns the name of the oldest log file to keep after a flush. The node keeps a file until every member has
    /// received the node's own batches in that file. So the node can still send these batches if its store gets
    /// damaged.
    fn forget_log_files(&mut self, stable: &Clock, cx: &PersistenceContext<'_>) -> u64 {
        let mut bytes = self.log_bytes();
        while let Some(file) = self.files.front() {
            let is_stable = stable.covers_all(&self.earlier) && stable.get(cx.own.slot) >= file.own_seq;
            if !is_stable && bytes <= cx.config.limits.kept_log_bytes && self.files.len() <= KEPT_FILES_MAX {
                return file.first;
            }
            bytes -= file.bytes;
            self.files.pop_front();
        }
        self.next
    }

    fn start_write(
        &mut self,
        write: DiskWrite,
        number: u64,
        commit: Option<PendingCommit>,
        cx: &mut PersistenceContext<'_>,
    ) {
        let ticket = DiskWriteId(self.next_write_id);
        self.next_write_id += 1;
        cx.out.push(Output::Persist { ticket, write: write.clone() });
        self.in_flight.push(InFlightWrite {
            write_id: ticket,
            write,
            number,
            commit,
            has_failed: false,
            retry_ms: None,
        });
    }

    pub(in crate::engine) fn on_persisted(
        &mut self,
        ticket: DiskWriteId,
        cx: &mut PersistenceContext<'_>,
    ) -> Option<AfterCommit> {
        let at = self.in_flight.iter().position(|running| running.write_id == ticket)?;
        let done = self.in_flight.remove(at);
        if let DiskWrite::Flush(_) = done.write {
            self.flushed = done.number + 1;
            cx.out.statistics.flushes += 1;
        }
        done.commit.map(|commit| self.on_committed(commit, done.number, cx))
    }

    pub(in crate::engine) fn on_redo_synced(
        &mut self,
        ticket: DiskWriteId,
        cx: &mut PersistenceContext<'_>,
    ) -> Option<AfterCommit> {
        let running = self.in_flight.iter_mut().find(|running| running.write_id == ticket)?;
        let commit = running.commit.take()?;
        let number = running.number;
        Some(self.on_committed(commit, number, cx))
    }

    fn on_committed(&mut self, mut commit: PendingCommit, number: u64, cx: &mut PersistenceContext<'_>) -> AfterCommit {
        if let Some(flush) = commit.flush.take_if(|flush| flush.is_commit) {
            // The record had only the votes. The rest of the commit waits for its flush.
            let votes = commit.after_commit.take_votes();
            self.start_write(DiskWrite::Flush(Arc::new(flush)), number, Some(commit), cx);
            return votes;
        }
        cx.out.statistics.commits += 1;
        let is_failing = self.in_flight.iter().any(|running| running.has_failed && running.commit.is_some());
        if self.has_commit_failed && !is_failing {
            self.has_commit_failed = false;
            cx.out.emit(Event::StorageRecovered);
        }
        if let Some(clock) = commit.clock {
            let before = std::mem::replace(&mut self.durable, clock).get(cx.own.slot);
            let seq = self.durable.get(cx.own.slot);
            if seq > before {
                cx.out.emit(Event::Durable { seq });
            }
        }
        if let Some(mut flush) = commit.flush {
            if cx.config.planted(Mutant::StoreAheadOfLog) {
                cx.state.take_rows(&mut flush);
            }
            self.start_write(DiskWrite::Flush(Arc::new(flush)), number, None, cx);
        }
        commit.after_commit
    }

    pub(in crate::engine) fn on_persist_failed(
        &mut self,
        ticket: DiskWriteId,
        reason: String,
        cx: &mut PersistenceContext<'_>,
    ) {
        let Some(failed) = self.in_flight.iter_mut().find(|running| running.write_id == ticket) else { return };
        failed.has_failed = true;
        self.has_commit_failed |= failed.commit.is_some();
        failed.retry_ms = Some(cx.now.mono_ms() + PERSIST_RETRY_MS);
        cx.out.emit(Event::StorageFailed { reason });
    }

    /// Repeats failed writes, with the same contents.
    pub(in crate::engine) fn retry_failed(&mut self, cx: &mut PersistenceContext<'_>) {
        let retry = |failed: &mut InFlightWrite| {
            failed.retry_ms.take_if(|at_ms| *at_ms <= cx.now.mono_ms())?;
            Some(Output::Persist { ticket: failed.write_id, write: failed.write.clone() })
        };
        let retries: Vec<Output> = self.in_flight.iter_mut().filter_map(retry).collect();
        for retry in retries {
            cx.out.push(retry);
        }
    }

    /// True if the store contains the commit with this number.
    pub fn is_flushed(&self, commit: u64) -> bool {
        commit < self.flushed
    }

    /// The size of the log. Files that a running flush will delete do not count.
    pub fn log_bytes(&self) -> usize {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// The size of the changes that wait for the disk to finish its work. At twice [`Limits::flush_bytes`], commits
    /// stop, so slow the writers down before that. `usize::MAX` if the next commit must skip the log.
    pub fn backlog_bytes(&self, state: &State) -> usize {
        let is_flushing = self.in_flight.iter().any(|running| matches!(running.write, DiskWrite::Flush(_)));
        match state.journal().is_recording() {
            true => state.journal().bytes() + if is_flushing { self.bytes_behind_flush() } else { 0 },
            false => usize::MAX,
        }
    }

    /// The ops on this disk.
    pub fn durable(&self) -> &Clock {
        &self.durable
    }

    /// True from a failed commit until a commit succeeds. A failed flush leaves the log working.
    pub fn has_commit_failed(&self) -> bool {
        self.has_commit_failed
    }

    /// True if a rewrite is due or runs. One that has failed does not count.
    pub fn is_rewriting(&self) -> bool {
        self.reclaim.store || self.in_flight.iter().any(|running| running.is_rewrite() && !running.has_failed)
    }

    /// True from a failed write until its repetition succeeds, or a rewrite takes its place.
    pub fn has_storage_failed(&self) -> bool {
        self.in_flight.iter().any(|running| running.has_failed)
    }
}

fn write_rows<'a>(rows: impl IntoIterator<Item = &'a StoreWrite>, record: &mut ByteWriter) {
    for StoreWrite { tree, key, value } in rows {
        JournalChange::Row { tree: *tree, key, value: value.as_deref() }.write(record);
    }
}
