//! Turns events into records.
//!
//! | event | record |
//! |---|---|
//! | a conflict that waits for a decision, or is critical | `detected`, never grouped |
//! | a resolver resolves a conflict | `detected` and `resolved`, grouped if there are many |
//! | a resolver restores the value from before a conflict | `detected` and `rolled_back` |
//! | a conflict across documents | `detected` at its start and `resolved` at its end, grouped if there are many |
//! | a write ends a conflict that waited for a decision | `resolved`, with the writer as the actor |
//! | any node writes a decision to `conflicts/<id>` | `resolved`, `reopened` or `undone`, with the decision's author |
//! | a note in `conflicts/<id>` says that a conflict waited too long | `escalated`, with the node that wrote the note |
//! | a decision changes the value that a resolver chose | `overruled` |
//! | a change of `policies/…` or `schemas/…` | `policy_changed` |
//! | a change of `members/…` | `member_changed`: joined, left, evicted, back |
//! | a change of `tokens/…` | `token_changed`: created, revoked, edited, deleted |
//! | an incident, or a store that was rebuilt | `damage` |

use serde_json::{Map, Value as Json, json};

use super::decisions::decision_name;
use super::log::brief;
use crate::clock::NodeId;
use crate::conflict::Conflict;
use crate::conflict::policy::To;
use crate::document::rule::Severity;
use crate::document::{Sibling, path};
use crate::engine::checkpoint::Header;
use crate::engine::consensus::Voters;
use crate::engine::members::member::Member;
use crate::engine::{Incident, Now, Replica};
use crate::history::audit::detail::{BEFORE, NODES, STRATEGY, VALUE};
use crate::history::audit::{Entry, Kind};

/// The strategy name for a decision by a person.
pub(super) const MANUAL: &str = "manual";
/// The strategy name for a decision by the voters.
const VOTE: &str = "vote";
/// The strategy name for a write that replaced the siblings.
const WRITE: &str = "write";
/// Resolvers that may restore the value that the field had before the concurrent writes.
const GOING_BACK: [&str; 2] = ["rollback", "discard"];
/// The maximum number of nodes that one record lists.
const NODES_MAX: usize = 16;

impl Replica {
    pub(super) fn entry(&self, kind: Kind, now: Now) -> Entry {
        Entry::new(kind, self.id.node.to_string(), now.wall_ms)
    }

    pub(super) fn record_detected(&mut self, conflict: &Conflict, now: Now) {
        self.record_found(conflict, conflict.status.waits() || conflict.severity == Severity::Critical, now);
    }

    /// Records a conflict that may be one of thousands, such as a conflict across documents. The record may be grouped.
    pub(super) fn record_one_of_many(&mut self, conflict: &Conflict, now: Now) {
        self.record_found(conflict, false, now);
    }

    /// If `always` is true, the conflict gets its own record even if the rate limit is exceeded.
    fn record_found(&mut self, conflict: &Conflict, always: bool, now: Now) {
        if !self.audit.awake {
            return;
        }
        self.audit.counts.detected(conflict);
        let settled = !conflict.status.waits();
        let strategy = conflict.resolver.unwrap_or("none");
        self.audit.counts.resolved(strategy, if settled { "settled" } else { "waits" });
        if settled {
            self.audit.counts.timed(strategy, conflict, now);
        }
        let mono_ms = now.mono_ms();
        if !always && !self.audit.flood.takes(1 + u64::from(settled), mono_ms) {
            return self.audit.flood.group(Kind::Detected, conflict, strategy, mono_ms);
        }
        let detail = json!({
            NODES: nodes_of(conflict), "class": conflict.class, "severity": conflict.severity, "status": conflict.status,
            "resolver": conflict.resolver, "policy": conflict.policy, "rule": conflict.rule, "cause": conflict.cause,
            "others": conflict.others.iter().take(NODES_MAX).collect::<Vec<_>>(),
        });
        self.record(about(self.entry(Kind::Detected, now), conflict).detail(present(detail)));
        if settled {
            self.record_settled(conflict, now);
        }
    }

