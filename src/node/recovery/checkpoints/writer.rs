//! Writes a node's checkpoints: on a schedule, and on demand.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::{CheckpointView, KeepCheckpoints};
use folkmoot_core::engine::checkpoint::Mark;
use parking_lot::Mutex;

use super::capture::capture;
use super::catalog::{CHAIN_FILES_MAX, PARTIAL, VERIFIED, file_name, ids_in, new_id, new_series, parse_id, series_of};
use super::destination::Destination;
use super::encode::encode;
use super::error::{CheckpointsError, Result};
use super::retention::{DAY_MS, expired};
use crate::Node;
use crate::runtime::shared::block_in_place;
use crate::runtime::supervisor::Ends;
use crate::store::CheckpointKeys;

/// A chain ends when its incremental files are larger than its full file, and larger than this.
const CHAIN_BYTES_MIN: u64 = 1 << 20;
/// The maximum pause after a scheduled checkpoint failed.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// A scheduled checkpoint waits this long for the writes of the members that it can reach.
const MEMBERS_WAIT: Duration = Duration::from_secs(5);
/// New ids ignore foreign ids above this time (the year 2255), so that they keep their 13 digits and sort as text.
const FOREIGN_MS_MAX: u64 = 9_000_000_000_000;

/// The settings for a node's checkpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// A directory, or `s3://BUCKET/PREFIX`. Choose a place that survives the loss of this host. The default,
    /// `checkpoints` in the data directory, does not.
    pub destination: Option<String>,
    /// The time between two checkpoints. A disaster loses the writes since the last one. With `None`, the node writes
    /// checkpoints only on demand.
    pub every: Option<Duration>,
    /// The checkpoints that stay when the node deletes old ones.
    pub keep: KeepCheckpoints,
}

impl Default for Schedule {
    fn default() -> Self {
        let keep = KeepCheckpoints { last: 12, hourly: 24, daily: 7 };
        Self { destination: None, every: Some(Duration::from_secs(300)), keep }
    }
}

#[derive(Debug)]
pub(crate) struct Writer {
    pub(super) destination: Destination,
    pub(super) every: Option<Duration>,
    keep: KeepCheckpoints,
    /// Locked by every operation that changes the destination or restores a checkpoint. So the node has at most one
    /// extra copy of its state in memory.
    pub(super) series: Arc<tokio::sync::Mutex<Series>>,
    pub(super) health: Mutex<Health>,
}

/// Empty if the node has no place for checkpoints.
#[derive(Debug, Default)]
pub(crate) struct WriterSlot(pub(super) std::sync::OnceLock<Arc<Writer>>);

/// This node's own checkpoints.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// The newest first.
    files: Vec<CheckpointView>,
    /// The lowest time for the next id. It is above the ids of all nodes in the destination.
    next_ms: u64,
    /// `None` if the next checkpoint must be full.
    pub chain: Option<Chain>,
}

/// The chain that the next checkpoint continues.
#[derive(Debug)]
pub(super) struct Chain {
    mark: Mark,
    files: usize,
    bytes_left: u64,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    pub last: Option<CheckpointView>,
    /// The age of `last` at one instant. From then on, a step of the wall clock does not change the age.
    measured: Option<(Duration, Instant)>,
    /// The error of the last attempt, if it failed.
    pub failure: Option<String>,
    pub failures: u64,
    /// The time from the start of the last attempt until its file was durable. The verification comes afterwards.
    pub write_time: Option<Duration>,
}

impl Health {
    /// The age of the last verified checkpoint.
    pub fn age(&self) -> Option<Duration> {
        self.measured.map(|(age, at)| age + at.elapsed())
    }
}

impl Writer {
    /// Returns `None` if there is no destination. A node that keeps its data `in_memory` follows the schedule only if
    /// the schedule names a destination.
    pub fn new(schedule: &Schedule, data_dir: Option<&Path>, in_memory: bool) -> Result<Option<Self>> {
        let (destination, every) = match (&schedule.destination, data_dir) {
            (Some(location), _) => (Destination::parse(location)?, schedule.every),
            (None, Some(dir)) => {
                (Destination::directory(dir.join("checkpoints")), schedule.every.filter(|_| !in_memory))
            }
            (None, None) => return Ok(None),
        };
        Ok(Some(Self { destination, every, keep: schedule.keep, series: Arc::default(), health: Mutex::default() }))
    }

    /// Gives the writer to the node, and follows the schedule until the node stops.
    pub fn start(mut self, node: Node, keys: CheckpointKeys) {
        self.destination.keys = keys;
        let writer = node.inner.apps.checkpoints.0.get_or_init(|| Arc::new(self)).clone();
        node.supervisor().clone().spawn("checkpoints", Ends::WhenDone, async move {
            tokio::select! {
                () = writer.follow_schedule(&node) => {}
                () = node.stopping() => {}
            }
        });
    }

