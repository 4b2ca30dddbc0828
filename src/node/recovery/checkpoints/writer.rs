//! Writes a node's checkpoints, on a schedule and on demand. A checkpoint is a full or incremental backup of the whole
//! state. Each file is read back and verified before it gets its final name.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::{CheckpointView, KeepCheckpoints};
use folkmoot_core::engine::checkpoint::{self, CheckpointMark, CheckpointSnapshot};
use folkmoot_fleet::Host;
use futures::StreamExt;
use parking_lot::Mutex;

use super::capture::{ClusterSurvey, SavedBaseline, is_caught_up_with_quorum, survey_cluster};
use super::catalog::{
    CHAIN_FILES_MAX, CHANGES_SUFFIX, Origin, PARTIAL_SUFFIX, VERIFIED_SUFFIX, file_name, ids_in, parse_id, series_id,
    series_of,
};
use super::destination::{Destination, FileListing, FileMetadata, TEMPORARY_SUFFIX};
use super::encode::{encode, encrypt};
use super::error::{CheckpointsError, Result};
use super::reader::ChainReader;
use super::retention::DAY_MS;
use super::shipper::{ShippingHandle, ship};
use crate::data::{DataNode, FindCheckpoint};
use crate::runtime::replica_lock::block_in_place;
use crate::runtime::supervisor::TaskLifetime;
use crate::store::CheckpointKeys;

/// A chain ends when its incremental files are larger than its full file, and larger than this.
const CHAIN_BYTES_MIN: u64 = 1 << 20;
/// A chain also ends at this age, so that the damage of one file cannot affect all checkpoints.
const CHAIN_AGE_MAX: Duration = Duration::from_millis(DAY_MS);
/// After a scheduled checkpoint failed, the pause doubles from a second up to this time.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// A scheduled checkpoint waits this long for the writes of the members that it can reach.
const MEMBERS_WAIT: Duration = Duration::from_secs(5);
/// A pause is shorter by up to this share. So nodes that have started together do not write together.
const JITTER: f64 = 0.2;
/// New ids ignore foreign ids above this time (the year 2255), so that they keep their 13 digits and sort as text.
const FOREIGN_MS_MAX: u64 = 9_000_000_000_000;

/// The settings for a node's checkpoints (backups of the whole state): where they go, how often they are written, and
/// which of them are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// A directory, or `s3://BUCKET/PREFIX`. Choose a place that survives the loss of this host. The default,
    /// `checkpoints` in the data directory, does not.
    pub destination: Option<String>,
    /// The longest time between two checkpoints, if the state changes. If the destination is outside the data
    /// directory, the changes between them are shipped there within a second. With `None`, the node writes checkpoints
    /// only on demand, and ships nothing.
    pub every: Option<Duration>,
    /// The scheduled checkpoints that stay when the node deletes old ones. Manual ones always stay.
    pub keep: KeepCheckpoints,
}

impl Default for Schedule {
    fn default() -> Self {
        let keep = KeepCheckpoints { last: 12, hourly: 24, daily: 7 };
        Self { destination: None, every: Some(Duration::from_secs(300)), keep }
    }
}

const MOUNT_FILE: &str = "checkpoint-mount";

#[derive(Debug)]
pub(crate) struct CheckpointWriter {
    pub(super) destination: Destination,
    pub(super) every: Option<Duration>,
    pub(super) keep: KeepCheckpoints,
    /// True if the files are in the data directory, and so count towards the disk budget.
    pub(super) is_local: bool,
    /// The file that remembers the mount point of the destination.
    mount_file: Option<PathBuf>,
    pub(super) shipping: ShippingHandle,
    /// The lowest time for the next id. It is above the ids of all nodes in the destination.
    next_ms: Mutex<u64>,
    /// Locked by every operation that writes, verifies or deletes a checkpoint.
    pub(super) series: Arc<tokio::sync::Mutex<OwnCheckpoints>>,
    pub(super) health: Mutex<CheckpointHealth>,
}

/// The checkpoints and incremental files of changes that this node itself has written to the backup destination, and
/// the chain that its next checkpoint continues.
#[derive(Debug, Default)]
pub(super) struct OwnCheckpoints {
    /// The newest first.
    pub files: Vec<CheckpointView>,
    /// The ids of the files of shipped changes, the newest first.
    pub changes: Vec<String>,
    /// `None` if the next scheduled checkpoint must be full.
    pub chain: Option<CurrentChain>,
    /// `None` if the next manual checkpoint must be full.
    manual_chain: Option<CurrentChain>,
    /// `None` if the state has changed since the last scheduled checkpoint of this process.
    saved: Option<SavedBaseline>,
}

