//! Continuous backup. Between two checkpoints, a node *ships* its changes: it uploads them to the checkpoints'
//! directory or bucket several times a second, as small incremental checkpoints. So a disaster loses only the last
//! moments of writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::checkpoint::{CheckpointMark, ShippingBaseline};
use folkmoot_core::engine::{Liveness, Replica};
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::capture::{ClusterSurvey, is_caught_up_with_quorum};
use super::catalog::{CHANGES_SUFFIX, Origin, file_name, ids_in, new_id, parse_id, series_id, series_of};
use super::destination::{FileListing, PATIENCE};
use super::encode::{encode, encrypt};
use super::error::{CheckpointsError, Result};
use super::merging::{SMALL_BYTES, ShippedFiles};
use super::standby::{OtherShippers, ShipperElection};
use super::writer::{CheckpointWriter, checkpoint_series};
use crate::data::DataNode;
use crate::runtime::replica_lock::block_in_place;

/// The interval between two uploads. A disaster loses the writes of this time, and those of an upload that has not
/// finished.
const SHIP_EVERY: Duration = Duration::from_millis(250);
/// This long after a change, a member checks that the destination has it.
const CHECK_AFTER: Duration = Duration::from_secs(2);
/// A large file gets the time that it needs at 128 kbit/s.
const BYTES_PER_S_MIN: u64 = 16_000;
/// A check lists the files from this long before the node's last checkpoint.
const LISTED_MS: u64 = 60_000;
/// A stopping node ships its last changes within this time.
const LAST_WAIT: Duration = Duration::from_secs(2);

/// The state of the continuous upload of changes between checkpoints. The task that uploads them shares it with the
/// writer of the checkpoints.
#[derive(Debug, Default)]
pub(super) struct ShippingHandle {
    state: Mutex<ShippingState>,
    checkpoint_due: Notify,
    check_due: Notify,
    /// The series that have had files in the destination.
    pub series: Mutex<BTreeSet<String>>,
    /// Locked until the last changes are shipped.
    pub running: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ShippingState {
    /// The last checkpoint of this process.
    checkpoint: Option<CheckpointMark>,
    /// The id of the full checkpoint on which it builds.
    full: Option<String>,
    shipped_files: ShippedFiles,
    /// The last file of the run.
    last: Option<CheckpointMark>,
    /// The checkpoint on which this node's newest shipped file builds. It must not be deleted.
    needed: Option<String>,
    standby: ShipperElection,
    /// True if this node's own files lack changes.
    has_unshipped_changes: bool,
    /// Since when these changes have been waiting for this node to ship them.
    waiting_since: Option<Instant>,
    /// The number of ops before the latest change. A file with more ops is newer.
    ops_before_last_change: u64,
    ship_failure: Option<String>,
    check_failure: Option<String>,
    shipped_bytes: u64,
}

impl ShippingState {
    fn needs_checkpoint(&self) -> bool {
        self.checkpoint
            .as_ref()
            .is_none_or(|checkpoint| checkpoint.id == self.shipped_files.base && self.shipped_files.is_too_long())
    }

    /// The next file has all changes since the checkpoint.
    fn restart_from_checkpoint(&mut self) {
        let base = self.checkpoint.as_ref().map_or("", |checkpoint| &checkpoint.id);
        // A restore begins at the newest file. So that file must not stay in a run that will be deleted.
        self.has_unshipped_changes |= self.last.take().is_some_and(|last| last.id.as_str() > base);
        self.shipped_files = ShippedFiles::new(base);
    }

    /// The parent of the next file, if this node must write one now.
    fn next_parent(&mut self) -> Option<CheckpointMark> {
        if self.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.id != self.shipped_files.base) {
            self.restart_from_checkpoint();
        }
        if !self.has_unshipped_changes || self.standby.other_shipper.is_some() {
            self.waiting_since = None;
            self.ship_failure = None;
            self.needed.take_if(|_| self.last.is_none());
            return None;
        }
        self.waiting_since.get_or_insert_with(Instant::now);
        let parent = self.last.clone().or_else(|| self.checkpoint.clone())?;
        self.needed.get_or_insert_with(|| self.shipped_files.base.clone());
        Some(parent)
    }
}

impl ShippingHandle {
    pub fn on_checkpoint(&self, mark: CheckpointMark, is_full: bool) {
        let mut state = self.state.lock();
        if is_full {
            state.full = Some(mark.id.clone());
        }
        state.checkpoint = Some(mark);
    }

