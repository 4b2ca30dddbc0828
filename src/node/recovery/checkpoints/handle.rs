//! The operations on the checkpoints in a node's destination.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{CheckpointPage, CheckpointStatus, CheckpointView, ForgetCheckpoints, ForgottenCheckpoints};
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::{CheckpointAge, Condition};

use super::catalog::{file_name, series_of, unknown};
use super::error::{CheckpointsError, Result};
use super::retention::expired;
use super::writer::{Writer, may_checkpoint};
use crate::data::read::page;
use crate::runtime::measurements::{counter, gauge};
use crate::runtime::shared::block_in_place;
use crate::{Metric, Node};

/// The checkpoints in a node's destination, including those of other nodes.
#[derive(Debug, Clone)]
pub struct Checkpoints {
    node: Node,
}

impl Node {
    /// Writes, lists and verifies backups.
    pub fn checkpoints(&self) -> Checkpoints {
        Checkpoints { node: self.clone() }
    }
}

impl Checkpoints {
    /// Writes and verifies a checkpoint with all writes that any member has acknowledged so far. Waits for them up to
    /// `wait`. The result names the members that did not answer.
    pub async fn create(&self, full: bool, wait: Duration) -> Result<CheckpointView> {
        let (node, writer) = (self.node.clone(), self.writer()?.clone());
        node.inner.wait_until(wait, || may_checkpoint(&node).is_ok()).await;
        may_checkpoint(&node)?;
        let mut series = writer.series.clone().lock_owned().await;
        if full {
            series.chain = None;
        }
        self.node.to_end(async move { writer.create(&node, &mut series, wait).await }).await
    }

    /// Lists checkpoints, the newest first. The page starts after the id `after`.
    pub async fn list(&self, after: Option<&str>, limit: usize) -> Result<CheckpointPage> {
        let destination = &self.writer()?.destination;
        let mut ids = destination.ids().await?;
        ids.retain(|id| after.is_none_or(|after| id.as_str() < after));
        let (ids, next) = page(ids, limit, String::as_str);
        Ok(CheckpointPage { items: destination.describe_all(&ids).await?, next })
    }

    /// Describes a checkpoint without verifying it.
    pub async fn get(&self, id: &str) -> Result<CheckpointView> {
        self.writer()?.destination.describe_id(id).await
    }

    /// Reads a checkpoint again, and restores it into memory.
    pub async fn verify(&self, id: &str) -> Result<CheckpointView> {
        let writer = self.writer()?;
        let _series = writer.series.lock().await;
        writer.destination.check(&file_name(id)?).await
    }

    /// Returns a checkpoint as one full file. The file is never encrypted.
    pub async fn export(&self, id: &str) -> Result<Vec<u8>> {
        let writer = self.writer()?;
        let _series = writer.series.lock().await;
        let checkpoint = writer.destination.verify(&file_name(id)?).await?.checkpoint;
        Ok(block_in_place(move || checkpoint.fold().to_bytes()))
    }

    /// Deletes checkpoints. Refuses to break a chain, or to leave the cluster without an intact checkpoint.
    pub async fn forget(&self, request: &ForgetCheckpoints) -> Result<ForgottenCheckpoints> {
        let writer = self.writer()?;
        let mut series = writer.series.lock().await;
        let cluster = self.node.inner.replica.read().cluster().map(|id| id.to_string()).unwrap_or_default();
        let all = writer.destination.describe_all(&writer.destination.ids().await?).await?;
        let chosen = choose(&all, &cluster, request)?;
        let (gone, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|view| chosen.contains(&view.id));
        if !gone.is_empty() {
            self.check_rest(&kept, &cluster, &chosen).await?;
        }
        let bytes = gone.iter().map(|view| view.bytes).sum();
        let ids: Vec<String> = gone.into_iter().map(|view| view.id).collect();
        if !request.dry_run {
            writer.delete(&ids).await?;
            writer.survey(&self.node, &mut series).await?;
        }
        Ok(ForgottenCheckpoints { ids, bytes })
    }