/// The current chain of checkpoints: a full checkpoint and the incremental ones that build on it. The next checkpoint
/// is added to it. When the chain has become too large or too old, the next checkpoint is a full one again.
#[derive(Debug)]
pub(super) struct CurrentChain {
    full: CheckpointMark,
    last: CheckpointMark,
    /// The names of the files, the full checkpoint first.
    files: Vec<(String, FileMetadata)>,
    bytes_left: u64,
    began: Instant,
    /// When to read the files again, if no new checkpoint comes first.
    verify_at: Instant,
}

impl CurrentChain {
    fn new(full: CheckpointMark, bytes: u64) -> Self {
        let last = full.clone();
        let bytes_left = bytes + bytes.max(CHAIN_BYTES_MIN);
        let began = Instant::now();
        Self { full, last, files: Vec::new(), bytes_left, began, verify_at: began + CHAIN_AGE_MAX }
    }

    /// Returns `None` if the chain ends with this file.
    fn add(mut self, mark: CheckpointMark, bytes: u64) -> Option<Self> {
        self.files.push((format!("{}{VERIFIED_SUFFIX}", mark.id), FileMetadata { bytes, modified: None }));
        self.last = mark;
        if self.files.len() == CHAIN_FILES_MAX {
            // The next file has all changes since the full one. A new full file would cost as much as the whole state.
            self.files.truncate(1);
            self.last = self.full.clone();
        }
        self.bytes_left = self.bytes_left.checked_sub(bytes)?;
        (self.began.elapsed() < CHAIN_AGE_MAX).then_some(self)
    }

