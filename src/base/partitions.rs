//! Reports on network partitions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::attempts::Attempt;
use crate::conflict::ConcurrentDeletion;

/// The report of one partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Partition {
    /// Identifies the report.
    pub id: String,
    /// The start of the partition, in ms since the Unix epoch. The time comes from the clocks of the observers.
    pub from_ms: u64,
    /// When the partition ended, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// True if every node that was unreachable has sent its own observation.
    pub complete: bool,
    /// The nodes without an observation: they are still cut off, or they restarted meanwhile.
    pub silent: Vec<String>,
    /// The sides at the moment when the number of separated node pairs was highest. The largest side comes first.
    pub sides: Vec<Side>,
    /// The nodes whose side is a guess, because no observation proves it, or because it changed during the partition.
    /// Unless this list is empty, the conflicts cannot be resolved by `majority`.
    pub uncertain: Vec<String>,
    /// The links that failed in only one direction.
    pub one_way: Vec<OneWay>,
    /// Pairs of nodes that lost direct contact, but stayed connected through other nodes of their side.
    pub apart_within: Vec<[String; 2]>,
    /// The nodes that had not come back when the observations were written.
    pub away: Vec<String>,
    /// The work that an operator should check, by kind. A kind without findings is left out.
    #[serde(default)]
    pub findings: BTreeMap<FindingKind, Findings>,
    /// The values that the type `lww` has overruled, which is no conflict. They come from the first documents that have
    /// any, and are listed until somebody writes the field again.
    #[serde(default)]
    pub overruled_values: Vec<OverruledField>,
    /// The documents that had such values at the end of the partition.
    #[serde(default)]
    pub overruled_documents: Counted,
    /// Documents that both sides changed.
    pub diverged: Counted,
    /// The changed tasks and jobs. Other changed documents also count if a quorum decides some of their fields.
    pub work: Counted,
    /// The locks whose holder changed. Each entry has the `name` of the lock and its new `token`.
    #[schemars(with = "Vec<serde_json::Map<String, serde_json::Value>>")]
    pub locks: Vec<Moved>,
    /// The number of conflicts between the sides.
    pub conflict_count: u64,
    /// How these conflicts were resolved.
    pub conflicts: Vec<PartitionConflict>,
    /// The names of the members, by node id.
    pub names: BTreeMap<String, String>,
    /// The observation of each node.
    pub observations: Vec<ObservationSummary>,
    /// The conflicts between the sides, up to a limit.
    #[serde(skip)]
    pub examples: Vec<ConflictRef>,
}

/// What a partition did to a task, a VM or a lock. The most urgent kind comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// A task was started again although its other attempt had neither failed nor been given back.
    RanTwice,
    /// A VM or a lock lost its lease. A task counts only if it has neither reported nor run again.
    LostLease,
    /// An attempt succeeded, but its result is not that of the task.
    Overruled,
    /// An attempt used a provisional result of a prerequisite, and that result was overruled.
    InputLost,
    /// An attempt succeeded, but its task was deleted before the report arrived.
    LostToDeletion,
}

impl FindingKind {
    /// The names of all kinds, as in JSON.
    pub const NAMES: [&str; 5] = ["ran_twice", "lost_lease", "overruled", "input_lost", "lost_to_deletion"];

    /// The name, as in JSON.
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

impl std::str::FromStr for FindingKind {
    type Err = serde_json::Error;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        serde_json::from_value(name.into())
    }
}

/// The findings of one kind in the report of a partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Findings {
    /// The number of all tasks, VMs and locks with such a finding.
    pub count: u64,
    /// The first ones. `GET /v1/partitions/{id}/findings` lists them all.
    pub items: Vec<Finding>,
}

/// A task, a VM or a lock that an operator should check after a partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "PartitionFinding")]
pub struct Finding {
    /// `tasks/ID`, `vms/ID`, or the name of a lock. It may have been deleted since.
    pub name: String,
    /// Why the task ran twice. Only findings of that kind have a cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<RerunCause>,
    /// The attempts of a task that the finding is about. Only a success that was lost to a deletion has its `result`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
    /// The leases of a VM or a lock that ran out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<LostLease>,
}

/// Why a task ran twice. The lists begin with the first cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RerunCause {
    /// Nodes that could not agree each had a worker on it, so it may have run twice at the same time.
    BothSides,
    /// Its worker was lost while the partition lasted, and the same side started it again.
    WorkerLost,
}

/// A lease that ran out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LostLease {
    /// The client or worker that had it.
    pub holder: String,
    /// Its fencing token.
    pub token: u64,
}

