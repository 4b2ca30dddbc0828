//! Decides when to write to the disk.
//!
//! A commit makes all changes since the previous commit durable. Only one commit runs at a time, and new changes wait
//! for the next one (group commit). Now and then a commit also takes the changed pages, and ends its log file. Once
//! its record is synced, a flush writes these pages to the store. Later commits do not wait for the flush.
//!
//! In three cases, a commit skips the log and is a flush itself: the store is new, the node has just got its cluster,
//! or the changes exceed [`Limits::record_bytes`]. A large flush goes through a redo file. The commit is durable as
//! soon as this file is, and later commits use the log while the store takes the rows.

use std::collections::VecDeque;
use std::sync::Arc;

use super::journal::Change;
use super::log::{Append, Header};
use super::persist::{DiskWrite, Flush, StoreWrite, Tree, WriteBatch};
use super::replay::LoadedLog;
use super::rows::{CLUSTER, POSITION};
use crate::clock::{Clock, ClusterId, NodeId};
use crate::engine::consensus::Due;
use crate::engine::limits::PERSIST_RETRY_MS;
use crate::engine::state::State;
use crate::engine::{Event, Limits, Mutant, Now, Output, Replica, Ticket};

/// A flush is due when this many pages have changed. Small ops on many pages could otherwise make a huge flush.
const FLUSH_PAGES: usize = 16_384;
/// The maximum number of flushed log files to keep. With one flush per minute, they cover almost three days.
const KEPT_FILES_MAX: usize = 4_096;
/// Up to this number of members, each batch of a peer starts a commit at once.
const EAGER_MEMBERS: usize = 5;
/// Each further member adds this much to the pause before a commit that nobody waits for, in µs.
const LAZY_US_EACH: u64 = 40_000;
/// With this many members, the pause reaches its maximum of 1.4 s. Two syncs write about 16 KB.
const LAZY_MEMBERS_MAX: usize = 40;

#[derive(Debug)]
pub struct Persistence {
    /// The clock of the state on this disk.
    pub durable: Clock,
    touched: bool,
    /// The time of the commit for the batches of peers that nobody waits for, in µs.
    pub(in crate::engine) lazy_due_us: u64,
    /// The start of the last commit, in µs.
    committed_us: u64,
    /// No commit starts while a restore prepares the state.
    pub(in crate::engine) is_paused: bool,
    next_ticket: u64,
    /// The writes that the disk has not confirmed yet.
    running: Vec<Running>,
    /// The header of the current log file. `None` until the first commit of a new store.
    header: Option<Header>,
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
}

#[derive(Debug)]
struct LogFile {
    first: u64,
    bytes: usize,
    /// This replica's seq at the end of the file.
    own_seq: u64,
}

#[derive(Debug)]
struct Running {
    ticket: Ticket,
    write: DiskWrite,
    /// The number of the last commit in the write.
    number: u64,
    commit: Option<Commit>,
    has_failed: bool,
    /// The time of the next attempt, in ms. `None` while the disk works on the write.
    retry_ms: Option<u64>,
}

/// The consequences of a commit. They take effect when it is durable.
#[derive(Debug)]
struct Commit {
    clock: Clock,
    cluster: bool,
    /// The newest audit record.
    audit: Option<u64>,
    /// This node's answers as a voter.
    answers: Vec<Due>,
    /// The store must not get ahead of the log, so this flush waits for the record.
    flush: Option<Flush>,
}

impl Persistence {
    /// Call this before the first change of `state`.
    pub(in crate::engine) fn new(state: &mut State, log: LoadedLog, node: NodeId, limits: &Limits) -> Self {
        state.journal.restart(limits.record_bytes);
        let next = log.next.map_or(1, |header| header.first);
        let files = log.files.into_iter().filter(|(first, _)| *first < next);
        Self {
            durable: state.clock.clone(),
            touched: false,
            lazy_due_us: u64::MAX,
            committed_us: 0,
            is_paused: log.is_restoring,
            next_ticket: 1,
            running: Vec::new(),
            header: log.next,
            next,
            flushed: next - log.replayed,
            flush_due_ms: (log.replayed > 0).then_some(0),
            rows: log.rows,
            files: files.map(|(first, bytes)| LogFile { first, bytes, own_seq: 0 }).collect(),
            earlier: state.clock.iter().filter(|(slot, _)| state.replica_table.id(*slot).node == node).collect(),
        }
    }

