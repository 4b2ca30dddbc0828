//! Finds, verifies and loads the checkpoint for a path or URL that an operator gives. It needs no running node, because
//! none is left after a disaster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use folkmoot_contract::CheckpointView;
use folkmoot_contract::base::shell;
use folkmoot_core::engine::checkpoint::{Checkpoint, CheckpointChain, CheckpointError, CheckpointHeader};

use super::catalog::{
    CHAIN_FILES_MAX, CHANGES_SUFFIX, VERIFIED_SUFFIX, file_name_of, ids_in, parse_id, series_of, view_of,
};
use super::destination::Destination;
use super::error::{CheckpointsError, Result};
use super::reader::{BlockingFileReader, ChainReader, Export};
use crate::data::past::was_clock_behind;
use crate::runtime::handle::wall_ms;
use crate::store::location::{self, Base};
use crate::store::{CheckpointKeys, Cipher};

/// If a member wrote its last file within this time after another member lost contact with it, it has crashed. It did
/// not go on working behind a partition.
const FAILED_WITHIN_MS: u64 = 3_000;
/// Among files within this time, the number of ops decides, because a member behind a slow link ships old data.
const CONCURRENT_MS: u64 = 60_000;
/// A running cluster can merge or delete a file while it is read.
const ATTEMPTS: usize = 3;

/// The backup to restore or inspect: one checkpoint file, or a directory or S3 prefix, which stands for the newest
/// state saved there. That state includes the changes that were uploaded after the last checkpoint.
#[derive(Clone, Debug)]
pub struct Source {
    destination: Destination,
    file: Option<String>,
    until_ms: u64,
}

type Work<T> = fn(CheckpointChain<BlockingFileReader>) -> std::result::Result<T, CheckpointError>;

impl Source {
    /// Takes a path or an `s3://` URL. A URL names a file if it ends in `.checkpoint` or `.changes`.
    pub fn open(location: &str) -> Result<Self> {
        let location = &*location::destination(location, &Base::WorkingDir).map_err(CheckpointsError::Location)?;
        let is_file = if location.contains("://") {
            location.ends_with(VERIFIED_SUFFIX) || location.ends_with(CHANGES_SUFFIX)
        } else {
            !Path::new(location).is_dir()
        };
        if !is_file {
            return Ok(Self { destination: Destination::parse(location)?, file: None, until_ms: u64::MAX });
        }
        let (dir, file) = location.rsplit_once('/').unwrap_or((".", location));
        Ok(Self {
            destination: Destination::parse(&format!("{dir}/"))?,
            file: Some(file.to_owned()),
            until_ms: u64::MAX,
        })
    }

    /// Sets the key for encrypted checkpoints. Unencrypted ones can still be read.
    pub fn encryption_key(mut self, key: &[u8; 32]) -> Self {
        self.destination.keys = CheckpointKeys::new(Some(Cipher::new(key)), None);
        self
    }

    /// Like [`Source::encryption_key`], with the data key of a node too.
    pub(super) fn with_keys(mut self, keys: CheckpointKeys) -> Self {
        self.destination.keys = keys;
        self
    }

    /// Takes the last state that was saved up to this time, in milliseconds since 1970.
    pub fn at(self, until_ms: u64) -> Self {
        Self { until_ms, ..self }
    }

    /// All checkpoints of the source, the newest first.
    pub async fn list(&self) -> Result<Vec<CheckpointView>> {
        match &self.file {
            Some(file) => Ok(vec![self.describe_file(file).await?]),
            None => self.destination.describe_all(&self.destination.ids().await?).await,
        }
    }

    /// Describes the checkpoint that the source stands for. Fails if a person must choose between several.
    pub async fn describe(&self) -> Result<CheckpointView> {
        let mut all = self.list().await?;
        if self.file.is_none() {
            all.extend(self.newest_changes().await?);
            all.sort_by(|a, b| b.id.cmp(&a.id));
        }
        let oldest = all.last().map(describe_candidate);
        all.retain(|view| self.is_in_time(view));
        if let Some(oldest) = oldest.filter(|_| all.is_empty()) {
            let text = format!("nothing was saved up to that time: give a later --at. The oldest state is {oldest}");
            return Err(CheckpointsError::NotFound(text));
        }
        self.drop_covered(&mut all).await;
        match candidates(&all)[..] {
            [] => Err(CheckpointsError::NotFound(format!(
                "{} has no checkpoints: name a checkpoint file, or the directory with the files cp-…{VERIFIED_SUFFIX}",
                self.destination
            ))),
            [newest] => Ok(newest.clone()),
            ref several => {
                let cause = match several.iter().all(|view| !view.needs_key && view.cluster == several[0].cluster) {
                    true => "a newest checkpoint that was written without a quorum, and may lack data",
                    false => "checkpoints of several clusters, or with different encryption keys",
                };
                Err(CheckpointsError::Location(format!(
                    "{} has {cause}. Name one of these files, which are listed newest first:\n{}",
                    self.destination,
                    several.iter().map(|view| describe_candidate(view)).collect::<Vec<_>>().join("\n")
                )))
            }
        }
    }