    /// Call this when the last checkpoint is lost or damaged.
    pub fn on_lost_checkpoint(&self) {
        self.state.lock().checkpoint = None;
    }

    /// Returns when the shipper needs a checkpoint before the schedule writes one.
    pub async fn until_checkpoint_needed(&self) {
        loop {
            self.checkpoint_due.notified().await;
            if self.state.lock().needs_checkpoint() {
                return;
            }
        }
    }

    pub fn oldest_needed(&self) -> Option<String> {
        self.state.lock().needed.clone()
    }

    pub fn current_shipper(&self, own: NodeId) -> Option<NodeId> {
        let state = self.state.lock();
        state.standby.other_shipper.or(state.checkpoint.as_ref().map(|_| own))
    }

    /// The time for which changes have waited, and the size of all files so far.
    pub fn lag_and_shipped_bytes(&self) -> (Duration, u64) {
        let state = self.state.lock();
        (state.waiting_since.map_or(Duration::ZERO, |since| since.elapsed()), state.shipped_bytes)
    }

    pub fn failure(&self) -> Option<String> {
        let state = self.state.lock();
        let waited = state.waiting_since.map(|since| since.elapsed()).filter(|waited| *waited > PATIENCE);
        // After a start, changes also wait for the first checkpoint. Its failure has its own report.
        let late = waited
            .filter(|_| state.checkpoint.is_some())
            .map(|_| format!("the destination has taken no changes for {PATIENCE:?}"));
        state.ship_failure.clone().or(state.check_failure.clone()).or(late)
    }
}

pub(super) async fn ship(writer: Arc<CheckpointWriter>, node: DataNode) {
    let _running = writer.shipping.running.lock().await;
    let shipper = Shipper { writer: &writer, state: &writer.shipping.state, node: &node };
    let stopped = async {
        node.stopping().await;
        tokio::time::sleep(LAST_WAIT).await;
    };
    tokio::select! {
        () = shipper.ship_regularly() => {}
        () = shipper.check_after_changes() => {}
        () = stopped => tracing::warn!("the node stops before it has shipped its last changes"),
    }
}

struct Shipper<'a> {
    writer: &'a CheckpointWriter,
    state: &'a Mutex<ShippingState>,
    node: &'a DataNode,
}

/// A summary of the node's state, as the task that uploads incremental backups last saw it. The task uses it to notice
/// new changes, and to record in each file whether the node had a quorum, and which members it could not reach.
#[derive(Default)]
struct ReplicaObservation {
    baseline: ShippingBaseline,
    quorum: bool,
    at_ms: u64,
    /// The number of changes of the members. `None` before the first look.
    member_changes: Option<u64>,
    alive: Vec<NodeId>,
    missing: Vec<String>,
    /// `u64::MAX` for a member that was alive at `at_ms`.
    last_seen_ms: BTreeMap<String, u64>,
}

impl ReplicaObservation {
    fn read_members(&mut self, replica: &Replica) {
        let earlier = std::mem::take(&mut self.last_seen_ms);
        (self.alive, self.missing) = Default::default();
        for (id, member) in replica.members().present_entries() {
            let is_alive = replica.membership().liveness(id) == Liveness::Alive;
            self.alive.extend(is_alive.then_some(*id));
            let seen_ms =
                if is_alive { Some(u64::MAX) } else { earlier.get(&member.name).map(|ms| self.at_ms.min(*ms)) };
            self.last_seen_ms.extend(seen_ms.map(|ms| (member.name.clone(), ms)));
            self.missing.extend((!is_alive).then(|| member.name.clone()));
        }
    }
}

