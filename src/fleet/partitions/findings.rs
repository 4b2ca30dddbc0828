//! Lists the *findings* of a partition: the tasks, VMs and locks that an operator should check.
//!
//! The voters copy each attempt and each lease that a partition may have harmed into a *record*, because a task can be
//! deleted before anybody reads the report: see [`evidence`](super::evidence). A record does not name its partition,
//! which may not have ended yet. It names a node and a time. That time comes from the clock of a node that also observes
//! the partition, so it lies within the report however wrong that clock is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_base::attempts::Attempt;
pub use folkmoot_base::partitions::{Finding, FindingKind, Findings, LostLease, RerunCause};
use folkmoot_core::document::Document;
use folkmoot_core::document::collections::PARTITION_FINDINGS;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::partition::FIELD;
use serde::{Deserialize, Serialize};

use super::Partition;
use super::reports::TOLERANCE_MS;
use crate::host::Host;

/// A report names this many findings of each kind.
const NAMED_MAX: usize = 50;
/// The number of records that are read under one hold of the replica's lock.
const RECORDS_AT_ONCE: usize = 128;
/// The voter that writes a record may have observed nothing, and its clock may be behind by this much.
const CLOCK_ERROR_MS: u64 = 3_600_000;

/// An attempt or a lease that a partition may have harmed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The task, the VM or the lock.
    pub name: String,
    pub kinds: BTreeSet<FindingKind>,
    /// The node that served the holder, if it is known.
    pub node: Option<String>,
    /// If a partition was the cause, that node had no quorum at some moment from this time until `until_ms`.
    pub from_ms: u64,
    pub until_ms: u64,
    /// The time by which the clock of that node was ahead of the voters.
    pub node_ahead_ms: u64,
    pub attempt: Option<Attempt>,
    /// The attempts that did the work of `attempt` again.
    pub rivals: Vec<Attempt>,
    /// True if they all began after the node of `attempt` had itself given up its worker.
    pub is_restart: bool,
    pub lease: Option<LostLease>,
}

impl Record {
    pub fn read(replica: &Replica, name: &str) -> Option<Self> {
        Self::deserialize(replica.view(name)?.fields.get(FIELD)?).ok()
    }

    fn belongs_to(&self, partition: &Partition) -> bool {
        let overlaps = |from_ms: u64, until_ms: u64| {
            until_ms >= partition.from_ms && from_ms <= partition.until_ms.saturating_add(TOLERANCE_MS)
        };
        let is_offline = self.attempt.as_ref().is_some_and(|attempt| attempt.offline);
        let mut is_in_time = overlaps(self.from_ms, self.until_ms);
        // If the clocks differ by more than the partition lasted, each side has an incomplete report by its own clock.
        if !partition.complete && is_offline {
            let is_silent = self.node.as_ref().is_some_and(|node| partition.silent.contains(node));
            is_in_time |= is_silent && self.rivals.iter().filter_map(|it| it.started_ms).any(|ms| overlaps(ms, ms));
        } else if !partition.complete {
            let ahead = |ms: u64| ms.saturating_add(self.node_ahead_ms);
            is_in_time |= overlaps(ahead(self.from_ms), ahead(self.until_ms));
        }
        is_in_time && (!self.rivals.is_empty() || self.was_cut_off(partition))
    }

    fn was_cut_off(&self, partition: &Partition) -> bool {
        // An offline attempt proves by itself that its node had no quorum.
        let is_offline = self.attempt.as_ref().is_some_and(|attempt| attempt.offline);
        is_offline || self.node.as_ref().is_none_or(|node| lacked_quorum(partition, node))
    }

    fn cause(&self, partition: &Partition) -> RerunCause {
        if !self.is_restart && self.was_cut_off(partition) { RerunCause::BothSides } else { RerunCause::WorkerLost }
    }
}

/// Combines the records of one task, VM or lock. `None` if none of them is of this kind.
fn finding_of(records: &[Record], kind: FindingKind, partition: &Partition) -> Option<Finding> {
    let records = records.iter().filter(|record| record.kinds.contains(&kind));
    let name = records.clone().next()?.name.clone();
    let attempts = records.clone().flat_map(|record| record.attempt.iter().chain(&record.rivals));
    let by_order = BTreeMap::from_iter(attempts.map(|it| ((it.round, it.number, it.started_ms, &it.id), it)));
    let mut leases = Vec::from_iter(records.clone().filter_map(|record| record.lease.clone()));
    leases.sort_by_key(|lease| lease.token);
    let cause = records.map(|record| record.cause(partition)).min().filter(|_| kind == FindingKind::RanTwice);
    Some(Finding { name, cause, attempts: by_order.into_values().cloned().collect(), leases })
}