    /// Call this after a change that the disk must store.
    pub fn touch(&mut self) {
        self.touched = true;
    }

    /// Call this if somebody has begun to wait for the batches of peers.
    pub fn hurry(&mut self) {
        self.touched |= std::mem::replace(&mut self.lazy_due_us, u64::MAX) != u64::MAX;
    }

    fn current_file_bytes(&self) -> usize {
        let is_current = |file: &&LogFile| self.header.is_some_and(|header| header.first == file.first);
        self.files.back().filter(is_current).map_or(0, |file| file.bytes)
    }

    fn note_append(&mut self, append: &Append, own_seq: u64) {
        match self.files.back_mut().filter(|_| !append.starts_file()) {
            Some(file) => (file.bytes, file.own_seq) = (file.bytes + append.bytes(), own_seq),
            None => self.files.push_back(LogFile { first: append.number, bytes: append.bytes(), own_seq }),
        }
    }
}

impl Replica {
    /// Call this after a change that nobody waits for. Each member writes a little all the time. In a large cluster, a
    /// sync for each of these batches would wear the disk out. Their authors have stored them already.
    pub(in crate::engine) fn touch_lazily(&mut self) {
        let members = self.members.present().take(LAZY_MEMBERS_MAX).skip(EAGER_MEMBERS).count() as u64;
        self.persistence.lazy_due_us = self.persistence.committed_us + members * LAZY_US_EACH;
    }

    /// Commits the batches of peers without the usual pause. Call this before you wait until they are durable.
    pub fn commit_now(&mut self, now: Now) {
        self.persistence.hurry();
        self.settle(now);
    }

    /// Starts a commit if there are changes and the disk is ready for them.
    pub(in crate::engine) fn persist_if_due(&mut self, now: Now) {
        if self.persistence.lazy_due_us <= now.mono_us {
            self.persistence.hurry();
        }
        let (disk, limits) = (&self.persistence, &self.config.limits);
        if disk.is_paused || disk.running.iter().any(|running| running.commit.is_some()) {
            return;
        }
        let (is_flushing, file_bytes) = (!disk.running.is_empty(), disk.current_file_bytes());
        let flush_is_due = !is_flushing
            && (file_bytes >= limits.flush_bytes
                || self.state.dirty.distinct_pages >= FLUSH_PAGES
                || disk.flush_due_ms.is_some_and(|due_ms| due_ms <= now.mono_ms()));
        // If the store falls behind, commits wait for it. This limits the size of the log. Votes get more room, so
        // that leases do not expire meanwhile.
        let file_bytes_max = limits.flush_bytes * if self.consensus.has_waiting_answers() { 4 } else { 2 };
        if !(disk.touched || flush_is_due) || is_flushing && file_bytes >= file_bytes_max {
            return;
        }
        // A stored clock must cover only whole batches.
        self.seal_group(None, now);
        if self.log_file().is_some() || !is_flushing {
            self.start_commit(flush_is_due, now);
        }
    }

    /// The file for the next commit. `None` if the commit must skip the log.
    fn log_file(&self) -> Option<Header> {
        // Log files name their cluster, so the store must learn a new id first.
        self.persistence.header.filter(|header| header.cluster == self.cluster && self.state.journal.is_recording())
    }

    fn start_commit(&mut self, with_flush: bool, now: Now) {
        let (mut rows, answers) = self.take_side_rows();
        let (number, own_seq) = (self.persistence.next, self.own_seq());
        let file = self.log_file();
        let mut record = self.state.journal.restart(self.config.limits.record_bytes).unwrap_or_default();
        for StoreWrite { tree, key, value } in rows.writes.iter().filter(|_| file.is_some()) {
            Change::Row { tree: *tree, key, value: value.as_deref() }.write(&mut record);
        }
        Change::End { at_ms: now.wall_ms, checksum: self.state.checksum() }.write(&mut record);
        let disk = &mut self.persistence;
        (disk.touched, disk.next) = (false, number + 1);
        (disk.lazy_due_us, disk.committed_us) = (u64::MAX, now.mono_us);
        disk.rows.append(&mut rows.writes);
        disk.flush_due_ms.get_or_insert(now.mono_ms() + self.config.limits.flush_ms);
        let (write, flush) = match file {
            Some(file) => {
                let append = Append { file, number, record: record.bytes };
                disk.note_append(&append, own_seq);
                (DiskWrite::Append(Arc::new(append)), with_flush.then(|| self.take_flush()))
            }
            None => {
                (DiskWrite::Flush(Arc::new(Flush { is_commit: true, record: record.bytes, ..self.take_flush() })), None)
            }
        };
        let clock = self.state.clock.clone();
        if self.config.hooks.planted(Mutant::AckBeforeDisk) {
            self.persistence.durable = clock.clone();
            self.emit(Event::Durable { seq: own_seq });
        }
        let commit = Commit { clock, cluster: self.cluster.is_some(), audit: self.audit.head(), answers, flush };
        self.start_write(write, number, Some(commit));
    }