impl Shipper<'_> {
    async fn ship_regularly(&self) {
        let mut due = tokio::time::interval(SHIP_EVERY);
        let mut observed = ReplicaObservation::default();
        let mut runs = true;
        while runs {
            runs = self.node.tick(&mut due).await;
            if self.writer.check_state(self.node).and_then(|()| self.observe(&mut observed)).is_err() {
                continue;
            }
            let Some(parent) = self.state.lock().next_parent() else { continue };
            let started = Instant::now();
            let shipped = self.ship_once(&parent, &observed).await;
            if shipped.is_err() {
                // Each attempt takes all changes since the last success. That must not keep writers waiting.
                due.reset_after((4 * started.elapsed()).clamp(SHIP_EVERY, CHECK_AFTER));
            }
            record_failure(&mut self.state.lock().ship_failure, shipped);
        }
    }

    fn observe(&self, observed: &mut ReplicaObservation) -> Result<()> {
        let ops = observed.baseline.ops;
        let had_quorum = observed.quorum;
        let has_news = self.node.inner.with_replica(|replica, now| {
            let changes = self.node.inner.member_change_count();
            observed.quorum = is_caught_up_with_quorum(replica);
            // Without a quorum, read the members each time, because no event then tells of a member to which this node
            // has no link.
            if observed.member_changes.replace(changes) != Some(changes) || !observed.quorum || !had_quorum {
                observed.read_members(replica);
            }
            observed.at_ms = now.wall_ms;
            replica.has_changed_since(&mut observed.baseline)
        })?;
        let mut state = self.state.lock();
        state.standby.on_members(&observed.alive);
        // Ship a file when the quorum returns, because a restore may ask the operator to choose if the newest file has
        // no quorum.
        state.has_unshipped_changes |= has_news || observed.quorum && !had_quorum;
        if has_news {
            state.ops_before_last_change = ops.min(observed.baseline.ops.saturating_sub(1));
            self.writer.shipping.check_due.notify_one();
        }
        if state.needs_checkpoint() {
            self.writer.shipping.checkpoint_due.notify_one();
        }
        Ok(())
    }

    async fn ship_once(&self, parent: &CheckpointMark, observed: &ReplicaObservation) -> Result<()> {
        // A survey of the voters would take too long. The documents have the decided fields a moment later.
        let answers = ClusterSurvey { registers: None, quorum: observed.quorum, missing: observed.missing.clone() };
        let mut snapshot = self.writer.take_snapshot(self.node, answers, Origin::Schedule, Some(parent))?;
        if snapshot.header.parent.is_none() {
            self.writer.shipping.on_lost_checkpoint();
            return Ok(());
        }
        let last_seen = |name: &String| Some((name.clone(), observed.at_ms.min(*observed.last_seen_ms.get(name)?)));
        snapshot.header.last_seen_ms = observed.missing.iter().filter_map(last_seen).collect();
        let (mark, raw_bytes) = block_in_place(|| (snapshot.mark(), snapshot.raw_bytes()));
        let mut start = Vec::new();
        let content = encode(snapshot, None).inspect(|piece| {
            if start.len() <= SMALL_BYTES {
                start.extend_from_slice(piece);
            }
        });
        let started = Instant::now();
        let bytes = self.upload(&mark.id, content.boxed(), raw_bytes).await?;
        let mut state = self.state.lock();
        // A check may have restarted the run meanwhile.
        if state.last.as_ref().map_or(&state.shipped_files.base, |last| &last.id) == &parent.id {
            state.shipped_files.push(&mark.id, bytes, &start);
            state.shipped_files.on_upload_took(&mark.id, started.elapsed());
            state.last = Some(mark);
            state.needed = Some(state.shipped_files.base.clone());
            state.has_unshipped_changes = false;
            state.waiting_since = None;
        }
        self.writer.shipping.check_due.notify_one();
        Ok(())
    }

    async fn upload(&self, id: &str, content: BoxStream<'_, Vec<u8>>, len: usize) -> Result<u64> {
        let destination = &self.writer.destination;
        let name = format!("{id}{CHANGES_SUFFIX}");
        let bytes = self.with_timeout(len, destination.replace(&name, encrypt(&destination.keys, content))).await?;
        self.state.lock().shipped_bytes += bytes;
        Ok(bytes)
    }

    async fn with_timeout<T>(&self, len: usize, work: impl Future<Output = Result<T>>) -> Result<T> {
        if self.writer.destination.repeats_requests() {
            return work.await;
        }
        let limit = PATIENCE + Duration::from_secs(len as u64 / BYTES_PER_S_MIN);
        let late =
            |_| CheckpointsError::NoAnswer(format!("{} did not answer within {limit:?}", self.writer.destination));
        tokio::time::timeout(limit, work).await.map_err(late)?
    }

    async fn check_after_changes(&self) {
        loop {
            self.writer.shipping.check_due.notified().await;
            let ops = self.state.lock().ops_before_last_change;
            tokio::time::sleep(CHECK_AFTER).await;
            let checked = match self.with_timeout(0, self.check(ops)).await {
                Ok(()) => self.merge().await,
                failed => failed,
            };
            if checked.is_err() || self.state.lock().standby.misses > 0 {
                self.writer.shipping.check_due.notify_one();
            }
            record_failure(&mut self.state.lock().check_failure, checked);
        }
    }

    /// Checks that this node's files are still there, and whether another member has shipped more than `ops`.
    async fn check(&self, ops: u64) -> Result<()> {
        let run = self.state.lock().shipped_files.clone();
        let since_ms = parse_id(&run.base).map_or(self.node.wall_ms(), |(ms, _)| ms);
        let listing = self.writer.destination.list(&new_id(since_ms.saturating_sub(LISTED_MS), "")).await?;
        self.writer.record_listed_ids(&checkpoint_series(self.node)?, &listing);
        let found = self.check_other_shippers(&listing, ops).await?;
        let lacks_full = run.has_files() && self.lacks_full_checkpoint().await?;
        let mut state = self.state.lock();
        let can_ship = state.checkpoint.is_some();
        state.standby.on_check(found, can_ship);
        if state.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.id != run.base) {
            return Ok(());
        }
        if lacks_full || !listing.contains_key(&file_name(&run.base)?) {
            tracing::warn!(id = run.base, "the last checkpoint has lost a file; this node writes a new one");
            state.checkpoint = None;
        } else if let Some(file) = run.lost_file(&listing) {
            tracing::warn!(file, "a file of shipped changes is missing or torn; this node ships its changes again");
            state.restart_from_checkpoint();
        }
        Ok(())
    }

    /// True if the full checkpoint of the chain is gone. It needs a check of its own, because a lifecycle rule or a
    /// person deletes the oldest files first, and `check` lists only recent ones.
    async fn lacks_full_checkpoint(&self) -> Result<bool> {
        let Some(id) = self.state.lock().full.clone() else { return Ok(false) };
        match self.writer.destination.read(&file_name(&id)?, 0..1).await {
            Err(CheckpointsError::NotFound(_)) => Ok(true),
            read => read.map(|_| false),
        }
    }

    async fn check_other_shippers(&self, listing: &FileListing, ops: u64) -> Result<OtherShippers> {
        let ids = ids_in(listing, CHANGES_SUFFIX);
        let mut found = OtherShippers::default();
        for (member, series) in self.others() {
            found.earlier.extend((member < self.node.id()).then_some(member));
            let Some(id) = ids.iter().find(|id| series_of(id) == series) else { continue };
            found.newest = found.newest.max(Some(id.clone()));
            if found.keeps_up.is_none() && self.has_more_ops(id, ops).await? {
                found.keeps_up = Some(member);
            }
        }
        Ok(found)
    }

    /// If the file has just been merged, its writer has shipped newer ones.
    async fn has_more_ops(&self, id: &str, ops: u64) -> Result<bool> {
        match self.writer.destination.read_header(&format!("{id}{CHANGES_SUFFIX}")).await {
            Err(CheckpointsError::NotFound(_)) => Ok(true),
            read => Ok(read?.1.is_some_and(|header| header.ops > ops || header.id != id)),
        }
    }

    /// The other members that are alive and use the destination, with their series.
    fn others(&self) -> Vec<(NodeId, String)> {
        let replica = self.node.inner.replica.read();
        let others = replica.members().present().filter(|id| *id != self.node.id());
        let alive = Vec::from_iter(others.filter(|id| replica.membership().liveness(id) == Liveness::Alive));
        let cluster = replica.cluster();
        drop(replica);
        let known = self.writer.shipping.series.lock();
        alive.into_iter().filter_map(|id| Some((id, known.get(&series_id(cluster?, id))?.clone()))).collect()
    }

    async fn merge(&self) -> Result<()> {
        loop {
            let Some(merge) = self.state.lock().shipped_files.next_merge() else { return Ok(()) };
            let content = futures::stream::iter([merge.content.clone()]).boxed();
            let started = Instant::now();
            let bytes = self.upload(&merge.replaced, content, merge.content.len()).await?;
            self.state.lock().shipped_files.on_merged(&merge, bytes);
            self.state.lock().shipped_files.on_upload_took(&merge.replaced, started.elapsed());
            self.with_timeout(0, self.writer.destination.delete_changes(&merge.deleted)).await?;
        }
    }
}

fn record_failure(last: &mut Option<String>, result: Result<()>) {
    match (&result, &*last) {
        (Err(error), None) => tracing::error!(%error, "the shipping of changes fails"),
        (Ok(()), Some(_)) => tracing::info!("the shipping of changes works again"),
        _ => {}
    }
    *last = result.err().map(|error| error.to_string());
}