    fn record_settled(&mut self, conflict: &Conflict, now: Now) {
        let value = conflict.value.as_ref().map(brief);
        let detail = json!({ STRATEGY: conflict.resolver, VALUE: value, "policy": conflict.policy });
        let kind = if went_back(conflict) { Kind::RolledBack } else { Kind::Resolved };
        let mut entry = about(self.entry(kind, now), conflict).detail(present(detail));
        if let Some(policy) = &conflict.policy {
            entry.actor = format!("policy/{policy}");
        }
        self.record(entry);
    }

    /// Records a change of a known conflict. Either a resolver chose a value, or the conflict needs a decision again.
    pub(super) fn record_turned(&mut self, before: &Conflict, conflict: &Conflict, now: Now) {
        match (before.status.waits(), conflict.status.waits()) {
            (_, false) if before.has_changed(conflict) => {
                let (strategy, mono_ms) = (conflict.resolver.unwrap_or("none"), now.mono_ms());
                self.audit.counts.resolved(strategy, "settled");
                self.audit.counts.applied(conflict);
                if before.status.waits() {
                    self.audit.counts.timed(strategy, conflict, now);
                }
                // A change of a policy can resolve thousands of conflicts in one step.
                match self.audit.flood.takes(1, mono_ms) {
                    true => self.record_settled(conflict, now),
                    false => self.audit.flood.group(Kind::Resolved, conflict, strategy, mono_ms),
                }
            }
            (false, true) => {
                let detail =
                    json!({ "status": conflict.status, "resolver": conflict.resolver, "cause": conflict.cause });
                self.record(about(self.entry(Kind::Reopened, now), conflict).detail(present(detail)));
            }
            _ => {}
        }
    }

    pub(super) fn record_ended(&mut self, conflict: &Conflict, now: Now) {
        if !self.audit.awake {
            return;
        }
        // If the wait timed out after a decision on the other side of a partition, the note has the status and the
        // author of the timeout.
        let is_late = |note: &Map<String, Json>| conflict.escalated == Some(To::Fallback) && note.contains_key("how");
        let decision =
            self.decision(&conflict.id).filter(|note| by_somebody(note) || !conflict.status.waits() && is_late(note));
        if conflict.status.waits() {
            let is_vote = |decision: &Map<String, Json>| decision.get("how").is_some_and(|how| how == VOTE);
            let strategy = decision.as_ref().map_or(WRITE, |decision| if is_vote(decision) { VOTE } else { MANUAL });
            self.audit.counts.timed(strategy, conflict, now);
        }
        match (conflict.status.waits(), decision) {
            // The decision has its own record.
            (true, Some(_)) => {}
            (true, None) => {
                self.audit.counts.resolved(WRITE, "settled");
                let mut entry = about(self.entry(Kind::Resolved, now), conflict);
                entry.actor = self.writer_of(&conflict.document).map_or(entry.actor, |node| node.to_string());
                let field = conflict.field.as_deref().unwrap_or_default();
                let view = self.view(&conflict.document);
                let value = view.as_ref().and_then(|view| path::get(&view.fields, field)).map(brief);
                self.record(entry.detail(present(json!({ STRATEGY: WRITE, VALUE: value }))));
            }
            (false, Some(decision)) if conflict.value.as_ref() != decision.get("value") => {
                let mut entry = about(self.entry(Kind::Overruled, now), conflict);
                let writer = || self.writer_of(&conflict.document).map(|node| node.to_string());
                let by = text(&decision, "by").filter(|_| by_somebody(&decision));
                entry.actor = by.or_else(writer).unwrap_or(entry.actor);
                let shown = conflict.value.as_ref().map(brief);
                let value = decision.get("value").map(brief);
                let before = self.mark_before(&[&decision_name(&conflict.id), &conflict.document]);
                let before = before.map(|mark| mark.to_value());
                self.audit.counts.resolved(MANUAL, "overruled");
                self.record(entry.detail(present(json!({ "shown": shown, VALUE: value, BEFORE: before }))));
            }
            (false, _) => {}
        }
    }

    /// Records the end of a conflict. The record may be grouped. `missed` is true if an earlier process stopped before
    /// it recorded the end. In that case, the writer that ended the conflict is unknown.
    pub(super) fn record_end_of_many(&mut self, conflict: &Conflict, missed: bool, now: Now) {
        // The decision has its own record.
        if missed && self.decision(&conflict.id).is_some_and(|decision| by_somebody(&decision)) {
            return;
        }
        let mono_ms = now.mono_ms();
        if !self.audit.flood.takes(1, mono_ms) {
            self.audit.counts.resolved(WRITE, "settled");
            return self.audit.flood.group(Kind::Resolved, conflict, WRITE, mono_ms);
        }
        if !missed {
            return self.record_ended(conflict, now);
        }
        self.audit.counts.resolved(WRITE, "settled");
        let detail = json!({ STRATEGY: WRITE, "rule": conflict.rule, "missed": true });
        self.record(about(self.entry(Kind::Resolved, now), conflict).detail(present(detail)));
    }

