//! The built-in alerts, with their default settings. `docs/cluster/alerts.md` has a runbook entry for each of them.

use super::health::Area::{self, Checkpoints, Clocks, Conflicts, Members, Quorum, Replication, Storage};
use super::rules::AlertSeverity::{self, Critical, Info, Warning};

/// An event has no duration. Its alert fires for this long, so that a person sees it.
const EVENT_KEEP_MS: u64 = 15 * 60_000;

/// The definition of an alert that every node has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BuiltIn {
    /// The name of the alert. Other programs depend on it, so never change it.
    pub kind: &'static str,
    /// How urgent the alert is.
    pub severity: AlertSeverity,
    /// The part of the health score that the alert lowers.
    pub area: Area,
    /// What the alert means, in one line.
    pub summary: &'static str,
    pub(super) for_ms: u64,
    pub(super) keep_ms: u64,
    pub(super) above: Option<f64>,
    /// True if the condition may be in only one sample. Such an alert cannot wait.
    pub(super) is_event: bool,
}

/// The alerts that every node has.
pub static BUILT_INS: [BuiltIn; 27] = [
    state("no_quorum", Critical, Quorum, "This node reaches no majority of the voters").after(5),
    // A node dials a lost peer every second. So a short loss of a link, or the start of this node, fires no alert.
    state("voter_lost", Warning, Quorum, "This node cannot reach a voter").after(2),
    state("not_voting", Critical, Quorum, "This node has lost its vote, and reaches no other voter"),
    state("key_rotated", Critical, Quorum, "This node has missed a rotation of the cluster key"),
    event("set_back", Warning, Quorum, "The disk of this voter was set back"),
    state("partition", Warning, Members, "This node cannot reach some members").after(10),
    state("not_joined", Warning, Members, "This node does not have the data of its cluster").after(60),
    state("name_shared", Critical, Members, "Two live members have the same name"),
    state("second_cluster", Critical, Members, "Another cluster looks for a lost member at this address"),
    event("cloned", Critical, Members, "Two processes write as this node"),
    state("lag", Warning, Replication, "A member has lacked writes for too many seconds").above(30.0).after(10),
    event("diverged", Critical, Replication, "A member has the same writes as this node, but different data"),
    event("mended", Info, Replication, "This node has repaired a divergence"),
    event("forked", Critical, Replication, "A replica has sent different writes under the same number"),
    event("forged", Critical, Replication, "A write does not have the signature of its node"),
    state("fenced", Warning, Replication, "The later writes of a replica are in quarantine"),
    state("discarded", Warning, Replication, "A replica still runs although its writes were discarded"),
    state("storage_failed", Critical, Storage, "The disk of this node refuses writes, hangs, or is almost full"),
    event("rolled_back", Warning, Storage, "The disk of this node lacks some of its own writes"),
    state("writes_waiting", Warning, Storage, "A damaged store has the only copy of some writes"),
    state("history_failed", Warning, Storage, "This node cannot write its history"),
    state("history_damaged", Warning, Storage, "A file of this node's history is damaged"),
    // A node that was down has an old checkpoint. It gets a minute to write a new one.
    state("checkpoint_stale", Warning, Checkpoints, "The last checkpoint is too many intervals old")
        .above(3.0)
        .after(60),
    state("checkpoint_failed", Warning, Checkpoints, "The last attempt to write a checkpoint failed"),
    // Members send their time every five seconds. So one wrong measurement fires no alert.
    state("skewed", Warning, Clocks, "The clock of a member is ahead of this host's clock").after(10),
    state("clock_behind", Warning, Clocks, "This host's clock is behind the time of its own writes"),
    state("conflict_backlog", Warning, Conflicts, "Too many conflicts wait for a decision").above(10.0).after(300),
];

const fn state(kind: &'static str, severity: AlertSeverity, area: Area, summary: &'static str) -> BuiltIn {
    BuiltIn { kind, severity, area, summary, for_ms: 0, keep_ms: 0, above: None, is_event: false }
}

const fn event(kind: &'static str, severity: AlertSeverity, area: Area, summary: &'static str) -> BuiltIn {
    BuiltIn { keep_ms: EVENT_KEEP_MS, is_event: true, ..state(kind, severity, area, summary) }
}

impl BuiltIn {
    const fn after(self, seconds: u64) -> Self {
        Self { for_ms: seconds * 1_000, ..self }
    }

    const fn above(self, threshold: f64) -> Self {
        Self { above: Some(threshold), ..self }
    }
}