    /// False if a file was deleted or changed.
    fn matches_listing(&mut self, listing: &FileListing) -> bool {
        self.files.iter_mut().all(|(name, known)| {
            known.modified = known.modified.or(listing.get(name).and_then(|listed| listed.modified));
            listing.get(name) == Some(known)
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct CheckpointHealth {
    pub last: Option<CheckpointView>,
    /// The age of `last` at one instant. From then on, a step of the wall clock does not change the age.
    measured: Option<(Duration, Instant)>,
    /// The error of the last attempt, if it failed.
    pub failure: Option<String>,
    pub failures: u64,
    /// The time from the start of the last attempt until its file was durable. The verification comes afterwards.
    pub write_time: Option<Duration>,
}

impl CheckpointHealth {
    /// The time since the last verified checkpoint was known to have the current state.
    pub fn age(&self) -> Option<Duration> {
        self.measured.map(|(age, at)| age + at.elapsed())
    }
}

impl CheckpointWriter {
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
        let is_local = data_dir.is_some_and(|dir| destination.is_within(dir));
        let keep = schedule.keep;
        let mount_file = data_dir.filter(|_| !is_local).map(|dir| dir.join(MOUNT_FILE));
        Ok(Some(Self {
            destination,
            every,
            keep,
            is_local,
            mount_file,
            shipping: ShippingHandle::default(),
            next_ms: Mutex::default(),
            series: Arc::default(),
            health: Mutex::default(),
        }))
    }

    pub fn with_keys(mut self, keys: CheckpointKeys) -> Arc<Self> {
        self.destination.keys = keys;
        Arc::new(self)
    }

    /// Describes the checkpoints of this writer's destination, for reads of the past.
    pub fn checkpoint_finder(writer: Option<Arc<Self>>) -> FindCheckpoint {
        Box::new(move |id| {
            let writer = writer.clone();
            Box::pin(async move { writer?.destination.describe_id(&id).await.ok() })
        })
    }

    /// Follows the schedule until the node stops.
    pub fn start(writer: Arc<Self>, node: DataNode) {
        if writer.is_shipping_enabled() {
            node.supervisor().spawn("shipping", TaskLifetime::UntilDone, ship(writer.clone(), node.clone()));
        }
        node.supervisor().clone().spawn("checkpoints", TaskLifetime::UntilDone, async move {
            tokio::select! {
                _ = futures::future::join(writer.follow_schedule(&node), writer.enforce_disk_budget(&node)) => {}
                () = node.stopping() => {}
            }
        });
    }

    pub(super) fn is_shipping_enabled(&self) -> bool {
        !self.is_local && self.every.is_some()
    }

    pub(super) fn check_can_checkpoint(&self, node: &DataNode) -> Result<()> {
        self.check_state(node)?;
        let stopping = CheckpointsError::NotReady("this node is shutting down; ask another node");
        if node.inner.is_stopping() { Err(stopping) } else { Ok(()) }
    }

    /// Fails if this node's state is not fit for a backup. A restore takes the newest file, so a node must not write
    /// one with old or rejected data. The exception is a node that finds no member after its start: it still takes
    /// writes, and nobody else can ship them. Its files claim no quorum.
    pub(super) fn check_state(&self, node: &DataNode) -> Result<()> {
        let replica = node.inner.replica.read();
        let ships_alone = || {
            let has_waited = Duration::from_micros(node.inner.now().mono_us) > MEMBERS_WAIT;
            let is_alone = replica.peers().iter().all(|(_, peer)| peer.established().is_none());
            self.is_shipping_enabled()
                && replica.membership().has_data()
                && !replica.membership().is_marked_as_left()
                && has_waited
                && is_alone
        };
        let reason = if !replica.membership().has_caught_up() && !ships_alone() {
            "this node has not caught up with its cluster since it started. Ask another node, or save this node's \
             documents with `folkmoot export`"
        } else if replica.check_unfenced().is_err() {
            "this node is fenced; ask another node"
        } else {
            return Ok(());
        };
        Err(CheckpointsError::NotReady(reason))
    }

    async fn follow_schedule(&self, node: &DataNode) {
        if checkpoint_series(node).is_ok()
            && let Err(error) = self.scan_destination(node, &mut *self.series.lock().await).await
        {
            self.on_failure(&error);
        }
        let Some(every) = self.every else { return };
        // The first pause counts from the last checkpoint, so that frequent restarts do not prevent checkpoints.
        let mut pause = every.saturating_sub(self.health.lock().age().unwrap_or_default());
        loop {
            let shortened = pause.saturating_sub(pause.mul_f64(rand::random_range(0.0..JITTER)));
            let is_needed = tokio::time::timeout(shortened, self.shipping.until_checkpoint_needed()).await.is_ok();
            pause = every;
            node.inner.wait_until(RETRY_AFTER, || self.check_can_checkpoint(node).is_ok()).await;
            // After a start, the links to the voters can take a moment.
            node.inner
                .wait_until(every.min(MEMBERS_WAIT), || node.inner.replica.read().membership().has_quorum())
                .await;
            if !is_needed && self.confirm_last(node, &mut *self.series.lock().await).await {
                continue;
            }
            // For local checkpoints, only voters ask the cluster. If all members asked, each voter would send its
            // registers to each of them, for ever.
            let is_voter = node.read_replica(|replica| replica.consensus().is_voter(&node.id()));
            let wait = (is_voter || !self.is_local).then_some(MEMBERS_WAIT);
            let mut retry = Duration::from_secs(1);
            while self.create(node, &mut *self.series.lock().await, Origin::Schedule, wait).await.is_err() {
                tokio::time::sleep(retry.min(every)).await;
                retry = RETRY_AFTER.min(2 * retry);
            }
        }
    }

    /// Returns true if the last checkpoint is as good as a new one. Its age then starts again.
    async fn confirm_last(&self, node: &DataNode, series: &mut OwnCheckpoints) -> bool {
        let started = Instant::now();
        series.saved.take_if(|saved| saved.update_if_changed(node).unwrap_or(true));
        // The survey ends the chain if it has lost a file.
        let is_current = series.saved.is_some()
            && self.check_can_checkpoint(node).is_ok()
            && self.scan_destination(node, series).await.is_ok()
            && self.has_sound_chain(node, series).await;
        let quorum = node.read_replica(is_caught_up_with_quorum);
        let mut health = self.health.lock();
        // A restore may ask the operator to choose if the newest file has no quorum.
        let is_as_good = health.last.as_ref().is_some_and(|last| last.quorum || !quorum);
        let is_confirmed = is_current && is_as_good && health.failure.is_none();
        if is_confirmed {
            health.measured = Some((Duration::ZERO, started));
        }
        is_confirmed
    }

    /// A chain that never ends is read once a day, because a disk can damage a file and keep its size and time.
    async fn has_sound_chain(&self, node: &DataNode, series: &mut OwnCheckpoints) -> bool {
        if let Some(chain) = series.chain.as_mut().filter(|chain| chain.verify_at <= Instant::now()) {
            chain.verify_at = Instant::now() + CHAIN_AGE_MAX;
            let name = format!("{}{VERIFIED_SUFFIX}", chain.last.id);
            let id = &chain.last.id;
            let reading = ChainReader::new(&self.destination, &name, id).yielding_to(node);
            if let Err(error) = reading.with_chain(checkpoint::CheckpointChain::verify).await {
                tracing::warn!(%error, "the last checkpoint cannot be verified; the next one is full");
                series.chain = None;
            }
        }
        series.chain.is_some()
    }

    /// Writes and verifies a checkpoint, and then applies the retention rule. Waits up to `wait` for the writes of the
    /// members. Without `wait`, it asks neither the members nor the voters.
    pub(super) async fn create(
        &self,
        node: &DataNode,
        series: &mut OwnCheckpoints,
        origin: Origin,
        wait: Option<Duration>,
    ) -> Result<CheckpointView> {
        let started = Instant::now();
        let mut written = self.write(node, series, origin, wait).await;
        if matches!(written, Err(CheckpointsError::Full(_))) && self.make_room(node, series).await {
            written = self.write(node, series, origin, wait).await;
        }
        let view = written.inspect_err(|error| self.on_failure(error))?;
        self.on_verified(&view, started);
        let position = series.files.partition_point(|newer| newer.id > view.id);
        series.files.insert(position, view.clone());
        let retained = self.apply_retention(series, &view.id).await;
        if let Err(error) = retained.and(self.delete_departed(node, &view).await) {
            self.on_failure(&error);
        }
        Ok(view)
    }

    async fn write(
        &self,
        node: &DataNode,
        series: &mut OwnCheckpoints,
        origin: Origin,
        wait: Option<Duration>,
    ) -> Result<CheckpointView> {
        let started = Instant::now();
        self.check_can_checkpoint(node)?;
        self.scan_destination(node, series).await?;
        let answers = match wait {
            Some(wait) => survey_cluster(node, wait).await?,
            None => node.read_replica(ClusterSurvey::from_local_state),
        };
        // This comes before the snapshot, so that no change in between is missed.
        let mut saved = SavedBaseline::default();
        saved.update_if_changed(node)?;
        let chain = series.chain_of(origin);
        let snapshot = self.take_snapshot(node, answers, origin, chain.as_ref().map(|chain| &chain.last))?;
        self.check_can_checkpoint(node)?;
        let (mark, raw_bytes) = block_in_place(|| (snapshot.mark(), snapshot.raw_bytes() as u64));
        let stored = self.store(node, snapshot, started).await;
        match &stored {
            Ok(view) if self.is_local && view.parent.is_none() => {
                node.inner.disk_budget.reserve_for_checkpoint(view.bytes)
            }
            Err(CheckpointsError::Full(_)) if self.is_local => node.inner.disk_budget.reserve_for_checkpoint(raw_bytes),
            _ => {}
        }
        let view = stored?;
        let continued = chain.take().filter(|_| view.parent.is_some());
        *chain = continued.unwrap_or_else(|| CurrentChain::new(mark.clone(), view.bytes)).add(mark.clone(), view.bytes);
        // The schedule and the shipper must not rely on a manual checkpoint, because it may be deleted at any time.
        if origin == Origin::Schedule {
            series.saved = Some(saved);
            self.shipping.on_checkpoint(mark, view.parent.is_none());
        }
        Ok(view)
    }

    /// Takes a snapshot, and gives it an id. A restore takes the highest id as the newest. So ids have the order of the
    /// snapshots, even if an earlier writer's clock was ahead.
    pub(super) fn take_snapshot(
        &self,
        node: &DataNode,
        answers: ClusterSurvey,
        origin: Origin,
        since: Option<&CheckpointMark>,
    ) -> Result<CheckpointSnapshot> {
        let series = checkpoint_series(node)?;
        let mut next_ms = self.next_ms.lock();
        let mut snapshot = answers.take_snapshot(node, since)?;
        let ms = snapshot.header.at_ms.max(*next_ms);
        snapshot.header.id = origin.new_id(ms, &series);
        *next_ms = ms.saturating_add(1);
        Ok(snapshot)
    }

    /// Makes new ids sort after those of these files, and notes their writers.
    pub(super) fn record_listed_ids(&self, own: &str, files: &FileListing) {
        let ids = files
            .keys()
            .filter_map(|name| parse_id(name.strip_suffix(VERIFIED_SUFFIX).or(name.strip_suffix(CHANGES_SUFFIX))?));
        self.shipping.series.lock().extend(ids.clone().map(|(_, series)| series.to_owned()));
        let earlier = ids.filter(|(ms, of)| *of == own || *ms < FOREIGN_MS_MAX);
        let mut next_ms = self.next_ms.lock();
        *next_ms = earlier.map(|(ms, _)| ms.saturating_add(1)).fold(*next_ms, Ord::max);
    }

    async fn store(&self, node: &DataNode, snapshot: CheckpointSnapshot, started: Instant) -> Result<CheckpointView> {
        let id = snapshot.header.id.clone();
        let is_full = snapshot.header.parent.is_none();
        let partial = format!("{id}{PARTIAL_SUFFIX}");
        let name = file_name(&id)?;
        let mut room = if self.is_local { node.inner.disk_budget.room_bytes() } else { u64::MAX };
        let pieces = encrypt(&self.destination.keys, encode(snapshot, Some(node.clone()))).map(move |piece| {
            let full =
                || io::Error::new(ErrorKind::QuotaExceeded, "a checkpoint would exceed the setting `disk_budget`");
            room = room.checked_sub(piece.as_ref().map_or(0, Vec::len) as u64).ok_or_else(full)?;
            piece
        });
        let steps = async {
            self.destination.write(&partial, pieces.boxed()).await?;
            self.health.lock().write_time = Some(started.elapsed());
            let reading = ChainReader::new(&self.destination, &partial, &id).yielding_to(node);
            // The parents were verified when they were written.
            match is_full {
                true => reading.with_chain(checkpoint::CheckpointChain::verify).await?,
                false => reading.verify_single_file(u64::MAX).await?,
            };
            self.destination.rename(&partial, &name).await?;
            self.destination.describe(&name).await
        };
        let stored = steps.await;
        if stored.is_err() {
            // If this fails too, the next survey deletes the file.
            let _ = self.destination.delete(&partial).await;
        }
        stored
    }

    /// Finds this node's checkpoints in the destination, and deletes the files that crashes left behind.
    pub(super) async fn scan_destination(&self, node: &DataNode, series: &mut OwnCheckpoints) -> Result<()> {
        if let Some(file) = &self.mount_file {
            self.destination.check_mount(file).await?;
        }
        let own = checkpoint_series(node)?;
        let listing = self.destination.list("").await?;
        for suffix in [PARTIAL_SUFFIX.to_owned(), format!("{CHANGES_SUFFIX}{TEMPORARY_SUFFIX}")] {
            for id in ids_in(&listing, &suffix) {
                // The shipper or another node may still be writing its file.
                let is_old = parse_id(&id).is_some_and(|(ms, _)| node.wall_ms().saturating_sub(ms) > DAY_MS);
                let is_left = is_old || suffix == PARTIAL_SUFFIX && series_of(&id) == own;
                if is_left && let Err(error) = self.destination.delete(&format!("{id}{suffix}")).await {
                    tracing::warn!(%error, "an unfinished checkpoint was not deleted");
                }
            }
        }
        self.record_listed_ids(&own, &listing);
        if series.chain.take_if(|chain| !chain.matches_listing(&listing)).is_some() {
            tracing::warn!("a file in the chain of checkpoints is missing or has changed; the next checkpoint is full");
        }
        series.manual_chain.take_if(|chain| !chain.matches_listing(&listing));
        series.changes = ids_in(&listing, CHANGES_SUFFIX);
        series.changes.retain(|id| series_of(id) == own);
        let mut ids = ids_in(&listing, VERIFIED_SUFFIX);
        ids.retain(|id| series_of(id) == own);
        // An unreadable file is read again, because the error may have passed.
        series.files.retain(|view| view.unreadable.is_none() && ids.binary_search_by(|id| view.id.cmp(id)).is_ok());
        ids.retain(|id| !series.has(id));
        series.files.extend(self.destination.describe_all(&ids).await?);
        series.files.sort_by(|a, b| b.id.cmp(&a.id));
        let CheckpointHealth { last, measured, .. } = &mut *self.health.lock();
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
        health.last = Some(view.clone());
        health.failure = None;
        health.measured = Some((Duration::ZERO, started));
    }

    pub(super) fn on_failure(&self, error: &CheckpointsError) {
        tracing::error!(%error, "checkpoints fail");
        let mut health = self.health.lock();
        health.failure = Some(error.to_string());
        health.failures += 1;
    }
}

impl OwnCheckpoints {
    pub fn chain_of(&mut self, origin: Origin) -> &mut Option<CurrentChain> {
        match origin {
            Origin::Schedule => &mut self.chain,
            Origin::Manual => &mut self.manual_chain,
        }
    }

    /// The only checkpoints that the node may delete by itself, the newest first.
    pub fn scheduled(&self) -> Vec<CheckpointView> {
        self.files.iter().filter(|view| !view.manual).cloned().collect()
    }

    fn has(&self, id: &str) -> bool {
        self.files.binary_search_by(|view| id.cmp(&view.id)).is_ok()
    }
}

pub(super) fn checkpoint_series(node: &DataNode) -> Result<String> {
    let series = node.inner.replica.read().cluster().map(|cluster| series_id(cluster, node.id()));
    series.ok_or(CheckpointsError::NotReady("this node has no cluster yet; `folkmoot status` says why"))
}

#[cfg(test)]
mod tests;