    async fn follow_schedule(&self, node: &Node) {
        if checkpoint_series(node).is_ok()
            && let Err(error) = self.survey(node, &mut *self.series.lock().await).await
        {
            self.on_failure(&error);
        }
        let Some(every) = self.every else { return };
        // The first pause counts from the last checkpoint, so that frequent restarts do not prevent checkpoints.
        let mut pause = every.saturating_sub(self.health.lock().age().unwrap_or_default());
        loop {
            tokio::time::sleep(pause).await;
            node.inner.wait_until(RETRY_AFTER, || may_checkpoint(node).is_ok()).await;
            let mut series = self.series.lock().await;
            let created = self.create(node, &mut series, MEMBERS_WAIT).await;
            pause = if created.is_ok() { every } else { every.min(RETRY_AFTER) };
        }
    }

    /// Writes and verifies a checkpoint, and then applies the retention rule.
    pub(super) async fn create(&self, node: &Node, series: &mut Series, wait: Duration) -> Result<CheckpointView> {
        let (started, is_incremental) = (Instant::now(), series.chain.is_some());
        let mut written = self.write(node, series, wait).await;
        if is_incremental && let Err(CheckpointsError::Unusable(reason)) = &written {
            tracing::warn!(reason, "the chain of checkpoints is broken; this node writes a full checkpoint");
            written = self.write(node, series, wait).await;
        }
        let view = written.inspect_err(|error| self.on_failure(error))?;
        self.on_verified(&view, started);
        let position = series.files.partition_point(|newer| newer.id > view.id);
        series.files.insert(position, view.clone());
        if let Err(error) = self.delete(&expired(&series.files, &view.id, self.keep)).await {
            self.on_failure(&error);
        }
        Ok(view)
    }

    async fn write(&self, node: &Node, series: &mut Series, wait: Duration) -> Result<CheckpointView> {
        let started = Instant::now();
        may_checkpoint(node)?;
        self.survey(node, series).await?;
        // If this attempt fails, the next checkpoint is full.
        let chain = series.chain.take();
        let mut snapshot = capture(node, chain.as_ref().map(|chain| &chain.mark), wait).await?;
        may_checkpoint(node)?;
        // Restore and retention take the highest id as the newest, even if an earlier writer's clock was ahead.
        let id = new_id(snapshot.header.at_ms.max(series.next_ms), &checkpoint_series(node)?);
        snapshot.header.id.clone_from(&id);
        let (mark, bytes) = block_in_place(move || (snapshot.mark(), self.destination.keys.encrypt(encode(snapshot))));
        let view = self.store(&id, bytes, started).await?;
        let (files, bytes_left) = match chain.filter(|_| view.parent.is_some()) {
            Some(chain) => (chain.files + 1, chain.bytes_left.saturating_sub(view.bytes)),
            None => (1, view.bytes.max(CHAIN_BYTES_MIN)),
        };
        series.chain = (files < CHAIN_FILES_MAX && bytes_left > 0).then_some(Chain { mark, files, bytes_left });
        Ok(view)
    }

    async fn store(&self, id: &str, bytes: Vec<u8>, started: Instant) -> Result<CheckpointView> {
        let (partial, name) = (format!("{id}{PARTIAL}"), file_name(id)?);
        let steps = async {
            self.destination.write(&partial, bytes).await?;
            self.health.lock().write_time = Some(started.elapsed());
            let view = self.destination.check(&partial).await?;
            self.destination.rename(&partial, &name).await?;
            Ok(CheckpointView { file: self.destination.place(&name), ..view })
        };
        let stored = steps.await;
        if stored.is_err() {
            // If this fails too, the next survey deletes the file.
            let _ = self.destination.delete(&partial).await;
        }
        stored
    }

    /// Finds this node's checkpoints in the destination, and deletes the files that crashes left behind.
    pub(super) async fn survey(&self, node: &Node, series: &mut Series) -> Result<()> {
        let (own, names) = (checkpoint_series(node)?, self.destination.names().await?);
        for id in ids_in(&names, PARTIAL) {
            // Another node may still be writing its file.
            let is_left = parse_id(&id).is_some_and(|(ms, of)| of == own || node.wall_ms().saturating_sub(ms) > DAY_MS);
            if is_left && let Err(error) = self.destination.delete(&format!("{id}{PARTIAL}")).await {
                tracing::warn!(%error, "an unfinished checkpoint was not deleted");
            }
        }
        let mut ids = ids_in(&names, VERIFIED);
        let earlier = ids.iter().filter_map(|id| parse_id(id)).filter(|(ms, of)| *of == own || *ms < FOREIGN_MS_MAX);
        series.next_ms = earlier.map(|(ms, _)| ms.saturating_add(1)).max().unwrap_or_default();
        ids.retain(|id| series_of(id) == own);
        // An unreadable file is read again, because the error may have passed.
        series.files.retain(|view| view.unreadable.is_none() && ids.binary_search_by(|id| view.id.cmp(id)).is_ok());
        ids.retain(|id| !series.has(id));
        series.files.extend(self.destination.describe_all(&ids).await?);
        series.files.sort_by(|a, b| b.id.cmp(&a.id));
        let Health { last, measured, .. } = &mut *self.health.lock();
        if last.as_ref().is_none_or(|last| !series.has(&last.id)) {
            *last = series.files.iter().find(|view| view.unreadable.is_none()).cloned();
            let age = last.as_ref().map(|last| Duration::from_millis(node.wall_ms().saturating_sub(last.at)));
            *measured = age.map(|age| (age, Instant::now()));
            series.chain = None;
        }
        Ok(())
    }

