//! Deletes old checkpoints, and the incremental files of changes that build on them. Files go when the retention rule
//! no longer keeps them, when disk space is short, or some time after their member has left the cluster. None of
//! this applies to manual checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_contract::{CheckpointView, KeepCheckpoints};
use folkmoot_core::clock::Slot;
use folkmoot_fleet::wall_clock::plausible_ms;

use super::catalog::{CHANGES_SUFFIX, Origin, VERIFIED_SUFFIX, ids_in, parse_id, series_id, series_of};
use super::error::{CheckpointsError, Result};
use super::retention::{DAY_MS, HOUR_MS, expired_ids};
use super::writer::{CheckpointWriter, OwnCheckpoints};
use crate::data::DataNode;
use crate::runtime::replica_lock::block_in_place;

/// A checkpoint that does not fit waits at most this long for the history to shrink.
const HISTORY_WAIT: Duration = Duration::from_secs(30);
/// With a short `forget_after`, a member is forgotten before its files are old enough to delete. To find its id, the
/// node then searches this many of the most recent incarnations.
const RECENT_INCARNATIONS: usize = 4_096;

impl CheckpointWriter {
    /// Shipped changes stay as long as their checkpoint is one of the last `keep.last`.
    pub(super) async fn apply_retention(&self, series: &mut OwnCheckpoints, latest: &str) -> Result<()> {
        let scheduled = series.scheduled();
        let needed = self.shipping.oldest_needed();
        let in_use = needed.map_or(0, |needed| scheduled.partition_point(|view| view.id >= needed));
        let keep = KeepCheckpoints { last: self.keep.last.max(in_use).max(1), ..self.keep };
        if let Some(oldest) = scheduled.get(keep.last - 1).filter(|_| !series.changes.is_empty()) {
            let mut kept = series.changes.partition_point(|id| *id > oldest.id);
            // While a checkpoint is written, changes still build on the one before it.
            while let Some(id) = series.changes[..kept].last()
                && let Some(parent) = self.parent_of_changes(id).await?
                && (parent < oldest.id || series.changes[kept..].contains(&parent))
            {
                kept -= 1;
            }
            self.destination.delete_changes(&series.changes[kept..]).await?;
        }
        let expired = expired_ids(&scheduled, latest, keep);
        series.files.retain(|view| !expired.contains(&view.id));
        self.delete(&expired).await
    }

    /// Deletes the files of departed members from a shared destination, once the retention rule would have deleted
    /// them. They may have the only copy of a lost host's last writes.
    pub(super) async fn delete_departed(&self, node: &DataNode, latest: &CheckpointView) -> Result<()> {
        let permanent_ms = (self.keep.daily as u64 * DAY_MS).max(self.keep.hourly as u64 * HOUR_MS).max(DAY_MS);
        let kept_ms: BTreeMap<String, u64> = {
            let replica = node.inner.replica.read();
            let is_due = !self.is_local && latest.quorum;
            let Some(cluster) = replica.cluster().filter(|_| is_due) else { return Ok(()) };
            let departed = replica.members().iter().filter(|(id, member)| member.left && **id != node.id());
            let kept_ms = |is_ephemeral| if is_ephemeral { HOUR_MS } else { permanent_ms };
            let departed = departed.map(|(id, member)| (*id, member.expiry.is_ephemeral));
            let state = replica.state();
            let recent = (0..state.replica_table().len() as u32).rev().take(RECENT_INCARNATIONS);
            let recent = recent.map(|slot| state.replica_table().id(Slot(slot)).node);
            let forgotten = recent.filter(|id| replica.members().is_forgotten(id)).map(|id| (id, true));
            let former = Vec::from_iter(departed.chain(forgotten));
            drop(replica);
            former.into_iter().map(|(id, is_ephemeral)| (series_id(cluster, id), kept_ms(is_ephemeral))).collect()
        };
        if kept_ms.is_empty() {
            return Ok(());
        }
        let listing = self.destination.list("").await?;
        let mut changes = ids_in(&listing, CHANGES_SUFFIX);
        let mut files = ids_in(&listing, VERIFIED_SUFFIX);
        files.retain(|id| Origin::of(id) == Origin::Schedule);
        let now_ms = latest.at.min(plausible_ms(&node.inner.replica.read(), node.now()));
        let is_young = |(ms, series): &(u64, &str)| kept_ms.get(*series).is_some_and(|kept| ms + kept > now_ms);
        let ids = changes.iter().chain(&files).filter_map(|id| parse_id(id));
        let young: BTreeSet<String> = ids.filter(is_young).map(|(_, series)| series.to_owned()).collect();
        let is_old = |id: &String| kept_ms.contains_key(series_of(id)) && !young.contains(series_of(id));
        changes.retain(is_old);
        files.retain(is_old);
        self.destination.delete_changes(&changes).await?;
        self.delete(&files).await
    }

