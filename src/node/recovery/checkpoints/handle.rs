//! The operations that programs and the API use on checkpoints (backups of the whole state): create, list, verify,
//! export and delete. Also reports their status and metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{CheckpointPage, CheckpointStatus, CheckpointView, ForgetCheckpoints, ForgottenCheckpoints};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::checkpoint::{CheckpointChain, CheckpointHeader};
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::{CheckpointAge, Condition};

use super::catalog::{Origin, not_found_error, series_of};
use super::error::{CheckpointsError, Result};
use super::reader::{ChainReader, Export};
use super::retention::expired_ids;
use super::writer::{CheckpointWriter, OwnCheckpoints, checkpoint_series};
use crate::data::DataNode;
use crate::data::read::paginate;
use crate::runtime::metrics::{counter, gauge};
use crate::runtime::names::member_name;
use crate::{Error, Metric};

/// The handle that creates, lists, verifies, exports and deletes checkpoints (backups of the whole state). It covers
/// all checkpoints in the node's backup directory or bucket, including those of other nodes.
#[derive(Clone)]
pub struct Checkpoints {
    node: DataNode,
    writer: Option<Arc<CheckpointWriter>>,
}

impl std::fmt::Debug for Checkpoints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checkpoints").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Checkpoints {
    pub(crate) fn new(node: &DataNode, writer: Option<Arc<CheckpointWriter>>) -> Self {
        Self { node: node.clone(), writer }
    }

    /// Writes and verifies a checkpoint with all writes that any member has acknowledged so far. Waits for them up to
    /// `wait`. The result names the members that did not answer.
    ///
    /// The checkpoint stays until somebody [deletes](Self::forget) it. Unless it is `full`, it may build on the last
    /// one that this method has written.
    pub async fn create(&self, full: bool, wait: Duration) -> Result<CheckpointView, Error> {
        let node = self.node.clone();
        let writer = self.writer()?.clone();
        node.inner.wait_until(wait, || writer.check_can_checkpoint(&node).is_ok()).await;
        writer.check_can_checkpoint(&node)?;
        let mut series = writer.series.clone().lock_owned().await;
        if full {
            *series.chain_of(Origin::Manual) = None;
        }
        let create = async move { writer.create(&node, &mut series, Origin::Manual, Some(wait)).await };
        Ok(self.node.run_to_completion(create).await?)
    }

    /// Lists checkpoints, the newest first. The page starts after the id `after`.
    pub async fn list(&self, after: Option<&str>, limit: usize) -> Result<CheckpointPage, Error> {
        let destination = &self.writer()?.destination;
        let mut ids = destination.ids().await?;
        ids.retain(|id| after.is_none_or(|after| id.as_str() < after));
        let (ids, next) = paginate(ids, limit, String::as_str);
        Ok(CheckpointPage { items: destination.describe_all(&ids).await?, next })
    }

    /// Describes a checkpoint without verifying it.
    pub async fn get(&self, id: &str) -> Result<CheckpointView, Error> {
        Ok(self.writer()?.destination.describe_id(id).await?)
    }

    /// Reads a checkpoint and its parents again, and makes all checks of a restore.
    pub async fn verify(&self, id: &str) -> Result<CheckpointView, Error> {
        Ok(self.check(id, &mut *self.writer()?.series.lock().await).await?.0)
    }

    /// Verifies a checkpoint, and returns it as one full file. The file is never encrypted.
    #[doc(hidden)]
    pub async fn export(&self, id: &str) -> Result<Export> {
        let (_, reading, header) = self.check(id, &mut *self.writer()?.series.lock().await).await?;
        Ok(reading.export(header))
    }

    async fn check(
        &self,
        id: &str,
        series: &mut OwnCheckpoints,
    ) -> Result<(CheckpointView, ChainReader, CheckpointHeader)> {
        let writer = self.writer()?;
        let view = writer.destination.describe_id(id).await?;
        let check = async {
            let reading = writer.destination.chain_reader(&view).await?.yielding_to(&self.node);
            Ok((reading.with_chain(CheckpointChain::verify).await?, reading))
        };
        let checked = check.await;
        if matches!(checked, Err(CheckpointsError::Unusable(_))) && series.files.iter().any(|own| own.id == id) {
            // Later files must not build on the damage.
            *series.chain_of(Origin::of(id)) = None;
            if !view.manual {
                writer.shipping.on_lost_checkpoint();
            }
        }
        checked.map(|(header, reading)| (view, reading, header))
    }

    /// Deletes checkpoints. Refuses to break a chain, or to leave the cluster without an intact checkpoint. Without
    /// `force`, it also refuses to delete those of other nodes.
    pub async fn forget(&self, request: &ForgetCheckpoints) -> Result<ForgottenCheckpoints, Error> {
        let writer = self.writer()?;
        let mut series = writer.series.lock().await;
        let cluster = self.node.inner.replica.read().cluster().map(|id| id.to_string()).unwrap_or_default();
        let all = writer.destination.describe_all(&writer.destination.ids().await?).await?;
        let chosen = ids_to_forget(&all, &cluster, request)?;
        let (gone, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|view| chosen.contains(&view.id));
        if !gone.is_empty() {
            self.check_kept_suffice(&kept, &cluster, &chosen, &mut series).await?;
        }
        if !request.force && !request.dry_run {
            check_all_are_own(&gone, &checkpoint_series(&self.node)?)?;
        }
        let bytes = gone.iter().map(|view| view.bytes).sum();
        let ids: Vec<String> = gone.into_iter().map(|view| view.id).collect();
        if !request.dry_run {
            writer.delete_changes_of(&ids).await?;
            writer.delete(&ids).await?;
            writer.scan_destination(&self.node, &mut series).await?;
        }
        Ok(ForgottenCheckpoints { ids, bytes })
    }

    /// Checks that the `kept` checkpoints are enough to restore the cluster.
    async fn check_kept_suffice(
        &self,
        kept: &[CheckpointView],
        cluster: &str,
        gone: &BTreeSet<String>,
        series: &mut OwnCheckpoints,
    ) -> Result<()> {
        let refused = |reason: &str| CheckpointsError::Refused(format!("nothing was deleted: {reason}"));
        for view in kept {
            if let Some(parent) = view.parent.as_ref().filter(|parent| gone.contains(*parent)) {
                return Err(refused(&format!("{} builds on {parent}; delete both, or neither", view.id)));
            }
        }
        let advice = "Run `folkmoot checkpoint create --full` first";
        let newest = kept.iter().find(|view| view.unreadable.is_none() && view.cluster == cluster);
        let newest = newest.ok_or_else(|| refused(&format!("this cluster would have no checkpoint. {advice}")))?;
        let checked = self.check(&newest.id, series).await;
        checked.map(drop).map_err(|error| refused(&format!("{error}. {advice}")))
    }

    /// `None` if the node has no destination.
    pub fn status(&self) -> Option<CheckpointStatus> {
        self.status_in(&self.node.inner.replica.read())
    }

    pub(crate) fn status_in(&self, replica: &Replica) -> Option<CheckpointStatus> {
        let writer = self.writer().ok()?;
        let shipper = writer
            .shipping
            .current_shipper(self.node.id())
            .filter(|_| writer.is_shipping_enabled())
            .map(|id| member_name(replica, &id));
        Some(CheckpointStatus {
            destination: writer.destination.to_string(),
            last: writer.health.lock().last.clone(),
            shipper,
        })
    }

    /// The time that this node needed for its last checkpoint, until the file was durable. It does not include the
    /// verification. `None` if the node has written no checkpoint since it started.
    #[doc(hidden)]
    pub fn last_write_time(&self) -> Option<Duration> {
        self.writer().ok()?.health.lock().write_time
    }

    pub(crate) fn alert_condition(&self) -> Option<Condition> {
        let writer = self.writer().ok()?;
        let failure = writer.health.lock().failure.as_ref().map(|error| format!("checkpoints fail: {error}"));
        let destination = &writer.destination;
        let text = failure
            .or_else(|| Some(format!("a request to {destination} is overdue: {}", destination.delay()?)))
            .or_else(|| Some(format!("this node cannot ship changes: {}", writer.shipping.failure()?)))?;
        Some(Condition::new("checkpoint_failed", text))
    }

    /// Returns when a stopping node has shipped its last changes, or has given up.
    pub(crate) async fn wait_for_last_shipment(&self) {
        if let Ok(writer) = self.writer() {
            drop(writer.shipping.running.lock().await);
        }
    }

    /// `None` if the node has no schedule.
    pub(crate) fn age(&self) -> Option<CheckpointAge> {
        let writer = self.writer.as_ref()?;
        let now = self.node.now();
        let age_ms = writer.health.lock().age().map_or(now.mono_ms(), |age| age.as_millis() as u64);
        Some(CheckpointAge { age_ms, every_ms: writer.every?.as_millis() as u64 })
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let Ok(writer) = self.writer() else { return Vec::new() };
        let health = writer.health.lock();
        let help = "Failed attempts to write, verify, list or delete this node's checkpoints";
        let mut all = vec![counter("folkmoot_checkpoint_failures", help, health.failures)];
        let help = "Time since this node's last verified checkpoint was known to have the current state";
        all.extend(health.age().map(|age| gauge("folkmoot_checkpoint_age_seconds", help, age.as_secs_f64())));
        if writer.is_shipping_enabled() {
            let (waited, bytes) = writer.shipping.lag_and_shipped_bytes();
            let help = "Age of the changes that this node must ship";
            all.push(gauge("folkmoot_shipping_lag_seconds", help, waited.as_secs_f64()));
            all.push(counter("folkmoot_shipped_bytes", "Bytes of changes that this node has shipped", bytes));
        }
        all
    }

    pub(super) fn writer(&self) -> Result<&Arc<CheckpointWriter>> {
        let reason = "this node has no place for checkpoints: start it with a data directory or a destination";
        self.writer.as_ref().ok_or_else(|| CheckpointsError::Refused(reason.to_owned()))
    }
}

