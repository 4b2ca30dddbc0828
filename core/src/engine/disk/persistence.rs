//! Decides when to write to the disk. Only one write runs at a time. It contains all changes since the previous write.
//! Changes wait while the disk is busy; this is the group commit.

use std::collections::VecDeque;
use std::sync::Arc;

use super::persist::{StoreWrite, Tree, WriteBatch};
use super::rows::{OutboxRow, PortableBatch, outbox_key};
use crate::clock::{Clock, ClusterId, Dot, Slot};
use crate::engine::consensus::Due;
use crate::engine::limits::PERSIST_RETRY_MS;
use crate::engine::{Event, Mutant, Now, Output, Replica, Ticket};

#[derive(Debug)]
pub struct Persistence {
    /// The clock of the state on this disk.
    pub durable: Clock,
    touched: bool,
    next_ticket: u64,
    in_flight: Option<InFlight>,
    /// The time of the next attempt in ms, and the write that failed.
    failed: Option<(u64, InFlight)>,
    /// True if the last write failed. An event has reported the failure.
    troubled: bool,
    /// Changes of the outbox that were not yet handed to the disk.
    changed: WriteBatch,
    /// The rows of the outbox, oldest first. This includes rows from earlier starts.
    outbox: VecDeque<OutboxRow>,
    outbox_batches_max: usize,
}

#[derive(Debug)]
struct InFlight {
    ticket: Ticket,
    clock: Clock,
    cluster: bool,
    /// The newest audit record in this write.
    audit: Option<u64>,
    /// This node's answers as a voter. They are sent once this write is on the disk.
    answers: Vec<Due>,
    /// The rows of this write. They are kept so that a failed write can be retried.
    rows: Arc<WriteBatch>,
}

impl Persistence {
    pub(in crate::engine) fn new(durable: Clock, outbox: Vec<OutboxRow>, outbox_batches_max: usize) -> Self {
        Self {
            durable,
            touched: false,
            next_ticket: 1,
            in_flight: None,
            failed: None,
            troubled: false,
            changed: WriteBatch::default(),
            outbox: outbox.into(),
            outbox_batches_max,
        }
    }

    /// Call this after a change that the disk must store.
    pub fn touch(&mut self) {
        self.touched = true;
    }

    pub(in crate::engine) fn keep_batch(&mut self, slot: Slot, batch: &PortableBatch<'_>) {
        let key = outbox_key(slot, batch.first);
        self.changed.put(Tree::Outbox, key.clone(), batch.encode());
        self.outbox.push_back(OutboxRow { last: Dot::new(slot, batch.last()), key });
        if self.outbox.len() > self.outbox_batches_max {
            self.forget_oldest();
        }
        self.touched = true;
    }

    /// Removes a batch from the outbox once `stable` covers it, which means that every member has it.
    pub(in crate::engine) fn forget_batches(&mut self, stable: &Clock) {
        while self.outbox.front().is_some_and(|row| stable.covers(row.last)) {
            self.forget_oldest();
            self.touched = true;
        }
    }

    fn forget_oldest(&mut self) {
        if let Some(row) = self.outbox.pop_front() {
            self.changed.remove(Tree::Outbox, row.key);
        }
    }
}

impl Replica {
    /// Starts to write all changes to the disk, unless an earlier write is unfinished.
    pub(in crate::engine) fn persist_if_due(&mut self, now: Now) {
        let busy = self.persistence.in_flight.is_some() || self.persistence.failed.is_some();
        if busy || !self.persistence.touched {
            return;
        }
        // A stored clock must cover only whole batches.
        self.flush_group(now);
        self.persistence.touched = false;
        let mut rows = self.state.take_rows(self.cluster);
        rows.writes.append(&mut self.persistence.changed.writes);
        let history = std::mem::take(&mut self.conflicts.rows);
        history.put.into_iter().for_each(|(key, row)| rows.put(Tree::History, key, row));
        history.remove.into_iter().for_each(|key| rows.remove(Tree::History, key));
        let audit = self.audit.rows.take().into_iter();
        rows.writes.extend(audit.map(|(key, value)| StoreWrite { tree: Tree::Audit, key, value }));
        self.fences.take_rows(&mut rows);
        let answers = self.consensus.take_rows(&mut rows);
        let ticket = Ticket(self.persistence.next_ticket);
        self.persistence.next_ticket += 1;
        if self.config.hooks.planted(Mutant::PagesNotWritten) && ticket.0.is_multiple_of(2) {
            rows.writes.retain(|write| write.tree != Tree::Cells);
        }
        if self.config.hooks.planted(Mutant::AckBeforeDisk) {
            self.persistence.durable = self.state.clock.clone();
            self.emit(Event::Durable { seq: self.state.clock.get(self.slot) });
        }
        let (rows, cluster) = (Arc::new(rows), self.cluster.is_some());
        self.persistence.in_flight = Some(InFlight {
            ticket,
            clock: self.state.clock.clone(),
            cluster,
            audit: self.audit.head(),
            answers,
            rows: rows.clone(),
        });
        self.output(Output::Persist { ticket, rows });
    }

    pub(in crate::engine) fn on_persisted(&mut self, ticket: Ticket, now: Now) {
        let Some(done) = self.persistence.in_flight.take_if(|in_flight| in_flight.ticket == ticket) else { return };
        if std::mem::take(&mut self.persistence.troubled) {
            self.emit(Event::StorageRecovered);
        }
        let before = self.persistence.durable.get(self.slot);
        self.persistence.durable = done.clock;
        let seq = self.persistence.durable.get(self.slot);
        if seq > before {
            self.emit(Event::Durable { seq });
        }
        if let Some(index) = done.audit {
            self.on_audit_stored(index, now);
        }
        if done.cluster && !self.cluster_durable {
            self.cluster_durable = true;
            self.on_cluster_durable(now);
        }
        self.report_durable();
        self.drive(now, |consensus, cx| consensus.handle_persisted(done.answers, cx));
    }

    pub(in crate::engine) fn on_persist_failed(&mut self, ticket: Ticket, reason: String, now: Now) {
        let Some(lost) = self.persistence.in_flight.take_if(|in_flight| in_flight.ticket == ticket) else { return };
        self.persistence.failed = Some((now.mono_ms() + PERSIST_RETRY_MS, lost));
        self.persistence.troubled = true;
        self.emit(Event::StorageFailed { reason });
    }

    /// Retries a failed write. Later writes must wait, because they depend on its rows.
    pub(in crate::engine) fn retry_persist(&mut self, now: Now) {
        if let Some((_, lost)) = self.persistence.failed.take_if(|(at_ms, _)| *at_ms <= now.mono_ms()) {
            self.output(Output::Persist { ticket: lost.ticket, rows: lost.rows.clone() });
            self.persistence.in_flight = Some(lost);
        }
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
        self.state.dirty.cluster = true;
        self.persistence.touch();
    }

    /// Creates a cluster while the node is running. Does nothing if the node already has a cluster.
    pub fn found(&mut self, cluster: ClusterId, now: Now) {
        if self.cluster.is_none() {
            self.adopt(cluster);
            self.consensus.found();
            self.settle(now);
        }
    }

    /// The number of batches in the outbox. This node keeps its batches there for members that may lack them.
    pub fn outbox_len(&self) -> usize {
        self.persistence.outbox.len()
    }

    pub fn durable(&self) -> &Clock {
        &self.persistence.durable
    }

    pub fn storage_failed(&self) -> bool {
        self.persistence.troubled
    }
}