/// A field to which the sides of a partition wrote different values, and whose type chose the newest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OverruledField {
    /// The document, as `collection/id`.
    pub document: String,
    /// `field` or `field.key`.
    pub field: String,
    /// Who wrote what. The first write has won.
    pub writes: Vec<ConflictWrite>,
}

/// The number of documents, and a sorted list of their names. The list may be incomplete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Counted {
    /// The number of all documents.
    pub count: u64,
    /// The names of the first ones.
    pub names: Vec<String>,
}

/// The observation of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Observation")]
pub struct ObservationSummary {
    /// Identifies the observation.
    pub id: String,
    /// The node that made it.
    pub observer: String,
    /// When the partition began, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// When the partition ended, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// The nodes that the observer could not reach. Each entry has `node`, `from_ms` and `until_ms`. It also has
    /// `restarted` if the node came back as a new process.
    #[schemars(with = "Vec<serde_json::Map<String, serde_json::Value>>")]
    pub lost: Vec<Lost>,
    /// The members that the observer could still reach.
    pub reached: Vec<String>,
    /// The members that it could not reach.
    pub away: Vec<String>,
    /// True if the observer's side had a majority of the voters.
    pub quorum: bool,
    /// The number of documents that the observer's side changed.
    pub here: u64,
    /// The number of documents that the other side changed.
    pub there: u64,
    /// The number of documents that both sides changed.
    pub both: u64,
}

impl Partition {
    /// True if one of the partition's observations has this id.
    pub fn is_called(&self, id: &str) -> bool {
        self.observations.iter().any(|observation| observation.id == id)
    }
}

/// Nodes that could reach each other during a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Side {
    /// The sorted ids of the nodes on this side.
    pub members: Vec<String>,
    /// True if a member reports that it reached a quorum. Null if no member has reported, or if several sides claim it.
    pub quorum: Option<bool>,
    /// The number of documents that this side changed during the partition. Only reported changes are counted.
    pub changed: u64,
}

/// A node that could not reach another, although the other could reach it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OneWay {
    /// The node that lost contact.
    pub node: String,
    /// The node that it lost.
    pub could_not_reach: String,
}

/// A conflict, and its current state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PartitionConflict {
    /// Identifies the conflict.
    pub id: String,
    /// The document, as `collection/id`.
    pub document: String,
    /// The field, if the conflict is about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// A conflict that is still listed is `settled`, `open`, `no_quorum` or `unresolved`. Afterwards, the status comes
    /// from the document `conflicts/<id>`: `resolved`, `undone`, `reopened` or `escalated`. If this document does not
    /// exist, the status is `written_since`.
    pub status: String,
    /// The resolver, or the author of the resolution.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The policy that chose the resolver, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The value that was chosen, if it is short.
    #[serde(default, deserialize_with = "crate::conflict::present", skip_serializing_if = "Option::is_none")]
    pub value: Option<Json>,
    /// In place of a long value, a text that shows where it differs from the writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excerpt: Option<String>,
    /// Who deleted the document concurrently with the writes, as far as the history of this node knows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_by: Vec<ConcurrentDeletion>,
    /// Who wrote what, the newest write first. Empty for a broken rule, and after an ordinary write has ended the
    /// conflict.
    pub writes: Vec<ConflictWrite>,
    /// Sentences that say why the value won, or what the conflict waits for.
    pub why: String,
}

/// One of the concurrent writes of a conflict.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ConflictWrite {
    /// The id of the node that wrote the value.
    pub node: String,
    /// Milliseconds since the Unix epoch, by the writer's clock.
    pub at_ms: u64,
    /// What was written, if it is short.
    #[serde(default, deserialize_with = "crate::conflict::present", skip_serializing_if = "Option::is_none")]
    pub value: Option<Json>,
    /// In place of a long value, a text that shows where it differs from the other writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excerpt: Option<String>,
}

/// A member that could not be reached.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lost {
    /// The id of the node.
    pub node: String,
    /// When the contact was lost, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// When the contact was back, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// True if the member came back as a new process. It may have been down for a part of the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted: bool,
}

/// A lock, and its token at the time of the report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Moved {
    /// The name of the lock.
    pub name: String,
    /// The fencing token that the holder got with its lease.
    pub token: u64,
}

/// A conflict between the writes of the two sides.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConflictRef {
    /// Identifies the conflict.
    pub id: String,
    /// The document, as `collection/id`.
    pub document: String,
    /// The field that had concurrent values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}