    /// Takes the changed rows that are not part of the state, and the voter's answers that depend on them.
    fn take_side_rows(&mut self) -> (WriteBatch, Vec<Due>) {
        let mut rows = WriteBatch::default();
        let history = std::mem::take(&mut self.conflicts.rows);
        history.put.into_iter().for_each(|(key, row)| rows.put(Tree::History, key, row));
        history.remove.into_iter().for_each(|key| rows.remove(Tree::History, key));
        let audit = self.audit.rows.take().into_iter();
        rows.writes.extend(audit.map(|(key, value)| StoreWrite { tree: Tree::Audit, key, value }));
        self.fences.take_rows(&mut rows);
        self.data.take_rows(&mut rows);
        self.inheritance.take_rows(&mut rows);
        let answers = self.consensus.take_rows(&mut rows);
        (rows, answers)
    }

    /// Takes everything that the store lacks. The next record starts a new file.
    fn take_flush(&mut self) -> Flush {
        let mut flush = Flush { keep_from: self.forget_log_files(), ..Flush::default() };
        let disk = &mut self.persistence;
        let store = disk.header.map_or(self.id.incarnation.0, |header| header.store);
        let header = Header { store, acceptor: self.consensus.store().0, first: disk.next, cluster: self.cluster };
        (disk.header, disk.flush_due_ms) = (Some(header), None);
        flush.rows.writes = std::mem::take(&mut disk.rows);
        flush.rows.put(Tree::Meta, POSITION, header.encode());
        self.cluster.iter().for_each(|cluster| flush.rows.put(Tree::Meta, CLUSTER, cluster.0));
        self.state.take_rows(&mut flush);
        if self.config.hooks.planted(Mutant::PagesNotWritten) && header.first.is_multiple_of(2) {
            flush.pages.clear();
        }
        flush
    }

    /// Returns the name of the oldest log file to keep after a flush. The node keeps a file until every member has
    /// received the node's own batches in that file. So the node can still send these batches if its store gets
    /// damaged.
    fn forget_log_files(&mut self) -> u64 {
        let (stable, mut bytes) = (self.stable(), self.log_bytes());
        let disk = &mut self.persistence;
        while let Some(file) = disk.files.front() {
            let is_stable = stable.covers_all(&disk.earlier) && stable.get(self.slot) >= file.own_seq;
            if !is_stable && bytes <= self.config.limits.kept_log_bytes && disk.files.len() <= KEPT_FILES_MAX {
                return file.first;
            }
            bytes -= file.bytes;
            disk.files.pop_front();
        }
        disk.next
    }

    fn start_write(&mut self, write: DiskWrite, number: u64, commit: Option<Commit>) {
        let ticket = Ticket(self.persistence.next_ticket);
        self.persistence.next_ticket += 1;
        self.output(Output::Persist { ticket, write: write.clone() });
        self.persistence.running.push(Running { ticket, write, number, commit, has_failed: false, retry_ms: None });
    }

    pub(in crate::engine) fn on_persisted(&mut self, ticket: Ticket, now: Now) {
        let Some(at) = self.persistence.running.iter().position(|running| running.ticket == ticket) else { return };
        let done = self.persistence.running.remove(at);
        if done.has_failed && !self.storage_failed() {
            self.emit(Event::StorageRecovered);
        }
        if let DiskWrite::Flush(_) = done.write {
            self.persistence.flushed = done.number + 1;
            self.tally.flushes += 1;
        }
        if let Some(commit) = done.commit {
            self.on_committed(commit, done.number, now);
        }
    }

    pub(in crate::engine) fn on_redo_synced(&mut self, ticket: Ticket, now: Now) {
        let running = self.persistence.running.iter_mut().find(|running| running.ticket == ticket);
        if let Some((commit, number)) = running.and_then(|running| Some((running.commit.take()?, running.number))) {
            self.on_committed(commit, number, now);
        }
    }