fn lacked_quorum(partition: &Partition, node: &String) -> bool {
    // The sides are those of one moment, so a node's own word counts too.
    partition.observations.iter().any(|observed| observed.observer == *node && !observed.quorum)
        || partition.silent.contains(node)
        || partition.sides.iter().any(|side| side.quorum != Some(true) && side.members.contains(node))
}

/// Counts the findings of each kind, and names the first ones.
pub fn summarize<H: Host>(host: &H, partition: &Partition) -> BTreeMap<FindingKind, Findings> {
    let mut summary = BTreeMap::<FindingKind, Findings>::new();
    for (_, records) in groups_of(host, partition, None) {
        for kind in BTreeSet::from_iter(records.iter().flat_map(|record| record.kinds.iter().copied())) {
            let Some(finding) = finding_of(&records, kind, partition) else { continue };
            let Findings { count, items } = summary.entry(kind).or_default();
            *count += 1;
            items.insert(items.partition_point(|earlier| earlier.cause <= finding.cause), finding);
            items.truncate(NAMED_MAX);
        }
    }
    summary
}

/// Lists at most `limit` findings of one kind. Also returns the value of `after` for the next page.
pub fn list<H: Host>(
    host: &H,
    partition: &Partition,
    kind: FindingKind,
    after: Option<&str>,
    limit: usize,
) -> (Vec<Finding>, Option<String>) {
    // Each cause has its own pass over the records. A position is the number of the pass, and the id of a record.
    let passes: &[(&str, Option<RerunCause>)] = match kind {
        FindingKind::RanTwice => &[("1", Some(RerunCause::BothSides)), ("2", Some(RerunCause::WorkerLost))],
        _ => &[("1", None)],
    };
    let (first_pass, after) = after.and_then(|position| position.split_once(':')).unzip();
    let mut items = Vec::new();
    let mut position = None;
    for &(pass, cause) in passes.iter().filter(|(pass, _)| Some(*pass) >= first_pass) {
        for (last, records) in groups_of(host, partition, after.filter(|_| Some(pass) == first_pass)) {
            let Some(finding) = finding_of(&records, kind, partition).filter(|it| it.cause == cause) else { continue };
            if items.len() == limit {
                return (items, position);
            }
            items.push(finding);
            position = Some(format!("{pass}:{}", &last[PARTITION_FINDINGS.len() + 1..]));
        }
    }
    (items, None)
}

/// The tasks whose success was lost to a deletion, as recorded within the last `within_ms`.
pub fn recently_lost_results<H: Host>(host: &H, within_ms: u64) -> impl Iterator<Item = String> {
    let is_recent = move |replica: &Replica, document: &Document| {
        replica.arrival_times().age_ms(document, FIELD, host.now()).is_some_and(|age_ms| age_ms < within_ms)
    };
    let recent = records(host, None, is_recent).map(|(_, record)| record);
    recent.filter(|record| record.kinds.contains(&FindingKind::LostToDeletion)).map(|record| record.name)
}

/// The records of a partition for each task, VM or lock, with the document name of the last one.
fn groups_of<H: Host>(
    host: &H,
    partition: &Partition,
    after: Option<&str>,
) -> impl Iterator<Item = (Arc<str>, Vec<Record>)> {
    // The records of earlier partitions are not even decoded.
    let earliest_ms = if partition.complete { partition.from_ms.saturating_sub(CLOCK_ERROR_MS) } else { 0 };
    let is_new_enough = move |_: &Replica, document: &Document| {
        document.cells_of(FIELD).flat_map(|cell| cell.live_entries()).any(|entry| entry.at.ms() >= earliest_ms)
    };
    let mut records = records(host, after, is_new_enough).filter(|(_, record)| record.belongs_to(partition)).peekable();
    std::iter::from_fn(move || {
        let (mut last, first) = records.next()?;
        let mut group = vec![first];
        while let Some((name, record)) = records.next_if(|(_, record)| record.name == group[0].name) {
            last = name;
            group.push(record);
        }
        Some((last, group))
    })
}

/// The records after the id `after` that `is_wanted` accepts. Those of one task, VM or lock follow each other.
fn records<H: Host>(
    host: &H,
    after: Option<&str>,
    is_wanted: impl Fn(&Replica, &Document) -> bool,
) -> impl Iterator<Item = (Arc<str>, Record)> {
    let prefix = format!("{PARTITION_FINDINGS}/");
    let mut after: Option<Arc<str>> = after.map(|id| format!("{prefix}{id}").into());
    let next_batch = move || {
        host.read_replica(|replica| {
            let batch = Vec::from_iter(replica.state().visible(&prefix, after.as_deref()).take(RECORDS_AT_ONCE));
            after = Some(batch.last()?.0.clone());
            let wanted = batch.into_iter().filter(|(_, document)| is_wanted(replica, document));
            Some(Vec::from_iter(wanted.filter_map(|(name, _)| Some((name.clone(), Record::read(replica, name)?)))))
        })
    };
    std::iter::from_fn(next_batch).flatten()
}
