//! Runs the [`archive`](folkmoot_core::history::archive) of a node: the history of past ops, from which documents can
//! be read as they were at an earlier time. A separate thread merges and deletes its files, and fetches missing ops
//! from peers.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use folkmoot_core::clock::{HybridTime, NodeId};
use folkmoot_core::engine::past::archive_record;
use folkmoot_core::engine::rows::log::LogFileContents;
use folkmoot_core::history::archive::{
    Archive, ArchiveDamage, ArchiveError, ArchiveUpkeep, ArchiveView, EarlyTruncation, ExchangeOutput, HistoryExchange,
    MemoryFiles, Retention, Selection,
};
use folkmoot_fleet::alerts::Condition;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::runtime::handle::Runtime;
use crate::runtime::startup::RunError;
use crate::runtime::watchdog::{DiskOperation, DiskWatchdog};
use crate::store::{DataDir, HistoryDir, LogDir};

const TICK: Duration = Duration::from_secs(1);
/// The interval once nothing has happened for [`IDLE_AFTER`]. Requests still wake the thread at once.
const IDLE_TICK: Duration = Duration::from_secs(5);
/// Longer than [`PATIENCE_MS`], so that a gap is closed before the thread slows down.
const IDLE_AFTER: Duration = Duration::from_secs(15);
/// One tick deletes old history only up to the next base snapshot. So while space is short, or merges wait, the next
/// tick follows after this shorter interval.
const URGENT_TICK: Duration = Duration::from_millis(50);
/// A node that leaves asks at this interval whether a peer has its ops.
const HANDOVER_EVERY: Duration = Duration::from_millis(50);
/// The time limit for a reply of a peer, and for missing ops to arrive.
const PATIENCE_MS: u64 = 10_000;
/// Above this limit, messages from peers are dropped. The peers ask again.
const REQUESTS_MAX: usize = 256;
/// The maximum size of the history of a node without a disk.
const MEMORY_BYTES_MAX: u64 = 64 << 20;
/// The size of new ops is unknown before they are saved. This estimate gives their write another minute.
const NEW_BYTES: usize = 16 << 20;

/// A request to the history thread, which maintains the archive of past ops.
pub(crate) enum HistoryThreadRequest {
    Message {
        peer: NodeId,
        message: Vec<u8>,
    },
    /// Fetch missing ops now. The sender is dropped when the peers have nothing more.
    Fetch(HybridTime, oneshot::Sender<()>),
    Query(Selection, HybridTime, oneshot::Sender<Result<Box<ArchiveView>, ArchiveError>>),
    /// A catch-up has left a gap in the history. Fetch the missing ops soon, because their writer may be gone in a
    /// second.
    Gap,
    /// See [`HistoryExchange::hand_over`].
    HandOver(Vec<NodeId>, oneshot::Sender<bool>),
    Stop,
}

/// The runtime's handle to the archive of past ops: the archive itself, its size and current problems, and the channel
/// to the thread that maintains it.
pub(crate) struct ArchiveHandle {
    pub archive: Archive,
    pub requests: mpsc::SyncSender<HistoryThreadRequest>,
    pub bytes: AtomicUsize,
    pub unmerged_bytes: AtomicUsize,
    health: Mutex<ArchiveHealth>,
}

/// The current problems of the archive of past ops, which the node reports in its status: failed saves, damaged files,
/// and history that was deleted early for lack of room.
#[derive(Default)]
struct ArchiveHealth {
    /// The error of the last save, and the time for the next attempt.
    unsaved: Option<(Instant, ArchiveError)>,
    failure: Option<ArchiveError>,
    damage: Option<ArchiveDamage>,
    cut: Option<EarlyTruncation>,
}

pub(crate) struct HistoryThread {
    requests: mpsc::Receiver<HistoryThreadRequest>,
    upkeep: Option<ArchiveUpkeep>,
    files: Option<Arc<HistoryDir>>,
}

impl ArchiveHandle {
    /// Without a directory, the history is in memory. Without a retention, the node keeps no history.
    pub fn open(
        data_dir: Option<&DataDir>,
        mut retention: Option<Retention>,
    ) -> Result<(Self, HistoryThread), RunError> {
        let files = data_dir.map(|dir| Arc::new(HistoryDir::of(dir.path(), dir.cipher())));
        let archive = match (&mut retention, files.clone()) {
            (None, _) => Ok(Archive::default()),
            (Some(_), Some(files)) => Archive::open(files),
            (Some(retention), None) => {
                retention.bytes = retention.bytes.min(MEMORY_BYTES_MAX);
                Archive::open(Arc::new(MemoryFiles::default()))
            }
        };
        let archive = archive.map_err(|error| RunError::Failed(format!("{error}, or start with `--history off`")))?;
        let (sender, requests) = mpsc::sync_channel(REQUESTS_MAX);
        let upkeep = retention.map(|retention| ArchiveUpkeep::new(retention, PATIENCE_MS));
        let history = Self {
            archive,
            requests: sender,
            bytes: AtomicUsize::new(0),
            unmerged_bytes: AtomicUsize::new(0),
            health: Mutex::default(),
        };
        Ok((history, HistoryThread { requests, upkeep, files }))
    }