    /// Deletes the shipped changes that build on these checkpoints.
    pub(super) async fn delete_changes_of(&self, checkpoints: &[String]) -> Result<()> {
        let series = BTreeSet::from_iter(checkpoints.iter().map(|id| series_of(id)));
        let mut ids = ids_in(&self.destination.list("").await?, CHANGES_SUFFIX);
        let mut gone = Vec::new();
        ids.retain(|id| series.contains(series_of(id)));
        while let Some(id) = ids.pop() {
            let parent = self.parent_of_changes(&id).await?.unwrap_or_default();
            if checkpoints.contains(&parent) || gone.binary_search(&parent).is_ok() {
                gone.push(id);
            }
        }
        gone.reverse();
        self.destination.delete_changes(&gone).await
    }

    async fn parent_of_changes(&self, id: &str) -> Result<Option<String>> {
        match self.destination.describe(&format!("{id}{CHANGES_SUFFIX}")).await {
            // The file was merged into another one.
            Err(CheckpointsError::NotFound(_)) => Ok(None),
            view => Ok(view?.parent),
        }
    }

    pub(super) async fn enforce_disk_budget(&self, node: &DataNode) {
        if !self.is_local {
            return;
        }
        let mut shortage = node.inner.disk_budget.shortage.subscribe();
        let mut shrunk = node.inner.disk_budget.shrunk.subscribe();
        loop {
            tokio::select! {
                Ok(()) = shortage.changed() => if *shortage.borrow() {
                    self.delete_while_space_is_short(node, &mut *self.series.lock().await).await;
                },
                Ok(()) = shrunk.changed() => self.replace_large(node, &mut *self.series.lock().await).await,
                else => return,
            }
        }
    }

    /// Writes a new full checkpoint if the state has become much smaller than the last one, as it does after many
    /// deletions. The newest checkpoint always stays, so only a new one can free its space.
    async fn replace_large(&self, node: &DataNode, series: &mut OwnCheckpoints) {
        let state_bytes = node.inner.replica.read().state().bytes() as u64;
        let newest_full = series.scheduled().into_iter().find(|view| view.parent.is_none());
        if self.every.is_some() && newest_full.is_some_and(|view| view.bytes > 2 * state_bytes) {
            series.chain = None;
            // The old one goes at the next report of a shortage, which comes after the history has yielded.
            let _ = self.create(node, series, Origin::Schedule, None).await;
        }
    }

    /// Frees space for a checkpoint that did not fit. Returns false if the disk budget does not cover the destination.
    pub(super) async fn make_room(&self, node: &DataNode, series: &mut OwnCheckpoints) -> bool {
        if self.is_local {
            let mut shortage = node.inner.disk_budget.shortage.subscribe();
            // The first report can be from before the failure.
            let _ = tokio::time::timeout(HISTORY_WAIT, async { (shortage.changed().await, shortage.changed().await) })
                .await;
            self.delete_while_space_is_short(node, series).await;
        }
        self.is_local
    }

    /// Deletes old checkpoints while space is short. Those that every retention rule keeps stay.
    async fn delete_while_space_is_short(&self, node: &DataNode, series: &mut OwnCheckpoints) {
        let Some(latest) = self.health.lock().last.as_ref().map(|last| last.id.clone()) else { return };
        let mut old = expired_ids(&series.scheduled(), &latest, KeepCheckpoints::default());
        while let Some(oldest) = old.iter().rposition(|id| series.files.iter().all(|it| it.parent.as_ref() != Some(id)))
            && block_in_place(|| node.inner.disk_budget.space()).is_some_and(|space| space.spare_bytes < 0)
        {
            let id = old.remove(oldest);
            tracing::warn!(id, "disk space is short, so this node deletes an old checkpoint");
            series.files.retain(|view| view.id != id);
            if let Err(error) = self.delete(&[id]).await {
                return self.on_failure(&error);
            }
        }
    }
}
