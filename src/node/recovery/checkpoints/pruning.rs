//! Deletes a node's own files: by the retention rule, and for the disk budget.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_contract::KeepCheckpoints;

use super::catalog::{CHANGES, ids_in, series_of};
use super::error::{CheckpointsError, Result};
use super::retention::expired;
use super::writer::{Series, Writer};
use crate::data::DataNode;
use crate::runtime::shared::block_in_place;

/// A checkpoint that does not fit waits at most this long for the history to shrink.
const HISTORY_WAIT: Duration = Duration::from_secs(30);

impl Writer {
    /// Shipped changes stay as long as their checkpoint is one of the last `keep.last`.
    pub(super) async fn apply_retention(&self, series: &mut Series, latest: &str) -> Result<()> {
        let needed = self.shipping.oldest_needed();
        let in_use = needed.map_or(0, |needed| series.files.partition_point(|view| view.id >= needed));
        let keep = KeepCheckpoints { last: self.keep.last.max(in_use).max(1), ..self.keep };
        if let Some(oldest) = series.files.get(keep.last - 1).filter(|_| !series.changes.is_empty()) {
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
        let expired = expired(&series.files, latest, keep);
        series.files.retain(|view| !expired.contains(&view.id));
        self.delete(&expired).await
    }

    /// Deletes the shipped changes that build on these checkpoints.
    pub(super) async fn delete_changes_of(&self, checkpoints: &[String]) -> Result<()> {
        let series = BTreeSet::from_iter(checkpoints.iter().map(|id| series_of(id)));
        let (mut ids, mut gone) = (ids_in(&self.destination.list("").await?, CHANGES), Vec::new());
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
        match self.destination.describe(&format!("{id}{CHANGES}")).await {
            // The file was merged into another one.
            Err(CheckpointsError::NotFound(_)) => Ok(None),
            view => Ok(view?.parent),
        }
    }

    pub(super) async fn follow_budget(&self, node: &DataNode) {
        let mut shortage = node.inner.disk_budget.shortage.subscribe();
        while self.is_local && shortage.changed().await.is_ok() {
            if *shortage.borrow() {
                self.yield_space(node, &mut *self.series.lock().await).await;
            }
        }
    }

    /// Frees space for a checkpoint that did not fit. Returns false if the budget has no say in the destination.
    pub(super) async fn make_room(&self, node: &DataNode, series: &mut Series) -> bool {
        if self.is_local {
            let mut shortage = node.inner.disk_budget.shortage.subscribe();
            // The first report can be from before the failure.
            let _ = tokio::time::timeout(HISTORY_WAIT, async { (shortage.changed().await, shortage.changed().await) })
                .await;
            self.yield_space(node, series).await;
        }
        self.is_local
    }

    /// Deletes old checkpoints while space is short. Those that every retention rule keeps stay.
    async fn yield_space(&self, node: &DataNode, series: &mut Series) {
        let Some(latest) = self.health.lock().last.as_ref().map(|last| last.id.clone()) else { return };
        let mut old = expired(&series.files, &latest, KeepCheckpoints::default());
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