    /// Checks that the `kept` checkpoints are enough to restore the cluster.
    async fn check_rest(&self, kept: &[CheckpointView], cluster: &str, gone: &BTreeSet<String>) -> Result<()> {
        let refused = |reason: &str| CheckpointsError::Refused(format!("nothing was deleted: {reason}"));
        for view in kept {
            if let Some(parent) = view.parent.as_ref().filter(|parent| gone.contains(*parent)) {
                return Err(refused(&format!("{} builds on {parent}; forget both, or neither", view.id)));
            }
        }
        let advice = "Run `folkmoot checkpoint create --full` first";
        let newest = kept.iter().find(|view| view.unreadable.is_none() && view.cluster == cluster);
        let newest = newest.ok_or_else(|| refused(&format!("this cluster would have no checkpoint. {advice}")))?;
        let checked = self.writer()?.destination.check(&file_name(&newest.id)?).await;
        checked.map(drop).map_err(|error| refused(&format!("{error}. {advice}")))
    }

    /// `None` if the node has no destination.
    pub fn status(&self) -> Option<CheckpointStatus> {
        let writer = self.writer().ok()?;
        Some(CheckpointStatus { destination: writer.destination.to_string(), last: writer.health.lock().last.clone() })
    }

    /// The time that this node needed for its last checkpoint, until the file was durable. It does not include the
    /// verification. `None` if the node has written no checkpoint since it started.
    pub fn last_write_time(&self) -> Option<Duration> {
        self.writer().ok()?.health.lock().write_time
    }

    pub(crate) fn condition(&self) -> Option<Condition> {
        let error = self.writer().ok()?.health.lock().failure.clone()?;
        Some(Condition::new("checkpoint_failed", format!("checkpoints fail: {error}")))
    }

    /// `None` if the node has no schedule.
    pub(crate) fn age(&self) -> Option<CheckpointAge> {
        let (writer, now) = (self.node.inner.apps.checkpoints.0.get()?, self.node.now());
        let age_ms = writer.health.lock().age().map_or(now.mono_ms(), |age| age.as_millis() as u64);
        Some(CheckpointAge { age_ms, every_ms: writer.every?.as_millis() as u64 })
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let Ok(writer) = self.writer() else { return Vec::new() };
        let health = writer.health.lock();
        let help = "Failed attempts to write, verify, list or delete this node's checkpoints";
        let failures = counter("folkmoot_checkpoint_failures", help, health.failures);
        let Some(age) = health.age().map(|age| age.as_secs_f64()) else { return vec![failures] };
        vec![failures, gauge("folkmoot_checkpoint_age_seconds", "Age of this node's last verified checkpoint", age)]
    }

    fn writer(&self) -> Result<&Arc<Writer>> {
        let reason = "this node has no place for checkpoints: start it with a data directory or a destination";
        self.node.inner.apps.checkpoints.0.get().ok_or_else(|| CheckpointsError::Refused(reason.to_owned()))
    }
}

/// The ids that a request names, and the ids of this cluster that its rule does not keep.
fn choose(all: &[CheckpointView], cluster: &str, request: &ForgetCheckpoints) -> Result<BTreeSet<String>> {
    let mut chosen: BTreeSet<String> = request.ids.iter().cloned().collect();
    if let Some(id) = chosen.difference(&all.iter().map(|view| view.id.clone()).collect()).next() {
        return Err(unknown(id));
    }
    let Some(keep) = request.keep else { return Ok(chosen) };
    let mut by_series: BTreeMap<&str, Vec<CheckpointView>> = BTreeMap::new();
    for view in all.iter().filter(|view| view.cluster == cluster || view.unreadable.is_some()) {
        by_series.entry(series_of(&view.id)).or_default().push(view.clone());
    }
    chosen.extend(by_series.values().flat_map(|series| expired(series, &series[0].id, keep)));
    Ok(chosen)
}
