//! Reads checkpoints without a node, because no node is left after a disaster.

use std::collections::BTreeSet;
use std::path::Path;

use folkmoot_contract::CheckpointView;
use folkmoot_core::engine::checkpoint::Checkpoint;

use super::catalog::{CHAIN_FILES_MAX, VERIFIED, Verified, file_name, series_of};
use super::destination::Destination;
use super::error::{CheckpointsError, Result};
use crate::store::{CheckpointKeys, Cipher};

/// A checkpoint file, or a directory or S3 prefix that stands for its newest checkpoint.
#[derive(Debug)]
pub struct Source {
    destination: Destination,
    file: Option<String>,
}

impl Source {
    /// Takes a path or an `s3://` URL. A URL names a file if it ends in `.checkpoint`.
    pub fn open(location: &str) -> Result<Self> {
        let is_file =
            if location.contains("://") { location.ends_with(VERIFIED) } else { !Path::new(location).is_dir() };
        if !is_file {
            return Ok(Self { destination: Destination::parse(location)?, file: None });
        }
        let (dir, file) = location.rsplit_once('/').unwrap_or((".", location));
        Ok(Self { destination: Destination::parse(&format!("{dir}/"))?, file: Some(file.to_owned()) })
    }

    /// Sets the key for encrypted checkpoints. Unencrypted ones can still be read.
    pub fn encryption_key(mut self, key: &[u8; 32]) -> Self {
        self.destination.keys = CheckpointKeys::new(Some(Cipher::new(key)), None);
        self
    }

    /// All checkpoints of the source, the newest first.
    pub async fn list(&self) -> Result<Vec<CheckpointView>> {
        match &self.file {
            Some(file) => Ok(vec![self.destination.describe(file).await?]),
            None => self.destination.describe_all(&self.destination.ids().await?).await,
        }
    }

    /// Describes the checkpoint that the source stands for. Fails if a person must choose between several.
    pub async fn describe(&self) -> Result<CheckpointView> {
        let all = self.list().await?;
        match candidates(&all)[..] {
            [] => Err(CheckpointsError::NotFound(format!(
                "{} has no checkpoints: name a checkpoint file, or the directory with the files cp-…{VERIFIED}",
                self.destination
            ))),
            [newest] => Ok(newest.clone()),
            ref several => Err(CheckpointsError::Location(format!(
                "{} has checkpoints of several clusters, or the newest one has no quorum and may lack data. Name one \
                 of these files, which are listed newest first:\n{}",
                self.destination,
                several.iter().map(|view| choice(view)).collect::<Vec<_>>().join("\n")
            ))),
        }
    }

    /// Verifies the checkpoint by restoring it into memory.
    pub async fn load(&self) -> Result<(CheckpointView, Checkpoint)> {
        self.verify().await.map(|verified| (verified.view, verified.checkpoint))
    }

    /// Verifies the checkpoint, and returns its files for [`Builder::restore`](crate::Builder::restore).
    pub async fn chain(&self) -> Result<(CheckpointView, Vec<Vec<u8>>)> {
        self.verify().await.map(|verified| (verified.view, verified.chain))
    }

    /// Never falls back to an older checkpoint, because only a person can accept the loss of more data.
    async fn verify(&self) -> Result<Verified> {
        let view = self.describe().await?;
        let name = self.file.clone().map_or_else(|| file_name(&view.id), Ok)?;
        let reason = match self.destination.verify(&name).await {
            Err(CheckpointsError::Unusable(reason)) => reason,
            Err(CheckpointsError::NeedsKey(reason)) => {
                let older = self.intact_before(&view).await;
                let hint = older.map(|older| format!(". To use an older checkpoint, name {}", choice(&older)));
                return Err(CheckpointsError::NeedsKey(reason + &hint.unwrap_or_default()));
            }
            verified => return verified,
        };
        Err(CheckpointsError::Unusable(match self.intact_before(&view).await {
            Some(older) => format!("{reason}. To use an older checkpoint that is intact, name {}", choice(&older)),
            None => format!("{reason}. `folkmoot checkpoint ls {}` lists the other checkpoints", self.destination),
        }))
    }