    fn on_committed(&mut self, commit: Commit, number: u64, now: Now) {
        self.tally.commits += 1;
        let before = std::mem::replace(&mut self.persistence.durable, commit.clock).get(self.slot);
        let seq = self.persistence.durable.get(self.slot);
        if seq > before {
            self.emit(Event::Durable { seq });
        }
        if let Some(mut flush) = commit.flush {
            if self.config.hooks.planted(Mutant::StoreAheadOfLog) {
                self.state.take_rows(&mut flush);
            }
            self.start_write(DiskWrite::Flush(Arc::new(flush)), number, None);
        }
        if let Some(index) = commit.audit {
            self.on_audit_stored(index, now);
        }
        if commit.cluster && !self.cluster_durable {
            self.cluster_durable = true;
            self.on_cluster_durable(now);
        }
        self.report_durable();
        self.note_covered_reports();
        self.drive(now, |consensus, cx| consensus.handle_persisted(commit.answers, cx));
    }

    pub(in crate::engine) fn on_persist_failed(&mut self, ticket: Ticket, reason: String, now: Now) {
        let Some(failed) = self.persistence.running.iter_mut().find(|running| running.ticket == ticket) else { return };
        (failed.has_failed, failed.retry_ms) = (true, Some(now.mono_ms() + PERSIST_RETRY_MS));
        self.emit(Event::StorageFailed { reason });
    }

    /// Repeats failed writes, with the same contents.
    pub(in crate::engine) fn retry_persist(&mut self, now: Now) {
        let retry = |failed: &mut Running| {
            failed.retry_ms.take_if(|at_ms| *at_ms <= now.mono_ms())?;
            Some(Output::Persist { ticket: failed.ticket, write: failed.write.clone() })
        };
        let retries: Vec<Output> = self.persistence.running.iter_mut().filter_map(retry).collect();
        retries.into_iter().for_each(|retry| self.output(retry));
    }

    /// Starts a flush as soon as possible. Pass the result to [`Replica::is_flushed`] to learn when it is done.
    pub fn flush_store(&mut self, now: Now) -> u64 {
        let commit = self.persistence.next;
        self.persistence.flush_due_ms = Some(0);
        self.settle(now);
        commit
    }

    /// True if the store contains the commit with this number.
    pub fn is_flushed(&self, commit: u64) -> bool {
        commit < self.persistence.flushed
    }

    fn on_cluster_durable(&mut self, now: Now) {
        if let Some(cluster) = self.cluster {
            self.emit(Event::ClusterKnown(cluster));
            self.greet_again(now);
        }
    }

    /// Joins a cluster. This takes effect once the cluster's id is on the disk.
    pub(in crate::engine) fn adopt(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        self.persistence.touch();
    }

    /// Creates a cluster while the node is running. Does nothing if the node already has a cluster.
    pub fn found(&mut self, cluster: ClusterId, now: Now) {
        if self.cluster.is_none() {
            self.create_cluster(cluster);
            if self.is_gate_record_due(now) {
                self.record_gate(now);
            }
            self.settle(now);
        }
    }

    pub(in crate::engine) fn create_cluster(&mut self, cluster: ClusterId) {
        self.adopt(cluster);
        self.consensus.found();
        self.data.is_set = true;
        self.open_gate_here();
    }

    /// The size of the log. Files that a running flush will delete do not count.
    pub fn log_bytes(&self) -> usize {
        self.persistence.files.iter().map(|file| file.bytes).sum()
    }

    /// The size of the changes that wait for the disk to finish its work. At twice [`Limits::flush_bytes`], commits
    /// stop, so slow the writers down before that. `usize::MAX` if the next commit must skip the log.
    pub fn backlog_bytes(&self) -> usize {
        let disk = &self.persistence;
        let is_flushing = disk.running.iter().any(|running| matches!(running.write, DiskWrite::Flush(_)));
        match self.state.journal.is_recording() {
            true => self.journal_bytes() + if is_flushing { disk.current_file_bytes() } else { 0 },
            false => usize::MAX,
        }
    }

    /// The size of the changes that wait for the next commit.
    pub fn journal_bytes(&self) -> usize {
        self.state.journal.bytes()
    }

    pub fn durable(&self) -> &Clock {
        &self.persistence.durable
    }

    pub fn storage_failed(&self) -> bool {
        self.persistence.running.iter().any(|running| running.has_failed)
    }
}