    /// `ids` has the newest first, so an interruption leaves no checkpoint without its parent.
    pub(super) async fn delete(&self, ids: &[String]) -> Result<()> {
        for id in ids {
            self.destination.delete(&file_name(id)?).await?;
        }
        Ok(())
    }

    fn on_verified(&self, view: &CheckpointView, started: Instant) {
        tracing::debug!(file = view.file, bytes = view.bytes, "wrote and verified a checkpoint");
        let mut health = self.health.lock();
        (health.last, health.failure) = (Some(view.clone()), None);
        health.measured = Some((Duration::ZERO, started));
    }

    fn on_failure(&self, error: &CheckpointsError) {
        tracing::error!(%error, "checkpoints fail");
        let mut health = self.health.lock();
        health.failure = Some(error.to_string());
        health.failures += 1;
    }
}

impl Series {
    fn has(&self, id: &str) -> bool {
        self.files.binary_search_by(|view| id.cmp(&view.id)).is_ok()
    }
}

pub(super) fn checkpoint_series(node: &Node) -> Result<String> {
    let series = node.inner.replica.read().cluster().map(|cluster| new_series(cluster, node.id()));
    series.ok_or(CheckpointsError::NotReady("this node has no cluster yet; `folkmoot status` says why"))
}

/// A restore takes the newest checkpoint. So a node must not write one with old or rejected data.
pub(super) fn may_checkpoint(node: &Node) -> Result<()> {
    let replica = node.inner.replica.read();
    let reason = if !replica.has_caught_up() {
        "this node has not caught up with its cluster since it started. Ask another node, or save this node's \
         documents with `folkmoot export`"
    } else if replica.check_fence(1).is_err() {
        "this node is fenced; ask another node"
    } else if node.inner.is_stopping() {
        "this node is shutting down; ask another node"
    } else {
        return Ok(());
    };
    Err(CheckpointsError::NotReady(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_checkpoint_sorts_after_one_from_a_clock_that_was_ahead() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = Schedule { destination: Some(dir.path().display().to_string()), ..Schedule::default() };
        let node = Node::builder().checkpoints(schedule).start().await.unwrap();
        let ahead = new_id(node.wall_ms() + DAY_MS, "a");
        std::fs::write(dir.path().join(file_name(&ahead).unwrap()), "").unwrap();
        assert!(node.checkpoints().create(true, Duration::ZERO).await.unwrap().id > ahead);
    }

    #[tokio::test]
    async fn a_step_of_the_clock_does_not_age_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = Schedule { destination: Some(dir.path().display().to_string()), ..Schedule::default() };
        let node = Node::builder().checkpoints(schedule).start().await.unwrap();
        node.checkpoints().create(true, Duration::ZERO).await.unwrap();
        node.chaos().set_clock_offset(DAY_MS as i64);
        let age = node.checkpoints().age().unwrap();
        assert!(age.age_ms < age.every_ms, "{} ms", age.age_ms);
    }

    #[tokio::test]
    async fn an_old_file_that_cannot_be_read_does_not_stop_checkpoints() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = Schedule { destination: Some(dir.path().display().to_string()), ..Schedule::default() };
        let node = Node::builder().checkpoints(schedule).start().await.unwrap();
        let old = new_id(1, &checkpoint_series(&node).unwrap());
        std::fs::create_dir(dir.path().join(file_name(&old).unwrap())).unwrap();
        node.checkpoints().create(true, Duration::ZERO).await.unwrap();
        let listed = node.checkpoints().list(None, 9).await.unwrap().items;
        assert_eq!(Vec::from_iter(listed.iter().map(|view| view.unreadable.is_some())), [false, true]);
    }

    #[tokio::test]
    async fn a_chain_ends_at_its_maximum_length_and_stays_until_then() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Some(dir.path().display().to_string());
        let schedule = Schedule { destination, every: None, keep: KeepCheckpoints::default() };
        let node = Node::builder().checkpoints(schedule).start().await.unwrap();
        for files in (1..=CHAIN_FILES_MAX).chain([1]) {
            let view = node.checkpoints().create(false, Duration::ZERO).await.unwrap();
            assert_eq!((view.parent.is_none(), dir.path().read_dir().unwrap().count()), (files == 1, files));
        }
    }
}