    /// The newest intact checkpoint of the same cluster before a damaged one. Gives up after two chains.
    async fn intact_before(&self, damaged: &CheckpointView) -> Option<CheckpointView> {
        let mut older = self.destination.ids().await.ok()?;
        older.retain(|id| *id < damaged.id);
        for id in older.into_iter().take(2 * CHAIN_FILES_MAX) {
            if let Ok(view) = self.destination.check(&file_name(&id).ok()?).await
                && (view.cluster == damaged.cluster || damaged.unreadable.is_some())
            {
                return Some(view);
            }
        }
        None
    }
}

/// The newest checkpoint, followed by the checkpoints that may be a better choice. The newest may belong to an empty
/// cluster that somebody started by mistake, or to a node that was cut off from the majority or lost its data.
fn candidates(all: &[CheckpointView]) -> Vec<&CheckpointView> {
    let mut series = BTreeSet::new();
    let mut chosen: Vec<&CheckpointView> = Vec::new();
    if let Some(newest) = all.first().filter(|newest| newest.unreadable.is_some()) {
        return vec![newest];
    }
    // Without its key, the cluster of a file is unknown. So it counts as another cluster.
    for view in all.iter().filter(|view| view.unreadable.is_none() || view.needs_key) {
        let is_outdated = chosen.iter().any(|newer| {
            let was_cut_off = !newer.quorum && (view.quorum || newer.missing.contains(&view.node));
            !view.needs_key && newer.cluster == view.cluster && !was_cut_off
        });
        if (series.insert(series_of(&view.id)) || view.quorum) && !is_outdated {
            chosen.push(view);
        }
    }
    chosen
}

fn choice(CheckpointView { file, cluster, at, documents, quorum, needs_key, .. }: &CheckpointView) -> String {
    if *needs_key {
        return format!("{file} (encrypted; needs its key)");
    }
    let time = jiff::Timestamp::from_millisecond(*at as i64).unwrap_or_default();
    let quorum = if *quorum { "" } else { ", no quorum" };
    format!("{file} ({time:.0}, cluster {cluster:.6}, {documents} documents{quorum})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_person_chooses_between_two_sides_without_a_quorum() {
        let older = CheckpointView { id: "cp-1-b".into(), node: "oak".into(), ..CheckpointView::default() };
        let newer = CheckpointView { id: "cp-2-a".into(), missing: vec!["oak".into()], ..CheckpointView::default() };
        assert_eq!(candidates(&[newer, older]).len(), 2);
    }

    #[test]
    fn a_checkpoint_that_needs_a_key_is_not_skipped_silently() {
        let newer = CheckpointView { id: "cp-2-a".into(), ..CheckpointView::default() };
        let older =
            |id: &str| CheckpointView { id: id.into(), unreadable: Some("".into()), needs_key: true, ..newer.clone() };
        assert_eq!(candidates(&[newer.clone(), older("cp-1-b")]).len(), 2);
        assert_eq!(candidates(&[newer.clone(), older("cp-1-a")]).len(), 1, "the node has only changed its key");
    }

    #[test]
    fn the_newest_checkpoint_is_not_chosen_silently_over_another_cluster_or_the_majority() {
        let count = |older_id: &str, older_cluster: &str, newest_has_quorum| {
            let view = |id: &str, cluster: &str, quorum| CheckpointView {
                id: id.into(),
                cluster: cluster.into(),
                quorum,
                ..CheckpointView::default()
            };
            candidates(&[view("cp-2-a", "x", newest_has_quorum), view(older_id, older_cluster, true)]).len()
        };
        assert_eq!([count("cp-1-b", "x", true), count("cp-1-a", "x", true)], [1, 1]);
        assert_eq!(count("cp-1-a", "x", false), 2, "the node may have lost its data since");
        assert_eq!([count("cp-1-b", "y", true), count("cp-1-b", "x", false)], [2, 2]);
    }
}