    /// Saves the ops that are only in memory. After a failure, the history thread tries again.
    pub fn save(&self, node: &Runtime, pause: &dyn Fn()) {
        let Ok(omitted) = node.replica.read_intact().map(|replica| replica.schemas().omitted_fields()) else { return };
        let error = self.archive.save(&omitted, pause).err();
        error.iter().for_each(|error| tracing::warn!(%error, "cannot save the history; trying again later"));
        self.health.lock().unsaved = error.map(|error| (Instant::now() + Duration::from_millis(PATIENCE_MS), error));
    }

    /// Waits until one of these peers has this node's ops in its history.
    pub async fn hand_over(&self, heirs: &[NodeId]) {
        loop {
            let (answer, answered) = oneshot::channel();
            _ = self.requests.try_send(HistoryThreadRequest::HandOver(heirs.to_vec(), answer));
            if answered.await == Ok(true) {
                return;
            }
            tokio::time::sleep(HANDOVER_EVERY).await;
        }
    }

    /// A high estimate of the size of one write. A merge can rewrite all files, and a save can wait for a merge.
    pub fn estimated_write_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) + NEW_BYTES
    }

    /// Repeats a failed save, and notes the problems.
    fn check_health(&self, node: &Runtime, upkeep: &ArchiveUpkeep) {
        // Only a retry saves these ops, because an idle node does not flush, and the log no longer has them.
        if self.health.lock().unsaved.as_ref().is_some_and(|(due, _)| *due <= Instant::now()) {
            node.watchdog.run_timed(DiskOperation::History, self.estimated_write_bytes(), || self.save(node, &|| ()));
        }
        let space = self.archive.check_space();
        let damage = self.archive.damage();
        let mut health = self.health.lock();
        let unsaved = health.unsaved.as_ref().map(|(_, error)| error);
        let error = unsaved.or(upkeep.failure.as_ref()).cloned().or(space.err());
        match (&error, &health.failure) {
            (Some(error), None) => tracing::error!(%error, "the history cannot be saved"),
            (None, Some(_)) => tracing::info!("the history can be saved again"),
            _ => {}
        }
        health.failure = error;
        health.damage = damage;
        health.cut = upkeep.truncation.clone();
    }

    pub fn alert_conditions(&self, watchdog: &DiskWatchdog) -> Vec<Condition> {
        let health = self.health.lock();
        let failure = health.failure.as_ref().map(ToString::to_string);
        let failure =
            failure.or_else(|| watchdog.describe_overdue(&[DiskOperation::History])).into_iter().map(|error| {
                Condition::new("history_failed", format!("a restart can lose recent history, because {error}"))
            });
        let damage = health.damage.iter().map(|ArchiveDamage { files, last_cause }| {
            let text = format!(
                "{files} file(s) of the history are damaged ({last_cause}). If no peer has their contents, answers \
                 about the past are incomplete. Check the disk"
            );
            Condition::new("history_damaged", text)
        });
        failure.chain(damage).chain(health.cut.iter().map(short_history_condition)).collect()
    }

    /// Adds the batches of the write-ahead log, because the node may have crashed before it saved them.
    pub fn recover_from_log(&self, log: &LogDir) {
        for first in log.file_numbers().unwrap_or_default() {
            let file = log.read(first).unwrap_or_default();
            let records = LogFileContents::read_with(first, &file, log.cipher()).records;
            records.iter().for_each(|record| _ = archive_record(&self.archive, record));
        }
    }
}

fn short_history_condition(
    EarlyTruncation { kept_ms, age_ms, is_for_disk, busiest, .. }: &EarlyTruncation,
) -> Condition {
    let span = |ms: u64| format!("{:#}", jiff::SignedDuration::from_secs((ms / 1_000).cast_signed()));
    let (limit, remedy) = if *is_for_disk {
        ("its room on the disk", "Free some space")
    } else {
        ("`history_size`", "Raise `history_size`")
    };
    let writer = busiest.as_ref().map(|name| format!(". Most of it comes from {name}")).unwrap_or_default();
    let text = format!(
        "the history of all documents was cut to {} instead of {}, because it has filled {limit}{writer}",
        span(*kept_ms),
        span(*age_ms)
    );
    let advice =
        format!("{remedy}, lower `history_age`, or declare busy fields with `history = false` in their schema");
    let missing = age_ms.saturating_sub(*kept_ms) as f64 * 100.0 / (*age_ms).max(1) as f64;
    Condition { value: Some(missing.floor()), advice: Some(advice), ..Condition::new("history_short", text) }
}