    /// Restores the checkpoint into memory.
    #[doc(hidden)]
    pub async fn load(&self) -> Result<(CheckpointView, Checkpoint)> {
        self.read(CheckpointChain::load).await
    }

    /// Makes all checks of a restore. It needs little memory.
    pub async fn verify(&self) -> Result<CheckpointView> {
        Ok(self.read(CheckpointChain::verify).await?.0)
    }

    /// Verifies the checkpoint, and returns it as one full file. The file is not encrypted.
    #[doc(hidden)]
    pub async fn export(&self) -> Result<Export> {
        let (view, header) = self.read(CheckpointChain::verify).await?;
        Ok(self.destination.chain_reader(&view).await?.export(header))
    }

    fn is_in_time(&self, view: &CheckpointView) -> bool {
        latest_ms(view) <= self.until_ms
    }

    async fn last_header(&self, name: &str) -> Result<CheckpointHeader> {
        ChainReader::new(&self.destination, name, "").verify_single_file(self.until_ms).await
    }

    /// Describes a file. For merged changes, it describes the last part that is not later than `until_ms`.
    async fn describe_file(&self, name: &str) -> Result<CheckpointView> {
        let first = self.destination.describe(name).await?;
        let is_pending = first.unreadable.is_none() && self.is_in_time(&first);
        let Some(id) = name.strip_suffix(CHANGES_SUFFIX).filter(|id| is_pending && *id != first.id) else {
            return Ok(first);
        };
        let reason = match self.last_header(name).await {
            Ok(last) if last.id != id && self.until_ms == u64::MAX => format!("it ends before {id}"),
            Err(CheckpointsError::Unusable(reason)) => reason,
            last => {
                return Ok(CheckpointView { encrypted: first.encrypted, ..view_of(last?, first.file, first.bytes) });
            }
        };
        Ok(CheckpointView { unreadable: Some(reason), ..first })
    }