    pub(in crate::engine) fn record_member(
        &mut self,
        node: &NodeId,
        before: Option<&Member>,
        after: Option<&Member>,
        now: Now,
    ) {
        if !self.audit.awake {
            return;
        }
        let is_in = |member: Option<&Member>| member.is_some_and(|member| !member.left);
        let name = format!("members/{node}");
        let by = self.writer_of(&name);
        let change = match (before, is_in(before), is_in(after)) {
            (None, _, true) => "joined",
            (Some(_), false, true) => "back",
            (_, true, false) if by == Some(*node) => "left",
            (_, true, false) => "evicted",
            _ => return,
        };
        let called = after.or(before).map(|member| member.name.clone());
        let mut entry = self.entry(Kind::MemberChanged, now).document(name);
        entry.actor = by.map_or(entry.actor, |node| node.to_string());
        self.record(entry.detail(present(json!({ "change": change, "name": called }))));
    }

    /// Records that an operator used this node to replace lost voters.
    pub(in crate::engine) fn record_recovery(&mut self, voters: &Voters, now: Now) {
        let entry = self.entry(Kind::MemberChanged, now);
        self.record(entry.detail(json!({ "change": "voters_recovered", "version": voters.version })));
    }

    /// Records that this node created its cluster from a checkpoint.
    pub(in crate::engine) fn record_restore(&mut self, checkpoint: &Header, voters: &Voters, now: Now) {
        let entry = self.entry(Kind::MemberChanged, now);
        let detail = json!({ "change": "cluster_restored", "checkpoint": checkpoint.id, "version": voters.version });
        self.record(entry.detail(detail));
    }

    pub(in crate::engine) fn record_incident(&mut self, incident: &Incident, now: Now) {
        let entry = self.entry(Kind::Damage, now);
        self.record(entry.detail(json!({ "alarm": incident.kind(), "text": incident.to_string() })));
    }

    pub(super) fn close_flood(&mut self, now: Now) {
        while let Some((kind, detail)) = self.audit.flood.close(now.mono_ms()) {
            let entry = self.entry(kind, now);
            self.record(entry.detail(detail));
        }
    }
}

/// True if the resolver restored the value from before the concurrent writes, instead of choosing a sibling.
fn went_back(conflict: &Conflict) -> bool {
    let is_shown = |sibling: &Sibling| Some(&sibling.value) == conflict.value.as_ref();
    let back = conflict.resolver.is_some_and(|resolver| GOING_BACK.contains(&resolver));
    back && !conflict.siblings.is_empty() && !conflict.siblings.iter().any(is_shown)
}

/// Returns true if the note says that a person or a node ended the conflict.
fn by_somebody(decision: &Map<String, Json>) -> bool {
    decision.get("status").is_some_and(|status| status == "resolved" || status == "undone")
}

fn about(entry: Entry, conflict: &Conflict) -> Entry {
    let entry = entry.conflict(conflict.id.as_str()).document(conflict.document.as_str());
    match &conflict.field {
        Some(field) => entry.field(field.as_str()),
        None => entry,
    }
}

/// The nodes that wrote the siblings.
fn nodes_of(conflict: &Conflict) -> Vec<String> {
    nodes(conflict.siblings.iter().map(|sibling| sibling.replica.as_str()))
}

pub(super) fn nodes<'a>(replicas: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut nodes: Vec<String> = replicas.filter_map(|id| Some(id.split('/').next()?.to_owned())).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.truncate(NODES_MAX);
    nodes
}

pub(super) fn text(fields: &Map<String, Json>, name: &str) -> Option<String> {
    fields.get(name).and_then(Json::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Removes null values and empty arrays from the details of a record.
pub(super) fn present(mut detail: Json) -> Json {
    if let Json::Object(members) = &mut detail {
        members.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty()));
    }
    detail
}