/// The ids that a request names, and the ids of this cluster that its rule does not keep.
fn ids_to_forget(all: &[CheckpointView], cluster: &str, request: &ForgetCheckpoints) -> Result<BTreeSet<String>> {
    let mut chosen: BTreeSet<String> = request.ids.iter().cloned().collect();
    if let Some(id) = chosen.difference(&all.iter().map(|view| view.id.clone()).collect()).next() {
        return Err(not_found_error(id));
    }
    let Some(keep) = request.keep else { return Ok(chosen) };
    let mut by_series: BTreeMap<&str, Vec<CheckpointView>> = BTreeMap::new();
    let of_cluster = all.iter().filter(|view| view.cluster == cluster || view.unreadable.is_some());
    for view in of_cluster.filter(|view| view.manual == request.manual) {
        by_series.entry(series_of(&view.id)).or_default().push(view.clone());
    }
    chosen.extend(by_series.values().flat_map(|series| expired_ids(series, &series[0].id, keep)));
    Ok(chosen)
}

/// In a shared destination, the checkpoints of another node may be the only copy of a lost host or cluster.
fn check_all_are_own(gone: &[CheckpointView], own_series: &str) -> Result<()> {
    let foreign = Vec::from_iter(gone.iter().filter(|view| series_of(&view.id) != own_series));
    if foreign.is_empty() {
        return Ok(());
    }
    let writer_of = |view: &&CheckpointView| match view.unreadable {
        Some(_) => "an unknown node".to_owned(),
        None => format!("{} in cluster {:.6}", view.node, view.cluster),
    };
    let writers = Vec::from_iter(BTreeSet::from_iter(foreign.iter().map(writer_of)));
    Err(CheckpointsError::NeedsForce(format!(
        "this would delete checkpoints that other nodes have written ({} of {}): {}",
        foreign.len(),
        gone.len(),
        writers.join(", ")
    )))
}