    /// For each series, the newest file of shipped changes that is not later than `until_ms`.
    async fn newest_changes(&self) -> Result<Vec<CheckpointView>> {
        let mut newest = BTreeMap::new();
        for id in ids_in(&self.destination.list("").await?, CHANGES_SUFFIX) {
            if newest.contains_key(series_of(&id)) {
                continue;
            }
            match self.describe_file(&format!("{id}{CHANGES_SUFFIX}")).await {
                Ok(view) if self.is_in_time(&view) => _ = newest.insert(series_of(&id).to_owned(), view),
                Ok(_) | Err(CheckpointsError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(newest.into_values().collect())
    }

    /// If shipped changes have the best state of the newest cluster, this drops the files that are no better.
    async fn drop_covered(&self, all: &mut Vec<CheckpointView>) {
        if let Some(best) = self.best_changes(all).await {
            retain_alternatives(all, &view_of(best.clone(), String::new(), 0), &best.last_seen_ms);
        }
    }

    /// `None` if the newest file is a checkpoint, and no changes are ahead of it. The restore reports any damage.
    async fn best_changes(&self, all: &[CheckpointView]) -> Option<CheckpointHeader> {
        let is_shipped = |view: &CheckpointView| view.file.ends_with(CHANGES_SUFFIX);
        let (first, others) = all.split_first().filter(|(first, _)| first.unreadable.is_none())?;
        let mut best = match is_shipped(first) {
            true => self.last_header(file_name_of(first)).await.ok()?,
            false => self.destination.read_header(file_name_of(first)).await.ok()?.1?,
        };
        for other in others {
            let is_concurrent = other.cluster == first.cluster && other.at.saturating_add(CONCURRENT_MS) > first.at;
            if is_concurrent && is_shipped(other) && other.quorum {
                best = self
                    .last_header(file_name_of(other))
                    .await
                    .ok()
                    .filter(|other| other.ops > best.ops)
                    .unwrap_or(best);
            }
        }
        (is_shipped(first) || best.id != first.id).then_some(best)
    }

    async fn read<T: Send + 'static>(&self, work: Work<T>) -> Result<(CheckpointView, T)> {
        let mut view = self.describe().await?;
        let mut read = self.read_chain(&view, work).await;
        for _ in 1..ATTEMPTS {
            if read.is_ok() || std::mem::replace(&mut view, self.describe().await?) == view {
                break;
            }
            read = self.read_chain(&view, work).await;
        }
        Ok((view.clone(), self.advise(&view, read).await?))
    }

    async fn read_chain<T: Send + 'static>(&self, view: &CheckpointView, work: Work<T>) -> Result<T> {
        self.destination.chain_reader(view).await?.with_chain(work).await
    }

    /// Never falls back to an older checkpoint, because only a person can accept the loss of more data.
    async fn advise<T>(&self, view: &CheckpointView, read: Result<T>) -> Result<T> {
        let reason = match read {
            Err(CheckpointsError::Unusable(reason)) => reason,
            Err(CheckpointsError::NeedsKey(reason)) => {
                let older = self.intact_before(view).await;
                let hint =
                    older.map(|older| format!(". To use an older checkpoint, name {}", describe_candidate(&older)));
                return Err(CheckpointsError::NeedsKey(reason + &hint.unwrap_or_default()));
            }
            verified => return verified,
        };
        Err(CheckpointsError::Unusable(match self.intact_before(view).await {
            Some(older) => {
                format!("{reason}. To use an older checkpoint that is intact, name {}", describe_candidate(&older))
            }
            None => format!(
                "{reason}. `folkmoot checkpoint ls {}` lists the other checkpoints",
                shell::path(self.destination.to_string())
            ),
        }))
    }

    /// The newest intact checkpoint of the same cluster before a damaged one. Gives up after two chains.
    async fn intact_before(&self, damaged: &CheckpointView) -> Option<CheckpointView> {
        let listing = self.destination.list("").await.ok()?;
        let mut names = BTreeSet::new();
        for suffix in [VERIFIED_SUFFIX, CHANGES_SUFFIX] {
            let older = ids_in(&listing, suffix).into_iter().filter(|id| *id < damaged.id);
            names.extend(older.take(2 * CHAIN_FILES_MAX).map(|id| id + suffix));
        }
        while let Some(name) = names.pop_last() {
            if let Ok(view) = self.describe_file(&name).await
                && (view.cluster == damaged.cluster || damaged.unreadable.is_some())
                && self.read_chain(&view, CheckpointChain::verify).await.is_ok()
            {
                return Some(view);
            }
        }
        None
    }
}

/// The latest time at which a file can have been written.
fn latest_ms(view: &CheckpointView) -> u64 {
    match view.unreadable {
        Some(_) => parse_id(&view.id).map_or(view.at, |(ms, _)| ms),
        None if was_clock_behind(view, wall_ms()) => u64::MAX,
        None => view.at,
    }
}

/// Keeps `best`, the files of other clusters, and the files that may have writes that `best` lacks. Hosts rarely fail
/// in the same instant, so the last host ships without a quorum, but lacks nothing. Only a member that kept running
/// while it was cut off from that host can have a better file.
fn retain_alternatives(all: &mut Vec<CheckpointView>, best: &CheckpointView, last_seen_ms: &BTreeMap<String, u64>) {
    let own = all.iter().filter(|view| view.quorum && series_of(&view.id) == series_of(&best.id));
    let quorum_ms = own.map(|view| view.at).max().unwrap_or_default();
    let went_on = |other: &CheckpointView| {
        let lost_ms = last_seen_ms.get(&other.node).map_or(0, |ms| ms.saturating_add(FAILED_WITHIN_MS));
        !best.quorum && best.missing.contains(&other.node) && latest_ms(other) > lost_ms.max(quorum_ms)
    };
    all.retain(|other| other.id == best.id || other.cluster != best.cluster || went_on(other));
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

fn describe_candidate(
    CheckpointView { file, cluster, at, documents, quorum, needs_key, .. }: &CheckpointView,
) -> String {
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
    fn the_last_host_is_trusted_unless_another_went_on_without_it() {
        let view = |at: u64, node: &str| CheckpointView {
            id: format!("cp-{at}-{node}"),
            at,
            node: node.into(),
            quorum: true,
            ..Default::default()
        };
        let last = CheckpointView { quorum: false, missing: vec!["b".into(), "c".into()], ..view(90_000, "a") };
        let choices = |at_of_b| {
            // The member c has been off since before the start of a.
            let mut all = vec![last.clone(), view(at_of_b, "b"), view(20_000, "a"), view(10_000, "c")];
            retain_alternatives(&mut all, &last, &[("b".to_owned(), 50_000)].into());
            candidates(&all).len()
        };
        assert_eq!([50_200, 60_000].map(choices), [1, 2]);
        let mut all = vec![last.clone(), CheckpointView { at: 5, ..view(60_000, "b") }];
        retain_alternatives(&mut all, &last, &[("b".to_owned(), 50_000)].into());
        assert_eq!(candidates(&all).len(), 2, "b went on with its clock in 1970");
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