impl HistoryThread {
    /// Runs until [`HistoryThreadRequest::Stop`], or until the node breaks.
    pub fn run(mut self, node: &Arc<Runtime>) {
        self.files.iter().for_each(|files| _ = files.limiter.set(Box::new(Arc::downgrade(node))));
        let ArchiveHandle { archive, bytes, unmerged_bytes, .. } = &node.io.history;
        let mut exchange = HistoryExchange::new(PATIENCE_MS, rand::random());
        let mut queries = VecDeque::new();
        let mut readers = Vec::new();
        let mut due = Instant::now() + TICK;
        let mut activity = 0;
        let mut active_at = Instant::now();
        let mut relief = super::disk_budget::SpaceReclaimer::default();
        let mut rests_until = Instant::now();
        loop {
            let request = self.requests.recv_timeout(due.saturating_duration_since(Instant::now()));
            let is_at_rest = request.is_err()
                && !exchange.is_fetching()
                && active_at.elapsed() >= IDLE_AFTER
                && Instant::now() < rests_until;
            let Ok(now) = node.replica.read_intact().map(|replica| replica.archive_context(node.now())) else { return };
            match request {
                Ok(HistoryThreadRequest::Message { peer, message }) => {
                    exchange.handle_message(archive, peer, &message, &now)
                }
                Ok(HistoryThreadRequest::Fetch(at, reader)) => {
                    exchange.on_incomplete_read(at);
                    readers.push(reader);
                }
                Ok(HistoryThreadRequest::Query(selection, from, answer)) => {
                    queries.extend(exchange.query(selection, from).then_some(answer))
                }
                Ok(HistoryThreadRequest::HandOver(heirs, answer)) => {
                    let own = node.replica.read().id().node;
                    _ = answer.send(exchange.hand_over(archive, own, &heirs, &now));
                }
                Ok(HistoryThreadRequest::Stop) => return,
                Ok(HistoryThreadRequest::Gap) | Err(_) => {}
            }
            if !is_at_rest {
                exchange.tick(archive, &now);
            }
            for output in exchange.take_outputs() {
                match output {
                    ExchangeOutput::Send { peer, message } => {
                        _ = node.with_replica(|replica, _| replica.send_for_archive(peer, &message))
                    }
                    ExchangeOutput::Answer(view) => _ = queries.pop_front().map(|answer| answer.send(view)),
                }
            }
            readers.retain(|reader| exchange.is_fetching() && !reader.is_closed());
            if Instant::now() < due {
                continue;
            }
            let space = node.watchdog.run_timed(DiskOperation::History, 0, || node.disk_budget.space());
            let is_short = space.is_some_and(|space| space.spare_bytes < 0);
            relief.step(node, is_short);
            if let Some(upkeep) = &mut self.upkeep {
                upkeep.space = space.filter(|_| self.files.is_some());
                upkeep.is_disk_full = node.disk_is_full.load(Ordering::Relaxed);
                // The state of a broken node must not become a base. Unwinding ends this thread.
                let state = || node.replica.read_intact().unwrap_or_else(|broken| resume_unwind(Box::new(broken)));
                let snapshot = || state().base_snapshot();
                let tick = || upkeep.tick(archive, &now, || snapshot().finish(), &|| node.pressure.pause_background());
                if !is_at_rest || is_short {
                    let bytes = node.io.history.estimated_write_bytes();
                    if let Err(error) = node.watchdog.run_timed(DiskOperation::History, bytes, tick) {
                        tracing::warn!(%error, "the upkeep of the history failed; trying again later");
                    }
                    let rest_ms =
                        if upkeep.is_shrinking || upkeep.unmerged_bytes > 0 { 0 } else { upkeep.idle_interval_ms() };
                    rests_until = Instant::now() + Duration::from_millis(rest_ms);
                }
                bytes.store(upkeep.bytes, Ordering::Relaxed);
                unmerged_bytes.store(upkeep.unmerged_bytes, Ordering::Relaxed);
                node.io.history.check_health(node, upkeep);
                node.disk_budget.reserve_for_base(upkeep.base_bytes);
                // After a failure of the store, a base would wait for its commit for ever.
                if (upkeep.is_shrinking || upkeep.is_behind && !is_short) && node.store_error.lock().is_none() {
                    due = Instant::now() + URGENT_TICK;
                    continue;
                }
            }
            node.disk_budget.shortage.send_replace(is_short);
            let before = std::mem::replace(&mut activity, node.activity_count());
            if before != activity || is_short || node.io.history.health.lock().failure.is_some() {
                active_at = Instant::now();
            }
            due = Instant::now() + if active_at.elapsed() < IDLE_AFTER { TICK } else { IDLE_TICK };
        }
    }
}
