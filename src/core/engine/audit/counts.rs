//! Counts the audit's events, for metrics. The number of labels is bounded.

use std::collections::BTreeMap;

use crate::conflict::Conflict;
use crate::conflict::detect::Class;
use crate::crdt::FieldKind;
use crate::document::rule::Severity;
use crate::engine::Now;
use crate::engine::timing::DurationHistogram;
use crate::history::audit::Kind;

/// The maximum number of policies with their own counter. It equals the number of policies that can be active at once.
/// All further policies are counted under the name `others`.
const POLICIES_MAX: usize = 256;
const OTHERS: &str = "others";

/// Counters of audit records, conflicts and resolutions since the start of the process, for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditCounts {
    /// The number of records of each kind.
    pub records: BTreeMap<Kind, u64>,
    /// The number of new conflicts of each class and severity.
    pub detected: BTreeMap<(Class, Severity), u64>,
    /// The number of resolutions for each strategy and outcome.
    pub resolutions: BTreeMap<(&'static str, &'static str), u64>,
    /// The time from the newest sibling of a conflict to its resolution, for each strategy.
    pub took: BTreeMap<&'static str, DurationHistogram>,
    /// The number of conflicts that needed a decision when they were detected.
    pub manual: u64,
    /// How many of the detected conflicts were broken invariants.
    pub invariants: u64,
    /// The number of times that each policy chose the resolver of a conflict.
    pub policies: BTreeMap<String, u64>,
    /// The number of merges of concurrent values, for each field type.
    pub merges: BTreeMap<&'static str, u64>,
}

impl AuditCounts {
    pub(super) fn count_record(&mut self, kind: Kind) {
        *self.records.entry(kind).or_default() += 1;
    }

    pub(super) fn count_detection(&mut self, conflict: &Conflict) {
        *self.detected.entry((conflict.class, conflict.severity)).or_default() += 1;
        self.invariants += u64::from(conflict.class == Class::Invariant);
        self.manual += u64::from(conflict.status.waits());
        self.count_policy_use(conflict);
    }

    /// Counts the policy that chose the resolver.
    pub(super) fn count_policy_use(&mut self, conflict: &Conflict) {
        if let Some(policy) = &conflict.policy {
            let name = policy.split(['@', '/']).next().unwrap_or_default();
            let known = self.policies.contains_key(name) || self.policies.len() < POLICIES_MAX;
            *self.policies.entry(if known { name } else { OTHERS }.to_owned()).or_default() += 1;
        }
    }

    pub(super) fn count_resolution(&mut self, strategy: &'static str, outcome: &'static str) {
        *self.resolutions.entry((strategy, outcome)).or_default() += 1;
    }

    /// A broken rule has no siblings, and is not timed.
    pub(super) fn record_resolution_time(&mut self, strategy: &'static str, conflict: &Conflict, now: Now) {
        let Some(at_ms) = conflict.siblings.iter().map(|sibling| sibling.at).max() else { return };
        self.took.entry(strategy).or_default().record(now.wall_ms.saturating_sub(at_ms).saturating_mul(1_000));
    }

    pub(in crate::engine) fn count_merge(&mut self, kind: FieldKind) {
        *self.merges.entry(kind.name()).or_default() += 1;
    }
}
